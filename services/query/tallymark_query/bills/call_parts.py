"""Splits closed bills and adjustments into calls that a store accepts, by account. Pure.

What one account has can't be split, because a store takes it whole or not at all. Its largest lines then keep
only their totals.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from tallymark_protocol import limits
from tallymark_protocol.messages import AdjustmentLine, BillsAdjust, BillsStore
from tallymark_protocol.totals.bill_lines import within_limit
from tallymark_protocol.wire.codec import encode

_BYTES_MAX: Final = limits.CALL_BYTES_MAX - 1_024  # without the message around a change


def parts_of_bills(call: BillsStore) -> Iterator[BillsStore]:
    """Yield calls that together store the bills of one."""
    if len(encode(call)) <= _BYTES_MAX:
        yield call
    elif half := len(call.bills) // 2:
        for bills in (call.bills[:half], call.bills[half:]):
            own = {(bill.account_id, bill.end_ns) for bill in bills}
            settled = [one for one in call.settled if one[1:] in own]
            yield from parts_of_bills(replace(call, bills=bills, settled=settled))
    else:  # the lines of joined accounts
        yield replace(call, bills=[replace(bill, usage=within_limit(bill.usage)) for bill in call.bills])


def parts_of_adjustments(call: BillsAdjust) -> Iterator[BillsAdjust]:
    """Yield calls that together store the adjustments of one."""
    lines = call.adjustments
    grouped = (one for one in lines if one.details is not None and one.details.groups)
    if len(encode(call)) <= _BYTES_MAX:
        yield call
    elif half := len(call.accounts) // 2:
        for accounts in (call.accounts[:half], call.accounts[half:]):
            own = set(accounts)
            adjustments = [one for one in lines if one.change.account_id in own]
            yield from parts_of_adjustments(BillsAdjust(call.as_of, accounts, adjustments))
    elif (largest := max(grouped, key=_size, default=None)) and largest.details:
        plain = replace(largest, details=replace(largest.details, groups=None))
        yield from parts_of_adjustments(
            replace(call, adjustments=[plain if one is largest else one for one in lines])
        )
    else:
        yield call


def _size(line: AdjustmentLine) -> int:
    return len(encode(line))
