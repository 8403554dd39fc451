"""The files of a checkpoint: after any failure the old checkpoint or the new one is whole, and no other file
stays.
"""

from __future__ import annotations

import contextlib
import random

import msgspec
import numpy as np
import pytest

from tallymark_runtime.disk import DiskError, DiskFullError, MemoryDisk
from tallymark_store.checkpoints import checkpoint, container, wal_start, writer
from tallymark_store.checkpoints.id_files import open_ids
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.dedup.id_index import ENTRY_DTYPE
from tallymark_store.wal import PartitionIndex, Position, WalConfig, WalStart, open_wal

from ..power_cut import CountingDisk, CrashAt
from ..power_steps import cut_power

Manifest = checkpoint.Manifest


def ids(start: int, end: int) -> np.ndarray:
    """Return the remembered ids of the events [start, end)."""
    rows = np.zeros(end - start, dtype=ENTRY_DTYPE)
    rows["offset"] = np.arange(start, end)
    rows["lo"] = rows["offset"] * 7
    return rows


def take(
    disk: MemoryDisk,
    previous: Manifest | None,
    offset: int,
    *,
    floor: int = 0,
    new: np.ndarray | None = None,
) -> Manifest:
    """Write and publish a checkpoint at `offset`; its new ids are those since the checkpoint before."""
    since = previous.offset if previous else 0
    manifest = Manifest(checkpoint.FORMAT_VERSION, 3, offset, offset * 10)
    written = writer.write(
        disk,
        previous,
        manifest=manifest,
        state={"x": np.array([offset])},
        new_ids=ids(since, offset) if new is None else new,
        id_floor=floor,
    )
    checkpoint.publish(disk, written)
    checkpoint.remove(disk, checkpoint.unlisted_files(disk.list(), written))
    return written


def listed_ids(disk: MemoryDisk, manifest: Manifest) -> list[np.ndarray]:
    """Return a checkpoint's remembered ids, an array for each file."""
    return [file.entries() for file in open_ids(disk, manifest, manifest.id_files)]


def loaded(disk: MemoryDisk) -> tuple[int, list[int]] | None:
    """Return the offset of the newest checkpoint and the offsets of its ids; None where there is no
    checkpoint.
    """
    manifest = checkpoint.load_manifest(disk)
    if manifest is None:
        return None
    state = checkpoint.read_container(disk, manifest.state_file)
    assert state["x"].tolist() == [manifest.offset]  # type: ignore[union-attr]
    assert manifest.last_append_ns == manifest.offset * 10
    offsets = [int(x) for part in listed_ids(disk, manifest) for x in part["offset"]]
    return manifest.offset, sorted(offsets)


def test_a_checkpoint_adds_to_the_one_before() -> None:
    """Ids are written once, and later checkpoints list their files again. Unlisted files are removed."""
    disk = MemoryDisk()
    assert loaded(disk) is None
    first = take(disk, None, 5)
    second = take(disk, first, 5 + 4)
    third = take(disk, second, 20, new=ids(0, 0))
    assert loaded(disk) == (20, list(range(9)))
    assert [entry[1:] for entry in third.id_files] == [(0, 5), (5, 9)]
    assert disk.list() == sorted(["MANIFEST", third.state_file, *(name for name, _, _ in third.id_files)])


def test_id_files_leave_with_the_window() -> None:
    """A checkpoint lists a file of ids until the last of its ids has expired."""
    disk = MemoryDisk()
    manifest = take(disk, None, 10)
    manifest = take(disk, manifest, 20, floor=9)
    assert loaded(disk) == (20, list(range(20)))
    manifest = take(disk, manifest, 30, floor=10)
    assert loaded(disk) == (30, list(range(10, 30)))
    manifest = take(disk, manifest, 40, floor=40)
    assert [entry[1:] for entry in manifest.id_files] == [(30, 40)]


def test_many_id_files_are_joined() -> None:
    """A joined file has all ids that are still remembered, and expired ids don't stay for ever."""
    disk = MemoryDisk()
    manifest = None
    for i in range(1, 101):
        floor = max(0, 10 * (i - 50) + 3)
        manifest = take(disk, manifest, 10 * i, floor=floor)
        assert len(manifest.id_files) <= checkpoint.ID_FILES_MAX + 1
        found = loaded(disk)
        assert found is not None
        assert [x for x in found[1] if x >= floor] == list(range(floor, 10 * i))
    assert manifest is not None
    joined = listed_ids(disk, manifest)[0]
    assert len(manifest.id_files) < checkpoint.ID_FILES_MAX
    assert int(joined["offset"].min()) > 0


def test_id_files_are_not_joined_where_there_is_no_space() -> None:
    """Up to twice as many files are listed as they are, which can still be sent.

    With space again, they are joined.
    """
    disk = MemoryDisk()
    manifest = None
    for i in range(1, 2 * checkpoint.ID_FILES_MAX + 1):
        disk.capacity = disk._memory.used() + 32 * 1024  # for a few files more
        manifest = take(disk, manifest, 10 * i)
        assert len(manifest.id_files) == i
    disk.capacity = disk._memory.used() + 32 * 1024
    with pytest.raises(DiskFullError):
        take(disk, manifest, 1_000)
    assert loaded(disk) == (640, list(range(640)))
    disk.capacity = None
    assert len(take(disk, manifest, 1_000).id_files) == 1
    assert loaded(disk) == (1_000, list(range(1_000)))


def test_a_damaged_id_file_cannot_be_joined() -> None:
    """The error names the file, and a checkpoint with all ids in a new file works."""
    disk = MemoryDisk()
    manifest = None
    for i in range(1, checkpoint.ID_FILES_MAX + 1):
        manifest = take(disk, manifest, 10 * i)
    assert manifest is not None
    disk.flip_bit(manifest.id_files[4][0], 4_100)
    with pytest.raises(FileDamagedError, match="ids-"):
        take(disk, manifest, 1_000)
    assert checkpoint.load_manifest(disk) == manifest
    take(disk, None, 1_000)
    assert loaded(disk) == (1_000, list(range(1_000)))


@pytest.mark.parametrize("operation", ["create", "write", "sync", "rename", "remove", "sync_dir"])
def test_a_failing_disk_leaves_one_whole_checkpoint(operation: str) -> None:
    """Whichever disk call fails, the old checkpoint or the new one is whole; also after the crash that
    follows.
    """
    for skip in range(8):
        disk = MemoryDisk()
        first = take(disk, None, 5)
        names = ["ids-", "state-", "MANIFEST", ""]
        disk.fail_next(operation, name=names[skip % 4])
        with contextlib.suppress(DiskError):
            take(disk, first, 9)
        assert loaded(disk) in [(5, list(range(5))), (9, list(range(9)))]
        disk.crash(random.Random(skip))
        now = loaded(disk)
        assert now in [(5, list(range(5))), (9, list(range(9)))]
        before = checkpoint.load_manifest(disk)
        take(disk, before, 12)
        assert loaded(disk) == (12, list(range(12)))


def cut_while_files_are_joined(lose_all: bool, samples: int | None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Cut the power while a checkpoint joins files and removes them: the old one or the new one is there, and
    readable.
    """
    monkeypatch.setattr(checkpoint, "ID_FILES_MAX", 4)

    def work(calls: list[int]) -> None:
        step = calls[0]
        disk = MemoryDisk()
        manifest = None
        for i in range(1, checkpoint.ID_FILES_MAX + 1):
            manifest = take(disk, manifest, 10 * i)
        old, new = loaded(disk), (1_000, list(range(5, 1_000)))
        try:
            take(CountingDisk(disk, calls), manifest, 1_000, floor=5)  # type: ignore[arg-type]
            old = new
        except CrashAt:
            pass
        disk.crash(random.Random(step), lose_all=lose_all)
        assert loaded(disk) in [old, new]

    assert cut_power(work, samples=samples) > 20


@pytest.mark.parametrize("lose_all", [False, True])
def test_power_may_go_while_files_are_joined(lose_all: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The power is cut at a few steps."""
    cut_while_files_are_joined(lose_all, 8, monkeypatch)


@pytest.mark.long
@pytest.mark.parametrize("lose_all", [False, True])
def test_power_may_go_at_every_step_while_files_are_joined(
    lose_all: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The power is cut at each step."""
    cut_while_files_are_joined(lose_all, None, monkeypatch)


def test_a_half_written_checkpoint_does_not_harm_the_next() -> None:
    """Its files may have the names of the next checkpoint's files, and other content, if the log's tail was
    lost.
    """
    disk = MemoryDisk()
    first = take(disk, None, 5)
    manifest = Manifest(checkpoint.FORMAT_VERSION, 3, 9, 90)
    writer.write(
        disk, first, manifest=manifest, state={"x": np.arange(5_000)}, new_ids=ids(100, 900), id_floor=0
    )
    disk.crash(random.Random(1))
    assert loaded(disk) == (5, list(range(5)))
    take(disk, first, 9)
    disk.crash(random.Random(2))
    assert loaded(disk) == (9, list(range(9)))


def test_damage_is_an_error_and_never_another_state() -> None:
    """Each file of a checkpoint is damaged in each way."""
    for kind in ("flip", "cut", "remove"):
        disk = MemoryDisk()
        take(disk, take(disk, None, 5), 9)
        for name in disk.list():
            whole = disk.open(name).read(0, disk.open(name).size()).copy()
            if kind == "flip":
                disk.flip_bit(name, len(whole) // 2)
            elif kind == "cut":
                disk.cut(name, len(whole) - 1)
            elif name == "MANIFEST":
                continue
            else:
                disk.remove(name)
            with pytest.raises((checkpoint.CheckpointError, FileDamagedError)):
                loaded(disk)
            disk.create(name).write(0, [whole])
        assert loaded(disk) == (9, list(range(9)))


def test_a_newer_format_is_refused() -> None:
    """The error names the manifest's version and those that can be read."""
    disk = MemoryDisk()
    manifest = msgspec.structs.replace(take(disk, None, 5), format_version=99)
    checkpoint.publish(disk, manifest)
    with pytest.raises(checkpoint.CheckpointError, match=r"99.*reads versions 3 to 6"):
        checkpoint.load_manifest(disk)


@pytest.mark.parametrize("content", [{"manifest": b"\xc1"}, {"other": b""}, {"manifest": np.zeros(3)}])
def test_a_file_that_is_no_manifest_is_refused(content: dict[str, container.Section]) -> None:
    """The file is undamaged, but has other parts than a manifest."""
    disk = MemoryDisk()
    checkpoint.write_container(disk, "MANIFEST", content)
    with pytest.raises(checkpoint.CheckpointError):
        checkpoint.load_manifest(disk)


def test_ids_of_another_shape_are_refused() -> None:
    """The file is undamaged, but has no table of ids."""
    disk = MemoryDisk()
    manifest = take(disk, None, 5)
    checkpoint.write_container(disk, manifest.id_files[0][0], {"entries": np.zeros(5)})
    with pytest.raises(FileDamagedError, match="header is corrupt"):
        listed_ids(disk, msgspec.structs.replace(manifest, entries={}))


def test_discarding_leaves_nothing() -> None:
    """Unlisted files are removed, too. The manifest goes first."""
    disk = MemoryDisk()
    take(disk, None, 5)
    disk.create("state-00000000000000000009").write(0, [b"x"])
    checkpoint.discard(disk)
    assert disk.list() == []
    checkpoint.discard(disk)
    disk.crash(random.Random(1))
    assert disk.list() == []


def test_the_logs_start_is_kept_whole() -> None:
    """At every step of replacing the log's start, the old one or the new one is whole. Damage is an error."""
    disk = MemoryDisk()
    assert wal_start.load_wal_start(disk) is None
    wal, _ = open_wal(disk.at("wal"), new_log_id=bytes(range(16)), config=WalConfig(segment_bytes=4_096))
    old = wal.snapshot()
    wal_start.write_wal_start(disk, old)
    step = 0
    while True:
        calls = [step]
        try:
            wal_start.write_wal_start(CountingDisk(disk, calls), old)  # type: ignore[arg-type]
        except CrashAt:
            disk.crash(random.Random(step))
            found = wal_start.load_wal_start(disk)
            assert found is not None
            assert found.position == old.position
            step += 1
            continue
        break
    assert step > 4
    disk.flip_bit("wal-start", 40)
    with pytest.raises(checkpoint.CheckpointError, match="wal-start"):
        wal_start.load_wal_start(disk)


def test_a_log_that_was_shortened_has_its_start_twice() -> None:
    """Either file can be used.

    Once a second copy isn't needed it is removed, as it would name log files that are gone.
    """
    disk = MemoryDisk()
    name, copy = wal_start.WAL_STARTS
    short = WalStart(bytes(16), Position(3, 64), 9, {0: PartitionIndex(0, log_start=7)})
    for damaged in (name, copy):
        wal_start.write_wal_start(disk, short)
        disk.flip_bit(damaged, 40)
        found = wal_start.load_wal_start(disk)
        assert found is not None
        assert found.partitions[0].log_start == 7
    wal_start.write_wal_start(disk, short)
    disk.fail_next("read", name=name)  # as with a bad sector
    assert wal_start.load_wal_start(disk) is not None
    wal_start.write_wal_start(disk, short)
    disk.remove(name)
    assert wal_start.load_wal_start(disk) is not None
    wal_start.write_wal_start(disk, WalStart(bytes(16), Position(3, 64), 9, {}))
    assert disk.list() == [name]
