"""The order in which usage draws on grants: what expires first is used first, counting rollover. Pure.

1. The amount of a grant's window is split into **tranches** that expire at different times. Most grants have
   one tranche, which expires with the window. Units that a plan would roll over expire later (`tranches_of`).
2. A grant's usage so far has used up its earliest tranches (`_unused_tranches`).
3. Usage draws on the remaining tranches of all grants by their expiry, then by the grants' priority, and
   then by their `Rank` (`split_cost`).

The core draws the events of the running interval in the same order (`drawing.c`), from the tranches that are
computed here.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from tallymark_protocol.definitions.features import EVERY_ADD_ON, UNLIMITED
from tallymark_protocol.periods.anchors import Anchor
from tallymark_protocol.periods.boundaries import DAY_NS, Period
from tallymark_protocol.periods.zones import TIME_END_NS, ZoneTable
from tallymark_store.ledger.rules.bookmarks import span_of
from tallymark_store.ledger.rules.phases import Phase, Timeline, count_before
from tallymark_store.ledger.rules.plan_grants import PlanGrant, Plans
from tallymark_store.ledger.rules.rollover import FOREVER, Carried, total, unexpired_rollover

_YEARLY_WINDOW_NS: Final = 2 * 366 * DAY_NS  # a new anchor can lengthen a year by another year


class Tranche(NamedTuple):
    """Units of a window's amount that expire together."""

    expires_ns: int
    amount: int  # may be UNLIMITED


class Rank(NamedTuple):
    """Breaks ties between tranches of equal expiry and priority. The lowest rank is drawn on first.

    Credits have one tranche, which expires at `end_ns`, so their ranks alone give their order.
    """

    end_ns: int  # the end of the window, or the grant's expiry if that is earlier
    priority: int  # as in the core's `tm_grant`
    seniority: int  # the grant's start; 0 for the default allowance; for a plan grant, see `plan_seniorities`
    offset: int  # the offset of the event that created the grant


class DrawCandidate(NamedTuple):
    """A grant on which usage can draw: its rank, and the tranches and usage of its window."""

    rank: Rank
    tranches: Sequence[Tranche]  # sorted by expiry
    used: int


def tranches_of(
    plan: PlanGrant, window: Period, carried: Carried, time_ns: int, zone: ZoneTable
) -> list[Tranche]:
    """Return the tranches of a plan grant's window, under the step that applies at `time_ns`.

    Units above `Rollover.max` expire with the window. The grant's end affects only its last window, so a
    cancellation never changes the draw order of past windows. A trial or a pause doesn't change it at all.
    """
    amount = plan.amount_at(time_ns, window.start_ns, carried)
    if amount == UNLIMITED or plan.lost_ns <= window.end_ns or not plan.rolls_over:
        return [Tranche(min(window.end_ns, plan.lost_ns), amount)]
    own = plan.amount_at(time_ns, window.start_ns, ())
    later = unexpired_rollover(
        carried, plan.step_at(time_ns).included.rollover, own=own, months=plan.window_months
    )
    end = Anchor.at(window.end_ns, zone)
    return [
        Tranche(window.end_ns, amount - total(later)),
        *(
            Tranche(
                TIME_END_NS if months == FOREVER else min(end.start_in(end.month + months), TIME_END_NS),
                units,
            )
            for months, units in later
        ),
    ]


def reordered_since_ns(timeline: Timeline, plans: Plans, change_ns: int) -> int:
    """Return since when a change of a subscription may reorder the draws on its yearly allowances.

    A cancellation in December makes the whole year the last window, so May's usage may draw on the plan in
    place of credits. Return TIME_END_NS if the subscription had no yearly allowance.
    """

    def is_yearly(phase: Phase) -> bool:
        allowances = plans[phase.plan, phase.version].allowances | phase.overrides if phase.plan else {}
        return any(one.every == "year" for one in allowances.values())

    since_ns, yearly = change_ns - _YEARLY_WINDOW_NS, span_of(timeline, reordered_since_ns, is_yearly)
    for at in range(max(count_before(timeline, since_ns + 1) - 1, yearly.start), yearly.stop):
        if is_yearly(timeline[at]):
            return max(timeline[at].start_ns, since_ns)
    return TIME_END_NS


def plan_seniorities(plans: Iterable[PlanGrant]) -> dict[int, int]:
    """Return the `Rank.seniority` of each plan grant, by key.

    The default allowance comes first, then base plans, then add-ons, then other grants. Plans of one kind are
    ordered by the names of their groups, and not by when the account subscribed.
    """
    groups = {plan.key: (bool(plan.every & EVERY_ADD_ON), plan.group) for plan in plans}
    numbers = {group: number for number, group in enumerate(sorted(set(groups.values())), 1)}
    return {key: numbers[group] for key, group in groups.items()}


def split_cost(cost: int, candidates: Sequence[DrawCandidate]) -> list[int]:
    """Return how much of a cost each candidate covers."""
    tranches = [
        (tranche.expires_ns, candidate.rank.priority, candidate.rank, position, tranche.amount)
        for position, candidate in enumerate(candidates)
        for tranche in _unused_tranches(candidate)
    ]
    portions = [0] * len(candidates)
    for _, _, _, position, amount in sorted(tranches):
        portion = cost if amount == UNLIMITED else min(cost, amount)
        portions[position] += portion
        cost -= portion
    return portions


def _unused_tranches(candidate: DrawCandidate) -> Iterator[Tranche]:
    """Yield a grant's tranches, less the usage so far."""
    used = candidate.used
    for tranche in candidate.tranches:
        if tranche.amount == UNLIMITED:
            yield tranche
        elif tranche.amount > used:
            yield Tranche(tranche.expires_ns, tranche.amount - used)
        used = max(used - tranche.amount, 0)
