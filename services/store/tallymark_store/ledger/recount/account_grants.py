"""Looks up an account's grants of a feature by event time: which were in force, and in which window.

Read-only.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_right
from collections.abc import Iterator
from functools import partial
from operator import attrgetter, itemgetter
from typing import Final

from tallymark_protocol.definitions.features import EVERY_DEFAULT, EVERY_PLAN, replaces_default
from tallymark_protocol.periods.anchors import REMAINDER_NS
from tallymark_protocol.periods.bill_periods import month_bounds
from tallymark_protocol.periods.boundaries import Period, month_of
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.ledger.grants.windows import NOTHING, GrantWindows, PlanState
from tallymark_store.ledger.notes import KeptWindow
from tallymark_store.ledger.records import WindowToKeep
from tallymark_store.ledger.recount.legacy_opening_balances import forgotten_usage_bound, opening_counters
from tallymark_store.ledger.recount.replay_state import ReplayGrant, Terms, WindowCounter
from tallymark_store.ledger.rules.plan_grants import PlanGrant, plan_prorates
from tallymark_store.ledger.rules.terms import Calendar
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.starting_points import (
    SavedCounter,
    StartingPoint,
    pack_int128,
    unpack_int128,
)
from tallymark_store.ledger.storage.tables import DEFAULT_OFFSET, Row, Rows, grant_offset

_start_of: Final = attrgetter("start_ns")


def _encode_counter(counter: WindowCounter) -> SavedCounter:
    used = pack_int128(counter.used)
    beyond = pack_int128(counter.beyond)
    inherited = pack_int128(counter.inherited)
    return (
        counter.start_ns,
        counter.end_ns,
        used,
        beyond,
        counter.amount,
        counter.is_remembered,
        counter.carried,
        inherited,
    )


def _decode_counter(saved: SavedCounter) -> WindowCounter:
    start_ns, end_ns, used, beyond, amount, is_remembered, carried, inherited = saved
    return WindowCounter(
        start_ns,
        end_ns,
        unpack_int128(used),
        unpack_int128(beyond),
        amount,
        is_remembered,
        carried,
        unpack_int128(inherited),
    )


class AccountGrants:
    """The grants of one account and feature, for a replay.

    Windows start unused, or with the usage that the opening balance has. `kept` replaces the chain's
    `KeptWindow` notes.

    Attributes:
        all: the grants, with the default allowance last.
        applies_ns: when the feature began to apply to the account. Earlier events cost nothing.
        instants: the sorted instants at which a grant, its terms or a load begins or ends.
        debt_switches: the instants at which `carry_debt` was switched on and off, in turn.
        debt_moves: the debt that joins have moved to and from the account, in time order.
        opening_months: the MONTH rows of the opening balance.
        shed: the summary of the chain's shed months. The counters lack the shed usage until `restore`.
    """

    def __init__(
        self, ledger: LedgerState, account: int, feature_index: int, kept: list[WindowToKeep] | None = None
    ) -> None:
        self._ledger, self.account, self.feature_index = ledger, account, feature_index
        notes = ledger.notes.of(account, feature_index, KeptWindow)
        self.kept = (
            [WindowToKeep(one.grant, one.start_ns, one.end_ns) for one in notes] if kept is None else kept
        )
        self.shed = ledger.shed.of(account, feature_index)
        self._months = ledger.billings.months_of(account)
        self._calendar = Calendar(self._months, ledger.features[feature_index].zone)
        self._windows = GrantWindows(
            ledger.features[feature_index],
            self._months,
            terms_ns=ledger.terms_ns,
            credits_ns=ledger.exact_proration_ns,
        )
        self._recount_start = ledger.versions.recount_starts[feature_index]
        self.all = [*self._grants_from_events(), *self._plan_grants(), self._default_allowance()]
        self._by_offset = {grant.offset: grant for grant in self.all}
        resumed = (self._by_offset[one.plan.resumes] for one in self.all if one.plan and one.plan.resumes)
        # A stack of the suspended grants whose first window has no counter yet. The earliest is on top.
        self._suspended_unopened = sorted(resumed, key=lambda one: -one.starts_ns)
        starts = [grant.starts_ns for grant in self.all[:-1]]
        self.applies_ns = self._recount_start.applies_ns(starts)
        self.debt_switches = ledger.versions.debt_switches.get(feature_index, [])
        self.debt_moves = list(ledger.notes.debt_moves(account, feature_index).values())
        instants = {self.applies_ns, *starts, *self.debt_switches, *(one.time_ns for one in self.debt_moves)}
        if self._recount_start.has_opening_balance:
            instants.add(self._recount_start.append_ns)
        if 0 < ledger.terms_ns < TIME_END_NS:
            instants.add(ledger.terms_ns)
        for grant in self.all:
            for until_ns, terms in grant.terms:
                instants |= {until_ns, terms.expires_ns}
        if ledger.loads.partial and (first := next(ledger.tables.chain(account, feature_index), -1)) >= 0:
            loads = ledger.tables.usages["source"][[*ledger.tables.usage_row_numbers(first)]].tolist()
            for load in {*loads, *(one.source for one in self.shed.loads)}:
                instants.update(self.load_time_ranges(load))
        self.instants = sorted(instants.union(ledger.late_settlement_bounds(account, feature_index)))
        grants, self.opening_months = ledger.opening_balances.of(account, feature_index)
        self._opened = self._create_initial_counters(grants)
        # Maps a grant's offset to the counters that the grant has before any replay.
        self._initial_counters = {
            one.offset: list(map(_encode_counter, one.counters)) for one in self.all if one.counters
        }
        self._first_rule = self.all[-1].rule

    def _grants_from_events(self) -> Iterator[ReplayGrant]:
        tables = self._ledger.tables
        former: dict[int, list[tuple[int, Terms]]] = {}  # by grant
        for one in self._ledger.notes.former_terms(self.account, self.feature_index):
            terms = Terms(one.amount, one.overage_max, one.expires_ns)
            former.setdefault(one.grant, []).append((one.until_ns, terms))
        backdated = self._ledger.notes.backdated_amounts(self.account, self.feature_index).values()
        for row in tables.chain(self.account, self.feature_index):
            *_, amount, starts_ns, expires_ns, _, _, offset, _, _, every, priority, _ = tables.grants[
                row
            ].item()
            if every != EVERY_DEFAULT and not every & EVERY_PLAN:
                present = Terms(amount, int(tables.side_row(row)["overage_max"]), expires_ns)
                history = [*former.get(offset, ()), (TIME_END_NS, present)]
                grant = ReplayGrant(offset, every, starts_ns, history, priority=priority)
                for note in backdated if offset in former else ():
                    if note.grant == offset:
                        grant.set_amount(note.since_ns, note.until_ns, note.amount)
                yield grant

    def _plan_grants(self) -> Iterator[ReplayGrant]:
        for plan in self._ledger.plan_grants(self.account, self.feature_index).values():
            ends = [*(step.start_ns for step in plan.steps[1:]), TIME_END_NS]
            terms = [
                Terms(one.included.amount, one.included.overage_max, plan.expires_ns) for one in plan.steps
            ]
            yield ReplayGrant(
                plan.key, plan.every, plan.starts_ns, list(zip(ends, terms, strict=True)), plan=plan
            )

    def _default_allowance(self) -> ReplayGrant:
        versions = self._ledger.versions.default_allowance_history(self.feature_index)
        ends = [*(since_ns for since_ns, _ in versions[1:]), TIME_END_NS]
        defaults = [GrantWindows(record).default for _, record in versions]
        terms = [Terms(default.amount, default.overage_max, TIME_END_NS) for default in defaults]
        return ReplayGrant(
            DEFAULT_OFFSET, EVERY_DEFAULT, 0, list(zip(ends, terms, strict=True)), rule=defaults[0].rule
        )

    def _create_initial_counters(self, opening_grants: Rows) -> set[int]:
        """Create the counters that exist before any replay: those of the opening balance, and kept windows.

        Return the offsets of the grants that are in the opening balance.
        """
        by_offset, opened = self._by_offset, set()
        # Plan grants are skipped, because a feature had no usage under a plan before it was recounted.
        for row in opening_grants[opening_grants["every"] & EVERY_PLAN == 0] if len(opening_grants) else ():
            first = GrantWindows(self._ledger.versions.allowance_at(self.feature_index, 0), self._months)
            grant = by_offset[grant_offset(row)]
            opened.add(grant.offset)
            grant.counters += opening_counters(
                row, grant.starts_ns, first, partial(self._window_period_at, grant)
            )
        for note in self.kept:
            # The ledger of a what-if query may lack a plan grant.
            counters = by_offset[note.grant].counters if note.grant in by_offset else []
            counters[:] = [one for one in counters if one.start_ns != note.start_ns or one.used + one.beyond]
            if all(one.start_ns != note.start_ns for one in counters):
                counters.append(WindowCounter(note.start_ns, note.end_ns))
        # A restart of the billing month ends daily and monthly windows, so that the allowances start afresh.
        for grant in self.all:
            if not grant.counters:
                continue
            if self._windows_at(grant, 0).every_of({"every": grant.every}) in {"day", "month"}:
                for counter in grant.counters:
                    restarts = [
                        one.from_ns for one in self._months.billings[1:] if one.from_ns > counter.start_ns
                    ]
                    if restarts and self._months.is_restart(restarts[0]):
                        counter.end_ns = min(counter.end_ns, restarts[0])
            grant.latest_end_ns = max(counter.end_ns for counter in grant.counters)
        return opened

    def _windows_at(self, grant: ReplayGrant, time_ns: int) -> GrantWindows:
        if grant.offset != DEFAULT_OFFSET or len(grant.terms) == 1:
            return self._windows
        return GrantWindows(self._ledger.versions.allowance_at(self.feature_index, time_ns), self._months)

    def _window_period_at(self, grant: ReplayGrant, time_ns: int) -> Period:
        row: Row = {"every": grant.every, "starts_ns": grant.starts_ns}
        return self._windows_at(grant, time_ns).window_at(row, time_ns)

    def windows_across(self, time_ns: int) -> Iterator[tuple[ReplayGrant, Period]]:
        """Yield the daily and monthly windows, other than plans', that a first billing day cuts short."""
        windows = GrantWindows(self._ledger.versions.allowance_at(self.feature_index, time_ns - 1))
        for grant in self.all:
            row: Row = {"every": grant.every, "starts_ns": grant.starts_ns}
            if grant.plan is None and grant.starts_ns < time_ns and windows.every_of(row) in {"day", "month"}:
                window = windows.window_at(row, time_ns - 1)
                if time_ns < window.end_ns:
                    yield grant, window

    def in_force(self, time_ns: int) -> list[ReplayGrant]:
        """Return the grants on which an event at `time_ns` can draw."""
        *grants, default = self.all
        found = [one for one in grants if one.starts_ns <= time_ns < one.terms_at(time_ns).expires_ns]
        if (
            not any(replaces_default(one.every) for one in found)
            and default.terms_at(time_ns).amount != NOTHING
        ):
            found.append(default)
        return found

    def counter(self, grant: ReplayGrant, time_ns: int) -> WindowCounter:
        """Return the counter of a grant's window that contains `time_ns`, creating it if necessary.

        For the default allowance, calls must not go back in time across a change of its `every`.
        """
        # Open a suspended grant's first window before the default allowance is used in the pause. Otherwise
        # that window would inherit the usage of the pause.
        while (
            grant.offset == DEFAULT_OFFSET
            and self._suspended_unopened
            and self._suspended_unopened[-1].starts_ns <= time_ns
        ):
            suspended = self._suspended_unopened.pop()
            self.counter(suspended, suspended.starts_ns)
        if grant.offset == DEFAULT_OFFSET and grant.rule != (
            rule := self._windows_at(grant, time_ns).default.rule
        ):
            grant.counters, grant.rule, grant.latest_end_ns = [], rule, 0
        is_later = 0 < grant.latest_end_ns <= time_ns  # the instant follows all known windows, as usual
        for known in () if is_later else reversed(grant.counters):
            if known.start_ns <= time_ns < known.end_ns:
                return known
        if grant.plan is not None:
            return self._create_plan_counter(grant, grant.plan, time_ns)
        period = self._window_period_at(grant, time_ns)
        floors = []
        if self._months.billings:
            floors = (
                [grant.latest_end_ns]
                if is_later
                else [one.end_ns for one in grant.counters if one.end_ns <= time_ns]
            )
        made = WindowCounter(max([period.start_ns, grant.starts_ns, *floors]), period.end_ns)
        if grant.offset in self._opened and made.end_ns <= self._recount_start.append_ns:
            made.used, made.is_remembered = forgotten_usage_bound(self.opening_months, made), False
        grant.add(made)
        return made

    def _create_plan_counter(self, grant: ReplayGrant, plan: PlanGrant, time_ns: int) -> WindowCounter:
        """Create the counter of a plan grant's window that contains `time_ns`.

        With a rollover, the earlier windows are created first, except for unused months that can be skipped.
        """
        counters, rolls_over = grant.counters, plan.rolls_over
        while True:
            last = counters[-1] if counters and rolls_over else None
            period = self._windows.plan_window(
                plan, (last.end_ns if last else plan.starts_ns) if rolls_over else time_ns
            )
            made = WindowCounter(max(period.start_ns, plan.starts_ns), period.end_ns)
            if last is not None:
                made.carried = self._windows.rollover_after(
                    plan, Period(last.start_ns, last.end_ns), last.carried, last.used
                )
            if plan.resumes and period.start_ns <= plan.starts_ns:
                self._carry_over_suspended(made, plan, period)
            elif period.start_ns < plan.starts_ns:
                made.used = made.inherited = (
                    self._inherited_usage(plan, period.start_ns) if plan.may_inherit else 0
                )
            elif rolls_over:
                period, carried = self._windows.skip_unused_months(plan, period, made.carried, time_ns)
                made = WindowCounter(period.start_ns, period.end_ns, carried=carried)
            grant.add(made)
            if time_ns < made.end_ns:
                return made

    def _carry_over_suspended(self, first: WindowCounter, plan: PlanGrant, period: Period) -> None:
        """Carry the usage or the rollover of a suspended grant into the first window of its resuming grant.

        Windows that lie within the suspension neither add to the rollover nor age it.
        """
        unopened = [self._by_offset[plan.resumes]]
        while (last := unopened[-1]).plan and last.plan.resumes and not last.counters:
            unopened.append(self._by_offset[last.plan.resumes])
        for grant in reversed(unopened):  # the oldest first, which avoids deep recursion
            assert grant.plan is not None, "a plan grant resumes a plan grant"
            suspended, window = grant.plan, self.counter(grant, grant.plan.expires_ns - 1)
        if period.start_ns < suspended.expires_ns:
            first.used = first.inherited = window.used
            first.beyond, first.carried = window.beyond, window.carried
        else:
            ended = Period(window.start_ns, window.end_ns)
            first.carried = self._windows.rollover_after(suspended, ended, window.carried, window.used)

    def plan_state(self, plan: PlanGrant, counter: WindowCounter, time_ns: int) -> PlanState:
        """Return the `PlanState` of a plan grant at `time_ns`, which lies in the counter's window."""
        return self._windows.plan_state(
            plan, counter.carried, time_ns, self.trial_overage(plan, counter.start_ns)
        )

    def overage_max(self, grant: ReplayGrant, time_ns: int) -> int:
        """Return the overage that takes may cause in a grant's window at `time_ns`; may be UNLIMITED."""
        if grant.plan is None or not grant.plan.is_trial:
            return grant.terms_at(time_ns).overage_max
        return self.plan_state(grant.plan, self.counter(grant, time_ns), time_ns).overage_max

    def trial_overage(self, plan: PlanGrant, until_ns: int) -> int:
        """Return the overage of the windows that have ended between a trial's start and `until_ns`.

        The trials of other groups count too, because overage is recorded on only one of the grants in force.
        """
        return sum(
            counter.beyond
            for grant in (self.all if plan.is_trial else ())
            if grant.plan is not None and grant.plan.is_trial
            for counter in grant.counters
            if plan.trial_starts_ns < min(counter.end_ns, grant.plan.expires_ns) <= until_ns
        )

    def _inherited_usage(self, plan: PlanGrant, since_ns: int) -> int:
        """Return the usage that a plan grant inherits from the grants that it replaces.

        That is what the group's earlier grants and the default allowance covered in windows that began at
        `since_ns` or later.
        """
        replaced = [
            one
            for one in self.all
            if one.plan is not None
            and one.plan.group == plan.group
            and one.starts_ns < plan.starts_ns
            and plan.inherits_usage_from(one.plan)
        ]
        if self._windows.every_of({"every": plan.every}) not in {"day", "month"}:
            replaced = [one for one in replaced if one.every == plan.every]
        elif replaces_default(plan.every) and not plan.is_trial and not plan.steps[0].phase.anchor_ns:
            replaced += [one for one in self.in_force(plan.starts_ns - 1) if one.offset == DEFAULT_OFFSET]
        first = plan.steps[0]
        if first.first_amount is not None and plan_prorates(first.phase, self._ledger.subscriptions.plans):
            # The amount includes nothing of allowances with other windows, so their usage doesn't count.
            replaced = [
                one
                for one in replaced
                if self._windows_at(one, plan.starts_ns).every_of({"every": one.every})
                == first.included.every
            ]
        return sum(
            one.used - one.inherited
            for grant in replaced
            for one in grant.counters
            if one.start_ns >= since_ns
        )

    def has_reset_rule_at(self, grant: ReplayGrant, time_ns: int) -> bool:
        """Return False for the default allowance if its `every` at `time_ns` isn't that of its counters."""
        return grant.offset != DEFAULT_OFFSET or grant.rule == self._windows_at(grant, time_ns).default.rule

    def load_time_ranges(self, load: int) -> list[int]:
        """Return the ranges of event time in which the usage rows of a load count."""
        return self._ledger.loads.counted_time_ranges(load, self._months)

    def is_deleted(self, load: int) -> bool:
        """Return whether a load was deleted, so that its usage rows can never count again."""
        return load in self._ledger.loads.deleted

    def month_at(self, time_ns: int) -> Period:
        """Return the account's billing month that contains `time_ns`."""
        return self._calendar.month_at(time_ns)

    def interval_at(self, time_ns: int, month: Period) -> Period:
        """Return the interval around `time_ns`, within `month`, in which no grant or window changes.

        The order of events within the interval doesn't matter. The core implements the same rules
        (`intervals.c`).
        """
        following = bisect_right(self.instants, time_ns)
        bounds = [month.start_ns, month.end_ns, *self.instants[max(following - 1, 0) : following + 1]]
        if self._months.billings:  # paid credits are read at the end of each calendar month (ADR 70)
            calendar = month_of(max(time_ns, 0), self._calendar.zone)
            bounds += [one for one in (calendar.start_ns, calendar.end_ns) if one > self._ledger.histories_ns]
        for grant in self.in_force(time_ns):
            counter = self.counter(grant, time_ns)
            bounds += counter.start_ns, counter.end_ns
        bounds.sort()
        following = bisect_right(bounds, time_ns)
        return Period(max(bounds[following - 1], 0), bounds[following])

    # ------------------------------------------------------------ starting points

    def counters_to_save(self, time_ns: int) -> list[tuple[int, list[SavedCounter]]]:
        """Return the counters that a starting point at `time_ns` must save, by the offset of their grant.

        The replay must have drawn all earlier usage, and no later usage. The result has each grant's last two
        windows, the windows whose usage a later plan grant will inherit, and those that count towards the
        `trial_overage` of a running trial.
        """
        inherited = [
            (since_ns, one.starts_ns)
            for one in self.all
            if not one.counters and (since_ns := self._inherits_since(one)) < time_ns
        ]
        inherited += self._limited_trials(time_ns)
        found = []
        for grant in sorted(self.all, key=attrgetter("offset")):
            if counters := sorted((one for one in grant.counters if one.start_ns < time_ns), key=_start_of):
                older = [
                    one
                    for one in counters[:-2]
                    if any(since_ns <= one.start_ns < until_ns for since_ns, until_ns in inherited)
                ]
                found.append((grant.offset, list(map(_encode_counter, (*older, *counters[-2:])))))
        return found

    def _limited_trials(self, time_ns: int) -> list[tuple[int, int]]:
        """Return the time so far of each trial with a `trial_overage` that is running at `time_ns`."""
        return [
            (plan.trial_starts_ns, time_ns)
            for plan in (one.plan for one in self.all if one.plan)
            if 0 < plan.trial_starts_ns < time_ns < plan.expires_ns
            and any(step.trial_overage > 0 for step in plan.steps)
        ]

    def _inherits_since(self, grant: ReplayGrant) -> int:
        """Return the earliest start of the daily or monthly windows that a grant inherits, or TIME_END_NS."""
        plan = grant.plan
        if plan is None or not plan.may_inherit or plan.steps[0].included.every not in {"day", "month"}:
            return TIME_END_NS
        since_ns = self._windows.plan_window(plan, plan.starts_ns).start_ns
        return since_ns if since_ns < plan.starts_ns else TIME_END_NS

    def restore(self, point: StartingPoint) -> None:
        """Reset the counters of all grants to a starting point."""
        saved, default = dict(point.counters), self.all[-1]
        default.rule = point.rule
        for grant in self.all:
            given = self._initial_counters.get(grant.offset, ())
            if grant is default and point.rule != self._first_rule:
                given = ()
            later = [one for one in given if one[0] >= point.time_ns]
            grant.counters = list(map(_decode_counter, (*later, *saved.get(grant.offset, ()))))
            grant.latest_end_ns = max((one.end_ns for one in grant.counters), default=0)
        self._suspended_unopened = [one for one in self._suspended_unopened if one.offset not in saved]

    def is_point_valid(self, point: StartingPoint) -> bool:
        """Return whether a starting point is still valid: nothing before it was changed retroactively.

        A later billing month that is cut short must not end in the point's UTC month either, because readers
        look for it in that month's record.
        """
        if self._months.billings and self.month_at(month_bounds(point.month).end_ns).start_ns > point.time_ns:
            return False
        return point.terms == self.digest_before(point.time_ns)

    def digest_before(self, time_ns: int) -> bytes:
        """Return a digest of all inputs of a replay up to `time_ns`, other than usage rows and loads.

        Including too much only costs a longer replay, whereas missing an input leaves months wrong. The
        digest is stored, and hashes a `repr`: renaming `Period`, `Cycle`, `Included` or their fields changes
        it.
        """
        resumed = {one.plan.resumes for one in self.all if one.plan}
        parts: list[object] = [
            self.month_at(max(time_ns - 1, 0)),
            min(self.applies_ns, time_ns),
            min(self._ledger.terms_ns, time_ns),
            [
                (one.from_ns, one.day, one.zone.name, one.clock_ns)
                for one in self._months.billings
                if one.from_ns < time_ns
            ],
        ]
        for grant in sorted(self.all, key=attrgetter("offset")):
            if grant.starts_ns >= time_ns:
                if (since_ns := self._inherits_since(grant)) < time_ns:
                    parts.append((since_ns, grant.starts_ns))
                continue
            given = [one[:2] for one in self._initial_counters.get(grant.offset, ()) if one[0] < time_ns]
            parts += grant.offset, grant.every, grant.starts_ns, given
            if grant.plan is None:
                parts.append(self._grant_digest_input(grant, time_ns))
            else:
                is_resumed = grant.plan.expires_ns < time_ns and grant.offset in resumed
                parts += self._plan_digest_input(grant.plan, time_ns), is_resumed
        parts += self._limited_trials(time_ns)
        parts += [one for one in self.debt_switches if one < time_ns]
        parts += [
            (one.time_ns, one.name, None if one.is_outgoing else one.amount)
            for one in self.debt_moves
            if one.time_ns < time_ns
        ]
        return hashlib.blake2b(repr(parts).encode(), digest_size=8).digest()

    def _grant_digest_input(self, grant: ReplayGrant, time_ns: int) -> object:
        terms = grant.terms[: bisect_right(grant.terms, time_ns - 1, key=itemgetter(0)) + 1]
        window = self._window_period_at(grant, time_ns - 1)
        found = window, [(min(until_ns, time_ns), *one) for until_ns, one in terms]
        return (*found, grant.priority) if grant.priority else found  # released digests must stay valid

    def _plan_digest_input(self, plan: PlanGrant, time_ns: int) -> object:
        # A later change can alter the whole window in which it takes effect.
        window = self._windows.plan_window(plan, max(min(time_ns, plan.expires_ns) - 1, plan.starts_ns))
        steps = [(step.start_ns, step.included) for step in plan.steps if step.start_ns < time_ns]
        # Amounts that phases have stored are in `steps` already, and released digests must stay valid.
        has_stored = any(included.prorated is not None for _, included in steps)
        amounts = [
            (step.start_ns, step.first_amount)
            for step in plan.steps[: len(steps)]
            if step.first_amount is not None and (step.phase.proration or not has_stored)
        ]
        term = plan.fixed_term
        return (
            window,
            (plan.group, plan.earlier, plan.trial_starts_ns, plan.resumes, plan.may_inherit),
            steps,
            [
                (cycle, cycle.anchor_ns and self._calendar.zone_at(cycle.from_ns).name)
                for cycle in plan.cycles
                if cycle.from_ns < time_ns
            ],
            (min(plan.expires_ns, window.end_ns), min(plan.lost_ns, window.end_ns + 1)),
            term if term is not None and term.end_ns < window.end_ns + REMAINDER_NS else None,
            term is not None and has_stored,
            *amounts,
        )
