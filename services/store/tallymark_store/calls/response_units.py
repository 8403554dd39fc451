"""Adds the decimals of amounts to responses. The log doesn't have them, so they come from the catalogs."""

from __future__ import annotations

from msgspec.structs import replace

from tallymark_protocol import messages as m
from tallymark_protocol.metric_kinds import MetricKind
from tallymark_store.engine.store import Store


def response_with_units(store: Store, call: m.Message, found: m.Message | None) -> m.Message | None:
    """Return the response to a call with the decimals of its amounts."""
    decimals_of = store.features.decimals_of
    match found:
        case m.EntitlementResult() if isinstance(call, m.StoreEntitlement):
            found = replace(found, decimals=decimals_of(call.feature))
        case m.EntitlementResults() if isinstance(call, m.StoreEntitlementEach):
            if (decimals := decimals_of(call.feature)) is not None:
                found = m.EntitlementResults(
                    [one and replace(one, decimals=decimals) for one in found.results]
                )
        case m.EntitlementsResult():
            features = {
                code: replace(one, decimals=decimals_of(code)) for code, one in found.features.items()
            }
            found = replace(found, features=features)
        case m.RefusalsResult():
            found = replace(found, decimals=decimals_of(found.feature))
        case m.CapsResult():
            found = replace(
                found, caps=[replace(one, decimals=decimals_of(one.feature)) for one in found.caps]
            )
        case m.WhatIfPage():
            found = replace(
                found, rows=[replace(one, decimals=decimals_of(one.feature)) for one in found.rows]
            )
        case m.SubscriptionsResult():
            found = replace(
                found,
                subscriptions=[_subscription(store, one) for one in found.subscriptions],
                subject=found.subject and _subscription(store, found.subject),
                paused=[_subscription(store, one) for one in found.paused],
            )
        case m.AlertsResult():
            found = replace(found, alerts=_alerts(store, found.alerts))
        case m.TailResult():
            found = replace(
                found, parts=[replace(one, alerts=_alerts(store, one.alerts)) for one in found.parts]
            )
    return found


def _subscription(store: Store, info: m.SubscriptionInfo) -> m.SubscriptionInfo:
    decimals = {code: store.features.decimals_of(code) for code in info.overrides}
    return replace(info, decimals={code: one for code, one in decimals.items() if one is not None})


def _alerts(store: Store, alerts: list[m.AlertRecord]) -> list[m.AlertRecord]:
    units: dict[int, tuple[int | None, str]] = {}  # by the metric's uid
    found = []
    for alert in alerts:
        if (uid := alert.metric_uid) not in units:
            units[uid] = _unit_of(store, alert)
        found.append(replace(alert, decimals=units[uid][0], unit=units[uid][1]))
    return found


def _unit_of(store: Store, alert: m.AlertRecord) -> tuple[int | None, str]:
    """Return an alert's decimals and the name of its unit. They are unknown if its metric was deleted."""
    if alert.balance is None:
        metric = store.catalog.get(alert.metric_code)
        if metric is None or metric.uid != alert.metric_uid:
            return None, ""
        return store.features.metric_decimals(store.catalog, metric), ""
    record = store.features.get(MetricKind.ALERTS.name_in(alert.metric_code))
    if record is None or alert.metric_uid not in (record.tracking_uids or ()):
        return None, ""
    unit = record.feature.unit
    return store.features.decimals[record.uid], "" if unit is None else unit.name
