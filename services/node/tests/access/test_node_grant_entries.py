"""The audit log's entry of a grant takes no memory, and is listed once."""

import asyncio
import contextlib

import pytest

from tallymark import AsyncClient, DeliveryMode, Draw, Feature, MetricSchema, UnavailableError
from tallymark_ingest.audit import log as audit_log
from tallymark_ingest.audit.log import AuditLog
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol.definitions.features import grant_event
from tallymark_protocol.metric_kinds import AUDIT_CODE
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold import rules
from tallymark_store.queries.scan.event_pages import EventsScan
from tallymark_store.queries.scan.record_source import WalSource
from tallymark_store.replication import fitness

pytestmark = pytest.mark.ci


class Site:
    """A server with one partition, and the feature `credits`."""

    def __init__(self, node, client):
        self.client, self.address, self._store = client, node.address, node._store.store

    @property
    def partition(self):
        return self._store.partitions[0]

    async def grant(self, accounts, name="pack", **options):
        events = [grant_event(account, "credits", 5, id=name) for account in accounts]
        return (await self.client.ingest(events, **options)).n_stored

    async def listed(self, account=None, **options):
        return [one async for one in self.client.operations.list(account=account, **options)]

    async def kinds(self, account):
        return [one.kind for one in await self.listed(account)][::-1]

    def stored_count(self, account):
        """Return the number of an account's events in the audit log."""
        source, end = WalSource(self._store.wal, 0), self.partition.log_end
        scan = EventsScan(source, account=account, metric=None, start_ns=0, end_ns=TIME_END_NS, applied=end)
        scan.run()
        return sum(event.metric_code == AUDIT_CODE for event in scan.events)


@contextlib.asynccontextmanager
async def running(folder):
    settings = Settings(port=0, data_dir=str(folder), partition_count=1, test_clock="2027-10-10")
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        if not await client.metrics.list():
            await client.metrics.create(MetricSchema(code="calls"))
            await client.features.create(Feature("credits", [Draw("calls")]))
        yield Site(node, client)


@pytest.fixture
async def site(tmp_path):
    async with running(tmp_path) as found:
        yield found


async def test_entries_of_grants_have_no_cells_and_no_ids(site, monkeypatch):
    """A list also pages through more entries of one record than it reads at once."""
    monkeypatch.setattr(audit_log, "_WINDOW_EVENTS", 16)
    await site.grant(range(50))
    await site.grant(range(50, 100), delivery=DeliveryMode.ASYNC)
    listed = [int(one.accounts[0]) for one in await site.listed() if one.kind == "grant"]
    assert sorted(listed) == [*range(100)]
    assert (site.partition.fold.state.cell_count, len(site.partition.judged.dedup)) == (200, 100)


async def test_a_retried_chunk_stores_only_the_entries_that_are_missing(site, monkeypatch):
    add = AuditLog.add

    async def store_some(self, entries):
        monkeypatch.setattr(AuditLog, "add", add)
        await add(self, [*entries][:20])
        raise UnavailableError("the leader has died")

    monkeypatch.setattr(audit_log, "_WINDOW_EVENTS", 16)
    monkeypatch.setattr(AuditLog, "add", store_some)
    assert [await site.grant(range(30)) for _ in range(2)] == [30, 0]
    assert [site.stored_count(account) for account in range(30)] == [1] * 30


async def test_two_calls_that_both_store_an_entry_list_it_once_with_the_first_key(site, monkeypatch):
    add, is_waiting, may_go = AuditLog.add, asyncio.Event(), asyncio.Event()

    async def store_late(self, entries):
        monkeypatch.setattr(AuditLog, "add", add)
        is_waiting.set()
        await may_go.wait()
        await add(self, entries)

    key = await site.client.keys.create("slow", ["credit", "read"])
    monkeypatch.setattr(AuditLog, "add", store_late)
    async with AsyncClient(site.address, key=key.secret) as slow:
        first = asyncio.ensure_future(slow.grant(1, "credits", 5, id="pack"))
        await is_waiting.wait()
        await site.grant([1])
        may_go.set()
        await first
    assert (await site.kinds(1), site.stored_count(1)) == (["grant"], 2)
    assert await site.listed(1, key="slow") == []


async def test_grants_are_sought_from_the_first_one_on_also_of_a_deleted_feature(site, monkeypatch):
    client, offsets, read = site.client, [], AuditLog._read

    async def note(self, where, start_ns, end_ns, from_offset):
        offsets.append(from_offset)
        return await read(self, where, start_ns, end_ns, from_offset)

    await site.grant([1])
    await client.advance_clock(months=6)
    await client.accounts.set_billing(1, day=3, time_zone="UTC")
    await client.advance_clock(months=6)
    before = site.partition.log_end
    await site.grant([1, 2], "second")
    await client.features.delete("credits")
    assert await site.kinds(1) == ["grant", "billing_set", "grant"]
    monkeypatch.setattr(AuditLog, "_read", note)
    assert (await site.kinds(2), await site.kinds(3)) == (["grant"], [])
    assert min(offsets) > before


async def test_a_log_of_rules_12_counts_the_entries_and_lists_them_after_the_upgrade(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(fitness, "RULES_VERSION", rules.V13_UNCOUNTED_ENTRIES - 1)
        async with running(tmp_path) as site:
            await site.grant([1])
            assert (await site.kinds(1), site.partition.fold.state.cell_count) == (["grant"], 4)
    async with running(tmp_path) as site:
        await site.client.advance_clock(months=6)
        await site.grant([1], "second")
        assert (await site.kinds(1), site.partition.fold.rules.version) == (["grant", "grant"], rules.VERSION)
