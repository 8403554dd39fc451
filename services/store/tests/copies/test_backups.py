"""What a store pins to a backup: everything that a receipt has named, unchanged until the pin set ends."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import google_crc32c
import pytest

from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_protocol.messages import Appended, BackupPiece, BackupPlan, StoreBackup, StoreBackupRead
from tallymark_protocol.release import DATA_FORMAT
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive import merge_policy
from tallymark_store.replicas.backups import PIN_LIMITS
from tallymark_store.wal import DamagedError, WalConfig

from ..cluster_driver import Cluster
from ..payload_builder import event
from ..store_driver import payload_of

SETTINGS = {
    "recycle": True,
    "archive": "on",
    "archive_events": 10**9,  # when the test says so
    "archive_interval_s": 3_600.0,
    "wal": WalConfig(segment_bytes=8_192),
}


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    cluster = Cluster(("a",), replication_factor=1, **SETTINGS)
    await cluster.create()
    await cluster.start()
    yield cluster
    await cluster.close()


async def fill(cluster: Cluster, first: int, count: int) -> None:
    """Append batches of events, and archive each by itself, with a checkpoint behind it."""
    node = cluster.nodes["a"]
    for sequence in range(first, first + count):
        events = [event(1, "sum", value=1, id=encode_event_id(sequence * 120 + i)) for i in range(120)]
        await cluster.append_anywhere(events, (1, sequence))
        await node.store.wait_applied(node.store.partitions[0])
        await node.archiver.archive_all()
    await node.checkpointer.take()


async def pin(cluster: Cluster, token: str, name: str = "a", *, is_kept: bool = False) -> BackupPlan:
    answer = await cluster.nodes[name].call(
        StoreBackup(0, token=token, is_kept=is_kept, data_format=DATA_FORMAT)
    )
    assert isinstance(answer, BackupPlan)
    return answer


async def read(cluster: Cluster, token: str, name: str, position: int, length: int, **fields: Any) -> bytes:
    answer = await cluster.nodes["a"].call(StoreBackupRead(token, name, position, length, **fields))
    assert isinstance(answer, BackupPiece)
    return answer.data


async def test_a_command_of_an_earlier_release_is_told_to_upgrade() -> None:
    cluster = Cluster()
    await cluster.create()
    await cluster.start()
    try:
        node = cluster.nodes[await cluster.wait_leader()]
        for call in (StoreBackup(0), StoreBackup(0, token="move", log_from=0, data_format=DATA_FORMAT - 1)):
            with pytest.raises(InvalidRequestError, match="upgrade the `tallymark` command"):
                await node.call(call)
    finally:
        await cluster.close()


async def test_a_pin_set_has_the_events_that_an_async_receipt_was_ahead_of() -> None:
    """The leader confirms such events before a majority has them. The pin set waits for that majority."""
    cluster = Cluster()
    await cluster.create()
    await cluster.start()
    try:
        await cluster.append_anywhere([event(1, "sum", value=1)], (1, 0))
        leader = await cluster.wait_leader()
        others = [name for name in cluster.nodes if name != leader]
        cluster.cut |= {(name, leader) for name in others}  # no follower's acknowledgement comes in
        data = payload_of([event(1, "sum", value=1)] * 5, [(2, 0, cluster.clock.now_ns(), 5, 1)])
        partition = cluster.nodes[leader].store.partitions[0]
        committed = partition.high_watermark
        request = cluster.send_payload(leader, data, is_async=True)
        assert isinstance(cluster.answer(request), Appended)
        assert partition.high_watermark == committed
        pinning = asyncio.create_task(pin(cluster, "token", leader))
        await cluster.until(lambda: cluster.nodes[leader].backups._pin_sets.get("token"))
        assert not pinning.done()
        cluster.cut.clear()
        assert (await pinning).log_end >= committed + 5
    finally:
        await cluster.close()


@pytest.mark.ci
async def test_a_pin_set_stays_as_it_is(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Merged files of the archive, files of older checkpoints, and the log until it was read: all stay on the
    disk.
    """
    monkeypatch.setattr(merge_policy, "FAN_IN", 3)
    await fill(cluster, 0, 2)
    plan = await pin(cluster, "token")
    assert plan.token == "token"
    assert {file.kind for file in plan.files} == {"archive"}
    node = cluster.nodes["a"]
    await fill(cluster, 2, 12)
    assert node.archiver.counters.merges > 0
    archive = manifests.load(node.archiver.archives.folder(0))
    assert archive is not None
    assert not {file.name for file in plan.files} & {file.name for file in archive.files}
    assert node.store.partitions[0].index.log_start == plan.log_start

    checkpoint = await pin(cluster, "token", is_kept=True)
    assert {file.kind for file in checkpoint.files} == {"checkpoint"}
    again = await pin(cluster, "token", is_kept=True)  # the first answer was lost
    assert again.files == checkpoint.files
    assert await read(cluster, "token", "", plan.log_start, 10)
    assert await read(cluster, "token", "", plan.log_start, 10, has_log=True) == b""
    await fill(cluster, 14, 1)
    assert node.store.partitions[0].index.log_start > plan.log_start
    with pytest.raises(InvalidRequestError):
        await read(cluster, "token", "", plan.log_start, 10)
    with pytest.raises(UnavailableError, match="is gone: begin again"):
        await read(cluster, "token", "", plan.log_end, 10)
    for file in (*plan.files, *checkpoint.files):
        data = await read(cluster, "token", file.name, 0, file.bytes)
        assert (len(data), google_crc32c.value(data)) == (file.bytes, file.crc32c)

    await read(cluster, "token", "", 0, 0)
    await fill(cluster, 15, 3)
    left = {*node.archiver.archives.folder(0).list(), *node.manifests.folder(0).list()}
    pinned = {file.name for file in (*plan.files, *checkpoint.files)}
    assert {name.split("-")[0] for name in left & pinned} <= {"ids"}  # of which newer checkpoints have some


async def test_a_pin_set_that_begins_while_files_are_merged(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The files that the archive's old manifest lists are about to be removed.

    The pin set gets those of the new manifest.
    """
    monkeypatch.setattr(merge_policy, "FAN_IN", 3)
    publish = manifests.publish
    loop = asyncio.get_running_loop()
    node = cluster.nodes["a"]
    pinning: list[asyncio.Task[BackupPlan]] = []

    async def begin() -> None:
        pinning.append(asyncio.create_task(pin(cluster, "token")))
        await cluster.until(lambda: node.backups._pin_sets.get("token"))

    def switched(*args: Any) -> None:
        if node.archiver.archives[0].manifest.files and not pinning:
            asyncio.run_coroutine_threadsafe(begin(), loop).result(20)
        publish(*args)

    monkeypatch.setattr(manifests, "publish", switched)
    await fill(cluster, 0, 6)
    (task,) = pinning
    plan = await task
    assert plan.files
    for file in plan.files:
        assert len(await read(cluster, "token", file.name, 0, file.bytes)) == file.bytes


async def test_a_token_names_one_pin_set(cluster: Cluster) -> None:
    """Nobody gets the pin set of another reader, such as a snapshot's.

    A pin set that has ended isn't begun anew.
    """
    await fill(cluster, 0, 1)
    node = cluster.nodes["a"]
    pin_sets = node.backups._pin_sets
    pin_set = pin_sets.begin("snapshot", node.store.partitions[0], PIN_LIMITS, log_start=0)
    for token in ("snapshot", "x" * 65):
        with pytest.raises(InvalidRequestError, match="token"):
            await pin(cluster, token)
    assert pin_sets.get("snapshot") is pin_set
    with pytest.raises(UnavailableError, match="not pinned any more"):
        await pin(cluster, "token", is_kept=True)


@pytest.mark.parametrize("is_abandoned", [False, True])
async def test_replaced_files_are_removed_when_their_pin_set_ends_although_no_event_follows(
    is_abandoned: bool,
) -> None:
    """Else an idle store would keep a killed backup's files, with months that retention has deleted."""
    cluster = Cluster(("a",), replication_factor=1)
    await cluster.create()
    await cluster.start()
    try:
        node = cluster.nodes["a"]

        async def checkpoint(sequence: int) -> str:
            await cluster.append_anywhere([event(1, "sum", value=1)], (1, sequence))
            await node.store.wait_applied(node.store.partitions[0])
            await node.checkpointer.take()
            return node.manifests[0].state_file

        pinned = await checkpoint(0)
        await pin(cluster, "token")
        newest = await checkpoint(1)
        assert pinned in node.manifests.folder(0).list()
        if is_abandoned:
            node.backups._pin_sets.get("token").asked_ns -= PIN_LIMITS.idle_ns + 1
        else:
            await read(cluster, "token", "", 0, 0)
        await cluster.until(lambda: pinned not in node.manifests.folder(0).list())
        assert newest in node.manifests.folder(0).list()
    finally:
        await cluster.close()


async def damage_first_record(cluster: Cluster) -> str:
    """Store two events, and flip a bit of the leader's first record. Return the leader."""
    await cluster.create()
    await cluster.start()
    for sequence in range(2):
        await cluster.append_anywhere([event(1, "sum", value=1)], (1, sequence))
    await cluster.check_digests()
    leader = await cluster.wait_leader()
    wal = cluster.disks[leader].at("wal")
    wal.flip_bit(wal.list()[0], cluster.nodes[leader].store.wal.partitions[0].row(0).position + 8)
    return leader


async def read_log(cluster: Cluster, name: str, token: str) -> BackupPiece:
    await pin(cluster, token, name)
    return await cluster.nodes[name].call(StoreBackupRead(token, "", 0, 2**20))


async def test_a_leader_whose_log_a_backup_finds_damaged_is_restored_and_the_next_attempt_succeeds() -> None:
    cluster = Cluster()
    try:
        leader = await damage_first_record(cluster)
        damaged = cluster.nodes[leader].store.partitions[0]
        with pytest.raises(UnavailableError, match=r"a record at .* is damaged"):
            await read_log(cluster, leader, "first")
        with pytest.raises(UnavailableError, match="begin again"):
            await cluster.nodes[leader].call(StoreBackupRead("first", "", 0, 2**20))
        assert (await read_log(cluster, await cluster.wait_leader(other_than=leader), "second")).data
        await cluster.until(lambda: cluster.nodes[leader].store.partitions.get(0, damaged) is not damaged)
        await cluster.check_digests()
    finally:
        await cluster.close()


async def test_an_only_replica_keeps_serving_when_a_backup_finds_its_log_damaged() -> None:
    cluster = Cluster(("a",), replication_factor=1)
    try:
        await damage_first_record(cluster)
        with pytest.raises(DamagedError, match=r"a record at .* is damaged"):
            await read_log(cluster, "a", "token")
        await cluster.append_anywhere([event(1, "sum", value=1)], (1, 2))
        assert await cluster.count("a", 1) == 3
    finally:
        await cluster.close()
