"""Describes an account's subscriptions: at an instant for callers, and over a period for a bill. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from tallymark_protocol.definitions.features import DefaultPlan
from tallymark_protocol.messages import PlanLine, ScheduledChange, SubscriptionInfo, SubscriptionState
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.partition.ledger.subscriptions import (
    Timeline,
    Timelines,
    phase_at,
    phases_before,
    phases_from,
)
from tallymark_store.partition.ledger_changes import Phase
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.subscription_changes import started_ns


def subscriptions_of(partition: Partition, account: int, now_ns: int) -> list[SubscriptionInfo]:
    """Return an account's current and scheduled subscriptions, without the default plan. Base plans come first."""
    found = [
        subscription_in(partition, account, one, now_ns)
        for one in partition.judged.ledger.subscriptions.of(account).values()
    ]
    return sorted(
        (one for one in found if one is not None and one.state != "ended"),
        key=lambda one: (one.kind != "base", one.plan),
    )


def default_subscription(partition: Partition, account: int, now_ns: int) -> list[SubscriptionInfo]:
    """Return the default plan as a subscription, if it holds for an account."""
    defaults = partition.judged.ledger.versions.default_plans
    if not defaults or (plan := defaults[-1][1]) is None or partition.judged.erased.offset_of(account) >= 0:
        return []
    last = phase_at(partition.judged.ledger.subscriptions.of(account).get(plan.group, ()), now_ns) or Phase(
        0, 0
    )
    if last.plan:
        return []
    name, since_ns = partition.judged.names.name_of(account) or "", max(defaults[-1][0], last.start_ns)
    return [SubscriptionInfo(account, name, plan.code, plan.version, "base", "default", since_ns)]


def subscription_in(
    partition: Partition, account: int, timeline: Timeline, now_ns: int
) -> SubscriptionInfo | None:
    """Return the current subscription of a timeline; else the next one, or else the last one."""
    phase = next((one for one in (*phases_from(timeline, now_ns), *reversed(timeline)) if one.plan), None)
    if phase is None:
        return None
    later, ledger = phases_from(timeline, phase.start_ns)[1:], partition.judged.ledger
    state: SubscriptionState = (
        "scheduled" if now_ns < phase.start_ns else "trial" if phase.trial_ends_ns else "active"
    )
    places = {ledger.place_of(uid): one for uid, one in phase.overrides.items()}
    return SubscriptionInfo(
        account,
        partition.judged.names.name_of(account) or "",
        phase.plan,
        phase.version,
        ledger.subscriptions.plans[phase.plan, phase.version].record.plan.kind,
        "ended" if later and later[0].start_ns <= now_ns else state,
        started_ns(timeline, phase),
        phase.quantity,
        {
            ledger.features[place].feature.code: one
            for place, one in places.items()
            if not ledger.features[place].deleted
        },
        phase.trial_ends_ns,
        next((one.start_ns for one in later if one.plan != phase.plan), 0),
        phase.source,
        next((ScheduledChange(one.start_ns, one.plan, one.version, one.quantity) for one in later), None),
    )


def plan_lines(partition: Partition, account: int, bill: Period) -> list[PlanLine]:
    """Return the plans that an account has in a period, by their start."""
    timelines, defaults = (
        partition.judged.ledger.subscriptions.of(account),
        partition.judged.ledger.versions.default_plans,
    )
    found: list[PlanLine] = []
    for timeline in timelines.values():
        for phase, period in _periods(timeline, bill):
            line = PlanLine(
                phase.plan,
                phase.version,
                period.start_ns,
                period.end_ns,
                phase.quantity,
                bool(phase.trial_ends_ns),
            )
            _add(found, line)
    ends = [*(since_ns for since_ns, _ in defaults[1:]), TIME_END_NS]
    for (since_ns, plan), until_ns in zip(defaults, ends, strict=False):
        if plan is not None and since_ns < bill.end_ns and bill.start_ns < until_ns:
            _add_default(
                found, plan, timelines, Period(max(since_ns, bill.start_ns), min(until_ns, bill.end_ns))
            )
    return sorted((one for one in found if one.plan), key=lambda one: (one.start_ns, one.plan))


def _add_default(found: list[PlanLine], plan: DefaultPlan, timelines: Timelines, within: Period) -> None:
    for phase, period in _periods([Phase(0, -1), *timelines.get(plan.group, ())], within):
        if not phase.plan:
            _add(found, PlanLine(plan.code, plan.version, period.start_ns, period.end_ns, is_default=True))


def _periods(timeline: Timeline, within: Period) -> Iterator[tuple[Phase, Period]]:
    phases = phases_before(phases_from(timeline, within.start_ns), within.end_ns)
    for phase, end_ns in zip(phases, [*(one.start_ns for one in phases[1:]), within.end_ns], strict=False):
        yield phase, Period(max(phase.start_ns, within.start_ns), end_ns)


def _add(found: list[PlanLine], line: PlanLine) -> None:
    """Add a line, or lengthen the last one: a change of overrides or of the source makes no line."""
    if found and line == replace(found[-1], start_ns=found[-1].end_ns, end_ns=line.end_ns):
        line = replace(line, start_ns=found.pop().start_ns)
    found.append(line)
