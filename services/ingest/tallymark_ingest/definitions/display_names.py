"""Keeps display names and `alert_on_pace` from the releases that can't read them.

A client says in its HELLO that it knows these fields. An older client gets answers without them, and its
changes keep the stored values. Changes of metrics, features and plans name the version that they replace, so
a concurrent change of a name is never undone.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

from msgspec.structs import replace

from tallymark_ingest.cluster.node_releases import ALL_ROLES, check_nodes
from tallymark_ingest.definitions.features import WHOLE_FEATURES
from tallymark_protocol import messages as m
from tallymark_protocol.definitions.display_names import allowances_named_as, caps_named_as
from tallymark_protocol.messages.handshake import DISPLAY_NAMES
from tallymark_protocol.model import AggType, Allowance, Feature, Plan
from tallymark_runtime.coordinator.port import Coordinator

Answer = Callable[[m.Call], Awaitable[Any]]
_UNNAMED: Final = Feature("")


async def answer_with_names(
    call: m.Call, hello: m.Hello | None, coordinator: Coordinator, answer: Answer
) -> m.Message | None:
    """Answer a call as its client's release can read it.

    Raises:
        UnavailableError: the call has one of the fields, and some node couldn't read it.
    """
    if hello is not None and DISPLAY_NAMES not in hello.features:
        return _without_names(await answer(await _with_stored_names(call, answer)))
    if _has_names(call):
        lacks = "doesn't support display names or alerts on pace"
        await check_nodes(coordinator, lambda node: node.knows_terms, lacks, ALL_ROLES)
    found: m.Message | None = await answer(call)
    return found


def _has_names(call: m.Call) -> bool:
    match call:
        case m.MetricCreate() | m.MetricUpdate():
            return bool(call.schema.name)
        case m.FeatureCreate() | m.FeatureUpdate():
            return _feature_named_as(call.feature, _UNNAMED) != call.feature
        case m.PlanCreate() | m.PlanUpdate() | m.PlanPreview():
            return _names_caps(call.plan.features.values())
        case m.Subscribe() | m.SubscriptionUpdate():
            return _names_caps((call.overrides or {}).values())
        case m.CapSet():
            return call.cap is not None and bool(call.cap.name)
    return False


def _names_caps(allowances: Iterable[Allowance]) -> bool:
    return any(cap.name for allowance in allowances for cap in allowance.caps)


async def _with_stored_names(call: m.Call, answer: Answer) -> m.Call:
    """Return an older client's call with the names of what it replaces.

    An account's cap keeps its name anyway.
    """
    match call:
        case m.MetricCreate() | m.MetricUpdate():
            for info in (await answer(m.MetricList(aggregations=len(AggType)))).metrics:
                if info.schema.code == call.schema.code:
                    return replace(call, schema=replace(call.schema, name=info.schema.name))
        case m.FeatureCreate() | m.FeatureUpdate():
            for feature in (await answer(WHOLE_FEATURES)).features:
                if feature.code == call.feature.code:
                    return replace(call, feature=_feature_named_as(call.feature, feature))
        case m.PlanCreate() | m.PlanUpdate() | m.PlanPreview():
            for plan in (await answer(m.PlanList())).plans:
                if plan.code == call.plan.code:
                    return replace(call, plan=_plan_named_as(call.plan, plan.features))
        case m.Subscribe() | m.SubscriptionUpdate() if call.overrides:
            listed: m.SubscriptionsResult = await answer(m.SubscriptionList(call.account_id))
            for one in (*listed.subscriptions, *listed.paused):
                if one.plan == call.plan:
                    return replace(call, overrides=allowances_named_as(call.overrides, one.overrides))
    return call


def _without_names(found: m.Message | None) -> m.Message | None:
    """Return an answer for an older client.

    A metric's schema stays whole: clients ignore its unknown fields.
    """
    match found:
        case m.FeaturesResult():
            return replace(found, features=[_feature_named_as(one, _UNNAMED) for one in found.features])
        case m.PlansResult():
            return replace(found, plans=[_plan_named_as(plan, {}) for plan in found.plans])
        case m.CapsResult():
            return replace(found, caps=[replace(one, cap=replace(one.cap, name="")) for one in found.caps])
        case m.SubscriptionsResult():
            return replace(
                found,
                subscriptions=[*map(_unnamed, found.subscriptions)],
                subject=found.subject and _unnamed(found.subject),
                paused=[*map(_unnamed, found.paused)],
            )
    return found


def _feature_named_as(feature: Feature, other: Feature) -> Feature:
    caps = caps_named_as(feature.caps, other.caps)
    return replace(feature, name=other.name, alert_on_pace=other.alert_on_pace, caps=caps)


def _plan_named_as(plan: Plan, others: dict[str, Allowance]) -> Plan:
    return replace(plan, features=allowances_named_as(plan.features, others))


def _unnamed(info: m.SubscriptionInfo) -> m.SubscriptionInfo:
    return replace(info, overrides=allowances_named_as(info.overrides, {})) if info.overrides else info
