"""A sender that runs in every server, and its endpoint, which takes each identifier once."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from typing import Any

from tallymark import AsyncClient, TallymarkError
from tallymark_alerts.senders.ports import Answer, Report, Verdict
from tallymark_alerts.senders.records import Sender
from tallymark_alerts.senders.report_log import report_log_schema
from tallymark_alerts.senders.runs.reporter import Reporter
from tallymark_alerts.senders.usage import ClusterUsage
from tallymark_protocol.periods.boundaries import HOUR_NS
from tallymark_protocol.periods.zones import UTC

from ..world.loop import SimulationError
from .changes import USED, USED_NS, Change
from .servers import Server

_SENDER_ID = "snd_0123456789abcdef"
_SENDER = Sender(
    kind="cloudevents", url="", secret="", metric_code=USED, metric_uid=1, event_name="usage", name="",
    account_ids=[], accounts=[], decimals=None, is_count=False, ledger_uid=1, cluster_id="",
    start_ns=USED_NS - HOUR_NS, created_at_ns=USED_NS,
)  # fmt: skip


class Endpoint:
    """The endpoint of a run."""

    def __init__(self, run: Any) -> None:
        self._run = run
        self._reports: dict[str, Report] = {}

    async def define(self, client: AsyncClient) -> None:
        """Create the sender's report log."""
        await client.metrics.create(report_log_schema(_SENDER_ID, await client.metrics.get(USED)))

    async def run_sender(self, server: Server) -> None:
        """Report now and then, in a server's process."""
        rng = self._run.new_rng()
        with contextlib.suppress(TallymarkError):
            client = await AsyncClient([server.address], key="", tls=False, _rng=rng).connect()
            while not server.is_stopping:
                with contextlib.suppress(TallymarkError):
                    await self._report(server, client)
                await asyncio.sleep(rng.uniform(0.5, 5))

    async def check(self, server: Server, found: set[Change]) -> None:
        """Report the rest from a restored server, and check that the endpoint has each of its units once."""
        client = await AsyncClient([server.address], key="", tls=False, _rng=self._run.new_rng()).connect()
        await self._report(server, client)
        surplus = Counter[str]()
        for report in self._reports.values():
            surplus[report.account] += report.amount
        for change in found:
            surplus[change.subject] -= 4**change.digit * (change.kind == USED)
        if wrong := {account: units for account, units in sorted(surplus.items()) if units}:
            raise SimulationError(f"BUCKET-3: the endpoint's totals differ from the server's by {wrong}")

    async def _report(self, server: Server, client: AsyncClient) -> None:
        usage, rng = ClusterUsage(_SENDER_ID, _SENDER, client), self._run.new_rng()
        await Reporter(
            _SENDER_ID, _SENDER, UTC, usage, self, None, server.clock, rng, backup=server.backup.port
        ).run()

    async def send(self, report: Report) -> Answer:
        self._run.trace("endpoint", "gets %d for %s", report.amount, report.account)
        self._run.counts["reports"] += 1
        if report.amount < 0:
            self._run.found(f"BUCKET-3: a report takes {-report.amount} back from {report.account}", None)
        self._reports.setdefault(report.identifier, report)
        await asyncio.sleep(0.05)
        return Answer(Verdict.TAKEN)
