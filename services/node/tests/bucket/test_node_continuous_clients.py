"""Clients stay connected to one URL while its server loses its disk, with the last acknowledged changes."""

import asyncio
import contextlib

import pytest

from tallymark import (
    AggType,
    AlertThreshold,
    Allowance,
    AsyncClient,
    Draw,
    Event,
    Feature,
    IngestError,
    MetricSchema,
    NotFoundError,
    Plan,
    UnavailableError,
)
from tallymark_node.backup.continuous import copier, service
from tallymark_protocol.messages import OperationSubmit
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_runtime.object_stores.targets import MemoryTarget

from .backed_up_servers import ADMIN, Line, served

LONG = pytest.mark.long


class Site:
    """A URL, and the servers that follow each other there."""

    def __init__(self, folder, stack):
        self._folder, self._stack, self._bucket, self._settings = folder, stack, MemoryTarget(), {}

    async def start(self, **settings):
        """Start a server on an empty disk."""
        self._settings |= settings
        self.line, folder = Line(self._bucket), self._folder / self._settings.get("backup_replaces", "first")
        self.server = await self._stack.enter_async_context(served(folder, self.line, **self._settings))
        self._settings["api_port"] = int(self.server.url.rpartition(":")[2])
        self._settings["backup_replaces"] = self.server.copier.writer.name

    async def begin_loss(self):
        assert await self.server.copier.wait_copied()
        self.line.is_cut = True

    async def die(self):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(service, "_STOP_S", 0.05)
            patch.setattr(copier, "STALE_S", 0.05)
            with pytest.raises(UnavailableError):
                await self._stack.aclose()

    async def restore(self):
        await self.die()
        await self.start()

    async def names(self):
        return {one.account async for one in self.server.client.accounts.list()}


@contextlib.asynccontextmanager
async def connected(folder, **settings):
    """Yield a site at which Acme has 10,000 calls, and a client of its URL."""
    async with contextlib.AsyncExitStack() as stack:
        site = Site(folder, stack)
        await site.start(**settings)
        async with AsyncClient(site.server.url, key=ADMIN, outbox=folder / "outbox") as client:
            every = AlertThreshold(code="every", value=100, recurring=True)
            await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM, thresholds=[every]))
            await client.features.create(Feature("api", draws=[Draw("calls")]))
            await client.plans.create(Plan("pro", {"api": Allowance(10_000)}))
            await client.subscribe("acme", "pro")
            yield site, client


@pytest.mark.ci
async def test_what_is_stored_after_a_restore_has_its_customers_name(tmp_path):
    async with connected(tmp_path) as (site, client):
        await site.begin_loss()
        names = {"ingested", "retried", "tracked", "later", "subscribed", "billed"}
        await client.ingest([Event(name, "calls", 1) for name in (*names, "gone")])
        await site.die()
        with pytest.raises(IngestError) as failed:
            await client.ingest(Event("retried", "calls", 2), timeout=0.01)
        client.track(Event("tracked", "calls", 2))
        await asyncio.gather(
            client.ingest(Event("ingested", "calls", 2)),
            client.subscribe("subscribed", "pro"),
            client.accounts.set_billing("billed", day=15, time_zone="UTC"),
            client.flush(),
            site.start(),
        )
        await failed.value.retry()
        await client.ingest(Event("later", "calls", 2))
        await client.close()
        assert await site.names() == {"acme", *names}
        for name in ("ingested", "retried", "tracked", "later"):
            assert await site.server.total(name) == 2


@LONG
async def test_a_reconnection_does_not_bring_a_forgotten_name_back(tmp_path):
    async with connected(tmp_path) as (site, client):
        await client.ingest(Event("zoe", "calls", 1))
        number = (await site.server.client.accounts.forget("zoe")).account_id
        await site.begin_loss()
        await site.restore()
        await client.ingest(Event(number, "calls", 1))
        await client.close()
        assert await site.names() == {"acme"}


@LONG
async def test_usage_counts_once_although_its_reservation_or_first_settlement_was_lost(tmp_path):
    async with connected(tmp_path) as (site, client):
        await client.hold("acme", "api", 500, id="kept")
        await site.begin_loss()
        await client.settle("acme", "api", "kept", {"calls": 7})
        async with client.reserve("acme", "api", 1_000) as job:
            await site.restore()
            job.use({"calls": 30})
        await client.flush()
        assert (await client.entitlement("acme", "api")).left == 10_000 - 30 - 500
        await client.settle("acme", "api", "kept", {"calls": 7})
        assert (await client.entitlement("acme", "api")).left == 10_000 - 37


@LONG
async def test_a_lost_share_ends_and_its_unsent_takes_count(tmp_path):
    async with connected(tmp_path) as (site, client):
        await site.begin_loss()
        while not (await client.entitlement("acme", "api")).held:
            assert await client.take("acme", "calls", 20, local=True)
        await client.flush()
        await site.die()
        starting, allowed = asyncio.create_task(site.start()), 0
        while await client.take("acme", "calls", 20, local=True):
            allowed += 20
        await starting
        await client.close()
        assert await site.server.total() == allowed
        assert 10_000 <= allowed <= 10_000 + 2 * 10_000 // 8


@LONG
async def test_a_subscriber_that_has_read_lost_alerts_gets_the_next_alert(tmp_path):
    async with connected(tmp_path) as (site, client), client.alerts.subscribe(metric_codes="calls") as alerts:
        await site.begin_loss()
        lost = []
        for _ in range(3):
            await client.ingest(Event("acme", "calls", 100))
            lost.append((await alerts.next(timeout=30)).id)
        await site.restore()
        await client.ingest(Event("acme", "calls", 101))
        alert = await alerts.next(timeout=30)
        assert (alert.value_at_cross, alert.id in lost) == (101, False)


@LONG
async def test_lost_metrics_and_places_are_not_mistaken_for_later_ones(tmp_path):
    async with connected(tmp_path, partition_count=1) as (site, client):
        await site.begin_loss()
        await client.metrics.create(MetricSchema(code="pages", agg_type=AggType.SUM))
        await client.settle("acme", "api", "first", {"pages": 3})
        await client.ingest([Event("acme", "calls", 1) for _ in range(50)])
        *_, last = [one async for one in client.list_events("acme", 0, 2**62, metric_code="calls")]
        await site.restore()
        assert (await client.ingest(Event("acme", "pages", 1))).rejected
        await site.server.client.metrics.create(MetricSchema(code="pages", agg_type=AggType.COUNT))
        await client.settle("acme", "api", "second", {"pages": 3})
        assert (await client.query("acme", "pages", ALL_TIME)).total == 3
        await client.ingest([Event("globex", "calls", 1) for _ in range(100)])
        with pytest.raises(NotFoundError):
            await client.void("acme", "calls", place=(last.partition, last.offset))
        assert await site.server.total("globex") == 100


@LONG
async def test_an_operation_that_is_awaited_across_a_restore_is_done_once(tmp_path, monkeypatch):
    async with connected(tmp_path) as (site, client):
        await client.grant("trial", "api", 700, id="payment")
        await site.begin_loss()
        call = client._call_new

        async def lose_first_answer(message, *arguments):
            if isinstance(message, OperationSubmit) and site.line.is_cut:
                await call(message, *arguments)
                await site.restore()
            return await call(message, *arguments)

        monkeypatch.setattr(client, "_call_new", lose_first_answer)
        assert (await client.accounts.join("trial", into="acme")).credits == {"api": 700}
        assert not site.line.is_cut
        assert (await client.entitlement("acme", "api")).left == 10_700


@LONG
@pytest.mark.parametrize("arrives", [False, True])
async def test_takes_in_doubt_at_a_takeover_count_as_their_callers_were_told(tmp_path, arrives):
    async with connected(tmp_path, backup_wait=True) as (site, client):
        feed = site.server.node._store.log_feed
        await site.begin_loss()
        if arrives:  # the bucket gets the takes, and the store never learns of it
            site.line.is_cut, feed.on_copied = False, lambda _: None
        waiting = asyncio.create_task(client.take("acme", "calls", 100, timeout=60))
        refused, allowed = await asyncio.gather(
            client.take("acme", "calls", 1, otherwise=False, timeout=2),
            client.take("acme", "calls", 10, otherwise=True, timeout=2),
        )
        assert (refused.allowed, allowed.allowed) == (False, True)
        site.line.is_cut = True
        await site.restore()
        assert await waiting
        await client.close()
        assert await site.server.total() == 110
