"""Writes the events that a bucket lacks as an outbox's kept files, and lists the other lost changes.

An outbox keeps the types of ids, and scaled values. `tallymark outbox resend` sends it only to the same
cluster, and refuses events whose ids that cluster may have forgotten.

::

    set-aside/1/lost/events           events with their senders' ids
    set-aside/1/lost/without-ids      events whose retries no server can recognise
    set-aside/1/lost/unacknowledged   in place of both, if the server had `backup_wait`
    set-aside/1/lost/changes.txt      all else
    set-aside/1/lost/summary.json     `_Summary`
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import re
import shlex
import shutil
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from tallymark.tracking.entries import Tracked
from tallymark.tracking.file_names import cluster_label
from tallymark.tracking.kept_files import line_of
from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.folder_mark import FolderMark
from tallymark_node.backup.continuous.set_aside.folder_events import PartitionEvents, Row, open_log
from tallymark_node.backup.continuous.set_aside.fork import Fork, find
from tallymark_node.backup.continuous.set_aside.retries import retried_offsets
from tallymark_node.data_folder import store_folder
from tallymark_node.output import many, printable
from tallymark_protocol.definitions import voids
from tallymark_protocol.messages import AuditEntry
from tallymark_protocol.metric_kinds import AUDIT_CODE, MetricKind, is_internal, kind_of
from tallymark_protocol.model import AggType, EventSource, OperationType
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.rules import audit
from tallymark_runtime.catalogs.operations import RECORDS, OperationRecord
from tallymark_runtime.cluster.records import (
    CLUSTER,
    FORMER_SOURCES,
    METRICS,
    SOURCES,
    Cluster,
    decimals_of,
    decode_value,
    metric_of,
    scaled_of,
    units_key,
)
from tallymark_runtime.coordinator import KeyValue
from tallymark_runtime.coordinator.local import read_image
from tallymark_runtime.disk import Disk, RealDisk
from tallymark_runtime.recovery.erased import requested_in
from tallymark_store.dedicated_threads import wait_despite_cancel
from tallymark_store.wal import Wal
from tallymark_store.whole_files import write_synced

_log = logging.getLogger(__name__)

SUMMARY: Final = "summary.json"
CHANGES: Final = "changes.txt"
_FILE_LINES: Final = 50_000  # a resend reads a whole file
_PLACE: Final = re.compile(r"the event at ([0-9]+):([0-9]+)")
_ADVICE: Final = {
    "changes": "{path} lists changes that the bucket may lack, such as grants and definitions: {what_to_do}.",
    "events": "The bucket lacks {events} with ids. Load them into the server that has the bucket with "
    "`{command}`: each counts once.",
    "without-ids": "The bucket lacks {events} without ids. `{command}` loads them. The retries that "
    "were found in the bucket are left out, but any other retry of an unanswered call would count twice.",
    "unacknowledged": "Don't load the {events} in {folder}: with backup_wait they weren't acknowledged, "
    "unless they were ASYNC, and their callers retry them.",
}


class _Summary(msgspec.Struct, frozen=True):
    """A finished export, which a start that is refused again doesn't repeat."""

    source: list[int]  # the ends of the folder's logs, and the number of retried events
    sentences: list[str]


async def save_lost(chain: Chain, data_dir: Path, aside: Path, *, waits: bool) -> str:
    """Write what a stopped server's folder has beyond the bucket into `aside`, and return what to do with it.

    `waits` is the setting `backup_wait`. A failure is only reported, because the folder still has the data.
    """
    try:
        fork = await find(chain, FolderMark(RealDisk(store_folder(data_dir, 1))).numbers)
        sentences = await _save(chain, fork, data_dir, aside / "lost", waits)
    except Exception as error:  # the folder may have any damage, which must not keep a server from starting
        _log.debug("the export has failed", exc_info=True)
        return f"No events were exported from the folder, so keep it: {error}"
    if fork is not None and fork.has_new_history:
        sentences.append(
            "The bucket has begun a new history. If that is a restore of an earlier moment, the first start "
            "of that history has exported the bucket's events after that moment."
        )
    return " ".join(sentences).removesuffix(".") or "The bucket has all of this folder's events and changes"


async def _save(chain: Chain, fork: Fork | None, data_dir: Path, lost: Path, waits: bool) -> list[str]:
    image, store = read_image(data_dir / "coordinator"), RealDisk(store_folder(data_dir, 1))
    items = [] if image is None else list(image.items)
    cluster = next((decode_value(Cluster, item) for item in items if item.key == CLUSTER), None)
    if fork is None or cluster != fork.contents.cluster:
        sentence = (
            "No events were exported, because the folder has no record of writing to this bucket. If it was "
            "served after it was copied, keep it: only the folder has those events."
        )
        return [sentence]
    wal, damages = await asyncio.to_thread(open_log, store)
    with contextlib.closing(wal):
        ends = [wal.log_end(number) for number in range(len(fork.contents.ends))]
        retried = await retried_offsets(chain, fork, wal)
        source = [*ends, sum(map(len, retried.values()))]
        with contextlib.suppress(OSError, msgspec.DecodeError):
            if (
                earlier := msgspec.json.decode((lost / SUMMARY).read_bytes(), type=_Summary)
            ).source == source:
                return earlier.sentences
        shutil.rmtree(lost, ignore_errors=True)
        await asyncio.to_thread(lost.mkdir, 0o700, parents=True)
        export = Export(fork, items, RealDisk(lost), has_waited=waits and fork.has_waited is not False)
        export.changes.update(damages)
        await export.add_store(store, wal, retried)
    sentences = export.finish(lost, _ADVICE)
    write_synced(RealDisk(lost), SUMMARY, msgspec.json.encode(_Summary(source, sentences)))
    return sentences


class Export:
    """Sorts a folder's later events and keys.

    `restored` are the keys of an earlier moment that is to get the events. Its metrics count as not deleted.

    Attributes:
        changes: the lines of `changes.txt`.
    """

    def __init__(
        self,
        fork: Fork,
        items: list[KeyValue],
        disk: Disk,
        *,
        has_waited: bool = False,
        restored: Sequence[KeyValue] = (),
    ) -> None:
        self.changes: set[str] = set()
        self._fork = fork
        self._disk = disk
        self._has_waited = has_waited
        self._erased_again = set(requested_in(restored))
        # The partitions have the filed erasures.
        self._erased = self._erased_again.union(requested_in(items))
        # An entry becomes an event long after its change, so a later event may be of an earlier change.
        self._restored_entries = {
            _identity(decode_value(OperationRecord, item).entry)
            for item in restored
            if item.key.startswith(RECORDS)
        }
        later, earlier = _metrics_in(items), _metrics_in(restored)
        self._uids = {metric.uid for metric in (*later.values(), *earlier.values())}
        # A value of 150 with two decimals must not reach a restored metric that has none.
        self._redefined = {
            new.uid
            for key, new in later.items()
            if (old := earlier.get(key, new)).uid != new.uid
            and (old.agg_type, old.decimals) != (new.agg_type, new.decimals)
        }
        self._sources = defaultdict[str, set[str]](set)  # by derived metric: its present and former sources
        self._lines = defaultdict[str, list[bytes]](list)  # by folder: not written yet
        self._counts = Counter[str]()  # of events, by folder
        self._left_out = Counter[str]()  # of events, by reason
        for item in (*items, *restored):
            if item.key.startswith(SOURCES):
                self._sources[item.key.removeprefix(SOURCES).decode()].add(
                    decode_value(EventSource, item).metric
                )
            elif item.key.startswith(FORMER_SOURCES):
                source = item.key.removeprefix(FORMER_SOURCES).removesuffix(b"/" + item.value)
                self._sources[item.value.decode()].add(source.decode())
            elif item.key.startswith(RECORDS) and item.create_revision > fork.contents.revision:
                self._note(decode_value(OperationRecord, item).entry)

    def _note(self, entry: AuditEntry | None) -> None:
        if entry is not None and entry.error is None and not self._is_restored(entry):
            about = [
                _PLACE.sub(self._without_lost_place, entry.subject),
                *entry.metrics,
                *(f"account {number}" for number in entry.accounts),
            ]
            self.changes.add(
                f"{rfc3339(entry.requested_ns)} {entry.kind}: {', '.join(dict.fromkeys(filter(None, about)))}"
            )

    def _is_restored(self, entry: AuditEntry) -> bool:
        return _identity(entry) in self._restored_entries or (
            entry.kind == "erase" and bool(entry.accounts) and self._erased_again.issuperset(entry.accounts)
        )

    def _without_lost_place(self, place: re.Match[str]) -> str:
        """Hide a place at which the new server has another event, so that nobody voids that event."""
        ends = self._fork.contents.ends
        is_shared = int(place[1]) < len(ends) and int(place[2]) < ends[int(place[1])].offset
        return place[0] if is_shared else "a later event (don't repeat this for a count or a sum)"

    async def add_store(self, store: Disk, wal: Wal, retried: Mapping[int, set[int]]) -> None:
        """Export a store's events after the fork, except those at the `retried` offsets of each partition."""
        cluster = self._fork.contents.cluster
        for number in range(cluster.partition_count):
            if (start := self._fork.first_offset(number)) < wal.log_end(number):
                opening = asyncio.to_thread(PartitionEvents, store, wal, cluster, number, start)
                events = await wait_despite_cancel(opening)
                await wait_despite_cancel(
                    asyncio.to_thread(self._add_partition, number, events, retried.get(number, set()))
                )

    def _add_partition(self, number: int, events: PartitionEvents, retried: set[int]) -> None:
        def rows() -> Iterator[Row]:
            return (
                row
                for row in events.rows()
                if not self._fork.is_shared(number, row.offset, row.append_time_ns)
            )

        self.changes.update(
            f"partition {number}: events at the offsets {start} to {end} may be missing here: they are "
            "dropped, or only at archive_url"
            for start, end in events.unreadable
        )
        self.changes.update(
            f"the metric {code} was defined in a damaged increment: if it is missing, create it as it was"
            for code in events.lost_metrics.values()
            if not is_internal(code)
        )
        # A void follows its event. Refunded and withdrawn takes are voids too.
        voided = {place.offset for row in rows() if (place := _voided_by(row))}
        cancelled = set[int]()  # the voided events that the bucket lacks
        for row in self._without_copies(rows(), voided, cancelled):
            name = events.state.names.name_of(row.account)
            if row.account in self._erased or events.state.erased.offset_of(row.account) >= 0:
                self._left_out["of erased accounts"] += not is_internal(row.metric)
            elif is_internal(row.metric):
                self._add_internal(row, name or str(row.account), cancelled)
            elif row.metric_uid not in self._uids and row.metric_uid not in events.lost_metrics:
                self._left_out[f"of the deleted metric {row.metric}"] += 1
            elif _amends_a_counted_event(row, cancelled):
                self._left_out["of amendments, which you must repeat"] += 1
            elif row.offset not in retried:
                self._add_usage(number, row, name)

    def _without_copies(self, rows: Iterable[Row], voided: set[int], cancelled: set[int]) -> Iterator[Row]:
        """Skip the copies of derived metrics, and skip the `voided` events, which go into `cancelled`.

        A copy has no id, and is at the end of its original's record.
        """
        for _, group in itertools.groupby(rows, lambda row: row.append_time_ns):
            record, marked = list(group), []
            originals = Counter((row.metric, row.account, row.time_ns) for row in record)
            copies = Counter[tuple[str, int, int]]()
            for row in reversed(record):
                key, sources = (row.metric, row.account, row.time_ns), self._sources.get(row.metric, ())
                is_copy = row.id is None and copies[key] < sum(originals[one, *key[1:]] for one in sources)
                copies[key] += is_copy
                marked.append((row, is_copy))
            for row, is_copy in reversed(marked):
                if row.offset in voided and not _amends_a_counted_event(row, cancelled):
                    cancelled.add(row.offset)
                elif not is_copy:
                    yield row

    def _add_internal(self, row: Row, account: str, cancelled: set[int]) -> None:
        kind, time = kind_of(row.metric), rfc3339(row.append_time_ns)
        if row.metric == AUDIT_CODE:
            entry = audit.entry_in(row.sent_properties())
            if entry is not None and entry.kind != audit.GRANT:  # a grant's own event says more
                self._note(entry)
        elif place := _voided_by(row):
            if place.offset not in cancelled:
                self.changes.add(
                    f"{time} void: the event at {place.partition}:{place.offset}, account {account}"
                )
        elif kind is MetricKind.PART:
            self._left_out["of loads, whose files you must load again"] += 1
        elif kind is MetricKind.GRANTS and row.sent_properties().keys().isdisjoint({"holds", "ends"}):
            self.changes.add(
                f"{time} grant: {kind.name_in(row.metric)}, account {account}, id {row.id}, scaled amount "
                f"{row.value}, terms {row.sent_properties()}"
            )

    def _add_usage(self, number: int, row: Row, name: str) -> None:
        event_id, folder = row.sent_id(), "events"
        if row.id is None or voids.offset_in_id(row.id) >= 0:
            event_id, folder = f"set-aside-{number}-{row.offset}-{row.append_time_ns}", "without-ids"
        folder = "unacknowledged" if self._has_waited else folder
        folder = "redefined" if row.metric_uid in self._redefined else folder
        entry = Tracked(
            row.append_time_ns - 1,  # under a test clock, a client drops an event time that equals this time
            name or row.account,
            row.metric,
            row.sent_value(),
            row.time_ns,
            row.sent_properties(),
            OperationType[row.operation.upper()],
            event_id,
        )
        self._lines[folder].append(line_of(entry))
        self._counts[folder] += 1
        if len(self._lines[folder]) >= _FILE_LINES:
            self._write(folder)

    def _write(self, folder: str) -> None:
        disk, label = self._disk.at(folder), cluster_label(self._fork.contents.cluster.lasting_id)
        name = f"refused-{self._counts[folder]:013d}-0.set_aside.python.{label}.jsonl"
        write_synced(disk, name, b"".join(self._lines.pop(folder)))
        disk.sync_dir()

    def finish(self, lost: Path, advice: Mapping[str, str]) -> list[str]:
        """Write the rest, and return the sentences of `advice` that apply. `lost` is the export's path."""
        for folder in list(self._lines):
            self._write(folder)
        sentences = [
            advice[folder].format(
                events=many(count, "event"),
                folder=lost / folder,
                command=f"tallymark outbox resend {shlex.quote(str(lost / folder))}",
            )
            for folder, count in sorted(self._counts.items())
        ]
        lines = sorted(self.changes)
        lines += [f"left out: {many(count, 'event')} {why}" for why, count in (+self._left_out).items()]
        if lines:
            write_synced(self._disk, CHANGES, "".join(f"{printable(line)}\n" for line in lines).encode())
            what_to_do = (
                "they weren't acknowledged"
                if self._has_waited
                else "repeat the missing ones, definitions and grants before any events"
            )
            sentences.insert(0, advice["changes"].format(path=lost / CHANGES, what_to_do=what_to_do))
        return sentences


def _identity(entry: AuditEntry) -> tuple[str, int]:
    return entry.name, entry.requested_ns


class _Metric(NamedTuple):
    uid: int
    agg_type: AggType
    decimals: int


def _metrics_in(items: Sequence[KeyValue]) -> dict[str, _Metric]:
    by_key, found = {item.key: item for item in items}, {}
    for item in items:
        if item.key.startswith(METRICS):
            record = metric_of(item)
            units = by_key.get(units_key(record.schema.code))
            decimals = decimals_of(item, units) or scaled_of(item, units) or 0
            found[record.schema.code] = _Metric(record.uid, record.schema.agg_type, decimals)
    return found


def _voided_by(row: Row) -> voids.VoidedPlace | None:
    return voids.voided_place(row.sent_properties()) if kind_of(row.metric) is MetricKind.PART else None


def _amends_a_counted_event(row: Row, cancelled: set[int]) -> bool:
    """Return whether an event replaces another that the bucket or the export has."""
    offset = voids.offset_in_id(row.id) if row.id and row.id.startswith(voids.AMENDS) else -1
    return offset >= 0 and offset not in cancelled
