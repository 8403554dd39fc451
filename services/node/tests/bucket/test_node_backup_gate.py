"""The gate of a server with a continuous backup."""

import asyncio
import contextlib
import shutil
import time
from operator import itemgetter

import aiohttp
import pytest

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, InvalidRequestError, MetricSchema
from tallymark.asgi import MeteringMiddleware
from tallymark_node.data_folder import outbox_folder
from tallymark_runtime.object_stores.urls import open_conditional_target

from .backed_up_servers import ADMIN, Line, served, settings_of, until


class SlowLine(Line):
    delay_s = 0.0

    def _request(self, name, *args):
        if name == "add_exclusively":
            time.sleep(self.delay_s)
        return super()._request(name, *args)


@pytest.fixture
def line(tmp_path):
    return SlowLine(open_conditional_target(str(tmp_path / "bucket")))


@contextlib.asynccontextmanager
async def gated(folder, bucket, **others):
    async with served(folder, bucket, **others) as server, aiohttp.ClientSession(server.url) as http:
        if not await server.client.metrics.list():
            await server.client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
            await server.client.features.create(Feature("api", [Draw("calls")], Allowance(100_000)))

        async def ask(account="acme"):
            headers = {"Tallymark-Account": account, "Tallymark-Key": ADMIN}
            async with http.get("/v1/gate/calls", headers=headers) as response:
                return response.status

        yield server, ask


async def wait_total(server, total):
    async with asyncio.timeout(30):
        while await server.total() != total:  # noqa: ASYNC110
            await asyncio.sleep(0.02)


def test_backup_wait_refuses_an_outbox(tmp_path):
    with pytest.raises(InvalidRequestError, match="remove api_outbox"):
        settings_of(tmp_path, backup_url="s3://bucket", backup_wait=True, api_outbox=str(tmp_path))


@pytest.mark.long
async def test_with_backup_wait_the_store_decides_each_request(tmp_path, line):
    async with gated(tmp_path / "data", line, backup_wait=True) as (server, ask):
        line.delay_s = 0.2
        for count in (20, 40, 60):
            assert set(await asyncio.gather(*(ask() for _ in range(20)))) == {200}
            assert await server.total() == count
        line.is_cut = True
        assert await ask() == 503
        await until(lambda: server.node.backup.port.refusal)
        assert await ask() == 503
        line.is_cut = False
        await server.copier.wait_copied()
        await wait_total(server, 60)
        assert not outbox_folder(tmp_path / "data").exists()


@pytest.mark.long
async def test_an_earlier_outbox_is_delivered_with_backup_wait(tmp_path, line):
    async with gated(tmp_path / "data", line) as (server, _):
        client = AsyncClient(server.node.address, key=ADMIN, outbox=outbox_folder(tmp_path / "data"))
        await client.connect()
    client.track(Event("acme", "calls", 7))
    await client.close(timeout=0)
    async with gated(tmp_path / "data", line, backup_wait=True) as (server, ask):
        await wait_total(server, 7)
        line.is_cut = True
        assert await ask() == 503
        line.is_cut = False


@pytest.mark.long
async def test_with_backup_wait_an_answer_includes_the_new_name(tmp_path, line):
    async with gated(tmp_path / "data", line, backup_wait=True, account_names_max=16) as (_, ask):
        line.delay_s = 0.2
        assert await ask("ann") == 200
        shutil.copytree(tmp_path / "bucket", tmp_path / "at-the-answer")
    async with served(tmp_path / "new", tmp_path / "at-the-answer") as new:
        assert [one.account for one in await new.client.accounts.page()] == ["ann"]


@pytest.mark.long
@pytest.mark.parametrize("otherwise", [True, False])
async def test_the_middleware_has_time_for_a_slow_bucket(tmp_path, line, otherwise):
    passed = []

    async def app(scope, *_):
        passed.append(scope)

    async def request(number):
        await asyncio.sleep(0.05 * number)  # at each phase of an upload
        scope = {"type": "http", "method": "GET", "headers": [], "path": f"user-{number % 10}"}
        await middleware(scope, None, asyncio.Queue().put)

    async with gated(tmp_path / "data", line, backup_wait=True) as (server, _):
        middleware = MeteringMiddleware(
            app, server.client, account=itemgetter("path"), take="calls", otherwise=otherwise
        )
        line.delay_s = 0.2
        await asyncio.gather(*map(request, range(30)))
        assert (len(passed), server.client.unchecked_takes) == (30, 0)


@pytest.mark.long
async def test_a_clean_stop_copies_the_takes_from_shares(tmp_path, line):
    async with gated(tmp_path / "old", line, backup_interval_s=60) as (server, ask):
        assert {await ask() for _ in range(500)} == {200}
        assert (await server.client.entitlement("acme", "api")).held
    async with gated(tmp_path / "new", line) as (server, _):
        found = await server.client.entitlement("acme", "api")
        assert (found.used, found.held) == (500, 0)
