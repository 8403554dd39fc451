"""Recounts a statement's events from the files of an archive, without a server."""

from __future__ import annotations

import errno
import itertools
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import pyarrow as pa
import pyarrow.dataset as ds

from tallymark import AggType, InvalidRequestError, MetricSchema, OperationType, PeriodType
from tallymark_node import output
from tallymark_node.cli.checking.recount import AmountRecount, Recount
from tallymark_protocol.arithmetic.aggregations import aggregation_of
from tallymark_protocol.definitions.join_spans import clipped
from tallymark_protocol.periods.instants import to_ns
from tallymark_protocol.periods.timelines import NO_TOTAL, Timeline, plus
from tallymark_protocol.periods.zones import transitions
from tallymark_store.fold.erased_accounts import ERASED_TEXT

_ATTEMPTS: Final = 5
_MANIFEST: Final = "MANIFEST.json"
_COLUMNS: Final = (
    "metric_uid",
    "time_ns",
    "append_time_ns",
    "value",
    "value_text",
    "value_kind",
    "operation",
    "partition",
    "offset",
)
_OPERATIONS: Final = {
    "none": OperationType.NONE,
    "add": OperationType.ADD,
    "remove": OperationType.REMOVE,
}


class ArchivedEvent(NamedTuple):
    """An event as `Recount` takes it."""

    value: Any
    timestamp_ns: int
    stored_at_ns: int
    operation_type: OperationType
    partition: int
    offset: int


class _StatementPart(NamedTuple):
    """A part of a statement's metric."""

    name: str
    is_voided: bool
    ranges: list[tuple[int, int]]  # of event time, in which it counts
    events: int
    total: int | None


def differences_from_archive(
    statement: dict[str, Any], folder: Path, corrected: Path | None = None
) -> list[str]:
    """Return what differs between a statement and an archive's events: "events", "total", or a part's name.

    `corrected` is a file with the output of `tallymark events --json`. Events that name a correction there
    don't count.

    Raises:
        InvalidRequestError: the folder has no archive, or lacks some of its files.
    """
    if "closed_at" in statement:
        raise InvalidRequestError(
            "the statement belongs to a closed bill, and the archive doesn't record which events and loads "
            "arrived after the closing: verify it with a server"
        )
    out = set() if corrected is None else _taken_out(corrected)
    for _ in range(_ATTEMPTS):
        try:
            return _differences(statement, folder, out)
        except FileNotFoundError as error:  # a server may have merged the file with others meanwhile
            lacking = error.filename
    raise InvalidRequestError(
        f"the archive lacks the file {lacking}: copy it there from the archive's remote storage"
    )


def _taken_out(listed: Path) -> set[tuple[int, int]]:
    """Return the places of the corrected events in a list. Raises InvalidRequestError."""
    try:
        with listed.open("rb") as lines:
            events = (json.loads(line) for line in lines if line.strip())
            return {(event["partition"], event["offset"]) for event in events if event.get("correction")}
    except ValueError, RecursionError, KeyError, AttributeError, TypeError:
        raise InvalidRequestError(f"{listed} is not the output of `tallymark events --json`") from None


def _differences(statement: dict[str, Any], folder: Path, out: set[tuple[int, int]]) -> list[str]:
    aggregation = aggregation_of(AggType[statement["aggregation"].upper()])
    if aggregation.is_over_time:
        return _differences_over_time(statement, folder, out)
    ordered = {
        int(key): (int(offset), int(since)) for key, (offset, since) in statement.get("ordered", {}).items()
    }
    parts = _parts(statement, adds_up=aggregation.adds_up)
    whole, voided = Recount(aggregation, ordered), Recount(aggregation, ordered)
    by_part = {key: Recount(aggregation, ordered) for key in parts}
    for account, ranges in _accounts(statement).items():
        for uid, event in _events(folder, account, [uid for one, uid in parts if one == account]):
            part = parts[account, uid]
            if (
                (event.partition, event.offset) not in out
                and _is_in(ranges, event)
                and _is_in(part.ranges, event)
            ):
                (voided if part.is_voided else whole).take(event)
                by_part[account, uid].take(event)
    found = [
        part.name
        for key, part in parts.items()
        if by_part[key].count != part.events
        or (aggregation.adds_up and output.total(aggregation, by_part[key]) != part.total)
    ]
    total = output.total(aggregation, whole)
    if total is not None and aggregation.adds_up:
        total -= output.total(aggregation, voided) or 0
    if str(whole.count - voided.count) != statement["events"]:
        found.append("events")
    if (None if total is None else str(total)) != statement["total"]:
        found.append("total")
    return found


def _differences_over_time(statement: dict[str, Any], folder: Path, out: set[tuple[int, int]]) -> list[str]:
    """Return the differences of a level, which counts in its account's and part's ranges, whenever set."""
    terms = statement["over_time"] | {"period_type": PeriodType[statement["over_time"]["period_type"]]}
    schema = MetricSchema(
        code=statement["metric"], agg_type=AggType[statement["aggregation"].upper()], **terms
    )
    period, accounts = (to_ns(statement["from"]), to_ns(statement["to"])), _accounts(statement)
    whole, found = NO_TOTAL, []
    for (account, uid), part in _parts(statement, adds_up=False).items():
        pieces, _ = clipped(accounts[account], list(itertools.chain(*part.ranges)))
        spans = list(itertools.chain(*pieces))
        counted = AmountRecount(
            Timeline(schema, transitions(schema.time_zone), [period], period[1], cuts=spans), spans
        )
        for _, event in _events(folder, account, [uid]):
            if (event.partition, event.offset) not in out:
                counted.take(event)
        whole = plus(whole, counted.total, -1 if part.is_voided else 1)
        if counted.total.events != part.events:
            found.append(part.name)
    if str(whole.events) != statement["events"]:
        found.append("events")
    if str(schema.aggregation.total(0, 0, None, None, None, held=whole.held)) != statement["total"]:
        found.append("total")
    return found


def _is_in(ranges: list[tuple[int, int]], event: ArchivedEvent) -> bool:
    return any(start <= event.timestamp_ns < end for start, end in ranges)


def _accounts(statement: dict[str, Any]) -> dict[int, list[tuple[int, int]]]:
    """Return by account the ranges in which its events count in a statement, the statement's own first."""
    own = statement["account_id"]
    found = statement.get("accounts", {own: [[statement["from"], statement["to"]]]})
    return {
        int(account): [(to_ns(start), to_ns(end)) for start, end in found[account]]
        for account in sorted(found, key=lambda account: (account != own, int(account)))
    }


def _parts(statement: dict[str, Any], *, adds_up: bool) -> dict[tuple[int, int], _StatementPart]:
    """Return the parts of a statement by the account and the uid under which the archive has their events."""
    period = to_ns(statement["from"]), to_ns(statement["to"])
    found = {
        (account, int(statement["metric_uid"])): _StatementPart(
            "events", is_voided=False, ranges=[period], events=0, total=0
        )
        for account in _accounts(statement)
    }
    for line in statement["lines"]:
        key = int(line.get("account_id", statement["account_id"])), int(line["metric_uid"])
        ranges = [(to_ns(start), to_ns(end)) for start, end in line.get("counts_in", [])] or [period]
        name = " ".join(filter(None, (line["kind"], line["load"])))
        known = found.get(key, _StatementPart(name, line["kind"] == "voided", ranges, 0, 0))
        total = None
        if adds_up:
            total = (known.total or 0) + int(line["total"])
        found[key] = known._replace(ranges=ranges, events=known.events + int(line["events"]), total=total)
    return found


def _events(folder: Path, account: int, uids: list[int]) -> Iterator[tuple[int, ArchivedEvent]]:
    """Yield the events of an account, with the uids of their metrics."""
    files = _files(folder)
    if not files:
        return
    wanted = (ds.field("account") == pa.scalar(account, pa.uint64())) & ds.field("metric_uid").isin(
        pa.array(uids, pa.uint64())
    )
    for batch in ds.dataset([str(file) for file in files], format="parquet").to_batches(
        columns=list(_COLUMNS), filter=wanted
    ):
        for row in batch.to_pylist():
            value = row["value"]
            if (row["value_text"] or "").startswith(ERASED_TEXT):
                raise InvalidRequestError(
                    f"account {account} was erased, so the archive lacks its strings: verify the statement "
                    "with a server"
                )
            if row["value_text"] is not None:
                value = int(row["value_text"]) if row["value_kind"] == "uint64" else row["value_text"]
            yield (
                row["metric_uid"],
                ArchivedEvent(
                    value,
                    row["time_ns"],
                    row["append_time_ns"],
                    _OPERATIONS[row["operation"]],
                    row["partition"],
                    row["offset"],
                ),
            )


def _files(folder: Path) -> list[Path]:
    """Return the files of one copy of each partition: the copy that reaches the furthest."""
    found: dict[int, tuple[int, Path, Any]] = {}
    for path in sorted(folder.rglob(_MANIFEST)):
        manifest = json.loads(path.read_bytes())
        known = found.get(manifest["partition"])
        if known is None or known[0] < manifest["end_offset"]:
            found[manifest["partition"]] = manifest["end_offset"], path, manifest
    if not found:
        raise InvalidRequestError(
            f"{folder} has no archive: give the folder that contains the partitions' {_MANIFEST}"
        )
    files = []
    for _, path, manifest in found.values():
        for item in manifest["files"]:
            file = path.parent / item["name"]
            if not file.exists():
                # As the archive's remote storage has it.
                file = path.parent / f"{file.stem}-{item['crc32c']:08x}{file.suffix}"
            if not file.exists():
                raise FileNotFoundError(errno.ENOENT, "no such file", str(path.parent / item["name"]))
            files.append(file)
    return files
