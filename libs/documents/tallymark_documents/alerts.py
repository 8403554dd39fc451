"""The JSON documents for alerts, and for the webhooks that deliver them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

import msgspec

from tallymark import Alert, DeadLetter
from tallymark_documents import values
from tallymark_documents.fields.conversion import convert
from tallymark_documents.fields.kinds import Timestamp, read_from
from tallymark_documents.usage import AlertOut


def alert_out(alert: Alert, decimals: Mapping[str, int | None]) -> AlertOut:
    """Return an alert as documents have it."""
    places = decimals.get(alert.metric_code)
    amounts = {"used": alert.used, "included": alert.included, "left": alert.left}
    shown = {
        name: msgspec.UNSET if alert.feature is None else values.shown_amount(amount, places)
        for name, amount in amounts.items()
    }
    return convert(
        AlertOut, alert, places, cap_value=msgspec.UNSET if alert.cap is None else alert.cap_value, **shown
    )


class WebhookOut(msgspec.Struct, frozen=True, kw_only=True):
    """A webhook. Its `secret`, which receivers use to verify alerts, is returned only on creation."""

    id: str
    url: str
    accounts: list[str]
    metrics: Annotated[list[str], read_from("metric_codes")]
    description: str
    created_at: Timestamp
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


def dead_letter_out(letter: DeadLetter, decimals: Mapping[str, int | None]) -> DeadLetterOut:
    """Return the document of a dead letter."""
    return DeadLetterOut(alert_out(letter.alert, decimals), letter.attempts, letter.error)
