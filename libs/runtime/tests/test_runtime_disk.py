"""The disk port: one contract for the real disk and its twin in memory, and the twin's simulated faults."""

import contextlib
import errno
import random

import numpy as np
import pytest

from tallymark_runtime.disk import Disk, DiskError, DiskFullError, FileMissingError, MemoryDisk, RealDisk
from tallymark_runtime.disk.copy_on_write import CopyOnWriteDisk


@pytest.fixture(params=["real", "memory"])
def disk(request, tmp_path):
    """Return each twin in turn."""
    return RealDisk(tmp_path / "root") if request.param == "real" else MemoryDisk()


def test_written_parts_are_read_as_one(disk):
    """The parts may be buffers of any kind."""
    file = disk.create("a")
    file.write(3, [b"one", bytearray(b"two"), memoryview(b"three"), np.frombuffer(b"four", np.uint8), b""])
    assert file.read(0, 100).tobytes() == b"\0\0\0onetwothreefour"
    assert file.size() == 18
    file.write_sync(0, [b"xyz"])
    file.sync()
    assert file.read(2, 4).tobytes() == b"zone"
    assert file.name == "a"
    file.close()
    file.close()


def test_a_write_may_have_thousands_of_parts(disk):
    """The system takes fewer in one call. All are written, with and without a sync."""
    file = disk.create("a")
    parts = [bytes([number % 251]) * (number % 3) for number in range(3_500)]
    file.write(5, parts)
    expected = b"".join(parts)
    assert file.read(5, len(expected)).tobytes() == expected
    file.write_sync(1, parts)
    assert file.read(1, len(expected)).tobytes() == expected
    file.close()


def test_a_sync_of_a_removed_file_makes_nothing_durable(disk):
    """Writing to it still works."""
    file = disk.create("a")
    file.write_sync(0, [b"abc"])
    disk.remove("a")
    with pytest.raises(FileMissingError):
        file.write_sync(3, [b"def"])
    disk.create("a").write_sync(0, [b"again"])
    file.close()


def test_a_read_beyond_the_end_is_short(disk):
    """It returns the bytes that there are."""
    file = disk.create("a")
    file.write(0, [b"abc"])
    assert file.read(2, 5).tobytes() == b"c"
    assert len(file.read(3, 5)) == 0
    assert len(file.read(10, 5)) == 0
    file.close()


def test_a_file_is_truncated_or_extended_with_zeros(disk):
    """Both are done by `truncate`."""
    file = disk.create("a")
    file.write(0, [b"abcdef"])
    file.truncate(2)
    file.truncate(4)
    assert file.read(0, 9).tobytes() == b"ab\0\0"
    file.close()


def test_a_map_shows_later_writes(disk):
    """It stays readable after the file was closed and removed, and nobody can write through it."""
    file = disk.create("a")
    file.write(0, [bytes(64)])
    view = file.map()
    file.write(10, [b"late"])
    file.close()
    disk.remove("a")
    assert view[10:14].tobytes() == b"late"
    with pytest.raises(ValueError):
        view[0] = 1


def test_an_empty_file_has_an_empty_map(disk):
    """Callers need no special case."""
    file = disk.create("a")
    assert len(file.map()) == 0
    file.close()


def test_files_are_created_listed_renamed_and_removed(disk):
    """A renamed file replaces another one of its new name."""
    for name in ("b", "a", "c"):
        file = disk.create(name)
        file.write(0, [name.encode()])
        file.close()
    assert disk.list() == ["a", "b", "c"]
    disk.rename("a", "c")
    disk.remove("b")
    disk.sync_dir()
    assert disk.list() == ["c"]
    file = disk.open("c")
    assert file.read(0, 9).tobytes() == b"a"
    file.close()


def test_creating_an_existing_file_empties_it(disk):
    """The old content is gone."""
    file = disk.create("a")
    file.write(0, [b"abc"])
    file.close()
    file = disk.create("a")
    assert file.size() == 0
    file.close()


def test_a_folder_lists_its_own_files_only(disk):
    """The same name gives the same folder again."""
    inner = disk.at("wal")
    inner.create("x").close()
    disk.create("y").close()
    assert disk.list() == ["y"]
    assert disk.at("wal").list() == ["x"]


def test_a_missing_file_is_an_error(disk):
    """All operations that need the file say so."""
    with pytest.raises(FileMissingError) as caught:
        disk.open("nothing")
    assert caught.value.errno == errno.ENOENT
    with pytest.raises(FileMissingError):
        disk.remove("nothing")
    with pytest.raises(FileMissingError):
        disk.rename("nothing", "something")


def test_a_folder_can_be_locked_once(disk):
    """A second lock is refused."""
    disk.lock("LOCK")
    with pytest.raises(DiskError) as caught:
        disk.lock("LOCK")
    assert caught.value.errno == errno.EWOULDBLOCK


def test_a_disk_reports_its_free_bytes(disk):
    """A test's disk has some."""
    assert disk.free_bytes() > 0


def test_a_copy_on_write_shows_its_changes_to_all_handles_and_none_to_the_original(disk):
    for name in ("written", "renamed", "removed", "replaced"):
        with contextlib.closing(disk.at("inner").create(name)) as file:
            file.write(0, [name.encode()])
    scratch = MemoryDisk()
    copy = CopyOnWriteDisk(disk, scratch).at("inner")
    with contextlib.closing(copy.open("written")) as reader, contextlib.closing(copy.open("written")) as file:
        file.write_sync(0, [b"W"])
        assert bytes(reader.read(0, 99)) == b"Written"
    copy.rename("renamed", "replaced")
    copy.remove("removed")
    copy.create("new").close()
    with pytest.raises(FileMissingError):
        copy.open("removed")

    def contents(folder):
        with contextlib.ExitStack() as stack:
            files = [stack.enter_context(contextlib.closing(folder.open(name))) for name in folder.list()]
            return {file.name: bytes(file.map()).decode() for file in files}

    assert contents(copy) == {"new": "", "replaced": "renamed", "written": "Written"}
    assert contents(disk.at("inner")) == {
        name: name for name in ("written", "renamed", "removed", "replaced")
    }
    assert sorted(contents(scratch).values()) == ["", "Written"]


def test_a_full_disk_still_overwrites_files():
    """It refuses to extend them."""
    disk = MemoryDisk(capacity=100)
    file = disk.create("a")
    file.write(0, [bytes(90)])
    assert disk.free_bytes() == 10
    with pytest.raises(DiskFullError):
        disk.create("b").write(0, [bytes(11)])
    file.write(0, [b"x" * 90])
    disk.capacity = 200
    disk.open("b").write(0, [bytes(11)])
    assert disk.free_bytes() == 99


def test_synced_bytes_and_names_survive_every_crash():
    """The disk in memory crashes at random."""
    for seed in range(50):
        disk = MemoryDisk()
        file = disk.create("a")
        file.write(0, [b"x" * 2000])
        file.sync()
        file.write_sync(100, [b"y" * 10])
        disk.sync_dir()
        file.write(1000, [b"z" * 500])
        disk.crash(random.Random(seed))
        data = disk.open("a").read(0, 5000).tobytes()
        assert data[:1000] == b"x" * 100 + b"y" * 10 + b"x" * 890
        assert set(data[1000:1500]) <= set(b"xz")
        assert data[1500:] == b"x" * 500


def test_unsynced_bytes_may_be_kept_lost_or_torn():
    """Each of these happens over many crashes."""
    fates = set()
    for seed in range(200):
        disk = MemoryDisk()
        file = disk.create("a")
        file.write(0, [bytes(2048)])
        file.sync()
        disk.sync_dir()
        file.write(0, [b"z" * 2048])
        disk.crash(random.Random(seed))
        count = disk.open("a").read(0, 2048).tobytes().count(b"z")
        fates.add("lost" if count == 0 else "kept" if count == 2048 else "torn")
    assert fates == {"lost", "kept", "torn"}


def test_a_files_name_is_durable_once_its_folder_is_synced():
    """An unsynced name may be lost. With `lose_all` it is."""
    disk = MemoryDisk()
    file = disk.create("a")
    file.write(0, [b"abc"])
    file.sync()
    disk.sync_dir()
    disk.rename("a", "b")
    disk.create("c")
    disk.crash(random.Random(1), lose_all=True)
    assert disk.list() == ["a"]
    disk.rename("a", "b")
    disk.sync_dir()
    disk.crash(random.Random(1), lose_all=True)
    assert disk.list() == ["b"]


def test_a_synced_write_outlives_an_older_unsynced_one():
    """The older write can't come back after a crash."""
    for seed in range(30):
        disk = MemoryDisk()
        file = disk.create("a")
        disk.sync_dir()
        file.write(0, [b"old" * 10])
        file.write_sync(0, [b"new" * 10])
        disk.crash(random.Random(seed))
        assert disk.open("a").read(0, 30).tobytes() == b"new" * 10


def test_a_planned_failure_happens_once():
    """It hits the next operation of its kind on the named file."""
    disk = MemoryDisk()
    file = disk.create("abc")
    disk.fail_next("write", name="b")
    disk.fail_next("sync", name="zzz")
    file.sync()
    with pytest.raises(DiskError) as caught:
        file.write(0, [b"x"])
    assert caught.value.errno == errno.EIO
    file.write(0, [b"x"])


def test_bits_can_be_flipped_and_files_cut():
    """The damage shows at once and after a crash."""
    disk = MemoryDisk()
    file = disk.create("a")
    file.write(0, [bytes(8)])
    disk.sync_dir()
    disk.flip_bit("a", 3, 2)
    disk.overwrite("a", 6, b"Q")
    disk.cut("a", 7)
    assert disk.open("a").read(0, 9).tobytes() == b"\0\0\0\x04\0\0Q"
    disk.crash(random.Random(0))
    assert disk.open("a").read(0, 9).tobytes() == b"\0\0\0\x04\0\0Q"


def test_a_folder_can_be_locked_again_after_unlock(disk: Disk) -> None:
    """The process needn't end for that."""
    folder = disk.at("guarded")
    folder.lock("LOCK")
    with pytest.raises(DiskError):
        disk.at("guarded").lock("LOCK")
    folder.unlock()
    again = disk.at("guarded")
    again.lock("LOCK")
    again.unlock()
