"""Derives the dated calls that give an account Stripe's history, and then Stripe's present state. Pure.

`replayed` depends on Stripe's events alone, so it gives the same calls after a crash or a restore.
`remaining` compares the account with Stripe's objects, and mends whatever no event explains.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

import tallymark
from tallymark_api.stripe.changes import Change
from tallymark_api.stripe.objects import Subscription
from tallymark_api.stripe.records import DAY_S, Replaced
from tallymark_api.stripe.terms import SOURCE, Cycle, Rules, Target, Terms, end_of, plan_of, target_of
from tallymark_protocol.model import Allowance, Plan
from tallymark_protocol.periods.anchors import REMAINDER_NS, Anchor
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.periods.zones import UTC

Action = Literal[
    "subscribe",
    "restart",
    "seats",
    "pause",
    "resume",
    "cancel",
    "schedule_end",
    "schedule_downgrade",
    "end_contract",
    "anchor",
    "give_back",
]


class Step(NamedTuple):
    """One call.

    "restart" subscribes with a new allowance, because a new period was paid for. "end_contract" schedules the
    end of a subscription without an anchor, so that its hours after the account's last midnight bring no
    allowance. "anchor" gives such a subscription Stripe's periods, so that its running allowance lasts until
    the renewal. "give_back" subscribes to what a plan from Stripe has replaced.
    """

    action: Action
    terms: Terms
    time_s: int | None  # None: now
    replaced: Replaced | None = None  # the subscription that returns with this call
    is_refill: bool = False  # whether the plan returns without the earlier usage of its period
    until_s: int | None = None  # the call is left out if it can't hold before this time

    @property
    def first_month(self) -> Literal["whole", "prorated"] | None:
        """The allowance that the call states. None leaves a change within a period to the plan."""
        if self.terms.is_prorated:
            return "prorated"
        item, is_trial = self.terms.item, self.terms.trial_end_s is not None
        return "whole" if item and self.time_s == item.current_period_start and not is_trial else None

    @property
    def is_reset(self) -> bool:
        """Whether a running subscription has got a new anchor."""
        one, item = self.terms.subscription, self.terms.item
        return bool(one and item and one.created < one.billing_cycle_anchor == item.current_period_start)


def replayed(
    subscriptions: Sequence[Subscription], changes: Sequence[Change], first: int, now_s: int, rules: Rules
) -> list[Step]:
    """Return the steps for an account's changes, from the index `first` on.

    Args:
        subscriptions: the account's subscriptions as they are now.
        changes: of these subscriptions, in order.
        first: the index of the first change that waits for its effect.
        now_s: the time.
        rules: how subscriptions are read.
    """
    steps: list[Step] = []
    held = _target_before(subscriptions, changes, first, rules).terms
    for change, target in moments(subscriptions, changes, first, now_s, rules):
        time_s = target.time_s
        for group, wanted in target.terms.items():
            had, count = held.get(group), len(steps)
            if _restarts(had, wanted, time_s) if had else _begins(wanted, change):
                steps += _restated(wanted, time_s, rules, "restart")
            elif had and (
                had.end_s not in {None, wanted.end_s} or _outdates_downgrade(had, wanted, time_s, rules)
            ):
                steps += _restated(wanted, time_s, rules)  # before the former end or downgrade takes effect
            elif had is None and _is_prorated_addition(wanted, time_s, rules):
                steps.append(Step("subscribe", wanted._replace(is_prorated=True), time_s))
            else:
                steps += _steps_between(had and _as_followed(had, time_s, rules), wanted, time_s, rules)
            if had and steps[count:] and _returns_refilled(had, wanted, time_s):
                steps[count] = steps[count]._replace(is_refill=True)
        left = {group: had for group, had in held.items() if group not in target.terms}
        steps += [Step("cancel", had, time_s) for had in left.values() if not target.keeps(had.plan)]
        held = {group: had for group, had in left.items() if target.keeps(had.plan)} | target.terms
    return steps


def missed_plans(
    subscriptions: Sequence[Subscription],
    changes: Sequence[Change],
    first: int,
    ours: Mapping[str, tallymark.Subscription],
    rules: Rules,
) -> list[str]:
    """Return the plans that Stripe had in another state than the account, before the change `first`.

    A pause whose event is gone shows only there, if the next event is the resumption.
    """
    found = []
    for group, had in _target_before(subscriptions, changes, first, rules).terms.items():
        one = ours.get(group)
        # The account may have followed a schedule ahead of its event.
        if one is None or one.source != SOURCE or (had.subscription and had.subscription.schedule):
            continue
        if (one.plan, one.quantity, one.state == "paused") != (had.plan, had.quantity, had.is_paused):
            found.append(had.plan)
    return found


def _states_before(
    subscriptions: Sequence[Subscription], changes: Sequence[Change], first: int
) -> dict[str, Subscription | None]:
    """Return by id the subscriptions as they were before the change with the index `first`."""
    states: dict[str, Subscription | None] = {one.id: one for one in subscriptions}
    states |= {one.after.id: one.before for one in reversed(changes)}
    return states | {one.after.id: one.after for one in changes[:first]}


def _target_before(
    subscriptions: Sequence[Subscription], changes: Sequence[Change], first: int, rules: Rules
) -> Target:
    states = [one for one in _states_before(subscriptions, changes, first).values() if one]
    return target_of(states, changes[first].time_s - 1, rules)


def moments(
    subscriptions: Sequence[Subscription], changes: Sequence[Change], first: int, now_s: int, rules: Rules
) -> Iterator[tuple[Change | None, Target]]:
    """Yield the target after each change, and at each scheduled end that has passed. See `replayed`."""
    states, later = _states_before(subscriptions, changes, first), changes[first:]
    for change, until_s in zip(later, [*(one.time_s for one in later[1:]), now_s + 1], strict=True):
        states[change.after.id] = change.after
        known = [one for one in states.values() if one]
        yield change, target_of(known, change.time_s, rules)
        for end_s in sorted({end_of(one) or 0 for one in known}):
            if change.time_s < end_s < until_s:
                yield None, target_of(known, end_s, rules)


def _as_followed(terms: Terms, time_s: int, rules: Rules) -> Terms:
    """Return earlier terms as the account has them at a later time."""
    if terms.trial_end_s is not None and terms.trial_end_s <= time_s:
        terms = terms._replace(trial_end_s=None)
    return terms._replace(cycle=None) if awaits_anchor(terms, rules) else terms


def awaits_anchor(terms: Terms, rules: Rules) -> bool:
    """Return whether the period began before the upgrade, so that no dated step may give an anchor."""
    return terms.item is not None and terms.item.current_period_start < rules.upgraded_s


def _begins(wanted: Terms, change: Change | None) -> bool:
    """Return whether terms begin with a new subscription.

    As a restart, it gives a returning customer its billing day.
    """
    if change is None or change.after is not wanted.subscription or not wanted.cycle or wanted.is_paused:
        return False
    return change.before is None or change.before.status == "incomplete"


def _is_prorated_addition(wanted: Terms, time_s: int, rules: Rules) -> bool:
    """Return whether a plan that prorates was added to a running period.

    In the period's first days, the account would otherwise take the anchor for that of a new payment.
    """
    if not wanted.item or not wanted.cycle or wanted.is_paused or wanted.trial_end_s:
        return False
    return plan_prorates(wanted, rules) and wanted.item.current_period_start < time_s


def _outdates_downgrade(had: Terms, wanted: Terms, time_s: int, rules: Rules) -> bool:
    """Return whether a release, a cancellation or a renewal overrules a downgrade that may be scheduled."""
    before, after = had.subscription, wanted.subscription
    if not before or not after or not before.schedule or not had.item or not wanted.item:
        return False
    if not plan_prorates(had, rules) or wanted.item.current_period_end <= time_s:
        return False
    is_renewal = had.item.current_period_start < wanted.item.current_period_start
    return is_renewal or (before.schedule, had.end_s) != (after.schedule, wanted.end_s)


def plan_prorates(terms: Terms, rules: Rules) -> bool:
    """Return whether terms from Stripe have a plan with `on_upgrade="prorated"`."""
    plan = None if terms.item is None else plan_of(terms.item.price, rules.plans)
    return plan is not None and plan.on_upgrade == "prorated"


def _restarts(had: Terms, wanted: Terms, time_s: int) -> bool:
    """Return whether a period that began within a day before `time_s` cuts the running period short.

    Stripe ends a period with a pause, but the account's months run on.
    """
    if not wanted.item or not wanted.cycle or wanted.cycle.is_like(had.cycle):
        return False
    if wanted.trial_end_s:  # the trial keeps its allowance, and the billing day moves with its end
        return True
    start_s = wanted.item.current_period_start
    if had.item and not had.is_paused:
        is_inside = had.item.current_period_start <= start_s < had.item.current_period_end
    else:
        is_inside = had.cycle is not None and not had.cycle.renews_at(start_s)
    return is_inside and time_s - start_s <= DAY_S


def _returns_refilled(had: Terms, wanted: Terms, time_s: int) -> bool:
    """Return whether a subscription returns in a period that a newer subscription has cut short.

    The newer subscription has restarted the allowance, and no call brings back the usage before a restart.
    """
    if not had.subscription or not wanted.subscription or not wanted.item or wanted.is_paused:
        return False
    if had.subscription.id == wanted.subscription.id or not had.cycle or had.cycle.is_like(wanted.cycle):
        return False
    start_s, end_s = wanted.item.current_period_start, wanted.item.current_period_end
    return wanted.cycle is not None and start_s < had.subscription.created <= time_s < end_s


def _moves(had: Terms, wanted: Terms, rules: Rules) -> bool:
    """Return whether a subscription is to get another anchor or term."""
    return not (wanted.cycle is None or wanted.cycle.is_like(had.cycle) or awaits_anchor(wanted, rules))


def _steps_between(had: Terms | None, wanted: Terms, time_s: int | None, rules: Rules) -> list[Step]:
    """Return the steps from some terms to others, apart from a scheduled end."""
    if had is None:
        return [] if wanted.is_paused else [Step("subscribe", wanted, time_s)]
    if _moves(had, wanted, rules) or (had.plan, had.trial_end_s) != (wanted.plan, wanted.trial_end_s):
        return _restated(wanted, time_s, rules)
    if wanted.is_prorated and had.is_paused and not wanted.is_paused:
        # `resume` prorates neither what has changed in the pause, nor a period that begins with its end. A
        # plan that prorates has counted the changes already.
        is_new_period = wanted.item is not None and time_s in {None, wanted.item.current_period_start}
        if is_new_period or not plan_prorates(wanted, rules):
            return _restated(wanted, time_s, rules)
    steps = [Step("seats", wanted, time_s)] if had.quantity != wanted.quantity else []
    if had.is_paused != wanted.is_paused:
        steps.append(Step("pause" if wanted.is_paused else "resume", wanted, time_s))
    return steps


def _restated(wanted: Terms, time_s: int | None, rules: Rules, action: Action = "subscribe") -> list[Step]:
    """Return the steps that state all terms again.

    `subscribe` withdraws what is scheduled, and ends a pause.
    """
    steps = [Step(action, wanted._replace(cycle=None) if awaits_anchor(wanted, rules) else wanted, time_s)]
    return [*steps, Step("pause", wanted, time_s)] if wanted.is_paused else steps


def remaining(
    target: Target,
    ours: Mapping[str, tallymark.Subscription],
    rules: Rules,
    *,
    uses_own_dates: bool = False,
) -> list[Step]:
    """Return the steps that give an account its target.

    Only subscriptions that came from Stripe are cancelled.

    Args:
        target: as of now.
        ours: the account's subscriptions, by group.
        rules: how subscriptions are read.
        uses_own_dates: whether to return only the steps for which Stripe's objects have a date, with that
            date.
    """
    steps: list[Step] = []
    for group, wanted in target.terms.items():
        one = ours.get(group)
        had = _terms_in(one) if one and one.source == SOURCE and one.state != "scheduled" else None
        if not uses_own_dates:
            steps += _mended_with_downgrade(one, had, wanted, rules)
            if one and had and _gets_anchor(one, wanted, target.time_s, rules):
                steps.append(Step("anchor", wanted, None))
        elif wanted.item and one is None and not wanted.is_paused:
            start_s = max(wanted.item.current_period_start, wanted.item.created)
            is_new = wanted.cycle and wanted.subscription and start_s <= wanted.subscription.created
            steps.append(Step("restart" if is_new else "subscribe", wanted, start_s))
        elif wanted.scheduled_s and had and (had.plan, had.quantity) != (wanted.plan, wanted.quantity):
            steps += _restated(wanted, wanted.scheduled_s, rules)
        elif wanted.item and had and _moves(had, wanted, rules):
            start_s = wanted.item.current_period_start
            steps += _restated(
                wanted, start_s, rules, "restart" if _restarts(had, wanted, start_s) else "subscribe"
            )
    # Cancellations come last: a plan that replaces another without a gap keeps the rollover.
    for group, one in ours.items():
        if one.source == SOURCE and group not in target.terms and not target.keeps(one.plan):
            time_s = target.ended.get(one.plan) if uses_own_dates else None
            if time_s is not None or not uses_own_dates:
                steps.append(Step("cancel", _terms_in(one), time_s))
    return steps


def _gets_anchor(ours: tallymark.Subscription, wanted: Terms, now_s: int, rules: Rules) -> bool:
    """Return whether a subscription from before the upgrade is to get Stripe's anchor before it renews.

    Otherwise its allowance would reset at midnight, hours before Stripe says which plan is paid for, if any.
    """
    if not wanted.cycle or not awaits_anchor(wanted, rules) or wanted.cycle.is_like(_terms_in(ours).cycle):
        return False
    if wanted.trial_end_s or wanted.end_s or wanted.is_paused:
        return False
    # An anchor that has just passed would refill a month that began on another day. A later comparison gives
    # the anchor then.
    month = Anchor.at(wanted.cycle.anchor_s * SECOND_NS, UTC).period_at(now_s * SECOND_NS)
    is_same_month = month.end_ns // SECOND_NS - (seconds_of(ours.term_ends_at) or 0) < DAY_S
    return is_same_month or month.start_ns + REMAINDER_NS <= now_s * SECOND_NS


def _mended_with_downgrade(
    ours: tallymark.Subscription | None, had: Terms | None, wanted: Terms, rules: Rules
) -> list[Step]:
    """Return the steps that give an account some terms from now on, and schedule their downgrade."""
    is_disturbed = ours is not None and _has_foreign_change(ours)
    if (gets := wanted.downgrade) is None:
        return _mended(had, wanted, rules, is_disturbed=is_disturbed)
    # The downgrade's call replaces whatever is scheduled for its time.
    change = ours.next if ours and ours.next and seconds_of(ours.next.at) == gets.scheduled_s else None
    if had and had.end_s == gets.scheduled_s:
        had = had._replace(end_s=None)
    steps = _mended(had, wanted, rules, is_disturbed=is_disturbed and change is None)
    if not steps and change and (change.plan, change.quantity) == (gets.plan, gets.quantity):
        return []
    return [*steps, Step("schedule_downgrade", gets, gets.scheduled_s)]


def _mended(had: Terms | None, wanted: Terms, rules: Rules, *, is_disturbed: bool) -> list[Step]:
    """Return the steps that give an account some terms from now on, including their scheduled end."""
    steps = _steps_between(had, wanted, None, rules)
    if had is None and not steps:
        return []
    end_s = had.end_s if had and not any(one.action == "subscribe" for one in steps) else None
    if had and (is_disturbed or end_s not in {None, wanted.end_s}):
        steps, end_s = _restated(wanted, None, rules), None
    if end_s == wanted.end_s:
        return steps
    if had and had.cycle is None and awaits_anchor(wanted, rules) and not wanted.trial_end_s:
        return steps + _restated(wanted, None, rules, "end_contract")
    return [*steps, Step("schedule_end", wanted, wanted.end_s)]


def _has_foreign_change(ours: tallymark.Subscription) -> bool:
    """Return whether another plan or quantity is scheduled. The end of a trial and a migration keep both."""
    return ours.next is not None and (ours.next.plan, ours.next.quantity) not in {
        (None, None),
        (ours.plan, ours.quantity),
    }


def _terms_in(ours: tallymark.Subscription) -> Terms:
    anchor_s = seconds_of(ours.anchor)
    return Terms(
        ours.plan,
        ours.quantity,
        ours.state == "paused",
        seconds_of(ours.trial_ends_at),
        seconds_of(ours.ends_at),
        None if anchor_s is None else Cycle(anchor_s, ours.term),
    )


def seconds_of(time: dt.datetime | None) -> int | None:
    """Return a time in seconds since the Unix epoch."""
    return None if time is None else int(time.timestamp())


def given_back(waiting: Sequence[Replaced], time_s: int, *, is_now: bool = False) -> list[Step]:
    """Return the steps that give back those replaced subscriptions that still hold at a time, or later."""
    steps = []
    for one in waiting:
        if one.end_s is None or time_s < one.end_s:
            when_s = one.start_s if one.start_s > time_s else None if is_now else time_s
            terms = Terms(one.plan, one.quantity)
            steps += [Step("give_back", terms, when_s, one), *[Step("pause", terms, when_s)] * one.is_paused]
    return steps


def takes_away(ours: Replaced, had: Plan, gets: Plan, quantity: int) -> bool:
    """Return whether a plan would cost a subscription its overrides, or a part of an allowance."""
    return bool(ours.overrides) or gives_less((gets, quantity), than=(had, ours.quantity))


def gives_less(one: tuple[Plan, int], *, than: tuple[Plan, int]) -> bool:
    """Return whether a plan with its seats lacks a part of an allowance of another."""
    (gets, quantity), (had, had_quantity) = one, than

    def size(allowance: Allowance | None, seats: int) -> float:
        if allowance is None or allowance.amount is None:
            return -1 if allowance is None else float("inf")
        per_year = {"day": 365, "month": 12}.get(allowance.every or "", 1)
        return allowance.amount * (seats if allowance.per_seat else 1) * per_year

    return any(
        size(gets.features.get(feature), quantity) < size(allowance, had_quantity)
        for feature, allowance in had.features.items()
    )
