"""`/v1/webhooks`: manages webhooks, the URLs to which alerts are posted, and their dead letters."""

from __future__ import annotations

import msgspec

from tallymark.cluster.webhooks import secret_of
from tallymark_api.requests.route import MANAGING, Answer, ApiContext, Call, Routes
from tallymark_api.routes.metering.event_lists import decimals_of
from tallymark_documents.alerts import DeadLetterOut, WebhookOut, dead_letter_out
from tallymark_documents.fields.conversion import convert
from tallymark_protocol.limits import WEBHOOK_DEAD_LETTERS_MAX


class NewWebhook(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A webhook to create."""

    url: str
    accounts: list[str] = []  # Only alerts for these accounts; empty: all.
    metrics: list[str] = []  # Only alerts for these metrics; empty: all.
    description: str = ""
    secret: str | None = None  # `whsec_` followed by base64; null: the server generates a secret.
    from_start: bool = False  # Also post all earlier alerts.


class WebhooksOut(msgspec.Struct, frozen=True):
    """All webhooks, the oldest first."""

    webhooks: list[WebhookOut]


class DeadLettersOut(msgspec.Struct, frozen=True):
    """The alerts that could not be delivered to a webhook, the oldest first; `total` is their number."""

    dead_letters: list[DeadLetterOut]
    total: int


ROUTES = Routes()


@ROUTES.add("GET", "/v1/webhooks", {200: WebhooksOut}, MANAGING)
async def list_webhooks(context: ApiContext, _: Call) -> Answer:
    """List webhooks."""
    found = await context.client.webhooks.list()
    return Answer(200, WebhooksOut([convert(WebhookOut, webhook) for webhook in found]))


@ROUTES.add("POST", "/v1/webhooks", {201: WebhookOut}, MANAGING, body=NewWebhook)
async def create_webhook(context: ApiContext, call: Call) -> Answer:
    """Create a webhook.

    Each alert is posted to the URL at least once, signed according to Standard Webhooks.
    """
    wanted: NewWebhook = call.document
    made = await context.client.webhooks.create(
        wanted.url,
        wanted.secret or (secret_of(call.seed) if call.seed else None),
        account_ids=wanted.accounts,
        metric_codes=wanted.metrics,
        description=wanted.description,
        from_start=wanted.from_start,
    )
    return Answer(201, convert(WebhookOut, made))


@ROUTES.add("GET", "/v1/webhooks/{id}", {200: WebhookOut}, MANAGING)
async def get_webhook(context: ApiContext, call: Call) -> Answer:
    """Read a webhook."""
    return Answer(200, convert(WebhookOut, await context.client.webhooks.get(call.path["id"])))


@ROUTES.add("DELETE", "/v1/webhooks/{id}", {204: None}, MANAGING)
async def delete_webhook(context: ApiContext, call: Call) -> Answer:
    """Delete a webhook."""
    await context.client.webhooks.delete(call.path["id"])
    return Answer(204)


@ROUTES.add("GET", "/v1/webhooks/{id}/dead-letters", {200: DeadLettersOut}, MANAGING)
async def list_dead_letters(context: ApiContext, call: Call) -> Answer:
    """List dead letters."""
    found = await context.client.webhooks.dead_letters(call.path["id"], limit=WEBHOOK_DEAD_LETTERS_MAX)
    places = await decimals_of(context, {letter.alert.metric_code for letter in found})
    return Answer(200, DeadLettersOut([dead_letter_out(letter, places) for letter in found], found.total))


@ROUTES.add("POST", "/v1/webhooks/{id}/resume", {200: WebhookOut}, MANAGING)
async def resume_webhook(context: ApiContext, call: Call) -> Answer:
    """Resume a paused webhook.

    A separate copy posts only the alerts that it raises from now on.
    """
    return Answer(200, convert(WebhookOut, await context.client.webhooks.resume(call.path["id"])))


@ROUTES.add("POST", "/v1/webhooks/{id}/redeliver", {200: WebhookOut}, MANAGING)
async def redeliver(context: ApiContext, call: Call) -> Answer:
    """Redeliver dead letters.

    Also resumes a paused webhook, except in a separate copy.
    """
    found = await context.client.webhooks.redeliver(call.path["id"])
    return Answer(200, convert(WebhookOut, found))
