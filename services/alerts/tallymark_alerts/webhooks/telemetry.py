"""The telemetry of an instance's webhooks, read from its counters at each scrape."""

from __future__ import annotations

from tallymark_alerts.webhooks import Webhooks
from tallymark_runtime.monitoring.telemetry import Family, Scrape, counter, gauge, histogram

ATTEMPTS = counter("tallymark_webhook_attempts_total", "Delivery attempts.", "outcome")
ATTEMPT_SECONDS = histogram("tallymark_webhook_attempt_seconds", "Duration of delivery attempts.")
# From the time of the alert by the leader's clock to the delivery by this instance's clock.
DELIVERED_SECONDS = histogram("tallymark_webhook_delivered_seconds", "Time from alert to delivery.")
GIVEN_UP = counter("tallymark_webhook_given_up_total", "Deliveries abandoned as dead letters.")
# Dashboards know this name. OpenMetrics allows no counter with it beside the gauge `DEAD`.
LETTERS = Family(
    "tallymark_webhook_dead_letters_total", "unknown", "Alias of tallymark_webhook_given_up_total."
)
OWNED = gauge("tallymark_webhook_owned", "Webhooks of this instance.")
# As far as this instance knows.
UNOWNED = gauge("tallymark_webhook_unowned", "Webhooks without an instance.")
PENDING = gauge("tallymark_webhook_pending", "Failed deliveries to be retried.")
OUTSTANDING = gauge("tallymark_webhook_outstanding", "Undelivered alerts, failed deliveries included.")
DEAD = gauge("tallymark_webhook_dead_letters", "Dead letters of this instance's webhooks.")
PAUSED = gauge("tallymark_webhook_paused", "Paused webhooks of this instance.")
WRITES = counter("tallymark_webhook_progress_writes_total", "Writes of webhooks' progress.")
WRITE_FAILURES = counter(
    "tallymark_webhook_progress_failures_total", "Failed progress writes, which are retried."
)
# This instance notices the loss when it writes a webhook's progress.
LOST = counter("tallymark_webhook_lost_total", "Webhooks lost to another instance.")
# The history of keys is included. Of etcd's members, the fullest counts.
DATABASE = gauge("tallymark_coordinator_database_bytes", "Bytes in use in the coordinator's database.")
# etcd's quota limits the file. 0 where a store embeds the coordinator.
DATABASE_FILE = gauge("tallymark_coordinator_file_bytes", "Size of etcd's database file.")
# Once the quota is reached, no store can begin to lead.
DATABASE_QUOTA = gauge("tallymark_coordinator_quota_bytes", "Quota of the coordinator's database.")
# 1 usually, less where the coordinator's database is nearly full, 0 where no progress is written
# (`write_quota`).
FRACTION = gauge("tallymark_webhook_progress_share", "Allowed fraction of the normal progress write rate.")
LEASE = gauge("tallymark_webhook_lease", "1 while this instance has its lease.")


def add_webhooks(webhooks: Webhooks, scrape: Scrape) -> None:
    """Add the present values to a scrape."""
    counters, owners = webhooks.counters, webhooks.owners
    for kind, count in counters.attempts.items():
        scrape.add(ATTEMPTS, count, kind.value)
    scrape.add_histogram(ATTEMPT_SECONDS, counters.attempt_ns)
    scrape.add_histogram(DELIVERED_SECONDS, counters.delivered_ns)
    scrape.add(GIVEN_UP, counters.letters)
    scrape.add(LETTERS, counters.letters)
    endpoints = list(owners.endpoints.values())
    outboxes = [endpoint.outbox for endpoint in endpoints if endpoint.outbox is not None]
    scrape.add(OWNED, len(endpoints))
    scrape.add(UNOWNED, sum(owners.owners.is_free(one) for one in owners.webhooks.records))
    scrape.add(PENDING, sum(outbox.failed for outbox in outboxes))
    scrape.add(OUTSTANDING, sum(outbox.outstanding for outbox in outboxes))
    scrape.add(DEAD, sum(outbox.letters for outbox in outboxes))
    scrape.add(PAUSED, sum(endpoint.is_paused for endpoint in endpoints))
    scrape.add(WRITES, counters.writes)
    scrape.add(WRITE_FAILURES, counters.write_failures)
    scrape.add(LOST, counters.lost)
    scrape.add(LEASE, int(owners.has_lease))
    database = webhooks.database
    scrape.add(FRACTION, database.fraction)
    if database.size is not None:
        scrape.add(DATABASE, database.size.used_bytes)
        scrape.add(DATABASE_FILE, database.size.file_bytes)
        scrape.add(DATABASE_QUOTA, database.size.quota_bytes)
