"""Derives an account's grants of a feature from its subscriptions (ADR 37). Pure.

A **plan grant** lasts as long as the plans of one group include the feature without a gap, and with the same window length. A
change of plan within that time is a **step** of the grant's terms, so the usage and the rollover stay.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping
from operator import itemgetter
from typing import Final, NamedTuple

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import EVERY, EVERY_ADD_ON, EVERY_PLAN, UNLIMITED, overage_max_of
from tallymark_protocol.model import Every, Rollover
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.ledger.records import Carried, Phase
from tallymark_store.ledger.rules.rollover import after_month, after_unused_months, total
from tallymark_store.ledger.subscriptions import PlanVersion, Timeline, Timelines

Plans = Mapping[tuple[str, int], PlanVersion]

_start_of: Final = itemgetter(0)
_CODES: Final = {every: EVERY_PLAN + code for code, every in enumerate((None, *EVERY))}


class Included(NamedTuple):
    """What a phase includes of a feature, for its quantity."""

    every: Every | None
    amount: int  # UNLIMITED
    overage_max: int
    rollover: Rollover | None
    prorated: int | None  # the amount of the window in which the phase starts


def included_by(phase: Phase, plans: Plans, uid: int) -> Included | None:
    """Return what a phase includes of the feature with a uid; None if it lacks the feature."""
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
        phase.prorated.get(uid),
    )


def features_of(phase: Phase, plans: Plans) -> set[int]:
    """Return the uids of the features that a phase includes."""
    return {*plans[phase.plan, phase.version].allowances, *phase.overrides} if phase.plan else set()


class PlanGrant(NamedTuple):
    """A grant that follows from a subscription."""

    key: int  # stands for the offset of a grant's event; below that of the default allowance
    group: str
    every: int  # as in GRANT
    starts_ns: int
    expires_ns: int
    earlier: list[Period]  # the terms of the group's earlier grants with the same window length
    steps: list[tuple[int, Phase, Included]]  # each from an instant on

    def step_at(self, time_ns: int) -> tuple[int, Phase, Included]:
        """Return the step that holds at an instant; the first one before the grant starts."""
        return self.steps[bisect_right(self.steps, time_ns, 1, key=_start_of) - 1]

    def turns_after(self, time_ns: int) -> int:
        """Return when the next step starts; 0 if there is none."""
        following = bisect_right(self.steps, time_ns, 1, key=_start_of)
        return self.steps[following][0] if following < len(self.steps) else 0

    @property
    def rolls_over(self) -> bool:
        """Whether some step has a rollover."""
        return any(included.rollover is not None for _, _, included in self.steps)

    def amount_at(self, time_ns: int, window_start_ns: int, carried: Carried) -> int:
        """Return the amount of a window at one of its instants, with what was carried into the window."""
        start_ns, _, included = self.step_at(time_ns)
        if included.amount == UNLIMITED:
            return UNLIMITED
        own = included.prorated if window_start_ns <= start_ns else None
        amount: int = (included.amount if own is None else own) + total(carried)
        return min(amount, limits.VALUE_MAX)

    def carried_from(self, window: Period, carried: Carried, used: int, *, is_whole_month: bool) -> Carried:
        """Return what a window leaves to the next one, by the terms of its last instant."""
        own = self.amount_at(window.end_ns - 1, window.start_ns, ())
        rollover = self.step_at(window.end_ns - 1)[2].rollover
        return after_month(carried, rollover, own=own, used=used, is_whole_month=is_whole_month)

    def carried_through(self, first: Period, count: int, carried: Carried) -> Carried:
        """Return what some unused whole months of one step leave."""
        own = self.amount_at(first.end_ns - 1, first.start_ns, ())
        return after_unused_months(carried, self.step_at(first.start_ns)[2].rollover, own=own, count=count)


def grants_of_group(group: str, timeline: Timeline, plans: Plans, uid: int) -> list[PlanGrant]:
    """Return the grants of the feature with a uid that follow from one timeline."""
    found: list[PlanGrant] = []
    last: Included | None = None
    for phase in timeline:
        included = included_by(phase, plans, uid)
        if last is not None and included is not None and included.every == last.every:
            if included != last or included.prorated is not None:
                found[-1].steps.append((phase.start_ns, phase, included))
        else:
            if last is not None:
                found[-1] = found[-1]._replace(expires_ns=phase.start_ns)
            if included is not None:
                is_add_on = plans[phase.plan, phase.version].record.plan.kind == "add_on"
                every, steps = (
                    _CODES[included.every] + EVERY_ADD_ON * is_add_on,
                    [(phase.start_ns, phase, included)],
                )
                earlier = [Period(one.starts_ns, one.expires_ns) for one in found if one.every == every]
                found.append(
                    PlanGrant(-2 - phase.number, group, every, phase.start_ns, TIME_END_NS, earlier, steps)
                )
        last = included
    return found


def grants_of(timelines: Timelines, plans: Plans, uid: int) -> dict[int, PlanGrant]:
    """Return by key an account's plan grants of the feature with a uid."""
    return {
        grant.key: grant
        for group, timeline in timelines.items()
        for grant in grants_of_group(group, timeline, plans, uid)
    }
