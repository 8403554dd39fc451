"""Recounts an account: compares a replay of its usage with the ledger, and returns a record of what differs (ADR 35). Read-only."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import EVERY_DEFAULT
from tallymark_protocol.periods.bill_periods import month_bounds, month_number
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.ledger.grants.windows import NOTHING
from tallymark_store.ledger.notes import SealedMonth
from tallymark_store.ledger.records import (
    AccountRecount,
    GrantUse,
    MonthUse,
    PlanUse,
    RowUse,
    WindowUse,
)
from tallymark_store.ledger.recount.account_grants import DEFAULT, Counter, Source
from tallymark_store.ledger.recount.ended_months import EndedMonths, Month, record_month
from tallymark_store.ledger.recount.replay import DifferenceError, MonthSums, Replayer
from tallymark_store.ledger.recount.shedding import (
    NO_MONTH,
    Reach,
    Replayed,
    changed_times,
    months_to_load,
    reaches,
    shedding_of,
)
from tallymark_store.ledger.storage.usage_rows import FREE, UsageRow

if TYPE_CHECKING:
    from tallymark_store.ledger.state import Ledger


_POINT_WORK: Final = 5  # `Replay.work` of making a starting point and its month record
_REMEMBERED_MONTHS: Final = 2  # for which starting points have a month's usage


class Replay(NamedTuple):
    """The result of a recount."""

    recount: AccountRecount
    unmeasured: Period | None  # the event times whose raw events have to be read
    work: int  # grows as the time that the replay has taken: about one for each row and each window


class UnreadMonthsError(Exception):
    """A recount needs the month records of some UTC months."""

    def __init__(self, months: range) -> None:
        super().__init__(months)
        self.months = months


def replay(
    ledger: Ledger,
    account: int,
    place: int,
    now_ns: int,
    sealed_ns: int,
    measured: Sequence[UsageRow] = (),
    *,
    gives_up: bool = False,
    ended: EndedMonths | None = None,
    last_month: int = NO_MONTH,
) -> Replay:
    """Count an account's use of a feature again.

    Args:
        ledger: as of the log's end.
        account: which has a grant, or usage.
        place: of the feature.
        now_ns: the append time of the record that will have the result.
        sealed_ns: a grace time has closed the months that end before this instant.
        measured: rows to add: those of raw events, and the opposites of the rows that had these events.
        gives_up: whether the raw events are gone, so that no row is measured.
        ended: reads the shed months, if the caller has loaded them.
        last_month: the UTC month up to which months are shed.

    Raises:
        UnreadMonthsError: a shed month has changed, and `ended` is None.
    """
    for held in ledger.reservations.of(account, place).values() if last_month != NO_MONTH else ():
        if held.made_ns and now_ns < held.kept_ns:  # its settlement may draw on the windows of that time
            last_month = min(last_month, month_number(held.made_ns) - 1)
    replayer = _Recounter(ledger, account, place, gives_up=gives_up)
    terms = replayer.terms
    if (changed := replayer.changed_times(measured)) is None:
        return replayer.run(None, measured, now_ns, sealed_ns, last_month)
    if ended is None:
        raise UnreadMonthsError(months_to_load(terms, changed))
    for reach in reaches(ended, terms, changed, beyond=_REMEMBERED_MONTHS):
        with suppress(DifferenceError):
            replayer = _Recounter(ledger, account, place, gives_up=gives_up)
            return replayer.run(reach, measured, now_ns, sealed_ns, last_month)
    raise AssertionError("the last reach rejoins nothing")


def expected_work(ledger: Ledger, account: int, place: int) -> int:
    """Return about the `Replay.work` of an account's recount."""
    grants = list(ledger.tables.chain(account, place))
    return _work_of(core.count_usages(ledger.tables.native, grants[0]), len(grants))


def _work_of(row_count: int, source_count: int) -> int:
    return (1 + row_count) * (1 + source_count // 8)


class _Recounter(Replayer):
    """A replay that ends in an `AccountRecount`."""

    def changed_times(self, measured: Sequence[UsageRow]) -> Period | None:
        """Return `shedding.changed_times`."""
        return changed_times(self.terms, [*self._stored, *measured, *self._earlier_events()])

    def run(
        self, reach: Reach | None, measured: Sequence[UsageRow], now_ns: int, sealed_ns: int, last_month: int
    ) -> Replay:
        """Replay the rows, and return what changes. Raises DifferenceError."""
        rows = self._begin(reach, measured)
        stored = self._stored_months()
        if reach is not None or last_month != NO_MONTH:
            self._plan_cuts(rows, stored, max(last_month, self.terms.shed.point.month))
        self._replay(rows)
        unmeasured = None
        if spans := self._unmeasured:
            unmeasured = Period(min(one.start_ns for one in spans), max(one.end_ns for one in spans))
        months, changed = self._recounted_months(stored, sealed_ns)
        has_changed = bool(
            changed or unmeasured or self._overage_changes.over or self._overage_changes.withheld
        )
        shedding, kept, row_count = None, self._result, max(len(self._result), len(self._stored))
        if reach is not None or self._point != self._reach.start:
            replayed = Replayed(self._points, self._point, sorted(self._result), months, self._notes)
            shedding = shedding_of(self.terms, self._reach, replayed)
            kept = [row for row in kept if self._is_from(self._point, row.start_ns)]
            row_count = len(kept)
        sources, rejoins = self.terms.sources, self._reach.rejoins
        # Shedding alone leaves the rows of grants as they are, and with them the state of alerts.
        is_due = has_changed or last_month == NO_MONTH or self._ledger.is_stale(self._account, self._place)
        until_ns = TIME_END_NS
        if rejoins is not None and all(one.end_ns <= rejoins.time_ns for one in changed):
            before, after = (
                {row for row in some if row.start_ns >= rejoins.time_ns}
                for some in (self._stored, self._result)
            )
            until_ns = rejoins.time_ns if before == after else TIME_END_NS
        recount = AccountRecount(
            self._account,
            [use for one in sources if is_due and (use := self._grant_use(one, now_ns)) is not None],
            row_count,
            self._changed_rows(kept, row_count),
            self._with_returning(changed, months),
            self._overage_changes.over,
            self._measured_ns,
            is_final=unmeasured is None,
            withheld=self._overage_changes.withheld,
            shedding=shedding,
            until_ns=until_ns,
        )
        windows = sum(1 + len(one.carried) // 30 for source in sources for one in source.counters)
        terms = sum(len(source.terms) for source in sources)
        work = _work_of(len(self._stored) + len(self._shed_rows), len(sources)) + windows + terms
        return Replay(recount, unmeasured, work + _POINT_WORK * len(self._points))

    def _plan_cuts(self, rows: Iterable[UsageRow], stored: Iterable[int], last_month: int) -> None:
        """Plan a starting point after each UTC month, up to one, that has a record, or in which a month with usage ends."""
        months, end_ns, until_ns = set(self._reach.records), -1, month_bounds(last_month).end_ns
        for time_ns in sorted({*(row.start_ns for row in rows), *stored, *self._months}):
            if end_ns <= max(time_ns, 0) < until_ns:
                end_ns = self.terms.month_at(max(time_ns, 0)).end_ns
                months.add(record_month(end_ns))
        self._cuts = [
            (self.terms.month_at(month_bounds(month).end_ns).start_ns, month)
            for month in sorted(months, reverse=True)
            if self._reach.start.month < month <= last_month
        ]

    # ------------------------------------------------------------ the result

    def _grant_use(self, source: Source, now_ns: int) -> GrantUse | None:
        """Return a source's last window that has begun, and the window before; None where the source needs no row."""
        terms = self.terms
        time_ns = max(min(now_ns, source.at(now_ns).expires_ns - 1), source.starts_ns)
        if source.offset == DEFAULT and source.at(now_ns).amount == NOTHING:
            return None
        if (
            source.plan is not None and now_ns < source.starts_ns
        ):  # the usage that it will keep isn't known yet
            return None
        present = terms.counter(source, time_ns)
        past = next((one for one in source.counters if one.end_ns == present.start_ns), None)
        if (
            past is None
            and present.start_ns > source.starts_ns
            and terms.has_rule_at(source, present.start_ns - 1)
        ):
            past = terms.counter(source, present.start_ns - 1)
        is_unused = not any(one.used or one.beyond for one in (present, past) if one is not None)
        if source.offset == DEFAULT and is_unused and not self._has_default_row():
            return None
        return GrantUse(
            source.offset,
            _window_use(source, present, now_ns if source.plan is None else time_ns),
            None if past is None else _window_use(source, past, now_ns),
            None if source.plan is None else PlanUse(*terms.plan_state(source.plan, present, time_ns)),
        )

    def _has_default_row(self) -> bool:
        tables = self._ledger.tables
        return any(
            tables.grants[row]["every"] == EVERY_DEFAULT for row in tables.chain(self._account, self._place)
        )

    def _changed_rows(self, kept: Iterable[UsageRow], count: int) -> list[RowUse]:
        """Return those of a chain's new rows that differ from the stored ones.

        The newest row comes first: most events are in it.
        """
        rows = sorted(kept, reverse=True)
        rows += [FREE] * (count - len(rows))
        stored = [FREE] * (len(rows) - len(self._stored)) + self._stored
        return [
            RowUse(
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
        """Return by start the months of the reach and of the tables, as they are before the recount."""
        point = self.terms.shed.point
        months = [Month(*one) for one in self._ledger.months_of(self._first) if self._is_from(point, one[0])]
        months += [
            one
            for record in self._reach.records.values()
            for one in record.months
            if self._is_month(one.start_ns)
        ]
        return {one.start_ns: one for one in months}

    def _is_month(self, start_ns: int) -> bool:
        """Return whether a month starts at an instant. A backdated billing day replaces months."""
        return self.terms.month_at(max(start_ns, 0)).start_ns == start_ns

    def _recounted_months(
        self, stored: dict[int, Month], sealed_ns: int
    ) -> tuple[list[Month], list[MonthUse]]:
        """Return the months that are shed before or after the recount, and all months that change."""
        noted = {note.start_ns for note in self._notes if isinstance(note, SealedMonth)}
        shed_ns = max(self._point.time_ns, self.terms.shed.point.time_ns)
        months, changed = [], []
        for start_ns in sorted({*stored, *self._months}):
            found = self._months.get(start_ns) or MonthSums(self.terms.month_at(max(start_ns, 0)).end_ns)
            new = Month(
                start_ns,
                found.end_ns,
                found.included,
                found.over,
                min(found.hard, found.over, limits.VALUE_MAX),
            )
            is_shed = new.end_ns <= shed_ns
            if is_shed and (start_ns in self._months or self._is_month(start_ns)):
                months.append(new)
            if new == stored.get(start_ns):
                continue
            keeps = new.end_ns < sealed_ns and start_ns not in noted and not self._is_spanned(new.end_ns)
            if keeps and is_shed:
                old = stored.get(start_ns) or Month(*new[:2], 0, 0, 0)
                self._notes.append(SealedMonth(0, self._account, self._place, start_ns, *old.figures))
            changed.append(_month_use(new, keeps_former=keeps and not is_shed))
        return months, changed

    def _with_returning(self, changed: list[MonthUse], months: Iterable[Month]) -> list[MonthUse]:
        """Return the months that change, and the shed months that return to the tables."""
        found = {
            one.start_ns: _month_use(one, keeps_former=False)
            for one in months
            if one.end_ns > self._point.time_ns
        }
        found |= {one.start_ns: one for one in changed}
        return [found[start_ns] for start_ns in sorted(found)]

    def _is_spanned(self, time_ns: int) -> bool:
        """Return whether a stored row has usage from both sides of an instant.

        A month that ends there has no figures yet.
        """
        rows = (*self._shed_rows, *self._stored)
        return any(row.cost and row.start_ns < time_ns <= row.last_ns for row in rows)


def _month_use(month: Month, *, keeps_former: bool) -> MonthUse:
    return MonthUse(month.start_ns, month.end_ns, *month.figures, keeps_former)


def _window_use(source: Source, counter: Counter, now_ns: int) -> WindowUse:
    amount = source.amount_in(counter, min(counter.end_ns - 1, now_ns))
    return WindowUse(
        counter.start_ns, counter.end_ns, amount, *map(int128.to_bytes, (counter.used, counter.beyond))
    )
