"""Queries of archive and log give the answers that the whole log would give."""

from __future__ import annotations

import copy
import random
from typing import Any

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.metrics import make_record
from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.messages import EventRecord, StoreEvents, StoreTotals
from tallymark_protocol.model import AggType
from tallymark_protocol.periods.boundaries import day_of
from tallymark_runtime.disk import MemoryDisk
from tallymark_store.archive import archived_events, parquet_files, slices, stored_file
from tallymark_store.archive import reader as reading
from tallymark_store.archive.manifest import Manifest
from tallymark_store.archive.merge import merge_files
from tallymark_store.archive.reader import ArchiveReader
from tallymark_store.archive.view import ArchiveView
from tallymark_store.queries.scan.archived_rows import ArchiveDamagedError, FileNotLocalError
from tallymark_store.queries.scan.event_pages import EventsScan
from tallymark_store.queries.scan.raw_totals import TotalsScan
from tallymark_store.queries.scan.record_source import MemorySource
from tallymark_store.queries.scan.scanned_metric import ScanMetric
from tallymark_store.whole_files import read_file

from .. import archive_helpers
from ..archive_helpers import APPEND
from ..payload_builder import event
from ..reads_helpers import (
    ACCOUNTS,
    BASE,
    DAY,
    END,
    PARTITION,
    SCHEMAS,
    Log,
    finish,
    random_buckets,
    random_filters,
    random_log,
    without_flags,
)
from .test_event_columns import ACCOUNTS as ODD_ACCOUNTS
from .test_event_columns import STEPS, log_of


def seeds(quick: int, of: int) -> list[Any]:
    """Return the first seeds, and further ones for the long tier."""
    return [*range(quick), *(pytest.param(n, marks=pytest.mark.long) for n in range(quick, of))]


def split_of(log: Log, rng: random.Random) -> int:
    """Return an offset between two records."""
    ends = [0, *(log.source.rows(0, END).base_offset.tolist()), log.fold.applied]
    return int(rng.choice(ends[1:]))


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(4, of=16))
def test_totals_equal_a_recount(seed: int) -> None:
    """Each aggregation, range, filter and breakdown is exact, wherever the archive ends and the log
    begins.
    """
    log = random_log(seed)
    rng = random.Random(seed + 700)
    log.uniques_max = rng.choice((16, 1_024))
    log.archive(rng, log.fold.applied if seed % 4 == 0 else split_of(log, rng))
    for _ in range(80):
        record = log.records[rng.choice(SCHEMAS).code]
        keys = [dimension.key for dimension in record.schema.filters]
        request = StoreTotals(
            partition=PARTITION,
            metric_code=record.schema.code,
            account_id=rng.choice((*ACCOUNTS, 555)),
            buckets=random_buckets(rng, record),
            filters=random_filters(rng, record),
            group_by=rng.sample(keys, rng.randrange(len(keys) + 1)) if rng.random() < 0.5 else [],
        )
        result = finish(log.reads.plan_totals(request), rng)
        got = [(row.bucket, row.group, without_flags(row.stats)) for row in result.rows]
        assert got == log.totals(request), request


@pytest.mark.parametrize("seed", seeds(2, of=6))
def test_rankings_equal_a_recount(seed: int) -> None:
    """The best accounts are right for any range and filter."""
    log = random_log(seed)
    rng = random.Random(seed + 800)
    log.archive(rng, split_of(log, rng))
    for _ in range(40):
        record = log.records[rng.choice(SCHEMAS).code]
        agg_type = record.schema.agg_type
        request = StoreTotals(
            PARTITION,
            record.schema.code,
            None,
            random_buckets(rng, record)[:1],
            random_filters(rng, record) if rng.random() < 0.5 else [],
            top=rng.choice((1, 2, 100)),
        )
        result = finish(log.reads.plan_totals(request), rng)
        expected = []
        for account in ACCOUNTS:
            events = log.wanted(record.schema.code, account, *request.buckets[0], request.filters)
            if events:
                stats = log.reference.stats(events, agg_type)
                aggregate = {
                    AggType.COUNT: stats.count,
                    AggType.SUM: int128.from_bytes(stats.sum),
                    AggType.MAX: stats.max,
                    AggType.LATEST: stats.last_value,
                    AggType.COUNT_UNIQUE: stats.unique,
                }[agg_type]
                assert aggregate is not None
                expected.append((-aggregate, account, stats))
        expected.sort(key=lambda row: row[:2])
        got = [(row.account_id, without_flags(row.stats)) for row in result.rows]
        assert got == [(account, stats) for _, account, stats in expected[: request.top]], request


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(1, of=4))
def test_pages_go_on_while_the_archive_grows(seed: int) -> None:
    """A cursor stays valid while its events are archived, merged, and dropped from the log."""
    log, twin = random_log(seed), random_log(seed)
    rng = random.Random(seed + 900)
    for code in (None, "max", "sum", "names"):
        for account in (7, None):
            at: int | None = 0
            got, expected = [], []
            while at is not None:
                if rng.random() < 0.2:
                    log.source = copy.copy(twin.source)  # whole again
                    log.archive(rng, split_of(log, rng))
                request = StoreEvents(
                    PARTITION, account, code, BASE, BASE + 4 * DAY, at, rng.choice((1, 9, 50))
                )
                page, other = log.reads.events(request), twin.reads.events(request)
                assert msgspec.msgpack.encode(page) == msgspec.msgpack.encode(other)
                got += page.events
                expected += other.events
                at = page.next_offset
            assert got == expected


def pages(log: archive_helpers.Log, source: MemorySource, archived: Any, **asked: Any) -> list[EventRecord]:
    scan = EventsScan(source, applied=log.end, archived=archived, **asked)
    scan.run()
    return [*scan.events, scan.next_offset]  # type: ignore[list-item]


@settings(deadline=None, max_examples=15)
@given(steps=STEPS, choices=st.randoms(use_true_random=False))
def test_events_are_given_back_as_from_the_log(steps: list[Any], choices: random.Random) -> None:
    """Pages with every kind of id, value and property set are the same, byte for byte, whatever is
    archived.
    """
    check_pages(steps, choices)


@pytest.mark.long
@settings(deadline=None, max_examples=200)
@given(steps=STEPS, choices=st.randoms(use_true_random=False))
def test_many_events_are_given_back_as_from_the_log(steps: list[Any], choices: random.Random) -> None:
    """The same with more examples."""
    check_pages(steps, choices)


def check_pages(steps: list[Any], choices: random.Random) -> None:
    """Compare pages from an archive and the rest of a log with pages from the whole log."""
    log = log_of(steps)
    disk = MemoryDisk()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(slices, "SLICE_EVENTS", choices.randrange(1, 9))
        patch.setattr(parquet_files, "ROW_GROUP_ROWS", choices.choice((2, 5, 100)))
        patch.setattr(archived_events, "HITS", choices.choice((1, 3, 100)))
        memory = reading.ReaderMemory(choices.choice((0, 10**7)))
        ends = [*log.source.rows(0, log.end).base_offset.tolist(), log.end]
        end = choices.choice(ends)
        files = log.archived(disk, 0, end) if end else []
        if len(files) > 1 and choices.random() < 0.5:
            files = [merge_files(disk, archive_helpers.PARTITION, tuple(files))]
        reader = ArchiveReader(disk, archive_helpers.PARTITION, memory)
        view = ArchiveView(reader, Manifest(archive_helpers.PARTITION, "", end, tuple(files)))
        metrics = [
            ScanMetric("a", 5, AggType.SUM, 0, 2**62), ScanMetric("b", 6, AggType.COUNT_UNIQUE, 0, 2**62),
            None,
        ]  # fmt: skip
        if log.schemas.slot_of_uid(8) >= 0:
            since = log.schemas.offsets_of(log.schemas.slot_of_uid(8))[0]
            metrics[0] = metrics[0]._replace(end_offset=since)  # type: ignore[union-attr]
            metrics.append(ScanMetric("a", 8, AggType.SUM, since, 2**62))
        for _ in range(4):
            low = choices.choice((0, APPEND - 3, APPEND, APPEND + 4))
            asked = {
                "account": choices.choice((*ODD_ACCOUNTS, None, None)),
                "metric": choices.choice(metrics),
                "start_ns": low,
                "end_ns": choices.choice((low, low + 3, 2**63 - 1)),
                "from_offset": choices.randrange(log.end + 2),
                "limit": choices.choice((1, 2, 1_000)),
                "bytes_max": choices.choice((1, 300, 10**6)),
            }
            whole = pages(log, log.source, None, **asked)
            assert msgspec.msgpack.encode(pages(log, log.source, view, **asked)) == msgspec.msgpack.encode(
                whole
            )
        dropped = log_of(steps).source
        dropped.drop(end)
        everything = {"account": None, "metric": None, "start_ns": 0, "end_ns": 2**63 - 1}
        *listed, _ = pages(log, log.source, None, **everything)
        assert pages(log, dropped, view, **everything) == [*listed, None]
        ids = [b"\x01none", *(one.event_id for one in listed if one.event_id)]
        for _ in range(4):
            first, last = (
                choices.randrange(log.end + 1),
                choices.choice((log.end, choices.randrange(log.end + 1))),
            )
            chosen = [choices.choice(ids) for _ in range(choices.randrange(3))]
            scan = EventsScan(
                dropped, applied=last, from_offset=first, archived=view, event_ids=chosen, **everything
            )
            scan.run()
            assert scan.events == [
                one for one in listed if first <= one.offset < last and (not chosen or one.event_id in chosen)
            ]


@pytest.mark.ci
def test_a_flipped_bit_never_gives_a_wrong_answer() -> None:
    """Each answer is right, or an error says that the archive is damaged."""
    log = random_log(5, records=8)
    disk = log.archive(random.Random(1), log.fold.applied)
    whole = merge_files(disk, PARTITION, log.manifest.files)
    log.manifest = msgspec.structs.replace(log.manifest, files=(whole,))
    log.source.drop(log.fold.applied)
    requests: list[Any] = [
        StoreTotals(PARTITION, code, 7, [(BASE + 1, BASE + 9 * DAY)], [], by)
        for code, by in (("sum", ["provider", "region"]), ("users", []), ("names", []))
    ]
    requests.append(StoreEvents(PARTITION, 7, None, 0, END))

    def answers() -> list[Any]:
        log.reader = ArchiveReader(disk, PARTITION)
        return [
            log.reads.events(request) if isinstance(request, StoreEvents) else log.reads.totals(request)
            for request in requests
        ]

    right = answers()
    n_found = n_same = 0
    for file in log.manifest.files:
        for position in [
            *range(0, file.bytes, max(file.bytes // 150, 1)),
            *range(file.bytes - 12, file.bytes),
        ]:
            disk.flip_bit(file.name, position, position % 8)
            found: Any = None
            try:
                found = answers()
            except ArchiveDamagedError as error:
                found = error.message
            if isinstance(found, str):
                n_found += 1
                assert file.name in found
            else:
                n_same += 1
                assert found == right, (file.name, position)
            disk.flip_bit(file.name, position, position % 8)
    assert n_found > 3 * n_same
    assert answers() == right


@pytest.mark.parametrize("has_block_checksums", [True, False])
def test_valid_pages_of_another_file_are_damage(
    has_block_checksums: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A file is overwritten after its footer was cached, and its pages pass Parquet's checksums."""
    for module in (parquet_files, stored_file):
        monkeypatch.setattr(module, "BLOCK_BYTES", 100)
    if not has_block_checksums:
        monkeypatch.setattr(parquet_files, "BLOCKS_KEY", "unknown")
    disk = MemoryDisk()
    (file,) = archive_helpers.usual_log(records=2).archived(disk)
    table = parquet_files.open_file(disk, file.name).read()
    values = pa.array(
        [None if value is None else value + 1 for value in table["value"].to_pylist()], pa.int64()
    )
    other = table.set_column(table.column_names.index("value"), table.field("value"), values)
    parquet_files.write_file(disk, "other", [other], {})
    right = read_file(disk, file.name)
    reader = ArchiveReader(disk, PARTITION)
    groups = reading.RowGroups(reader, reader.map(file, reader.generation))
    disk.open(file.name).write(0, [read_file(disk, "other")[: file.bytes - file.tail_bytes]])
    assert parquet_files.open_file(disk, file.name).read(["value"])["value"].to_pylist() == values.to_pylist()
    with pytest.raises(ArchiveDamagedError, match=file.name):
        groups.decoded(0, ["value"])
    disk.open(file.name).write(0, [right])
    assert groups.parquet_file().read() == table


@pytest.mark.ci
@pytest.mark.parametrize("kind", [pa.ArrowMemoryError, pa.ArrowCapacityError])
def test_lack_of_memory_is_no_damage(kind: type[Exception], monkeypatch: pytest.MonkeyPatch) -> None:
    """A query without memory fails with an error that doesn't blame the file."""
    log = random_log(3)
    log.archive(random.Random(2), log.fold.applied)
    log.source.drop(log.fold.applied)
    request = StoreTotals(PARTITION, "sum", 7, [(BASE + 1, BASE + 9 * DAY)])

    def refuse(*_: Any, **__: Any) -> Any:
        raise kind("malloc of size 1 failed")

    with monkeypatch.context() as full:
        full.setattr(pq.ParquetFile, "read_row_group", refuse)
        with pytest.raises(UnavailableError, match="not enough memory") as caught:
            log.reads.totals(request)
    assert not isinstance(caught.value, ArchiveDamagedError)
    assert caught.value.retriable
    assert log.reads.totals(request).rows


@pytest.mark.ci
def test_a_view_outlives_its_files() -> None:
    """A query goes on when its files are merged, or the archive is discarded."""
    log = random_log(3)
    rng = random.Random(2)
    disk = log.archive(rng, log.fold.applied)
    log.source.drop(log.fold.applied)
    request = StoreTotals(PARTITION, "sum", 7, [(BASE + 1, BASE + 9 * DAY)])
    expected = log.reads.totals(request)
    assert log.reader is not None
    reads = [log.reads.plan_totals(request) for _ in range(2)]
    page = log.reads.plan_events(StoreEvents(PARTITION, 7, None, 0, END))
    reads[0].step()
    files = log.manifest.files
    log.reader.map_before_removal(files)
    for file in files:
        disk.remove(file.name)
    early = log.reads.plan_events(StoreEvents(PARTITION, 7, None, 0, END))  # while the manifest is switched
    log.reader.switch_manifest(Manifest(PARTITION, ""))
    for read in reads:
        assert read.run() == expected
    assert page.run() == early.run()
    with pytest.raises(ArchiveDamagedError, match="it is missing"):
        log.reads.totals(request)


def test_offsets_that_archive_and_log_lack_make_an_error() -> None:
    """A query below the archive's start, or between archive and log, fails instead of returning a smaller
    total.
    """
    log = Log()
    log.put(make_record(1, SCHEMAS[0]))
    for n in range(8):
        log.append([event(1, "count", time=BASE + n)], BASE + n)
    log.archive(random.Random(1), 5)
    log.source.drop(4)
    raw = StoreTotals(PARTITION, "count", 1, [(BASE, BASE + 7)])
    page = StoreEvents(PARTITION, None, None, 0, END)
    assert log.reads.totals(raw).rows[0].stats.count == 7
    assert len(log.reads.events(page).events) == 8
    whole = log.manifest
    for manifest, start in ((msgspec.structs.replace(whole, start_offset=2), 2), (whole, 6)):
        log.manifest = manifest
        if start == 6:
            log.source.drop(6)
        with pytest.raises(UnavailableError, match=f"below offset {start} are no longer"):
            log.reads.totals(raw)
        with pytest.raises(UnavailableError, match=f"below offset {start} are no longer"):
            log.reads.events(page)
        behind = msgspec.structs.replace(page, from_offset=start)
        assert [e.offset for e in log.reads.events(behind).events] == list(range(start, 9))
    day = day_of(BASE, log.records["count"].zone)
    whole_day = StoreTotals(PARTITION, "count", 1, [(day.start_ns, day.end_ns)])
    assert log.reads.totals(whole_day).rows[0].stats.count == 8


def test_only_files_and_row_groups_with_possible_answers_are_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """Times choose the files, and accounts the row groups."""
    log = Log()
    log.put(make_record(1, SCHEMAS[0]))
    for day in range(6):
        log.append([event(a, "count", time=BASE + day * DAY + a) for a in range(40)], BASE + day * DAY)
    rng = random.Random(0)
    monkeypatch.setattr(rng, "choice", lambda values: values[1])
    monkeypatch.setattr(rng, "random", lambda: 1.0)
    log.archive(rng, log.fold.applied)
    assert len(log.manifest.files) == 6
    read: list[tuple[str, int]] = []
    original = ArchiveReader.read_row_group

    def noted(self: Any, groups: Any, group: int, names: Any, *, keeps: bool) -> Any:
        read.append((groups.file.listed.name, group))
        return original(self, groups, group, names, keeps=keeps)

    monkeypatch.setattr(ArchiveReader, "read_row_group", noted)
    request = StoreTotals(PARTITION, "count", 33, [(BASE + 2 * DAY, BASE + 2 * DAY + 34)])
    assert log.reads.totals(request).rows[0].stats.count == 1
    assert read == [(log.manifest.files[2].name, 1)]
    read.clear()
    page = log.reads.events(StoreEvents(PARTITION, 33, "count", 0, END, 0, 2))
    assert len(page.events) == 2
    assert page.next_offset is not None
    assert {name for name, _ in read} == {file.name for file in log.manifest.files[:3]}


def test_the_memory_of_a_reader_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Many files are read, few stay mapped, and few footers stay parsed."""
    monkeypatch.setattr(reading, "FILES_MAX", 3)
    monkeypatch.setattr(reading, "INDEXES_MAX_BYTES", 1)
    monkeypatch.setattr(reading, "FOOTERS_MAX_BYTES", 1)
    log = random_log(4)
    log.archive(random.Random(3), log.fold.applied)
    request = StoreTotals(PARTITION, "sum", 7, [(BASE + 1, BASE + 9 * DAY)])
    expected = log.reads.totals(request)
    reader = log.reader
    assert reader is not None
    assert len(log.manifest.files) > 3
    assert (len(reader._mapped), len(reader._indexes), len(reader._footers)) == (3, 1, 1)
    assert log.reads.totals(request) == expected
    reader.switch_manifest(Manifest(PARTITION, ""))
    assert not len(reader._mapped) + len(reader._indexes) + len(reader._footers)


def test_small_row_groups_are_decoded_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A repeated question opens no file, and the columns leave memory with their file."""
    log = random_log(4)
    log.archive(random.Random(3), log.fold.applied)
    request = StoreTotals(PARTITION, "users", 7, [(BASE + 1, BASE + 9 * DAY)])
    expected = log.reads.totals(request)
    assert expected.rows[0].stats.count
    assert log.reader is not None
    monkeypatch.setattr(reading.MappedFile, "read", None)
    log.reader.switch_manifest(log.manifest)
    assert log.reads.totals(request) == expected
    log.reader.switch_manifest(Manifest(PARTITION, ""))
    assert not len(log.reader._decoded)


def test_a_step_asks_for_one_remote_file(monkeypatch: pytest.MonkeyPatch) -> None:
    """A step reads several files.

    The caller fetches one file at a time, and the step after a fetch doesn't fail.
    """
    log = random_log(4)
    log.archive(random.Random(3), log.fold.applied)
    request = StoreTotals(PARTITION, "users", 7, [(BASE + 1, BASE + 9 * DAY)])
    expected = log.reads.totals(request)
    fetched: list[str] = []
    original = ArchiveReader.map

    def map_fetched(self: Any, listed: Any, generation: Any) -> Any:
        if listed.name not in fetched[-1:]:
            raise FileNotLocalError("away", listed)
        return original(self, listed, generation)

    monkeypatch.setattr(ArchiveReader, "map", map_fetched)
    read = log.reads.plan_totals(request)
    while not read.done:
        try:
            read.step()
        except FileNotLocalError as error:
            fetched.append(error.file.name)
            read.step()
    assert len(fetched) == len(set(fetched)) > 1
    assert read.result() == expected


def test_readers_of_a_store_share_one_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """Any number of partitions share it; a query reads its file to the end."""
    monkeypatch.setattr(reading, "FILES_MAX", 3)
    log = random_log(4)
    disk = log.archive(random.Random(3), log.fold.applied)
    files = log.manifest.files
    memory = reading.ReaderMemory(footers_bytes=1)
    readers = [ArchiveReader(disk, PARTITION, memory) for _ in range(2)]
    views = [ArchiveView(reader, log.manifest) for reader in readers]
    first = readers[0].map(files[0], views[0]._generation)
    for reader, view in zip(readers, views, strict=True):
        for file in files[:4]:
            reader.index(reader.map(file, view._generation))
    assert [len(reader._mapped) for reader in readers] == [0, 3]
    assert [len(reader._footers) for reader in readers] == [0, 1]
    assert readers[0].index(first).rows.sum() == files[0].rows


def test_removed_files_push_no_others_out_of_the_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    """Views keep files that a merge replaces, and files in use stay mapped."""
    monkeypatch.setattr(reading, "FILES_MAX", 1)
    log = random_log(4)
    disk = log.archive(random.Random(3), log.fold.applied)
    used, *others = log.manifest.files
    reader = ArchiveReader(disk, PARTITION)
    view = ArchiveView(reader, log.manifest)
    held = reader.map(used, view._generation)
    reader.map_before_removal(others)
    assert reader.map(used, view._generation) is held
    reader.switch_manifest(Manifest(PARTITION, "", files=(used,)))
    for file in others:
        disk.remove(file.name)
    assert [reader.map(file, view._generation).listed for file in others] == others
    assert len(reader._mapped) == 1


def test_values_that_are_texts_count_once() -> None:
    """A set member in both archive and log counts as one."""
    log = random_log(9)
    record = log.records["names"]
    metric = ScanMetric("names", record.uid, AggType.COUNT_UNIQUE, 0, 2**62)
    plain = TotalsScan(log.source, metric, account=None, intervals=[(0, END, 0)], applied=log.fold.applied)
    plain.run()
    rng = random.Random(4)
    log.archive(rng, split_of(log, rng))
    scan = TotalsScan(
        log.source,
        metric,
        account=None,
        intervals=[(0, END, 0)],
        applied=log.fold.applied,
        archived=log.view(),
    )
    scan.run()
    assert sorted(scan.rows[:, [1, 3, 11]].tolist()) == sorted(plain.rows[:, [1, 3, 11]].tolist())
