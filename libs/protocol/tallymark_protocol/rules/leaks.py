"""Finds the definitions that let usage be served for nothing. Pure.

A **leak** is a setting that a definition omits, and whose default is generous. A definition that states the
generous value has chosen it, and has no leak.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Literal

import msgspec

from tallymark_protocol.definitions.features import overage_metric
from tallymark_protocol.model import Feature, Plan
from tallymark_protocol.rules.model_calls import KINDS, MODEL, PRICED_AS, draws_by_kind


class Leak(msgspec.Struct, frozen=True, kw_only=True):
    """A definition that lets usage be served for nothing."""

    kind: Literal["feature", "plan", "sender"]
    code: str  # The feature's or the plan's code, or the sender's id.
    feature: str | None = None  # For a setting of a plan's allowance, the allowance's feature.
    line: str  # The line of the definitions file that closes the leak.
    detail: str  # What is given away.
    # The command that closes the leak, if adding the line isn't enough.
    command: str | None = None

    @property
    def text(self) -> str:
        """The leak and how to close it, in one line."""
        where = f" inside its `features.{self.feature}`" if self.feature else ""
        cure = f"run `{self.command}`" if self.command else f"add `{self.line}`{where}"
        return f"{self.kind} {self.code}: {self.detail}; {cure}"


def definition_leaks(features: Collection[Feature], plans: Iterable[Plan]) -> Iterator[Leak]:
    """Yield the leaks of some features and plans."""
    for feature in features:
        if feature.draws and feature.carry_debt is None:
            detail = "usage beyond a hard limit is forgiven"
            yield Leak(kind="feature", code=feature.code, line="carry_debt = true", detail=detail)
        draws = draws_by_kind(feature)  # `tallymark rates` writes a draw for each of KINDS
        if draws.keys() >= set(KINDS) and any(draws[kind].dimensions == (PRICED_AS,) for kind in KINDS):
            yield Leak(
                kind="feature",
                code=feature.code,
                line=f'else_by = "{MODEL}"',
                detail=f"tokens without {PRICED_AS} cost the highest rate, and not their model's",
                command=f"tallymark rates --feature {feature.code}",
            )
    for plan in plans:
        yield from plan_leaks(plan, features)


def plan_leaks(plan: Plan, features: Iterable[Feature]) -> Iterator[Leak]:
    """Yield the leaks of a plan. A pack and the default plan have neither trials nor upgrades."""
    if plan.default or plan.kind == "pack":
        return
    switches = {one.code for one in features if not one.draws}
    limited = {
        code: one for code, one in plan.features.items() if code not in switches and one.amount is not None
    }
    for code, one in limited.items():
        if one.limit == "soft" and one.max_overage != 0 and one.trial_overage is None:
            detail = f"a trial may go over its allowance of {code}, and can't be billed"
            yield Leak(kind="plan", code=plan.code, feature=code, line="trial_overage = 0", detail=detail)
    if plan.on_upgrade is None and any(one.amount and one.every for one in limited.values()):
        detail = "an upgrade on a term's last day brings the whole allowance"
        yield Leak(kind="plan", code=plan.code, line='on_upgrade = "prorated"', detail=detail)


def version_leaks(earlier: Plan, current: Plan, features: Collection[Feature]) -> Iterator[Leak]:
    """Yield the leaks that a plan's current version has closed, and that an earlier version still has."""
    still_open = list(plan_leaks(current, features))
    for leak in plan_leaks(earlier, features):
        if leak not in still_open and not _is_chosen(leak, current):
            yield msgspec.structs.replace(
                leak,
                detail=f"in version {earlier.version}, which has subscribers, {leak.detail}",
                command=f"tallymark plans migrate {current.code}",
            )


def _is_chosen(leak: Leak, plan: Plan) -> bool:
    """Return whether a plan states the generous value of a leak's setting."""
    if leak.feature is None:
        return plan.on_upgrade == "whole"
    return leak.feature in plan.features and plan.features[leak.feature].trial_overage == "unlimited"


def missing_senders(
    features: Iterable[Feature], plans: Iterable[Plan], sent_metrics: Collection[str]
) -> Iterator[Leak]:
    """Yield a leak for each feature whose overage a plan at Stripe allows, but no sender reports."""
    sold = {
        code
        for plan in plans
        for code, one in plan.features.items()
        if plan.stripe_prices and one.limit == "soft" and one.amount is not None and one.max_overage != 0
    }
    for feature in features:
        code = overage_metric(feature.code)
        if feature.code in sold and {code, *(draw.metric for draw in feature.draws)}.isdisjoint(sent_metrics):
            yield Leak(
                kind="feature",
                code=feature.code,
                line=f'metric = "{code}"',
                detail="a plan at Stripe allows overage, and no sender reports it",
                command=f"tallymark senders create {code} --event-name METER --in-units --late next_invoice",
            )


def sender_leaks(name: str, *, kind: str, late: str | None) -> Iterator[Leak]:
    """Yield the leak of a sender, if it has one."""
    if kind == "stripe" and late is None:
        detail = "usage that arrives after Stripe's invoice is only listed"
        yield Leak(kind="sender", code=name, line='late = "next_invoice"', detail=detail)
