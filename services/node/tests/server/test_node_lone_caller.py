"""`tallymark dev` may sync the log on its event loop for a lone caller only (ADR 14)."""

import asyncio
import select
from concurrent.futures import ThreadPoolExecutor

import pytest

from tallymark import AsyncClient, Client, Event, MetricSchema
from tallymark_framing import lone_caller
from tallymark_framing.write_turns import turn_of
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_store.wal import WalThreads

pytestmark = pytest.mark.ci


@pytest.fixture
async def address(tmp_path, monkeypatch):
    """Return the address of a server that never forgets a sign of several callers."""
    monkeypatch.setattr(lone_caller, "SHARED_S", 3_600.0)
    async with dev.running(Settings(port=0, data_dir=str(tmp_path), partition_count=1)) as node:
        async with AsyncClient(node.address) as client:
            await client.metrics.create(MetricSchema(code="calls"))
            await client.ingest([Event(1, "calls")])
        yield node.address


@pytest.fixture
def wakes(monkeypatch):
    """Return for each sync that is asked for whether the loop may wait for it."""
    found, wake = [], WalThreads.wake

    def note(threads, *, is_alone=False):
        found.append(is_alone)
        wake(threads, is_alone=is_alone)

    monkeypatch.setattr(WalThreads, "wake", note)
    return found


async def test_a_lone_caller_keeps_the_short_way_until_a_second_caller_comes(address, wakes):
    def call():
        with Client(address) as first:
            first.query_realtime(1, "calls")
            wakes.clear()
            for _ in range(5):
                first.ingest([Event(1, "calls")])
                first.query_realtime(1, "calls")
            assert wakes.count(True) == 5
            with Client(address) as second:
                second.query_realtime(1, "calls")
                wakes.clear()
                first.ingest([Event(1, "calls")])
            assert set(wakes) == {False}

    await asyncio.to_thread(call)


async def test_concurrent_reads_on_one_connection_are_no_lone_caller(address, wakes):
    async def call():
        async with AsyncClient(address) as client:
            await client.query_realtime(1, "calls")
            await asyncio.gather(*(client.query_realtime(account, "calls") for account in range(64)))
            wakes.clear()
            await client.ingest([Event(1, "calls")])

    await asyncio.to_thread(asyncio.run, call())
    assert set(wakes) == {False}


async def test_a_read_that_has_waited_for_a_sync_shows_a_second_caller(address, wakes, monkeypatch):
    """The two callers have one connection each, as a lone caller has two."""
    reading, wake = [], WalThreads.wake

    def call():
        with ThreadPoolExecutor(1) as thread, Client(address) as client:
            client.query_realtime(1, "calls")
            client.ingest([Event(1, "calls")])

            def read_meanwhile(threads, *, is_alone=False):
                if is_alone:
                    reading.append(thread.submit(client.query_realtime, 1, "calls"))
                    assert select.select(sockets, [], [], 30)[0]
                wake(threads, is_alone=is_alone)

            sockets = [one.get_extra_info("socket") for one in (lone.reader, lone._earlier)]
            monkeypatch.setattr(WalThreads, "wake", read_meanwhile)
            client.ingest([Event(1, "calls")])
            reading.pop().result()
            wakes.clear()
            client.ingest([Event(1, "calls")])

    lone = turn_of(asyncio.get_running_loop()).lone
    await asyncio.to_thread(call)
    assert set(wakes) == {False}
