"""Loads files of CloudEvents for `tallymark ingest`."""

from __future__ import annotations

import asyncio
import shlex
from typing import TYPE_CHECKING, Final

from tallymark_node import output
from tallymark_node.cli.common import STATUS_REFUSED, Options, ignore_unread, tell
from tallymark_node.cli.recording.ingest_outcome import confirm_load, differing_note, warn
from tallymark_node.cli.recording.ingest_request import IN_FLIGHT, Request, saved_selection
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import MetricList, MetricsResult

if TYPE_CHECKING:
    from tallymark import AsyncClient, MetricSchema
    from tallymark_files.formats.tables import BadRow
    from tallymark_files.ingestion.cloud_events import CloudPreview, CloudTable, CountedLines, Counting
    from tallymark_files.streams.compression import SourceFile

_TYPES_SHOWN: Final = 20


async def load_cloud_events(
    options: Options,
    client: AsyncClient,
    source: SourceFile,
    request: Request,
    existing: dict[str, MetricSchema],
) -> int | None:
    """Load a file of CloudEvents for which there are metrics, and return the exit status.

    Return None for any other file.
    """
    from tallymark import internal

    table = None if source.is_live else await asyncio.to_thread(_table_of, source, request)
    if table is None:
        return None
    from tallymark_files.ingestion.cloud_events import check_loads, counting_of, preview_types

    counting = counting_of(existing.values())
    look = await asyncio.to_thread(preview_types, table, counting)
    if not look.counted:
        return None
    # The server refuses types that would count in part, because the key doesn't cover all metrics that count
    # them.
    await internal.call(
        client, MetricList(types=[kind for kind in look.types if kind in counting]), MetricsResult, None
    )
    if request.load_name is not None:
        check_loads(existing[code] for code in look.counted)
    if not options.as_json:
        _show(source.name, look, counting, table.filtered)
    if request.is_look:
        warn((), table.warnings)
        if options.as_json:
            counts = {"rows": look.lines + table.filtered, "filtered": table.filtered}
            output.document({"types": dict(look.types), "counts_for": dict(look.counted), **counts})
        return 0
    if not request.is_sure:
        confirm_load(look.counted.total())
    return await _Load(options, client, table, counting, request).run(list(look.counted))


def _table_of(source: SourceFile, request: Request) -> CloudTable | None:
    """Return the file's table if it has CloudEvents."""
    from tallymark_files.cells.columns import UnclearError
    from tallymark_files.formats.detection import open_table
    from tallymark_files.ingestion.cloud_events import cloud_table

    try:
        table = open_table(source, request.form)
    except InvalidRequestError, UnclearError:
        return None  # the other way to load it says what is wrong
    return cloud_table(table, request.said.where)


def _show(name: str, look: CloudPreview, counting: Counting, filtered: int) -> None:

    output.line(f"{output.printable(name)}: {look.lines:,} CloudEvents, by type")
    rows = [
        (
            kind or "(not a CloudEvent)",
            f"{count:,}",
            ", ".join(schema.code for schema in counting.get(kind, ())) or "no metric: left out",
        )
        for kind, count in look.types.most_common(_TYPES_SHOWN)
    ]
    output.table(("type", "events", "metrics"), rows, numbers={1})
    if filtered:
        output.line(f"filtered: {filtered:,} more, which --where excludes")


class _Load:
    """Sends a file's events, several requests at a time."""

    def __init__(
        self, options: Options, client: AsyncClient, table: CloudTable, counting: Counting, request: Request
    ) -> None:

        self._options = options
        self._client = client
        self._table = table
        self._counting = counting
        self._request = request
        self._rejects = request.rejects(table.header, shlex.join(["--yes", *saved_selection(request)]))
        self._staged = request.staged_loads(client)
        self.rows = self.stored = self.duplicates = self.differing = self.left_out = 0
        self._accounts: set[int | str] = set()  # at most about `ACCOUNTS_MAX`

    async def run(self, metrics: list[str]) -> int:
        """Load the file, whose events count for `metrics`. Return the exit status."""
        from tallymark_files.ingestion.cloud_events import counted_lines

        pending: list[asyncio.Task[list[BadRow]]] = []
        parts = counted_lines(self._table, self._counting)
        try:
            while (usage := await asyncio.to_thread(next, parts, None)) is not None:
                if len(pending) >= (self._request.in_flight or IN_FLIGHT):
                    self._reject(await pending.pop(0))
                pending.append(asyncio.create_task(self._send(usage)))
            while pending:
                self._reject(await pending.pop(0))
        finally:
            for task in pending:
                task.cancel()
            self._rejects.close()
        if not self._rejects.count:
            self._rejects.remove_stale()
        warn(self._accounts, self._table.warnings)
        with ignore_unread():
            self._report()
        if self._staged is not None:
            await self._staged.finish(
                applies=self._request.applies,
                rejected=self._rejects.count,
                as_json=self._options.as_json,
                metrics=metrics,
            )
        return STATUS_REFUSED if self._rejects.count else 0

    def _reject(self, rows: list[BadRow]) -> None:
        for row in rows:
            self._rejects.add(row)

    async def _send(self, usage: CountedLines) -> list[BadRow]:
        """Store events, and return the refused lines."""
        from tallymark_files.ingestion.cloud_events import store_lines
        from tallymark_files.ingestion.preview import ACCOUNTS_MAX

        if len(self._accounts) < ACCOUNTS_MAX:
            self._accounts.update(event.account_id for event in usage.events)
        done = await store_lines(self._client, usage, self._staged)
        self.stored += done.stored
        self.duplicates += done.duplicates
        self.differing += done.differing
        self.rows += usage.lines
        self.left_out += usage.left_out
        return done.refused

    def _report(self) -> None:

        rejects, filtered = self._rejects, self._table.filtered
        if self._options.as_json:
            document = {
                "rows": self.rows + filtered,
                "stored": self.stored,
                "duplicates": self.duplicates,
                "differing": self.differing,
                "rejected": rejects.count,
                "left_out": self.left_out + filtered,
                "filtered": filtered,
                "rejects_file": rejects.path if rejects.count else None,
            }
            output.document(document)
            return
        facts = [
            ("events in the file", f"{self.rows + filtered:,}"),
            ("stored", f"{self.stored:,}, counting each event once per matching metric"),
            ("stored before", f"{self.duplicates:,}{differing_note(self.differing)}"),
            ("rejected", f"{rejects.count:,}" + (f", see {rejects.path}" if rejects.count else "")),
            ("left out", f"{self.left_out:,}, because no metric counts their types"),
        ]
        if filtered:
            facts.append(("filtered", f"{filtered:,}, which --where excludes"))
        output.facts(facts)
        for line, reason in rejects.first:
            tell(f"  line {line}: {output.printable(reason)}")
