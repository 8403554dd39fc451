"""`tallymark serve` fits 512 MB: it refuses what is too much, and never runs out of memory.

With `-s` the test prints the figures of the guide "Size a server". Each load comes on top of the earlier
loads' state. The test counts the memory that the kernel can't reclaim, of all the server's processes.
"""

import asyncio
import contextlib
import gzip
import io
import itertools
import json
import os
import re
import sys
import threading
import time
from pathlib import Path

import aiohttp
import numpy as np
import psutil
import pytest
from greedy_caller import greeds

from tallymark import AggType, AsyncClient, DimensionFilter, Draw, Event, Feature, MetricSchema
from tallymark_node.stand_in.account import StripeAccount
from tallymark_node.stand_in.server import KEY, WEBHOOK_SECRET, StandIn
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_runtime.system.memory import MIB, VARIABLE
from tallymark_runtime.system.memory_guard import unreclaimable_bytes

pytestmark = [pytest.mark.release, pytest.mark.timeout(1_800)]

ADMIN = "Zq7vK2mX9pL4wR8tB3nH6cJ1"
PEAK_BYTES_MAX = 448 * MIB  # the rest is for code, the kernel and its sockets
DAY_NS = 86_400 * 10**9
ACCOUNTS = 20_000
BATCH = 10_000


class SmallServer:
    """A server that believes in a machine of 512 MiB, and whose memory is watched."""

    def __init__(self, folder, stripe_url):
        self.folder = folder
        self.peaks = {}
        self._settings = {
            VARIABLE: str(512 * MIB),
            "TALLYMARK_ADMIN_KEY": ADMIN,
            "TALLYMARK_HOST": "127.0.0.1",
            "TALLYMARK_DATA_DIR": str(folder / "data"),
            "TALLYMARK_STRIPE_KEY": KEY,
            "TALLYMARK_STRIPE_WEBHOOK_SECRET": WEBHOOK_SECRET,
            "TALLYMARK_STRIPE_URL": stripe_url,
        }
        self.process = None

    async def start(self):
        inherited = {name: text for name, text in os.environ.items() if not name.startswith("TALLYMARK_")}
        command = [sys.executable, "-m", "tallymark_node.main", "serve", "--port", "0"]
        with (self.folder / "log").open("a") as log:
            self.process = await asyncio.create_subprocess_exec(
                *command, env=inherited | self._settings, stdout=asyncio.subprocess.PIPE, stderr=log
            )
        self.url = re.match(r"ready api=(\S+)", (await self.process.stdout.readline()).decode())[1]

    async def kill(self):
        self.process.kill()
        await self.process.communicate()

    def client(self):
        return AsyncClient(self.url, key=ADMIN, timeout=300)

    def used_bytes(self):
        size = 0
        with contextlib.suppress(psutil.Error, OSError):
            server = psutil.Process(self.process.pid)
            for process in (server, *server.children(recursive=True)):
                size += unreclaimable_bytes(Path(f"/proc/{process.pid}/status").read_text())
        return size

    async def measure(self, name, work):
        is_over, began = threading.Event(), time.perf_counter()

        def watch():
            peak = 0
            while not is_over.wait(0.02):
                peak = max(peak, self.used_bytes())
            return peak

        watching = asyncio.ensure_future(asyncio.to_thread(watch))
        try:
            result = await work
        finally:
            is_over.set()
            self.peaks[name] = await watching
        print(
            f"{name}: peak {self.peaks[name] // MIB} MiB, then {self.used_bytes() // MIB} MiB, "
            f"disk {disk_bytes(self.folder) // MIB} MiB, {time.perf_counter() - began:.0f} s; {result or ''}",
            flush=True,
        )
        return result


def disk_bytes(folder):
    size = 0
    for path in folder.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            size += path.stat().st_blocks * 512
    return size


async def define(server):
    async with server.client() as client:
        for code in ("batches", "calls"):
            await client.metrics.create(MetricSchema(code=code))
        await client.metrics.create(MetricSchema(code="wide", filters=[DimensionFilter(key="k", values=[])]))
        await client.metrics.create(MetricSchema(code="uploaded", agg_type=AggType.SUM))
        await client.features.create(Feature("api", draws=[Draw("wide")]))
        server.key = (await client.keys.create("greedy", ["ingest", "read", "credit"])).secret


async def send_batches(server, numbers):
    """Send events with ids through a month, from eight tasks."""
    waiting, rng = iter(numbers), np.random.default_rng(numbers.start)

    async def send():
        for number in waiting:
            receipt = await client.ingest_columns(
                "batches",
                account_ids=rng.integers(ACCOUNTS, size=BATCH),
                timestamps_ns=np.full(BATCH, time.time_ns() - (500 - number) * DAY_NS // 16),
                ids=np.arange(BATCH) + number * BATCH,
            )
            assert receipt.ok

    async with server.client() as client:
        await asyncio.gather(*(send() for _ in range(8)))


async def send_long_events(server):
    """Send the largest chunks, with properties that no archive file can share between its rows."""
    rng = np.random.default_rng(1)
    async with server.client() as client:
        for _ in range(6):
            events = [
                Event(7, "calls", properties={key: rng.bytes(125).hex() for key in "abcd"})
                for _ in range(15_000)
            ]
            assert (await client.ingest(events)).ok


async def break_down(server):
    """Ask for large results at once, over the WebSocket."""

    async def one():
        assert len(await client.breakdown(7, "wide", ALL_TIME, group_by=["k"])) == 50_000

    async with server.client() as client:
        assert (await client.ingest([Event(7, "wide", properties={"k": str(k)}) for k in range(50_000)])).ok
        await asyncio.gather(*(one() for _ in range(12)))


async def fill(server):
    """Send new accounts with new dimension values until the store refuses them."""
    async with server.client() as client:
        for first in itertools.count(0, BATCH):
            events = [
                Event(f"customer {number // 5}", "wide", properties={"k": f"member {number}"})
                for number in range(first, first + BATCH)
            ]
            if not (await client.ingest(events)).ok:
                break
    return f"{first // 5:,} accounts with five members each"


async def ask(server, *requests):
    """Send HTTP requests at once, each a path and a body or None; return the statuses."""

    async def one(path, body):
        data = None if body is None else io.BytesIO(body)
        async with session.request("GET" if body is None else "POST", path, data=data) as response:
            await response.read()
            # On a busy machine, all loads at once leave too little processor time for some requests.
            assert response.status < 500 or (await response.json())["code"] == "timeout"
            return response.status

    headers = {"Authorization": f"Bearer {ADMIN}", "Content-Type": "application/json"}
    async with aiohttp.ClientSession(server.url, headers=headers) as session:
        return await asyncio.gather(*itertools.starmap(one, requests))


async def ask_until_served(server, *requests):
    """Like `ask`, but retry a request that got 429 until one is served. Return all statuses.

    A full server refuses heavy work while it has the garbage of earlier work, or has other heavy work.
    """
    statuses = await ask(server, *requests)
    for _ in range(5):
        if 200 in statuses or 429 not in statuses:
            break
        await asyncio.sleep(1)
        statuses += await ask(server, requests[statuses.index(429)])
    return statuses


def upload(rows):
    lines = (b"%d,2026-11-01T00:%02d:00Z,%d\n" % (row % 100, row % 60, row % 7) for row in range(rows))
    return "/v1/files?metric=uploaded&value=calls", gzip.compress(b"customer,at,calls\n" + b"".join(lines))


def heavy_requests():
    """Return requests for `ask`, by name."""
    event = {"account": 7, "metric": "calls", "properties": {"a": "b"}}
    return {
        # A full store has more accounts than one response holds, so only the last export can succeed.
        "exports": [
            ("/v1/export?period=month", None),
            ("/v1/export?period=month&feature=api", None),
            ("/v1/export?period=month&metric=batches", None),
        ],
        "totals of all accounts": [
            ("/v1/usage?metric=wide&period=all&group_by=k", None),
            ("/v1/usage?metric=batches&period=month&by=hour", None),
        ]
        * 4,
        "large bodies": [("/v1/events", json.dumps([event] * 60_000).encode())] * 3,
        "uploads": [upload(200_000), upload(990_000)],
    }


async def be_greedy(server, greed):
    program, addresses = Path(__file__).with_name("greedy_caller.py"), {"api": server.url.partition("://")[2]}
    arguments = greed, server.key, json.dumps(addresses), str(server.process.pid), server.folder
    greedy = await asyncio.create_subprocess_exec(
        sys.executable, program, *arguments, stdout=asyncio.subprocess.PIPE
    )
    try:
        assert await greedy.stdout.readline() == b"begun\n"
        await asyncio.sleep(4)  # for so long it is greedy
    finally:
        greedy.kill()
        await greedy.communicate()


async def test_every_load_fits(tmp_path):
    stripe = StandIn(StripeAccount(lambda: time.time_ns() // 10**9))
    await stripe.start()
    server, heavy = SmallServer(tmp_path, stripe.url), heavy_requests()
    try:
        await server.start()
        await server.measure("idle", define(server))
        assert await server.measure("uploads to an empty store", ask(server, *heavy["uploads"])) == [200, 400]
        await server.measure("4 million events with ids", send_batches(server, range(400)))
        await server.measure("events of 1 KB", send_long_events(server))
        await server.measure("12 breakdowns by 50,000 values", break_down(server))
        await server.measure("a full store", fill(server))
        for name, requests in heavy.items():
            assert 200 in await server.measure(name, ask_until_served(server, *requests)) or name == "uploads"
        at_once = ask(server, *itertools.chain(*heavy.values())), send_batches(server, range(400, 500))
        await server.measure("all these at once", asyncio.gather(*at_once))
        for greed in greeds(""):
            if greed.startswith(("HTTP", "WebSocket", "uploads")):
                await server.measure(f"a greedy key: {greed}", be_greedy(server, greed))
        await server.kill()
        await server.measure("recovery", server.start())
        async with server.client() as client:
            assert (await client.query(None, "batches", ALL_TIME)).count == 500 * BATCH
    finally:
        await server.kill()
        await stripe.close()
    assert {name: peak // MIB for name, peak in server.peaks.items() if peak > PEAK_BYTES_MAX} == {}
    assert "Traceback" not in (tmp_path / "log").read_text()
