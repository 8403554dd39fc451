"""Manifests of archives, which are switched whole or not at all, and the policy of merges."""

from __future__ import annotations

import random

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tallymark_runtime.disk import DiskError, MemoryDisk
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive import merge_policy, slices
from tallymark_store.archive.manifest import ArchiveError, Manifest
from tallymark_store.queries.scan.archived_files import ArchiveFile

from ..power_cut import CountingDisk, CrashAt

OLD = [(0, 5), (5, 9)]
NEW = [(0, 9), (9, 20)]


def listed(start: int, end: int, rows: int = 1, size: int = 3) -> ArchiveFile:
    return ArchiveFile(manifests.file_name(start, end), start, end, rows, size, 7, 1, 2)


def of(ranges: list[tuple[int, int]], end: int = 20) -> Manifest:
    return Manifest(3, "copy", end, tuple(listed(*edges) for edges in ranges))


def write(disk: MemoryDisk, manifest: Manifest) -> None:
    """Write the files of a manifest, and sync their content, but not their names."""
    for file in manifest.files:
        if file.name not in disk.list():
            handle = disk.create(file.name)
            handle.write(0, [b"abc"])
            handle.sync()


def published(*ranges: tuple[int, int]) -> MemoryDisk:
    disk = MemoryDisk()
    write(disk, of(list(ranges)))
    manifests.publish(disk, of(list(ranges)))
    return disk


def loaded(disk: MemoryDisk) -> Manifest | None:
    """Load a manifest, and check that its files are there."""
    found = manifests.load(disk)
    for file in found.files if found else ():
        assert disk.open(file.name).size() == file.bytes
    return found


def test_a_published_manifest_is_loaded() -> None:
    """An archive may have no files. Files that the manifest doesn't list are removed."""
    disk = MemoryDisk()
    assert manifests.load(disk) is None
    manifests.publish(disk, Manifest(3, "copy", 4))
    assert manifests.load(disk) == Manifest(3, "copy", 4)
    disk = published(*OLD)
    write(disk, of(NEW))
    manifests.publish(disk, of(NEW))
    names = [manifests.file_name(*edges) for edges in NEW]
    assert disk.list() == ["MANIFEST.json", *names]
    disk.create("events-half.parquet")
    disk.create("MANIFEST.json.new")
    found = manifests.load(disk)
    assert found == of(NEW)
    assert (found.rows, found.bytes) == (2, 6)
    manifests.remove_unlisted(disk, found)
    assert disk.list() == ["MANIFEST.json", *names]


def test_files_without_a_manifest_stay() -> None:
    """They may be the only copy of their events."""
    disk = MemoryDisk()
    disk.create(manifests.file_name(0, 5))
    assert manifests.load(disk) is None
    assert disk.list() == [manifests.file_name(0, 5)]


@pytest.mark.parametrize("lose_all", [False, True])
def test_power_may_go_at_every_step_of_publishing(lose_all: bool) -> None:
    """The old archive is in force, or the new one, with all of its files."""
    step = 0
    while True:
        disk = published(*OLD)
        calls = [step]
        try:
            write(CountingDisk(disk, calls), of(NEW))  # type: ignore[arg-type]
            manifests.publish(CountingDisk(disk, calls), of(NEW))  # type: ignore[arg-type]
        except CrashAt:
            disk.crash(random.Random(step), lose_all=lose_all)
            assert loaded(disk) in [of(OLD), of(NEW)]
            step += 1
            continue
        disk.crash(random.Random(step), lose_all=lose_all)
        assert manifests.load(disk) == of(NEW)
        break
    assert step > 10


def test_a_loaded_manifest_survives_a_power_cut() -> None:
    """A process ends between a manifest's rename and its sync; the next process loads it, and the power
    goes.
    """
    step = 0
    while True:
        disk = published(*OLD)
        calls = [step]
        try:
            write(CountingDisk(disk, calls), of(NEW))  # type: ignore[arg-type]
            manifests.publish(CountingDisk(disk, calls), of(NEW))  # type: ignore[arg-type]
        except CrashAt:
            found = manifests.load(disk)
            assert found is not None
            manifests.remove_unlisted(disk, found)
            disk.crash(random.Random(step), lose_all=True)
            assert manifests.load(disk) == found
            step += 1
            continue
        break
    assert step > 10


@pytest.mark.parametrize("lose_all", [False, True])
def test_power_may_go_at_every_step_of_discarding(lose_all: bool) -> None:
    """The archive is whole, or there is none."""
    step = 0
    while True:
        disk = published(*OLD)
        calls = [step]
        try:
            manifests.discard(CountingDisk(disk, calls))  # type: ignore[arg-type]
        except CrashAt:
            disk.crash(random.Random(step), lose_all=lose_all)
            assert loaded(disk) in [of(OLD), None]
            step += 1
            continue
        assert disk.list() == []
        disk.crash(random.Random(step), lose_all=lose_all)
        assert manifests.load(disk) is None
        break
    assert step > 4


@pytest.mark.parametrize("operation", ["create", "write", "sync", "rename", "remove", "sync_dir"])
def test_a_failing_disk_leaves_one_whole_archive(operation: str) -> None:
    """Any call may fail, and a crash may follow."""
    disk = published(*OLD)
    write(disk, of(NEW))
    disk.fail_next(operation)
    with pytest.raises(DiskError):
        manifests.publish(disk, of(NEW))
    disk.crash(random.Random(1))
    assert loaded(disk) in [of(OLD), of(NEW)]


def test_damage_is_an_error_and_never_another_archive() -> None:
    """The damage is a flipped bit or a cut."""
    size = len(manifests.encode(of(OLD)))
    for position in range(size):
        disk = published(*OLD)
        disk.flip_bit("MANIFEST.json", position, position % 8)
        with pytest.raises(ArchiveError):
            manifests.load(disk)
    for cut in range(0, size, 7):
        disk = published(*OLD)
        disk.cut("MANIFEST.json", cut)
        with pytest.raises(ArchiveError, match="checksum"):
            manifests.load(disk)


@pytest.mark.parametrize(
    ("manifest", "message"),
    [
        (Manifest(3, "c", 9, (listed(0, 5), listed(4, 9))), "offset 4 comes after 5"),
        (Manifest(3, "c", 8, (listed(0, 5), listed(5, 9))), "offset 8 comes after 9"),
        (Manifest(3, "c", 9, (listed(0, 5, rows=6),)), "has 6 rows"),
        (Manifest(3, "c", 9, (listed(0, 5, rows=0),)), "has 0 rows"),
        (
            Manifest(3, "c", 9, (msgspec.structs.replace(listed(0, 5), name="../x"),)),
            "doesn't match its offset range",
        ),
    ],
)
def test_a_manifest_that_makes_no_sense_is_refused(manifest: Manifest, message: str) -> None:
    """Its checksum is right."""
    with pytest.raises(ArchiveError, match=message):
        manifests.decode(manifests.encode(manifest))


def test_a_manifest_of_a_later_version_is_refused() -> None:
    """This software might misunderstand it."""
    body = manifests.encode(Manifest(3, "c", 9)).replace(b'"format_version":1', b'"format_version":3')
    body = body[: -len(manifests._checksum_suffix(b""))]
    with pytest.raises(ArchiveError, match="version 3; this software reads versions up to 2"):
        manifests.decode(body + manifests._checksum_suffix(body))


# ------------------------------------------------------------ which files are merged


def sized(rows: list[int]) -> list[ArchiveFile]:
    files = []
    at = 0
    for count in rows:
        files.append(listed(at, at + count, count, count * 9))
        at += count
    return files


def merged(files: list[ArchiveFile], chosen: tuple[int, int]) -> list[ArchiveFile]:
    first, last = chosen
    part = files[first:last]
    rows = sum(file.rows for file in part)
    one = listed(part[0].start_offset, part[-1].end_offset, rows, sum(file.bytes for file in part))
    return [*files[:first], one, *files[last:]]


def test_a_loaded_store_writes_each_event_twice() -> None:
    """Each event is written to a slice, and to a full file."""
    slice_rows = slices.SLICE_EVENTS
    files: list[ArchiveFile] = []
    rewritten = 0
    for _ in range(100):
        start = files[-1].end_offset if files else 0
        files.append(listed(start, start + slice_rows, slice_rows, slice_rows * 9))
        while (chosen := merge_policy.next_merge(files)) is not None:
            assert chosen == (len(files) - merge_policy.FAN_IN, len(files))
            files = merged(files, chosen)
            rewritten += files[-1].rows
    assert rewritten == sum(file.rows for file in files[:6]) == 96 * slice_rows
    assert [file.rows for file in files] == 6 * [merge_policy.FAN_IN * slice_rows] + 4 * [slice_rows]
    assert all(merge_policy.is_full_size(file) for file in files[:6])


@settings(deadline=None, max_examples=60)
@given(
    rows=st.lists(
        st.one_of(st.integers(1, 100), st.integers(1, 600_000), st.integers(1, merge_policy.ROWS_MAX)),
        min_size=1,
        max_size=150,
    )
)
def test_files_stay_few_and_are_seldom_written_again(rows: list[int]) -> None:
    """Adjacent files of any sizes are merged, within bounds, until none are left to merge."""
    tiers = 4  # of files that aren't full
    files: list[ArchiveFile] = []
    written = 0
    for file in sized(rows):
        files.append(file)
        while (chosen := merge_policy.next_merge(files)) is not None:
            first, last = chosen
            assert 2 <= last - first <= merge_policy.FAN_IN
            assert sum(one.rows for one in files[first:last]) <= merge_policy.ROWS_MAX
            assert sum(one.bytes for one in files[first:last]) <= merge_policy.BYTES_MAX
            written += sum(one.rows for one in files[first:last])
            files = merged(files, chosen)
    assert sum(file.rows for file in files) == sum(rows)
    # A row of small files is merged before it gets long; between two of those lies a file that is larger.
    for tier in range(tiers):
        run = 0
        for file in files:
            run = run + 1 if merge_policy.tier_of(file) <= tier and not merge_policy.is_full_size(file) else 0
            assert run < merge_policy.FAN_IN
    assert written <= 2 * tiers * sum(rows)


def test_full_files_are_not_merged() -> None:
    """A file may be full in rows or in bytes; smaller files beside it are merged."""
    full = merge_policy.ROWS_MAX
    assert merge_policy.next_merge(sized([full] * 50)) is None
    assert merge_policy.next_merge(sized([full * 2 // 3] * 50)) is None
    assert merge_policy.next_merge(sized([full // 3] * 50)) == (0, 3)
    assert merge_policy.next_merge(sized([full] * 3 + [10] * 16 + [full])) == (3, 19)
    large = [listed(i, i + 1, 1, merge_policy.BYTES_MAX * 2 // 3) for i in range(50)]
    assert merge_policy.next_merge(large) is None
    assert merge_policy.next_merge([]) is None
    assert merge_policy.next_merge(sized([10] * 15)) is None
    assert merge_policy.next_merge(sized([10] * 17)) == (0, 16)


def test_an_ended_month_is_merged_once_and_never_with_another() -> None:
    """Late events count with the month in which they came."""
    day_ns = 86_400 * 10**9
    files: list[ArchiveFile] = []
    finals: set[str] = set()
    for day in range(365):
        start = files[-1].end_offset if files else 0
        time_ns = 0 if day % 10 == 5 else day * day_ns
        files.append(msgspec.structs.replace(listed(start, start + 9, 9), max_time_ns=time_ns))
        while (chosen := merge_policy.next_merge(files)) is not None:
            latest_ns = max(file.max_time_ns for file in files[slice(*chosen)])
            files = merged(files, chosen)
            files[chosen[0]] = msgspec.structs.replace(files[chosen[0]], max_time_ns=latest_ns)
        assert finals <= {file.name for file in files}
        finals |= {file.name for file in merge_policy.final_files(files)}
    assert [file.rows // 9 for file in files if file.name in finals][:3] == [31, 28, 31]
