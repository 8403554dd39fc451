"""What usage, reservations and takes draw on, on a server with a test clock."""

import asyncio
import datetime as dt

import pytest

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Draw,
    Event,
    Feature,
    LimitReachedError,
    MetricSchema,
    PeriodType,
    Plan,
    Rollover,
)
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_store.corrections.usage_rows import Measurement
from tallymark_store.engine import ledger_keeper
from tallymark_store.engine.ledger_keeper import LedgerKeeper

pytestmark = pytest.mark.ci


def at(*fields):
    return dt.datetime(2041, *fields, tzinfo=dt.UTC)


class Site:
    """A server with the feature `api`, whose clock starts on 2041-05-01."""

    def __init__(self, folder):
        self._settings = Settings(port=0, data_dir=str(folder), partition_count=1, test_clock="2041-05-01")

    async def start(self):
        self._running = dev.running(self._settings)
        self.node = await self._running.__aenter__()
        self.client = await AsyncClient(self.node.address).connect()

    async def stop(self):
        await self.client.close()
        await self._running.__aexit__(None, None, None)

    async def go_to(self, *fields):
        await self.client.advance_clock(to=at(*fields))

    async def use(self, value, time=None, account="acme"):
        await self.client.ingest(Event(account, "calls", value, time))

    async def month(self, number, account="acme"):
        """Return what is included and over in a month."""
        found = await self.client.entitlement(account, "api", period=f"2041-{number:02}")
        return found.included, found.over

    async def left(self, account="acme"):
        return (await self.client.entitlement(account, "api")).left

    @property
    def ledger(self):
        return self.node._store.store.partitions[0].judged.ledger


@pytest.fixture
async def site(tmp_path):
    found = Site(tmp_path)
    await found.start()
    schema = MetricSchema(code="calls", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
    await found.client.metrics.create(schema)
    await found.client.features.create(Feature("api", [Draw("calls")]))
    await found.client.plans.create(Plan("plain", {"api": Allowance(100)}))
    await found.client.plans.create(Plan("rolling", {"api": Allowance(100, rollover=Rollover())}))
    yield found
    await found.stop()


# ---------------------------------------------------------------- no answer from a provisional balance


@pytest.fixture
def no_background(monkeypatch):
    """Leave each recount of late events to the caller that needs it."""
    monkeypatch.setattr(LedgerKeeper, "_early", lambda *_: [])
    monkeypatch.setattr(LedgerKeeper, "not_just_recounted", lambda *_: [])


@pytest.mark.usefixtures("no_background")
async def test_takes_reservations_and_checks_know_that_late_events_have_used_the_rollover(site, monkeypatch):
    await site.client.subscribe("acme", "rolling")
    await site.go_to(8, 2)
    assert (await site.client.take("acme", "calls", 1)).left == 399
    await site.use(100, at(5, 9))
    assert site.ledger.stale()
    assert not await site.client.take("acme", "calls", 300)
    await site.use(100, at(6, 9))
    with pytest.raises(LimitReachedError):
        await site.client.hold("acme", "api", 200, id="job")
    monkeypatch.setattr(ledger_keeper, "expected_work", lambda *_: 10**9)  # as for a long history
    await site.use(60, at(7, 9))
    assert await site.left() == 139
    await site.use(40, at(7, 9))
    assert [bool(await site.client.take("acme", "calls", value)) for value in (100, 99)] == [False, True]
    assert await site.month(8) == (100, 0)


async def test_a_take_waits_for_raw_events_while_other_accounts_go_on(site, monkeypatch):
    for account in ("acme", "globex"):
        await site.client.subscribe(account, "plain")
    await site.use(10)
    await site.go_to(5, 20)
    await site.use(80)
    has_begun, may_end, run = asyncio.Event(), asyncio.Event(), Measurement.run

    async def slowly(self):
        has_begun.set()
        await may_end.wait()
        return await run(self)

    monkeypatch.setattr(Measurement, "run", slowly)
    monkeypatch.setattr(LedgerKeeper, "not_just_recounted", lambda *_: [])
    await site.client.grant("acme", "api", 500, starts_at=at(5, 10), expires_at=at(5, 25))
    async with AsyncClient(site.node.address) as other:
        take = asyncio.ensure_future(other.take("acme", "calls", 1))
        await has_begun.wait()
        assert await site.client.take("globex", "calls", 1)
        assert not take.done()
        may_end.set()
        assert (await take).left == 509
