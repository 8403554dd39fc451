"""The JSON documents for alerts, and for the webhooks that deliver them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from tallymark import Alert, Webhook
from tallymark_documents import values
from tallymark_documents.periods import interval
from tallymark_documents.usage import AlertOut
from tallymark_protocol.periods.instants import rfc3339, to_ns


def alert_out(alert: Alert, decimals: Mapping[str, int | None]) -> AlertOut:
    """Return an alert as documents have it."""
    places = decimals.get(alert.metric_code)
    of_feature: dict[str, Any] = {}
    if alert.feature is not None:
        amounts = {"used": alert.used, "included": alert.included, "left": alert.left}
        of_feature = {"feature": alert.feature} | {
            name: values.shown_amount(amount, places) for name, amount in amounts.items()
        }
    if alert.cap is not None:
        of_feature |= {"cap": alert.cap, "cap_value": alert.cap_value}
    if alert.runs_out_at is not None:
        of_feature["runs_out_at"] = values.shown_instant(alert.runs_out_at)
    return AlertOut(
        id=alert.id,
        account=alert.account,
        metric=alert.metric_code,
        threshold=alert.threshold_code,
        threshold_value=values.shown(alert.threshold_value, places),
        value=values.shown(alert.value_at_cross, places),
        period=interval(alert.period),
        triggered_at=rfc3339(to_ns(alert.triggered_at)),
        **of_feature,
    )


class WebhookOut(msgspec.Struct, frozen=True, kw_only=True):
    """A webhook. Its `secret`, which receivers use to verify alerts, is returned only on creation."""

    id: str
    url: str
    accounts: list[str]
    metrics: list[str]
    description: str
    created_at: str
    pending: int  # failed deliveries that will be tried again
    dead: int  # alerts that could not be delivered
    paused: str  # Why new alerts aren't delivered; empty while they are.
    last_error: str
    secret: str | msgspec.UnsetType = msgspec.UNSET


class DeadLetterOut(msgspec.Struct, frozen=True):
    """An alert that could not be delivered."""

    alert: AlertOut
    attempts: int
    error: str  # The error of the last attempt.


def webhook_out(webhook: Webhook) -> WebhookOut:
    """Return the document of a webhook."""
    return WebhookOut(
        id=webhook.id,
        url=webhook.url,
        accounts=webhook.accounts,
        metrics=webhook.metric_codes,
        description=webhook.description,
        created_at=rfc3339(to_ns(webhook.created_at)),
        pending=webhook.pending,
        dead=webhook.dead,
        paused=webhook.paused,
        last_error=webhook.last_error,
        secret=webhook.secret or msgspec.UNSET,
    )
