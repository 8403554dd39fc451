"""The prorated amounts that rules versions 12 and 13 store in a phase. Pure.

They are computed from the timeline alone, without knowing the windows or the account's other grants.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import floor

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import UNLIMITED
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.ledger.rules.phases import Phase, Timeline, Timelines, phases_from
from tallymark_store.ledger.rules.plan_grants import (
    Included,
    PlanGrant,
    Plans,
    PlanStep,
    features_of,
    phase_allowance,
)
from tallymark_store.ledger.rules.proration import last_paid_phase, paid_time_of
from tallymark_store.ledger.rules.terms import MONTH, YEAR, Periods

# Returns the default allowance for a feature's uid and an instant.
DefaultAt = Callable[[int, int], Included | None]


def prorated_amounts(
    earlier: Timeline,
    phase: Phase,
    periods: Mapping[int, Periods],
    plans: Plans,
    default_at: DefaultAt,
    *,
    prorates: bool,
) -> dict[int, int]:
    """Return, by feature uid, the prorated amount of the window in which a paid phase starts.

    Without `prorates`, only an allowance that the phase leaves unchanged is listed: it keeps its proration.
    """
    previous, found = last_paid_phase(earlier), {}
    for uid in sorted(features_of(phase, plans)) if prorates or previous.prorated else ():
        had, gets = (phase_allowance(one, plans, uid) for one in (previous, phase))
        assert gets is not None, "the phase has the feature"
        length = MONTH if gets.every == "month" else YEAR if gets.every == "year" and phase.years_ns else 0
        if not length or gets.amount == UNLIMITED:
            continue
        window = periods[length].at(phase.start_ns)
        if window.start_ns == phase.start_ns or phase.restarts:
            had = None
        elif had is None and not phase.anchor_ns and replaces_default(phase, plans, uid):
            follows_trial = bool(earlier) and replaces_default(earlier[-1], plans, uid)
            had = None if follows_trial else default_at(uid, phase.start_ns)
        former = had.amount if had is not None and had.every == gets.every and had.amount != UNLIMITED else 0
        base = had.prorated if had is not None and previous.start_ns >= window.start_ns else None
        if prorates:
            paid = paid_time_of(earlier, phase, periods[length], length)
            more = floor(paid.part_of(gets.amount - former, phase.start_ns))
            found[uid] = min(max((former if base is None else base) + more, 0), limits.VALUE_MAX)
        elif base is not None and gets.amount == former:
            found[uid] = base
    return found


def replaces_default(phase: Phase, plans: Plans, uid: int) -> bool:
    """Return whether a phase has a base plan that replaces a feature's default allowance."""
    return uid in features_of(phase, plans) and plans[phase.plan, phase.version].record.plan.kind == "base"


def dependent_proration_starts(timelines: Timelines, time_ns: int) -> dict[str, int]:
    """Return each plan group's first phase start after `time_ns` whose proration may depend on other groups.

    Such a phase may be prorated from the default allowance, which a plan of another group can replace.
    """
    found: dict[str, int] = {}
    for group, timeline in timelines.items() if len(timelines) > 1 else ():
        for phase in phases_from(timeline, time_ns):
            if phase.legacy_amounts and phase.is_derived and not phase.anchor_ns and phase.start_ns > time_ns:
                found.setdefault(group, phase.start_ns)
    return found


def with_stored_amounts(grant: PlanGrant, window_at: Callable[[PlanGrant, int], Period]) -> PlanGrant:
    """Return a grant whose steps have the amounts that their phases have stored.

    A short remainder may extend a window beyond the month for which an amount was stored. A step in that
    remainder keeps the amount of the step before it, unless the allowance changes.
    """
    steps: list[PlanStep] = []
    for step in grant.steps:
        amount = step.included.prorated
        if amount is None and grant.fixed_term and steps:
            is_same_window = window_at(grant, step.start_ns).start_ns <= steps[-1].start_ns
            if is_same_window and steps[-1].included.amount == step.included.amount:
                amount = steps[-1].first_amount
        steps.append(step if amount is None else step._replace(first_amount=amount))
    return grant._replace(steps=steps)
