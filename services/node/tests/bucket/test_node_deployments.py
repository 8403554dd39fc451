"""A deployment that fails costs no data, and the service comes back by itself (ADR 84)."""

import asyncio
import contextlib
import logging
import random
import re
import socket
import time
from functools import partial
from unittest import mock

import aiohttp
import pytest

from tallymark import AsyncClient, Event, MetricSchema, TallymarkError, UnavailableError
from tallymark_node import dev, production
from tallymark_node.backup.continuous import copier, increments, questions, service, upkeep
from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.cli.definitions.deployed import apply_once
from tallymark_node.cli.definitions.file import DefinitionsFile
from tallymark_runtime.cluster.assignments import disk_version_key
from tallymark_runtime.object_stores.targets import MemoryTarget

from .backed_up_servers import ADMIN, Line, served, settings_of, until
from .test_node_backup_senders import SENDING, endpoint, make_sender, use
from .test_node_continuous import cut_off, refusal, total_at
from .test_node_continuous_damage import MONTH, check_january, fill, remove, take_full_backup

__all__ = ["endpoint"]
pytestmark = pytest.mark.long

CALLS = '[metrics.calls]\naggregation = "sum"\n'


@pytest.fixture(autouse=True)
def _quick(monkeypatch, caplog):
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(copier, "SPACING_S", 0.005)
    monkeypatch.setattr(copier, "WAITING_LOOK_S", 0.02)
    monkeypatch.setattr(copier, "_TICK_S", 0.02)
    monkeypatch.setattr(questions, "ASK_S", 0.05)


@pytest.fixture
def bucket():
    return MemoryTarget()


def has_dead_servers(monkeypatch):
    """Shorten the silence. A living server may be silent for that long on a busy machine."""
    monkeypatch.setattr(questions, "SILENCE_S", 0.2)


@contextlib.asynccontextmanager
async def deployed(folder, bucket, text, **settings):
    """Run a server with `backup_wait` and a definitions file."""
    apply = partial(apply_once, DefinitionsFile("tallymark.toml", text.encode()))
    settings = settings_of(folder, backup_url="s3://bucket", backup_wait=True, **settings)
    with mock.patch.object(service, "open_conditional_target", return_value=bucket):
        async with production.running(settings, apply) as (_, node):
            yield node


async def probe(server, name):
    async with aiohttp.request("GET", f"{server.url}/{name}") as response:
        return response.status


async def wait_answered(bucket, count):
    """Wait until the bucket's writer has answered so many further questions."""
    for _ in range(count):
        seen = bucket.objects.get(questions.ANSWER)
        await until(lambda seen=seen: bucket.objects.get(questions.ANSWER) != seen)


def month_object(bucket):
    return next(name for name in bucket.objects if "month-2025-01" in name)


# ---------------------------------------------------------------- check first, claim last


@pytest.mark.parametrize(
    ("text", "settings", "why"),
    [
        pytest.param(CALLS.replace("sum", "max"), {}, "metrics.calls", marks=pytest.mark.ci),
        (CALLS + "[plans.pro]\nfeatures.nothing = { amount = 5 }", {}, "nothing"),
        (CALLS + '[webhooks.own]\nurl = "https://example.com"\nsecret_env = "UNSET_SECRET"', {}, "not set"),
        (CALLS, {"admin_key": ""}, "TALLYMARK_ADMIN_KEY"),
        (CALLS, {"cluster_secret": "another secret, which is long enough"}, "another cluster secret"),
        (CALLS, {"node_id": "other"}, "keeps its name"),
        (CALLS, {"api_brand_logo": "/missing/logo.png"}, "logo"),
        (CALLS, {"api_outbox": "/dev/null/outbox"}, "api_outbox"),
    ],
)
async def test_a_start_that_is_refused_leaves_the_old_server_alone(tmp_path, bucket, text, settings, why):
    async with served(tmp_path / "old", bucket, backup_wait=True) as old:
        await old.add(5)
        with pytest.raises(TallymarkError, match=why):
            async with deployed(tmp_path / "new", bucket, text, **settings):
                pass
        await old.add(7)
        assert await old.total() == 12


async def test_a_taken_port_refuses_a_start_before_its_claim(tmp_path, bucket):
    async with served(tmp_path / "old", bucket, backup_wait=True) as old:
        await old.add(5)
        taken = old.url.removeprefix("http://")
        settings = settings_of(tmp_path / "new", backup_url="s3://bucket", backup_wait=True, telemetry=taken)
        with (
            mock.patch.object(service, "open_conditional_target", return_value=bucket),
            pytest.raises(TallymarkError, match=r"telemetry.*in use"),
        ):
            async with dev.running(settings):
                pass
        await old.add(7)


async def test_a_dry_run_sends_nothing_and_keeps_nothing(tmp_path, bucket, endpoint, monkeypatch):
    async with served(tmp_path / "old", bucket, **SENDING | {"sender_interval_s": 3_600}) as old:
        await make_sender(old, endpoint)
        await until(lambda: not old.copier.behind_s)
        await use(old, 5)
    sent, tried, apply = dict(endpoint.amounts), [], apply_once

    async def prepare(file, gateway, coordinator, report):
        await apply(file, gateway, coordinator, report)
        async with AsyncClient([gateway], key=ADMIN) as client:
            if not tried:
                await client.ingest(Event("acme", "calls", 100, timestamp=time.time_ns() - 2 * 3_600 * 10**9))
                await client.metrics.create(MetricSchema(code="tried"))
                await asyncio.sleep(2)  # twenty of the sender's intervals
                tried.append(dict(endpoint.amounts))
            else:
                assert [one.code for one in await client.metrics.list() if not one.is_internal] == [
                    "calls",
                    "seats",
                ]

    monkeypatch.setitem(globals(), "apply_once", prepare)
    async with deployed(tmp_path / "new", bucket, CALLS + "[metrics.seats]", **SENDING):
        await until(lambda: endpoint.total)
    assert (tried, endpoint.total) == ([sent], 5)
    assert not (tmp_path / "new/.recovering").exists()


@pytest.mark.parametrize("harm", ["missing", "damaged", "cold"])
async def test_a_start_waits_until_the_old_server_has_stored_a_file_again(tmp_path, bucket, caplog, harm):
    async with cut_off(tmp_path / "old", bucket, backup_wait=True) as (old, _):
        await fill(old)
        await take_full_backup(old)
        name = month_object(bucket)
        if harm == "missing":
            del bucket.objects[name]
        elif harm == "damaged":
            bucket.objects[name] = bucket.objects[name][::-1]
        else:
            bucket.cold.add(name)
        async with served(tmp_path / "new", bucket, backup_wait=True) as new:
            await check_january(new)
    assert f"{name} is damaged or missing: asking the previous server" in caplog.text


@pytest.mark.parametrize("fate", ["is dead", "lacks it too"])
async def test_a_start_serves_without_a_file_that_no_living_server_has(
    tmp_path, bucket, caplog, monkeypatch, fate
):
    async with cut_off(tmp_path / "old", bucket, backup_wait=True) as (old, line):
        await fill(old)
        await take_full_backup(old)
        del bucket.objects[month_object(bucket)]
        if fate == "is dead":
            line.is_cut = True
            has_dead_servers(monkeypatch)
        else:
            remove(tmp_path / "old", MONTH)
            await old.node._store.verifier.verify_all()
        monkeypatch.setattr(upkeep, "FIRST_LOOK_S", 0.1)
        async with served(tmp_path / "new", bucket, backup_wait=True) as new:
            await new.add(5)
            await until(lambda: "lacks the file month-2025-01" in new.node.backup.port.info().warning)
            assert await probe(new, "healthz") == 200
    caplog.clear()
    assert await total_at(tmp_path / "next", bucket, backup_wait=True) == 5
    assert "asking the previous server" not in caplog.text


async def test_a_start_that_cannot_restore_has_the_old_server_mend_the_bucket(tmp_path, bucket):
    async with cut_off(tmp_path / "old", bucket, backup_wait=True) as (old, _):
        await old.add(5)
        name, base = increments.name_of(old.copier.writer.newest.number), old.copier.contents.base
        await old.add(7)
        bucket.objects[name] = bucket.objects[name][::-1]
        assert "deploy again" in await refusal(tmp_path / "new", bucket, backup_wait=True)
        await until(lambda: old.copier.contents.base != base)
        assert await total_at(tmp_path / "new", bucket, backup_wait=True) == 12


# ---------------------------------------------------------------- the service comes back


@pytest.mark.ci
async def test_a_replaced_server_ends_once_its_successor_is_silent(tmp_path, bucket, monkeypatch):
    async with cut_off(tmp_path / "old", bucket, backup_wait=True) as (old, _):
        await old.add(5)
        # A busy store raises its disk's version, which no increment follows.
        version = await old.node.coordinator.get(disk_version_key("node-1"))
        await old.node.coordinator.put(version.key, version.value)
        async with cut_off(tmp_path / "new", bucket, backup_wait=True) as (new, _):
            await new.add(7)
            await wait_answered(bucket, 3)
            assert (await probe(old, "healthz"), await probe(old, "readyz")) == (200, 503)
            with pytest.raises(TallymarkError):
                async with AsyncClient([old.node.address], key=ADMIN, timeout=0.5) as client:
                    await old._replace(client=client).total()
        has_dead_servers(monkeypatch)
        await until(old.node.backup.ending.is_set)
        assert await probe(old, "healthz") == 503
    assert "has replaced" in await refusal(tmp_path / "old", bucket)
    assert await total_at(tmp_path / "old", bucket, backup_wait=True) == 12
    assert not any((tmp_path / "old").glob("set-aside/*/store/*"))


async def test_a_successor_answers_while_its_recovery_blocks_its_loop(tmp_path, bucket, monkeypatch):
    async with served(tmp_path / "old", bucket, backup_wait=True) as old:
        await old.add(5)
    real = dev.open_coordinator

    def recover_slowly(settings):
        bucket.objects[questions.QUESTION] = b"do you live?"
        end = time.perf_counter() + 30
        while bucket.objects.get(questions.ANSWER) != b"do you live?":
            assert time.perf_counter() < end
            time.sleep(0.01)
        return real(settings)

    monkeypatch.setattr(dev, "open_coordinator", recover_slowly)
    assert await total_at(tmp_path / "new", bucket, backup_wait=True) == 5


async def test_an_outage_of_the_bucket_is_no_silence(tmp_path, bucket, monkeypatch):
    class Counting(Line):
        refused = 0

        def _request(self, name, *args):
            self.refused += self.is_cut
            return super()._request(name, *args)

    has_dead_servers(monkeypatch)
    line = Counting(bucket, is_cut=True)
    asking = asyncio.create_task(questions.wait_silent(Chain(line, asyncio.to_thread), random.Random(1)))
    await until(lambda: line.refused > 3 * questions.SILENCE_S / questions.ASK_S)
    assert not asking.done()
    line.is_cut = False
    assert await asking


async def test_a_folder_that_has_served_without_the_bucket_is_not_set_aside_unasked(tmp_path, bucket):
    async with served(tmp_path / "old", bucket, backup_wait=True) as old:
        await old.add(5)
    async with (
        production.running(settings_of(tmp_path / "old")) as (url, _),
        AsyncClient(url, key=ADMIN) as client,
    ):
        await client.ingest(Event("acme", "calls", 100))
    assert await total_at(tmp_path / "new", bucket, backup_wait=True) == 5
    assert "TALLYMARK_BACKUP_REPLACES" in await refusal(tmp_path / "old", bucket, backup_wait=True)


async def test_a_server_asks_for_the_restart_that_repairs_its_folder(tmp_path, bucket):
    async with served(tmp_path, bucket, backup_wait=True) as server:
        await fill(server)  # its files are newer than the full backup, so no object has them
        assert await probe(server, "healthz") == 200
        remove(tmp_path, MONTH)
        await server.node._store.verifier.verify_all()
        await until(server.node.backup.failure)
        assert await probe(server, "healthz") == 503
    async with served(tmp_path, bucket, backup_wait=True) as server:
        await check_january(server)
        assert await probe(server, "healthz") == 200


# ---------------------------------------------------------------- a stop


@pytest.mark.parametrize(
    "lost",
    [pytest.param("month-2025-01", marks=pytest.mark.ci), "backups/", "increment", "part", "cold", "bit"],
)
async def test_a_stop_stores_again_what_the_bucket_has_lost(tmp_path, bucket, monkeypatch, lost):
    async with served(tmp_path / "old", bucket, backup_wait=True) as old:
        await fill(old)
        await take_full_backup(old)
        monkeypatch.setattr(copier, "INLINE_BYTES", 0)
        await old.add(5)
        name = increments.name_of(old.copier.writer.newest.number)
        await old.add(7)
        if lost == "cold":
            bucket.cold.add(name)
        elif lost == "bit":
            bucket.objects[name] = bucket.objects[name][::-1]
        elif lost == "increment":
            del bucket.objects[name]
        else:
            del bucket.objects[max(one for one in bucket.objects if lost.replace("part", f"{name}.") in one)]
    async with served(tmp_path / "new", bucket, backup_wait=True) as new:
        await check_january(new)
        assert await new.total() == 12


async def test_a_stop_fails_if_the_bucket_cannot_be_made_whole(tmp_path, monkeypatch):
    class Full(MemoryTarget):
        is_full = False

        def create(self, name):
            if self.is_full:
                raise OSError("the quota is used up")
            return super().create(name)

    bucket = Full()
    with pytest.raises(UnavailableError, match=r"keep the folder.*month-2025-01.* is missing"):  # noqa: PT012
        async with served(tmp_path, bucket) as server:
            await fill(server)
            await take_full_backup(server)
            del bucket.objects[month_object(bucket)]
            bucket.is_full = True
            monkeypatch.setattr(service, "_STOP_S", 8.0)


@pytest.mark.parametrize("waits", [False, pytest.param(True, marks=pytest.mark.ci)])
async def test_a_damaged_last_increment_ends_nothing_while_the_folder_has_it(tmp_path, bucket, waits):
    async with served(tmp_path / "old", bucket, backup_wait=waits) as server:
        await server.add(5)
    name = max(name for name in bucket.objects if re.fullmatch(r"increments/[0-9/]+", name))
    bucket.objects[name] = bucket.objects[name][::-1]
    assert f"{name} is damaged" in await refusal(tmp_path / "new", bucket, backup_wait=waits)
    async with served(tmp_path / "old", bucket, backup_wait=waits) as server:
        await server.add(7)
    assert await total_at(tmp_path / "new", bucket) == 12


# ---------------------------------------------------------------- the gateway's port


@pytest.mark.ci
async def test_a_server_takes_a_free_port_if_another_takes_its_gateways_port_during_the_start(
    tmp_path, unused_tcp_port, monkeypatch
):
    real = dev.open_coordinator
    with contextlib.ExitStack() as stack:

        def lose_the_race(settings):
            stack.enter_context(socket.create_server(("127.0.0.1", unused_tcp_port)))
            return real(settings)

        monkeypatch.setattr(dev, "open_coordinator", lose_the_race)
        async with production.running(settings_of(tmp_path, port=unused_tcp_port)) as (_, node):
            assert node.address != f"127.0.0.1:{unused_tcp_port}"
