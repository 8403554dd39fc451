"""Projects an account's pace into the future: a replay that goes on beyond the present (ADR 57). Read-only.

Each step is an interval in which no grant, window or cap changes. The recount's code finds the intervals, and
draws their usage.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from tallymark_protocol.definitions.caps import window_of_cap
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.ledger.caps.sources import EffectiveCap
from tallymark_store.ledger.grants.balances import Balance
from tallymark_store.ledger.reads.replayed_caps import ReplayedCaps, ReplayedCount, window_days
from tallymark_store.ledger.reads.replayed_takes import Room, room_at
from tallymark_store.ledger.recount.replay import Replayer
from tallymark_store.ledger.recount.replay_state import MonthSums, ReplayGrant, WindowCounter
from tallymark_store.ledger.recount.reserved_usage import ReservedUsage
from tallymark_store.ledger.state import LedgerState

_STEPS_MAX: Final = 128  # ten years of monthly resets
_DRAWS_MAX: Final = 4_096  # the most grants in force, summed over all steps


class Demand(NamedTuple):
    """The usage that an account is expected to ask for, and what is to be found out about it."""

    usage_until: Callable[[int], int]  # returns the usage from now until an instant
    time_of: Callable[[int], int]  # returns when the usage from now on exceeds an amount
    blocked_ns: int  # all usage before this instant is refused
    month_end_ns: int  # 0: the month's usage isn't wanted
    horizon_ns: int  # a run-out date is wanted only before this instant
    search: Period  # the range in which the grants may give a run-out date


class Projected(NamedTuple):
    """The result of a projection."""

    runs_out_ns: int  # 0: there is no run-out date
    allowed: int | None  # the usage that is served until the month's end; None if that takes too many steps
    steps: int  # the intervals that were drawn, past ones included


class FutureCaps(ReplayedCaps):
    """The caps on a whole account from `now_ns` on. Their counts go on from those of the ledger."""

    def __init__(self, ledger: LedgerState, account: int, feature_index: int, now_ns: int) -> None:
        super().__init__(account, feature_index)
        self._ledger, self._now_ns = ledger, now_ns

    def _caps_at(self, time_ns: int) -> tuple[list[EffectiveCap], int]:
        caps = self._ledger.caps
        if caps is None or self._feature_index not in caps.feature_indexes:
            return [], TIME_END_NS
        held, until_ns = caps.caps_and_expiry(self._account, self._feature_index, time_ns)
        whole = (one for one in held if not (one.cap.per or one.cap.where))
        return [one for one in whole if window_days(window_of_cap(one.cap))], until_ns

    def _window_at(self, held: EffectiveCap, time_ns: int) -> Period:
        assert self._ledger.caps is not None, "the account has a cap"
        return self._ledger.caps.window_at(self._account, self._feature_index, held, time_ns)

    def _open_count(self, held: EffectiveCap, window: Period) -> ReplayedCount:
        count = super()._open_count(held, window)
        if window.start_ns <= self._now_ns and self._ledger.caps is not None:
            self._ledger.move_to(self._now_ns)
            count.used, end_ns, _ = self._ledger.caps.read_count(
                self._account, self._feature_index, held, self._now_ns
            )
            if held.cap.from_first_use and end_ns:
                count.window = Period(window.start_ns, end_ns)
        return count


class Projection(Replayer):
    """A single projection, which starts from an account's balances at `now_ns`."""

    def __init__(
        self, ledger: LedgerState, account: int, feature_index: int, balances: Sequence[Balance], now_ns: int
    ) -> None:
        super().__init__(ledger, account, feature_index, skips_measuring=True)
        self._now_ns = now_ns
        self._windows_end_ns = 0  # the latest end of a window that runs now, or while credits are left
        self._has_credits = True  # whether credits were left at the start of the previous step
        self._settled: ReservedUsage | None = None  # set if the past is replayed
        lasting = [
            one for one in self.grants.all if max(now_ns, one.starts_ns) < one.terms_at(now_ns).expires_ns
        ]
        if any(now_ns < one.starts_ns or one.is_trial for one in lasting):
            # The balances lack what a later grant inherits or pays, and a trial's earlier overage.
            self._settled = self._replay_rows(self._restore_start(None))
            return
        running = {one.offset: one for one in balances if now_ns < one.expires_ns}
        self.grants.all[-1].rule = ledger.windows(account, feature_index).default.rule
        for grant in self.grants.all:
            if (one := running.get(grant.offset)) is not None:
                grant.counters, grant.latest_end_ns = [], 0
                grant.add(
                    WindowCounter(
                        one.window.start_ns, one.window.end_ns, one.used, one.beyond, carried=one.rollover
                    )
                )

    def run(self, demand: Demand, caps: FutureCaps) -> Projected:
        """Draw the usage that the limits allow, until the run-out date and the month's usage are known."""
        time_ns, search = self._now_ns, demand.search
        # A cap gives a date only until its running window ends. A daily cap only slows the usage down.
        dated = {
            one.cap.code: min(one.tally.window.end_ns, demand.horizon_ns)
            for one in sorted(caps.rooms(time_ns, {}), key=lambda one: one.tally.window.end_ns)
            if one.window_days > 1 and not one.tally.is_of_overage
        }
        caps_end_ns = max(dated.values(), default=0)
        runs_out_ns = asked = allowed = steps = draws = 0
        while steps < _STEPS_MAX and draws < _DRAWS_MAX:
            if not self._has_credits and time_ns >= self._windows_end_ns:
                search = Period(search.start_ns, min(search.end_ns, caps_end_ns))
            if time_ns >= max(demand.month_end_ns, 0 if runs_out_ns else max(search.end_ns, caps_end_ns)):
                break
            if self._settled is not None:
                self._advance_to(time_ns, self._settled)
            in_force, rooms = self.grants.in_force(time_ns), caps.rooms(time_ns, {})
            end_ns = min(
                self.grants.interval_at(time_ns, Period(0, TIME_END_NS)).end_ns,
                caps.until_ns,
                *(one.tally.window.end_ns for one in rooms),
                *(one for one in (demand.month_end_ns, demand.blocked_ns) if one > time_ns),
            )
            room, cost = room_at(self.grants, in_force, rooms, time_ns), demand.usage_until(end_ns) - asked
            if not runs_out_ns:
                runs_out_ns = _run_out_ns(
                    demand._replace(search=search), room, dated, time_ns, asked=asked, cost=cost
                )
                self._extend_search(in_force, time_ns, is_idle=not cost)
            if time_ns >= demand.blocked_ns and (served := min(cost, room.allowed)):
                over = self._draw_cost(in_force, time_ns, served, MonthSums(0))
                caps.add(rooms, time_ns, cost=served, over=over)
                allowed += served if time_ns < demand.month_end_ns else 0
            time_ns, asked, steps, draws = end_ns, asked + cost, steps + 1, draws + len(in_force)
        steps += 0 if self._settled is None else len(self._stored)
        return Projected(runs_out_ns, allowed if time_ns >= demand.month_end_ns else None, steps)

    def _extend_search(self, in_force: Sequence[ReplayGrant], time_ns: int, *, is_idle: bool) -> None:
        """Let the search for a date go on through later windows, as long as credits are left.

        If the last credit is used on a Friday, only Monday's usage shows that they are missing.
        """
        had_credits = self._has_credits
        self._has_credits = had_credits and is_idle and time_ns > self._now_ns
        for grant in in_force:
            counter = self.grants.counter(grant, time_ns)
            if grant.plan is None and counter.end_ns == TIME_END_NS:
                self._has_credits |= grant.amount_in(counter, time_ns) > counter.used
            elif had_credits:
                end_ns = min(counter.end_ns, grant.terms_at(time_ns).expires_ns)
                self._windows_end_ns = max(self._windows_end_ns, end_ns)


def _run_out_ns(
    demand: Demand, room: Room, dated: Mapping[str, int], time_ns: int, *, asked: int, cost: int
) -> int:
    """Return the run-out date in a step that starts at `time_ns`, after `asked` units; 0 if there is none.

    `dated` has, by code, until when each cap may give a date.
    """
    if (
        room.left < cost
        and room.left <= room.allowed
        and demand.search.start_ns <= time_ns < demand.search.end_ns
    ):
        left, end_ns = room.left, demand.horizon_ns
    elif room.allowed < cost and room.cap is not None:
        left, end_ns = room.allowed, dated.get(room.cap.cap.code, 0)
    else:
        return 0
    found = max(demand.time_of(asked + left), time_ns) if left else time_ns
    return found if found < end_ns else 0
