"""Decides how much of its month and its year a change of a subscription pays for. Pure.

The result is stored with the phase. `prorated_grants` turns it into amounts, where the windows are known.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain, takewhile

from tallymark_protocol.messages import FirstMonth
from tallymark_protocol.periods.anchors import REMAINDER_NS
from tallymark_protocol.periods.boundaries import DAY_NS, Period
from tallymark_store.ledger.rules.phases import NO_PLAN, PaidTime, Phase, Proration, Timeline, count_before
from tallymark_store.ledger.rules.plan_grants import Plans, plan_prorates
from tallymark_store.ledger.rules.terms import MONTH, YEAR, Periods, paid_subscription


def proration_of(
    earlier: Timeline,
    phase: Phase,
    periods: Mapping[int, Periods],
    plans: Plans,
    first_month: FirstMonth | None,
    *,
    is_suspended: bool,
) -> Proration | None:
    """Return the proration of a paid phase, if any. A `first_month` of None leaves the choice to the plan."""
    by_plan = plan_prorates(phase, plans)
    if first_month == "prorated" and (by_plan or not is_suspended):
        year = paid_time_of(earlier, phase, periods[YEAR], YEAR) if phase.years_ns else None
        pause = takewhile(lambda one: one.is_pause and one.paid, reversed(earlier))
        paused_ns = min((one.start_ns for one in pause), default=0) if by_plan and not is_suspended else 0
        return Proration(paid_time_of(earlier, phase, periods[MONTH], MONTH), year, paused_ns)
    if first_month is None and by_plan:
        month = _rest_of_period(earlier, phase, periods[MONTH], MONTH)
        year = _rest_of_period(earlier, phase, periods[YEAR], YEAR) if phase.years_ns else None
        if month or year:
            return Proration(month, year)
    # A restart ends the prorations of the former term. Other changes continue the amounts that rules version
    # 13 has stored. In both cases `prorated_grants` has to look at the phase.
    previous = last_paid_phase(earlier)
    is_restart = by_plan and phase.restarts and bool(previous.plan)
    return Proration() if is_restart or previous.legacy_amounts else None


def _rest_of_period(earlier: Timeline, phase: Phase, periods: Periods, length: int) -> PaidTime | None:
    """Return the time that a change pays for; None if it begins a new term, which has the whole allowance."""
    previous = earlier[-1] if earlier else NO_PLAN
    paid = paid_time_of(earlier, phase, periods, length)
    age_ns = phase.start_ns - periods.at(phase.start_ns).start_ns
    if phase.restarts or paid.is_whole_from(phase.start_ns):
        return None
    if previous.paid is None and previous.subscriptions():  # the first payment after a trial
        return None
    if previous.paid is not None and (length == MONTH or not age_ns):
        return paid if age_ns else None
    # An application subscribes a moment after the payment, which is the anchor.
    last = next((one.paid for one in reversed(earlier) if one.paid), NO_PLAN)
    had_ns, anchor_ns = (one.anchor_ns if length == MONTH else one.years_ns for one in (last, phase))
    return None if anchor_ns not in {0, had_ns} and age_ns < REMAINDER_NS else paid


def paid_time_of(earlier: Timeline, phase: Phase, periods: Periods, length: int) -> PaidTime:
    """Return the rest of the month or the year in which a paid phase starts."""
    running, uncut = periods.at(phase.start_ns), periods.uncut_period_at(phase.start_ns)
    # A later restart must not reduce an amount that was paid for, so prorate over the uncut period.
    if periods.is_cut_short(running.end_ns):
        running = Period(running.start_ns, uncut.end_ns)
    whole = uncut if _is_fraction(earlier, phase, running, length) else running
    if running.start_ns < whole.start_ns + DAY_NS and not phase.anchor_ns:
        whole = running  # a first month that begins on the billing day is whole, whatever the hour
    return PaidTime(running.end_ns, whole.end_ns - whole.start_ns)


def last_paid_phase(earlier: Timeline) -> Phase:
    """Return the last phase of the paid subscription, even if a trial or a pause has suspended it since."""
    for phase in reversed(earlier):
        if phase.paid is None or phase.paid is phase:
            return phase.paid or NO_PLAN
    return NO_PLAN


def _is_fraction(earlier: Timeline, phase: Phase, period: Period, length: int) -> bool:
    """Return whether a short period is prorated as a fraction of a whole month or year.

    A short period that began with a whole allowance is prorated over its own length.
    """
    first, paid = phase, paid_subscription(earlier, phase.start_ns)
    if paid.months and period.start_ns < phase.start_ns:
        # Find the active phase with which the subscription entered the period, or else its first one in it.
        since = count_before(earlier, paid.since_ns)
        inside = max(count_before(earlier, period.start_ns + 1), since)
        indexes = chain(reversed(range(since, inside)), range(inside, len(earlier)))
        first = next((one for one in map(earlier.__getitem__, indexes) if one.paid is one), phase)
    proration = first.proration or Proration()
    was_prorated = first.legacy_amounts or (proration.month if length == MONTH else proration.year)
    return first is phase or (first.start_ns >= period.start_ns and bool(was_prorated))
