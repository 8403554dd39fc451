"""Encodes reports as Stripe meter events, and interprets Stripe's responses. Pure.

From https://docs.stripe.com/api/billing/meter-event/create and
https://docs.stripe.com/billing/subscriptions/usage-based/recording-usage-api: a value may have decimals, and
be negative; a timestamp is at most 35 days old; the limit is 1,000 calls a second, and one concurrent call
per customer and meter. Further calls are refused with `lock_timeout` (https://docs.stripe.com/rate-limits).

Requests pin the API version that this module supports, because a Stripe account may default to any other
version. In that version, values have at most 15 significant digits
(https://docs.stripe.com/changelog/dahlia/2026-04-22/billing-meter-event-values-validation).

For at least 24 hours, Stripe refuses a known identifier with status 400 and the message "An event already
exists with identifier …" (in API version 2, the code `duplicate_meter_event`). That refusal therefore means
that an earlier attempt was accepted. Requests have no `Idempotency-Key`: Stripe would replay its response to
the first attempt, even if the status was 500.
"""

from __future__ import annotations

from typing import Final
from urllib.parse import urlencode

import msgspec

from tallymark_alerts.senders.ports import Answer, Report, Verdict
from tallymark_alerts.senders.stripe.meters import CUSTOMER_KEY, VALUE_KEY
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.values.scale import in_units

PATH: Final = "/v1/billing/meter_events"
VERSION: Final = "2026-04-22.dahlia"
AMOUNT_MAX: Final = 10**15 - 1  # of a report, also below 0

_KNOWN: Final = "an event already exists with identifier"
_KNOWN_CODE: Final = "duplicate_meter_event"
# Codes of refusals that concern the meter, and so every report.
_METER_CODES: Final = frozenset({"no_meter", "archived_meter", "meter_event_no_meter"})
_METER_PARAMETER: Final = "event_name"
_BUSY_CODE: Final = "lock_timeout"


class _Error(msgspec.Struct):
    code: str | None = None
    message: str | None = None
    param: str | None = None


class _Body(msgspec.Struct):
    error: _Error


def request(report: Report, *, event_name: str, key: str, decimals: int = 0) -> tuple[dict[str, str], bytes]:
    """Return the headers and the body of a report, whose amount is a scaled integer with `decimals`."""
    fields = {
        "event_name": event_name,
        "identifier": report.identifier,
        "timestamp": report.time_ns // SECOND_NS,
        f"payload[{CUSTOMER_KEY}]": report.customer,
        f"payload[{VALUE_KEY}]": f"{in_units(report.amount, decimals):f}" if decimals else report.amount,
    }
    headers = {**heads(key), "content-type": "application/x-www-form-urlencoded"}
    return headers, urlencode(fields).encode()


def heads(key: str) -> dict[str, str]:
    """Return the headers of every request."""
    return {"authorization": f"Bearer {key}", "stripe-version": VERSION}


def answer(status: int, body: bytes) -> Answer:
    """Return what a status and a body mean."""
    if 200 <= status < 300:
        return Answer(Verdict.TAKEN)
    error = _error_in(body)
    message = (error.message or "").strip()
    said = f"Stripe answered {status}{': ' if message else ''}{message}"
    if status == 400 and (error.code == _KNOWN_CODE or message.lower().startswith(_KNOWN)):
        return Answer(Verdict.TAKEN, is_repeat=True)
    if status == 429:
        return Answer(Verdict.LATER, said, is_busy=error.code == _BUSY_CODE)
    if status in {401, 403, 404} or 300 <= status < 400:
        return Answer(Verdict.STOPPED, said)
    if status in {400, 402, 422} and (error.code or message):
        concerns_meter = error.code in _METER_CODES or error.param == _METER_PARAMETER
        return Answer(Verdict.STOPPED if concerns_meter else Verdict.REFUSED, said)
    return Answer(Verdict.LATER, said, may_be_taken=True)


def _error_in(body: bytes) -> _Error:
    try:
        return msgspec.json.decode(body, type=_Body).error
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return _Error()
