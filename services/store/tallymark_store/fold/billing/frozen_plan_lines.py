"""The plan lines of closed bills as they were before a change reached them, as month records.

Bills that store none read these.
"""

from __future__ import annotations

import msgspec

from tallymark_protocol.messages import PlanLine
from tallymark_protocol.periods.bill_periods import month_number
from tallymark_store.fold.month_records import MonthRecords, RecordKind

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[int, list[PlanLine]]).decode


def freeze(records: MonthRecords, account: int, end_ns: int, lines: list[PlanLine]) -> None:
    """Keep the lines of the bill with some end."""
    records.add(RecordKind.FROZEN_PLANS, month_number(end_ns - 1), account, _encode((end_ns, lines)))


def frozen_lines(records: MonthRecords, account: int, end_ns: int) -> list[PlanLine] | None:
    """Return the lines of the bill with some end before the first change; None where none has reached it.

    Load them first.
    """
    found = map(_decode, records.of(RecordKind.FROZEN_PLANS, month_number(end_ns - 1), account))
    return next((lines for own_ns, lines in found if own_ns == end_ns), None)
