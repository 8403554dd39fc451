"""A single process outlasts any pause: its first request afterwards is served as if nothing had happened."""

import asyncio
import contextlib
import json
import logging
from datetime import UTC, datetime

import pytest

from tallymark import AsyncClient, MetricSchema
from tallymark_framing.addresses import split_address
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.served_partitions import wait_served
from tallymark_protocol import limits
from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_runtime.cluster.catalog import keep_key
from tallymark_runtime.cluster.lease import LeaseKeeper
from tallymark_runtime.coordinator import FileCoordinator
from tallymark_runtime.system.clock import ManualClock, RealClock

ADMIN = "an administrator's key for tests"
HOURS_S = 5 * 3_600
# The clocks that count each kind of pause.
PAUSES = {
    "a frozen process": ("wall", "boot", "loop"),
    "a sleeping machine": ("wall", "boot"),
    "a restored snapshot": ("wall",),
}


class Machine(asyncio.SelectorEventLoop):
    """An event loop that can move the machine's clocks, and its own."""

    def __init__(self, monkeypatch):
        self._ahead_s = dict.fromkeys(("wall", "boot", "loop"), 0)
        super().__init__()
        for clock, name in (("wall", "now_ns"), ("boot", "monotonic_ns")):
            monkeypatch.setattr(RealClock, name, self._moved(clock, getattr(RealClock, name)))

    def _moved(self, clock, read):
        return staticmethod(lambda: read() + self._ahead_s[clock] * 10**9)

    def time(self):
        return super().time() + self._ahead_s["loop"]

    def pause(self, kind):
        for clock in PAUSES[kind]:
            self._ahead_s[clock] += HOURS_S


@pytest.fixture
def runner(monkeypatch):
    with asyncio.Runner(loop_factory=lambda: Machine(monkeypatch)) as runner:
        yield runner


async def post_event(connection, key):
    """Store an event that has the machine's time, without any retry."""
    reader, writer = connection
    now = datetime.fromtimestamp(RealClock.now_ns() // 10**9, UTC).isoformat()
    body = json.dumps({"account": "acme", "metric": "calls", "time": now})
    head = f"Host: localhost\r\nAuthorization: Bearer {key}\r\nContent-Length: {len(body)}"
    writer.write(f"POST /v1/events HTTP/1.1\r\n{head}\r\n\r\n{body}".encode())
    response = await reader.readuntil(b"}\n")
    assert response.startswith(b"HTTP/1.1 200 "), response


@pytest.mark.ci
def test_the_first_request_after_a_pause_is_served(tmp_path, runner, caplog):
    """It has a stored key, and comes over a connection from before the pause."""

    async def story():
        async with dev.running(Settings(port=0, data_dir=str(tmp_path), admin_key=ADMIN)) as node:
            async with AsyncClient(node.address, key=ADMIN) as client:
                await client.metrics.create(MetricSchema(code="calls"))
                key = (await client.keys.create("app", ["ingest"])).secret
                await client.keys.require()
            connection = await asyncio.open_connection(*split_address(node.api_address))
            with contextlib.closing(connection[1]):
                await post_event(connection, key)
                for kind in PAUSES:
                    runner.get_loop().pause(kind)
                    assert node.monitor.readiness.problems() == []
                    await post_event(connection, key)
            async with AsyncClient(node.address, key=ADMIN) as client:
                assert (await client.query("acme", "calls", ALL_TIME)).count == 1 + len(PAUSES)

    with caplog.at_level(logging.INFO):
        runner.run(story())
    assert "lease" not in caplog.text


@pytest.mark.ci
def test_a_start_outlasts_a_pause_in_each_write_of_the_coordinator(tmp_path, runner, monkeypatch):
    persist = FileCoordinator._persist

    async def slowly(self, image):
        runner.get_loop().pause("a frozen process")
        await persist(self, image)

    async def story():
        async with dev.running(Settings(port=0, data_dir=str(tmp_path))) as node:
            await wait_served(node.address)

    monkeypatch.setattr(FileCoordinator, "_persist", slowly)
    runner.run(story())


async def test_only_the_leases_of_the_own_process_last(tmp_path):
    """They end with that process, and meanwhile no other process can open the folder."""
    clock = ManualClock()
    async with contextlib.AsyncExitStack() as stack:
        coordinator = FileCoordinator(tmp_path, clock)
        stack.push_async_callback(coordinator.close)
        keeper = LeaseKeeper(coordinator, clock, 2.0)
        await keeper.grant()
        await coordinator.put(b"own", b"", lease=keeper.lease)
        await coordinator.put(b"other", b"", lease=await coordinator.lease_grant(2.0))
        clock.advance(HOURS_S * 10**9)
        await coordinator.expire()
        assert keeper.is_valid
        assert [item.key for item in (await coordinator.range(b"o")).items] == [b"own"]
        with pytest.raises(UnavailableError):
            FileCoordinator(tmp_path, clock)
    restarted = FileCoordinator(tmp_path, clock)
    assert await restarted.get(b"own") is None
    await restarted.close()


async def test_failed_attempts_leave_no_endless_leases(tmp_path, monkeypatch):
    """Holders try again and again while the disk is full."""

    async def refuse(image):
        raise UnavailableError("the disk is full")

    coordinator = FileCoordinator(tmp_path, ManualClock())
    keeper = LeaseKeeper(coordinator, ManualClock(), 2.0)
    monkeypatch.setattr(limits, "COORDINATOR_LEASES_MAX", 2)
    monkeypatch.setattr(coordinator, "_persist", refuse)
    for _ in range(3):
        await keeper.grant()
        with pytest.raises(UnavailableError, match="the disk is full"):
            await keep_key(coordinator, b"key", b"", 2.0)
    await coordinator.close()
