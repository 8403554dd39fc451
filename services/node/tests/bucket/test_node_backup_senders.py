"""A sender's report goes out only when the bucket has its plan."""

import asyncio
import contextlib
import time

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tallymark import AggType, Event, MetricSchema, UnavailableError
from tallymark_alerts.senders.runs import dispatch
from tallymark_node.backup.continuous import service
from tallymark_runtime.object_stores.urls import open_conditional_target

from .backed_up_servers import Line, served, until

pytestmark = pytest.mark.long

HOUR_NS = 3_600 * 10**9
USED_NS = time.time_ns() - 3 * HOUR_NS
# Only a wait for the bucket makes an increment.
SENDING = {"webhook_allow_private": True, "sender_interval_s": 0.1, "backup_interval_s": 60}


class Endpoint:
    """Counts each identifier once, as Stripe does."""

    def __init__(self):
        self.url, self.amounts, self.on_report = "", {}, lambda: None

    async def handle(self, request):
        report = await request.json()
        self.amounts.setdefault(report["id"], int(report["data"]["value"]))
        self.on_report()
        return web.Response()

    @property
    def total(self):
        return sum(self.amounts.values())


@pytest.fixture
async def endpoint():
    found = Endpoint()
    async with RawTestServer(found.handle, host="127.0.0.1") as server:
        found.url = str(server.make_url("/"))
        yield found


@pytest.fixture
def bucket(tmp_path):
    return open_conditional_target(str(tmp_path / "bucket"))


async def make_sender(server, endpoint):
    await server.client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
    await server.client.senders.create("calls", url=endpoint.url, start=USED_NS - HOUR_NS)
    await server.copier.wait_copied()


async def use(server, value, accounts=("acme",)):
    await server.client.ingest([Event(one, "calls", value, timestamp=USED_NS) for one in accounts])


async def test_a_disk_that_dies_during_a_report_changes_no_total(tmp_path, bucket, endpoint, monkeypatch):
    line = Line(bucket)
    endpoint.on_report = lambda: setattr(line, "is_cut", True)
    with monkeypatch.context() as patch, contextlib.suppress(UnavailableError):
        patch.setattr(service, "_STOP_S", 0.0)
        async with served(tmp_path / "old", line, **SENDING) as old:
            await make_sender(old, endpoint)
            await use(old, 10)
            await until(lambda: endpoint.amounts)
    async with served(tmp_path / "new", bucket, backup_replaces=old.copier.writer.name, **SENDING) as new:
        await use(new, 5)
        await until(lambda: endpoint.total >= 15)
        assert sorted(endpoint.amounts.values()) == [5, 10]


@pytest.mark.parametrize("wait_s", [0.5, 60])
async def test_a_lost_bucket_delays_reports_visibly(tmp_path, bucket, endpoint, monkeypatch, wait_s):
    monkeypatch.setattr(dispatch, "BACKUP_WAIT_S", wait_s)
    monkeypatch.setattr(dispatch, "BACKUP_NOTED_S", 1.0)
    line = Line(bucket)
    async with served(tmp_path / "data", line, **SENDING) as server:
        await make_sender(server, endpoint)
        line.is_cut = True
        await use(server, 10)
        while "wait for the backup" not in str(await server.client.senders.list()):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        assert not endpoint.amounts
        line.is_cut = False
        await until(lambda: endpoint.amounts)
    assert endpoint.total == 10


async def test_a_replaced_server_reports_nothing(tmp_path, bucket, endpoint):
    with pytest.raises(UnavailableError, match="taken over"):  # noqa: PT012
        async with served(tmp_path / "old", bucket, **SENDING) as old:
            await make_sender(old, endpoint)
            async with served(tmp_path / "new", bucket, backup_replaces=old.copier.writer.name, **SENDING):
                await use(old, 10)
                await old.copier.ended.wait()
    assert not endpoint.amounts


async def test_reports_share_increments(tmp_path, bucket, endpoint):
    async with served(tmp_path / "data", bucket, **SENDING) as server:
        await make_sender(server, endpoint)
        before = server.copier.writer.newest.number
        await use(server, 1, range(1, 128))
        await until(lambda: endpoint.total == 127)
        assert server.copier.writer.newest.number - before < 40
