"""A store without an event loop: partitions with their log and checkpoints on a `MemoryDisk`, driven step by
step.
"""

from __future__ import annotations

import random
import struct
from collections.abc import Coroutine
from typing import Any

import google_crc32c
import msgspec
import numpy as np

from tallymark_protocol.chunks import layout
from tallymark_protocol.chunks.payload import COLUMNS
from tallymark_protocol.definitions.metrics import MetricRecord, encode_record, make_record
from tallymark_protocol.model import MetricSchema
from tallymark_runtime.disk import MemoryDisk
from tallymark_store.checkpoints import checkpoint, writer
from tallymark_store.checkpoints.checkpoint_contents import (
    judge_parts,
    totals_parts,
    with_flushed_months,
    without_resident_ids,
)
from tallymark_store.checkpoints.id_budget import IdBudget
from tallymark_store.checkpoints.id_files import id_counts, merge_id_files, open_ids, range_of
from tallymark_store.checkpoints.id_merger import plan_merge
from tallymark_store.checkpoints.manifests import Manifests
from tallymark_store.checkpoints.month_writer import write_months
from tallymark_store.checkpoints.recovery import Recovered, recover
from tallymark_store.checkpoints.wal_start import write_wal_start
from tallymark_store.engine.backlog import Backlog
from tallymark_store.engine.logged_runs import replay
from tallymark_store.fold.rules import VERSION, Change, RaiseVersion, encode_change
from tallymark_store.fold.snapshots import snapshot_of
from tallymark_store.partition import judge
from tallymark_store.partition.dedup.id_index import SHARD_COUNT
from tallymark_store.partition.folder import folder
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.prepared import FoldItem, LoggedVerdicts, Prepared
from tallymark_store.pins import Pins
from tallymark_store.wal import RecordKind, RecordMeta, WalConfig
from tallymark_store.wal.format import parse_batch

from .payload_builder import build_payload, with_columns

DAY = 24 * 3_600 * 10**9
BASE = 19_789 * DAY
LOG_ID = bytes(range(16))
WAL = WalConfig(segment_bytes=64 * 1024)
WINDOW = 2 * DAY

Chunk = tuple[int, int, int, int, int]  # producer, sequence, first sent, events, checksum


def payload_of(events: list[dict[str, Any]], chunks: list[Chunk]) -> bytes:
    """Return a payload whose chunks have the given checksums."""
    data = bytearray(build_payload(events, [chunk[:4] for chunk in chunks]))
    for c, chunk in enumerate(chunks):
        at = layout.PAYLOAD_HEADER_BYTES + layout.CHUNK_ENTRY_BYTES * c + 24
        struct.pack_into("<I", data, at, chunk[4])
    return bytes(data)


def metric(uid: int, **fields: Any) -> MetricRecord:
    return make_record(uid, MetricSchema(**fields))


async def inline(work: Any, *args: Any) -> Any:
    """Run a disk operation at once."""
    return work(*args)


def run(work: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine that needs no event loop but for its turns."""
    try:
        while True:
            work.send(None)
    except StopIteration as end:
        return end.value


class _Manifests(Manifests):
    """The manifests of a driver, on folders of a disk that may fail."""

    driver: Driver

    def folder(self, number: int) -> Any:
        return self.driver.checkpoints(number)


class Driver:
    """A store on one disk that a test can crash and start again."""

    def __init__(
        self, *, partition_count: int = 1, window_ns: int = WINDOW, seed: int = 1, id_bytes: int | None = None
    ) -> None:
        self.disk = MemoryDisk()
        self.rng = random.Random(seed)
        self.partition_count = partition_count
        self.window_ns = window_ns
        self.budget = IdBudget(id_bytes)
        self.spills_all = True  # whether all ids beyond the budget leave memory, or a random part of them
        self.reports: list[str] = []
        self.found: Recovered
        self.open()

    def open(self, *, threads: int = 1) -> None:
        self.reports = []
        self.found = recover(
            self.disk,
            partition_count=self.partition_count,
            dedup_window_ns=self.window_ns,
            wal_config=WAL,
            new_log_id=LOG_ID,
            salt=self.rng.getrandbits(63),
            report=self.reports.append,
            id_bytes=self.budget.limit_bytes,
            threads=threads,
        )
        self.wal = self.found.wal
        self.partitions = self.found.partitions
        self.backlogs = {number: Backlog() for number in self.partitions}
        self.pins = Pins()
        self.manifests = _Manifests(
            self.disk.at("checkpoints"), self.partitions, self.found.manifests, self.pins, inline
        )
        self.manifests.driver = self

    def crash(self, *, lose_all: bool = False) -> None:
        """Lose power and start again."""
        self.disk.crash(self.rng, lose_all=lose_all)
        self.open()

    # ------------------------------------------------------------ appending

    def schema(self, number: int, record: MetricRecord, now_ns: int) -> int:
        """Write a metric's schema; return the offset."""
        return self.control(number, RecordKind.SCHEMA, encode_record(record), record, now_ns)

    def raise_rules(self, number: int, now_ns: int, version: int = VERSION) -> int:
        """Have later events follow the newest rules, or the rules of a version."""
        return self.change_rules(number, RaiseVersion(version), now_ns)

    def change_rules(self, number: int, change: Change, now_ns: int) -> int:
        """Write a RULES record."""
        return self.control(number, RecordKind.RULES, encode_change(change), change, now_ns)

    def control(
        self, number: int, kind: RecordKind, payload: bytes, change: MetricRecord | Change, now_ns: int
    ) -> int:
        partition = self.partitions[number]
        offset, append_ns = partition.log_end, partition.judged.stamp(now_ns)
        self.wal.append(RecordMeta(number, kind, 1, offset, 1, append_ns, append_ns, append_ns), [payload])
        nothing = np.zeros(0, np.uint8), np.zeros(0, np.int64)
        item = FoldItem(offset + 1, offset, append_ns, *nothing, None, change)
        partition.judged.apply_control(item)
        self.backlogs[number].add(item)
        return offset

    def read(self, number: int, offset: int) -> LoggedVerdicts:
        found = self.wal.read(number, offset)
        assert found is not None
        view = parse_batch(found[1], 0, len(found[1]))
        return LoggedVerdicts(found[0].base_offset, view.verdicts, view.originals)

    def prepare(self, number: int, data: bytes, now_ns: int) -> tuple[Prepared, Any]:
        partition = self.partitions[number]
        array, columns = with_columns(data)
        assert len(columns) == COLUMNS
        metrics = partition.judged.schemas.metrics_of(array, columns)
        checksum = google_crc32c.value(data)
        fresh = judge.prepare_fresh(partition, partition.index, data, checksum, now_ns)
        if fresh is not None:
            return fresh, columns
        prepared = judge.prepare(
            partition,
            partition.index,
            array,
            columns,
            checksum,
            metrics,
            now_ns,
            lambda at: self.read(number, at),
        )
        return prepared, columns

    def append(self, number: int, events: list[dict[str, Any]], chunks: list[Chunk], now_ns: int) -> Prepared:
        """Append events as the store does, without the sync."""
        prepared, _ = self.prepare(number, payload_of(events, chunks), now_ns)
        self.take(number, prepared)
        return prepared

    def take(self, number: int, prepared: Prepared) -> None:
        partition = self.partitions[number]
        item = prepared.item
        if item is not None:
            meta = RecordMeta(
                number,
                RecordKind.EVENTS,
                1,
                partition.log_end,
                item.end_offset - item.base_offset,
                item.append_ns,
                prepared.min_time_ns,
                prepared.max_time_ns,
            )
            self.wal.append(meta, prepared.record)
            judge.remember(partition, prepared)
            self.backlogs[number].add(item, may_alert=prepared.may_alert)

    def sync(self) -> None:
        """Sync, commit, fold."""
        self.wal.sync_all()
        for number, partition in self.partitions.items():
            partition.high_watermark = partition.log_end
            while partition.error is None and partition.fold_behind:
                assert self.backlogs[number].fold_next(partition)

    # ------------------------------------------------------------ checkpoints

    def write_checkpoint(self, number: int, *, damaged_state_file: str = "") -> checkpoint.Manifest:
        """Write the files of a checkpoint without publishing it.

        `damaged_state_file` is a damaged state file that they replace.
        """
        partition = self.partitions[number]
        previous = self.manifests.get(number)
        if damaged_state_file and previous is not None:
            previous = without_resident_ids(previous, partition.judged.dedup.spilled_end)
        since = previous.offset if previous else 0
        manifest, state = judge_parts(partition)
        state |= totals_parts(snapshot_of(partition.fold))
        records = partition.fold.month_records
        flush = records.begin_flush()
        flushed = write_months(self.checkpoints(number), number, manifest.offset, flush)
        records.end_flush(flush, flushed)
        manifest = with_flushed_months(manifest, flush, flushed)
        floor = partition.dedup_floor(manifest.last_append_ns)
        ids = np.concatenate(
            [partition.judged.dedup.entries(shard, since, manifest.offset) for shard in range(SHARD_COUNT)]
        )
        return writer.write(
            self.checkpoints(number),
            previous,
            manifest=manifest,
            state=state,
            new_ids=ids,
            id_floor=floor,
            damaged_state_file=damaged_state_file,
        )

    def checkpoints(self, number: int) -> MemoryDisk:
        return self.disk.at("checkpoints").at(folder(number))

    def checkpoint(self, number: int) -> None:
        """Take a checkpoint as the store does."""
        previous = self.manifests.get(number)
        if previous is not None and previous.offset == self.partitions[number].applied:
            return
        written = self.write_checkpoint(number)
        self.sync()
        self.publish(number, written)
        self.spill(number)
        partition = self.partitions[number]
        partition.judged.dedup.sweep(partition.committed_dedup_floor(), SHARD_COUNT, written.offset)

    def publish(self, number: int, written: checkpoint.Manifest) -> None:
        """Publish a checkpoint, and remove the files that are not needed any more."""
        partition = self.partitions[number]
        assert run(self.manifests.publish(partition, written))
        run(self.manifests.remove_unlisted(partition))

    def spill(self, number: int) -> None:
        """Have ids leave memory after a checkpoint, as the store does."""
        id_files, disk = self.manifests[number].id_files, self.checkpoints(number)
        indexes = [partition.judged.dedup for partition in self.partitions.values()]
        dedup = self.partitions[number].judged.dedup
        counts = zip(
            [end for _, _, end in id_files], id_counts(disk, self.manifests[number], id_files), strict=True
        )
        end = self.budget.spill_end(dedup, indexes, list(counts))
        if end and not self.spills_all:
            ends = [end for _, _, end in id_files if end >= dedup.spilled_end]
            end = self.rng.choice([dedup.spilled_end, *ends])
        if end:
            listed = [entry for entry in id_files if entry[1] < end]
            dedup.spill(end, open_ids(disk, self.manifests[number], listed, dedup.files))

    def merge(self, number: int) -> bool:
        """Merge files of ids, as the store does beside checkpoints; return whether there were any."""
        manifest, disk, partition = self.manifests[number], self.checkpoints(number), self.partitions[number]
        first = plan_merge(id_counts(disk, manifest, manifest.id_files))
        if first < 0:
            return False
        listed = list(manifest.id_files)
        floor = partition.dedup_floor(manifest.last_append_ns)
        merged = merge_id_files(disk, open_ids(disk, manifest, listed[first : first + 4]), floor)
        disk.sync_dir()
        listed[first : first + 4] = map(range_of, merged)
        manifest = msgspec.structs.replace(manifest, id_files=listed)
        manifest = checkpoint.with_entries(manifest, {file.name: file.entry for file in merged})
        self.publish(number, manifest)
        end = partition.judged.dedup.spilled_end
        if end:
            spilled = [entry for entry in listed if entry[1] < end]
            partition.judged.dedup.spill(end, open_ids(disk, manifest, spilled, partition.judged.dedup.files))
        return True

    def wal_start(self) -> None:
        start = self.wal.snapshot()
        self.sync()
        assert self.wal.is_synced(start.position)
        write_wal_start(self.disk.at("checkpoints"), start)

    # ------------------------------------------------------------ checking

    def recount(self, number: int) -> str:
        """Return the digest of a count of the log from its first record."""
        counted = Partition(
            number, dedup_window_ns=self.window_ns, indexes=self.wal.partitions, salt=self.rng.getrandbits(63)
        )
        replay(self.wal, counted, self.partitions[number].applied)
        return counted.digest()

    def check_digests(self) -> None:
        """Check FOLD-1: each partition's state equals a count of its log."""
        for number, partition in self.partitions.items():
            assert partition.digest() == self.recount(number)
