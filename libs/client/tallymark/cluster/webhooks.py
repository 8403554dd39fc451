"""`client.webhooks`: managing the URLs to which the cluster posts alerts, and their dead letters."""

from __future__ import annotations

import base64
import datetime as dt
import secrets as randomness
from collections.abc import Iterable
from typing import Final

import msgspec

from tallymark.answers.results import Alert, alert_of, from_message
from tallymark.cluster.conditional_updates import Ask, change, delete
from tallymark.connections.account_numbers import Account
from tallymark.connections.calls import AsyncCalls
from tallymark.reading.alerts import accounts_of, metrics_of
from tallymark_protocol.amounts import HasAmounts
from tallymark_protocol.errors import InvalidRequestError, NotFoundError, ServerError
from tallymark_protocol.messages import (
    DeadLettersResult,
    WebhookCreate,
    WebhookDeadLetters,
    WebhookDelete,
    WebhookInfo,
    WebhookList,
    WebhookRedeliver,
    WebhookResume,
    WebhooksResult,
)
from tallymark_protocol.periods.boundaries import from_ns

SECRET_PREFIX: Final = "whsec_"  # noqa: S105  # the prefix of every secret
SECRET_BYTES: Final = 32


class Webhook(msgspec.Struct, frozen=True, kw_only=True):
    """A URL to which alerts are posted, and its delivery status."""

    id: str
    url: str
    account_ids: list[int]  # the accounts whose alerts are posted; empty for all
    accounts: list[str]  # the same accounts by name, or by number if they have no name
    metric_codes: list[str]  # the metrics whose alerts are posted; empty for all
    description: str
    created_at: dt.datetime
    secret: str  # the signing secret; "" except in the result of `create`
    pending: int  # the number of failed deliveries that will be retried
    dead: int  # the number of dead letters
    paused: str  # why delivery of new alerts is paused; "" if it is running
    last_error: str  # the error of the last attempt; "" if it succeeded
    owner: str  # the alerts instance that delivers; "" if there is none at present

    def __repr__(self) -> str:
        """Leave the secret out, because printed objects end up in logs."""
        return f"Webhook(id={self.id!r}, url={self.url!r}, pending={self.pending}, dead={self.dead})"


class DeadLetter(HasAmounts, frozen=True, kw_only=True):
    """An alert that could not be delivered to a webhook."""

    alert: Alert
    attempts: int  # the number of delivery attempts
    first_at: dt.datetime  # the time of the first attempt
    last_at: dt.datetime  # the time of the last attempt
    error: str  # the error of the last attempt


class DeadLetters(list[DeadLetter]):
    """A list of dead letters, oldest first.

    `total` counts all of the webhook's dead letters, including those not listed.
    """

    total: int


class AsyncWebhooks:
    """Webhooks that receive alerts: `client.webhooks`.

    Every call takes `timeout`, in seconds. It raises `UnavailableError` or `BackpressureError` if the service
    doesn't respond in time (call again), and `InvalidRequestError` if the request can never succeed.
    """

    def __init__(self, client: AsyncCalls) -> None:
        self._client = client
        self._call = client._call_alerts

    async def create(
        self,
        url: str,
        secret: str | None = None,
        *,
        account_ids: Iterable[Account] | Account | None = None,
        metric_codes: Iterable[str] | str | None = None,
        description: str = "",
        from_start: bool = False,
        timeout: float | None = None,
        _is_from_file: bool = False,
    ) -> Webhook:
        """Create a webhook and return it.

        The service posts each alert at least once, signed according to Standard Webhooks. Only this call
        returns the `secret` that the receiver needs to verify alerts. Repeating the call with the same secret
        returns the existing webhook.

        Args:
            url: `https://…` or `http://…`. It must resolve to public addresses, unless the service is
                configured to allow others.
            secret: "whsec_" followed by the base64 of 24 to 64 bytes; None generates a secret.
            account_ids: post only alerts of these accounts, by name or number; None or empty posts all.
            metric_codes: post only alerts of these metrics; None or empty posts all.
            description: free text.
            from_start: also post all existing alerts, not only new alerts.
            timeout: in seconds, including retries.

        Raises:
            InvalidRequestError: the URL or the secret is invalid, or there are too many webhooks.
        """
        for name, text in (("url", url), ("secret", secret or ""), ("description", description)):
            if not isinstance(text, str):
                raise InvalidRequestError(f"{name} must be a string, not {type(text).__name__}")
        wished = accounts_of(account_ids)
        accounts = [
            await self._client.account_number(account, timeout=timeout, registers=True) for account in wished
        ]
        message = WebhookCreate(
            url,
            secret or new_secret(),
            accounts,
            metrics_of(metric_codes),
            description,
            bool(from_start),
            [str(account) for account in wished],
            _is_from_file,
        )
        return _single(await self._call(message, WebhooksResult, timeout))

    async def list(self, *, timeout: float | None = None) -> list[Webhook]:
        """Return all webhooks, oldest first, without their secrets."""
        result = await self._call(WebhookList(), WebhooksResult, timeout)
        return [webhook_of(info) for info in result.webhooks]

    async def get(self, webhook_id: str, *, timeout: float | None = None) -> Webhook:
        """Return a webhook and its delivery status.

        Raises:
            NotFoundError: no webhook has this id.
        """
        for webhook in await self.list(timeout=timeout):
            if webhook.id == webhook_id:
                return webhook
        raise NotFoundError(f"no webhook has the id {webhook_id!r:.80}")

    async def delete(self, webhook_id: str, *, timeout: float | None = None) -> None:
        """Delete a webhook, its pending alerts and its dead letters.

        Raises:
            NotFoundError: no webhook has this id.
        """
        deleted = _id(webhook_id)

        async def attempt(ask: Ask) -> None:
            known: WebhooksResult = await ask(WebhookList(), WebhooksResult)
            await delete(ask, WebhookDelete(deleted, known.revision), WebhooksResult)

        await change(self._client, attempt, timeout, role="alerts")

    async def dead_letters(
        self, webhook_id: str, *, limit: int = 100, timeout: float | None = None
    ) -> DeadLetters:
        """Return up to `limit` alerts that could not be delivered to a webhook, oldest first.

        Raises:
            NotFoundError: no webhook has this id.
        """
        message = WebhookDeadLetters(_id(webhook_id), limit)
        return dead_letters_of(await self._call(message, DeadLettersResult, timeout))

    async def resume(self, webhook_id: str, *, timeout: float | None = None) -> Webhook:
        """Resume a paused webhook, and return it. A webhook that runs stays as it is.

        A separate copy posts only the alerts that it raises from now on. After the status 410, the waiting
        alerts are posted too.

        Raises:
            NotFoundError: no webhook has this id.
            InvalidRequestError: the webhook has too many dead letters: call `redeliver`.
        """
        message = WebhookResume(_id(webhook_id))
        return _single(await self._client._call_new(message, WebhooksResult, timeout, "alerts"))

    async def redeliver(
        self, webhook_id: str, alert_ids: Iterable[str] | str | None = None, *, timeout: float | None = None
    ) -> Webhook:
        """Queue dead letters for delivery again, resume the webhook if it is paused, and return it.

        `alert_ids` selects the dead letters; None selects all.

        Raises:
            NotFoundError: no webhook has this id.
            InvalidRequestError: `alert_ids` is empty, or the webhook of a separate copy needs `resume`.
        """
        if alert_ids is None:
            listed = []
        else:
            listed = [alert_ids] if isinstance(alert_ids, str) else [*alert_ids]
            if not listed:
                raise InvalidRequestError("alert_ids is empty: pass None for all dead letters")
            if not all(isinstance(alert_id, str) and alert_id for alert_id in listed):
                raise InvalidRequestError("alert_ids must be ids of alerts")
        return _single(await self._call(WebhookRedeliver(_id(webhook_id), listed), WebhooksResult, timeout))


def new_secret() -> str:
    """Make a secret. The client makes it, so that a repeated call doesn't create a second webhook."""
    return secret_of(randomness.token_bytes(SECRET_BYTES))


def secret_of(random: bytes) -> str:
    """Return the secret that random bytes make."""
    return SECRET_PREFIX + base64.b64encode(random).decode()


def webhook_of(info: WebhookInfo) -> Webhook:
    """Read a webhook from a message."""
    return from_message(
        Webhook,
        info,
        accounts=info.accounts or [str(account) for account in info.account_ids],
        created_at=from_ns(info.created_at_ns),
    )


def dead_letters_of(result: DeadLettersResult) -> DeadLetters:
    """Read dead letters from a message."""
    letters = DeadLetters(
        DeadLetter(
            alert=alert_of(letter.alert),
            attempts=letter.attempts,
            first_at=from_ns(letter.first_ns),
            last_at=from_ns(letter.last_ns),
            error=letter.error,
        )
        for letter in result.letters
    )
    letters.total = result.count
    return letters


def _id(webhook_id: str) -> str:
    if not isinstance(webhook_id, str) or not webhook_id:
        raise InvalidRequestError(f"a webhook's id is a string, not {webhook_id!r:.40}")
    return webhook_id


def _single(result: WebhooksResult) -> Webhook:
    if not result.webhooks:
        raise ServerError("the service's response contains no webhook")
    return webhook_of(result.webhooks[0])
