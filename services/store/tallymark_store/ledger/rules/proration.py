"""Prorates the allowances of the window in which a subscription changes. Pure.

The window keeps its former amount, and gets the difference to the new allowance in proportion to the time
left, rounded down.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import UNLIMITED
from tallymark_protocol.periods.boundaries import DAY_NS, Period
from tallymark_store.ledger.rules.phases import NO_PLAN, Phase, Timeline, Timelines, phases_from
from tallymark_store.ledger.rules.plan_grants import Included, Plans, features_of, phase_allowance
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
    previous, found = _last_paid_phase(earlier), {}
    for uid in sorted(features_of(phase, plans)) if prorates or previous.prorated else ():
        had, gets = (phase_allowance(one, plans, uid) for one in (previous, phase))
        assert gets is not None, "the phase has the feature"
        length = MONTH if gets.every == "month" else YEAR if gets.every == "year" and phase.years_ns else 0
        if not length or gets.amount == UNLIMITED:
            continue
        window = periods[length].at(phase.start_ns)
        # A later restart must not reduce an amount that was paid for, so prorate over the uncut window.
        if periods[length].is_cut_short(window.end_ns):
            window = Period(window.start_ns, periods[length].uncut_period_at(phase.start_ns).end_ns)
        if window.start_ns == phase.start_ns or phase.restarts:
            had = None
        elif had is None and not phase.anchor_ns and replaces_default(phase, plans, uid):
            follows_trial = bool(earlier) and replaces_default(earlier[-1], plans, uid)
            had = None if follows_trial else default_at(uid, phase.start_ns)
        former = had.amount if had is not None and had.every == gets.every and had.amount != UNLIMITED else 0
        base = had.prorated if had is not None and previous.start_ns >= window.start_ns else None
        if prorates:
            month = (
                periods[length].uncut_period_at(phase.start_ns)
                if _is_fraction_of_month(earlier, phase, window)
                else window
            )
            if window.start_ns < month.start_ns + DAY_NS and not phase.anchor_ns:
                month = window  # a first month that begins on the billing day is whole, whatever the hour
            length_ns = month.end_ns - month.start_ns
            more = (gets.amount - former) * min(window.end_ns - phase.start_ns, length_ns) // length_ns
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
            if phase.prorated and phase.is_derived and not phase.anchor_ns and phase.start_ns > time_ns:
                found.setdefault(group, phase.start_ns)
    return found


def _last_paid_phase(earlier: Timeline) -> Phase:
    """Return the last phase of the paid subscription, even if a trial or a pause has suspended it since."""
    for phase in reversed(earlier):
        if phase.paid is None or phase.paid is phase:
            return phase.paid or NO_PLAN
    return NO_PLAN


def _is_fraction_of_month(earlier: Timeline, phase: Phase, window: Period) -> bool:
    """Return whether a short window is prorated as a fraction of a whole month.

    A short window that began with a whole allowance is prorated over its own length.
    """
    first = phase
    for one in reversed(earlier):
        if one.paid is None or first.start_ns <= window.start_ns:
            break
        first = one if one.paid is one else first
    return first is phase or (first.start_ns >= window.start_ns and bool(first.prorated))
