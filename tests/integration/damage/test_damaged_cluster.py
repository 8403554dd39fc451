"""Every kind of file of one store of three, with every kind of damage, stopped and running."""

import asyncio
import shutil
import signal

import pytest
from cluster import PARTITIONS
from damage.checks import cells, command
from damage.files import CLUSTER_KINDS, DAMAGES, damage
from damage.world import DAMAGED, NEIGHBOUR

from tallymark_protocol.values.identifiers import partition_of

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]


async def start_or_refill(store, kind, file):
    """Start a store. If it may refuse, and does, follow its advice to empty its data directory."""
    try:
        await store.start()
    except AssertionError:
        assert kind.stops == "store", store.output()
        assert file.name in store.output()
        store.wipe()
        await store.start()


@pytest.mark.parametrize(
    ("name", "how", "when"),
    cells([*CLUSTER_KINDS], DAMAGES, ("stopped", "running"), every=6),
)
async def test_the_other_stores_serve_and_rebuild(world, name, how, when):
    cluster, kind = world.cluster, CLUSTER_KINDS[name]
    await cluster.wait_equal()
    backups = await world.back_up()
    store = cluster.store((await cluster.wait_leaders())[DAMAGED])
    other = next(one for one in cluster.stores if one is not store)
    if when == "stopped":
        assert await store.stop() == 0
    file = kind.find(store.data, DAMAGED)[0]
    foreign = kind.find(world.folder / f"earlier-{other.node_id}", partition_of(NEIGHBOUR, PARTITIONS))
    foreign += kind.find(world.template.other, 0)
    damage(file, how, stale=kind.find(world.folder / f"earlier-{store.node_id}", DAMAGED), foreign=foreign)
    if when == "stopped":
        await start_or_refill(store, kind, file)

    await world.check_service(f"{name}-{how}-{when}")
    if not store.alive:
        assert kind.stops == "store" or (store.status, kind.is_mapped) == (-signal.SIGBUS, True), (
            store.output()
        )
        await start_or_refill(store, kind, file)

    # What the store has noticed, the cluster mends. The command finds the rest.
    if f"the file {file.name}," in store.output():
        async with asyncio.timeout(60):
            while await has_damaged_files(cluster, store):  # noqa: ASYNC110 - it waits for other processes
                await asyncio.sleep(0.1)
    await cluster.wait_equal()
    await store.stop()
    status, found = await command(
        world.folder, "check", "data", "--data-dir", store.data, "--repair", backups
    )
    assert status == 0 or kind.stops == "store", found
    if status:
        store.wipe()
    await store.start()
    await cluster.check_replicas()
    await world.check_service(f"{name}-{how}-{when}")
    world.is_sound = True


async def has_damaged_files(cluster, store):
    return "damaged_files" in (await cluster.status(store)).capacity.warnings


async def test_an_unnoticed_bit_on_the_leader_and_a_new_disk_leave_the_cluster_serving(world):
    """The leader finds the bit when it refills the follower. The third store has everything."""
    cluster = world.cluster
    await cluster.wait_equal()
    leader = cluster.store((await cluster.wait_leaders())[DAMAGED])
    follower = next(one for one in cluster.stores if one is not leader)
    file = CLUSTER_KINDS["month"].find(leader.data, DAMAGED)[0]
    damage(file, "middle bit", stale=[], foreign=[])
    assert await follower.stop() == 0
    follower.wipe()
    await follower.start()
    await world.check_service("new disk")
    async with asyncio.timeout(60):
        while await has_damaged_files(cluster, leader):  # noqa: ASYNC110 - it waits for other processes
            await asyncio.sleep(0.1)
    await cluster.check_replicas()
    await world.check_service("new disk")
    world.is_sound = True


@pytest.mark.release
async def test_an_old_disk_that_returns_after_a_new_disk_is_refilled(world, tmp_path):
    """The leader stays the same, so it has seen the old disk's replica replaced."""
    cluster = world.cluster
    await cluster.wait_equal()
    leader = cluster.store((await cluster.wait_leaders())[DAMAGED])
    follower = next(one for one in cluster.stores if one is not leader)
    assert await follower.stop() == 0
    shutil.copytree(follower.data, tmp_path / "old")
    follower.wipe()
    await follower.start()
    await cluster.wait_equal()
    assert await follower.stop() == 0
    follower.wipe()
    shutil.copytree(tmp_path / "old", follower.data, dirs_exist_ok=True)
    await follower.start()
    await cluster.check_replicas()
    await world.check_service("old disk")
    world.is_sound = True
