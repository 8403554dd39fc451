"""Month records that preserve a closed bill's plan lines before a backdated change alters them.

A bill that was stored without its plan lines is read with these lines.
"""

from __future__ import annotations

import msgspec

from tallymark_protocol.messages import PlanLine
from tallymark_protocol.messages.line_fields import stored_form
from tallymark_protocol.periods.bill_periods import month_number
from tallymark_store.fold.month_records import MonthRecords, RecordKind

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[int, list[PlanLine]]).decode


def freeze(records: MonthRecords, account: int, end_ns: int, lines: list[PlanLine]) -> None:
    """Store the plan lines of the account's bill that ends at `end_ns`."""
    record = _encode((end_ns, stored_form(lines)))
    records.add(RecordKind.FROZEN_PLANS, month_number(end_ns - 1), account, record)


def frozen_lines(records: MonthRecords, account: int, end_ns: int) -> list[PlanLine] | None:
    """Return the preserved plan lines of the bill that ends at `end_ns`, or None if there are none.

    Call `MonthRecords.load` first.
    """
    found = map(_decode, records.of(RecordKind.FROZEN_PLANS, month_number(end_ns - 1), account))
    return next((lines for own_ns, lines in found if own_ns == end_ns), None)
