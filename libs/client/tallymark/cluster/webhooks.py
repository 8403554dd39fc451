"""Webhooks: endpoints to which the cluster posts alerts, and their dead letters."""

from __future__ import annotations

import base64
import datetime as dt
import secrets as randomness
from collections.abc import Iterable
from typing import Final

import msgspec

from tallymark.answers.results import Alert, alert_of
from tallymark.cluster.conditional_updates import Ask, change, delete
from tallymark.connections.account_numbers import Account
from tallymark.connections.calls import AsyncCalls
from tallymark.reading.alerts import accounts_of, metrics_of
from tallymark_protocol.errors import InvalidRequestError, NotFoundError, ServerError
from tallymark_protocol.messages import (
    DeadLettersResult,
    WebhookCreate,
    WebhookDeadLetters,
    WebhookDelete,
    WebhookInfo,
    WebhookList,
    WebhookRedeliver,
    WebhooksResult,
)
from tallymark_protocol.periods.boundaries import from_ns

SECRET_PREFIX: Final = "whsec_"  # noqa: S105  # the prefix of every secret
SECRET_BYTES: Final = 32


class Webhook(msgspec.Struct, frozen=True, kw_only=True):
    """An endpoint to which alerts are posted, and the state of its deliveries."""

    id: str
    url: str
    account_ids: list[int]  # empty: all accounts
    accounts: list[str]  # the same accounts by name, or by number where they have none
    metric_codes: list[str]  # empty: all metrics
    description: str
    created_at: dt.datetime
    secret: str  # only from `create`; "" everywhere else, because the service doesn't give it out again
    pending: int  # failed deliveries that will be tried again
    dead: int  # dead letters
    paused: str  # why new alerts aren't tried; "" while they are
    last_error: str  # of the last attempt; "" if it succeeded
    owner: str  # the alerts instance that delivers; "" while none does

    def __repr__(self) -> str:
        """Leave the secret out, because printed objects end up in logs."""
        return f"Webhook(id={self.id!r}, url={self.url!r}, pending={self.pending}, dead={self.dead})"


class DeadLetter(msgspec.Struct, frozen=True, kw_only=True):
    """An alert that could not be delivered to a webhook."""

    alert: Alert
    attempts: int
    first_at: dt.datetime  # the first attempt
    last_at: dt.datetime
    error: str  # the error of the last attempt


class DeadLetters(list[DeadLetter]):
    """Dead letters, the oldest first. `total` is the number of all dead letters."""

    total: int


class AsyncWebhooks:
    """The webhooks of a cluster: `client.webhooks`. Every call takes `timeout`, in seconds.

    Every call raises `UnavailableError` or `BackpressureError` if the service couldn't answer within the timeout
    (call again), and `InvalidRequestError` if the request can never succeed.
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
    ) -> Webhook:
        """Create a webhook: the service posts alerts to a URL, signed as Standard Webhooks says, each at least once.

        Only this call returns the `secret` with which a receiver verifies alerts. The same call with the same secret
        again returns the existing webhook.

        Args:
            url: `https://…` or `http://…`. Its addresses must be public, unless the service's configuration allows
                others.
            secret: "whsec_" and the base64 of 24 to 64 bytes; None: the client makes one.
            account_ids: only alerts of these accounts, by number or by name; None or empty: of all.
            metric_codes: only alerts of these metrics; None or empty: of all.
            description: a note for people.
            from_start: True: post all alerts from the first one on; False: only those raised from now on.
            timeout: seconds, retries included.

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
        )
        return _single(await self._call(message, WebhooksResult, timeout))

    async def list(self, *, timeout: float | None = None) -> list[Webhook]:
        """Return all webhooks, the oldest first."""
        result = await self._call(WebhookList(), WebhooksResult, timeout)
        return [webhook_of(info) for info in result.webhooks]

    async def get(self, webhook_id: str, *, timeout: float | None = None) -> Webhook:
        """Return a webhook.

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
        """Return the alerts that could not be delivered to a webhook, the oldest first.

        Raises:
            NotFoundError: no webhook has this id.
        """
        message = WebhookDeadLetters(_id(webhook_id), limit)
        return dead_letters_of(await self._call(message, DeadLettersResult, timeout))

    async def redeliver(
        self, webhook_id: str, alert_ids: Iterable[str] | str | None = None, *, timeout: float | None = None
    ) -> Webhook:
        """Try dead letters again as new deliveries: those of `alert_ids`, or (None) all. Also resume a paused webhook.

        Raises:
            NotFoundError: no webhook has this id.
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
    return Webhook(
        id=info.id,
        url=info.url,
        account_ids=info.account_ids,
        accounts=info.accounts or [str(account) for account in info.account_ids],
        metric_codes=info.metric_codes,
        description=info.description,
        created_at=from_ns(info.created_at_ns),
        secret=info.secret,
        pending=info.pending,
        dead=info.dead,
        paused=info.paused,
        last_error=info.last_error,
        owner=info.owner,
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
        raise ServerError("the service named no webhook")
    return webhook_of(result.webhooks[0])
