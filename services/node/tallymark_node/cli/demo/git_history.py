"""`tallymark demo --git`: meters a git repository's history and shows example queries.

The demo starts its own server and loads the history through the SDK over loopback, as an application would,
with several requests in flight. It then runs the queries that a billing page would run. Every (commit, file)
pair is one event of each metric, and authors are accounts. Before it shows the totals, the demo compares them
with a recount of the history.
"""

from __future__ import annotations

import asyncio
import itertools
import shlex
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from tallymark import (
    AccountTotal,
    AggType,
    AlertThreshold,
    AlreadyExistsError,
    AsyncClient,
    DimensionFilter,
    InvalidRequestError,
    MetricSchema,
    Period,
    PeriodType,
    Receipt,
)
from tallymark_node import output
from tallymark_node.cli.demo import git_log
from tallymark_node.cli.demo.git_log import Change
from tallymark_node.cli.demo.server import Outcome, ServerOptions, bar, serve, show_alerts
from tallymark_node.cli.progress import ProgressBar
from tallymark_node.cli.querying.usage import group_text
from tallymark_node.output import many
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_runtime.system.clock import RealClock

BATCH_CHANGES: Final = 2_000
BATCHES_IN_FLIGHT: Final = 4
ACCOUNTS_SHOWN: Final = 8
MONTHS_SHOWN: Final = 12
GROUPS_SHOWN: Final = 10
RECOUNT_ACCOUNTS_MAX: Final = 10_000  # the most that one ranking can return
_COMMIT_DIGITS: Final = 10
_PATH_SHOWN: Final = 200  # characters
_PLAIN_SECONDS: Final = 2  # between two lines of progress without a terminal

CODES: Final = (
    "files_changed",
    "lines_added",
    "largest_change",
    "last_change",
    "files_touched",
)
COUNT, LINES, LARGEST, LAST, DISTINCT = CODES


class Loaded(msgspec.Struct):
    """The changes read and stored, and a recount in plain Python."""

    changes: int = 0
    events: int = 0
    stored: int = 0
    duplicates: int = 0
    refused: int = 0
    names: dict[str, str] = {}  # each account's newest author name
    lines: Counter[str] = msgspec.field(default_factory=Counter)  # added, by account
    first_s: int = 0  # times of the oldest and the newest change
    last_s: int = 0


async def run(
    options: ServerOptions, path: Path, limit: int | None, stop: asyncio.Event, report: Callable[[str], None]
) -> int:
    """Load the history, or its newest `limit` changes, show the queries, and with `stay` wait.

    Return the exit status.

    Raises:
        InvalidRequestError: the repository at `path`, as `repository` returns it, has no history.
    """
    changes = itertools.islice(git_log.read(path), limit)
    first = await asyncio.to_thread(_take, changes)
    if not first:
        raise InvalidRequestError(f"the repository at {path} has no changes to meter")

    async def load_and_show(client: AsyncClient) -> Outcome | None:
        schemas = [await _create(client, schema) for schema in metric_schemas(first)]
        loaded = await _load(client, itertools.chain(first, changes), stop)
        if stop.is_set():
            return None
        status = await _check(client, loaded, fresh=options.data_dir is None)
        best = await _show(client, loaded, schemas)
        year = output.moment(max(0, loaded.last_s) * 10**9)[:4]
        return Outcome(
            status=status,
            commands=_commands(best),
            screen=f"metrics/{LINES}?period={year}",
            screen_content="from the year's total down to the events of one commit",
        )

    return await serve(options, f"the history of {path}", load_and_show, stop, report)


# --- metrics ------------------------------------------------------------------------------------------------


def repository(path: Path | None) -> Path:
    """Return the top folder of the repository of `path`; None: this package's repository, or the current one.

    Raises:
        InvalidRequestError: there is no repository.
    """
    if path is None:
        package = Path(__file__).resolve()
        path = next((folder for folder in package.parents if (folder / ".git").exists()), Path())
    try:
        found = _rev_parse(path, "--show-toplevel")
        if found.returncode != 0:  # a bare repository has no top folder, but git reads its history
            found = _rev_parse(path, "--absolute-git-dir")
    except FileNotFoundError:
        raise InvalidRequestError(
            "git is not installed; the demo reads a repository's history with it"
        ) from None
    if found.returncode != 0:
        said = found.stderr.decode("utf-8", "replace").strip().splitlines()[-1:]
        detail = f" ({said[0]})" if said else ""
        raise InvalidRequestError(
            f"{path.absolute()} is not in a git repository: give one with --git PATH{detail}"
        )
    return Path(found.stdout.decode("utf-8", "surrogateescape").rstrip("\n") or path)


def _rev_parse(path: Path, option: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(["git", "-C", str(path), "rev-parse", option], capture_output=True, check=False)


def metric_schemas(sample: list[Change]) -> list[MetricSchema]:
    """Return the metrics, with thresholds that a history like the sample reaches, however small."""
    dimensions = [DimensionFilter(key="area"), DimensionFilter(key="kind")]
    files: Counter[tuple[str, int]] = Counter()
    lines: Counter[tuple[str, int]] = Counter()
    for change in sample:
        month = change.account, change.time_s // (30 * 86_400)
        files[month] += 1
        lines[month] += change.added
    many_files = power_of_ten(max(files.values()))
    many_lines = power_of_ten(max(lines.values()))

    def schema(code: str, agg_type: AggType, description: str, *thresholds: AlertThreshold) -> MetricSchema:
        return MetricSchema(
            code=code,
            name=code.replace("_", " ").capitalize(),
            agg_type=agg_type,
            filters=dimensions,
            thresholds=list(thresholds),
            period_type=PeriodType.CALENDAR,
            description=description,
        )

    return [
        schema(
            COUNT,
            AggType.COUNT,
            "files changed, once per commit",
            AlertThreshold(code=f"every_{many_files}_files", value=many_files, recurring=True),
        ),
        schema(
            LINES,
            AggType.SUM,
            "lines added",
            AlertThreshold(code=f"first_{many_lines}_lines", value=many_lines),
        ),
        schema(LARGEST, AggType.MAX, "lines touched in one file by one commit, at most"),
        schema(LAST, AggType.LATEST, "lines touched by the last change"),
        schema(DISTINCT, AggType.COUNT_UNIQUE, "distinct files touched"),
    ]


def power_of_ten(value: int) -> int:
    """Return the greatest power of ten up to a value, at least 1."""
    return int(10 ** (len(str(max(value, 1))) - 1))


async def _create(client: AsyncClient, schema: MetricSchema) -> MetricSchema:
    try:
        return await client.metrics.create(schema)
    except AlreadyExistsError:
        return await client.metrics.get(schema.code)  # the data folder was used before


# --- loading ------------------------------------------------------------------------------------------------


def _take(changes: Iterator[Change]) -> list[Change]:
    return list(itertools.islice(changes, BATCH_CHANGES))


async def _load(client: AsyncClient, changes: Iterator[Change], stop: asyncio.Event) -> Loaded:
    """Store every change as an event of each metric, with several batches in flight."""
    loaded = Loaded()
    # Of several changes with the same time the last stored one is the latest, so these events are sent in
    # order.
    in_order = asyncio.Lock()
    under_way: list[asyncio.Task[Sequence[Receipt]]] = []
    with _Progress(loaded) as progress:
        while not stop.is_set():
            batch = await asyncio.to_thread(_take, changes)
            if not batch:
                break
            _count(loaded, batch)
            under_way.append(asyncio.create_task(_store(client, batch, in_order)))
            if len(under_way) >= BATCHES_IN_FLIGHT:
                _settle(loaded, await under_way.pop(0))
                progress.update()
        for task in under_way:
            _settle(loaded, await task)
            progress.update()
    return loaded


async def _store(client: AsyncClient, batch: list[Change], in_order: asyncio.Lock) -> Sequence[Receipt]:
    accounts = [change.account for change in batch]
    common: dict[str, Any] = {
        "account_ids": accounts,
        "timestamps_ns": [change.time_s * 10**9 for change in batch],
        "ids": [change.event_id for change in batch],
        "properties": {
            "area": [change.area for change in batch],
            "kind": [change.kind for change in batch],
            "commit": [change.commit[:_COMMIT_DIGITS] for change in batch],
            "file": [change.path[:_PATH_SHOWN] for change in batch],
        },
    }
    sizes = [change.added + change.deleted for change in batch]

    async def last() -> Receipt:
        async with in_order:
            return await client.ingest_columns(LAST, values=sizes, **common)

    return await asyncio.gather(
        last(),
        client.ingest_columns(COUNT, **common),
        client.ingest_columns(LINES, values=[change.added for change in batch], **common),
        client.ingest_columns(LARGEST, values=sizes, **common),
        client.ingest_columns(DISTINCT, values=[change.path_hash for change in batch], **common),
    )


def _count(loaded: Loaded, batch: list[Change]) -> None:
    loaded.changes += len(batch)
    for change in batch:
        loaded.names.setdefault(change.account, change.author or change.email or "(unknown)")
        loaded.lines[change.account] += change.added
    times = [change.time_s for change in batch]
    loaded.first_s = min(times) if loaded.changes == len(batch) else min(loaded.first_s, *times)
    loaded.last_s = max(loaded.last_s, *times)


def _settle(loaded: Loaded, receipts: Sequence[Receipt]) -> None:
    for receipt in receipts:
        loaded.events += receipt.n_events
        loaded.stored += receipt.n_stored
        loaded.duplicates += receipt.n_duplicates
        loaded.refused += receipt.n_rejected + receipt.n_conflicts


class _Progress:
    """The number of stored events: a moving line in a terminal, else a line now and then."""

    def __init__(self, loaded: Loaded) -> None:
        self._loaded = loaded
        self._clock = RealClock()
        self._started = self._told = self._clock.monotonic_ns()
        self._bar: ProgressBar | None = None

    def __enter__(self) -> _Progress:
        if sys.stdout.isatty():
            self._bar = ProgressBar(("spinner", "text"), self._text(), stderr=False)
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            self._bar.stop()
        output.line(self._text())

    def update(self) -> None:
        """Show the progress."""
        now = self._clock.monotonic_ns()
        if self._bar is not None:
            self._bar.update(self._text())
        elif now - self._told >= _PLAIN_SECONDS * 10**9:
            self._told = now
            output.line(self._text())

    def _text(self) -> str:
        loaded = self._loaded
        seconds = (self._clock.monotonic_ns() - self._started) / 1e9
        text = (
            f"{many(loaded.changes, 'change')} by {many(len(loaded.names), 'author')} "
            f"as {loaded.events:,} events (five metrics each), stored in {seconds:.1f} s"
        )
        if loaded.duplicates:
            text += f"; {loaded.duplicates:,} events were stored before"
        if loaded.refused:
            text += f"; {loaded.refused:,} events refused (their time is before 1970 or in the future)"
        return text


# --- queries ------------------------------------------------------------------------------------------------


async def _check(client: AsyncClient, loaded: Loaded, *, fresh: bool) -> int:
    """Compare every account's total with the recount; return the exit status."""
    if not fresh or loaded.refused or loaded.duplicates or len(loaded.names) > RECOUNT_ACCOUNTS_MAX:
        return 0
    rows = await client.top_accounts(LINES, ALL_TIME, limit=RECOUNT_ACCOUNTS_MAX)
    if {row.account: row.value.sum for row in rows} == dict(loaded.lines):
        which = (
            "the account's total equals" if len(rows) == 1 else f"all {len(rows):,} accounts' totals equal"
        )
        output.line(f"{which} a recount of the history")
        return 0
    output.line("ERROR: totals differ from a recount of the history")
    return 1


async def _show(client: AsyncClient, loaded: Loaded, schemas: list[MetricSchema]) -> str:
    """Print the tables. Return the account with the highest usage."""
    best = await client.top_accounts(LINES, ALL_TIME, limit=ACCOUNTS_SHOWN)
    output.line()
    await _show_accounts(client, loaded, best)
    # If the data folder was used before, it may have accounts that this history doesn't.
    account = best[0].account if best else next(iter(loaded.names))
    output.line()
    await _show_months(client, loaded, account)
    output.line()
    await _show_breakdown(client, loaded, account)
    output.line()
    await show_alerts(client, schemas)
    output.line()
    return account


async def _show_accounts(client: AsyncClient, loaded: Loaded, best: list[AccountTotal]) -> None:
    rows = []
    for entry in best:
        account = entry.account
        files, largest, last, distinct = await asyncio.gather(
            *(client.query(account, code, ALL_TIME) for code in (COUNT, LARGEST, LAST, DISTINCT))
        )
        rows.append(
            (
                _name(loaded, account),
                account,
                output.number(entry.value.sum),
                output.number(files.value.count),
                output.number(distinct.value.unique),
                output.number(largest.value.max),
                output.number(last.value.last_value),
            )
        )
    output.table(
        ("author", "account", LINES, COUNT, DISTINCT, LARGEST, LAST),
        rows,
        title="Accounts by lines added, all time",
        numbers={2, 3, 4, 5, 6},
    )


async def _show_months(client: AsyncClient, loaded: Loaded, account: str) -> None:
    end_ns = min((loaded.last_s + 1) * 10**9, TIME_END_NS)
    bounds = Period(max(0, loaded.first_s) * 10**9, max(end_ns, 10**9))
    series = await client.series(account, LINES, bounds, unit="month")
    used = [(period, stats) for period, stats in series if stats.count][-MONTHS_SHOWN:]
    most = max((stats.sum for _, stats in used), default=0)
    output.table(
        ("month", LINES, "files", ""),
        [
            (
                output.moment(period.start_ns)[:7],
                output.number(stats.sum),
                output.number(stats.count),
                bar(stats.sum, most=most),
            )
            for period, stats in used
        ],
        title=f"{_name(loaded, account)}: the last {len(used)} months with changes"
        if len(used) > 1
        else f"{_name(loaded, account)}: the month with changes",
        numbers={1, 2},
    )


async def _show_breakdown(client: AsyncClient, loaded: Loaded, account: str) -> None:
    rows = await client.breakdown(account, LINES, ALL_TIME, group_by=["area", "kind"])
    rows.sort(key=lambda row: (-row.value.sum, -row.value.count))
    shown = [
        (
            group_text(row.group["area"]),
            group_text(row.group["kind"]),
            output.number(row.value.sum),
            output.number(row.value.count),
        )
        for row in rows[:GROUPS_SHOWN]
    ]
    rest = rows[GROUPS_SHOWN:]
    if rest:
        lines, files = sum(row.value.sum for row in rest), sum(row.value.count for row in rest)
        shown.append((f"({len(rest):,} more)", "", output.number(lines), output.number(files)))
    output.table(
        ("area", "kind", LINES, "files"),
        shown,
        title=f"{_name(loaded, account)}: by top folder and file type, all time",
        numbers={2, 3},
    )


def _name(loaded: Loaded, account: str) -> str:
    return loaded.names.get(account, account)


def _commands(account: str) -> list[str]:
    shown = shlex.quote(account)
    return [
        "metrics list",
        f"usage {shown} {LINES} --period all --unit month",
        f"usage {shown} {DISTINCT} --period all",
        f"usage {shown} {COUNT} --period all --by kind",
        f"metrics top {COUNT} --period all",
        f"events {shown} --limit 5 --json",
    ]
