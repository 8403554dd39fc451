"""The entry point for a store's queries: exact results from cells if possible, else from raw events.

`Reads` serves one partition, as of the fold's applied offset. It reads what the cells hold, and leaves the
raw events to a stepped read (`stepped_reads`).

A bucket `[start, end)` counts exactly the events whose time lies in it. The source depends on the range and
the query:

    a billing period, no filter, no group      the period cell
    whole days in the metric's time zone       day cells, merged
    a period begun under older time zone rules day cells within it, raw events at its edges
    partial days, hours                        raw events
    a day with too many combinations           raw events
    COUNT_UNIQUE, other than a period          raw events: operations netted within the bucket

A time-weighted metric also needs the changes before a bucket: see `time_weighted_totals`.

Raw events come from the archive, if there is one, and from the log after the archive's end.

Reads never read a clock: queries about the present take `now_ns`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_protocol import limits
from tallymark_protocol.definitions.join_spans import clipped
from tallymark_protocol.errors import InvalidRequestError, Reason
from tallymark_protocol.messages import (
    AlertsResult,
    EventRecord,
    EventsResult,
    RealtimeResult,
    StoreAlerts,
    StoreEvents,
    StoreRealtime,
    StoreTotals,
    TotalsResult,
)
from tallymark_protocol.metric_kinds import is_internal
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold import Fold
from tallymark_store.fold.alerts.alert_records import AlertChoice
from tallymark_store.fold.billing.corrections import excluded_offsets
from tallymark_store.fold.level_cells import LEVEL_START
from tallymark_store.fold.metrics.schemas import SlotPart
from tallymark_store.fold.reads.account_totals import period_stats
from tallymark_store.fold.reads.cell_stats import aggregation
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.queries.account_totals import AccountTotals
from tallymark_store.queries.accounts_with_parts import AccountsWithPartsRead, Component
from tallymark_store.queries.all_accounts import NO_DAYS, AccountsRead, AllAccountsRead
from tallymark_store.queries.bound_queries import QueryBinder, check_account, filters_of_part
from tallymark_store.queries.deleted_months import check_period_retained, explaining_retention
from tallymark_store.queries.listed_events import ListedEvents, apply_corrections
from tallymark_store.queries.raw_reads import RawReads
from tallymark_store.queries.scan.archived_rows import Archived
from tallymark_store.queries.scan.erased_events import (
    anonymize_set_events,
    check_listable,
    check_not_erased,
    without_erased,
)
from tallymark_store.queries.scan.event_pages import EventsScan
from tallymark_store.queries.scan.latest_events import LatestScan
from tallymark_store.queries.scan.raw_totals import UNIQUES_MAX
from tallymark_store.queries.scan.record_source import RecordSource
from tallymark_store.queries.scan.refused_events import RefusedScan
from tallymark_store.queries.shared_scans import SharedScans
from tallymark_store.queries.stepped_reads import SteppedRead, empty_stats
from tallymark_store.queries.time_weighted_accounts import (
    AllLevelChanges,
    TimeWeightedAccountsRead,
    result_rows,
)
from tallymark_store.queries.time_weighted_totals import TimeWeightedTotals, plan_components
from tallymark_store.queries.totals_with_parts import NetTotals

IntArray = npt.NDArray[np.int64]

# The most alert records searched for one page, to bound the time on the event loop.
ALERTS_SCANNED_MAX: Final = 1 << 20
# The same limit for alert records in files, which must be verified and copied first.
FILED_ALERTS_SCANNED_MAX: Final = 1 << 16


def plan_and_read_cells[Answer](begin: Callable[[IntArray], AllAccountsRead[Answer]]) -> SteppedRead[Answer]:
    """Start a read of all accounts and read its cells, planning it again while days are incomplete.

    `begin` plans the read, given the days whose cells are known to be incomplete.
    """
    read, incomplete_days = begin(NO_DAYS), NO_DAYS
    while len(more := read.read_cells()):
        read = begin(incomplete_days := sorted_distinct(incomplete_days, more))
    return read


class Reads:
    """Runs the queries of one partition. It is cheap to create, and keeps no state of its own.

    Args:
        fold: the partition's totals.
        source: the log that was folded.
        uniques_max: the most set members that a scan may keep in memory.
        archive: returns a current view of the log's archive, or None if there is no archive.
        shared: collects the scans of queries for single accounts; see `with_shared_scans`.
        on_damage: is called with the damage that a query for one account has met, and tries to do without.

    Attributes:
        raw: reads of raw events, for corrections.
    """

    def __init__(
        self,
        fold: Fold,
        source: RecordSource,
        *,
        uniques_max: int = UNIQUES_MAX,
        archive: Callable[[], Archived | None] = lambda: None,
        shared: SharedScans | None = None,
        on_damage: Callable[[FileDamagedError], None] = lambda _: None,
    ) -> None:
        self._fold = fold
        self._source = source
        self._archive = archive
        self._on_damage = on_damage
        self._binder = QueryBinder(fold, source, archive, uniques_max)
        self.raw = RawReads(self._binder)
        self._accounts = AccountTotals(self._binder, shared)
        self._time_weighted = TimeWeightedTotals(self._binder, self._accounts, on_damage)

    def with_shared_scans(self) -> tuple[Reads, SharedScans]:
        """Return a `Reads` whose single-account queries pool their scans, and that pool of scans."""
        shared, uniques_max = SharedScans(self._binder), self._binder.uniques_max
        reads = Reads(
            self._fold,
            self._source,
            uniques_max=uniques_max,
            archive=self._archive,
            shared=shared,
            on_damage=self._on_damage,
        )
        return reads, shared

    # ------------------------------------------------------------ totals

    def totals(self, request: StoreTotals, now_ns: int = TIME_END_NS) -> TotalsResult:
        """Run a query for totals to completion. Raises the errors of `plan_totals` and `SteppedRead.step`."""
        return self.plan_totals(request, now_ns).run()

    def plan_totals(self, request: StoreTotals, now_ns: int = TIME_END_NS) -> SteppedRead[TotalsResult]:
        """Read the cells that the request needs, and prepare scans of raw events for the rest.

        Levels count until `now_ns`.

        Raises:
            NotFoundError: no metric has this code here (yet).
            InvalidRequestError: a dimension isn't declared, or the request makes no sense.
        """
        if request.account_id is not None:
            if self._is_time_weighted(self._binder.slot(request.metric_code)):
                return self._time_weighted.plan(request, request.account_id, now_ns)
            return self._accounts.plan(request, request.account_id)
        return plan_and_read_cells(partial(self.begin_all_accounts, request, now_ns=now_ns))

    def first_event_ns(self) -> int:
        """Return a lower bound of all event times, or TIME_END_NS if there are no events."""
        bounds = map(self._binder.event_time_bounds, range(self._fold.schemas.count))
        return min((low for low, high in bounds if low < high), default=TIME_END_NS)

    def _is_time_weighted(self, slot: int) -> bool:
        return aggregation(self._fold.schemas, slot).is_over_time

    def begin_all_accounts(
        self, request: StoreTotals, incomplete_days: IntArray = NO_DAYS, now_ns: int = TIME_END_NS
    ) -> AllAccountsRead[TotalsResult]:
        """Plan a query over all accounts; see `AccountsRead`. Raises the errors of `plan_totals`."""
        slot = self._binder.slot(request.metric_code)
        counted = self._fold.schemas.parts_of(slot)
        if self._is_time_weighted(slot):
            names = sorted(
                {part.name for _, part in counted if part.name and clipped(request.buckets, part.spans)[0]}
            )
            uid, is_listed = self._fold.schemas.record(slot).uid, request.after is not None
            empty = TotalsResult(
                [], self._fold.applied, request.partition, uid, is_listed=is_listed, loads=names
            )
            return self.begin_time_weighted(
                request,
                now_ns,
                lambda found: msgspec.structs.replace(empty, rows=result_rows(request, found)),
                incomplete_days,
            )
        if not counted:
            return self._begin_slot_read(request, slot, incomplete_days, joins=False)
        if not len(incomplete_days) and self._binder.can_use_cells_only(request, slot, counted):
            return self._begin_slot_read(request, slot, incomplete_days, joins=False, cell_parts=counted)
        own = self._begin_slot_read(request, slot, self._filter_day_starts(slot, incomplete_days), joins=True)
        components = [Component(own, range(len(request.buckets)))]
        for part_slot, part in counted:
            pieces, numbers = clipped(request.buckets, part.spans)
            if pieces:
                filters = filters_of_part(self._fold.schemas, part_slot, request.filters)
                asked = msgspec.structs.replace(request, buckets=pieces, filters=filters)
                read = self._begin_slot_read(
                    asked, part_slot, self._filter_day_starts(part_slot, incomplete_days), joins=True
                )
                components.append(Component(read, numbers, part.subtracts, part.name))
        return AccountsWithPartsRead(self._fold, request, self._binder.metric(slot), components)

    def begin_time_weighted[Answer](
        self,
        request: StoreTotals,
        now_ns: int,
        answer: Callable[[AllLevelChanges], Answer],
        incomplete_days: IntArray = NO_DAYS,
    ) -> AllAccountsRead[Answer]:
        """Plan a read of a time-weighted metric for all accounts. `answer` builds the result."""
        uses_levels, incomplete_days = (
            LEVEL_START not in incomplete_days,
            incomplete_days[incomplete_days != LEVEL_START],
        )
        timeline, components = plan_components(self._binder, request, now_ns, uses_levels=uses_levels)
        reads = [
            AccountsRead(
                self._binder,
                component.query,
                incomplete_days=self._filter_day_starts(component.query.slot, incomplete_days),
                joins=True,
            )
            for component in components
        ]
        return TimeWeightedAccountsRead(self._fold, request, timeline, components, reads, answer)

    def _filter_day_starts(self, slot: int, days: IntArray) -> IntArray:
        """Return those of `days` that are day starts of a metric slot.

        A part may use other time zone rules than its metric.
        """
        schemas = self._fold.schemas
        return np.array(
            [day for day in days.tolist() if schemas.day_of(slot, max(day, 0))[0] == day], np.int64
        )

    def _begin_slot_read(
        self,
        request: StoreTotals,
        slot: int,
        incomplete_days: IntArray,
        *,
        joins: bool,
        cell_parts: tuple[SlotPart, ...] = (),
    ) -> AccountsRead:
        query = self._binder.bind(request, slot)
        if cell_parts:
            query = query._replace(plan=self._binder.plan_for_all_time(request, slot))
        return AccountsRead(
            self._binder, query, incomplete_days=incomplete_days, joins=joins, cell_parts=cell_parts
        )

    # ------------------------------------------------------------ running totals, events and alerts

    def realtime(self, request: StoreRealtime, now_ns: int) -> RealtimeResult:
        """Return the running total of a billing period, scanning raw events if necessary.

        Raises the errors of `realtime_from_cells`, `plan_realtime` and `SteppedRead.step`.
        """
        found = self.realtime_from_cells(request, now_ns)
        if found is not None:
            return found
        return self.plan_realtime(request, now_ns).run()

    def realtime_from_cells(self, request: StoreRealtime, now_ns: int) -> RealtimeResult | None:
        """Return the running total of a billing period from its cell, or None if cells don't suffice.

        Raises:
            NotFoundError: no metric has this code here (yet).
            InvalidRequestError: the account or the time makes no sense.
        """
        slot = self._binder.slot(request.metric_code)
        check_account(request.account_id)
        at_ns = _requested_instant(request, now_ns)
        schemas = self._fold.schemas
        if self._is_time_weighted(slot):
            running = (
                self._time_weighted.running_period_total(request.account_id, slot, now_ns)
                if at_ns == now_ns
                else None
            )
            if running is None:
                return None
            total, start, end, loads = running
            uid = schemas.record(slot).uid
            return RealtimeResult(total, start, end, self._fold.applied, request.partition, 0, 0, uid, loads)
        counted = schemas.parts_of(slot)
        if schemas.has_moved(slot) and schemas.billing_period_of(slot, at_ns) != schemas.period_of(
            slot, at_ns
        ):
            return None
        if counted and not schemas.parts_have_same_bounds(slot):
            return None
        stats, start, end = period_stats(self._fold, request.account_id, slot, at_ns)
        if request.at_ns is not None:
            check_period_retained(self._fold, slot, end)
        if stats is None:
            stats = empty_stats(aggregation(schemas, slot))
        names = set()
        if counted:
            whole = NetTotals(self._fold.rules)
            whole.add(stats, subtracts=False)
            for part_slot, part in counted:
                pieces, _ = clipped([(start, end)], part.spans)
                if pieces and pieces != [(start, end)]:
                    return None
                found, _, _ = period_stats(self._fold, request.account_id, part_slot, at_ns)
                if pieces and found is not None:
                    whole.add(found, subtracts=part.subtracts)
                    names.add(part.name)
            stats = whole.stats()
        return RealtimeResult(
            stats=stats,
            start_ns=start,
            end_ns=end,
            as_of=self._fold.applied,
            partition=request.partition,
            metric_uid=schemas.record(slot).uid,
            loads=sorted(filter(None, names)),
        )

    def plan_realtime(self, request: StoreRealtime, now_ns: int) -> SteppedRead[RealtimeResult]:
        """Plan the result of `realtime`, for any billing period. Raises the errors of `plan_totals`."""
        slot = self._binder.slot(request.metric_code)
        period = self._fold.schemas.billing_period_of(slot, _requested_instant(request, now_ns))
        totals = StoreTotals(request.partition, request.metric_code, request.account_id, [period])
        read = self.plan_totals(totals, now_ns)

        def answer() -> RealtimeResult:
            found = read.result()
            return RealtimeResult(
                stats=found.rows[0].stats,
                start_ns=period[0],
                end_ns=period[1],
                as_of=found.as_of,
                partition=found.partition,
                metric_uid=found.metric_uid,
                loads=found.loads,
            )

        return SteppedRead(read.scans, answer, lambda: read.size)

    def events(self, request: StoreEvents) -> EventsResult:
        """Read a page of events to completion. Raises the errors of `plan_events` and `SteppedRead.step`."""
        return self.plan_events(request).run()

    def plan_events(self, request: StoreEvents) -> SteppedRead[EventsResult]:
        """Prepare a page of raw events.

        Raises:
            NotFoundError: no metric has this code here (yet).
            InvalidRequestError: the limit or the bounds make no sense.
        """
        if not 1 <= request.limit <= limits.PAGE_EVENTS_MAX:
            raise InvalidRequestError(f"limit must be 1 to {limits.PAGE_EVENTS_MAX}, not {request.limit}")
        if request.from_offset < 0:
            raise InvalidRequestError("from_offset must not be negative")
        if request.start_ns > request.end_ns:
            raise InvalidRequestError("the range ends before it begins")
        if request.account_id is not None:
            check_account(request.account_id)
        erased = self._fold.erased
        check_listable(erased, request)
        slot = None if request.metric_code is None else self._binder.slot(request.metric_code)
        # Parts have their own metric codes, so a metric with parts needs a scan of all metrics.
        schemas = self._fold.schemas
        parts = () if slot is None else schemas.parts_of(slot)
        metric = None if slot is None or parts else self._binder.metric(slot)
        wanted = None
        if slot is not None and parts:
            listed = [slot, *(part_slot for part_slot, part in parts if not part.subtracts)]
            wanted = [schemas.record(one).uid for one in listed]
        with explaining_retention(self._fold):
            scan = EventsScan(
                self._source,
                account=request.account_id,
                metric=metric,
                start_ns=request.start_ns,
                end_ns=request.end_ns,
                applied=min(self._fold.applied, max(request.end_offset, 0)),
                from_offset=request.from_offset,
                limit=request.limit,
                archived=self._archive(),
                wanted=wanted,
                event_ids=request.event_ids,
            )
        shown = (
            None if metric is not None else ListedEvents(self._fold.schemas, request.metric_code).listed_form
        )
        as_of, corrections = self._fold.applied, self._fold.corrections.fixed_copy()
        if request.unsealed:
            corrections.excluded = excluded_offsets(corrections)

        def answer() -> EventsResult:
            found = (
                anonymize_set_events(scan.events)
                if request.as_members
                else without_erased(erased, scan.events)
            )
            events = apply_corrections(found, corrections, keeps=request.corrected)
            if shown is not None:
                events = [event for event in map(shown, events) if event is not None]
            return EventsResult(events=events, next_offset=scan.next_offset, as_of=as_of)

        return SteppedRead([scan], answer, lambda: len(scan.events))

    def plan_latest_events(self, request: StoreEvents) -> SteppedRead[EventsResult]:
        """Plan a list of the newest events, without those of internal metrics.

        Raises InvalidRequestError.
        """
        if not 1 <= request.limit <= limits.LATEST_EVENTS_MAX:
            raise InvalidRequestError(f"limit must be 1 to {limits.LATEST_EVENTS_MAX}, not {request.limit}")
        if request.account_id is not None:
            check_account(request.account_id)
        erased, as_of = self._fold.erased, self._fold.applied
        check_not_erased(erased, request.account_id)
        schemas, code = self._fold.schemas, request.metric_code
        counted = ListedEvents(schemas, code)

        @functools.cache
        def first_offset(of_code: str) -> int:
            """Return a metric's first offset. Earlier events with its code belong to a deleted metric."""
            slot = schemas.slot_of(of_code)
            return as_of if slot < 0 else self._binder.metric(slot).first_offset

        def shown(event: EventRecord) -> EventRecord | None:
            if erased.offset_of(event.account_id) >= 0:
                return None
            if event.metric_code == code and event.verdict == Reason.PERIOD_SEALED:  # even in a staged load
                return event
            found = counted.listed_form(event)
            if found is None or is_internal(found.metric_code):
                return None
            is_deleted = found.verdict == Reason.ACCEPTED and found.offset < first_offset(event.metric_code)
            return None if is_deleted else found

        # Parts have their own metric codes, so a metric with parts needs a scan of all metrics.
        if (
            code is not None
            and (slot := schemas.slot_of(code)) >= 0
            and any(not part.subtracts for _, part in schemas.parts_of(slot))
        ):
            request = msgspec.structs.replace(request, metric_code=None)
        scan = LatestScan(self._source, request, as_of, shown)
        return SteppedRead(
            [scan], lambda: EventsResult(scan.events, None, as_of, are_latest=True), lambda: len(scan.events)
        )

    def plan_verdict_counts(self, request: StoreEvents, since_ns: int) -> SteppedRead[EventsResult]:
        """Plan a count of duplicates, conflicts and rejected events.

        `since_ns` is the append time of the last record that was dropped from the log.

        Raises:
            InvalidRequestError: no account or metric is named, or bounds make no sense.
        """
        if request.account_id is None or request.metric_code is None:
            raise InvalidRequestError("counting refused events requires an account and a metric")
        check_account(request.account_id)
        if request.start_ns > request.end_ns:
            raise InvalidRequestError("the range ends before it begins")
        end = min(self._fold.applied, max(request.end_offset, 0))
        scan = RefusedScan(
            self._source,
            account=request.account_id,
            code=request.metric_code,
            start_ns=request.start_ns,
            end_ns=request.end_ns,
            applied=end,
        )

        def answer() -> EventsResult:
            counts = {reason: count for reason, count in enumerate(scan.counts.tolist()) if count}
            return EventsResult([], None, end, refused=counts, refused_since_ns=since_ns)

        return SteppedRead([scan], answer)

    def alerts(self, request: StoreAlerts) -> AlertsResult:
        """Answer with a page of alert records. The page may be short, or empty, with more to come.

        Raises:
            NotFoundError: no metric has this code here (yet).
            InvalidRequestError: the limit, range or position makes no sense.
        """
        if not 1 <= request.limit <= limits.PAGE_EVENTS_MAX:
            raise InvalidRequestError(f"limit must be 1 to {limits.PAGE_EVENTS_MAX}, not {request.limit}")
        if not 0 <= request.from_position < 2**63:
            raise InvalidRequestError(f"there is no position {request.from_position}")
        if request.start_ns > request.end_ns:
            raise InvalidRequestError("the range ends before it begins")
        if request.account_id is not None:
            check_account(request.account_id)
        for account in request.account_ids:
            check_account(account)
        if len(request.account_ids) > limits.SUBSCRIPTION_ACCOUNTS_MAX:
            raise InvalidRequestError(f"account_ids names more than {limits.SUBSCRIPTION_ACCOUNTS_MAX}")
        if len(request.metric_codes) > limits.SUBSCRIPTION_METRICS_MAX:
            raise InvalidRequestError(f"metric_codes names more than {limits.SUBSCRIPTION_METRICS_MAX}")
        slot = None if request.metric_code is None else self._binder.slot(request.metric_code)
        choice = None
        if request.account_ids or request.metric_codes:
            choice = AlertChoice(request.account_ids, request.metric_codes)
        fold = self._fold
        end = fold.alerts.count
        if request.end_ns < TIME_END_NS:
            # Stop before the alerts raised after the range, so that the next call can still get them.
            end = fold.alerts.at_time(request.end_ns)
        positions = fold.alerts.positions
        start = max(positions.number(request.from_position), fold.alerts.first)
        if request.start_ns > 0:
            start = max(start, fold.alerts.at_time(request.start_ns))
        if request.newest:
            start = max(start, end - request.limit)
        scanned = min(end, start + ALERTS_SCANNED_MAX)
        if start + FILED_ALERTS_SCANNED_MAX < fold.alerts.files.end:
            scanned = min(scanned, start + FILED_ALERTS_SCANNED_MAX)
        found = fold.alerts.find(start, scanned, request.account_id, slot, request.limit, choice=choice)
        number = found[-1] + 1 if len(found) == request.limit else scanned
        return AlertsResult(
            alerts=fold.alerts.at(found),
            # Keep a position beyond the end: the caller has read from a replica that is ahead of this one.
            next_position=max(positions.position(number), request.from_position),
            more=max(number, start) < end,
            end=fold.alerts.end,
        )


def _requested_instant(request: StoreRealtime, now_ns: int) -> int:
    """Return the instant whose billing period is requested.

    Raises InvalidRequestError if it is out of range.
    """
    at_ns = now_ns if request.at_ns is None else request.at_ns
    if not 0 <= at_ns < TIME_END_NS:
        raise InvalidRequestError("at_ns is outside the supported time range")
    return at_ns
