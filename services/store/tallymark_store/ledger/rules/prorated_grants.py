"""Gives the steps of plan grants their prorated amounts. Pure.

A window keeps its former amount, and gets the difference to the new allowance in proportion to the time that
the change pays for. From 20 to 200 a month, on the last of 30 days: 20 + 180 / 30 = 26. Only the sum of all
changes is rounded down, so seats that are added one by one lose nothing.

A call can prorate a monthly allowance, and a yearly allowance in a yearly term. A plan with
`on_upgrade="prorated"` makes all its allowances follow the payment:

- A daily allowance is prorated on the day of the change, and on the day on which the term ends.
- An allowance that outlasts the term is prorated until the term ends.
- Changes during a pause or beneath a trial count, and so does what was paid before a cancellation.
- A call that ends a pause with `first_month="prorated"` leaves the time of the pause out.
- A change in a trial pays nothing, so it raises no allowance.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from fractions import Fraction
from itertools import groupby
from math import floor
from typing import NamedTuple

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import UNLIMITED, replaces_default
from tallymark_protocol.model import Every
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.ledger.rules.bookmarks import resumed, span_of
from tallymark_store.ledger.rules.downgrades import RESETS_PER_CENTURY
from tallymark_store.ledger.rules.legacy_proration import with_stored_amounts
from tallymark_store.ledger.rules.phases import PaidTime, Phase, Timeline, count_before, phases_from
from tallymark_store.ledger.rules.plan_grants import (
    Included,
    PlanGrant,
    Plans,
    PlanStep,
    phase_allowance,
    plan_prorates,
)


class ProrationContext(NamedTuple):
    """What the amounts of an account's plan grants of one feature depend on, besides its timelines."""

    plans: Plans
    uid: int  # of the feature
    is_metered: bool  # False: the amount is a number such as seats, which no plan prorates
    window_at: Callable[[PlanGrant, int], Period]
    calendar: object  # differs if `window_at` may return other windows for the same grant
    # Returns the default allowance at an instant, unless a plan or a grant had replaced it just before.
    default_at: Callable[[int], Included | None]
    exact_from_ns: int  # when rules version 15 began: each earlier change is rounded down by itself


class _Amounts(NamedTuple):
    """The amounts of an allowance's windows after a change."""

    whole: int
    changed_ns: int
    first: Fraction | int  # of the window that contains `changed_ns`
    until_ns: int = TIME_END_NS  # from when all amounts are whole
    last: Fraction | int | None = None  # of the window in which `until_ns` falls, if that is a later window
    anchor_ns: int = 0  # of the subscription
    ended_ns: int = 0  # when the subscription lost the allowance; 0: it still has the allowance

    def at(self, window: Period, time_ns: int) -> Fraction | int:
        """Return the amount at `time_ns` of the window that contains this instant."""
        if time_ns >= self.until_ns:
            return self.whole
        if window.start_ns <= self.changed_ns:
            return self.first
        return self.last if self.last is not None and self.until_ns <= window.end_ns else self.whole


def prorated_grants(
    grants: Sequence[PlanGrant], timeline: Timeline, context: ProrationContext
) -> dict[int, PlanGrant]:
    """Return by key the grants of one timeline, with `PlanStep.first_amount` and the steps that it needs."""
    if span_of(timeline, with_stored_amounts, lambda one: one.legacy_amounts):
        grants = [with_stored_amounts(grant, context.window_at) for grant in grants]
    found = {grant.key: grant for grant in grants}
    prorated = span_of(
        timeline, prorated_grants, lambda phase: any(one.proration for one in phase.subscriptions())
    )
    if not prorated:
        return found
    since_ns = next(one.start_ns for one in timeline[prorated.start].subscriptions() if one.proration)
    if not since_ns:
        return found
    paid = [one for one in found.values() if not one.is_trial]
    for every in sorted({one.every for one in paid}):
        alike = [one for one in paid if one.every == every]
        found |= {one.key: one for one in _paid_grants(alike, timeline, since_ns, context)}
    trials = [one for one in found.values() if one.is_trial and context.is_metered]
    for starts_ns, of_trial in groupby(trials, lambda one: one.trial_starts_ns):
        amounts = dict(_trial_allowances(phases_from(timeline, starts_ns), starts_ns, context))
        for grant in of_trial:
            steps = [
                step._replace(included=_at_most(step.included, amounts[step.start_ns]))
                for step in grant.steps
            ]
            found[grant.key] = grant._replace(steps=steps)
    return found


# ---------------------------------------------------------------- paid subscriptions


class _ProratedSoFar(NamedTuple):
    """What `_paid_grants` has found after some phases."""

    inputs: object  # all that the result depends on, besides the phases and `defaults`
    defaults: tuple[tuple[int, Included | None], ...] = ()  # each answer of `ProrationContext.default_at`
    agreed: _Amounts | None = None  # after all changes
    active: _Amounts | None = None  # without the changes of a suspension that still lasts
    # By grant, the prorated steps before the grant's latest step. A later phase may still end that step.
    steps: Sequence[list[PlanStep]] = ()
    latest: tuple[PlanStep, _Amounts | None] | None = None  # of the last grant in `steps`


def _paid_grants(
    grants: Sequence[PlanGrant], timeline: Timeline, since_ns: int, context: ProrationContext
) -> Iterator[PlanGrant]:
    """Yield the paid grants of one window length, prorated from `since_ns` on."""
    windows = [one._replace(steps=[], expires_ns=0, lost_ns=0, is_suspended=False) for one in grants]
    first = _ProratedSoFar((windows, since_ns, context.is_metered, context.calendar, context.exact_from_ns))

    def advance(before: _ProratedSoFar, start: int, end: int) -> _ProratedSoFar:
        return _prorated_after(before, grants, timeline[start:end], since_ns, context)

    def holds(found: _ProratedSoFar) -> bool:
        return found.inputs == first.inputs and all(
            context.default_at(at) == one for at, one in found.defaults
        )

    key, length = (_paid_grants, context.uid, grants[0].every), count_before(timeline, grants[-1].expires_ns)
    found = resumed(timeline, key, first, advance, length=length, holds=holds)
    assert found.latest is not None, "a grant has a step"
    last = [*found.steps[-1], *_prorated_steps(grants[-1], *found.latest, context)]
    for grant, steps in zip(grants, [*found.steps[:-1], last], strict=True):
        yield grant._replace(steps=steps)


def _prorated_after(
    before: _ProratedSoFar,
    grants: Sequence[PlanGrant],
    phases: Timeline,
    since_ns: int,
    context: ProrationContext,
) -> _ProratedSoFar:
    """Return the prorated steps after some more phases, which start before the last grant expires."""
    every, (_, _, agreed, active, _, latest) = grants[0].steps[0].included.every, before
    steps = [*before.steps[:-1], *([*one] for one in before.steps[-1:])]
    defaults, default_at, number = [*before.defaults], context.default_at, max(len(steps) - 1, 0)

    def noted_default_at(time_ns: int) -> Included | None:
        defaults.append((time_ns, default_at(time_ns)))
        return defaults[-1][1]

    context = context._replace(default_at=noted_default_at)
    for phase in phases:
        while grants[number].expires_ns <= phase.start_ns:
            number += 1
        grant, paid, amounts = grants[number], phase.paid, None
        gets = None if paid is None else phase_allowance(paid, context.plans, context.uid)
        is_active = paid is None or paid is phase
        if paid is None or gets is None or gets.every != every:
            agreed = agreed and agreed._replace(ended_ns=agreed.ended_ns or phase.start_ns)
            active = None if is_active else active
        elif gets.amount == UNLIMITED:
            active = None if is_active else active
        else:
            had = active if is_active and not plan_prorates(paid, context.plans) else agreed
            if paid.proration and paid.proration.paused_ns:
                had = active and active._replace(ended_ns=paid.proration.paused_ns)
            agreed = _after_change(had, paid, gets, grant, context)._replace(anchor_ns=paid.anchor_ns)
            if is_active:
                active, amounts = agreed, agreed if phase.start_ns >= since_ns else None
        if (step := grant.step_at(phase.start_ns)).start_ns == phase.start_ns:
            if latest is not None:
                steps[-1] += _prorated_steps(grants[len(steps) - 1], *latest, context)
            if len(steps) == number:
                steps.append([])
            latest = step, amounts
    return _ProratedSoFar(before.inputs, tuple(defaults), agreed, active, steps, latest)


def _after_change(
    had: _Amounts | None, phase: Phase, gets: Included, grant: PlanGrant, context: ProrationContext
) -> _Amounts:
    """Return the amounts of a limited allowance once a paid phase has started."""
    now_ns, paid = phase.start_ns, _paid_time(phase, gets.every, grant, context)
    if gets.prorated is not None:
        return _Amounts(gets.amount, now_ns, gets.prorated)
    resets_with_term = _resets_with_term(phase, gets.every)
    if paid is None:
        if had and not had.ended_ns and had.whole == gets.amount and (resets_with_term or not phase.restarts):
            return had
        return _Amounts(gets.amount, now_ns, gets.amount)

    window = context.window_at(grant, now_ns)
    if resets_with_term and (phase.restarts or window.start_ns == now_ns):
        had = _Amounts(0, now_ns, 0)
    elif had is None or had.ended_ns:
        had = _before_start(had, phase, grant, window, paid, context)

    def amount_of(former: _Amounts, one: Period) -> Fraction | int:
        more = _rounded(_part_of(gets.amount - former.whole, gets.every, one, paid, now_ns), phase, context)
        return min(max(former.at(one, max(now_ns, one.start_ns)) + more, 0), limits.VALUE_MAX)

    if resets_with_term:
        return _Amounts(gets.amount, now_ns, amount_of(had, window))
    last = context.window_at(grant, paid.end_ns - 1)
    return _Amounts(gets.amount, now_ns, amount_of(had, window), paid.end_ns, amount_of(had, last))


def _resets_with_term(phase: Phase, every: Every | None) -> bool:
    return every == "month" or (every == "year" and phase.term == "year")


def _paid_time(
    phase: Phase, every: Every | None, grant: PlanGrant, context: ProrationContext
) -> PaidTime | None:
    """Return the time by which a phase prorates an allowance; None if the allowance isn't prorated."""
    if (proration := phase.proration) is None:
        return None
    paid = proration.month if "month" in {every, phase.term} else proration.year
    resets_with_term = _resets_with_term(phase, every)
    if not plan_prorates(phase, context.plans):
        return paid if resets_with_term else None
    if not paid or not context.is_metered or (paid.is_whole_from(phase.start_ns) and not resets_with_term):
        return None
    # Nobody pays for the time after the end of a contract.
    return PaidTime(min(paid.end_ns, grant.fixed_term.end_ns), paid.length_ns) if grant.fixed_term else paid


def _before_start(
    ended: _Amounts | None,
    phase: Phase,
    grant: PlanGrant,
    window: Period,
    paid: PaidTime,
    context: ProrationContext,
) -> _Amounts:
    """Return the amounts from which a new allowance is prorated: those whose usage it inherits.

    That is the default allowance, and what was paid of an allowance that has `ended` in the same window.
    """
    every, whole = grant.steps[0].included.every, 0
    is_resumed = phase.proration is not None and phase.proration.paused_ns > 0
    if replaces_default(grant.every) and not phase.anchor_ns and not is_resumed:
        default = context.default_at(phase.start_ns)
        whole = default.amount if default and default.every == every and default.amount != UNLIMITED else 0
    first: Fraction | int = whole
    if ended and (is_resumed or ended.anchor_ns == phase.anchor_ns) and window.start_ns < ended.ended_ns:
        first = ended.at(window, ended.ended_ns - 1)
        first += _rounded(_part_of(whole - ended.whole, every, window, paid, ended.ended_ns), phase, context)
    return _Amounts(whole, phase.start_ns, max(first, 0))


def _rounded(part: Fraction, phase: Phase, context: ProrationContext) -> Fraction | int:
    return part if phase.start_ns >= context.exact_from_ns else floor(part)


def _part_of(difference: int, every: Every | None, window: Period, paid: PaidTime, time_ns: int) -> Fraction:
    """Return the part of a difference between two allowances that a change at `time_ns` adds to a window."""
    if every != "day":
        return paid.part_of(difference, time_ns)
    of_day = PaidTime(min(window.end_ns, paid.end_ns), window.end_ns - window.start_ns)
    return of_day.part_of(difference, max(time_ns, window.start_ns))


def _prorated_steps(
    grant: PlanGrant, step: PlanStep, amounts: _Amounts | None, context: ProrationContext
) -> Iterator[PlanStep]:
    """Yield a step with its amount, and a further step where a term's end changes the amount."""
    if amounts is None or {amounts.first, amounts.last} <= {amounts.whole, None}:
        yield step if amounts is None else step._replace(first_amount=None)
        return
    instants, end_ns = {step.start_ns}, grant.next_step_ns(step.start_ns) or grant.expires_ns
    if amounts.until_ns < TIME_END_NS:
        instants |= {context.window_at(grant, amounts.until_ns - 1).start_ns, amounts.until_ns}
    for time_ns in sorted(one for one in instants if step.start_ns <= one < end_ns):
        amount = floor(amounts.at(context.window_at(grant, time_ns), time_ns))
        yield step._replace(start_ns=time_ns, first_amount=None if amount == amounts.whole else amount)


# ---------------------------------------------------------------- trials


def _trial_allowances(
    timeline: Timeline, starts_ns: int, context: ProrationContext
) -> Iterator[tuple[int, Included | None]]:
    """Yield the start of each phase of a trial, with the allowance that the trial was given for free."""
    given = had = None
    for phase in timeline:
        trial = next((one for one in phase.subscriptions() if one.trial_starts_ns == starts_ns), None)
        if trial is None:
            return
        gets = phase_allowance(trial, context.plans, context.uid)
        if trial.proration is None and (gets and (gets.every, gets.amount)) != (
            had and (had.every, had.amount)
        ):
            given = gets
        elif (
            gets
            and not (given or had)
            and context.plans[trial.plan, trial.version].record.plan.kind == "base"
        ):
            given = context.default_at(phase.start_ns) or gets._replace(amount=0)
        had = gets
        yield phase.start_ns, given


def _at_most(included: Included, given: Included | None) -> Included:
    """Return an allowance that gives no more than `given`, neither in one window nor over time."""
    if given is None:
        return included._replace(amount=0)
    if given.amount == UNLIMITED:
        return included
    most = min(
        given.amount, given.amount * RESETS_PER_CENTURY[given.every] // RESETS_PER_CENTURY[included.every]
    )
    return included._replace(amount=most if included.amount == UNLIMITED else min(included.amount, most))
