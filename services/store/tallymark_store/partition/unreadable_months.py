"""Refuses what reaches back into a month with a damaged file, before the leader logs it (ADR 59).

The fold never reads month records, so such an event or change could be logged. But its account's balances
would have to be recounted, and its closed bill reviewed. That would cost the account its takes and its open
bills until the file is back, or its adjustments if the file is lost.

`_Needs` is the rule. Events, voids, the rows of loads and grants meet it in `events_needing_months`. Whatever
else has a time in the past passes `check_change`. `lost_months_needed` names the accounts whose changes were
logged before the damage was known.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import numpy as np

from tallymark_protocol.chunks.layout import TIME_ABSENT
from tallymark_protocol.chunks.payload import parse_properties
from tallymark_protocol.chunks.single_events import account_numbers, metric_numbers, read_event, sent_times
from tallymark_protocol.definitions.features import terms_of
from tallymark_protocol.definitions.loads import is_part, part_prefix
from tallymark_protocol.errors import REFUSED_CHANGE, InvalidRequestError, Reason
from tallymark_protocol.periods.account_months import MARGIN_NS, MONTH_REACH_NS
from tallymark_protocol.periods.bill_periods import bill_periods, month_bounds, month_name, month_spec
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold.billing.late_events import carries_over
from tallymark_store.fold.month_records import EARLIER_KINDS, RecordKind
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.ledger import key_of
from tallymark_store.ledger.recount.ended_months import EndedMonths
from tallymark_store.ledger.recount.shedding import readable_range
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.prepared import Bytes, Ints, Unreadable

ASSUMPTION: Final = (
    "bills up to that month may lack adjustments, and later balances assume that nothing has changed before "
    "its end. Compare the account's changes with its invoices"
)
_NAMED_MAX: Final = 20  # the server's log has all accounts


def check_change(partition: Partition, since_ns: int, subject: str, accounts: Iterable[int] | None) -> None:
    """Refuse a change from an instant on, if retention has sealed that instant, or a damaged file is needed.

    `subject` names the change. `accounts` are those that it concerns; None stands for any.

    Raises:
        InvalidRequestError: `details["earliest_ns"]` is an instant from which the change is possible.
        FileDamagedError: the change is possible after a repair.
    """
    partition.judged.rules.announced.check_change(since_ns, subject)
    needs = _Needs(partition)
    if since_ns >= needs.end_ns:
        return
    if accounts is None:
        found = [*needs.of_anybody()]
    else:
        found = [one for account in accounts for one in needs.of_terms(account, since_ns)]
    found = [one for one in found if since_ns < one.times.end_ns]
    if damaged := [one.error for one in found if not one.error.is_lost]:
        damaged[0].details[REFUSED_CHANGE] = True
        raise damaged[0]
    if found:
        last = max(found, key=lambda one: one.times.end_ns)
        raise InvalidRequestError(
            f"{subject} reaches back before {rfc3339(last.times.end_ns)}, and so into a lost month: "
            f"{last.error.message}. Put the difference into an open month",
            details={"reason": int(Reason.MONTH_LOST), "earliest_ns": last.times.end_ns},
        )


def events_needing_months(partition: Partition, payload: tuple[Bytes, Ints], slots: Ints) -> list[Unreadable]:
    """Return the events of a validated payload that need a month file which is known to be damaged."""
    needs, ledger = _Needs(partition), partition.judged.ledger
    if not needs.end_ns:
        return []
    accounts, own_slots = account_numbers(*payload), slots[metric_numbers(*payload)]
    times, grant_metrics = (
        sent_times(*payload).copy(),
        ledger.metrics.grant_metrics if ledger.features else {},
    )
    # The following of Stripe waits for no repair: once a date is rejected, it stores the event as of now.
    is_of_money = np.zeros(len(times), dtype=np.bool_)
    for at in np.flatnonzero(np.isin(own_slots, list(grant_metrics))).tolist():
        event = read_event(*payload, at)
        terms = terms_of(event.value, parse_properties(event.properties))
        times[at] = TIME_ABSENT if terms is None or terms.starts_ns is None else terms.starts_ns
        if terms is not None:
            is_of_money[at] = bool(terms.changes or (terms.payment and terms.payment.stripe_id))
            feature_index = grant_metrics[own_slots.item(at)]
            grant = key_of(event.account, ledger.features[feature_index].uid, event.id)
            if ledger.find_grant(event.account, feature_index, grant) >= 0:  # a repeat changes nothing
                times[at] = TIME_ABSENT
    late = np.flatnonzero((times != TIME_ABSENT) & (times < needs.end_ns) & (own_slots >= 0))
    late = late[np.lexsort((own_slots[late], accounts[late]))]
    starts = np.flatnonzero((np.diff(accounts[late]) != 0) | (np.diff(own_slots[late]) != 0)) + 1
    found: dict[tuple[str, bool], Unreadable] = {}  # by a file's name, and whether the events are rejected
    for own in np.split(late, starts) if len(late) else ():
        account, slot, first_ns = int(accounts[own[0]]), int(own_slots[own[0]]), int(times[own].min())
        for need in (
            needs.of_terms(account, first_ns)
            if slot in grant_metrics
            else needs.of_usage(account, slot, first_ns)
        ):
            reached = own[(need.times.start_ns <= times[own]) & (times[own] < need.times.end_ns)]
            is_rejected = is_of_money[reached] | need.error.is_lost
            for rejects in set(is_rejected.tolist()):
                if (key := (need.error.file_name, rejects)) not in found:
                    found[key] = Unreadable(np.zeros(len(times), np.bool_), need.error, is_rejected=rejects)
                found[key].events[reached[is_rejected == rejects]] = True
    return [*found.values()]


def lost_months_needed(partition: Partition, *, with_names: bool) -> list[str]:
    """Return a sentence for each lost month that stored changes have needed."""
    found, names = [], partition.judged.names
    for month in sorted({file.month for file in partition.fold.month_records.files if file.is_lost}):
        accounts = sorted(one for one, months in partition.fold.bills.unadjusted.items() if month in months)
        named = sorted((with_names and names.name_of(one)) or str(one) for one in accounts[:_NAMED_MAX])
        more = f" and {len(accounts) - _NAMED_MAX:,} more" if len(accounts) > _NAMED_MAX else ""
        if accounts:
            found.append(f"changes of {', '.join(named)}{more} needed the lost month {month_name(month)}")
    return found


class _Need(NamedTuple):
    """A change at these times needs a damaged file."""

    times: Period
    error: FileDamagedError


class _Needs:
    """Finds which times of an account need a file that is known to be damaged.

    Attributes:
        end_ns: no change from this instant on needs one; 0 if there is none.
    """

    def __init__(self, partition: Partition) -> None:
        self._partition, self._records = partition, partition.fold.month_records
        self._ledger, self._schemas = partition.judged.ledger, partition.judged.schemas
        damaged = partition.damaged_files
        self._files = [file for file in self._records.files if file.name in damaged] if damaged else []
        self._months = sorted({file.month for file in self._files})
        self.end_ns = 0
        if self._months:
            self._ledger.sync_metrics(self._schemas)
            self.end_ns = max(month_bounds(self._months[-1]).end_ns + MARGIN_NS, self._ledger.shed.latest_ns)

    def of_anybody(self) -> Iterator[_Need]:
        """Yield the needs of a change whose accounts aren't known."""
        for file in self._files:
            try:
                file.open()
                error = file.damage()
            except FileDamagedError as found:
                error = found
            yield _Need(Period(-TIME_END_NS, month_bounds(file.month).end_ns), error)

    def of_terms(self, account: int, since_ns: int) -> Iterator[_Need]:
        """Yield the needs of a change that may alter all of an account's later balances and bills."""
        for feature_index in self._ledger.versions.recount_starts:
            yield from self._of_balance(account, feature_index, since_ns)
        yield from self._of_bills(account, carries=True)

    def of_usage(self, account: int, slot: int, since_ns: int) -> Iterator[_Need]:
        """Yield the needs of an account's events of a metric, of one of its loads, or of its voids."""
        slot = self._metric_of(slot)
        draw = self._ledger.current_draw(slot) if self._ledger.features else None
        if draw is not None:
            yield from self._of_balance(account, draw.feature_index, since_ns)
        if not (schema := self._schemas.record(slot).schema).is_internal:
            yield from self._of_bills(account, carries=draw is not None or carries_over(schema))

    def _metric_of(self, slot: int) -> int:
        """Return the slot of a part's metric, or else `slot`."""
        schemas = self._schemas
        if is_part(code := schemas.record(slot).schema.code):
            for other in reversed(range(schemas.count)):
                if code.startswith(part_prefix(schemas.record(other).schema.code)):
                    return other
        return slot

    def _of_balance(self, account: int, feature_index: int, since_ns: int) -> Iterator[_Need]:
        ended = EndedMonths(self._ledger, self._records)
        readable, error = readable_range(ended, account, feature_index, since_ns)
        if error is not None:
            yield _Need(Period(-TIME_END_NS, readable.start.time_ns), error)

    def _of_bills(self, account: int, *, carries: bool) -> Iterator[_Need]:
        fold, records = self._partition.fold, self._records
        for month in self._months:
            bills = bill_periods(fold.billings.months_of(account), month_spec(month), TIME_END_NS - 1)
            if not (closed := [bill for bill in bills if fold.bills.closed.is_closed(account, bill)]):
                continue
            try:
                has_copy = bool(records.of(RecordKind.EARLIER_BILL, month, account))
                for kind in (RecordKind.ADJUSTMENT,) if has_copy else EARLIER_KINDS:
                    records.of(kind, month, account)
            except FileDamagedError as error:
                # A review also reads the bills that begin up to `MONTH_REACH_NS` after an event.
                start_ns = -TIME_END_NS if carries else closed[0].start_ns - MONTH_REACH_NS
                yield _Need(Period(start_ns, closed[-1].end_ns), error)
