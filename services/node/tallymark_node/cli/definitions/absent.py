"""Decides what happens to the definitions that a server has and the file lacks: only unused ones are deleted.

Pure.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from tallymark import Feature, Plan
from tallymark_node.cli.definitions.entries import Definitions, FileDocument, Present, Section
from tallymark_node.output import many
from tallymark_protocol.definitions.features import grants_metric, own_metrics
from tallymark_protocol.definitions.senders import reported_metric

ACCOUNTS_COUNTED_MAX: Final = 10_000  # for each metric

Reasons = dict[tuple[Section, str], str]  # why each absent definition stays; "" if it is deleted


class Usage(msgspec.Struct, frozen=True, kw_only=True):
    """How a server's definitions are used; read only for those that the file changes or lacks."""

    accounts: dict[str, set[int]] = {}  # by metric, up to ACCOUNTS_COUNTED_MAX accounts with events
    uncounted: set[str] = set()  # the metrics whose only events are staged, reverted or voided
    partly_deleted: set[str] = set()  # the metrics that may have usage in months without daily totals
    subscribed: set[str] = set()  # the features in subscribers' overrides, or in their versions of plans

    def accounts_text(self, metrics: Iterable[str]) -> str:
        """Return how many accounts have events of some metrics; "" for none."""
        found = [self.accounts.get(code, set()) for code in metrics]
        count = len(set[int]().union(*found))
        is_cut = any(len(one) >= ACCOUNTS_COUNTED_MAX for one in found)
        return "at least " * is_cut + many(count, "account") if count else ""


def metrics_of(feature: Feature) -> list[str]:
    """Return the metrics whose events show that an account uses a feature."""
    return [grants_metric(feature.code), *(draw.metric for draw in feature.draws)]


def reasons_to_stay(
    document: FileDocument, wanted: Definitions, present: Present, usage: Usage, *, otherwise: str = ""
) -> Reasons:
    """Return why each absent plan, feature and metric stays.

    `otherwise` is the reason for the unused ones.
    """
    found: Reasons = {}
    plans, features, metrics = dict(wanted.plans), dict(wanted.features), dict(wanted.metrics)
    reported = [
        *(one.metric_code for one in present.senders),
        *(one.metric for one in document.senders.values()),
    ]
    needed = dict.fromkeys(map(reported_metric, reported), "a sender reports it")
    for codes in (
        *(one.metric_codes for one in present.webhooks),
        *(one.metrics for one in document.webhooks.values()),
    ):
        needed |= dict.fromkeys(codes, "a webhook names it")
    for code, plan in present.plans.items():
        if code not in wanted.plans:
            reason = found["plans", code] = _plan_reason(plan, wanted, present) or otherwise
            plans |= {code: plan} if reason else {}
    for code, feature in present.features.items():
        if code not in wanted.features:
            reason = found["features", code] = (
                _feature_reason(feature, plans.values(), needed, usage) or otherwise
            )
            features |= {code: feature} if reason else {}
    for feature in features.values():
        needed |= {draw.metric: f"it draws on the feature {feature.code}" for draw in feature.draws}
    # Derived metrics come first: one that stays needs its source.
    for code in sorted(present.metrics, key=lambda code: not source_of(present, code)):
        if code in wanted.metrics:
            continue
        derived = [one.code for one in metrics.values() if one.source and one.source.metric == code]
        accounts = usage.accounts_text([code])
        reason = found["metrics", code] = _first(
            accounts and f"it has the usage of {accounts}",
            "it has loads or corrections" * (code in usage.uncounted),
            "it may have usage in months without daily totals" * (code in usage.partly_deleted),
            needed.get(code, ""),
            *(f"the metric {one} counts its events" for one in derived),
            otherwise,
        )
        metrics |= {code: present.metrics[code]} if reason else {}
    return found


def source_of(definitions: Definitions, code: str) -> str:
    """Return the metric whose events a derived metric counts; "" for any other metric."""
    source = definitions.metrics[code].source
    return "" if source is None else source.metric


def _plan_reason(plan: Plan, wanted: Definitions, present: Present) -> str:
    if count := sum(present.subscribers.get(plan.code, {}).values()):
        return f"it has {many(count, 'subscriber')}"
    if plan.default and not any(one.default for one in wanted.plans.values()):
        return "it is the default plan, which every account without a subscription is on"
    return "it is a pack, which accounts may have bought" * (plan.kind == "pack")


def _feature_reason(feature: Feature, plans: Iterable[Plan], needed: dict[str, str], usage: Usage) -> str:
    accounts = usage.accounts_text(metrics_of(feature))
    return _first(
        accounts and f"it has the usage or grants of {accounts}",
        "it may have usage in months without daily totals"
        * bool(usage.partly_deleted & {*metrics_of(feature)}),
        *(f"the plan {plan.code} includes it" for plan in plans if feature.code in plan.features),
        "subscribers have it" * (feature.code in usage.subscribed),
        "every account has its default allowance" * (feature.default is not None),
        *(needed.get(code, "") for code in own_metrics(feature.code)),
    )


def _first(*reasons: str) -> str:
    return next(filter(None, reasons), "")
