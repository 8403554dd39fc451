"""The telemetry of an instance's senders, read at each scrape."""

from __future__ import annotations

from tallymark_alerts.senders import Senders
from tallymark_runtime.monitoring.telemetry import Scrape, counter, gauge

RUNNING = gauge("tallymark_sender_owned", "Senders of this instance.")
PAUSED = gauge("tallymark_sender_paused", "Paused senders of this instance.")
REPORTS = counter("tallymark_sender_reports_total", "Reports accepted by endpoints.")
FAILURES = counter("tallymark_sender_failures_total", "Failed attempts to send a report.")
RUN_FAILURES = counter("tallymark_sender_round_failures_total", "Sender runs that failed.")
# As of the last run; usage that waits for a person is included.
BEHIND = gauge("tallymark_sender_behind_accounts", "Accounts with usage to report.")
# A person has to check whether the endpoint has them: `tallymark senders show`.
UNCLEAR = gauge("tallymark_sender_unclear", "Reports with an unknown outcome.")


def add_senders(senders: Senders, scrape: Scrape) -> None:
    """Add the present values to a scrape."""
    running = list(senders.running.values())
    scrape.add(RUNNING, len(running))
    scrape.add(PAUSED, sum(reporter.is_paused for reporter in running))
    scrape.add(REPORTS, senders.reports + sum(reporter.reports for reporter in running))
    scrape.add(FAILURES, senders.failures + sum(reporter.failures for reporter in running))
    scrape.add(RUN_FAILURES, senders.run_failures)
    scrape.add(BEHIND, sum(reporter.tally.accounts_behind for reporter in running))
    scrape.add(UNCLEAR, sum(reporter.tally.unclear_count for reporter in running))
