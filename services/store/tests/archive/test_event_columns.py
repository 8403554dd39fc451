"""Files of an archive have each accepted event of the log once, as it was sent."""

from __future__ import annotations

import uuid
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tallymark_core.layouts import SetEntry
from tallymark_core.library import core
from tallymark_protocol.model import AggType, UniqueType
from tallymark_protocol.values.identifiers import encode_event_id, encode_text
from tallymark_runtime.disk import MemoryDisk, MemoryFile
from tallymark_store.archive import event_columns, parquet_files, slices
from tallymark_store.archive import merge as merging
from tallymark_store.archive.event_columns import sort_order
from tallymark_store.archive.merge import merge, merge_files
from tallymark_store.archive.metric_names import MetricNames
from tallymark_store.queries.scan.archived_rows import ArchiveDamagedError
from tallymark_store.queries.scan.event_pages import EventsScan
from tallymark_store.wal import DamagedError
from tallymark_store.whole_files import checksum

from ..archive_helpers import APPEND, DIMENSIONS, PARTITION, Log, events_of, table_of, usual_log

ACCOUNTS = [0, 1, 42, 2**63 - 1, 2**63, 2**64 - 1]
WORDS = st.text(st.characters(exclude_categories=["Cs"]), max_size=12)
NUMBERS = st.one_of(
    st.integers(-(2**2039), 2**2039 - 1),
    st.integers(-(2**70), 2**70),
    st.sampled_from(
        [0, -1, 127, 128, -128, -129, 255, 256, 10**9, 10**9 - 1, -(10**18), 2**63, -(2**63), 2**64]
    ),
)
IDS = st.one_of(
    st.none(),
    WORDS.filter(bool),
    st.binary(min_size=1, max_size=40),
    st.integers(0, 2**128 - 1).map(lambda number: uuid.UUID(int=number)),
    NUMBERS,
).map(lambda event_id: None if event_id is None else encode_event_id(event_id))
VALUES = st.one_of(
    st.sampled_from([1, 0, -1, 2**63 - 1, -(2**63)]),
    st.integers(-(2**63), 2**63 - 1),
    WORDS.map(encode_text),
    st.integers(2**63, 2**64 - 1).map(lambda number: b"\x02" + number.to_bytes(8, "little")),
)
PROPERTIES = st.dictionaries(st.sampled_from(["p", "r", "x", 'q"\\\n', "\u00e9\u4e2d"]), WORDS, max_size=4)
EVENTS = st.fixed_dictionaries(
    {
        "account": st.sampled_from(ACCOUNTS),
        "code": st.sampled_from(["a", "b", "c"]),
        "value": VALUES,
        "time": st.one_of(st.none(), st.integers(APPEND - 5, APPEND + 5), st.integers(0, 2**62)),
        "op": st.integers(0, 2),
        "properties": PROPERTIES,
        "id": IDS,
    }
)
BATCHES = st.lists(st.tuples(EVENTS, st.sampled_from([0, 0, 0, 1, 2, 3])), min_size=1, max_size=12)
STEPS = st.lists(st.one_of(BATCHES, st.sampled_from(["again", "version", "control"])), min_size=1, max_size=6)


def log_of(steps: list[Any]) -> Log:
    log = Log()
    log.metric(5, "a", agg_type=AggType.SUM)
    log.metric(6, "b", agg_type=AggType.COUNT_UNIQUE, unique_type=UniqueType.STRING)
    log.metric(7, "c")
    for step in steps:
        if step == "again":  # the code was deleted, and created again: once is enough
            if log.schemas.slot_of_uid(8) < 0:
                log.metric(8, "a")
        elif step == "version":
            log.changed("b")
        elif step == "control":
            log.end += 1
        else:
            log.batch([event for event, _ in step], [verdict for _, verdict in step])
    return log


def by_offset(log: Log) -> list[dict[str, Any]]:
    return sorted(log.rows, key=lambda row: row["offset"])


@pytest.mark.ci
@settings(deadline=None, max_examples=150)
@given(steps=STEPS)
def test_every_accepted_event_is_in_the_file_as_it_was_given(steps: list[Any]) -> None:
    """The events have every kind of id, value, property, verdict and time; metrics change, and are deleted
    and created again.
    """
    log = log_of(steps)
    disk = MemoryDisk()
    files = log.archived(disk)
    assert len(files) == bool(log.rows)
    for file in files:
        table = table_of(disk, file.name)
        assert events_of(table) == by_offset(log)
        assert file.rows == len(log.rows)
        assert file.bytes == disk.open(file.name).size()
        times = [row["time_ns"] for row in log.rows]
        assert (file.min_time_ns, file.max_time_ns) == (min(times), max(times))


@pytest.mark.ci
@settings(deadline=None, max_examples=60)
@given(steps=STEPS, events=st.integers(1, 9), size=st.sampled_from([10, 2**25]))
def test_slices_and_merges_keep_every_event(steps: list[Any], events: int, size: int) -> None:
    """Slices, row groups and merges may have any sizes."""
    log = log_of(steps)
    disk = MemoryDisk()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(slices, "SLICE_EVENTS", events)
        patch.setattr(slices, "RUN_EVENTS", 4)
        patch.setattr(parquet_files, "ROW_GROUP_ROWS", 3)
        patch.setattr("tallymark_store.archive.merge.ROW_GROUP_ROWS", 3)
        patch.setattr(parquet_files, "_COMPACT_FROM", 0)
        patch.setattr(event_columns, "SETS_BYTES", size)
        patch.setattr(parquet_files, "ROW_GROUP_BYTES", size)
        patch.setattr("tallymark_store.archive.merge.ROW_GROUP_BYTES", size)
        files = log.archived(disk)
        assert sorted(
            (event for file in files for event in events_of(table_of(disk, file.name))),
            key=lambda event: event["offset"],
        ) == by_offset(log)
        if len(files) >= 2:
            half = len(files) // 2
            if half >= 2:
                merged = merge_files(disk, PARTITION, tuple(files[:half]))
                files = [merged, *files[half:]]
            whole = merge_files(disk, PARTITION, tuple(files))
            assert events_of(table_of(disk, whole.name)) == by_offset(log)
            assert (whole.start_offset, whole.end_offset) == (files[0].start_offset, files[-1].end_offset)


def test_a_file_has_the_events_that_a_scan_of_the_log_finds() -> None:
    """These are the events that `list_events` returns."""
    log = usual_log()
    disk = MemoryDisk()
    (file,) = log.archived(disk)
    scan = EventsScan(log.source, account=None, metric=None, start_ns=0, end_ns=2**62, applied=log.end)
    scan.run()
    found = [
        (
            e.offset,
            e.account_id,
            e.metric_code,
            e.event_time_ns,
            e.append_time_ns,
            e.operation,
            e.properties,
            e.event_id,
        )
        for e in scan.events
    ]
    rows = events_of(table_of(disk, file.name))
    names = ("offset", "account", "metric", "time_ns", "append_time_ns", "operation", "properties", "id")
    assert found == [tuple(row[name] for name in names) for row in rows]
    values = [row["value"][1:].decode() if isinstance(row["value"], bytes) else row["value"] for row in rows]
    assert [e.value for e in scan.events] == values


def test_row_groups_have_statistics() -> None:
    """Row groups are bounded, and say the lowest and highest values of the columns that queries look for."""
    log = usual_log(records=20)
    disk = MemoryDisk()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(parquet_files, "ROW_GROUP_ROWS", 100)
        (file,) = log.archived(disk)
    found = parquet_files.open_file(disk, file.name)
    assert found.metadata.num_row_groups == -(-file.rows // 100)
    assert found.metadata.metadata[b"tallymark.start_offset"] == b"0"
    assert found.metadata.metadata[b"tallymark.end_offset"] == str(log.end).encode()
    last = 0
    for number in range(found.metadata.num_row_groups):
        group = found.metadata.row_group(number)
        assert group.num_rows <= 100
        by_name = {group.column(c).path_in_schema: group.column(c) for c in range(group.num_columns)}
        uid = by_name["metric_uid"].statistics
        assert last <= uid.min <= uid.max
        last = uid.max
        for name in ("account", "time_ns", "offset", "metric"):
            column = found.read_row_group(number, columns=[name]).column(name).to_pylist()
            assert (by_name[name].statistics.min, by_name[name].statistics.max) == (min(column), max(column))


@pytest.mark.long
def test_many_different_properties_are_kept() -> None:
    """There may be more properties than a dictionary can have: each row group has its own, or none."""
    log = Log()
    log.metric(5, "a")
    for r in range(4):
        log.batch(
            [
                {
                    "account": i % 7, "code": "a", "value": 1,
                    "id": encode_event_id(uuid.UUID(int=r * 10_000 + i)),
                    "properties": {"p": str(i % 3), "request": f"{r}/{i}" * 9},
                }
                for i in range(5_000)
            ]
        )  # fmt: skip
    disk = MemoryDisk()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(parquet_files, "ROW_GROUP_ROWS", 15_000)
        files = log.archived(disk)
    assert events_of(table_of(disk, files[0].name)) == by_offset(log)


@pytest.mark.ci
@pytest.mark.parametrize("size", [1, 40, 2**25])
def test_a_set_is_written_once_for_each_metric(size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Any number of events may share a property set, in any order of metrics; memory stays bounded."""
    monkeypatch.setitem(DIMENSIONS, 9, {"r"})
    monkeypatch.setattr(event_columns, "SETS_BYTES", size)
    log = Log()
    for uid in DIMENSIONS:
        log.metric(uid, f"m{uid}")
    log.batch(
        [
            {
                "account": i % 7,
                "code": f"m{5 + i % 2 * 4}",
                "value": 1,
                "properties": {"p": "x", "r": str(i % 3)},
            }
            for i in range(300)
        ]
    )
    written: list[list[int]] = []
    inner = core.property_sets_to_json

    def watched(data: Any, entries: Any, *others: Any) -> Any:
        written.append((entries[:, SetEntry.SET_END] - entries[:, SetEntry.SET_START]).tolist())
        return inner(data, entries, *others)

    monkeypatch.setattr(core, "property_sets_to_json", watched)
    disk = MemoryDisk()
    (file,) = log.archived(disk)
    assert events_of(table_of(disk, file.name)) == by_offset(log)
    assert all(len(sizes) == 1 or sum(sizes) <= size for sizes in written)
    if size == 2**25:
        assert [len(sizes) for sizes in written] == [2 * 3]


def test_a_slice_ends_between_records() -> None:
    """A slice ends at its bound of events, bytes or records, and has at least one record; control records are
    skipped.
    """
    log = usual_log(records=6, events=10)
    start = 2  # two metrics come first
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(slices, "SLICE_EVENTS", 25)
        assert slices.plan_slice(log.source, 0, log.end)[1:] == (30, 0, start + 30)  # type: ignore[index]
        rest = slices.plan_slice(log.source, start + 30, log.end)
        assert rest[1:] == (30, start + 30, log.end)  # type: ignore[index]
        patch.setattr(slices, "SLICE_BYTES", 1)
        assert slices.plan_slice(log.source, 0, log.end)[1:] == (10, 0, start + 10)  # type: ignore[index]
        patch.undo()
        patch.setattr(slices, "SLICE_RECORDS", 2)
        assert slices.plan_slice(log.source, 0, log.end)[1:] == (20, 0, start + 20)  # type: ignore[index]
        patch.undo()
        # What isn't whole below the target is left.
        assert slices.plan_slice(log.source, 0, start + 15)[1:] == (10, 0, start + 10)  # type: ignore[index]
        assert slices.plan_slice(log.source, start, start + 5) is None
        assert slices.plan_slice(log.source, 0, start)[1:] == (0, 0, start)  # type: ignore[index]
        assert slices.plan_slice(log.source, log.end, log.end) is None


def test_a_damaged_log_makes_an_error_and_no_file() -> None:
    """A record whose checksum fails, and one whose checksum holds but that makes no sense."""
    log = usual_log()
    log.source.flip_bit(3, 60)
    disk = MemoryDisk()
    with pytest.raises(DamagedError, match="checksum"):
        log.archived(disk)
    assert disk.list() == []
    log = Log()
    log.metric(5, "a")
    log.metric(6, "b")
    log.batch([{"account": 1, "code": "b", "value": 1}])
    strange = Log()
    strange.metric(5, "a")
    planned = slices.plan_slice(log.source, 0, log.end)
    assert planned is not None
    with pytest.raises(DamagedError, match="a metric that doesn't exist"):
        slices.write_slice(disk, PARTITION, MetricNames(strange.schemas), planned)
    log.source.append(
        b"\0" * 40, base_offset=log.end, count=3, append_ns=APPEND, min_time_ns=0, max_time_ns=1
    )
    log.end += 3
    with pytest.raises(DamagedError, match="malformed"):
        log.archived(disk)


@pytest.mark.long
@settings(deadline=None, max_examples=100)
@given(data=st.data(), rows=st.integers(0, 300))
def test_rows_are_ordered_by_all_keys(data: Any, rows: int) -> None:
    """The order is that of Python's stable sort."""
    word = st.sampled_from([st.integers(0, 3), st.integers(0, 2**64 - 1), st.just(7)])
    keys = [
        np.array(data.draw(st.lists(data.draw(word), min_size=rows, max_size=rows)), np.uint64)
        for _ in range(3)
    ]
    expected = sorted(range(rows), key=lambda row: tuple(int(key[row]) for key in keys))
    assert sort_order(*keys).tolist() == expected


def test_a_file_is_the_same_whenever_it_is_written() -> None:
    """The bytes don't depend on the machine or the time."""
    disks = [MemoryDisk(), MemoryDisk()]
    files = [usual_log().archived(disk) for disk in disks]
    assert files[0] == files[1]
    assert checksum(disks[0], files[0][0].name) == (files[0][0].bytes, files[0][0].crc32c)


def test_files_are_merged_without_mapping_them(monkeypatch: pytest.MonkeyPatch) -> None:
    """A bad sector under a mapping would end the process; in a read it is an error."""
    monkeypatch.setattr(slices, "SLICE_EVENTS", 500)
    disk = MemoryDisk()
    files = usual_log(records=40).archived(disk)
    monkeypatch.setattr(MemoryFile, "map", None)
    merge(disk, files, "m", {})
    disk.fail_next("read", name=files[1].name)
    with pytest.raises(ArchiveDamagedError, match="can't be read"):
        merge_files(disk, 0, files)


@pytest.mark.ci
def test_a_merge_has_one_row_group_of_each_file_in_memory() -> None:
    """A merge never sorts whole files at a time."""
    log = usual_log(records=40)
    disk = MemoryDisk()
    held = taken = 0
    merge_runs = core.merge_sorted_rows

    def watched(*arguments: Any) -> Any:
        nonlocal held, taken
        *_, ends, _, order, _ = arguments
        held, taken = max(held, int(ends[-1])), max(taken, len(order))
        return merge_runs(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(slices, "SLICE_EVENTS", 500)
        patch.setattr(parquet_files, "ROW_GROUP_ROWS", 20)
        patch.setattr("tallymark_store.archive.merge.ROW_GROUP_ROWS", 20)
        files = log.archived(disk)
        assert len(files) == 4
        patch.setattr(core, "merge_sorted_rows", watched)
        merge(disk, files, "m", {})
    assert 20 < held <= 4 * 20
    assert 0 < taken <= 20
    assert events_of(table_of(disk, "m")) == by_offset(log)


def test_row_groups_are_bounded_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A row group has fewer rows if their property sets are large, in slices and in merged files."""
    log = Log()
    log.metric(5, "a")
    disk = MemoryDisk()
    files = []
    for r in range(3):
        start = log.end
        log.batch(
            [
                {"account": i % 40, "code": "a", "value": 1, "properties": {"p": "x", "z": f"{r}/{i}" * 50}}
                for i in range(200)
            ]
        )
        files.append((start, log.end))
    monkeypatch.setattr(parquet_files, "_COMPACT_FROM", 0)
    monkeypatch.setattr(parquet_files, "ROW_GROUP_BYTES", 20_000)
    monkeypatch.setattr(merging, "ROW_GROUP_BYTES", 20_000)
    inner = merging.concat_tables

    def watched(tables: list[Any]) -> Any:
        table = inner(tables)
        words = table.column("properties").chunk(0).dictionary
        assert len(words) <= table.num_rows
        assert words.nbytes <= 2 * 20_000
        return table

    monkeypatch.setattr(merging, "concat_tables", watched)
    listed = [file for start, end in files for file in log.archived(disk, start, end)]
    merge(disk, listed, "m", {})
    for name in ("m", *(file.name for file in listed)):
        found = parquet_files.open_file(disk, name)
        groups = [found.read_row_group(number) for number in range(found.num_row_groups)]
        assert len(groups) > 1
        for group in groups:
            assert sum(len(text) for text in set(group.column("properties").to_pylist())) <= 20_000
    assert events_of(table_of(disk, "m")) == by_offset(log)


@pytest.mark.parametrize("runs", [1, 2, 3, 5, 16, 17])
def test_runs_are_merged_as_a_stable_sort_would(runs: int) -> None:
    """Runs may be empty, and keys may be equal or as large as can be."""
    rng = np.random.default_rng(runs)
    for step in (1, 7, 1_000):
        sizes = rng.integers(0, 40, runs)
        ends = np.cumsum(sizes)
        starts = ends - sizes
        keys = rng.choice(np.array([0, 1, 2**63, 2**64 - 1], np.uint64), (3, int(ends[-1])))
        for start, end in zip(starts, ends, strict=True):
            within = np.lexsort(keys[::-1, start:end])
            keys[:, start:end] = keys[:, start:end][:, within]
        expected = np.lexsort(keys[::-1]).tolist()
        at, found = starts.copy(), []
        while len(found) < len(expected):
            before = at.copy()
            order = np.empty(min(step, len(expected) - len(found)), np.int32)
            core.merge_sorted_rows(*map(np.ascontiguousarray, keys), at, ends, runs, order, len(order))
            rows = np.concatenate([np.arange(a, b) for a, b in zip(before, at, strict=True)])
            found += rows[order].tolist()
        assert found == expected
        assert at.tolist() == ends.tolist()
