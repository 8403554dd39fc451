"""The readers whose numbers get onto invoices: the export, and a sender."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from tallymark import AsyncClient, TallymarkError
from tallymark_alerts.senders.metrics import Corrections
from tallymark_alerts.senders.ports import Answer, Report, Verdict
from tallymark_alerts.senders.records import Sender
from tallymark_alerts.senders.report_log import report_log_schema
from tallymark_alerts.senders.runs.reporter import Reporter
from tallymark_alerts.senders.usage import ClusterUsage
from tallymark_documents.exports import rows as exports
from tallymark_protocol.periods.boundaries import ALL_TIME, HOUR_NS
from tallymark_protocol.periods.zones import UTC

from ..world.loop import SimulationError
from .jobs import ACCOUNTS, Job, Totals

_SENDER_ID = "snd_0123456789abcdef"


async def exported(client: AsyncClient, codes: Sequence[str]) -> Totals:
    """Return the totals of an export."""
    found: Totals = {}

    @contextlib.contextmanager
    def writer() -> Iterator[Any]:
        rows: list[list[str]] = []
        yield rows.extend
        found.update({(row[2], int(row[1])): int(row[5]) for row in rows if row[6] != "0"})

    schemas = [await client.metrics.get(code) for code in codes]
    sources = [partial(exports.Rows(client, ALL_TIME).of_metrics, schemas)]
    await exports.write_lines(client, codes, sources, writer)
    return found


class Reporting:
    """A sender of a job's metric, and its endpoint.

    Attributes:
        received: by account the sum of the reports.
    """

    def __init__(self, job: Job) -> None:
        self.received: Counter[int] = Counter()
        self.reports: set[str] = set()
        self._job = job
        (self._code,) = job.codes

    async def prepare(self, client: AsyncClient, clock: Any, rng: random.Random) -> None:
        """Create the sender's ledger."""
        await client.metrics.create(report_log_schema(_SENDER_ID, await client.metrics.get(self._code)))
        sender = Sender(
            kind="cloudevents", url="", secret="", metric_code=self._code, metric_uid=1, event_name="usage",
            name="", account_ids=[],
            accounts=[], decimals=None, is_count=False, ledger_uid=1, cluster_id="",
            start_ns=self._job.used_ns - HOUR_NS, created_at_ns=self._job.used_ns,
        )  # fmt: skip
        usage = ClusterUsage(_SENDER_ID, sender, client)
        self._reporter = Reporter(_SENDER_ID, sender, UTC, usage, self, None, clock, rng)

    async def report(self) -> None:
        """Report what is due, unless the cluster doesn't answer."""
        with contextlib.suppress(TallymarkError):
            await self._reporter.run(Corrections())

    async def send(self, report: Report) -> Answer:
        """Take a report, once."""
        await asyncio.sleep(0)
        if report.identifier not in self.reports:
            self.reports.add(report.identifier)
            self.received[report.account_id] += report.amount
        total = self.received[report.account_id]
        if total not in {state[self._code, report.account_id] for state in self._job.states}:
            raise SimulationError(f"OP-3: the endpoint has got {total} for account {report.account_id}")
        return Answer(Verdict.TAKEN)

    def is_complete(self) -> bool:
        """Return whether the endpoint has the job's last state."""
        return all(
            self.received[account] == self._job.states[-1][self._code, account] for account in ACCOUNTS
        )
