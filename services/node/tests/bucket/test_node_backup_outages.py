"""What callers and operators are told while the bucket is gone, and after a takeover."""

import asyncio
import contextlib
import json
import time
from functools import partial

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from click.testing import CliRunner
from tests.months import at, name_of

from tallymark import (
    AggType,
    AlertThreshold,
    AsyncClient,
    Event,
    MetricSchema,
    TallymarkError,
    UnavailableError,
)
from tallymark_ingest import backup_waits
from tallymark_node.backup.continuous import copier
from tallymark_node.main import cli
from tallymark_runtime.cluster.backup_schedule import BackupSchedule
from tallymark_runtime.cluster.backup_status import continuous_info, scheduled_info
from tallymark_runtime.object_stores.urls import open_conditional_target

from .backed_up_servers import ADMIN, Line, served, until

MONTH = name_of(-3)


@pytest.fixture
def line(tmp_path):
    return Line(open_conditional_target(str(tmp_path / "bucket")))


async def ask(server, method, path, document=None, key=ADMIN):
    headers = {"Authorization": f"Bearer {key}"} if key else {}
    async with aiohttp.request(method, server.url + path, json=document, headers=headers) as response:
        return response.status, await response.text()


async def run(server, words):
    variables = {"TALLYMARK_SERVER": server.node.address, "TALLYMARK_KEY": ADMIN}
    return await asyncio.to_thread(CliRunner().invoke, cli, words, env=variables)


async def prepare(server):
    """Make accounts and keys, and a closed bill with an adjustment."""
    client = server.client
    for name in "abcdef":
        await server.add(1, name)
        await client.keys.create(name, "read")
    await client.ingest([Event("acme", "calls", 5, timestamp=at(-3, 2))])
    await client.close_bills(MONTH, account="acme")
    await client.ingest([Event("acme", "calls", 2, timestamp=at(-3, 2))])
    return [
        partial(client.adjustments.settle, "calls", invoice="1"),
        partial(client.close_bills, MONTH),
        partial(client.keys.revoke, "a"),
        partial(client.keys.renew_tokens, ends_earlier=True),
        partial(client.accounts.forget, "a"),
        partial(client.accounts.erase, "b"),
    ]


@pytest.mark.ci
async def test_changes_that_others_act_on_wait_for_the_bucket(tmp_path, line):
    async with served(tmp_path / "data", line, backup_interval_s=60) as server:
        for change in await prepare(server):
            began_ns = time.time_ns()
            assert not (await change()).lacks_backup
            assert server.copier.contents.cut_ns > began_ns, change


@pytest.mark.long
async def test_in_an_outage_they_take_effect_and_say_so(tmp_path, line, monkeypatch):
    monkeypatch.setattr(backup_waits, "WAIT_S_MAX", 0.1)
    async with served(tmp_path / "data", line) as server:
        changes = await prepare(server)
        line.is_cut = True
        await server.add(1, "b")
        for change in changes:
            assert (await change()).lacks_backup, change
        (settled,) = await server.client.adjustments.list("calls", settled=True)
        for request in [
            ("POST", "/v1/metrics/calls/adjustments/settle", {"invoice": "1", "ids": [settled.id]}),
            ("POST", "/v1/bills/close", {"month": MONTH}),
            ("DELETE", "/v1/keys/b"),
            ("DELETE", "/v1/accounts/c"),
            ("POST", "/v1/erasures", {"account": "d"}),
        ]:
            status, body = await ask(server, *request)
            assert status in {200, 202}, body
            assert json.loads(body)["lacks_backup"] is True
        for words in [
            "bills settle calls --account acme --invoice 1",
            f"bills close {MONTH} --yes",
            "keys revoke c",
            "keys renew-tokens",
            "accounts erase e --name-only",
            "accounts erase f --yes --wait 1s",
        ]:
            result = await run(server, words)
            assert (result.exit_code, "the backup lacks it" in result.stderr) == (4, True), result.output
        accounts = server.client.accounts
        assert [one.name for one in await server.client.keys.list()] == ["d", "e", "f"]
        assert [one.account for one in await accounts.page()] == ["acme"]
        assert "kept for the backup" in str((await accounts.erasure("b", wait=3)).left)
        line.is_cut = False
        found = await accounts.erase("b", wait=60)
        assert (found.is_finished, found.lacks_backup) == (True, False)


@pytest.mark.ci
async def test_only_administrators_learn_why_the_backup_is_behind(tmp_path, line):
    async with served(tmp_path / "data", line, backup_interval_s=0.1) as server:
        reader = (await server.client.keys.create("reader", "read")).secret
        line.is_cut = True
        await server.add(1)
        await until(lambda: server.copier.problem)
        for words in ("status", "status --json", "cluster status", "cluster status --json"):
            assert " s behind: the line is cut" in (await run(server, words)).stdout
        assert json.loads((await ask(server, "GET", "/v1/cluster"))[1])["backup"]["behind_seconds"] > 0
        assert (await ask(server, "GET", "/v1/cluster", key=reader))[0] == 403
        assert await ask(server, "GET", "/readyz") == (200, "ready\n")
        assert "\ntallymark_backup_warning 1" in (await ask(server, "GET", "/metrics", key=reader))[1]
        line.is_cut = False
        await server.copier.wait_copied()
        assert json.loads((await run(server, "status --json")).stdout)["backup"]["warning"] is None


def test_a_warning_has_no_secrets_of_urls():
    problem = "PUT https://me:hush@host/folder?sig=hush failed"
    info = continuous_info(
        waits=False, behind_s=200, overdue_s=200, full_backup_ns=0, has_gap=False, problem=problem
    )
    assert info.warning == "the backup is 3 minutes behind: PUT https://me@host/folder?… failed"


def test_scheduled_backups_may_miss_one_interval():
    schedule, hour_ns = BackupSchedule("g1", 3_600, taken_ns=1), 3_600 * 10**9
    assert not scheduled_info(schedule, 1 + 2 * hour_ns).warning
    assert (
        scheduled_info(schedule, 1 + 3 * hour_ns).warning
        == "the last backup is 3 hours old: see the log of g1"
    )


@pytest.mark.long
async def test_several_processes_tell_the_age_of_their_last_backup(tmp_path):
    async with served(tmp_path / "data", tmp_path / "bucket", processes=2) as server, asyncio.timeout(60):
        while "\ntallymark_backup_behind_seconds " not in (await ask(server, "GET", "/metrics"))[1]:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        assert "scheduled, the last backup is " in (await run(server, "status")).stdout


async def check_refuses(server, clients, reason):
    assert await ask(server, "GET", "/healthz", key="") == (200, "alive\n")
    assert await ask(server, "GET", "/readyz", key="") == (503, "not ready\n")
    for path in ("/v1/rights", "/v1/metrics", "/v1/keys", "/v1/gate/calls"):
        for key in (ADMIN, "tm_made_at_the_new_server"):
            status, body = await ask(server, "GET", path, key=key)
            assert (status, reason in body, "line is cut" in body) == (503, True, False)
    for client in clients:
        for call in (client.metrics.list, client.webhooks.list):
            with pytest.raises(TallymarkError) as raised:
                await call(timeout=0.5)
            assert raised.value.retriable


@pytest.mark.long
async def test_a_replaced_server_refuses_everything_and_its_clients_move(tmp_path, line):
    with contextlib.suppress(UnavailableError):  # the old server's stop says that it was replaced
        async with (
            served(tmp_path / "old", line, backup_wait=True) as old,
            AsyncClient(old.url, key=ADMIN) as remote,
        ):
            await old.add(5)
            await remote.webhooks.list()
            idle, writer = await asyncio.open_connection(*old.url.removeprefix("http://").split(":"))
            async with served(tmp_path / "new", line, backup_wait=True) as new:
                await old.copier.ended.wait()
                with contextlib.closing(writer):
                    assert await asyncio.wait_for(idle.read(), 3) == b""
                await check_refuses(old, [old.client, remote], "taken over")
                assert (await ask(old, "GET", "/metrics"))[0] == 503
                assert not old.node.backup.ending.is_set()
                async with AsyncClient([old.url, new.url], key=ADMIN) as moving:
                    await moving.ingest([Event("acme", "calls", 2)])
                total = await new.total()
    assert total == 7


@pytest.mark.long
async def test_a_server_without_contact_refuses_until_the_bucket_is_back(tmp_path, line, monkeypatch):
    monkeypatch.setattr(copier, "STALE_S", 2.0)
    posts = []

    async def fail(_):
        posts.append(server.node.backup.port.refusal)
        return web.Response(status=400)

    settings = {"backup_wait": True, "webhook_allow_private": True, "webhook_retry_s": 4}
    async with (
        RawTestServer(fail, host="127.0.0.1") as endpoint,
        served(tmp_path / "data", line, **settings) as server,
        AsyncClient(server.url, key=ADMIN) as remote,
    ):
        thresholds = [AlertThreshold(code="many", value=5)]
        await remote.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM, thresholds=thresholds))
        await remote.webhooks.create(str(endpoint.make_url("/")))
        await server.add(5)
        await until(lambda: posts)
        line.is_cut = True
        retried = asyncio.create_task(remote.ingest([Event("acme", "calls", 2)]))
        status, body = await ask(
            server, "POST", "/v1/events", {"account": "bob", "metric": "calls", "value": 1}
        )
        assert (status, "was cut off" in body) == (503, True)
        await check_refuses(server, [server.client, remote], "doesn't answer")
        assert "backup_wait" in (await run(server, "--timeout 1 status")).output
        assert "\ntallymark_backup_warning 1" in (await ask(server, "GET", "/metrics"))[1]
        line.is_cut = False
        await retried
        assert await server.total() == 7
        assert (await ask(server, "GET", "/v1/metrics"))[0] == 200
        await until(lambda: len(posts) > 1 and not server.node.monitor.readiness.problems())
        assert not any(posts)
