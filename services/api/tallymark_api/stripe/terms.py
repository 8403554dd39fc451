"""Derives from a customer's subscriptions at Stripe what its account should have, and what differs. Pure."""

from __future__ import annotations

import calendar
import datetime as dt
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import tallymark
from tallymark_api.stripe.objects import Price, Subscription, SubscriptionItem
from tallymark_api.stripe.records import Mismatch
from tallymark_protocol.definitions.plans import group_of
from tallymark_protocol.model import Plan

SOURCE: Final = "stripe"


class Terms(NamedTuple):
    """The terms of a subscription to one plan."""

    quantity: int
    trial_ends_at: dt.datetime | None
    ends_at: dt.datetime | None


class Cycle(NamedTuple):
    """Stripe's billing cycle."""

    day: int  # of the month, in UTC
    began_at: dt.datetime  # the start of the current period


class Target(NamedTuple):
    """What Stripe says that an account has."""

    plans: dict[str, Terms]
    cycle: Cycle | None  # None without a plan that is billed by the month or by the year
    # An unknown price may be the successor of a plan. If there is one, only these plans are known to have ended.
    ended: frozenset[str] | None
    mismatches: list[Mismatch]


class Changes(NamedTuple):
    """The writes that make an account equal to its target."""

    subscribe: dict[str, Terms]
    cancel: list[str]
    cycle: Cycle | None


def plan_of(price: Price, plans: Mapping[str, Plan]) -> Plan | None:
    """Return a price's plan, given the plans by their `stripe_prices`. The id takes precedence over the lookup key."""
    return plans.get(price.id) or plans.get(price.lookup_key or "")


def unknown_price(price: Price, kind: str) -> Mismatch:
    """Return the mismatch of a price that no plan of a kind names."""
    key = f" ({price.lookup_key:.200})" if price.lookup_key else ""
    return Mismatch(
        "unknown_price", f"no {kind} has the price {price.id}{key}: add it to a {kind}'s stripe_prices"
    )


def target_of(
    subscriptions: Sequence[Subscription], plans: Mapping[str, Plan], now_s: int, *, keeps_past_due: bool
) -> Target:
    """Return the target of a customer's account. Of several plans in one group, the newest subscription's holds."""
    live = {"active", "trialing", "past_due"} if keeps_past_due else {"active", "trialing"}
    chosen: dict[str, tuple[Plan, Terms]] = {}  # by group
    cycles: list[tuple[bool, str, Cycle]] = []
    ended: set[str] = set()
    unknown: list[Mismatch] = []
    conflicts: list[Mismatch] = []
    for subscription in sorted(subscriptions, key=lambda one: (one.created, one.id), reverse=True):
        ends_s = _end_of(subscription)
        is_live = subscription.status in live and (ends_s is None or ends_s > now_s)
        trial_s = subscription.trial_end if subscription.status == "trialing" else None
        times = _time_of(trial_s if trial_s and trial_s > now_s else None), _time_of(ends_s)
        for item in subscription.items.data:
            plan = plan_of(item.price, plans)
            if plan is None or plan.kind == "pack":
                if is_live and not item.price.is_metered:
                    unknown.append(unknown_price(item.price, "plan"))
                continue
            if not is_live or (item.quantity == 0 and not item.price.is_metered):
                ended.add(plan.code)
                continue
            first, terms = chosen.setdefault(group_of(plan), (plan, Terms(0, *times)))
            if (first.code, terms[1:]) != (plan.code, times):
                text = f"{subscription.id} has the plan {plan.code!r}, and {first.code!r} of the same group holds"
                conflicts.append(Mismatch("plan_conflict", f"{text}: cancel one of them at Stripe"))
                continue
            more = 0 if item.price.is_metered else item.quantity or 1
            chosen[group_of(plan)] = plan, terms._replace(quantity=terms.quantity + more)
            if item.price.recurring is not None and item.price.recurring.interval in {"month", "year"}:
                cycles.append((plan.kind != "base", group_of(plan), _cycle_of(subscription, item)))
    return Target(
        {plan.code: terms._replace(quantity=terms.quantity or 1) for plan, terms in chosen.values()},
        min(cycles, key=lambda one: one[:2])[2] if cycles else None,
        frozenset(ended) if unknown else None,
        unknown + conflicts,
    )


def changes_of(
    target: Target, ours: Sequence[tallymark.Subscription], billing: tallymark.Billing | None
) -> Changes:
    """Return what differs. Only subscriptions that came from Stripe are cancelled."""
    held = {one.plan: one for one in ours if one.source == SOURCE}
    is_same_day = target.cycle is not None and billing is not None and billing.next_day == target.cycle.day
    return Changes(
        {code: terms for code, terms in target.plans.items() if not _has(held.get(code), terms)},
        [
            code
            for code in held
            if code not in target.plans and (target.ended is None or code in target.ended)
        ],
        None if is_same_day else target.cycle,
    )


def _has(ours: tallymark.Subscription | None, terms: Terms) -> bool:
    if ours is None or ours.state == "scheduled":
        return False
    # Of the scheduled changes, the end of a trial and a migration keep the plan and its quantity.
    stays = ours.next is None or (ours.next.plan, ours.next.quantity) in {
        (None, None),
        (ours.plan, ours.quantity),
    }
    return stays and Terms(ours.quantity, ours.trial_ends_at, ours.ends_at) == terms


def _end_of(subscription: Subscription) -> int | None:
    if subscription.cancel_at is None and subscription.cancel_at_period_end:
        return min((item.current_period_end for item in subscription.items.data), default=None)
    return subscription.cancel_at


def _cycle_of(subscription: Subscription, item: SubscriptionItem) -> Cycle:
    """Return an item's cycle. A period that ends on a month's last day may stand for a later day, which the anchor has."""
    end, config = (
        dt.datetime.fromtimestamp(item.current_period_end, dt.UTC),
        subscription.billing_cycle_anchor_config,
    )
    anchor_day = dt.datetime.fromtimestamp(subscription.billing_cycle_anchor, dt.UTC).day
    day = config.day_of_month if config else anchor_day
    # A period that a cancellation cuts short says nothing about the cycle.
    if item.current_period_end != subscription.cancel_at:
        day = max(day, end.day) if end.day == calendar.monthrange(end.year, end.month)[1] else end.day
    return Cycle(day, dt.datetime.fromtimestamp(item.current_period_start, dt.UTC))


def _time_of(seconds: int | None) -> dt.datetime | None:
    return None if seconds is None else dt.datetime.fromtimestamp(seconds, dt.UTC)
