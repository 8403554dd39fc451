"""Real processes of a cluster are killed, halted, restarted, and lose their disks, under load.

After each fault: no acknowledged event is lost, moved or doubled; every total equals the acknowledged events;
no read has shown less than was acknowledged before it; no call with a long timeout has failed; and all copies
of a partition have the same state, which equals a recount of their logs. These are invariants LOG-1, LOG-2,
DEDUP-1, FOLD-1, READ-1 and LIVE-1, from outside.
"""

import asyncio
import shutil
from pathlib import Path

import pytest
from cluster import Cluster

from tallymark_runtime.cluster.assignments import COPIES
from tallymark_runtime.disk import RealDisk
from tallymark_store.wal import RECORD_HEADER_BYTES, open_wal
from tallymark_store.wal.format import segment_name

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

# Without checkpoints a start reads the whole log.
NO_CHECKPOINTS = {
    "TALLYMARK_CHECKPOINT_INTERVAL_SECONDS": "1e9",
    "TALLYMARK_CHECKPOINT_EVENTS": str(10**12),
}


@pytest.mark.ci
async def test_leaders_killed(world):
    """The store with the most leaderships is killed again and again; others take over, and it comes back."""
    for _ in range(2):
        async with world.load():
            victim = await world.cluster.busiest()
            victim.kill()
            await world.wait_acknowledged()
            await world.cluster.wait_deposed(victim)
            await victim.start()


@pytest.mark.ci
async def test_all_stores_killed(world):
    """After all stores were killed at once, every acknowledged event is on their disks."""
    async with world.load():
        for store in world.cluster.stores:
            store.kill()
        await world.wait_refused()
        await asyncio.gather(*(store.start() for store in world.cluster.stores))


async def test_halted_for_longer_than_the_lease(world):
    """A leader that was halted until others led finds itself deposed, and does no harm."""
    async with world.load():
        victim = await world.cluster.busiest()
        victim.halt()
        await world.cluster.wait_deposed(victim)
        await world.wait_acknowledged()
        victim.go_on()


async def test_etcd_killed_and_restarted(world):
    """While etcd is gone and every lease has ended, writes stop. They go on by themselves when it is back."""
    async with world.load():
        world.cluster.etcd.kill()
        await world.wait_acknowledged(10)  # the leases still last, on a slow machine not for many events
        await world.wait_refused()  # the leases have ended
        await world.cluster.etcd.start()


async def test_etcd_restarted_at_once(world):
    """Writes go on if etcd is killed and back before a lease has ended."""
    async with world.load():
        world.cluster.etcd.kill()
        await world.cluster.etcd.start()


async def test_disk_wiped(world):
    """A store with an empty disk comes back with new copies, which count only after they have all records."""
    async with world.load():
        victim = await world.cluster.busiest()
        suffix = b"/" + victim.node_id.encode()
        before = await copies(world.cluster, suffix)
        victim.kill()
        victim.wipe()
        await victim.start()
        await world.wait_acknowledged()
    after = await copies(world.cluster, suffix)
    assert after.keys() == before.keys()
    assert not set(after.values()) & set(before.values()), "a wiped copy has come back under its old id"
    # Now a majority needs this store: no event of the load below is acknowledged without it.
    async with world.load():
        other = next(store for store in world.cluster.stores if store is not victim)
        other.kill()
        await world.wait_acknowledged()
        await other.start()


async def test_disk_rotted(world, tmp_path):
    """After one bit of a store's log was flipped, the damaged copy is replaced, and the others are kept."""
    victim = world.cluster.stores[0]
    suffix = b"/" + victim.node_id.encode()
    before = await copies(world.cluster, suffix)
    settings, victim.environment = victim.environment, victim.environment | NO_CHECKPOINTS
    victim.kill()
    async with world.load():
        await victim.start()
        await world.wait_acknowledged()
    # The log is idle and has marked its end as synced, so none of its bytes can be taken for a torn tail.
    victim.kill()
    rot(victim.data / "store" / "wal", tmp_path / "wal")
    victim.environment = settings
    async with world.load():
        await victim.start()
        await world.wait_acknowledged()
    after = await copies(world.cluster, suffix)
    assert [key for key, copy_id in after.items() if copy_id != before[key]] == [COPIES + b"0" + suffix]


def rot(wal_folder: Path, scratch: Path) -> None:
    """Flip a bit in the last record of partition 0."""
    shutil.copytree(wal_folder, scratch)  # opening a log changes its files
    wal, _ = open_wal(RealDisk(scratch), new_log_id=bytes(16))
    index = wal.partitions[0]
    row = index.row(len(index) - 1)
    wal.close()
    path = wal_folder / segment_name(row.segment)
    content = bytearray(path.read_bytes())
    content[row.position + RECORD_HEADER_BYTES // 2] ^= 1
    path.write_bytes(content)


async def copies(cluster: Cluster, suffix: bytes) -> dict[bytes, bytes]:
    """Return the copy ids registered for a node, by key."""
    found = await cluster.coordinated(COPIES)
    return {item.key: item.value for item in found if item.key.endswith(suffix)}


async def test_graceful_stop(world):
    """Each store in turn stops with status 0 and hands its leaderships over; callers only wait a little."""
    async with world.load():
        for store in world.cluster.stores:
            assert await store.stop() == 0
            await world.wait_acknowledged()
            await store.start()


async def test_gateways_killed(world):
    """Callers go on through the other gateway when one is killed."""
    async with world.load():
        for gateway in world.cluster.gateways:
            gateway.kill()
            await world.wait_acknowledged()
            await gateway.start()
