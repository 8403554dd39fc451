"""`backup_url` with several processes, and in a cluster."""

import asyncio
import contextlib
import random
import re
import shutil

import pytest
from click.testing import CliRunner

from tallymark import AsyncClient, Event, TallymarkError
from tallymark_node import production, run
from tallymark_node.backup import layout
from tallymark_node.backup.continuous import service as continuous
from tallymark_node.backup.continuous import upkeep
from tallymark_node.backup.scheduled import scheduler, service
from tallymark_node.main import cli
from tallymark_runtime.cluster.backup_schedule import read_schedule
from tallymark_runtime.coordinator.remote import RemoteCoordinator
from tallymark_runtime.object_stores.targets import FolderTarget, MemoryTarget
from tallymark_runtime.system.clock import RealClock

from ..bucket.backed_up_servers import ADMIN, SECRET, Line, served, settings_of, until

OTHER_SECRET = "another secret, which is long enough"


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(scheduler, "_TICK_S", 0.02)
    monkeypatch.setattr(scheduler, "_ELECTION_S", 0.02)


@pytest.fixture
def bucket():
    return MemoryTarget()


@pytest.fixture
def line(bucket, monkeypatch):
    line = Line(bucket)
    monkeypatch.setattr(continuous, "open_conditional_target", lambda _: line)
    return line


def store(folder, **settings):
    return run.running("store", settings_of(folder, **{"backup_url": "s3://bucket"} | settings))


async def refusal(starting):
    with pytest.raises(TallymarkError) as raised:
        async with starting:
            pass
    return str(raised.value)


async def schedule_at(role, is_wanted=lambda found: found.taken_ns):
    coordinator = RemoteCoordinator(role.address, rng=random.Random(1))
    try:
        async with asyncio.timeout(60):
            while not ((found := await read_schedule(coordinator)) and is_wanted(found)):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        return found
    finally:
        await coordinator.close()


@pytest.mark.usefixtures("line")
@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"backup_wait": True}, "backup_wait needs a single server"),
        ({"backup_interval_s": 1.0}, "at least 60"),
        ({"cluster_secret": ""}, "needs the cluster secret"),
    ],
)
async def test_settings_that_can_not_be_kept_are_refused(tmp_path, bucket, settings, reason):
    assert reason in await refusal(store(tmp_path / "a", **settings))
    several = settings_of(tmp_path / "b", backup_url="s3://bucket", processes="2", **settings)
    assert reason in await refusal(production.running(several))
    assert bucket.objects == {}


@pytest.mark.ci
async def test_the_schedule_outlasts_a_restart_and_guards_its_bucket(tmp_path, bucket, line):
    for _ in range(2):
        async with store(tmp_path / "a") as role:
            found = await schedule_at(role)
        assert (found.interval_s, found.problem, layout.numbers(bucket)) == (3600, "", [1])
    before = dict(bucket.objects)
    assert "another cluster secret" in await refusal(store(tmp_path / "a", cluster_secret=OTHER_SECRET))
    several = settings_of(tmp_path / "c", backup_url="s3://bucket", processes="2")
    for empty in (store(tmp_path / "b"), production.running(several), served(tmp_path / "d", bucket)):
        assert "cluster restore" in await refusal(empty)
    assert bucket.objects == before
    line.is_cut = True
    assert "can't start without its backup" in await refusal(store(tmp_path / "b"))


@pytest.mark.long
async def test_an_outage_damage_and_a_new_secret_each_end_with_a_backup(tmp_path, bucket, line, monkeypatch):
    monkeypatch.setattr(upkeep, "FIRST_LOOK_S", 0.02)
    monkeypatch.setattr(upkeep, "LOOK_S", 0.02)
    async with store(tmp_path) as role:
        first = await schedule_at(role)
    line.is_cut = True
    async with store(tmp_path, cluster_secret=f"{OTHER_SECRET}\n\n{SECRET}") as role:
        await schedule_at(role, lambda found: "the line is cut" in found.problem)
        line.is_cut = False
        await schedule_at(role, lambda found: found.taken_ns > first.taken_ns and not found.problem)
    async with store(tmp_path, cluster_secret=OTHER_SECRET) as role:
        second = await schedule_at(role)
        bucket.objects.clear()
        await schedule_at(role, lambda found: found.taken_ns > second.taken_ns and not found.problem)
    assert layout.load_manifest(bucket, 1).objects.keys() <= bucket.objects.keys()


@pytest.mark.long
@pytest.mark.usefixtures("line")
async def test_one_store_takes_the_backups_and_another_follows_it(tmp_path, bucket):
    async with store(tmp_path / "a", backup_url="") as first, contextlib.AsyncExitStack() as later:
        joined = {"coordinator": f"tcp://{first.address}"}
        async with store(tmp_path / "b", node_id="b", **joined):
            await schedule_at(first)
            await later.enter_async_context(store(tmp_path / "c", node_id="c", **joined))
            assert (await schedule_at(first)).node_id == "b"
        await schedule_at(first, lambda found: found.node_id == "c" and found.taken_ns)
    assert layout.numbers(bucket) == [1]


@pytest.mark.long
async def test_only_the_continuous_writer_s_own_folder_ends_its_increments(tmp_path, bucket, line):
    async with store(tmp_path / "other", backup_url=""), served(tmp_path / "a", bucket) as server:
        await server.add(5)
    shutil.copytree(tmp_path / "a", tmp_path / "old")
    async with served(tmp_path / "a", bucket) as server:
        writer = server.copier.writer.name
        assert "another server" in await refusal(store(tmp_path / "other", backup_replaces=writer))
        assert "one process first" in await refusal(store(tmp_path / "old", backup_replaces=writer))
        assert (await server.copier.writer.chain.newest()).writer == writer
    line.is_cut = True
    assert "can't start without its backup" in await refusal(store(tmp_path / "a"))


@pytest.mark.long
async def test_a_server_that_grew_gets_its_scheduled_backup_back(tmp_path, monkeypatch):
    monkeypatch.setattr(service, "INTERVAL_S_MIN", 0)
    url = tmp_path / "bucket"
    target = FolderTarget(url)
    async with served(tmp_path / "a", url) as server:
        await server.add(5)
    grown = settings_of(tmp_path / "a", backup_url=str(url), processes="2", backup_interval_s=1.0)
    async with production.running(grown) as (_, several), AsyncClient([several.address], key=ADMIN) as client:
        await client.ingest(Event("acme", "calls", 2))
        now_ns = RealClock().now_ns()
        await until(lambda: layout.load_newest(target, layout.numbers(target)).taken_ns > now_ns)
    assert "cluster restore" in await refusal(served(tmp_path / "b", url))
    empty = settings_of(tmp_path / "b", backup_url=str(url), processes="2")
    assert "cluster restore" in await refusal(production.running(empty))
    words = ["cluster", "restore", str(url), "--data-dir", str(tmp_path / "b")]
    result = await asyncio.to_thread(CliRunner().invoke, cli, words, env={"TALLYMARK_CLUSTER_SECRET": SECRET})
    assert result.exit_code == 0, result.output
    (writer,) = re.findall(r"REPLACES=([\w-]+)", await refusal(store(tmp_path / "b", backup_url=str(url))))
    async with store(tmp_path / "b", backup_url=str(url), backup_replaces=writer) as role:
        await schedule_at(role)
    assert "another history" in await refusal(production.running(grown))
    async with served(tmp_path / "b", tmp_path / "new") as server:
        assert await server.total() == 7
