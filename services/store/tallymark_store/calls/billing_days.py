"""Validates a new billing day at the account's leader, and builds its log record.

A **billing** (`Billing`) is an account's billing day, time of day and time zone from some instant on.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Final

from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_protocol.periods.account_months import AccountMonths, Billing
from tallymark_protocol.periods.bill_periods import bill_at, line_ranges, month_bounds
from tallymark_protocol.periods.boundaries import DAY_NS, day_of, month_of
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.periods.zones import ZoneTable, transitions
from tallymark_store.calls.bills.stored_bills import last_closed_bill
from tallymark_store.calls.earlier_usage import fixed_usage_until, may_have_usage, sealed_usage_until
from tallymark_store.calls.partition_reads import PartitionReads
from tallymark_store.fold.rules import V12_PLANS_AND_BILLS, V13_TERMS
from tallymark_store.ledger.decisions.billing_changes import (
    billing_record,
    check_features_track_usage,
    decide_billing_change,
    next_microsecond,
)
from tallymark_store.ledger.records import SetBilling
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.unreadable_months import check_change

zone_of: Final = functools.lru_cache(maxsize=1_024)(transitions)


def checked_billing_change(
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
    """Return the record that sets an account's billing day, or None if nothing changes.

    Raises InvalidRequestError as `decide_billing_change` does, and if a closed or sealed bill line would
    move.
    """
    set_ns = _set_ns_for(
        partition, reads, account, now_ns if since_ns is None else min(since_ns, now_ns), now_ns
    )
    ledger = partition.judged.ledger
    change = decide_billing_change(ledger, account, day, zone, since_ns, now_ns, set_ns)
    if change is not None:
        check_change(partition, change.from_ns, "the billing day", [account])
        _check_moves_no_closed_line(partition, change, sealing_ns)
        return change
    # The account has this day already. From now on, no backdated subscription may replace it.
    last = ledger.billings.months_of(account).billings[-1]
    if not last.is_derived or _stored_bills_end_ns(partition, account, last.from_ns) > last.from_ns:
        return None
    return billing_record(ledger, account, last._replace(is_derived=False))


class SubscriptionBillings:
    """Tells how far back a subscription can move an account's months, and builds the records."""

    zone = staticmethod(zone_of)

    def __init__(
        self, partition: Partition, reads: PartitionReads, account: int, *, now_ns: int, sealing_ns: int
    ) -> None:
        self._partition, self._reads, self._account = partition, reads, account
        self._now_ns, self._sealing_ns = now_ns, sealing_ns

    def earliest_start(self, months: AccountMonths, billing: Billing) -> int:
        """Return the earliest start, from `billing.from_ns` on, that moves no closed, sealed or fixed usage.

        That is now at the latest.
        """
        partition, account, at_once_ns = self._partition, self._account, next_microsecond(self._now_ns)
        if billing.from_ns >= at_once_ns:
            return billing.from_ns
        from_ns = max(billing.from_ns, partition.judged.rules.announced.sealed_ns)
        while True:
            until_ns = _fixed_until(partition, account, from_ns, self._now_ns, self._sealing_ns)
            if until_ns <= from_ns:
                closing_ns = _covering_cutoff_ns(
                    partition, account, months, billing._replace(from_ns=from_ns), self._now_ns
                )
                if closing_ns < from_ns:
                    return min(from_ns, at_once_ns)
                # A billing that starts on a later day may create bills of a month that isn't closed.
                until_ns = min(closing_ns + 1, day_of(from_ns, billing.zone).end_ns)
            from_ns = next_microsecond(until_ns - 1)

    def records(self, billings: Sequence[Billing]) -> list[SetBilling]:
        """Return the records that give the account some billings.

        Raises:
            InvalidRequestError: a feature would ignore the billing day.
            UnavailableError: a store in the cluster would ignore the time of day.
        """
        partition, account, now_ns, found = self._partition, self._account, self._now_ns, []
        ledger, ahead_ns = partition.judged.ledger, limits.TIME_FUTURE_NS_MAX
        set_times = [0, *(one.set_ns for one in ledger.billings.months_of(account).billings)]
        for one in billings:
            check_features_track_usage(ledger)
            if one.clock_ns and partition.judged.rules.version < V13_TERMS:
                raise UnavailableError(
                    "a store in the cluster doesn't support anchors yet: finish the upgrade"
                )
            set_ns, from_ns = set_times[-1], one.from_ns
            if from_ns <= next_microsecond(now_ns):
                set_ns = _set_ns_for(partition, self._reads, account, min(from_ns, now_ns), now_ns)
                # Thresholds need a cell for the first billing month. That cell lacks the events of the few
                # seconds by which the billing is backdated. This is harmless: if a month begins within
                # `ahead_ns` of `set_ns`, reads never treat its cell as complete.
                is_long = now_ns + ahead_ns < one.anchor.period_at(from_ns).end_ns
                if now_ns - ahead_ns <= from_ns and is_long and from_ns > max(set_times):
                    set_ns = min(set_ns, from_ns)
            set_times.append(set_ns)
            found.append(billing_record(ledger, account, one._replace(set_ns=set_ns)))
        return found


def _set_ns_for(partition: Partition, reads: PartitionReads, account: int, from_ns: int, now_ns: int) -> int:
    """Return `SetBilling.set_ns`: now if there may be usage from `from_ns` on, else 0; -1 under old rules."""
    if partition.judged.rules.version < V12_PLANS_AND_BILLS:
        return -1
    return now_ns if may_have_usage(partition, reads, account, from_ns, now_ns) else 0


def _fixed_until(partition: Partition, account: int, from_ns: int, now_ns: int, sealing_ns: int) -> int:
    """Return the end of an account's closed bills and sealed or fixed usage, if it is after `from_ns`."""
    return max(
        _stored_bills_end_ns(partition, account, from_ns),
        _closed_lines_end_ns(partition, account),
        sealed_usage_until(partition, account, from_ns, sealing_ns),
        fixed_usage_until(partition, account, from_ns, now_ns, sealing_ns),
    )


def _check_moves_no_closed_line(partition: Partition, change: SetBilling, sealing_ns: int) -> None:
    """Refuse a billing day that would move a closed or sealed bill line, or the period of an adjustment."""
    advice = "which `since` would move: give a later date, or omit `since`"
    if sealed_ns := sealed_usage_until(partition, change.account, change.from_ns, sealing_ns):
        raise InvalidRequestError(f"the account has sealed usage until {rfc3339(sealed_ns)}, {advice}")
    if change.from_ns < (closed_ns := _stored_bills_end_ns(partition, change.account, change.from_ns)):
        raise InvalidRequestError(f"the account has a closed bill until {rfc3339(closed_ns)}, {advice}")


def _stored_bills_end_ns(partition: Partition, account: int, from_ns: int) -> int:
    """Return the end of an account's last stored bill or adjusted line; 0 if none can end after `from_ns`."""
    fold = partition.fold
    if from_ns >= fold.bills.flags.until_ns:
        return 0
    ends = [one.change.end_ns for one in fold.adjustments.of(account) if one.details is not None]
    return max([fold.bills.closed.latest_stored_end(account), *ends])


def _covering_cutoff_ns(
    partition: Partition, account: int, earlier: AccountMonths, billing: Billing, now_ns: int
) -> int:
    """If a new billing would create bills that a closing covers, return its latest cutoff; else -1.

    The closing of one account has no cutoff. It counts as final once its month is over, because nobody
    would close that month again, and invoice the new bill.
    """
    closings, former = partition.fold.bills.closed.closings, partition.fold.billings.months_of(account)
    months = earlier.with_billing(billing)
    cut, first = bill_at(months, billing.from_ns - 1), bill_at(months, billing.from_ns)
    bills = [first] if cut.end_ns == bill_at(former, billing.from_ns - 1).end_ns else [cut, first]
    last = last_closed_bill(partition.fold, account, former)
    if last is not None and any(bill.month == last.month for bill in bills):
        has_cutoff = any(one.covers(account, last) for one in closings.get(last.month, ()))
        if not has_cutoff and month_bounds(last.month).end_ns + DAY_NS <= now_ns:
            return now_ns
    covering = (one for bill in bills for one in closings.get(bill.month, ()) if one.covers(account, bill))
    return max((one.end.ended_ns for one in covering), default=-1)


def _closed_lines_end_ns(partition: Partition, account: int) -> int:
    """Return the end of an account's last closed bill, or of its last line, which may be in a later zone."""
    months, schemas = partition.fold.billings.months_of(account), partition.fold.schemas
    bill = last_closed_bill(partition.fold, account, months)
    if bill is None:
        return 0
    zones = [schemas.record(slot).zone for slot in range(schemas.count)]
    zones += [record.zone for record in partition.judged.ledger.features]
    lines = (line_ranges(months, bill, functools.partial(month_of, zone=zone), zone) for zone in zones)
    return max([bill.end_ns, *(line.end_ns for ranges in lines for line in ranges)])
