"""The ledgers of senders: metrics whose events say what was reported to Stripe or to another endpoint. Pure.

The SDK, the HTTP API and the command know a ledger by its code, and leave it out of lists for people.
"""

from __future__ import annotations

from typing import Final, Literal, get_args

LEDGER_PREFIX: Final = "tallymark.sent."
# With a metric's code, this names the metric's adjustments, which a sender reports in place of usage.
ADJUSTMENTS_PREFIX: Final = "tallymark.adjustments."
# The properties of a ledger's events that say nothing about a customer.
IMPERSONAL_KEYS: Final = frozenset({"step", "end", "time"})
SenderKind = Literal["stripe", "cloudevents"]  # what a sender's address takes
KINDS: Final[tuple[SenderKind, ...]] = get_args(SenderKind)
ReportTime = Literal["end", "start"]  # which second of an hour reports about it carry
REPORT_TIMES: Final[tuple[ReportTime, ...]] = get_args(ReportTime)
STRIPE_URL: Final = "https://api.stripe.com/v1/billing/meter_events"


def ledger_code(sender_id: str) -> str:
    """Return the code of a sender's ledger."""
    return LEDGER_PREFIX + sender_id


def reported_metric(code: str) -> str:
    """Return the code of the metric whose usage, or whose adjustments, a sender of some code reports."""
    return code.removeprefix(ADJUSTMENTS_PREFIX)
