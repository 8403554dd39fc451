"""The laws of the continuous backup, with servers in the test's process."""

import asyncio
import contextlib
import logging
import re
import shutil
import sys

import pytest

from tallymark import AsyncClient, DeliveryMode, Event, MetricSchema, TallymarkError, UnavailableError
from tallymark_node import container
from tallymark_node.backup.continuous import (
    claims,
    copier,
    full_backups,
    increments,
    service,
    start,
)
from tallymark_runtime.object_stores.targets import MemoryTarget

from .backed_up_servers import ADMIN, SECRET, Line, Served, served, settings_of, until

OTHER_SECRET = "another secret, which is long enough"


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(copier, "SPACING_S", 0.005)
    monkeypatch.setattr(copier, "WAITING_LOOK_S", 0.02)
    monkeypatch.setattr(copier, "_TICK_S", 0.02)
    monkeypatch.setattr(start, "POLL_S", 0.02)


@pytest.fixture
def bucket():
    return MemoryTarget()


@contextlib.asynccontextmanager
async def cut_off(folder, bucket, **settings):
    """Run a server, and give it a line. The bucket doesn't hear of the server's stop."""
    line = Line(bucket)
    with pytest.MonkeyPatch.context() as patch, pytest.raises(UnavailableError, match="bucket"):  # noqa: PT012
        async with served(folder, line, **settings) as server:
            yield server, line
            line.is_cut = True
            patch.setattr(service, "_STOP_S", 0.05)
            patch.setattr(copier, "STALE_S", 0.05)


async def refusal(folder, bucket, **settings):
    """Return why a server doesn't start."""
    with pytest.raises(TallymarkError) as raised:
        async with served(folder, bucket, **settings):
            pass
    return str(raised.value)


async def total_at(folder, bucket, **settings):
    async with served(folder, bucket, **settings) as server:
        return await server.total()


def writer_in(text):
    return re.findall(r"TALLYMARK_BACKUP_REPLACES=([\w-]+)", text)[-1]


# ---------------------------------------------------------------- recovery


@pytest.mark.parametrize(
    "waits", [pytest.param(False, marks=pytest.mark.long), pytest.param(True, marks=pytest.mark.ci)]
)
async def test_after_a_clean_stop_an_empty_folder_serves_everything(tmp_path, waits):
    for run, folder in enumerate("aabc"):
        async with served(tmp_path / folder, tmp_path / "bucket", backup_wait=waits) as server:
            await server.add(5)
            assert await server.total() == 6 * run + 5
            await server.client.ingest(Event("acme", "calls", 1), delivery=DeliveryMode.ASYNC)


@pytest.mark.ci
async def test_after_a_crash_a_start_waits_for_the_variable_that_it_names(tmp_path, bucket, caplog):
    caplog.set_level(logging.INFO)
    async with cut_off(tmp_path / "a", bucket, backup_interval_s=0.1) as (server, line):
        await server.add(5)
        await until(lambda: server.copier.behind_s == 0)
        line.is_cut = True
        await server.add(100)
    before = dict(bucket.objects)
    waiting = asyncio.create_task(total_at(tmp_path / "b", bucket, backup_replaces="an-earlier-writer"))
    await until(lambda: "TALLYMARK_BACKUP_REPLACES" in caplog.text)
    waiting.cancel()
    await asyncio.gather(waiting, return_exceptions=True)
    assert bucket.objects == before
    assert await total_at(tmp_path / "b", bucket, backup_replaces=writer_in(caplog.text)) == 5
    assert "restored the data up to 20" in caplog.text


@pytest.mark.ci
async def test_with_backup_wait_nothing_is_answered_or_seen_that_the_bucket_lacks(tmp_path, bucket):
    async with cut_off(tmp_path / "a", bucket, backup_wait=True) as (server, line):
        await server.add(5)
        line.is_cut = True
        calls = asyncio.gather(server.add(7), server.client.metrics.create(MetricSchema(code="seats")))
        await until(lambda: server.copier.problem and server.copier.behind_s > 0.1)
        assert await server.total() == 5
        assert await server.node.coordinator.get(b"metrics/seats") is None
        line.is_cut = False
        await calls
    async with served(tmp_path / "b", bucket, backup_wait=True, admin_key=ADMIN) as server:
        assert await server.total() == 12
        assert await server.node.coordinator.get(b"metrics/seats") is not None


@pytest.mark.long
async def test_a_large_backlog_goes_into_parts(tmp_path, bucket, monkeypatch):
    monkeypatch.setattr(copier, "INLINE_BYTES", 1_000)
    monkeypatch.setattr(copier, "PART_BYTES", 2_000)
    async with served(tmp_path / "a", bucket, backup_interval_s=600) as server:
        for value in range(100):
            await server.add(value)
    assert sum(".writer-" in name for name in bucket.objects) > 5
    assert await total_at(tmp_path / "b", bucket) == 4_950


@pytest.mark.long
async def test_many_small_records_make_a_full_backup_due(tmp_path, bucket, monkeypatch):
    for name, value in {"RECORDS_MAX": 20, "RECORDS_AGE_NS_MIN": 0, "_REST_PER_WORK": 0}.items():
        monkeypatch.setattr(full_backups, name, value)
    async with served(tmp_path / "a", bucket) as server:
        for _ in range(20):
            await server.add(1)
        await until(lambda: server.copier.contents.base.backup > 1)
        assert server.copier.contents.records_after_base < 20


@pytest.mark.long
async def test_a_lost_answer_is_no_lost_race(tmp_path):
    class Forgetful(MemoryTarget):
        def add_exclusively(self, name, data):
            return super().add_exclusively(name, data) and False  # as after the client's own retry

    bucket = Forgetful()
    async with served(tmp_path / "a", bucket, backup_wait=True) as server:
        await server.add(5)
    assert await total_at(tmp_path / "b", bucket) == 5


SERVER_WITH_A_BAD_LAST_UPLOAD = """
import sys, time
from tallymark_node.main import cli
from tallymark_runtime.object_stores.targets import FolderTarget
from tallymark_runtime.system import stop_deadline

def add(target, name, data, add=FolderTarget.add_exclusively):
    if b"stopped" in data:
        time.sleep(stop_deadline.EXIT_S + 0.5)
        if sys.argv[1] == "fails":
            raise OSError("the line is cut")
    return add(target, name, data)

FolderTarget.add_exclusively = add
cli(["serve", "--host", "127.0.0.1", "--port", "0", "--data-dir", "a"])
"""


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("upload", ["is slow", "fails"])
async def test_a_stop_succeeds_only_once_the_bucket_has_everything(tmp_path, monkeypatch, upload):
    given = {"ADMIN_KEY": ADMIN, "CLUSTER_SECRET": SECRET, "BACKUP_URL": "bucket", "BACKUP_INTERVAL_S": "600"}
    for name, value in given.items():
        monkeypatch.setenv(f"TALLYMARK_{name}", value)
    pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.PIPE}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", SERVER_WITH_A_BAD_LAST_UPLOAD, upload, cwd=tmp_path, **pipes
    )
    try:
        url = re.search(r"api=(\S+)", (await process.stdout.readline()).decode())[1]
        async with AsyncClient(url, key=ADMIN) as client:
            await Served(url, None, client).add(5)
    finally:
        process.terminate()
        _, log = await process.communicate()
    assert (process.returncode != 0) == (b"keep the folder" in log) == (upload == "fails"), log
    if upload == "is slow":
        newest = max((tmp_path / "bucket/increments/000000/000").iterdir())
        assert increments.decode(newest.read_bytes(), int(newest.name)).state == "stopped"
        assert await total_at(tmp_path / "b", tmp_path / "bucket") == 5


# ---------------------------------------------------------------- one writer


@pytest.mark.long
async def test_a_full_backup_during_a_takeover_costs_no_second_download(
    tmp_path, bucket, monkeypatch, caplog
):
    caplog.set_level(logging.INFO)
    async with cut_off(tmp_path / "a", bucket, backup_wait=True) as (old, _):
        await old.add(5)

        async def claim(writer, claim=claims.Writer.claim):
            await old.copier.rebase(old.node.backup.full_backups._take)
            await old.add(7)
            return await claim(writer)

        monkeypatch.setattr(claims.Writer, "claim", claim)
        assert await total_at(tmp_path / "b", bucket) == 12
    assert caplog.text.count("restoring from") == 1


@pytest.mark.long
async def test_a_server_that_was_only_cut_off_ends_at_its_next_contact(tmp_path, bucket):
    async with cut_off(tmp_path / "a", bucket) as (old, line):
        await old.add(5)
        assert await old.copier.wait_copied()
        line.is_cut = True
        await old.add(100)
        async with served(tmp_path / "b", bucket, backup_replaces=old.copier.writer.name) as new:
            await new.add(7)
        line.is_cut = False
        await until(old.node.backup.ending.is_set)
    assert await total_at(tmp_path / "c", bucket) == 12


@pytest.mark.long
@pytest.mark.parametrize("has_new_mark", [False, True])
async def test_an_old_copy_of_the_volume_never_overwrites_the_bucket(tmp_path, bucket, has_new_mark):
    async with served(tmp_path / "a", bucket) as server:
        await server.add(5)
    shutil.copytree(tmp_path / "a", tmp_path / "copy")
    async with served(tmp_path / "a", bucket) as server:
        await server.add(7)
    if has_new_mark:  # as in a copy that was made file by file
        shutil.copy(tmp_path / "a/store/BACKUP", tmp_path / "copy/store")
    text = await refusal(tmp_path / "copy", bucket)
    assert await total_at(tmp_path / "copy", bucket, backup_replaces=writer_in(text)) == 12
    assert list(tmp_path.glob("copy/set-aside/*/store/wal"))


@pytest.mark.long
async def test_refused_starts_write_nothing(tmp_path, bucket):
    async with served(tmp_path / "other", MemoryTarget()):
        pass
    async with served(tmp_path / "a", bucket) as server:
        assert "already runs" in await refusal(tmp_path / "a", bucket)
        await server.add(5)
    before, writer = dict(bucket.objects), server.copier.writer.name
    assert "another server" in await refusal(tmp_path / "other", bucket, backup_replaces=writer)
    for folder in "ab":
        assert "another cluster secret" in await refusal(
            tmp_path / folder, bucket, cluster_secret=OTHER_SECRET
        )
    assert bucket.objects == before


@pytest.mark.long
async def test_secrets_are_encrypted_and_the_cluster_secret_can_be_replaced(tmp_path, bucket):
    async with served(tmp_path / "a", bucket) as server:
        await server.node.coordinator.put(b"senders/test", b"a key of Stripe")
    async with served(tmp_path / "b", bucket, cluster_secret=f"{OTHER_SECRET}\n\n{SECRET}"):
        pass
    async with served(tmp_path / "c", bucket, cluster_secret=OTHER_SECRET) as server:
        assert (await server.node.coordinator.get(b"senders/test")).value == b"a key of Stripe"
    assert not any(b"a key of Stripe" in data for data in bucket.objects.values())


@pytest.mark.long
async def test_an_idle_server_follows_its_file_of_secrets(tmp_path, bucket, monkeypatch):
    monkeypatch.setattr("tallymark_node.protection.POLL_S", 0.02)
    file = tmp_path / "secret"
    file.write_text(SECRET)
    settings = {"cluster_secret": "", "cluster_secret_file": str(file), "backup_wait": True}
    async with cut_off(tmp_path / "a", bucket, **settings) as (server, _):
        await server.add(5)
        proof = server.copier.contents.secret_proof
        file.write_text(f"{OTHER_SECRET}\n\n{SECRET}")
        await until(lambda: server.copier.contents.secret_proof != proof)
    assert await total_at(tmp_path / "b", bucket, cluster_secret=OTHER_SECRET) == 5


# ---------------------------------------------------------------- a bucket that fails


@pytest.mark.long
async def test_a_server_starts_on_its_folder_without_the_bucket_and_catches_up(tmp_path, bucket):
    async with served(tmp_path / "a", bucket) as server:
        await server.add(5)
    line = Line(bucket, is_cut=True)
    assert "the line is cut" in await refusal(tmp_path / "a", line, backup_wait=True)
    async with served(tmp_path / "a", line) as server:
        await server.add(7)
        assert not await server.copier.wait_copied(0.01)
        line.is_cut = False
    assert await total_at(tmp_path / "b", bucket) == 12


SMALL_LOG = {"log_bytes_max": 16 << 20, "checkpoint_interval_seconds": 0.2, "archive_interval_seconds": 0.2}


async def outrun_the_bucket(server, line):
    """Cut the line, and send events until the log has dropped some that the bucket lacks. Return how many."""
    await server.add(0)
    line.is_cut, sent = True, 0
    while sent < 150_000 or not server.copier.has_gap:  # twice as much as the log holds
        await server.client.ingest(
            [Event("acme", "calls", 1, properties={"p": f"{n:0200}"}) for n in range(1_000)]
        )
        sent += 1_000
    return sent


@pytest.mark.long
async def test_a_long_outage_frees_the_log_and_ends_with_a_full_backup(tmp_path, bucket):
    line = Line(bucket)
    async with served(tmp_path / "a", line, **SMALL_LOG) as server:
        sent = await outrun_the_bucket(server, line)
        line.is_cut = False
        assert await server.copier.wait_copied(120)
        assert server.copier.contents.base.backup > 1
    assert await total_at(tmp_path / "b", bucket) == sent


@pytest.mark.long
async def test_a_server_that_starts_during_a_long_outage_catches_up_at_once(tmp_path, bucket, monkeypatch):
    """Its full backup doesn't wait for an idle server's next look at the bucket."""
    monkeypatch.setattr(copier, "IDLE_LOOK_S", 3_600)
    async with cut_off(tmp_path / "a", bucket, **SMALL_LOG) as (server, line):
        sent = await outrun_the_bucket(server, line)
    async with served(tmp_path / "a", line, **SMALL_LOG) as server:
        await until(lambda: server.copier.problem)
        line.is_cut = False
        await until(lambda: not server.copier.problem)
        assert await server.copier.wait_copied(120)
    assert await total_at(tmp_path / "b", bucket) == sent


@pytest.mark.long
async def test_a_restore_never_skips_an_increment(tmp_path, bucket):
    async with served(tmp_path / "a", bucket, backup_wait=True) as server:
        await server.add(5)
    name = increments.name_of(server.copier.writer.newest.number - 1)
    del bucket.objects[name]
    assert f"{name} is missing" in await refusal(tmp_path / "b", bucket)


async def test_only_a_bucket_that_is_known_to_be_empty_starts_an_empty_server(tmp_path, bucket):
    assert "the line is cut" in await refusal(tmp_path / "a", Line(bucket, is_cut=True))
    assert "mount" in await refusal(tmp_path / "a", tmp_path / "disk" / "bucket")
    assert "check the URL" in await refusal(tmp_path / "a", bucket, backup_replaces="writer-1")
    bucket.objects["backups/00000001.json"] = b""
    assert "tallymark cluster restore" in await refusal(tmp_path / "a", bucket)
    assert not (tmp_path / "a/store/wal").exists()


async def test_a_start_that_was_told_to_stop_takes_no_bucket(tmp_path, bucket, monkeypatch):
    monkeypatch.setattr(service, "is_stopping", lambda: True)
    assert "stopped before" in await refusal(tmp_path / "a", bucket)
    assert not bucket.objects


async def test_a_malformed_url_is_shown_without_its_secret(tmp_path):
    text = await refusal(tmp_path / "a", '"s3://key:hidden@bucket/folder"')
    assert "not a valid storage location" in text
    assert "hidden" not in text


async def test_a_bucket_that_ignores_conditions_is_refused(tmp_path, bucket):
    bucket.add_exclusively = lambda _name, _data: True
    assert "conditional writes" in await refusal(tmp_path / "a", bucket)


async def test_settings_that_would_back_up_nothing_are_refused(tmp_path, bucket):
    assert "TALLYMARK_CLUSTER_SECRET" in await refusal(tmp_path / "a", bucket, cluster_secret="")
    assert not bucket.objects
    assert "lies in the data folder" in await refusal(tmp_path / "a", tmp_path / "a" / "backups")
    with pytest.raises(TallymarkError, match="backup_wait needs backup_url"):
        settings_of(tmp_path, backup_wait=True)


@pytest.mark.parametrize(
    ("url", "waits", "is_kept"),
    [
        ("s3://b/f", "true", True),
        ("s3://b/f", "", False),
        ("/backups/f", "1", True),
        ("file:///f", "1", False),
    ],
)
def test_only_a_server_that_waits_for_a_lasting_backup_needs_no_volume(tmp_path, url, waits, is_kept):
    variables = {"TALLYMARK_BACKUP_URL": url, "TALLYMARK_BACKUP_WAIT": waits}
    assert container.keeps_data(tmp_path, "/dev/sdb /backups ext4 rw 0 0", variables) == is_kept


@pytest.mark.ci
@pytest.mark.parametrize("waits", [False, True])
async def test_a_quorum_read_costs_an_upload_only_with_backup_wait(tmp_path, bucket, waits):
    """Idle senders make such reads every minute."""
    async with served(tmp_path, bucket, backup_wait=waits) as server:
        await server.add(5)
        first, second = [
            await server.client.query_realtime("acme", "calls", consistency="quorum") for _ in range(2)
        ]
        assert (first.as_of != second.as_of) == waits
