"""REPLICAS: a saved promise is never forgotten, whatever happens to the file in between."""

from __future__ import annotations

import random

import pytest

from tallymark_runtime.disk import DiskError, DiskFullError, MemoryDisk
from tallymark_store.replication.ports import DurableState
from tallymark_store.replication.promises import NAME, SLOT_BYTES, ReplicasFile, ReplicasFileError

OLD = DurableState("copy", 5, "one", 10)
NEW = DurableState("copy", 6, "two", 12)


def saved(disk: MemoryDisk) -> ReplicasFile:
    file = ReplicasFile(disk)
    file.use_log(b"log")
    file.save_all({3: OLD})
    return file


def test_saved_states_are_there_after_a_crash() -> None:
    """The file has the states of several partitions, and the id of the log with their records."""
    disk = MemoryDisk()
    file = ReplicasFile(disk)
    assert file.is_new
    file.use_log(b"log")
    file.save(3, OLD)
    file.save(200, NEW)
    file.save(3, NEW)
    disk.crash(random.Random(1), lose_all=True)
    again = ReplicasFile(disk)
    assert not again.is_new
    assert (again.states, again.log_id) == ({3: NEW, 200: NEW}, b"log")
    again.save(200, None)
    assert ReplicasFile(disk).states == {3: NEW}


def test_the_file_tells_earlier_releases_of_newer_rules() -> None:
    """Earlier releases know one magic only, and start with no other."""
    disk = MemoryDisk()
    file = saved(disk)

    def magics() -> set[bytes]:
        found = disk.open(NAME)
        return {found.read(at, 8).tobytes() for at in (0, SLOT_BYTES)}

    file.begin_disk_version(2, {3: OLD})
    assert (magics(), ReplicasFile(disk).has_newer_rules) == ({b"TMREPLC1"}, False)
    file.raise_watermarks({3: OLD}, has_newer_rules=True)()
    again = ReplicasFile(disk)
    assert (again.has_newer_rules, again.disk_version, again.states) == (True, 3, {3: OLD})
    again.begin_disk_version(4, {3: NEW})
    assert magics() == {b"TMREPLC2"}


@pytest.mark.parametrize("slot", [0, 1])
def test_one_rotten_slot_costs_no_state(slot: int) -> None:
    """The other slot has the same states, and the file is repaired."""
    disk = MemoryDisk()
    saved(disk).save(3, NEW)
    disk.flip_bit(NAME, slot * SLOT_BYTES + 30)
    assert ReplicasFile(disk).states == {3: NEW}
    disk.flip_bit(NAME, (1 - slot) * SLOT_BYTES + 30)
    assert ReplicasFile(disk).states == {3: NEW}


def test_two_rotten_slots_are_damage() -> None:
    """They never count as an empty state."""
    disk = MemoryDisk()
    saved(disk)
    disk.flip_bit(NAME, 30)
    disk.flip_bit(NAME, SLOT_BYTES + 30)
    with pytest.raises(ReplicasFileError):
        ReplicasFile(disk)


@pytest.mark.parametrize("seed", range(40))
def test_a_torn_save_leaves_the_old_state_or_the_new(seed: int) -> None:
    """The crash comes in the middle of either slot's write."""
    disk = MemoryDisk()
    file = saved(disk)
    rng = random.Random(seed)
    disk.fail_next("sync") if seed % 2 else disk.fail_next("write")
    try:
        file.save(3, NEW)
    except DiskError:
        assert file.states == {3: OLD}
    disk.crash(rng)
    assert ReplicasFile(disk).states[3] in (OLD, NEW)


def test_a_full_disk_does_not_prevent_a_save() -> None:
    """The file gets all of its room when it is made."""
    disk = MemoryDisk()
    file = saved(disk)
    disk.capacity = 2 * SLOT_BYTES
    for epoch in range(6, 50):
        file.save(3, DurableState("copy", epoch, "x" * 16, 2**62))
    assert ReplicasFile(disk).states[3].promised == 49
    empty = MemoryDisk(capacity=100)
    with pytest.raises(DiskFullError):
        ReplicasFile(empty).save(3, OLD)


def test_there_is_room_for_a_whole_cluster() -> None:
    """The file takes 256 partitions with the longest names."""
    disk = MemoryDisk()
    file = ReplicasFile(disk)
    state = DurableState("f" * 32, 2**63 - 1, "f" * 16, 2**63 - 1)
    file.use_log(bytes(16))
    file.save_all(dict.fromkeys(range(256), state))
    assert len(ReplicasFile(disk).states) == 256


def test_an_unfinished_file_does_not_count() -> None:
    """The file gets its name when it is complete."""
    disk = MemoryDisk()
    ReplicasFile(disk)
    disk.create(NAME + ".new").write(0, [b"half"])
    file = ReplicasFile(disk)
    assert file.is_new
    file.save(1, OLD)
    assert ReplicasFile(disk).states == {1: OLD}


def test_a_file_that_was_cut_gets_its_room_again() -> None:
    """This includes a cut behind the last entry: a later save may need the room, on a full disk."""
    disk = MemoryDisk()
    states = saved(disk).states
    for length in (2 * SLOT_BYTES - 100, SLOT_BYTES + 10):
        disk.cut(NAME, length)
        assert ReplicasFile(disk).states == states
        assert disk.open(NAME).size() == 2 * SLOT_BYTES


def test_a_copy_belongs_to_the_log_in_which_it_began() -> None:
    """A copy that began after the log was lost is there after every restart; the older copies are lost."""
    disk = MemoryDisk()
    file = saved(disk)
    file.save(4, OLD)
    file = ReplicasFile(disk)
    file.use_log(b"another")
    assert [number for number in (3, 4, 5) if file.is_lost(number)] == [3, 4]
    file.save(3, DurableState("copy", 6, "one", 10))
    assert file.is_lost(3)
    file.save(3, DurableState("fresh", 6, "one", 0))
    file.save(5, NEW)
    for _ in range(2):
        file = ReplicasFile(disk)
        file.use_log(b"another")
        assert [number for number in (3, 4, 5) if file.is_lost(number)] == [4]
    disk.fail_next("write")
    with pytest.raises(DiskError):
        file.save(4, DurableState("fresh", 6, "one", 0))
    assert file.is_lost(4)


def test_watermarks_that_a_thread_writes_late_undo_no_promise():
    disk = MemoryDisk()
    file = ReplicasFile(disk)
    file.save(3, OLD)
    write = file.raise_watermarks({3: OLD}, has_newer_rules=False)
    file.save(3, NEW)
    write()
    again = ReplicasFile(disk)
    assert (again.states, again.disk_version) == ({3: NEW}, 1)
