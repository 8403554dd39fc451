"""`/v1/webhooks`: manages webhooks, the URLs to which alerts are posted, and their dead letters."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from tallymark import Webhook
from tallymark.cluster.webhooks import secret_of
from tallymark_api import limits
from tallymark_api.requests.route import MANAGING, Answer, ApiContext, Call, Route
from tallymark_api.routes.alerting.alerts import alert_out
from tallymark_api.routes.metering.event_lists import decimals_of
from tallymark_documents.usage import AlertOut
from tallymark_protocol.limits import WEBHOOK_DEAD_LETTERS_MAX
from tallymark_protocol.periods.instants import rfc3339, to_ns


class NewWebhook(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A webhook to create."""

    url: str
    accounts: Annotated[list[str], Meta(description="Only alerts for these accounts; empty: all.")] = []
    metrics: Annotated[list[str], Meta(description="Only alerts for these metrics; empty: all.")] = []
    description: str = ""
    secret: Annotated[
        str | None, Meta(description="`whsec_` followed by base64; null: the server generates a secret.")
    ] = None
    from_start: Annotated[bool, Meta(description="Also post all earlier alerts.")] = False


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
    paused: str  # why new alerts aren't tried; "" while they are
    last_error: str
    secret: str | msgspec.UnsetType = msgspec.UNSET


class WebhooksOut(msgspec.Struct, frozen=True):
    """All webhooks, the oldest first."""

    webhooks: list[WebhookOut]


class DeadLetterOut(msgspec.Struct, frozen=True):
    """An alert that could not be delivered."""

    alert: AlertOut
    attempts: int
    error: str  # of the last attempt


class DeadLettersOut(msgspec.Struct, frozen=True):
    """The alerts that could not be delivered to a webhook, the oldest first; `total` is their number."""

    dead_letters: list[DeadLetterOut]
    total: int


def _document(webhook: Webhook) -> WebhookOut:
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


async def list_webhooks(context: ApiContext, _: Call) -> Answer:
    """Return all webhooks."""
    found = await context.client.webhooks.list(timeout=limits.CALL_SECONDS)
    return Answer(200, WebhooksOut([_document(webhook) for webhook in found]))


async def create_webhook(context: ApiContext, call: Call) -> Answer:
    """Create a webhook."""
    wanted: NewWebhook = call.document
    made = await context.client.webhooks.create(
        wanted.url,
        wanted.secret or (secret_of(call.seed) if call.seed else None),
        account_ids=wanted.accounts,
        metric_codes=wanted.metrics,
        description=wanted.description,
        from_start=wanted.from_start,
        timeout=limits.CALL_SECONDS,
    )
    return Answer(201, _document(made))


async def get_webhook(context: ApiContext, call: Call) -> Answer:
    """Return a webhook."""
    return Answer(
        200, _document(await context.client.webhooks.get(call.path["id"], timeout=limits.CALL_SECONDS))
    )


async def delete_webhook(context: ApiContext, call: Call) -> Answer:
    """Delete a webhook."""
    await context.client.webhooks.delete(call.path["id"], timeout=limits.CALL_SECONDS)
    return Answer(204)


async def list_dead_letters(context: ApiContext, call: Call) -> Answer:
    """Return the alerts that could not be delivered to a webhook."""
    found = await context.client.webhooks.dead_letters(
        call.path["id"], limit=WEBHOOK_DEAD_LETTERS_MAX, timeout=limits.CALL_SECONDS
    )
    places = await decimals_of(context, {letter.alert.metric_code for letter in found})
    letters = [
        DeadLetterOut(alert_out(letter.alert, places), letter.attempts, letter.error) for letter in found
    ]
    return Answer(200, DeadLettersOut(letters, found.total))


async def redeliver(context: ApiContext, call: Call) -> Answer:
    """Try the dead letters of a webhook again."""
    found = await context.client.webhooks.redeliver(call.path["id"], timeout=limits.CALL_SECONDS)
    return Answer(200, _document(found))


ROUTES = [
    Route("GET", "/v1/webhooks", "List webhooks", list_webhooks, {200: WebhooksOut}, MANAGING),
    Route(
        "POST",
        "/v1/webhooks",
        "Create a webhook",
        create_webhook,
        {201: WebhookOut},
        MANAGING,
        body=NewWebhook,
        description="Each alert is posted to the URL at least once, signed according to Standard Webhooks.",
    ),
    Route("GET", "/v1/webhooks/{id}", "Read a webhook", get_webhook, {200: WebhookOut}, MANAGING),
    Route("DELETE", "/v1/webhooks/{id}", "Delete a webhook", delete_webhook, {204: None}, MANAGING),
    Route(
        "GET",
        "/v1/webhooks/{id}/dead-letters",
        "List dead letters",
        list_dead_letters,
        {200: DeadLettersOut},
        MANAGING,
    ),
    Route(
        "POST",
        "/v1/webhooks/{id}/redeliver",
        "Redeliver dead letters",
        redeliver,
        {200: WebhookOut},
        MANAGING,
        description="Also resumes a paused webhook.",
    ),
]
