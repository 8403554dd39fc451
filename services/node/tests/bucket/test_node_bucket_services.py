"""Servers whose bucket is busy, locked, unfit or in cold storage, or changes its key. They speak S3 to it."""

import asyncio
import itertools
import os

import pytest
from libs.runtime.tests.bucket_server import BucketServer

from tallymark_node.backup import layout
from tallymark_node.backup.continuous import full_backups, increments, upkeep
from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.increments import Increment, WriterState
from tallymark_protocol.errors import InvalidRequestError
from tallymark_runtime.object_stores.targets import MemoryTarget
from tallymark_runtime.object_stores.urls import open_target
from tallymark_runtime.system.clock import RealClock

from .backed_up_servers import command, served, until

pytestmark = pytest.mark.ci


@pytest.fixture
def bucket(monkeypatch):
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with BucketServer() as server:
        yield server


@pytest.fixture
def quick_looks(monkeypatch):
    monkeypatch.setattr(full_backups, "_LOOK_S", 0.01)
    monkeypatch.setattr(upkeep, "FIRST_LOOK_S", 0.05)
    monkeypatch.setattr(upkeep, "LOOK_S", 0.2)


async def fill(folder, bucket, value):
    async with served(folder, bucket.url("s3"), backup_wait=True) as server:
        await server.add(value)


async def restored_total(folder, bucket):
    async with served(folder, bucket.url("s3"), backup_wait=True) as server:
        return await server.total()


async def test_a_start_repeats_a_claim_after_a_conflict(tmp_path, bucket):
    await fill(tmp_path / "a", bucket, 3)
    answers = [409]
    bucket.code = "ConditionalRequestConflict"
    bucket.refuse = lambda one: (
        answers.pop() if answers and one.method == "PUT" and "increments/" in one.key else 0
    )
    assert (await restored_total(tmp_path / "b", bucket), answers) == (3, [])


@pytest.mark.long
async def test_a_start_and_a_restore_outlast_two_seconds_of_slow_down(tmp_path, bucket):
    def slow_down(_):
        times_ns.append(RealClock.monotonic_ns())
        return 503 if times_ns[-1] < times_ns[0] + 2 * 10**9 else 0

    await fill(tmp_path / "a", bucket, 3)
    times_ns, bucket.code, bucket.refuse = [], "SlowDown", slow_down
    assert await restored_total(tmp_path / "b", bucket) == 3
    times_ns.clear()
    await command("cluster", "restore", bucket.url("s3"), "--data-dir", tmp_path / "c")


async def test_a_name_that_is_only_said_to_be_taken_is_not_reported_as_not_found():
    target = MemoryTarget()
    target.add_exclusively = lambda *_: False
    with pytest.raises(OSError, match=f"refused {increments.name_of(1)} as taken") as caught:
        await Chain(target, asyncio.to_thread).add(Increment(1, "writer", WriterState.STARTING, 1, 0, None))
    assert not isinstance(caught.value, FileNotFoundError)


@pytest.mark.parametrize(("conditions", "verb"), [("refused", "refuses"), ("ignored", "ignores")])
async def test_a_service_without_conditional_writes_is_named_as_unfit(tmp_path, bucket, conditions, verb):
    bucket.conditions = conditions
    with pytest.raises(InvalidRequestError, match=f"{verb} conditional writes.*choose another service"):
        await fill(tmp_path, bucket, 3)


async def test_a_bucket_with_object_lock_takes_the_backup(tmp_path, bucket):
    bucket.is_locked = True
    await fill(tmp_path / "a", bucket, 3)
    assert await restored_total(tmp_path / "b", bucket) == 3


@pytest.mark.usefixtures("quick_looks")
async def test_a_key_that_may_list_only_its_folder_gets_verification(tmp_path, bucket):
    bucket.code = "AccessDenied"
    bucket.refuse = lambda one: 403 * (one.method in {"GET", "HEAD"} and one.key not in {"", *bucket.objects})
    async with served(tmp_path, bucket.url("s3")) as server:
        await server.add(3)
        await until(lambda: f"of/us/{upkeep.RECORD}" in bucket.objects)


async def test_a_server_goes_on_with_the_new_key_of_its_profile(tmp_path, bucket, monkeypatch):
    keys = itertools.count()

    def renew():
        key = f"key{next(keys)}"
        profile.write_text(f"[default]\naws_access_key_id={key}\naws_secret_access_key=made-up\n")
        bucket.refuse = lambda one: 0 if f"Credential={key}/" in one.headers["authorization"] else 400

    profile, bucket.code = tmp_path / "credentials", "ExpiredToken"
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(profile))
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    renew()
    async with served(
        tmp_path / "a", bucket.url("s3").replace("key:secret@", ""), backup_wait=True
    ) as server:
        await server.add(1)
        renew()
        await server.add(2)
        assert await server.total() == 3


@pytest.mark.usefixtures("quick_looks")
async def test_a_server_stores_objects_in_cold_storage_again(tmp_path, bucket):
    target = open_target(bucket.url("s3"))
    async with served(tmp_path / "a", bucket.url("s3"), backup_wait=True) as server:
        await server.add(40)
        objects = layout.load_manifest(target, layout.numbers(target)[-1]).objects
        with bucket.lock:
            bucket.cold = {f"of/us/{name}" for name in objects}
        await server.add(2)
        backups = server.node.backup.full_backups
        await until(lambda: backups.upkeep.damage_count and not backups.problem)
    assert await restored_total(tmp_path / "b", bucket) == 42
