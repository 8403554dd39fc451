"""Checks a new billing day at the account's leader, and builds its record."""

from __future__ import annotations

import functools
from typing import Final

from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.periods.zones import ZoneTable, transitions
from tallymark_store.calls.earlier_usage import may_have_usage, sealed_usage_until
from tallymark_store.calls.partition_reads import PartitionReads
from tallymark_store.fold.rules import BILLS
from tallymark_store.ledger.billing_changes import billing_change
from tallymark_store.ledger.records import SetBilling
from tallymark_store.partition.partition import Partition

zone_of: Final = functools.lru_cache(maxsize=1_024)(transitions)


def checked_billing(
    partition: Partition,
    reads: PartitionReads,
    account: int,
    day: int,
    zone: ZoneTable,
    *,
    since_ns: int | None,
    now_ns: int,
    sealing_ns: int,
) -> SetBilling | None:
    """Return `billing_change`. Raises InvalidRequestError also where the billing day would move a closed or a sealed line."""
    set_ns = -1
    if partition.judged.rules.version >= BILLS:
        from_ns = now_ns if since_ns is None else min(since_ns, now_ns)
        set_ns = now_ns if may_have_usage(partition, reads, account, from_ns, now_ns) else 0
    change = billing_change(partition.judged.ledger, account, day, zone, since_ns, now_ns, set_ns)
    if change is not None:
        _check_unclosed(partition, change, sealing_ns)
    return change


def _check_unclosed(partition: Partition, change: SetBilling, sealing_ns: int) -> None:
    """Refuse a billing day that would move a closed or a sealed line, or the period of an adjustment. Raises InvalidRequestError."""
    fold, account = partition.fold, change.account
    if sealed_ns := sealed_usage_until(partition, account, change.from_ns, sealing_ns):
        raise InvalidRequestError(
            f"the account has sealed usage until {rfc3339(sealed_ns)}, which `since` would move: give a later date, or omit `since`"
        )
    if change.from_ns >= fold.bills.marks.until_ns:
        return
    closed = fold.bills.closed
    ends = [
        end_ns
        for month in closed.entries
        for end_ns in closed.between(month, account, account)["end_ns"].tolist()
    ]
    changes = [fold.corrections.adjustments[name][1].change for name in fold.bills.details]
    ends += [one.end_ns for one in changes if one.account_id == account]
    if change.from_ns < max(ends, default=0):
        raise InvalidRequestError(
            f"the account has a closed bill until {rfc3339(max(ends))}, which `since` would move: give a later date, or omit `since`"
        )
