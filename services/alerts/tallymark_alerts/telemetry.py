"""The telemetry of an instance of the alerts role, read from its counters at each scrape."""

from __future__ import annotations

from tallymark_alerts.service import AlertsService
from tallymark_runtime.monitoring.telemetry import Scrape, add_codes, counter, gauge, histogram

TAILED = counter("tallymark_alerts_tailed_total", "Alert records received from stores.")
# From the append of the crossing event. Only the newest record of each of a store's answers counts.
AGE = histogram("tallymark_alerts_age_seconds", "Time from threshold crossing to arrival at this instance.")
# As of the leader's last answer.
LAG = gauge("tallymark_alerts_lag_records", "Alert records not yet received.", "partition")
# A partition that a store refuses counts as a failed request.
TAIL_FAILURES = counter(
    "tallymark_alerts_tail_failures_total", "Failed requests to stores, which are retried.", "code"
)
GAPS = counter("tallymark_alerts_gaps_total", "Gaps in received records: a defect.")
# Since the start of this instance.
UNREACHED = gauge("tallymark_alerts_unreached_partitions", "Partitions whose leader was never reached.")
WINDOW = gauge("tallymark_alerts_window_records", "Alert records in memory.")
DELIVERED = counter("tallymark_alerts_delivered_total", "Alerts sent to subscribers, redeliveries included.")
ANSWERS = counter("tallymark_alerts_answers_total", "Fetches answered.")
FAILURES = counter("tallymark_alerts_failures_total", "Fetches refused or failed.", "code")
WAITING = gauge("tallymark_alerts_waiting", "Readers waiting, webhooks included.")
# For readers that are further behind than the records in memory.
CATCH_UP = counter("tallymark_alerts_catch_up_reads_total", "Pages of older records read from stores.")
CATCH_UP_FAILURES = counter(
    "tallymark_alerts_catch_up_failures_total", "Failed reads of older records.", "code"
)
CONNECTIONS = gauge("tallymark_alerts_connections", "Client connections.")


def add_alerts(service: AlertsService, scrape: Scrape) -> None:
    """Add the present values to a scrape."""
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
