"""Finds the subscription's month in which a plan's monthly caps, or budgets, count (ADR 47). Pure.

With `looks_ahead`, which holds from rules version 15 on, a month has the later end that a scheduled anchor
gives it. A month then gets longer only with a record, which can extend its counts. From that version on, a
month can also have `has_all_usage`.
"""

from __future__ import annotations

from typing import NamedTuple

from tallymark_protocol.periods.boundaries import Period
from tallymark_store.ledger.rules.bookmarks import span_of
from tallymark_store.ledger.rules.phases import (
    NO_PLAN,
    Timeline,
    Timelines,
    phase_at,
    phases_before,
    phases_from,
)
from tallymark_store.ledger.rules.plan_grants import Plans
from tallymark_store.ledger.rules.terms import (
    MONTH,
    Calendar,
    Periods,
    paid_subscription,
    window_with_remainder,
    with_phase_cycle,
)


class PlanMonth(NamedTuple):
    """A subscription's running month, where that differs from the account's billing month."""

    period: Period
    # Keeps this month's counts apart from those of other months that run at the same time. 0: the month
    # starts together with a billing month, and uses the same counts.
    key: int
    follows_trial: bool = False  # the month starts with a billing month, but a trial gives it its own key
    # The month begins with a billing month and has no trial, so the ledger's months add up to its usage.
    has_all_usage: bool = False


def plan_month(timeline: Timeline, calendar: Calendar, now_ns: int, *, looks_ahead: bool) -> PlanMonth | None:
    """Return the subscription's month at `now_ns`; None if caps can count in the billing month instead."""
    if not span_of(
        timeline, plan_month, lambda one: one.anchor_ns or one.trial_starts_ns or one.is_contract_end
    ):
        return None
    phases = phases_before(timeline, now_ns + 1)
    if (phase := phases[-1]).trial_starts_ns:
        trial = Period(phase.trial_starts_ns, phase.trial_ends_ns)
        month = window_with_remainder(
            Periods(calendar, MONTH, with_phase_cycle((), phase, MONTH)), now_ns, trial
        )
        return PlanMonth(month, -month.start_ns)
    month = paid_month(timeline, calendar, now_ns, looks_ahead=looks_ahead)
    has_trial = any(one.trial_starts_ns for one in phases_from(phases, month.start_ns))
    if month == calendar.month_at(now_ns) and not has_trial:
        return None
    if calendar.month_at(month.start_ns).start_ns != month.start_ns:
        return PlanMonth(month, month.start_ns)
    return PlanMonth(month, 0, has_all_usage=looks_ahead and not has_trial)


def cap_month(
    timeline: Timeline, calendar: Calendar, now_ns: int, v14_ns: int, *, looks_ahead: bool
) -> PlanMonth | None:
    """Return the month in which a plan's monthly caps count at `now_ns`; None for the billing month.

    The billing month's counts can have a trial's usage, so the first paid month after a trial doesn't use
    them. A subscription that was paid before the trial in the same month keeps them, because they have its
    earlier usage. So does a month that started by `v14_ns`, the start of rules version 14.
    """
    month = plan_month(timeline, calendar, now_ns, looks_ahead=looks_ahead)
    if month is None or month.key or (start_ns := month.period.start_ns) <= v14_ns:
        return month
    first = next((one for one in phases_from(timeline, start_ns) if one.plan or one.paid), NO_PLAN)
    return PlanMonth(month.period, start_ns, follows_trial=True) if first.trial_starts_ns else month


def replacing_month(
    replaced: PlanMonth | None, timeline: Timeline, calendar: Calendar, now_ns: int, *, looks_ahead: bool
) -> PlanMonth | None:
    """Do as `cap_month` for a cap that replaces another plan's cap, which counts in the month `replaced`.

    If both months start with the billing month, the cap keeps the replaced cap's counts.
    """
    month = plan_month(timeline, calendar, now_ns, looks_ahead=looks_ahead)
    if replaced is None or not replaced.follows_trial or (month and month.key):
        return month
    return replaced._replace(period=month.period if month else calendar.month_at(now_ns))


def budget_month(
    timelines: Timelines, plans: Plans, uid: int, calendar: Calendar, now_ns: int, *, looks_ahead: bool = True
) -> PlanMonth | None:
    """Return the month in which a feature's budgets count at `now_ns`; None for the billing month.

    A trial's overage is on no invoice, so the first paid month begins where the trial ends.
    """
    timeline = _invoiced_timeline(timelines, plans, uid, now_ns)
    if not timeline or (month := plan_month(timeline, calendar, now_ns, looks_ahead=looks_ahead)) is None:
        return None
    start_ns, end_ns = month.period.start_ns, month.period.end_ns
    if (phase := phase_at(timeline, now_ns) or NO_PLAN).trial_starts_ns:
        end_ns = min(end_ns, phase.trial_ends_ns)
    else:
        paid_ns = paid_subscription(timeline, now_ns).since_ns
        if (phase_at(timeline, paid_ns - 1) or NO_PLAN).trial_starts_ns:
            start_ns = max(start_ns, paid_ns)
    return month._replace(period=Period(start_ns, end_ns))


def _invoiced_timeline(timelines: Timelines, plans: Plans, uid: int, now_ns: int) -> Timeline:
    """Return the subscription with a soft limit that gets a feature's overage; empty if there is none.

    As on a bill, a paid subscription comes first, then a base plan, then the first group by name. A paused
    subscription comes last.
    """
    ranked = []
    for group, timeline in timelines.items():
        present = phase_at(timeline, now_ns) or NO_PLAN
        if (phase := present if present.plan else present.paid) is None:
            continue
        plan = plans[phase.plan, phase.version]
        allowance = phase.overrides.get(uid) or plan.allowances.get(uid)
        if allowance is not None and allowance.limit == "soft":
            is_add_on = plan.record.plan.kind == "add_on"
            ranked.append((present.is_pause, phase.trial_starts_ns > 0, is_add_on, group))
    return timelines[min(ranked)[-1]] if ranked else ()


def paid_month(timeline: Timeline, calendar: Calendar, now_ns: int, *, looks_ahead: bool = True) -> Period:
    """Return the paid month at `now_ns`, which also runs during a pause or a trial."""
    paid = paid_subscription(timeline, now_ns)
    months = paid.periods(calendar, MONTH)
    if looks_ahead and paid.months:
        ahead = months.copy()
        for phase in phases_from(timeline, now_ns)[1:]:
            if phase.paid is None or phase.start_ns > ahead.at(now_ns).end_ns:
                break
            for cycle in with_phase_cycle(ahead.cycles, phase.paid, MONTH)[len(ahead.cycles) :]:
                ahead.add(cycle)
        months = max(months, ahead, key=lambda one: one.at(now_ns).end_ns)
    end = next((phase for phase in phases_from(timeline, now_ns) if not phase.plan), None)
    if end is None or not end.is_contract_end:
        return months.at(now_ns)
    return window_with_remainder(months, now_ns, Period(paid.since_ns, end.start_ns))
