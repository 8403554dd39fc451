"""An object in cold storage counts as missing, but its name stays taken, and it is deleted when it is due."""

from __future__ import annotations

import asyncio

import pytest

from tallymark_node.backup import layout, reuse
from tallymark_node.backup.continuous import increments
from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.increments import Increment, WriterState
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.object_stores.targets import MemoryTarget

from .backup_stand_in import STATE, StandIn, read_back

MONTHS = [f"month-2027-{month:02d}-1-0" for month in range(1, 13)]


async def test_a_backup_stores_cold_objects_again_before_their_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reuse, "READ_BYTES_MIN", 0)
    target = MemoryTarget()
    store = StandIn(target, *MONTHS)
    await store.back_up()
    names = sorted(layout.load_manifest(target, 1).objects)
    target.cold.update(names)
    assert layout.list_objects(target, map(layout.folder_of, names)) == set()
    with pytest.raises(layout.DamagedObjectError, match="is in cold storage"):
        read_back(target, 1)
    assert (await store.back_up()).stored_again == names
    assert read_back(target, 2) == {STATE, *MONTHS}


async def test_a_cold_object_that_no_backup_lists_is_deleted() -> None:
    target = MemoryTarget()
    store = StandIn(target, MONTHS[0])
    old = store.object_of(MONTHS[0])
    await store.back_up(0)
    target.cold.add(old)
    store.have(MONTHS[1])
    assert (await store.back_up_and_prune(40)).waiting_objects == 1
    assert (await store.back_up_and_prune(41)).deleted_objects == 1
    assert old not in target.objects


async def test_a_cold_manifest_keeps_its_objects() -> None:
    """The service can bring the manifest back."""
    target = MemoryTarget()
    store = StandIn(target, MONTHS[0])
    await store.back_up(0)
    target.cold.add(layout.manifest_name(1))
    store.have(MONTHS[1])
    for day in (40, 41):
        assert "00000001.json is in cold storage" in (await store.back_up_and_prune(day)).problem
    target.cold.clear()
    assert read_back(target, 1) == {STATE, MONTHS[0]}


async def test_a_restore_names_the_backup_before_a_cold_manifest() -> None:
    target = MemoryTarget()
    store = StandIn(target)
    for _ in range(2):
        await store.back_up()
    target.cold.add(layout.manifest_name(2))
    with pytest.raises(RemoteProtocolError, match=r"is in cold storage.*--backup 1"):
        layout.load_newest(target, layout.numbers(target))


async def test_a_cold_increment_is_still_the_newest() -> None:
    """Otherwise a start would restore an older state without a word."""
    target = MemoryTarget()
    chain = Chain(target, asyncio.to_thread)
    for number in (1, 2):
        assert await chain.add(Increment(number, "old", WriterState.STOPPED, 1, 0, None))
    name = increments.name_of(2)
    target.cold.add(name)
    assert (await chain.newest_number(), await chain.has(name)) == (2, True)
    assert target.readable_names(layout.folder_of(name)) == ["001"]
    with pytest.raises(layout.DamagedObjectError, match="is in cold storage"):
        await chain.newest()
    assert not await chain.add(Increment(2, "new", WriterState.STOPPED, 2, 1, None))
