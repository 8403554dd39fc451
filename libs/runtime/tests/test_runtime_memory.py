"""Limits follow the machine's memory, and a small machine refuses heavy work for which it has no memory."""

import gc

import pytest

from tallymark_protocol.errors import BackpressureError, InvalidRequestError
from tallymark_runtime.system import memory, memory_guard
from tallymark_runtime.system.clock import ManualClock
from tallymark_runtime.system.memory_guard import MemoryGuard, unreclaimable_bytes


@pytest.fixture(autouse=True)
def no_collection(monkeypatch):
    """A collection in the tests' process would take long."""
    monkeypatch.setattr(gc, "collect", lambda: 0)


@pytest.mark.parametrize(
    ("mib", "work", "size"),
    [(256, 10, 10), (512, 10, 10), (704, 25, 60), (1_024, 50, 110), (2_048, 110, 110)],
)
def test_limits_grow_with_the_machine(monkeypatch, mib, work, size):
    monkeypatch.setattr(memory, "TOTAL_BYTES", mib * memory.MIB)
    assert (memory.by_memory(10, 110), memory.size_by_memory(10, 110)) == (work, size)


@pytest.mark.parametrize("stated", ["512", "512MB", "-1"])
def test_a_stated_memory_is_in_bytes(monkeypatch, stated):
    monkeypatch.setenv(memory.VARIABLE, stated)
    with pytest.raises(InvalidRequestError, match="a number of bytes"):
        memory.check_variable()


def test_garbage_is_collected_before_work_is_refused(monkeypatch):
    """At most once a second."""
    used = [60, 70, 90]
    monkeypatch.setattr(gc, "collect", used.pop)
    guard = MemoryGuard(100, lambda: used[-1], clock := ManualClock())
    guard.check(30)
    with pytest.raises(BackpressureError):
        guard.check(40)
    clock.advance(10**9)
    guard.check(40)


def test_freed_memory_is_returned_near_the_limit_and_again_after_some_growth(monkeypatch):
    used, released = [0], []

    def release():
        released.append(used[0])
        used[0] -= 10

    monkeypatch.setattr(memory_guard, "release_memory", release)
    guard = MemoryGuard(400 * memory.MIB, lambda: used[0] * memory.MIB, ManualClock())
    for used[0] in (100, 350, 360, 365, 370, 375, 200, 355):
        guard.release_freed()
    assert released == [360, 370, 355]


def test_a_childs_memory_is_kept_from_all_but_its_batches():
    guard = MemoryGuard(100, lambda: 50, ManualClock())
    with guard.reserved(50):
        guard.check_batch(10)
        with pytest.raises(BackpressureError):
            guard.check(1)
    guard.check(50)


def test_one_batch_a_second_passes_while_spilling_is_behind():
    guard = MemoryGuard(100, lambda: 0, clock := ManualClock())
    guard.set_spilling_behind(True)
    for _ in range(2):
        clock.advance(10**9)
        guard.check_batch(1)
        with pytest.raises(BackpressureError):
            guard.check_batch(1)
    guard.set_spilling_behind(False)
    guard.check_batch(1)


def test_a_large_machine_refuses_nothing():
    guard = MemoryGuard(None, lambda: 2**60, ManualClock())
    guard.set_spilling_behind(True)
    for _ in range(2):
        guard.check_batch(2**60)


def test_mapped_files_dont_count():
    assert unreclaimable_bytes("RssAnon:\t 4 kB\nRssFile:\t 8 kB\nRssShmem:\t 2 kB\nVmPTE:\t 1 kB\n") == 7_168
