"""Recounts an account: replays its usage, and returns a record of what differs from the ledger (ADR 35).

Read-only.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import EVERY_DEFAULT
from tallymark_protocol.errors import LOST_MONTH
from tallymark_protocol.periods.bill_periods import month_bounds, month_number
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS, UTC
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.ledger.grants.windows import NOTHING
from tallymark_store.ledger.notes import SealedMonth
from tallymark_store.ledger.records import (
    AccountRecount,
    RecountedGrant,
    RecountedMonth,
    RecountedPlanState,
    RecountedRow,
    RecountedWindow,
    WindowToKeep,
)
from tallymark_store.ledger.recount.account_grants import AccountGrants
from tallymark_store.ledger.recount.ended_months import EndedMonths, Month, shed_record_month
from tallymark_store.ledger.recount.kept_windows import changed_kept_windows
from tallymark_store.ledger.recount.replay import Replayer, StartingPointMismatchError
from tallymark_store.ledger.recount.replay_state import MonthSums, ReplayGrant, WindowCounter
from tallymark_store.ledger.recount.shedding import (
    NO_MONTH,
    ReplayRange,
    ReplayResult,
    build_shedding,
    months_to_load,
    outdated_shed_range,
    range_after_loss,
    replay_ranges,
)
from tallymark_store.ledger.rules.cap_months import paid_month
from tallymark_store.ledger.rules.terms import Calendar
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.tables import DEFAULT_OFFSET
from tallymark_store.ledger.storage.usage_rows import FREE_ROW, UsageRow

_STARTING_POINT_WORK: Final = 5  # what one starting point and its month record add to `RecountResult.work`
_MONTHS_IN_STARTING_POINT: Final = 2  # a month's window is saved in this many later starting points


class RecountResult(NamedTuple):
    """The result of a recount."""

    recount: AccountRecount
    unmeasured: Period | None  # the range of event time whose raw events must be read to finish the recount
    work: int  # a deterministic measure of the time taken: about 1 for each row and each window
    lost_month: int = NO_MONTH  # the recount needed this month, and has begun after it


class UnreadMonthsError(Exception):
    """A recount needs month records that the caller must load first."""

    def __init__(self, months: range) -> None:
        super().__init__(months)
        self.months = months


class _OtherWindowsKeptError(Exception):
    """A replay has to begin again, because the chain keeps other windows than its notes say."""

    def __init__(self, kept: list[WindowToKeep]) -> None:
        super().__init__(kept)
        self.kept = kept


def recount_account(
    ledger: LedgerState,
    account: int,
    feature_index: int,
    now_ns: int,
    sealed_ns: int,
    measured: Sequence[UsageRow] = (),
    *,
    skips_measuring: bool = False,
    ended: EndedMonths | None = None,
    last_month: int = NO_MONTH,
    skips_lost: bool = False,
) -> RecountResult:
    """Recount an account's usage of a feature.

    Args:
        ledger: as of the end of the log.
        account: an account that has a chain for the feature.
        feature_index: the feature.
        now_ns: the append time of the record that will contain the result.
        sealed_ns: the months that end before this instant are sealed.
        measured: rows to add: rows computed from raw events, and the negated rows that had those events.
        skips_measuring: True if the raw events are gone, so that no row can be measured.
        ended: the reader of shed months, if the caller has loaded them.
        last_month: the last UTC month to shed.
        skips_lost: whether the replay may begin after a lost month. Earlier usage then changes nothing, and
            earlier changes of terms apply from there.

    Raises:
        UnreadMonthsError: a shed month has changed, and `ended` is None.
        FileDamagedError: a shed month can't be read.
    """
    for held in ledger.reservations.of(account, feature_index).values() if last_month != NO_MONTH else ():
        # Don't shed the windows on which the reservation's settlement may still draw.
        if held.made_ns and now_ns < held.retained_until_ns:
            last_month = min(last_month, month_number(held.made_ns) - 1)
    for timeline in ledger.subscriptions.of(account).values() if last_month != NO_MONTH else ():
        # A budget reads the usage rows of its month, which a new anchor can make longer than their age limit.
        month = paid_month(timeline, Calendar(ledger.billings.months_of(account), UTC), now_ns)
        if month.start_ns < now_ns - limits.MONTH_NS_MAX:
            last_month = min(last_month, month_number(month.start_ns) - 1)

    def replay(kept: list[WindowToKeep] | None) -> RecountResult:
        recounter = partial(_Recounter, ledger, account, feature_index, kept, skips_measuring=skips_measuring)
        replayer = recounter()
        if (changed := replayer.outdated_shed_range(measured)) is None:
            return replayer.run(None, measured, now_ns, sealed_ns, last_month)
        if ended is None:
            raise UnreadMonthsError(months_to_load(replayer.grants, changed))
        try:
            for one in replay_ranges(ended, replayer.grants, changed, beyond=_MONTHS_IN_STARTING_POINT):
                with suppress(StartingPointMismatchError):
                    return recounter().run(one, measured, now_ns, sealed_ns, last_month)
        except FileDamagedError as error:
            if not (skips_lost and error.is_lost):
                raise
            found = recounter().run(
                range_after_loss(ended, replayer.grants), measured, now_ns, sealed_ns, last_month
            )
            return found._replace(lost_month=error.details[LOST_MONTH])
        raise AssertionError("the last range expects no starting point")

    try:
        return replay(None)
    except _OtherWindowsKeptError as error:
        return replay(error.kept)


def expected_work(ledger: LedgerState, account: int, feature_index: int) -> int:
    """Estimate the `RecountResult.work` of an account's recount."""
    grants = list(ledger.tables.chain(account, feature_index))
    return _estimate_work(core.count_usage_rows(ledger.tables.native, grants[0]), len(grants))


def _estimate_work(row_count: int, grant_count: int) -> int:
    return (1 + row_count) * (1 + grant_count // 8)


class _Recounter(Replayer):
    """A replay that produces an `AccountRecount`. `kept` replaces the chain's `KeptWindow` notes."""

    def __init__(
        self,
        ledger: LedgerState,
        account: int,
        feature_index: int,
        kept: list[WindowToKeep] | None,
        *,
        skips_measuring: bool,
    ) -> None:
        grants = AccountGrants(ledger, account, feature_index, kept)
        super().__init__(ledger, account, feature_index, skips_measuring=skips_measuring, grants=grants)
        self._kept = kept

    def outdated_shed_range(self, measured: Sequence[UsageRow]) -> Period | None:
        """Return the range of event time in which the shed months need a replay; None if they need none."""
        return outdated_shed_range(self.grants, [*self._stored, *measured, *self._pre_feature_rows()])

    def run(
        self,
        replay_range: ReplayRange | None,
        measured: Sequence[UsageRow],
        now_ns: int,
        sealed_ns: int,
        last_month: int,
    ) -> RecountResult:
        """Replay the rows, and return the differences from the ledger.

        Raises StartingPointMismatchError and _OtherWindowsKeptError.
        """
        rows = self._restore_start(replay_range, measured)
        windows_to_keep = changed_kept_windows(self._ledger, self.grants, rows, self._range)
        if windows_to_keep is not None and self._kept is None:
            raise _OtherWindowsKeptError(windows_to_keep)
        stored = self._stored_months()
        if replay_range is not None or last_month != NO_MONTH:
            self._schedule_starting_points(rows, stored, max(last_month, self.grants.shed.point.month))
        settled = self._replay_rows(rows)
        if self._debt.instants:  # future grants pay in advance, since no record marks their start
            self._advance_to(self._debt.instants[-1], settled)
        unmeasured = None
        if spans := self._unmeasured:
            unmeasured = Period(min(one.start_ns for one in spans), max(one.end_ns for one in spans))
        months, changed = self._recounted_months(stored, sealed_ns)
        has_changed = self._kept is not None or bool(
            changed or unmeasured or self._overage_changes.over or self._overage_changes.withheld
        )
        shedding, kept, row_count = None, self._result, max(len(self._result), len(self._stored))
        if replay_range is not None or self._point != self._range.start:
            replayed = ReplayResult(self._points, self._point, sorted(self._result), months, self._notes)
            shedding = build_shedding(self.grants, self._range, replayed)
            kept = [row for row in kept if self._is_at_or_after(self._point, row.start_ns)]
            row_count = len(kept)
        all_grants, expected_end = self.grants.all, self._range.expected_end
        # A recount that only sheds months leaves the rows of grants untouched, and with them the alert state.
        is_due = (
            has_changed or last_month == NO_MONTH or self._ledger.is_stale(self._account, self._feature_index)
        )
        until_ns = TIME_END_NS
        if expected_end is not None and all(one.end_ns <= expected_end.time_ns for one in changed):
            before, after = (
                {row for row in some if row.start_ns >= expected_end.time_ns}
                for some in (self._stored, self._result)
            )
            until_ns = expected_end.time_ns if before == after else TIME_END_NS
        recount = AccountRecount(
            self._account,
            [use for one in all_grants if is_due and (use := self._recounted_grant(one, now_ns)) is not None],
            row_count,
            self._changed_rows(kept, row_count),
            self._with_unshed_months(changed, months),
            self._overage_changes.over,
            self._measured_ns,
            is_final=unmeasured is None,
            withheld=self._overage_changes.withheld,
            shedding=shedding,
            until_ns=until_ns,
            moved_debts=self._debt.moved,
            kept=self._kept,
        )
        windows = sum(1 + len(one.carried) // 30 for grant in all_grants for one in grant.counters)
        term_count = sum(len(grant.terms) for grant in all_grants)
        work = (
            _estimate_work(len(self._stored) + len(self._shed_rows), len(all_grants)) + windows + term_count
        )
        return RecountResult(recount, unmeasured, work + _STARTING_POINT_WORK * len(self._points))

    def _schedule_starting_points(
        self, rows: Iterable[UsageRow], stored: Iterable[int], last_month: int
    ) -> None:
        """Plan where the replay will save starting points, in the UTC months up to `last_month`.

        A UTC month gets one if it has a month record already, or if a billing month ends in it that has usage
        or may have a payment of debt.
        """
        months, end_ns, until_ns = set(self._range.records), -1, month_bounds(last_month).end_ns
        skipped = self._skipped_range()
        payments = [one for one in self._debt.instants if not skipped.start_ns <= one < skipped.end_ns]
        for time_ns in sorted({*(row.start_ns for row in rows), *stored, *self._months, *payments}):
            if end_ns <= max(time_ns, 0) < until_ns:
                end_ns = self.grants.month_at(max(time_ns, 0)).end_ns
                months.add(shed_record_month(end_ns))
        self._scheduled_points = [
            (self.grants.month_at(month_bounds(month).end_ns).start_ns, month)
            for month in sorted(months, reverse=True)
            if self._range.start.month < month <= last_month
        ]

    # ------------------------------------------------------------ the result

    def _recounted_grant(self, grant: ReplayGrant, now_ns: int) -> RecountedGrant | None:
        """Return a grant's current and previous window; None if its row needn't be written."""
        grants = self.grants
        time_ns = max(min(now_ns, grant.terms_at(now_ns).expires_ns - 1), grant.starts_ns)
        if grant.offset == DEFAULT_OFFSET and grant.terms_at(now_ns).amount == NOTHING:
            return None
        # The usage that a future plan grant will inherit isn't known yet.
        if grant.plan is not None and now_ns < grant.starts_ns:
            return None
        present = grants.counter(grant, time_ns)
        past = next((one for one in grant.counters if one.end_ns == present.start_ns), None)
        if (
            past is None
            and present.start_ns > grant.starts_ns
            and grants.has_reset_rule_at(grant, present.start_ns - 1)
        ):
            past = grants.counter(grant, present.start_ns - 1)
        is_unused = not any(one.used or one.beyond for one in (present, past) if one is not None)
        if grant.offset == DEFAULT_OFFSET and is_unused and not self._has_default_row():
            return None
        return RecountedGrant(
            grant.offset,
            _recounted_window(grant, present, now_ns if grant.plan is None else time_ns),
            None if past is None else _recounted_window(grant, past, now_ns),
            None
            if grant.plan is None
            else RecountedPlanState(*grants.plan_state(grant.plan, present, time_ns)),
        )

    def _has_default_row(self) -> bool:
        tables = self._ledger.tables
        return any(
            tables.grants[row]["every"] == EVERY_DEFAULT
            for row in tables.chain(self._account, self._feature_index)
        )

    def _changed_rows(self, kept: Iterable[UsageRow], count: int) -> list[RecountedRow]:
        """Return the recounted usage rows that differ from the stored row at the same position.

        The newest row comes first in the chain, because most events go to that row.
        """
        rows = sorted(kept, reverse=True)
        rows += [FREE_ROW] * (count - len(rows))
        stored = [FREE_ROW] * (len(rows) - len(self._stored)) + self._stored
        return [
            RecountedRow(
                at,
                row.start_ns,
                row.end_ns,
                row.last_ns,
                row.source,
                int128.to_bytes(row.cost),
                int128.to_bytes(row.over),
                is_withheld=bool(row.withheld),
            )
            for at, row in enumerate(rows)
            if row != stored[at]
        ]

    def _stored_months(self) -> dict[int, Month]:
        """Return the months before the recount, by start: those in the tables and in the replayed records."""
        point = self.grants.shed.point
        months = [
            Month(*one) for one in self._ledger.months_of(self._first) if self._is_at_or_after(point, one[0])
        ]
        months += [
            one
            for record in self._range.records.values()
            for one in record.months
            if self._is_month_start(one.start_ns)
        ]
        return {one.start_ns: one for one in months}

    def _is_month_start(self, start_ns: int) -> bool:
        """Return whether a billing month still starts at `start_ns`. A backdated billing day can move it."""
        return self.grants.month_at(max(start_ns, 0)).start_ns == start_ns

    def _recounted_months(
        self, stored: dict[int, Month], sealed_ns: int
    ) -> tuple[list[Month], list[RecountedMonth]]:
        """Return the months that are shed before or after the recount, and the months that change."""
        noted = {note.start_ns for note in self._notes if isinstance(note, SealedMonth)}
        shed_ns = max(self._point.time_ns, self.grants.shed.point.time_ns)
        months, changed = [], []
        for start_ns in sorted({*stored, *self._months}):
            found = self._months.get(start_ns) or MonthSums(self.grants.month_at(max(start_ns, 0)).end_ns)
            new = Month(
                start_ns,
                found.end_ns,
                found.included,
                found.over,
                min(found.hard, found.over, limits.VALUE_MAX),
                found.debt_incurred,
                int128.clamp_to_int64(found.debt_paid),
            )
            is_shed = new.end_ns <= shed_ns
            if is_shed and (start_ns in self._months or self._is_month_start(start_ns)):
                months.append(new)
            if new == stored.get(start_ns):
                continue
            keeps = (
                new.end_ns < sealed_ns and start_ns not in noted and not self._usage_row_straddles(new.end_ns)
            )
            if keeps and is_shed:
                old = stored.get(start_ns) or Month(*new[:2], 0, 0, 0)
                self._notes.append(old.sealed_note(0, self._account, self._feature_index))
            changed.append(_recounted_month(new, keeps_former=keeps and not is_shed))
        return months, changed

    def _with_unshed_months(
        self, changed: list[RecountedMonth], months: Iterable[Month]
    ) -> list[RecountedMonth]:
        """Return the changed months, plus the shed months that move back into the tables."""
        found = {
            one.start_ns: _recounted_month(one, keeps_former=False)
            for one in months
            if one.end_ns > self._point.time_ns
        }
        found |= {one.start_ns: one for one in changed}
        return [found[start_ns] for start_ns in sorted(found)]

    def _usage_row_straddles(self, time_ns: int) -> bool:
        """Return whether a stored usage row has events both before and after `time_ns`.

        The usage of a month that ends there isn't known until the row is measured.
        """
        rows = (*self._shed_rows, *self._stored)
        return any(row.cost and row.start_ns < time_ns <= row.last_ns for row in rows)


def _recounted_month(month: Month, *, keeps_former: bool) -> RecountedMonth:
    return RecountedMonth(month.start_ns, month.end_ns, *month.figures, keeps_former, *month.debt)


def _recounted_window(grant: ReplayGrant, counter: WindowCounter, now_ns: int) -> RecountedWindow:
    amount = grant.amount_in(counter, min(counter.end_ns - 1, now_ns))
    return RecountedWindow(
        counter.start_ns, counter.end_ns, amount, *map(int128.to_bytes, (counter.used, counter.beyond))
    )
