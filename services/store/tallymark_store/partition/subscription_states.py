"""Describes an account's subscriptions at an instant. Pure."""

from __future__ import annotations

from tallymark_protocol.messages import ScheduledChange, SubscriptionInfo, SubscriptionState
from tallymark_store.ledger.records import Phase
from tallymark_store.ledger.subscription_changes import started_ns
from tallymark_store.ledger.subscriptions import (
    Timeline,
    phase_at,
    phases_from,
)
from tallymark_store.partition.partition import Partition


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
