"""Replays an account's usage rows in event time against the grants in force at each time (ADR 35).

The order of events within an interval doesn't matter, so one sum represents them all. If a backdated grant
causes a change within a row's interval, the row has to be **measured**: split by reading its raw events.
Until then the whole row counts at its start time, and the recount stays due.

A replay begins at a starting point, and makes a new starting point at the end of each month that is shed
(`shedding`). It doesn't change the ledger.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import UNLIMITED
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.ledger.features.versions import BEFORE_TRACKING, OWN_EVENTS, UNMEASURED
from tallymark_store.ledger.grants.windows import GrantWindows, InheritedUsage
from tallymark_store.ledger.notes import LateSettlement, SealedMonth
from tallymark_store.ledger.recount.account_grants import AccountGrants
from tallymark_store.ledger.recount.debt import DebtReplay
from tallymark_store.ledger.recount.ended_months import EndedMonths
from tallymark_store.ledger.recount.grant_order import GrantOrder
from tallymark_store.ledger.recount.legacy_opening_balances import refund
from tallymark_store.ledger.recount.overage_changes import OverageChanges, with_reported_overage
from tallymark_store.ledger.recount.replay_state import MonthSums, ReplayGrant, WindowCounter, is_payable
from tallymark_store.ledger.recount.reserved_usage import ReservedUsage, ended_windows
from tallymark_store.ledger.recount.shedding import NO_MONTH, ReplayRange, replay_ranges
from tallymark_store.ledger.rules.plan_grants import PlanGrant
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.reservations import Reservation
from tallymark_store.ledger.storage.starting_points import ORIGIN, StartingPoint
from tallymark_store.ledger.storage.tables import read_int128
from tallymark_store.ledger.storage.usage_rows import UsageRow, usage_rows


class StartingPointMismatchError(Exception):
    """A replay has arrived at a starting point that differs from `ReplayRange.expected_end`."""


class IntervalUsage(NamedTuple):
    """The usage of one interval, and the grants that have covered it."""

    time_ns: int
    month_end_ns: int  # the end of the billing month in which the usage counts; 0: it counts in none
    in_force: list[ReplayGrant]
    covered: list[tuple[ReplayGrant, int]]
    over: int
    hard: int  # the part of `over` that arose under a hard limit


class EndedCoverage(NamedTuple):
    """How much of an account's active reservations is covered by windows that have ended."""

    covered: int  # excludes units that would have rolled over, or that count against a current window
    # For each reservation that has outlasted a window: the end of the last such window, and the reservation.
    ends: Sequence[tuple[int, Reservation]]
    until_ns: int  # when the account's grants next change, which invalidates this result

    def reserved_at(self, time_ns: int) -> int:
        """Return the total of the reservations that outlasted a window which ended after `time_ns`."""
        return sum(held.amount for end_ns, held in self.ends if time_ns < end_ns)


def windows_with_replay(ledger: LedgerState, account: int, feature_index: int) -> GrantWindows:
    """Return the chain's `GrantWindows`, set up to replay usage to find what a plan grant inherits."""

    def inherited(plan: PlanGrant) -> InheritedUsage:
        if not ledger.may_inherit(account, feature_index, plan):
            return InheritedUsage()
        return Replayer(ledger, account, feature_index, skips_measuring=True).usage_inherited_by(plan.key)

    def trial_overage(plan: PlanGrant, until_ns: int) -> int:
        if not ledger.has_usage(account, feature_index):
            return 0
        return Replayer(ledger, account, feature_index, skips_measuring=True).trial_overage(plan, until_ns)

    return ledger.windows(account, feature_index, inherited, trial_overage)


def interval_usages_of(
    ended: EndedMonths, account: int, feature_index: int, month: Period
) -> list[IntervalUsage]:
    """Replay an account, and return the usage of each interval of a billing month, in time order.

    The account must have a chain for the feature.
    """
    replayer, replay_range = Replayer(ended.ledger, account, feature_index, skips_measuring=True), None
    if month.start_ns < replayer.grants.shed.point.time_ns:
        replay_range = next(replay_ranges(ended, replayer.grants, month))._replace(expected_end=None)
    return replayer.interval_usages(replay_range, month)


def ended_coverage_of(
    ledger: LedgerState,
    account: int,
    feature_index: int,
    reservations: Sequence[Reservation],
    changed_ns: int,
    now_ns: int,
) -> EndedCoverage:
    """Return how much of some reservations is covered by windows that have ended.

    All the reservations were made before `changed_ns`, the last change of the account's grants.
    """
    grants = AccountGrants(ledger, account, feature_index)
    ends = [
        (max(ended), one)
        for one in sorted(reservations, key=lambda one: one.made_ns)
        if (ended := ended_windows(grants, one.made_ns, now_ns))
    ]
    until_ns = grants.interval_at(now_ns, grants.month_at(now_ns)).end_ns
    if not ends:
        return EndedCoverage(0, (), until_ns)
    notes = [
        LateSettlement(0, account, feature_index, one.made_ns, now_ns + 1, one.amount) for _, one in ends
    ]
    settled, unsettled = (
        Replayer(ledger, account, feature_index, skips_measuring=True).balance_after_settling(
            pending, changed_ns, now_ns
        )
        for pending in (notes, [])
    )
    return EndedCoverage(max(settled - unsettled, 0), ends, until_ns)


class Replayer:
    """A single replay of an account's usage of a feature.

    With `skips_measuring`, it never asks for raw events. `grants` replaces the account's own.
    """

    def __init__(
        self,
        ledger: LedgerState,
        account: int,
        feature_index: int,
        *,
        skips_measuring: bool,
        grants: AccountGrants | None = None,
    ) -> None:
        self._ledger, self._account, self._feature_index = ledger, account, feature_index
        self._first = next(ledger.tables.chain(account, feature_index), -1)
        self.grants = grants or AccountGrants(ledger, account, feature_index)
        plans = [grant.plan for grant in self.grants.all if grant.plan is not None]
        self._order = GrantOrder(ledger, account, feature_index, plans)
        self._debt = DebtReplay(self.grants, self._order, ledger.notes)
        # Before the recount.
        self._stored = usage_rows(ledger.tables, self._first) if self._first >= 0 else []
        self._skips_measuring = skips_measuring
        # By the source of usage rows, the ranges of event time in which the rows count.
        self._spans: dict[int, list[int]] = {OWN_EVENTS: [0, TIME_END_NS], BEFORE_TRACKING: [0, TIME_END_NS]}
        self._measured_ns = ledger.measured_ns(account, feature_index)
        self._range = ReplayRange(self.grants.shed.point, {})
        self._notes: list[SealedMonth | LateSettlement] = [
            *ledger.notes.of(account, feature_index, SealedMonth),
            *ledger.notes.of(account, feature_index, LateSettlement),
        ]
        self._shed_rows: list[UsageRow] = []  # the usage rows of the replayed month records
        self._months: dict[int, MonthSums] = {}  # by the month's start time
        # A stack of the starting points to save, each as its time and UTC month. The earliest is on top.
        self._scheduled_points: list[tuple[int, int]] = []
        self._points: list[tuple[StartingPoint, StartingPoint]] = []  # see `ReplayResult.points`
        # `_last_point` is the latest starting point, and `_point` the latest one usable for a replay.
        self._last_point = self._point = self._range.start
        self._overage_changes = OverageChanges()
        self._result: list[UsageRow] = []  # the usage rows after the replay
        self._unmeasured: list[Period] = []  # the ranges of event time whose raw events are needed
        self._uses: list[IntervalUsage] = []

    def usage_inherited_by(self, key: int) -> InheritedUsage:
        """Replay the rows before a plan grant's start, and return what its first window inherits."""
        grant = next(one for one in self.grants.all if one.offset == key)
        self._stored = [row for row in self._stored if row.start_ns < grant.starts_ns]
        self._replay_rows(self._restore_start(None))
        first = self.grants.counter(grant, grant.starts_ns)
        return InheritedUsage(first.inherited, first.beyond, first.carried)

    def trial_overage(self, plan: PlanGrant, until_ns: int) -> int:
        """Replay the rows, and return the overage of a trial's windows that have ended by `until_ns`."""
        self._replay_rows(self._restore_start(None))
        return self.grants.trial_overage(plan, until_ns)

    def counters_at(self, time_ns: int) -> dict[int, WindowCounter]:
        """Replay up to and including an instant, and return the windows in force, by their grant's offset."""
        self._stored = [row for row in self._stored if row.start_ns <= time_ns]
        self._advance_to(time_ns, self._replay_rows(self._restore_start(None)))
        return {one.offset: self.grants.counter(one, time_ns) for one in self.grants.in_force(time_ns)}

    def interval_usages(self, replay_range: ReplayRange | None, month: Period) -> list[IntervalUsage]:
        """Replay the rows, and return the usage of each interval of `month`."""
        if (
            replay_range is not None
            and max(replay_range.records, default=NO_MONTH) < self.grants.shed.point.month
        ):
            self._stored = [row for row in self._stored if row.start_ns < month.end_ns]
        self._replay_rows(self._restore_start(replay_range))
        return [use for use in self._uses if use.month_end_ns == month.end_ns]

    def balance_after_settling(self, pending: Sequence[LateSettlement], changed_ns: int, now_ns: int) -> int:
        """Replay the rows before `changed_ns` as if the `pending` settlements had happened.

        Return what ended windows cover of those settlements, plus what is left at `now_ns`, minus the
        overage.
        """
        self._stored = [row for row in self._stored if row.start_ns < changed_ns]
        settled = self._replay_rows(self._restore_start(None), pending)
        self._advance_to(now_ns, settled)
        available = sum(portion for _, portion in settled.pop_covered_usage(now_ns + 1)) - sum(
            use.over for use in self._uses
        )
        available += sum(month.debt_paid for month in self._months.values())  # it counts as overage already
        for grant in self.grants.in_force(now_ns):
            counter = self.grants.counter(grant, now_ns)
            if (amount := grant.amount_in(counter, now_ns)) != UNLIMITED:
                available += max(amount - counter.used, 0)
        return available

    def _replay_rows(self, rows: Sequence[UsageRow], pending: Sequence[LateSettlement] = ()) -> ReservedUsage:
        """Replay the rows, one interval at a time. `pending` are hypothetical settlements, without rows."""
        for load in {row.source for row in rows} - self._spans.keys():
            self._spans[load] = self.grants.load_time_ranges(load)
        notes = [note for note in self._notes if isinstance(note, LateSettlement)]
        settled = ReservedUsage(notes, pending, rows, self.grants, self._order)
        month, first = Period(0, 0), 0
        while first < len(rows):
            time_ns = rows[first].start_ns
            self._make_starting_points(time_ns, settled)
            self._advance_to(time_ns, settled)
            month = month if time_ns < month.end_ns else self.grants.month_at(time_ns)
            interval, end = self.grants.interval_at(time_ns, month), first
            while end < len(rows) and rows[end].start_ns < interval.end_ns:
                end += 1
            self._replay_interval(rows[first:end], interval, month, settled.pop_covered_usage(time_ns))
            first = end
        self._make_starting_points(TIME_END_NS, settled)
        return settled

    def _advance_to(self, time_ns: int, settled: ReservedUsage) -> None:
        """Draw what time alone makes due up to `time_ns`: settlements on ended windows, and debt."""
        for instant_ns in self._debt.pass_instants(time_ns):
            settled.draw_until(instant_ns)
            self._pay_debt(instant_ns)
        settled.draw_until(time_ns)

    def _pay_debt(self, time_ns: int) -> None:
        if paid := self._debt.pay_at(time_ns):
            month = self.grants.month_at(time_ns)
            self._months.setdefault(month.start_ns, MonthSums(month.end_ns)).debt_paid += paid

    def _pre_feature_rows(self) -> list[UsageRow]:
        """Return a placeholder row for events older than the feature, if a backdated grant covers them."""
        applies_ns = self.grants.applies_ns
        until_ns = min(self._ledger.unmeasured_ns(self._feature_index), self._measured_ns or TIME_END_NS)
        if max(applies_ns, 1) >= until_ns:
            return []
        return [UsageRow(applies_ns, applies_ns, until_ns - 1, UNMEASURED, 1)]

    # ------------------------------------------------------------ starting points

    def _restore_start(
        self, replay_range: ReplayRange | None, measured: Sequence[UsageRow] = ()
    ) -> list[UsageRow]:
        """Restore the starting point of `replay_range`, or else the one in memory.

        Return the rows from there on.
        """
        if replay_range is not None:
            self._range, self._last_point, self._point = replay_range, replay_range.start, replay_range.start
            self._shed_rows = [row for record in replay_range.records.values() for row in record.rows]
            self._notes[:0] = [note for record in replay_range.records.values() for note in record.notes]
        start, skipped = self._range.start, self._skipped_range()
        if start != ORIGIN:
            self.grants.restore(start)
            self._debt.restore(start)
        for _, start_ns, end_ns, included, over, prepaid, *_ in self.grants.opening_months.tolist():
            if (
                start_ns < end_ns
                and self._is_at_or_after(start, start_ns)
                and not skipped.start_ns <= start_ns < skipped.end_ns
            ):
                end_ns = self.grants.month_at(max(start_ns, 0)).end_ns
                self._months[start_ns] = MonthSums(
                    end_ns, read_int128(included), read_int128(over), prepaid=prepaid
                )
        if earlier := self._pre_feature_rows():
            self._measured_ns = max(self.grants.applies_ns, 1)
        rows = _merged_rows([*self._shed_rows, *self._stored, *measured, *earlier])
        return [row for row in rows if self._is_at_or_after(start, row.start_ns)]

    def _skipped_range(self) -> Period:
        """Return the range of the shed months after the replay's range, which the replay jumps over."""
        end = self._range.expected_end
        return Period(0, 0) if end is None else Period(end.time_ns, self.grants.shed.point.time_ns)

    @staticmethod
    def _is_at_or_after(point: StartingPoint, time_ns: int) -> bool:
        return point.time_ns <= time_ns or point.month == NO_MONTH

    def _make_starting_points(self, time_ns: int, settled: ReservedUsage) -> None:
        """Make the scheduled starting points up to `time_ns`. Raises StartingPointMismatchError."""
        grants, expected_end = self.grants, self._range.expected_end
        while self._scheduled_points and self._scheduled_points[-1][0] <= time_ns:
            cut_ns, month = self._scheduled_points.pop()
            self._advance_to(cut_ns - 1, settled)
            # A row that has yet to be measured can't be shed, and neither can any later row.
            is_usable = not self._unmeasured and not settled.has_drawn_across(cut_ns)
            digest = grants.digest_before(cut_ns) if is_usable else None
            counters, debt = grants.counters_to_save(cut_ns), self._debt.to_save(cut_ns)
            point = StartingPoint(cut_ns, month, digest, grants.all[-1].rule, counters, debt)
            self._points.append((self._last_point, point))
            if expected_end is not None and month == expected_end.month:
                if point != expected_end:
                    raise StartingPointMismatchError
                point = grants.shed.point
                grants.restore(point)
                self._debt.restore(point)
            self._last_point = point
            if is_usable:
                self._point = point

    # ------------------------------------------------------------ drawing

    def _replay_interval(
        self,
        rows: Sequence[UsageRow],
        interval: Period,
        period: Period,
        reserved: Sequence[tuple[ReplayGrant, int]],
    ) -> None:
        time_ns, over, withheld = rows[0].start_ns, 0, 0
        cost = untracked_cost = 0  # untracked: of events before usage tracking
        for row in rows:
            # The spans alternate starts and ends, so an odd count of earlier bounds is inside a span.
            if bisect_right(self._spans[row.source], max(time_ns, 0)) % 2:
                if row.source == BEFORE_TRACKING:
                    untracked_cost += row.cost
                else:
                    cost += row.cost
        if (cost or untracked_cost) and time_ns >= self.grants.applies_ns:
            in_force = self.grants.in_force(time_ns)
            if untracked_cost:  # this cost belongs to no month, so no month's sums limit its refund
                self._draw_cost(in_force, time_ns, untracked_cost, MonthSums(0, *[int128.MAX] * 4))
            if cost:
                month = self._months.setdefault(period.start_ns, MonthSums(period.end_ns))
                over = self._draw_cost(in_force, time_ns, cost, month, reserved)
                if over and time_ns >= self._ledger.terms_ns and not is_payable(in_force, time_ns):
                    withheld = over
        self._add_result_rows(rows, interval, over, withheld)

    def _add_result_rows(self, rows: Sequence[UsageRow], interval: Period, over: int, withheld: int) -> None:
        """Add an interval's rows to the result, and record the change of its overage."""
        loads, kept = self._ledger.loads, list[UsageRow]()
        unmeasured_count = len(self._unmeasured)
        for row in rows:
            spans_change = row.last_ns >= interval.end_ns or row.source == UNMEASURED
            # A row whose cost is 0 may still need measuring: while an earlier row waits to be measured, the
            # voids of its events go to later rows, and may cancel their costs.
            if spans_change and (row.cost or self._unmeasured) and self._is_measurable(row):
                from_ns = row.start_ns if row.source == UNMEASURED else interval.end_ns
                self._unmeasured.append(Period(from_ns, row.last_ns + 1))
                # Give the row an empty range, so that new events go to other rows.
                kept.append(row._replace(end_ns=row.start_ns))
            elif (
                row.source not in loads.deleted
                and row.source != UNMEASURED
                and (row.cost or not spans_change)
            ):
                end_ns, last_ns = min(row.end_ns, interval.end_ns), min(row.last_ns, interval.end_ns - 1)
                _merge_row(kept, row._replace(end_ns=end_ns, last_ns=last_ns), interval)
        # Overage is provisional until the row is measured, and a sender would report it, so hold the change
        # back. Before rules version 13, other stores expect the change at once.
        if len(self._unmeasured) > unmeasured_count and self._ledger.terms_ns < TIME_END_NS:
            self._result += with_reported_overage(kept, rows)
            return
        self._overage_changes.replace(rows, interval, over=over, withheld=withheld)
        self._result += [row._replace(over=over, withheld=withheld) for row in kept[:1]]
        self._result += [row._replace(over=0, withheld=0) for row in kept[1:]]

    def _is_measurable(self, row: UsageRow) -> bool:
        """Return whether a row may be measured from raw events. Rows within an opening balance may not."""
        recount_start = self._ledger.versions.recount_starts[self._feature_index]
        return not self._skips_measuring and (
            not recount_start.has_opening_balance or row.start_ns >= recount_start.append_ns
        )

    def _draw_cost(
        self,
        in_force: list[ReplayGrant],
        time_ns: int,
        cost: int,
        month: MonthSums,
        reserved: Sequence[tuple[ReplayGrant, int]] = (),
    ) -> int:
        """Draw a cost from the grants, or refund a negative cost. Return the change of the overage.

        Usage that settles a reservation draws first on the window of that reservation, even if the window has
        ended. `reserved` lists, by grant, the parts of `cost` that were drawn so. The rest is drawn here.
        """
        grants = self.grants
        windows = [(grant, grants.counter(grant, time_ns)) for grant in in_force]
        if len(windows) > 1:
            windows.sort(key=lambda one: self._order.rank(one[0], one[1], time_ns))
        if cost < 0:
            return refund([counter for _, counter in windows], -cost, month)
        covered = [
            *reserved,
            *self._order.draw(windows, time_ns, cost - sum(portion for _, portion in reserved)),
        ]
        over = cost - sum(portion for _, portion in covered)
        with_overage = None
        if over and windows:
            # Record the overage on one window. Prefer a recurring grant, and then a grant with a soft limit.
            with_overage = min(
                windows,
                key=lambda one: (one[1].end_ns == TIME_END_NS, not one[0].terms_at(time_ns).overage_max),
            )
            with_overage[1].beyond += over
        month.included += cost - over
        month.over += over
        hard = 0 if is_payable(in_force, time_ns) else over
        month.hard += hard
        if hard:
            excess = min(hard, limits.VALUE_MAX - month.debt_incurred)
            month.debt_incurred += self._debt.incur(excess, time_ns, in_force, with_overage)
        self._uses.append(IntervalUsage(time_ns, month.end_ns, in_force, covered, over, hard))
        return over


def _merged_rows(rows: Iterable[UsageRow]) -> list[UsageRow]:
    """Return the rows in time order, without free rows.

    Rows with the same source and range are merged, so a row and its negation cancel.
    """
    found: dict[tuple[int, int, int], UsageRow] = {}
    for row in rows:
        if row.last_ns >= row.start_ns:
            key = row.start_ns, row.last_ns, row.source
            found[key] = row.plus(found[key]) if key in found else row
    return sorted(found.values())


def _merge_row(kept: list[UsageRow], row: UsageRow, interval: Period) -> None:
    """Merge a row into the interval's row with the same source, or else append it."""
    for at, other in enumerate(kept):
        if other.source == row.source and max(other.last_ns, row.last_ns) < interval.end_ns:
            kept[at] = other.plus(row)
            return
    kept.append(row)
