"""Watches a replay of one month, and writes down each change of the balance. It has no rule for drawing.

The replay stops at each boundary of an interval. An end there belongs to the time before the boundary, and
what begins there to the time after it. So May's allowance expires in May, and June's allowance comes in June.

The opening and the closing balance are read from the replay's counters, and never computed from the entries.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from tallymark_protocol.definitions.features import UNLIMITED
from tallymark_protocol.messages import EntryKind, SourceKind
from tallymark_protocol.periods.boundaries import Period, month_of
from tallymark_store.ledger.history.months import NO_GRANT, Entry, History, Left, Source
from tallymark_store.ledger.history.queued_replay import QueuedReplayer
from tallymark_store.ledger.recount.account_grants import AccountGrants
from tallymark_store.ledger.recount.debt import ONE_TIME
from tallymark_store.ledger.recount.ended_months import EndedMonths
from tallymark_store.ledger.recount.replay_state import ReplayGrant, WindowCounter
from tallymark_store.ledger.recount.reserved_usage import ReservedUsage
from tallymark_store.ledger.recount.shedding import ReplayRange, replay_ranges
from tallymark_store.ledger.rules.rollover import total
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.marks import UNMARKED
from tallymark_store.ledger.storage.starting_points import ORIGIN
from tallymark_store.ledger.storage.tables import DEFAULT_OFFSET, Rows
from tallymark_store.ledger.storage.usage_rows import UsageRow

_ENTRIES_MAX: Final = 1_000  # of a month; further entries are added up by kind


def replayed_history(
    ended: EndedMonths, account: int, feature_index: int, month: Period, now_ns: int
) -> History:
    """Return the history of a billing month that has begun, by today's facts. Raises FileDamagedError."""
    grants, replay_range = AccountGrants(ended.ledger, account, feature_index), None
    if month.start_ns < grants.shed.point.time_ns:
        # The next month has the settlements that draw on this month's windows.
        times = Period(month.start_ns, month.end_ns + 1)
        replay_range = next(replay_ranges(ended, grants, times))._replace(expected_end=None)
        if replay_range.start.time_ns > month.start_ns:
            return History(month.start_ns, month.end_ns, "retention has deleted the usage of this month")
    return _HistoryReplayer(ended.ledger, grants, month, now_ns).run(replay_range)


def blank_history(ledger: LedgerState, account: int, feature_index: int, month: Period) -> History:
    """Return an ended month's history as if the account had nothing but an unused default allowance."""
    grants = _DefaultOnly(ledger, account, feature_index)
    return _HistoryReplayer(ledger, grants, month, month.end_ns).run_without_usage()


def calendar_ends(ledger: LedgerState, feature_index: int, month: Period) -> list[int]:
    """Return the ends of calendar months that lie strictly within a billing month."""
    zone, end_ns, found = ledger.features[feature_index].zone, max(month.start_ns, 0), []
    while (end_ns := month_of(end_ns, zone).end_ns) < month.end_ns:
        found.append(end_ns)
    return found


class _DefaultOnly(AccountGrants):
    def _grants_from_events(self) -> Iterator[ReplayGrant]:
        return iter(())

    def _plan_grants(self) -> Iterator[ReplayGrant]:
        return iter(())

    def _create_initial_counters(self, opening_grants: Rows) -> set[int]:  # noqa: ARG002
        return set()


class _Window(NamedTuple):
    """A grant's window during one interval."""

    grant: ReplayGrant
    counter: WindowCounter
    amount: int  # may be UNLIMITED

    @property
    def left(self) -> int:
        """What the window has left. An unlimited window adds nothing to a balance."""
        return 0 if self.amount == UNLIMITED else max(self.amount - self.counter.used, 0)


def _kind_of(grant: ReplayGrant) -> SourceKind:
    return "grant" if grant.every in ONE_TIME else "allowance"


class _HistoryReplayer(QueuedReplayer):
    """A replay that produces a `History`. Amounts by grant have the grant's offset as their key."""

    def __init__(self, ledger: LedgerState, grants: AccountGrants, month: Period, now_ns: int) -> None:
        super().__init__(ledger, grants)
        self._month, self._last_ns = month, min(month.end_ns, now_ns)  # the last instant to pass, inclusive
        self._marks = ledger.marks.of(grants.account)
        self._paid = {offset for offset, mark in self._marks.items() if mark.is_paid}
        self._next_ns = month.start_ns  # the next boundary
        self._windows: dict[int, _Window] = {}  # those in force before `_next_ns`
        self._entries: dict[object, Entry] = {}
        self._opening = self._closing = Left()
        self._paid_at: dict[int, int] = {}
        self._rolled_over = self._over = 0
        self._calendar_ends = calendar_ends(ledger, grants.feature_index, month) if self._paid else []

    def run_without_usage(self) -> History:
        """Replay the grants alone."""
        self._stored, self._notes = [], []
        return self.run(ReplayRange(ORIGIN, {}))

    def run(self, replay_range: ReplayRange | None) -> History:
        """Replay up to the month's end, or up to the present."""
        rows, month, sources = self._rows_before(self._month.end_ns, replay_range), self._month, []
        self._advance_to(self._last_ns, self._replay_rows(rows))
        if self._last_ns < month.end_ns:
            if self._credits is not None:
                self._credits.offer_all()
                self._windows = self._windows_at(self._last_ns)
            self._closing = self._sum({offset: one.left for offset, one in self._windows.items()})
            sources = [self._source(one) for one in self._windows.values() if one.left]
        return History(
            month.start_ns,
            month.end_ns,
            opening=self._opening,
            closing=self._closing,
            entries=sorted([one for one in self._entries.values() if one.amount], key=attrgetter("time_ns")),
            rolled_over=self._rolled_over,
            over=self._over,
            is_unlimited=any(one.amount == UNLIMITED for one in self._windows.values()),
            paid_at=self._paid_at,
            sources=sorted(sources, key=attrgetter("ends_ns")),
        )

    # ------------------------------------------------------------ usage

    def _replay_interval(
        self,
        rows: Sequence[UsageRow],
        interval: Period,
        period: Period,
        reserved: Sequence[tuple[ReplayGrant, int]],
    ) -> None:
        super()._replay_interval(rows, interval, period, reserved)
        for use in self._uses if period == self._month else ():
            time_ns = max(row.last_ns for row in rows) if self._last_ns < period.end_ns else period.end_ns
            time_ns = min(time_ns, interval.end_ns - 1)
            self._over += use.over
            for position, (grant, amount) in enumerate(use.covered):
                if position < len(reserved):
                    self._add("reserved", grant, time_ns, amount)
                elif (window := self._windows.get(grant.offset)) and window.amount == UNLIMITED:
                    self._add("unlimited", grant, time_ns, amount)
                self._add("used", grant, time_ns, -amount)

    # ------------------------------------------------------------ boundaries

    def _advance_to(self, time_ns: int, settled: ReservedUsage) -> None:
        while (boundary_ns := self._next_ns) <= min(time_ns, self._last_ns):
            if self._notes or self._debt.instants:
                super()._advance_to(boundary_ns - 1, settled)
            self._pass_boundary(boundary_ns, settled)
        super()._advance_to(time_ns, settled)

    def _pass_boundary(self, time_ns: int, settled: ReservedUsage) -> None:
        month, before = self._month, self._windows
        if self._credits is not None:
            if time_ns in {month.start_ns, month.end_ns, *self._calendar_ends}:
                self._credits.offer_all()
            else:
                self._credits.offer_changing(time_ns)
        if time_ns == month.start_ns or self._credits is not None:
            before = self._windows_at(time_ns - 1)
        unsettled = [one.left for one in before.values()] if self._notes else []
        settled.draw_until(time_ns)
        for old, left in zip(before.values(), unsettled, strict=False):
            self._add("reserved", old.grant, time_ns - 1, old.left - left)
        after = self._windows_at(time_ns)
        kept = {offset: self._end(old, after.get(offset), time_ns) for offset, old in before.items()}
        if time_ns == month.end_ns:
            self._closing, self._next_ns = self._sum(kept), time_ns + 1
            return
        if time_ns == month.start_ns:
            self._opening, self._rolled_over = self._sum(kept), 0
        elif time_ns in self._calendar_ends and (paid := self._sum(kept).paid):
            self._paid_at[time_ns] = paid
        for offset, new in after.items():
            if change := new.left - kept.get(offset, 0):
                self._begin(new, change, time_ns)
        self._windows, self._next_ns = after, self.grants.interval_at(time_ns, month).end_ns

    def _windows_at(self, time_ns: int) -> dict[int, _Window]:
        grants, found = self.grants, {}
        for grant in grants.in_force(time_ns) if time_ns >= grants.applies_ns else ():
            counter = grants.counter(grant, time_ns)
            found[grant.offset] = _Window(grant, counter, grant.amount_in(counter, time_ns))
        return found

    def _end(self, old: _Window, new: _Window | None, time_ns: int) -> int:
        """Write down what ends of a window at a boundary, and return what stays in the balance."""
        grant, left, plan = old.grant, old.left, old.grant.plan
        if not left or (new is not None and new.counter is old.counter):
            return left
        if new is not None:
            carried = min(total(new.counter.carried), left, new.left)
            self._rolled_over += carried
            self._add("expired", grant, time_ns - 1, carried - left)
            return carried
        # One change may lower a grant and end it.
        rest = old._replace(amount=grant.terms_at(time_ns).amount).left if grant.offset >= 0 else left
        if rest < left:
            self._add(self._lowering(grant, time_ns), grant, time_ns - 1, rest - left)
        may_return = plan and plan.is_suspended and (plan.rolls_over or time_ns < old.counter.end_ns)
        self._add("paused" if may_return else "expired", grant, time_ns - 1, -min(rest, left))
        return 0

    def _begin(self, new: _Window, change: int, time_ns: int) -> None:
        """Write down what a new window or a new amount changes."""
        grant, plan, is_first = new.grant, new.grant.plan, time_ns == new.grant.starts_ns
        if change < 0:
            self._add(self._lowering(grant, time_ns), grant, time_ns, change)
        elif is_first and self._marks.get(grant.offset, UNMARKED).is_moved_in:
            self._add("moved", grant, time_ns, change)
        else:
            returned = min(self._returned(new, plan.resumes), change) if is_first and plan else 0
            self._add("paused", grant, time_ns, returned)
            self._add(_kind_of(grant), grant, time_ns, change - returned)

    def _returned(self, new: _Window, resumes: int) -> int:
        """Return what a plan grant's first window takes over from the suspended grant with a key."""
        for grant in self.grants.all:
            if grant.plan is not None and grant.offset == resumes:
                last_ns = grant.plan.expires_ns - 1
                counter = self.grants.counter(grant, last_ns)
                if counter.end_ns <= new.grant.starts_ns:
                    return total(new.counter.carried)
                return _Window(grant, counter, grant.amount_in(counter, last_ns)).left
        return 0

    def _lowering(self, grant: ReplayGrant, time_ns: int) -> EntryKind:
        """Return why a grant has less left from an instant on."""
        is_credit = grant.every in ONE_TIME or grant.offset in self._paid
        if not is_credit or grant.terms_at(time_ns).amount == UNLIMITED:
            return "expired"
        return "moved" if self._debt.has_moved(grant, time_ns) else "refunded"

    def _pay_debt(self, time_ns: int) -> None:
        if not self._month.start_ns <= time_ns < min(self._month.end_ns, self._last_ns + 1):
            super()._pay_debt(time_ns)
            return
        self._offer_payers(time_ns)
        payers = [
            (grant, counter, counter.used)
            for grant in self.grants.all
            if grant.every in ONE_TIME
            for counter in grant.counters
        ]
        super()._pay_debt(time_ns)
        for grant, counter, used in payers:
            # A refund that reopens debt also takes back the credits that had paid the debt.
            self._add("refunded", grant, time_ns, min(counter.used - used, 0))
            self._add("debt_paid", grant, time_ns, used - counter.used)

    # ------------------------------------------------------------ entries

    def _add(self, kind: EntryKind, grant: ReplayGrant, time_ns: int, amount: int) -> None:
        """Add an entry. Repeats are added up for each source, so a daily allowance has three entries."""
        if not amount or time_ns < self._month.start_ns:
            return
        plan, offset, is_paid = self._plan_of(grant, time_ns), grant.offset, grant.offset in self._paid
        repeats = kind in {"allowance", "used", "expired", "unlimited", "reserved"}
        key: object = kind, offset, plan, (amount > 0) if repeats else time_ns
        if len(self._entries) >= _ENTRIES_MAX and key not in self._entries:
            key, offset, plan = (kind, is_paid, amount > 0), NO_GRANT, ""
        if (entry := self._entries.get(key)) is None:
            self._entries[key] = Entry(kind, time_ns, amount, is_paid, max(offset, NO_GRANT), plan)
            return
        entry.amount += amount
        if (
            amount < 0
        ):  # additions have their first time and deductions their last, so no subtotal is negative
            entry.time_ns = time_ns

    def _plan_of(self, grant: ReplayGrant, time_ns: int) -> str:
        if grant.offset == DEFAULT_OFFSET:
            default = self._ledger.versions.allowance_at(self._feature_index, time_ns).plan
            return "" if default is None else default.code
        return "" if grant.plan is None else grant.plan.step_at(time_ns).phase.plan

    def _sum(self, lefts: Mapping[int, int]) -> Left:
        return Left(sum(lefts.values()), sum([lefts.get(offset, 0) for offset in self._paid]))

    def _source(self, window: _Window) -> Source:
        grant, counter, amount = window
        return Source(
            _kind_of(grant),
            amount,
            window.left,
            total(counter.carried),
            min(counter.end_ns, grant.terms_at(self._last_ns).expires_ns),
            grant.offset in self._paid,
            max(grant.offset, NO_GRANT),
            self._plan_of(grant, self._last_ns),
        )
