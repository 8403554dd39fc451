"""The telemetry of an instance's senders, read at each scrape."""

from __future__ import annotations

from tallymark_alerts.senders import Senders
from tallymark_runtime.monitoring.telemetry import Family, Scrape

RUNNING = Family("tallymark_sender_owned", "gauge", "Senders of this instance.")
PAUSED = Family("tallymark_sender_paused", "gauge", "Own senders that are paused.")
REPORTS = Family("tallymark_sender_reports_total", "counter", "Reports taken by endpoints.")
FAILURES = Family("tallymark_sender_failures_total", "counter", "Failed attempts to send a report.")
ROUND_FAILURES = Family("tallymark_sender_round_failures_total", "counter", "Rounds ended by an error.")
# As of the last round; usage that waits for a person is included.
BEHIND = Family("tallymark_sender_behind_accounts", "gauge", "Accounts with usage to report.")
# A person has to look whether the endpoint has them: `tallymark senders show`.
UNCLEAR = Family("tallymark_sender_unclear", "gauge", "Reports with a lost outcome.")


class SendersTelemetry:
    """Reads the telemetry of an instance's senders. Give it to `Telemetry.add`."""

    def __init__(self, senders: Senders) -> None:
        self._senders = senders

    def __call__(self, scrape: Scrape) -> None:
        """Add the present values."""
        senders = self._senders
        running = list(senders.running.values())
        scrape.add(RUNNING, len(running))
        scrape.add(PAUSED, sum(rounds.is_paused for rounds in running))
        scrape.add(REPORTS, senders.reports + sum(rounds.reports for rounds in running))
        scrape.add(FAILURES, senders.failures + sum(rounds.failures for rounds in running))
        scrape.add(ROUND_FAILURES, senders.round_failures)
        scrape.add(BEHIND, sum(rounds.tally.accounts_behind for rounds in running))
        scrape.add(UNCLEAR, sum(rounds.tally.unclear_count for rounds in running))
