"""The telemetry of an instance of the alerts role, read from its counters at each scrape."""

from __future__ import annotations

from tallymark_alerts.service import AlertsService
from tallymark_runtime.monitoring.telemetry import NS, Family, Scrape, add_codes

_CODE = ("code",)

TAILED = Family("tallymark_alerts_tailed_total", "counter", "Alert records received from stores.")
# From the append of the crossing event. Only the newest record of each of a store's answers counts.
AGE = Family(
    "tallymark_alerts_age_seconds",
    "histogram",
    "Time from threshold crossing to arrival at this instance.",
    scale=NS,
)
# As of the leader's last answer.
LAG = Family(
    "tallymark_alerts_lag_records",
    "gauge",
    "Alert records not yet received.",
    ("partition",),
)
# A partition that a store refuses counts as a failed request.
TAIL_FAILURES = Family(
    "tallymark_alerts_tail_failures_total",
    "counter",
    "Failed requests to stores, which are retried.",
    _CODE,
)
GAPS = Family(
    "tallymark_alerts_gaps_total",
    "counter",
    "Gaps in received records: a defect.",
)
# Since the start of this instance.
UNREACHED = Family(
    "tallymark_alerts_unreached_partitions",
    "gauge",
    "Partitions whose leader was never reached.",
)
WINDOW = Family("tallymark_alerts_window_records", "gauge", "Alert records in memory.")
DELIVERED = Family(
    "tallymark_alerts_delivered_total", "counter", "Alerts sent to subscribers, redeliveries included."
)
ANSWERS = Family("tallymark_alerts_answers_total", "counter", "Fetches answered.")
FAILURES = Family(
    "tallymark_alerts_failures_total",
    "counter",
    "Fetches refused or failed.",
    _CODE,
)
WAITING = Family("tallymark_alerts_waiting", "gauge", "Readers waiting, webhooks included.")
# For readers that are further behind than the records in memory.
CATCH_UP = Family(
    "tallymark_alerts_catch_up_reads_total",
    "counter",
    "Pages of older records read from stores.",
)
CATCH_UP_FAILURES = Family(
    "tallymark_alerts_catch_up_failures_total",
    "counter",
    "Failed reads of older records.",
    _CODE,
)
CONNECTIONS = Family("tallymark_alerts_connections", "gauge", "Client connections.")


class AlertsTelemetry:
    """Reads an instance's telemetry. Give it to `Telemetry.add`."""

    def __init__(self, service: AlertsService) -> None:
        self._service = service

    def __call__(self, scrape: Scrape) -> None:
        """Add the present values."""
        service = self._service
        counters, tail = service.counters, service.tail
        scrape.add(TAILED, counters.tailed)
        scrape.add_histogram(AGE, counters.age_ns)
        for partition, lag in tail.lags.items():
            scrape.add(LAG, lag, str(partition))
        add_codes(scrape, TAIL_FAILURES, counters.tail_failures)
        scrape.add(GAPS, counters.gaps)
        scrape.add(UNREACHED, len(tail.missing()))
        scrape.add(WINDOW, sum(len(window) for window in tail.windows.values()))
        scrape.add(DELIVERED, counters.delivered)
        scrape.add(ANSWERS, counters.answers)
        add_codes(scrape, FAILURES, counters.failures)
        scrape.add(WAITING, service.source.waiting_count)
        scrape.add(CATCH_UP, counters.catch_up_reads)
        add_codes(scrape, CATCH_UP_FAILURES, counters.catch_up_failures)
        scrape.add(CONNECTIONS, service.connection_count)
