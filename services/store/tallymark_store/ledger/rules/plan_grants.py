"""Derives an account's grants of a feature from its subscriptions (ADR 37). Pure.

A **plan grant** lasts as long as the plans of one group include the feature without a gap, and with the same
window length. A change of plan within that time starts a new **step** of the same grant, which keeps its
usage and rollover. A trial is a grant of its own, without rollover. After a trial or a pause, a new grant
**resumes** the suspended paid grant.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from fractions import Fraction
from functools import partial
from itertools import takewhile
from math import ceil
from operator import attrgetter, itemgetter
from typing import Final, NamedTuple

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import EVERY, EVERY_ADD_ON, EVERY_PLAN, UNLIMITED, overage_max_of
from tallymark_protocol.model import Every, Rollover
from tallymark_protocol.periods.boundaries import DAY_NS, Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.ledger.rules.bookmarks import resumed
from tallymark_store.ledger.rules.phases import Phase, PlanVersion, Timeline, Timelines
from tallymark_store.ledger.rules.rollover import (
    Carried,
    rollover_after_unused_months,
    rollover_after_window,
    total,
)
from tallymark_store.ledger.rules.terms import MONTH, YEAR, Cycle, with_phase_cycle

Plans = Mapping[tuple[str, int], PlanVersion]

# The length in months of each kind of window that follows an anchor.
LENGTHS: Final[Mapping[Every | None, int]] = {"month": MONTH, "year": YEAR}

_start_of: Final = itemgetter(0)
_rollover_of: Final = attrgetter("included.rollover")
# The core's code for how often a grant resets. The code of a plan grant has EVERY_PLAN added.
EVERY_CODES: Final = {every: code for code, every in enumerate((None, *EVERY))}
_FIRST_KEY: Final = -2  # plan grants' keys count down from here, because -1 is the default allowance


class Included(NamedTuple):
    """A phase's allowance of one feature, multiplied by the quantity where that applies."""

    every: Every | None
    amount: int  # may be UNLIMITED
    overage_max: int
    rollover: Rollover | None
    prorated: int | None  # from `Phase.legacy_amounts`


def phase_allowance(phase: Phase, plans: Plans, uid: int) -> Included | None:
    """Return a phase's allowance of the feature with a uid; None if the phase lacks the feature."""
    if not phase.plan:
        return None
    plan = plans[phase.plan, phase.version]
    allowance = phase.overrides.get(uid) or plan.allowances.get(uid)
    if allowance is None:
        return None
    factor = phase.quantity if allowance.per_seat or plan.record.plan.kind == "add_on" else 1
    amount, rollover = allowance.amount, allowance.rollover
    if rollover is not None and rollover.max is not None:
        rollover = Rollover(rollover.max * factor, rollover.months)
    return Included(
        allowance.every,
        UNLIMITED if amount is None else min(amount * factor, limits.VALUE_MAX),
        overage_max_of(allowance.limit, allowance.max_overage),
        rollover,
        phase.legacy_amounts.get(uid),
    )


def plan_prorates(phase: Phase, plans: Plans) -> bool:
    """Return whether the plan of a subscription's phase has `on_upgrade="prorated"`."""
    return plans[phase.plan, phase.version].record.plan.on_upgrade == "prorated"


def _trial_overage(phase: Phase, plans: Plans, uid: int) -> int:
    """Return the most that a trial may go over; may be UNLIMITED. An override needn't repeat the plan's."""
    for allowance in (phase.overrides.get(uid), plans[phase.plan, phase.version].allowances.get(uid)):
        if allowance is not None and allowance.trial_overage is not None:
            return UNLIMITED if allowance.trial_overage == "unlimited" else allowance.trial_overage
    return UNLIMITED


def features_of(phase: Phase, plans: Plans) -> set[int]:
    """Return the uids of the features that a phase includes."""
    return {*plans[phase.plan, phase.version].allowances, *phase.overrides} if phase.plan else set()


class PlanStep(NamedTuple):
    """The allowance of a plan grant from an instant on, and the phase that it comes from."""

    start_ns: int
    phase: Phase
    included: Included
    trial_overage: int = UNLIMITED  # the most that all windows of a trial together may go over
    # The prorated amount of the window in which the step starts, set by `prorated_grants`. None: it is whole.
    first_amount: int | None = None

    def overage_max(self, earlier_overage: int) -> int:
        """Return the overage that takes may cause in a window, given that of the trial's earlier windows."""
        if self.trial_overage == UNLIMITED:
            return self.included.overage_max
        left = max(self.trial_overage - earlier_overage, 0)
        return left if self.included.overage_max == UNLIMITED else min(left, self.included.overage_max)


def _step_of(phase: Phase, plans: Plans, uid: int) -> PlanStep | None:
    """Return the step that a phase would start; None if the phase lacks the feature."""
    if (included := phase_allowance(phase, plans, uid)) is None:
        return None
    if not phase.trial_starts_ns:
        return PlanStep(phase.start_ns, phase, included)
    step = PlanStep(phase.start_ns, phase, included, _trial_overage(phase, plans, uid))
    return step._replace(included=included._replace(rollover=None, overage_max=step.overage_max(0)))


def _with_trial_windows(step: PlanStep, last: PlanStep, plans: Plans, uid: int) -> PlanStep:
    """Return a step that keeps a trial's allowance if an unpaid change would give the trial other windows.

    A new window starts unused, so a change from 20 a month to a yearly allowance would bring another 20.
    """
    phase, had = step.phase, last.included
    is_same_trial = 0 < phase.trial_starts_ns == last.phase.trial_starts_ns
    if not is_same_trial or step.included.every == had.every or not plan_prorates(phase, plans):
        return step
    former = phase_allowance(last.phase, plans, uid) or had
    if phase.proration is None and (step.included.every, step.included.amount) != (
        former.every,
        former.amount,
    ):
        return step  # the call has asked for the whole allowance
    return step._replace(included=step.included._replace(every=had.every, amount=had.amount))


class PlanGrant(NamedTuple):
    """A grant that is derived from a subscription."""

    key: int  # identifies the grant in place of an event's offset; `_FIRST_KEY` or lower
    group: str
    every: int  # encodes how often the grant resets, as in the core's `tm_grant`
    starts_ns: int
    expires_ns: int
    # When the group's earlier grants with the same window length were in force. For daily and monthly
    # windows, only the last such grant is listed.
    earlier: list[Period]
    steps: list[PlanStep]  # in time order
    cycles: Sequence[Cycle] = ()  # the anchors of its windows, including those of the grant that it resumes
    fixed_term: Period | None = None  # the span of a trial or a contract, for `window_with_remainder`
    trial_starts_ns: int = 0  # see `Phase.trial_starts_ns`
    resumes: int = 0  # the key of the suspended grant that this grant resumes; 0: none
    resumes_rollover: bool = False  # whether the resumed grant has a rollover
    may_inherit: bool = True  # False: the first window never takes over the usage of earlier grants
    is_suspended: bool = False  # whether a trial or a pause ends the grant, so that its amounts survive
    # When the grant's amounts expire for good: at its own end, or at the end of the grants that resume it.
    lost_ns: int = TIME_END_NS
    resumed_by: Phase | None = None  # the phase that ends the grant's suspension

    @property
    def is_trial(self) -> bool:
        """Whether the grant belongs to a trial."""
        return bool(self.trial_starts_ns)

    @property
    def has_own_windows(self) -> bool:
        """Whether the windows may differ from those of the account's calendar."""
        return bool(self.cycles) and (
            self.fixed_term is not None or any(one.anchor_ns for one in self.cycles)
        )

    def inherits_usage_from(self, earlier: PlanGrant) -> bool:
        """Return whether the usage of an earlier grant of the group counts against this grant's first window.

        A trial's usage doesn't count against a paid allowance. A subscription with another anchor or a
        restart was paid for again, so it starts unused.
        """
        if earlier.trial_starts_ns != self.trial_starts_ns:
            return False
        if self.cycles[:1] == earlier.cycles[:1]:  # both grants belong to the same subscription
            return True
        if self.cycles and self.cycles[0].anchor_ns and self.cycles[0].restarts:
            return False
        former_ns = earlier.cycles[-1].anchor_ns if earlier.cycles else 0
        return not self.cycles or self.cycles[0].anchor_ns in {0, former_ns}

    def shares_trial_overage(self, time_ns: int, window_start_ns: int) -> bool:
        """Return whether a window's overage limit at `time_ns` depends on the trial's earlier windows."""
        return self.trial_starts_ns < window_start_ns and self.step_at(time_ns).trial_overage > 0

    def step_at(self, time_ns: int) -> PlanStep:
        """Return the step in effect at `time_ns`, or the first step if the grant hasn't started."""
        return self.steps[bisect_right(self.steps, time_ns, 1, key=_start_of) - 1]

    def next_step_ns(self, time_ns: int) -> int:
        """Return when the first step after `time_ns` starts; 0 if there is none."""
        following = bisect_right(self.steps, time_ns, 1, key=_start_of)
        return self.steps[following].start_ns if following < len(self.steps) else 0

    @property
    def rolls_over(self) -> bool:
        """Whether any step of this grant, or the grant that it resumes, has a rollover."""
        return self.resumes_rollover or any(map(_rollover_of, self.steps))

    @property
    def window_months(self) -> int:
        """The length of the windows of a grant that `rolls_over`."""
        return LENGTHS[self.steps[0].included.every]

    def amount_at(self, time_ns: int, window_start_ns: int, carried: Carried) -> int:
        """Return the amount of a window at `time_ns`, including the rollover that was `carried` into it."""
        step = self.step_at(time_ns)
        if step.included.amount == UNLIMITED:
            return UNLIMITED
        own = step.first_amount if window_start_ns <= step.start_ns else None
        amount: int = (step.included.amount if own is None else own) + total(carried)
        return min(amount, limits.VALUE_MAX)

    def unpaid_from_ns(self, end_ns: int, *, since_ns: int) -> int:
        """Return from when nobody pays for the window that ends at `end_ns`; TIME_END_NS if it is paid for.

        The phase after the window says so, if it starts at `since_ns` or later: it prorates the end of a
        pause, or a new term that cuts the window short. A new term with a short first period is prorated for
        that period's sake, and credits nothing.
        """
        phase = self.resumed_by if self.expires_ns <= end_ns else self.step_at(end_ns).phase
        if phase is None or phase.proration is None or phase.start_ns < max(end_ns, since_ns):
            return TIME_END_NS
        paid = phase.proration.year or phase.proration.month
        is_whole = paid is not None and paid.is_whole_from(end_ns - DAY_NS)  # a call may follow its anchor
        is_credited = phase.restarts and phase.start_ns == end_ns and is_whole
        return phase.proration.paused_ns or (end_ns if is_credited else TIME_END_NS)

    def rollover_after(
        self,
        window: Period,
        carried: Carried,
        used: int,
        *,
        is_whole: bool,
        is_by_expiry: bool,
        unpaid: Fraction | int,
    ) -> Carried:
        """Return the rollover from a window into the next, under the step in effect at the window's end.

        A window that was cut short doesn't age the carried amounts. `unpaid` is the part of a whole allowance
        that is for time which nobody pays for, and that isn't carried.
        """
        own = self.amount_at(window.end_ns - 1, window.start_ns, ())
        _, whole, _, rollover, _ = self.step_at(window.end_ns - 1).included
        if own != UNLIMITED:
            own = max(own - ceil(whole * unpaid), 0)
        return rollover_after_window(
            carried,
            rollover,
            own=own,
            used=used,
            months=self.window_months if is_whole else 0,
            is_by_expiry=is_by_expiry,
        )

    def rollover_after_unused(self, first: Period, count: int, carried: Carried) -> Carried:
        """Return the rollover after `count` whole unused months of one step, starting with `first`."""
        own = self.amount_at(first.end_ns - 1, first.start_ns, ())
        return rollover_after_unused_months(
            carried, self.step_at(first.start_ns).included.rollover, own=own, count=count
        )


class _GrantsSoFar(NamedTuple):
    """What `grants_of_group` has found after some phases."""

    found: Sequence[PlanGrant] = ()
    last: PlanStep | None = None  # of the last phase
    suspended: PlanGrant | None = None
    follows_trial: bool = False  # whether the last phase is a trial that includes the feature
    # The monthly cycles of the paid subscription, tracked even while its plan lacks the feature.
    months: Sequence[Cycle] = ()


def grants_of_group(group: str, timeline: Timeline, plans: Plans, uid: int, terms_ns: int) -> list[PlanGrant]:
    """Return the grants of the feature with a uid that are derived from one timeline, not yet prorated.

    `terms_ns` is when rules version 13 began.
    """

    def advance(before: _GrantsSoFar, start: int, end: int) -> _GrantsSoFar:
        return _grants_after(before, group, timeline[start:end], plans, uid, terms_ns)

    key = grants_of_group, group, uid, terms_ns
    return _with_resumed_ends(resumed(timeline, key, _GrantsSoFar(), advance).found)


def _grants_after(
    before: _GrantsSoFar, group: str, phases: Timeline, plans: Plans, uid: int, terms_ns: int
) -> _GrantsSoFar:
    """Return the grants after some more phases."""
    (_, last, suspended, follows_trial, months), found = before, [*before.found]
    if last is not None:  # `_extend_over_phase` adds steps in place
        found[-1] = found[-1]._replace(steps=[*found[-1].steps])
    for phase in phases:
        step = _step_of(phase, plans, uid)
        if last is not None and step is not None:
            step = _with_trial_windows(step, last, plans, uid)
        if last is not None and step is not None and _continues_in_phase(found[-1], phase, step.included):
            found[-1] = _extend_over_phase(found[-1], step)
        else:
            if last is not None:
                found[-1] = _end_or_suspend_grant(found[-1], phase, terms_ns)
                suspended = suspended if found[-1].is_trial else found[-1]
            if step is not None:
                grant = _new_grant(group, phase, step.included, plans, found, follows_trial=follows_trial)
                if suspended is not None and not grant.is_trial and suspended.every == grant.every:
                    grant = _as_resumption_of(grant, suspended)
                elif step.included.every == "month" and not grant.is_trial:
                    grant = grant._replace(cycles=months)
                found.append(_extend_over_phase(grant, step))
        if suspended is not None and suspended.is_suspended and phase.paid is not None:
            position = found.index(suspended)
            suspended = found[position] = _with_paid_anchor(suspended, phase.paid)
        if suspended is not None and (phase.paid is None or phase.paid is phase):
            # If another grant resumes the suspended grant, `_with_resumed_ends` overwrites this `lost_ns`.
            position = found.index(suspended)
            found[position], suspended = _expire_grant(suspended, phase, terms_ns), None
        months = () if phase.paid is None else with_phase_cycle(months, phase.paid, MONTH)
        last, follows_trial = step, step is not None and bool(phase.trial_starts_ns)
    return _GrantsSoFar(found, last, suspended, follows_trial, months)


def _with_resumed_ends(grants: Sequence[PlanGrant]) -> list[PlanGrant]:
    """Tell each suspended grant the cycles, fixed term, `lost_ns` and first phase of its resuming grant."""
    resuming: dict[int, PlanGrant] = {}  # by the key of the grant that it resumes
    found = []
    for grant in reversed(grants):
        later = resuming.get(grant.key)
        found.append(
            grant._replace(
                cycles=later.cycles,
                fixed_term=later.fixed_term,
                lost_ns=later.lost_ns,
                resumed_by=later.steps[0].phase,
            )
            if later
            else grant
        )
        resuming[grant.resumes] = found[-1]
    return found[::-1]


def _continues_in_phase(grant: PlanGrant, phase: Phase, included: Included) -> bool:
    return included.every == grant.steps[-1].included.every and phase.trial_starts_ns == grant.trial_starts_ns


def _new_grant(
    group: str,
    phase: Phase,
    included: Included,
    plans: Plans,
    before: list[PlanGrant],
    *,
    follows_trial: bool,
) -> PlanGrant:
    """Return the grant that a phase starts, still without steps."""
    every = EVERY_PLAN + EVERY_CODES[included.every]
    if plans[phase.plan, phase.version].record.plan.kind == "add_on":
        every += EVERY_ADD_ON
    alike = partial(_grants_of_same_trial, before, phase.trial_starts_ns)
    earlier: list[Period] = []
    if (last := next((one for one in alike() if one.every == every), None)) is not None:
        earlier = [Period(last.starts_ns, last.expires_ns)]
        if included.every in {"year", None}:
            earlier[:0] = last.earlier
    follows_default = not (phase.trial_starts_ns or phase.anchor_ns or follows_trial)
    return PlanGrant(
        _FIRST_KEY - phase.number,
        group,
        every,
        phase.start_ns,
        TIME_END_NS,
        earlier,
        [],
        trial_starts_ns=phase.trial_starts_ns,
        may_inherit=follows_default or any(alike()),
    )


def _grants_of_same_trial(before: list[PlanGrant], trial_starts_ns: int) -> Iterator[PlanGrant]:
    """Yield, latest first, the grants of the trial that began at `trial_starts_ns`; if 0, the paid grants."""
    recent = takewhile(lambda one: one.starts_ns >= trial_starts_ns, reversed(before))
    return (one for one in recent if one.trial_starts_ns == trial_starts_ns)


def _as_resumption_of(grant: PlanGrant, suspended: PlanGrant) -> PlanGrant:
    return grant._replace(
        cycles=suspended.cycles, resumes=suspended.key, resumes_rollover=suspended.rolls_over
    )


def _with_paid_anchor(suspended: PlanGrant, paid: Phase) -> PlanGrant:
    """Return a suspended grant with the paid subscription's current anchor added to its cycles.

    The grant's last window then ends with the subscription's, even if the anchor changes during the
    suspension.
    """
    every = suspended.steps[-1].included.every
    if every not in LENGTHS:
        return suspended
    return suspended._replace(cycles=with_phase_cycle(suspended.cycles, paid, LENGTHS[every]))


def _extend_over_phase(grant: PlanGrant, step: PlanStep) -> PlanGrant:
    """Return a grant extended through the phase of a step.

    The step is added if the allowance changes, or if the phase starts a new plan line of the bill.
    """
    last = grant.steps[-1] if grant.steps else step
    phase, included, former = step.phase, step.included, last.phase
    has_new_line = phase.is_derived and (
        (phase.plan, phase.version, phase.quantity, phase.term)
        != (former.plan, former.version, former.quantity, former.term)
    )
    has_changed = last is step or (included, step.trial_overage) != (last.included, last.trial_overage)
    if has_changed or has_new_line or phase.proration or included.prorated is not None:
        grant.steps.append(step)
    if included.every not in LENGTHS:
        return grant
    cycles = with_phase_cycle(grant.cycles, phase, LENGTHS[included.every])
    trial = Period(phase.trial_starts_ns, phase.trial_ends_ns) if grant.is_trial else None
    is_same = cycles is grant.cycles and trial == grant.fixed_term
    return grant if is_same else grant._replace(cycles=cycles, fixed_term=trial)


def _end_or_suspend_grant(grant: PlanGrant, phase: Phase, terms_ns: int) -> PlanGrant:
    """Return a copy of a grant that ends, or is suspended, when a phase starts."""
    is_suspended = not grant.is_trial and phase.paid is not None and phase.paid is not phase
    grant = grant._replace(expires_ns=phase.start_ns, is_suspended=is_suspended)
    return grant if is_suspended else _expire_grant(grant, phase, terms_ns)


def _expire_grant(grant: PlanGrant, phase: Phase, terms_ns: int) -> PlanGrant:
    """Return a copy of a grant whose amounts expire for good when a phase starts.

    A contract's short remainder that began before `terms_ns` keeps an allowance of its own.
    """
    term = grant.fixed_term
    if phase.ends_contract and terms_ns < phase.start_ns:
        term = Period(max(grant.starts_ns, terms_ns), phase.start_ns)
    return grant._replace(lost_ns=phase.start_ns, fixed_term=term)


def grants_of(timelines: Timelines, plans: Plans, uid: int, terms_ns: int) -> dict[int, PlanGrant]:
    """Return by key an account's plan grants of the feature with a uid."""
    return {
        grant.key: grant
        for group, timeline in timelines.items()
        for grant in grants_of_group(group, timeline, plans, uid, terms_ns)
    }
