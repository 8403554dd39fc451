"""Computes the totals of a time-weighted metric for one account. Its events are changes of a level.

A `Timeline` divides time into pieces. The changes in each piece are read like the sums of any other buckets:
from cells, and from raw events for partial days. The first piece covers all earlier time, and is computed
**backward**: as the level cell, minus the other pieces and all later time. A **forward** read sums earlier
time instead. It is used if there are no level cells, or if later time can't be read.

A part's levels count only within the part's spans, regardless of the event times of their changes. A reverted
load therefore leaves no level behind in a later period.
"""

from __future__ import annotations

import functools
import itertools
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.arithmetic.quotients import Held
from tallymark_protocol.definitions.join_spans import clipped
from tallymark_protocol.definitions.metrics import Part
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_protocol.messages import GroupValue, Row, Stats, StoreTotals, TotalsResult
from tallymark_protocol.model import PeriodType
from tallymark_protocol.periods.account_months import NO_BILLINGS, AccountMonths, is_monthly
from tallymark_protocol.periods.instants import DAY_S, SECOND_NS, Period
from tallymark_protocol.periods.timelines import (
    ALWAYS,
    NO_CHANGES,
    NO_TOTAL,
    Changes,
    Timeline,
    Total,
    plus,
    unit_runs,
)
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold import Fold
from tallymark_store.fold.level_cells import LEVEL_START, has_levels, levels_until_ns
from tallymark_store.fold.reads.account_totals import (
    day_rows,
    level_of,
    month_stats,
    period_cell_stats,
    period_stats,
    running_amount,
)
from tallymark_store.fold.reads.cell_stats import ChangeStats
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.queries.account_totals import AccountTotals
from tallymark_store.queries.bound_queries import BoundQuery, QueryBinder, check_buckets, filters_of_part
from tallymark_store.queries.row_order import in_result_order
from tallymark_store.queries.scan.raw_totals import too_many_rows
from tallymark_store.queries.scan.scanned_metric import GroupKey
from tallymark_store.queries.stepped_reads import SteppedRead
from tallymark_store.wal import DamagedError

_YEAR_NS: Final = 367 * DAY_S * SECOND_NS  # the longest finite billing period
# The limit for timeline pieces multiplied by groups, per query.
_STEPS_MAX: Final = 20 * limits.QUERY_ROWS_MAX


class _IncompleteLevelsError(Exception):
    """A day had too many combinations, so the level cells by combination lack some changes."""


class Component(NamedTuple):
    """One component of a time-weighted total: the metric's own changes, or those of one part."""

    # The query has a bucket for each piece of the timeline. With `is_backward`, the first bucket is empty,
    # and further buckets cover the time after the last piece.
    query: BoundQuery
    spans: Sequence[int]  # alternating starts and ends of the times in which its levels count
    part: Part | None
    is_backward: bool  # whether the first piece is computed from the level cells

    @property
    def sign(self) -> int:
        """1, or -1 for the part that holds voided changes."""
        return -1 if self.part is not None and self.part.subtracts else 1


def plan_components(
    binder: QueryBinder, request: StoreTotals, now_ns: int, *, uses_levels: bool
) -> tuple[Timeline, list[Component]]:
    """Return a request's timeline and its components. Raises the errors of `QueryBinder.bind`.

    Without `uses_levels`, earlier time is summed even if there are level cells.
    """
    fold, slot = binder.fold, binder.slot(request.metric_code)
    check_buckets(request.buckets)
    months = NO_BILLINGS if request.account_id is None else fold.billings.months_of(request.account_id)
    record, parts = fold.schemas.record(slot), fold.schemas.parts_for_account(slot, months)
    asked = (
        [ALWAYS]
        if request.spans is None
        else list(zip(request.spans[::2], request.spans[1::2], strict=False))
    )
    components = [(slot, None), *parts]
    spans = [
        [
            bound
            for piece in clipped(asked, list(ALWAYS) if part is None else part.spans)[0]
            for bound in piece
        ]
        for _, part in components
    ]
    bounds = [one for one in (binder.event_time_bounds(own) for own, _ in components) if one[0] < one[1]] or [
        (0, 0)
    ]
    first_ns = max(min(low for low, _ in bounds), fold.changes_from_ns)
    is_backward = (
        uses_levels
        and all(has_levels(fold, own) for own, _ in components)
        and not 0 < request.buckets[0][0] <= fold.changes_from_ns
    )
    # With daily periods there are no more day cells than period cells, and one call reads all day cells.
    by_period = (
        not request.filters and not request.group_by and record.schema.period_type is not PeriodType.DAY
    )
    # A span's bound matters only within the buckets. Elsewhere it might need raw events for nothing.
    cuts = [bound for own in spans for bound in own if request.buckets[0][0] < bound < request.buckets[-1][1]]
    timeline = Timeline(
        record.schema,
        record.zone,
        request.buckets,
        now_ns,
        times=(first_ns, max(high for _, high in bounds)),
        cuts=cuts,
        months=_months_of_pieces(fold, slot, months, request.buckets, cuts),
        by_period=by_period,
        is_first_long=is_backward,
    )
    found = []
    for (own, part), own_spans in zip(components, spans, strict=True):
        filters = request.filters if part is None else filters_of_part(fold.schemas, own, request.filters)
        pieces = timeline.pieces
        if is_backward:
            later = _ranges_after_timeline(fold, own, request.account_id, pieces[-1][1], by_period=by_period)
            pieces = [(pieces[0][1], pieces[0][1]), *pieces[1:], *later]
        query = binder.bind(msgspec.structs.replace(request, filters=filters), own, pieces)
        found.append(Component(query, own_spans, part, is_backward))
    return timeline, found


def _months_of_pieces(
    fold: Fold, slot: int, months: AccountMonths, buckets: Sequence[tuple[int, int]], cuts: Sequence[int]
) -> AccountMonths:
    """Return the billing months at which to divide a timeline: the account's, or none for whole days.

    An account's month may begin within one of the metric's days. For example, a cut at noon of 16 May would
    make the total of May need that day's raw events.
    """
    schemas = fold.schemas
    if not months.billings or schemas.record(slot).schema.ends_with_period:
        return months
    if any(months.has_whole_cell(*one) for one in buckets if 0 <= one[0] < one[1] < TIME_END_NS):
        return months
    bounds = {bound for bound in itertools.chain(cuts, *buckets) if 0 < bound < TIME_END_NS}
    return NO_BILLINGS if all(schemas.day_of(slot, one)[0] == one for one in bounds) else months


def _ranges_after_timeline(
    fold: Fold, slot: int, account: int | None, start_ns: int, *, by_period: bool
) -> list[tuple[int, int]]:
    """Return ranges that cover all changes from `start_ns` on, aligned so that they need the fewest cells."""
    schemas, until_ns, months = fold.schemas, levels_until_ns(fold), NO_BILLINGS
    if account is not None:
        until_ns = level_of(fold, account, slot)[1] + 1
        months = fold.billings.months_of(account)
    if until_ns <= start_ns:
        return []
    record = schemas.record(slot)
    if not by_period or record.schema.period_type is PeriodType.LIFETIME:
        return [(start_ns, schemas.day_of(slot, until_ns - 1)[1])]
    own_at = functools.partial(months.period_at, record.schema, record.zone)
    is_own = bool(months.billings) and own_at(start_ns).start_ns == start_ns
    bounds = [start_ns]
    while bounds[-1] < until_ns:
        bounds.append(own_at(bounds[-1]).end_ns if is_own else schemas.period_of(slot, bounds[-1])[1])
    return list(itertools.pairwise(bounds))


class GroupTotals(dict[tuple[int, GroupKey], Total]):
    """Totals by bucket and group."""

    def add(
        self,
        timeline: Timeline,
        changes: Mapping[GroupKey, Mapping[int, Changes]],
        spans: Sequence[int],
        ends_ns: int,
        sign: int,
    ) -> None:
        """Compute the totals of some groups from their changes, and add them.

        Raises InvalidRequestError if there are too many rows.
        """
        if len(changes) * len(timeline.pieces) > _STEPS_MAX:
            raise too_many_rows(limits.QUERY_ROWS_MAX)
        for group, by_piece in changes.items():
            for bucket, total in timeline.totals(by_piece, spans, ends_ns):
                if has_usage(total):
                    self[bucket, group] = plus(self.get((bucket, group), NO_TOTAL), total, sign)
            if len(self) > limits.QUERY_ROWS_MAX:
                raise too_many_rows(limits.QUERY_ROWS_MAX)

    def rows(self) -> list[Row]:
        """Return the totals with usage as result rows, sorted by bucket and group."""
        return [
            Row(stats_of_total(total), bucket, [GroupValue(kind, value) for kind, value in group])
            for (bucket, group), total in in_result_order(self)
            if has_usage(total)
        ]


def has_usage(total: Total) -> bool:
    """Return whether a total's range has changes, or a level other than zero."""
    return bool(total.events or total.held.amount or total.held.amount_ns or total.held.dividend)


def stats_of_total(total: Total, alert_flags: int = 0) -> Stats:
    """Convert a time-weighted total to the `Stats` of a result."""
    return Stats(total.events, int128.to_bytes(total.sum), alert_flags=alert_flags, held=total.held.text)


class TimeWeightedTotals:
    """Runs queries for one account's time-weighted totals. `on_damage` is that of `Reads`."""

    def __init__(
        self, binder: QueryBinder, accounts: AccountTotals, on_damage: Callable[[FileDamagedError], None]
    ) -> None:
        self._binder = binder
        self._fold = binder.fold
        self._accounts = accounts
        self._on_damage = on_damage
        # A cached method would be a reference cycle, which keeps a page's scans until a full collection.
        self._cached_unit = functools.lru_cache(1_024)(functools.partial(_time_unit_length, binder.fold))

    def plan(self, request: StoreTotals, account: int, now_ns: int) -> SteppedRead[TotalsResult]:
        """Read the cells that the request needs, and prepare scans of raw events for the rest.

        Raises the errors of `Reads.plan_totals`.
        """
        try:
            return self._plan(request, account, now_ns, uses_levels=True)
        except FileDamagedError as damage:  # the file may be of a later month
            self._on_damage(damage)
            try:
                return self._plan(request, account, now_ns, uses_levels=False)
            except InvalidRequestError:  # earlier raw events are deleted, so the read does need the file
                raise damage from None
        except DamagedError:
            raise
        except _IncompleteLevelsError, InvalidRequestError, UnavailableError:
            # Reading backward may need deleted raw events of a later month, which a forward read doesn't
            # need.
            return self._plan(request, account, now_ns, uses_levels=False)

    def _plan(
        self, request: StoreTotals, account: int, now_ns: int, *, uses_levels: bool
    ) -> SteppedRead[TotalsResult]:
        fold = self._fold
        timeline, components = plan_components(self._binder, request, now_ns, uses_levels=uses_levels)
        levels = [
            self._read_level_cells(component.query, account) if component.is_backward else {}
            for component in components
        ]
        sums = [self._accounts.plan_slot(component.query, account) for component in components]
        uid, as_of = components[0].query.metric.uid, fold.applied
        ends_ns = fold.amounts_end.of(account)
        flags = self._alert_flags(request, account, components[0].query.slot)

        def answer() -> TotalsResult:
            whole, rows, names = GroupTotals(), [], set()
            for component, own, level in zip(components, sums, levels, strict=True):
                changes, part, alone = _changes_by_group(own.rows()), component.part, GroupTotals()
                if component.is_backward:
                    changes = _with_first_piece(timeline, changes, level)
                alone.add(timeline, changes, component.spans, ends_ns, 1)
                if part is not None and alone:  # an account sees only the loads that have its usage
                    names.add(part.name)
                if request.by_part:
                    rows += [_label_with_part(row, part, uid) for row in alone.rows()]
                for key, total in alone.items():
                    whole[key] = plus(whole.get(key, NO_TOTAL), total, component.sign)
            rows = rows if request.by_part else whole.rows()
            if (
                len(request.buckets) == 1
                and not request.group_by
                and not any(row.metric_uid in {0, uid} for row in rows)
            ):
                rows.insert(0, Row(Stats(), metric_uid=uid if request.by_part else 0))
            return TotalsResult(
                [_with_alert_flags(row, flags) if row.metric_uid in {0, uid} else row for row in rows],
                as_of,
                request.partition,
                uid,
                loads=sorted(filter(None, names)),
            )

        scans = [one.scan for one in sums if one.scan is not None]
        return SteppedRead(
            scans, answer, lambda: len(timeline.pieces) * max(sum(one.size for one in sums), 1)
        )

    def _read_level_cells(self, query: BoundQuery, account: int) -> dict[GroupKey, Changes]:
        """Return the sums of all changes that a query selects, by group. Raises _IncompleteLevelsError."""
        fold, slot = self._fold, query.slot
        if not query.filters and not query.group_by:
            rows = [Row(period_cell_stats(fold, account, slot, LEVEL_START) or Stats())]
        else:
            found = day_rows(fold, account, slot, LEVEL_START, LEVEL_START, query.selection, query.group_by)
            if found.overflowed:
                raise _IncompleteLevelsError
            rows = [Row(row.stats, 0, row.group) for row in found.rows]
        return {group: by_piece[0] for group, by_piece in _changes_by_group(rows).items()}

    def _alert_flags(self, request: StoreTotals, account: int, slot: int) -> dict[int, int]:
        """Return the flags of the reached thresholds, for each bucket that is a billing period."""
        schemas, flags = self._fold.schemas, {}
        if schemas.record(slot).schema.thresholds and not request.filters and not request.group_by:
            months = self._fold.billings.months_of(account)
            for bucket, (start_ns, end_ns) in enumerate(request.buckets):
                if is_monthly(schemas.record(slot).schema) and months.cell_month(start_ns) == Period(
                    start_ns, end_ns
                ):
                    flags[bucket] = (month_stats(self._fold, account, slot, start_ns) or Stats()).alert_flags
                elif 0 < end_ns <= TIME_END_NS and schemas.billing_period_of(slot, end_ns - 1) == (
                    start_ns,
                    end_ns,
                ):
                    stats, _, _ = period_stats(self._fold, account, slot, max((start_ns + end_ns) // 2, 0))
                    flags[bucket] = 0 if stats is None else stats.alert_flags
        return flags

    def running_period_total(
        self, account: int, slot: int, now_ns: int
    ) -> tuple[Stats, int, int, list[str]] | None:
        """Return the total of the running billing period, its bounds and its loads, from period cells alone.

        Return None if the period needs a timeline with several pieces: a change has a future event time, a
        part counts for only some of the period, the account's levels have ended, or the time unit has changed
        its length. Raises DamagedError.
        """
        fold, schemas = self._fold, self._fold.schemas
        carries_over, parts = not schemas.record(slot).schema.ends_with_period, schemas.parts_of(slot)
        start_ns, end_ns, opening, (events, total, moment), last_ns, flags, _ = running_amount(
            fold, account, slot, now_ns, carries_over=carries_over
        )
        names = set()
        for part_slot, part in parts:
            pieces, _ = clipped([(max(start_ns, 0), end_ns)], part.spans)
            if not pieces:
                continue
            if pieces != [(max(start_ns, 0), end_ns)] or not schemas.parts_have_same_bounds(slot):
                return None
            own = running_amount(fold, account, part_slot, now_ns, carries_over=carries_over)
            sign = -1 if part.subtracts else 1
            opening, events = opening + sign * own.opening, events + sign * own.changes.events
            total, moment = total + sign * own.changes.sum, moment + sign * own.changes.moment
            last_ns = max(last_ns, own.last_ns)
            if part.name and (own.opening or own.changes.events):
                names.add(part.name)
        unit_ns, run_end_ns = self._cached_unit(slot, schemas.changes, start_ns, end_ns)
        if last_ns > now_ns or run_end_ns <= now_ns or account in fold.amounts_end or schemas.has_moved(slot):
            return None
        amount_ns = (opening + total) * now_ns - opening * start_ns - moment
        held = Held(opening + total, amount_ns, now_ns - start_ns, amount_ns if unit_ns else 0, unit_ns or 1)
        stats = Stats(events, int128.to_bytes(total), alert_flags=flags, held=held.text)
        return stats, start_ns, end_ns, sorted(names)


def _time_unit_length(fold: Fold, slot: int, _version: int, start_ns: int, end_ns: int) -> tuple[int, int]:
    """Return the length of a metric's time unit at a period's start, and until when that length holds.

    The length is 0 for a metric without a time unit.
    """
    record = fold.schemas.record(slot)
    unit, end_ns = record.schema.time_unit, min(end_ns, start_ns + _YEAR_NS)
    (_, unit_ns), *later = unit_runs(unit, record.zone, max(start_ns, 0), end_ns)
    is_fixed = unit is None or not unit.startswith("calendar")
    return 0 if unit is None else unit_ns, TIME_END_NS if is_fixed else later[0][0] if later else end_ns


def _changes_by_group(rows: Iterable[Row]) -> dict[GroupKey, dict[int, Changes]]:
    found: defaultdict[GroupKey, dict[int, Changes]] = defaultdict(dict)
    for row in rows:
        if isinstance(row.stats, ChangeStats):  # a plain `Stats` has no changes
            changes = Changes(row.stats.count, int128.from_bytes(row.stats.sum), row.stats.moment)
            found[tuple((value.kind, value.value) for value in row.group)][row.bucket] = changes
    return found


def _with_first_piece(
    timeline: Timeline, changes: Mapping[GroupKey, Mapping[int, Changes]], levels: Mapping[GroupKey, Changes]
) -> dict[GroupKey, dict[int, Changes]]:
    """Return the changes by piece of the timeline, computing the first piece from the level cells."""
    found = {}
    for group in {**levels, **changes}:
        first, by_piece = levels.get(group, NO_CHANGES), changes.get(group, {})
        for one in by_piece.values():
            first = Changes(first.events - one.events, first.sum - one.sum, first.moment - one.moment)
        own = {piece: one for piece, one in by_piece.items() if piece < len(timeline.pieces)}
        if first.sum or (first.events and timeline.counts_first):
            own[0] = first
        if own:
            found[group] = own
    return found


def _label_with_part(row: Row, part: Part | None, uid: int) -> Row:
    if part is None:
        return msgspec.structs.replace(row, metric_uid=uid)
    return msgspec.structs.replace(
        row, load=part.name, subtracts=part.subtracts, metric_uid=part.uid, spans=part.spans
    )


def _with_alert_flags(row: Row, flags: Mapping[int, int]) -> Row:
    if not flags.get(row.bucket):
        return row
    return msgspec.structs.replace(
        row, stats=msgspec.structs.replace(row.stats, alert_flags=flags[row.bucket])
    )
