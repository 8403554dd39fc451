"""`--keep` deletes old backups and their objects, but nothing that a backup needs, even a running one."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Iterator

import msgspec
import pytest

from tallymark_node.backup import deletions, layout, pruning
from tallymark_protocol.errors import ServerError
from tallymark_protocol.release import DATA_FORMAT
from tallymark_runtime.object_stores.targets import MemoryTarget, Writer

from .backup_stand_in import STATE, StandIn, flip, read_back

OLD, NEW, OTHER = "month-2027-01-1-0", "month-2027-01-2-0", "month-2027-02-1-0"


class Hooked(MemoryTarget):
    """Runs a hook once, right before a method is called with a name that has the hook's prefix."""

    def __init__(self) -> None:
        super().__init__()
        self.hooks: dict[tuple[str, str], Callable[[], object]] = {}

    def _meet(self, method: str, name: str) -> None:
        for key in [key for key in self.hooks if key[0] == method and name.startswith(key[1])]:
            self.hooks.pop(key)()

    def add(self, name: str, data: bytes) -> bool:
        self._meet("add", name)
        return super().add(name, data)

    def create(self, name: str) -> Writer:
        self._meet("create", name)
        return super().create(name)

    def read(self, name: str) -> Iterator[bytes]:
        self._meet("read", name)
        return super().read(name)

    def delete(self, name: str) -> None:
        self._meet("delete", name)
        super().delete(name)


def fail() -> None:
    raise OSError(errno.EIO, "Input/output error")


async def with_an_unlisted_object() -> tuple[Hooked, StandIn, str]:
    """Return a target with only backup 2, in which the object of OLD has been unlisted since day 40."""
    target = Hooked()
    store = StandIn(target, OLD)
    unlisted = store.object_of(OLD)
    await store.back_up(0)
    store.have(NEW)
    pruned = await store.back_up_and_prune(40)
    assert (pruned.deleted_backups, pruned.deleted_objects, pruned.waiting_objects) == ([1], 0, 1)
    return target, store, unlisted


async def test_an_object_goes_a_day_after_its_last_backup() -> None:
    """Foreign files stay, and no number is given twice."""
    target, store, unlisted = await with_an_unlisted_object()
    foreign = {"objects/checkpoint-0000/notes.txt": b"", f"{unlisted}.0123.new": b""}
    target.objects |= foreign
    size = len(target.objects[unlisted])
    assert (await store.back_up_and_prune(40.99)).deleted_objects == 0
    pruned = await store.back_up_and_prune(41)
    assert (pruned.deleted_objects, pruned.deleted_bytes, pruned.waiting_objects) == (1, size, 0)
    assert unlisted not in target.objects
    assert (await store.back_up_and_prune(50, keep_days=0)).deleted_backups == [2, 3, 4]
    assert (await store.back_up(50)).number == 6
    assert read_back(target, 5) == {STATE, NEW}
    assert foreign.keys() <= target.objects.keys()
    assert target.names("deletions") == []


async def test_other_clusters_keep_their_backups_and_objects() -> None:
    target = MemoryTarget()
    ours, theirs = StandIn(target, OLD), StandIn(target, cluster_id="theirs")
    theirs.files = dict(ours.files)  # as after a restore
    for store in (theirs, ours, theirs):
        await store.back_up(0)
    ours.have(NEW)
    for day in (40, 42):
        await ours.back_up_and_prune(day)
    assert layout.numbers(target) == [1, 3, 4, 5]
    assert read_back(target, 1) == {STATE, OLD}


@pytest.mark.parametrize("deleted_by", ["--keep", "the operator"])
async def test_an_object_that_was_listed_again_waits_for_another_day(deleted_by: str) -> None:
    target, store, unlisted = await with_an_unlisted_object()
    store.have(OLD, NEW)
    between = await store.back_up(40.5)
    store.have(NEW)
    newest = await store.back_up(41)
    if deleted_by == "the operator":
        target.delete(layout.manifest_name(between.number))
    assert store.prune(newest.number, 41, keep_days=0).deleted_objects == 0
    assert (await store.back_up_and_prune(42)).deleted_objects == 1
    assert unlisted not in target.objects


async def test_a_damaged_record_of_unlisted_objects_starts_the_day_again() -> None:
    target, store, _ = await with_an_unlisted_object()
    flip(target, "unlisted.json")
    assert [(await store.back_up_and_prune(day)).deleted_objects for day in (41, 42)] == [0, 1]


@pytest.mark.parametrize("reason", ["is damaged", "is empty", "later release", "can't be read"])
async def test_nothing_is_deleted_while_a_manifest_cannot_be_read(reason: str) -> None:
    target, store, _ = await with_an_unlisted_object()
    theirs = (await StandIn(target, cluster_id="theirs").back_up(40)).number
    name = layout.manifest_name(theirs)
    number = (await store.back_up(90)).number
    if reason == "is damaged":
        flip(target, name)
    elif reason == "is empty":
        target.objects[name] = b""
    elif reason == "later release":
        later = msgspec.structs.replace(layout.load_manifest(target, theirs), format_version=DATA_FORMAT + 1)
        target.objects[name] = layout.encode_manifest(later)
    else:
        target.hooks["read", name] = fail
    before = dict(target.objects)
    assert reason in store.prune(number, 90).problem
    assert target.objects == before


@pytest.mark.parametrize("lack", ["a file", "the archive"])
async def test_the_newest_whole_backup_stays(lack: str) -> None:
    target = MemoryTarget()
    store = StandIn(target)
    for day in (0, 1):
        await store.back_up(day)
    store.have(OLD)
    if lack == "a file":
        store.known_damage[OLD] = "a bad block"
    else:
        store.archive_problem = "it is damaged"
    await store.back_up(2)
    pruned = await store.back_up_and_prune(40)
    assert (pruned.deleted_backups, pruned.kept_backups) == ([1, 3], [2])
    store.known_damage, store.archive_problem = {}, ""
    assert (await store.back_up_and_prune(41)).deleted_backups == [2]


@pytest.mark.parametrize(("earlier", "file"), [(OLD, NEW), ("events-0-1", "events-0-2")])
async def test_the_last_copies_of_a_lacking_file_stay(earlier: str, file: str) -> None:
    """No backup is whole. One has the file itself, and one has the file that it replaced."""
    target = MemoryTarget()
    store = StandIn(target)
    store.known_damage[OTHER] = "a bad block"
    for name in (earlier, earlier, file, file):
        store.have(name, OTHER)
        await store.back_up(0)
    store.known_damage[file] = "a bad block"
    store.unknown.add(file)
    await store.back_up(1)
    for day in (40, 80):
        assert (await store.back_up_and_prune(day)).kept_backups == [2, 4]
    assert layout.numbers(target) == [2, 4, 7]
    assert (read_back(target, 2), read_back(target, 4)) == ({STATE, earlier}, {STATE, file})


async def test_a_backup_with_a_missing_object_is_reported_and_replaces_no_other() -> None:
    target = MemoryTarget()
    store = StandIn(target, OLD)
    await store.back_up(0)
    store.have(OTHER)
    await store.back_up(1)
    target.delete(store.object_of(OTHER))
    store.known_damage[OTHER] = "a bad block"
    pruned = await store.back_up_and_prune(40)
    assert (pruned.kept_backups, pruned.broken_backups) == ([1, 2], [2])


async def test_a_backup_whose_object_is_deleted_before_its_manifest_starts_over() -> None:
    target, store, unlisted = await with_an_unlisted_object()
    target.hooks["add", "backups/"] = lambda: store.prune(2, 41)
    store.have(OLD)
    summary = await store.back_up(41)
    assert (store.cuts, layout.numbers(target)) == (4, [2, summary.number])
    assert read_back(target, summary.number) == {STATE, OLD}
    assert unlisted in target.objects


@pytest.mark.parametrize("before", [("create", "deletions/"), ("delete", "objects/")])
async def test_a_backup_during_a_deletion_can_be_restored(before: tuple[str, str]) -> None:
    """Its manifest spares the object before the announcement. Afterwards, it uses another name."""
    target, store, unlisted = await with_an_unlisted_object()
    store.have(OLD)
    target.hooks[before] = lambda: asyncio.run(store.back_up(41))
    await asyncio.to_thread(store.prune, 2, 41)
    assert read_back(target, 3) == {STATE, OLD}
    assert (unlisted in target.objects) == (before[0] == "create")


async def test_a_backup_withdraws_a_manifest_that_came_too_late() -> None:
    """A deletion has read the manifests, and deletes the object only after the backup has ended."""
    target, store, unlisted = await with_an_unlisted_object()

    def begin_deleting() -> None:
        target.hooks["delete", "objects/"] = fail
        assert store.prune(2, 41).problem

    target.hooks["add", "backups/"] = begin_deleting
    store.have(OLD)
    summary = await store.back_up(41)
    target.delete(unlisted)
    assert layout.numbers(target) == [2, summary.number]
    assert read_back(target, summary.number) == {STATE, OLD}
    await store.back_up_and_prune(47)
    assert deletions.announced(target) == {unlisted}
    await store.back_up_and_prune(48)
    assert deletions.announced(target) == set()


async def test_a_backup_whose_objects_keep_vanishing_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    target = MemoryTarget()
    store = StandIn(target, OLD)
    add = target.add
    monkeypatch.setattr(target, "add", lambda *given: target.delete(store.object_of(OLD)) or add(*given))
    with pytest.raises(ServerError, match="no backup was made"):
        await store.back_up()
    assert layout.numbers(target) == []


async def test_many_objects_are_deleted_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pruning, "_BATCH_OBJECTS", 2)
    store = StandIn(MemoryTarget(), *(f"month-{number}" for number in range(5)))
    await store.back_up(0)
    store.have()
    assert [(await store.back_up_and_prune(day)).deleted_objects for day in (40, 41)] == [0, 5]
