"""Describes an account's subscriptions at an instant. Pure."""

from __future__ import annotations

from msgspec.structs import replace

from tallymark_protocol.messages import ScheduledChange, SubscriptionInfo, SubscriptionState
from tallymark_protocol.periods.zones import UTC
from tallymark_store.ledger.rules.phases import (
    NO_PLAN,
    Phase,
    Timeline,
    phase_at,
    phase_settings,
    phases_from,
    plan_started_ns,
)
from tallymark_store.ledger.rules.terms import Calendar, term_end
from tallymark_store.partition.partition import Partition


def subscriptions_of(partition: Partition, account: int, now_ns: int) -> list[SubscriptionInfo]:
    """Return an account's current, scheduled and paused subscriptions, without the default plan.

    Base plans come first.
    """
    found = [
        describe_subscription(partition, account, one, now_ns)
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


def describe_subscription(
    partition: Partition, account: int, timeline: Timeline, now_ns: int
) -> SubscriptionInfo | None:
    """Return a timeline's current subscription. If there is none, return the next one, or else the last."""
    coming = phases_from(timeline, now_ns)
    outer = next((one for one in (*coming, *reversed(timeline)) if one.subscriptions()), None)
    if outer is None:
        return None
    phase, ledger = outer.subscriptions()[0], partition.judged.ledger
    later = phases_from(timeline, outer.start_ns)[1:]
    state = _subscription_state(outer, later, now_ns)
    calendar = Calendar(ledger.billings.months_of(account), UTC)
    overrides = {ledger.feature_index_of(uid): one for uid, one in phase.overrides.items()}
    return SubscriptionInfo(
        account,
        partition.judged.names.name_of(account) or "",
        phase.plan,
        phase.version,
        ledger.subscriptions.plans[phase.plan, phase.version].record.plan.kind,
        state,
        plan_started_ns(timeline, phase),
        phase.quantity,
        {
            ledger.features[feature_index].feature.code: one
            for feature_index, one in overrides.items()
            if not ledger.features[feature_index].deleted
        },
        phase.trial_ends_ns,
        next((one.start_ns for one in later if (one.subscriptions() or [NO_PLAN])[0].plan != phase.plan), 0),
        phase.source,
        next(
            (
                ScheduledChange(one.start_ns, one.plan, one.version, one.quantity)
                for one in later
                if _visible_fields(one) != _visible_fields(outer)
            ),
            None,
        ),
        phase.anchor_ns,
        phase.term,
        term_end(timeline, calendar, now_ns) if state in {"active", "trial", "paused"} else 0,
    )


def _subscription_state(phase: Phase, later: Timeline, now_ns: int) -> SubscriptionState:
    if now_ns < phase.start_ns:
        return "scheduled"
    if later and later[0].start_ns <= now_ns:
        return "ended"
    return "paused" if phase.is_pause else "trial" if phase.trial_ends_ns else "active"


def _visible_fields(phase: Phase) -> tuple[object, ...]:
    """Return the fields of a phase that callers see, without the paid subscription that a trial suspends."""
    return phase.is_pause, phase_settings(replace((phase.subscriptions() or [NO_PLAN])[0], suspended=None))
