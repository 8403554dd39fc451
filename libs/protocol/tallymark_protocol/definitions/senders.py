"""Sender constants, and the codes of report logs. Pure.

A report log is an internal metric that records what was sent to Stripe or another endpoint.

The SDK, the HTTP API and the CLI recognize a report log by its code, and hide it from user-facing lists.
"""

from __future__ import annotations

from typing import Final, Literal, get_args

from tallymark_protocol import limits
from tallymark_protocol.metric_kinds import MetricKind, kind_of
from tallymark_protocol.periods.boundaries import DAY_NS, HOUR_NS, day_of
from tallymark_protocol.periods.zones import ZoneTable

# The property of a report log's events with the end of the reported time, in seconds.
REPORT_END: Final = "end"
# The property with the reason why a report isn't sent, and how that reason begins if a bill or a document
# carries the report's usage. The id of the adjustment follows.
REPORT_UNSENT: Final = "reason"
CARRIED: Final = "carried "
ID_PREFIX: Final = "snd_"  # of senders
# The properties of a report log's events that say nothing about a customer.
IMPERSONAL_KEYS: Final = frozenset({"step", REPORT_END, "time", "payer", REPORT_UNSENT})
SenderKind = Literal["stripe", "cloudevents"]  # what a sender's address takes
KINDS: Final[tuple[SenderKind, ...]] = get_args(SenderKind)
ReportTime = Literal["end", "start"]  # which second of an hour reports about it carry
REPORT_TIMES: Final[tuple[ReportTime, ...]] = get_args(ReportTime)
Late = Literal["list", "next_invoice"]  # what becomes of usage that has missed its invoice at Stripe
LATE_CHOICES: Final[tuple[Late, ...]] = get_args(Late)
STRIPE_URL: Final = "https://api.stripe.com/v1/billing/meter_events"


def ledger_code(sender_id: str) -> str:
    """Return the code of a sender's report log."""
    return MetricKind.SENT.code(sender_id)


def uninvoiced_code(sender_id: str) -> str:
    """Return the code of the metric that lists a sender's reports that are on no invoice."""
    return MetricKind.SENT.code(f"{sender_id}.uninvoiced")


def reported_metric(code: str) -> str:
    """Return the code of the metric whose usage, or whose adjustments, a sender of some code reports."""
    return MetricKind.ADJUSTMENTS.name_in(code)


def withheld_metric(code: str) -> str:
    """Return the code of the metric that sums an overage metric's withheld part (ADR 48); else ""."""
    is_overage = kind_of(code) is MetricKind.OVERAGE
    return MetricKind.ALERTS.code(MetricKind.OVERAGE.name_in(code)) if is_overage else ""


def oldest_reportable(now_ns: int, zone: ZoneTable) -> int:
    """Return the start of the oldest day whose usage a sender may send."""
    return day_of(now_ns - limits.SENDER_AGE_DAYS_MAX * DAY_NS + 2 * HOUR_NS, zone).start_ns


def oldest_billable(now_ns: int, zone: ZoneTable, *, next_invoice_ns: int) -> int:
    """Return the start of the oldest day whose usage a sender still reports, in time or deferred.

    `next_invoice_ns` is when the sender got `late="next_invoice"`; 0 if it lacks that setting. A day that was
    already too old to report at that time is never reported, because somebody may have invoiced its usage by
    hand.
    """
    if not next_invoice_ns:
        return oldest_reportable(now_ns, zone)
    limit_ns = day_of(max(now_ns - limits.SENDER_DEFERRED_DAYS_MAX * DAY_NS, 0), zone).start_ns
    return max(oldest_reportable(min(next_invoice_ns, now_ns), zone), limit_ns)
