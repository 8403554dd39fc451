"""The facts of a plain history for the model of `tests/sim/bills`, as if each call had come in time."""

from __future__ import annotations

import datetime as dt
from dataclasses import replace

from ..bills.calendars import FIRST, TICK, Anchor, Months
from ..bills.model import BASE, SECOND_PRODUCT, Facts, Grant, NewAmount, Usage
from ..bills.plan_steps import GROUPS, PLANS, Call
from ..bills.timelines import ADD_ON, Fact, Phase, Version, phase_at
from .histories import History, Refund


def add_history(facts: Facts, history: History, plans: dict[str, Version]) -> None:
    """Add a history to the facts of one account."""
    (account,) = facts.accounts
    for step in history.steps:
        if isinstance(step, Grant):
            facts.grants.append(replace(step, account=account))
        elif isinstance(step, Refund):
            position = facts.grants.index(replace(step.grant, account=account))
            facts.new_amounts.append(NewAmount(step.time, position, step.amount))
        elif isinstance(step, Usage):
            facts.events.append(replace(step, account=account))
        else:
            _add_call(facts, step, plans, history.zone)


def _add_call(facts: Facts, call: Call, plans: dict[str, Version], zone: str) -> None:
    (account,), time = facts.accounts, call.fact.made
    fact = replace(call.fact, announced=time, version=plans.get(call.fact.plan))
    if account not in facts.billing:
        anchor = fact.anchor or replace(Anchor.at(time, zone), clock=dt.time())
        facts.billing[account] = Months([(FIRST, anchor)])
    before = _phase(facts, GROUPS.get(fact.plan, BASE), time)
    for group in [GROUPS[fact.plan]] if fact.plan else PLANS:
        facts.subscriptions.setdefault((account, group), []).append(fact)
    if not fact.anchor or (group := GROUPS[fact.plan]) == ADD_ON:
        return
    months, after = facts.months(account), _phase(facts, group, time)
    billing, has_changed = months.anchors[-1][1], (before.paid, before.terms) != (after.paid, after.terms)
    if fact.first_month == "new":
        other = _phase(facts, BASE if group == SECOND_PRODUCT else SECOND_PRODUCT, time)
        if not (other.paid or other.trial):
            _move_billing(facts, fact, since=time)
    elif (
        (billing.day, billing.clock) == (fact.anchor.day, dt.time())
        and fact.anchor != billing
        and has_changed
    ):
        _move_billing(facts, fact, since=months.span(time)[1])


def _phase(facts: Facts, group: str, time: dt.datetime) -> Phase:
    return phase_at(facts.timelines(facts.accounts[0]).get(group, []), time)


def _move_billing(facts: Facts, cause: Fact, *, since: dt.datetime) -> None:
    """Let the account's months follow a fact's anchor. The other subscriptions keep their months."""
    (account,), time = facts.accounts, cause.made - TICK
    months = facts.months(account)
    months.anchors[:] = [one for one in months.anchors if one[0] < since]
    kept = Fact("anchor", time, time, anchor=months.anchors[-1][1], announced=time)
    for group in PLANS.keys() - {GROUPS[cause.plan]}:
        facts.subscriptions.setdefault((account, group), []).append(kept)
    months.anchors.append((since, cause.anchor))
