"""The telemetry of an instance's senders, read at each scrape."""

from __future__ import annotations

from tallymark_alerts.senders import Senders
from tallymark_runtime.monitoring.telemetry import Family, Scrape

RUNNING = Family("tallymark_sender_owned", "gauge", "Senders of this instance.")
PAUSED = Family("tallymark_sender_paused", "gauge", "Paused senders of this instance.")
REPORTS = Family("tallymark_sender_reports_total", "counter", "Reports accepted by endpoints.")
FAILURES = Family("tallymark_sender_failures_total", "counter", "Failed attempts to send a report.")
RUN_FAILURES = Family("tallymark_sender_round_failures_total", "counter", "Sender runs that failed.")
# As of the last run; usage that waits for a person is included.
BEHIND = Family("tallymark_sender_behind_accounts", "gauge", "Accounts with usage to report.")
# A person has to check whether the endpoint has them: `tallymark senders show`.
UNCLEAR = Family("tallymark_sender_unclear", "gauge", "Reports with an unknown outcome.")


class SendersTelemetry:
    """Reads the telemetry of an instance's senders. Give it to `Telemetry.add`."""

    def __init__(self, senders: Senders) -> None:
        self._senders = senders

    def __call__(self, scrape: Scrape) -> None:
        """Add the present values."""
        senders = self._senders
        running = list(senders.running.values())
        scrape.add(RUNNING, len(running))
        scrape.add(PAUSED, sum(reporter.is_paused for reporter in running))
        scrape.add(REPORTS, senders.reports + sum(reporter.reports for reporter in running))
        scrape.add(FAILURES, senders.failures + sum(reporter.failures for reporter in running))
        scrape.add(RUN_FAILURES, senders.run_failures)
        scrape.add(BEHIND, sum(reporter.tally.accounts_behind for reporter in running))
        scrape.add(UNCLEAR, sum(reporter.tally.unclear_count for reporter in running))
