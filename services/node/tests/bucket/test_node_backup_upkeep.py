"""A running server looks after its bucket."""

import asyncio
import random
from types import SimpleNamespace

import msgspec
import pytest

from tallymark_node.backup import layout
from tallymark_node.backup.continuous import full_backups, service, upkeep
from tallymark_node.backup.writer import BackupWriter
from tallymark_protocol.messages import BackupPiece, BackupPlan
from tallymark_runtime.object_stores.targets import MemoryTarget
from tallymark_runtime.system.clock import RealClock
from tallymark_store.checkpoints.checkpoint import Manifest
from tallymark_store.replicas.packed_records import pack_record
from tallymark_store.wal import RecordMeta

from .backed_up_servers import served, until


class LaterClock(RealClock):
    days = 0

    def now_ns(self):
        return RealClock().now_ns() + self.days * upkeep.DAY_NS


@pytest.fixture
def clock(monkeypatch):
    clock = LaterClock()
    monkeypatch.setattr(service, "RealClock", lambda: clock)
    monkeypatch.setattr(full_backups, "_LOOK_S", 0.01)
    monkeypatch.setattr(upkeep, "FIRST_LOOK_S", 0.02)
    monkeypatch.setattr(upkeep, "LOOK_S", 0.02)
    return clock


async def pass_a_day(server, clock):
    clock.days += 1
    today_ns, looking = clock.now_ns(), server.node.backup.full_backups.upkeep
    await until(lambda: min(server.copier.contents.base.taken_ns, looking._record.expired_ns) >= today_ns)


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize(
    "lost",
    [
        pytest.param("", marks=pytest.mark.ci),
        *(pytest.param(folder, marks=pytest.mark.long) for folder in ("objects", "backups", "increments")),
    ],
)
async def test_an_emptied_bucket_is_filled_again(tmp_path, lost):
    bucket = MemoryTarget()
    async with served(tmp_path / "a", bucket, backup_wait=True) as server:
        await server.add(5)
        backups = server.node.backup.full_backups
        for name in [name for name in list(bucket.objects) if name.startswith(lost)]:
            bucket.delete(name)
        await until(lambda: backups.upkeep.damage_count and not backups.problem)
    async with served(tmp_path / "b", bucket) as server:
        assert await server.total() == 5


@pytest.mark.long
async def test_an_erased_account_leaves_the_bucket_of_an_idle_server(tmp_path, clock):
    bucket = MemoryTarget()

    def holders():
        return [name for name, data in list(bucket.objects.items()) if b"max@example.com" in data]

    async with served(tmp_path / "a", bucket, backup_keep_days=2) as server:
        await server.add(5)
        await server.add(7, "max@example.com")
        await pass_a_day(server, clock)
        assert (await server.client.accounts.erase("max@example.com", wait=120)).is_finished
        await server.copier.wait_copied()
        assert holders()
        for _ in range(2 + 4):
            await pass_a_day(server, clock)
        assert holders() == []
    async with served(tmp_path / "b", bucket) as server:
        assert await server.total() == 5


async def test_a_backup_reuses_no_record_that_the_log_has_dropped():
    """Such a record may be erased. The store's pieces end in the middle of records."""
    records = [pack_record(RecordMeta(0, 1, 1, n, 1, 0, 0, 0), bytes([n]) * 30_000) for n in range(9)]

    async def read(_, offset, skip=0):
        data = b"".join(records[offset : plan.log_end])[skip : skip + 70_000]
        count, rest = divmod(skip + len(data), len(records[0]))
        return BackupPiece(data, offset + count, rest, 1, 0)

    bucket, parts = MemoryTarget(), ()
    for start, end in [(0, 5), (2, 9)]:
        plan = BackupPlan("token", start, end, msgspec.msgpack.encode(Manifest(5, 0, start, 1)), b"", [])
        writer = BackupWriter(bucket, None, random.Random(1))
        parts = await writer._log(SimpleNamespace(number=0, plan=plan, read=read), parts)
        assert b"".join(bucket.objects[part.object] for part in parts) == b"".join(records[start:end])
    assert [(part.start, part.end) for part in parts] == [(2, 5), (5, 9)]


@pytest.mark.long
@pytest.mark.usefixtures("clock")
async def test_a_start_says_why_its_first_full_backup_fails(tmp_path, monkeypatch, caplog):
    def create(_):
        raise OSError("access denied")

    async def allow():
        await until(
            lambda: any("can't serve" in line and "access denied" in line for line in caplog.messages)
        )
        del bucket.create

    bucket = MemoryTarget()
    bucket.create = create
    monkeypatch.setattr(service, "_REPORT_S", 0.05)
    allowing = asyncio.create_task(allow())
    async with served(tmp_path, bucket, backup_wait=True):
        await allowing
        assert layout.numbers(bucket) == [1]
