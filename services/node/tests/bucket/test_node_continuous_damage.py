"""A server with `backup_url` mends its folder from the bucket, and its damage never reaches the bucket."""

import contextlib
import re
import shutil

import pytest

from tallymark import AggType, Event, MetricSchema, PeriodType, TallymarkError
from tallymark_node import production
from tallymark_node.backup.continuous import mender, service
from tallymark_protocol.values.identifiers import partition_of
from tallymark_runtime.object_stores.targets import MemoryTarget

from ..storage.test_node_move import command
from .backed_up_servers import Line, served, settings_of, until

LONG = pytest.mark.long
ACME, OTHER = (next(n for n in range(1, 99) if partition_of(n, 2) == partition) for partition in (0, 1))
JANUARY = Event(ACME, "calls", 10, "2025-01-05T00:00:00Z", id="january")
MONTH, ARCHIVE = "store/checkpoints/p-0000/month-2025-01-*", "store/archive/p-0000/events-*"
CELLS, IDS = "store/checkpoints/p-0000/cells-*", "store/checkpoints/p-0000/ids-*"
STATE, LOG = "store/checkpoints/p-0000/state-*", "store/wal/wal-*.seg"
COORDINATOR = "coordinator/coordinator.state"

pytestmark = pytest.mark.ci


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    monkeypatch.setattr(mender, "LOOK_S", 0.01)
    monkeypatch.setattr(mender, "_RETRY_S", 0.01)
    monkeypatch.setattr(service, "_STOP_S", 3.0)


def long(*cases):
    return [pytest.param(case, marks=LONG) for case in cases]


def flip(path, position=None):
    position = path.stat().st_size // 2 if position is None else position
    with path.open("r+b") as file:
        file.seek(position)
        byte = file.read(1)[0]
        file.seek(position)
        file.write(bytes([byte ^ 1]))


def remove(folder, pattern):
    paths = [*folder.glob(pattern)]
    assert paths
    for path in paths:
        path.unlink()


def flip_record(folder, text):
    (segment,) = (path for path in folder.glob(LOG) if text in path.read_bytes())
    flip(segment, segment.read_bytes().index(text))


async def fill(server):
    """Close January, put it into files, and drop the log that has it."""
    client, parts = server.client, server.node._store
    await client.metrics.create(
        MetricSchema(code="calls", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
    )
    assert (await client.ingest(JANUARY)).ok
    await client.close_bills("2025-01")
    await parts.spilling.spill(parts.store.partitions[0], 1.0)
    end = parts.store.partitions[0].log_end
    while parts.store.partitions[0].index.log_start < end:
        parts.store.wal.leave_segment()
        await client.ingest(Event(OTHER, "calls", 0))
        await server.copier.wait_copied()
        await parts.archiver.archive_all()
        await parts.checkpointer.take()


async def take_full_backup(server):
    return await server.copier.rebase(server.node.backup.full_backups._take)


async def check_january(server):
    client, parts = server.client, server.node._store
    bill = await client.bill(ACME, "2025-01")
    assert (bill.state, bill.usage[0].total) == ("closed", 10)
    assert (await client.ingest(JANUARY)).duplicates
    assert await server.total(ACME) == 10
    assert [one.value async for one in client.list_events(ACME, 0, 2**62, metric_code="calls")] == [10]
    await parts.verifier.verify_all()
    assert not parts.log_feed.damage.names()


async def refusal(folder, bucket):
    """Return the writer that a refused start names."""
    with pytest.raises(TallymarkError, match="the folder has lost data") as caught:
        async with served(folder, bucket):
            pass
    assert not (folder / "set-aside").exists()
    return re.search(r"TALLYMARK_BACKUP_REPLACES=([\w-]+)", caught.value.message)[1]


@pytest.mark.parametrize("is_missing", [False, *long(True)])
async def test_a_running_server_fetches_damaged_files_once_the_bucket_answers(tmp_path, is_missing):
    line = Line(MemoryTarget())
    async with served(tmp_path, line) as server:
        await fill(server)
        await take_full_backup(server)
        line.is_cut = True
        whole = {
            path: path.read_bytes() for one in (MONTH, CELLS, ARCHIVE) for path in [min(tmp_path.glob(one))]
        }
        for path in whole:
            path.unlink() if is_missing else flip(path)
        await server.node._store.verifier.verify_all()
        await until((tmp_path / "store/DAMAGED").exists)
        line.is_cut = False
        await until(lambda: not (tmp_path / "store/DAMAGED").exists())
        assert {path: path.read_bytes() for path in whole} == whole
        await check_january(server)


@LONG
@pytest.mark.parametrize("pattern", [MONTH, ARCHIVE, CELLS])
async def test_a_file_that_no_full_backup_has_keeps_the_base_and_is_rebuilt_at_a_start(tmp_path, pattern):
    bucket = MemoryTarget()
    async with served(tmp_path / "a", bucket) as server:
        await fill(server)
        base = server.copier.contents.base
        flip(min((tmp_path / "a").glob(pattern)))
        for _ in ("the backup finds the damage", "the store knows of it"):
            with pytest.raises(TallymarkError, match="restart the server"):
                await take_full_backup(server)
        await server.add(7, OTHER)
        assert await server.copier.wait_copied()
        assert server.copier.contents.base == base
    for folder in "ab":
        async with served(tmp_path / folder, bucket) as server:
            await check_january(server)
            assert await server.total(OTHER) == 7
            assert (await take_full_backup(server)).is_whole
    await command("check", "data", "--data-dir", tmp_path / "a")


@LONG
@pytest.mark.parametrize(
    "pattern",
    [
        STATE,
        IDS,
        "store/checkpoints/*/*",
        "store/archive/*/*",
        "store/archive/*/MANIFEST.json",
        "store/CLUSTER",
    ],
)
async def test_a_repair_after_a_crash_keeps_what_the_bucket_lacks(tmp_path, pattern):
    line = Line(MemoryTarget())
    with contextlib.suppress(TallymarkError):
        async with served(tmp_path, line) as server:
            await fill(server)
            line.is_cut = True
            await server.add(7, OTHER)
    line.is_cut = False
    remove(tmp_path, pattern)
    async with served(tmp_path, line) as server:
        await check_january(server)
        assert await server.total(OTHER) == 7
    await command("check", "data", "--data-dir", tmp_path)


@pytest.mark.parametrize(
    "pattern", [COORDINATOR, *long("coordinator/*", LOG, "store/REPLICAS", "store/BACKUP")]
)
async def test_after_a_clean_stop_no_lost_file_needs_an_operator(tmp_path, pattern):
    bucket = MemoryTarget()
    async with served(tmp_path, bucket) as server:
        await server.add(5)
    remove(tmp_path, pattern)
    async with served(tmp_path, bucket) as server:
        assert await server.total() == 5
    assert (tmp_path / "set-aside").exists() == (pattern != "store/BACKUP")


@LONG
@pytest.mark.parametrize("pattern", [COORDINATOR, LOG])
async def test_a_folder_that_has_served_without_its_bucket_is_not_replaced_unasked(tmp_path, pattern):
    bucket = MemoryTarget()
    async with served(tmp_path, bucket) as server:
        await server.add(5)
    async with production.running(settings_of(tmp_path)):
        pass
    remove(tmp_path, pattern)
    async with served(tmp_path, bucket, backup_replaces=await refusal(tmp_path, bucket)) as server:
        assert await server.total() == 5


@LONG
async def test_an_old_copy_with_a_damaged_mark_is_still_an_old_copy(tmp_path):
    bucket = MemoryTarget()
    async with served(tmp_path / "a", bucket) as server:
        await server.add(5)
    shutil.copytree(tmp_path / "a", tmp_path / "old")
    async with served(tmp_path / "a", bucket) as server:
        await server.add(5)
    for folder in ("a", "old"):
        (tmp_path / folder / "store/BACKUP").write_bytes(b"")
    with pytest.raises(TallymarkError, match="an old copy"):
        async with served(tmp_path / "old", bucket):
            pass
    async with served(tmp_path / "a", bucket) as server:
        assert await server.total() == 10


@LONG
async def test_a_damaged_record_stops_the_copy_visibly_at_a_consistent_state(tmp_path):
    line = Line(MemoryTarget())

    async def serve():
        async with served(tmp_path, line, backup_interval_s=60.0) as server:
            await server.add(5, ACME)
            await server.copier.wait_copied()
            await server.client.ingest(Event(ACME, "calls", 1, id="a damaged record"))
            flip_record(tmp_path, b"a damaged record")
            assert not await server.copier.wait_copied(0)
            await until(lambda: "restart the server" in str(server.node.backup.port.info()))
            await server.add(7, OTHER)

    with pytest.raises(TallymarkError, match="may lack the last changes"):
        await serve()
    async with served(tmp_path, line, backup_replaces=await refusal(tmp_path, line)) as server:
        assert (await server.total(ACME), await server.total(OTHER)) == (5, 0)


@LONG
async def test_a_stopped_partition_does_not_stop_the_copy_of_other_partitions(tmp_path):
    line = Line(MemoryTarget())
    async with served(tmp_path / "a", line) as server:
        await fill(server)
    remove(tmp_path / "a", STATE)
    line.is_cut = True
    async with served(tmp_path / "a", line) as server:
        line.is_cut = False
        assert server.node._store.log_feed.damage.unserved_partitions() == [0]
        await server.add(7, OTHER)
        assert await server.copier.wait_copied(30)
    async with served(tmp_path / "b", line) as server:
        await check_january(server)
        assert await server.total(OTHER) == 7


@LONG
async def test_the_command_repairs_from_increments_too(tmp_path):
    async with served(tmp_path / "a", tmp_path / "bucket") as server:
        await fill(server)
    for pattern in (MONTH, ARCHIVE):
        remove(tmp_path / "a", pattern)
    await command("check", "data", "--data-dir", tmp_path / "a", "--repair", tmp_path / "bucket")


@LONG
async def test_a_backup_that_lacks_a_file_is_better_than_damaged_increments(tmp_path):
    async with served(tmp_path, MemoryTarget()) as server:
        await fill(server)
        base = server.copier.contents.base
        remove(tmp_path, MONTH)
        server.node.backup.full_backups.upkeep.damage = "an increment is missing"
        await until(lambda: server.copier.contents.base != base)
