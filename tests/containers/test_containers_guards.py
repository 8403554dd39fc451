"""No customer's token and no `ingest` key ends a server with 512 MB, or keeps another key from taking.

With `-s` the test prints the server's peak for each caller and door.
"""

import asyncio
import contextlib
import io
import itertools
import threading
from collections import Counter
from pathlib import Path

import aiohttp
import pytest
from deployment import ADMIN_KEY, PORT
from engine import free_ports
from large_requests import ACCOUNT, DIMENSION, FEATURE, METRIC, calls, http_requests

from tallymark import AggType, Allowance, AsyncClient, DimensionFilter, Draw, Event, Feature, MetricSchema
from tallymark_framing.addresses import open_link
from tallymark_framing.identity import Identity
from tallymark_framing.link import LinkOptions, LinkOwner, Reply
from tallymark_framing.urls import socket_route
from tallymark_protocol.errors import ErrorCode, TallymarkError
from tallymark_protocol.messages import PROTOCOL_VERSION, Hello
from tallymark_runtime.system.memory import MIB
from tallymark_runtime.system.memory_guard import unreclaimable_bytes

pytestmark = [pytest.mark.release, pytest.mark.timeout(3_000)]

AT_ONCE = 16
# Of the token's account, so that its reads have many rows: spend may have fewer than a bill.
MEMBERS, SPENDING_MEMBERS = 90_000, 12_000
PEAK_BYTES_MAX = 448 * MIB  # the rest is for code, the kernel and its sockets
SECONDS = 60
ROLE_PORTS = {"ingest": 7001, "query": 7003}  # in the container
ANSWERED = "answered"


class Doors:
    """Sends a request to a container's server many times at once, and returns how each one has ended."""

    def __init__(self, url, addresses):
        self._url, self._addresses = url, addresses

    async def over_http(self, key, request):
        async def one():
            try:
                body = io.BytesIO(request.body) if request.body else None
                async with session.request(*request.target.split(), data=body) as response:
                    await response.read()
            except aiohttp.ClientError:
                return "closed"  # while the refused body was still being sent
            return ANSWERED if response.ok else "internal" if response.status == 500 else str(response.status)

        headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}
        async with aiohttp.ClientSession(self._url, headers=headers) as session:
            return await asyncio.gather(*(one() for _ in range(AT_ONCE)))

    async def over_websocket(self, key, request):
        return await _over_frames(self._url, key, request)

    async def over_binary_port(self, key, request):
        return await _over_frames(self._addresses[request.target], key, request)


async def _over_frames(address, key, request):
    """Each has a connection of its own, so that all of them arrive at once."""

    async def one():
        reply, link = Reply(asyncio.get_running_loop()), None
        try:
            link = await open_link(
                address,
                Hello(1, PROTOCOL_VERSION),
                owner=LinkOwner(),
                options=LinkOptions(silence_max_s=SECONDS),
                timeout_s=SECONDS,
                identity=Identity(key),
                route=socket_route(request.target),
            )
            link.request(reply, request.frame_type, request.body, timeout_s=SECONDS)
            await reply.future
        except TallymarkError as error:
            return ErrorCode(error.code).name.lower()
        finally:
            if link is not None:
                link.abort("done")
                await link.closed
        return ANSWERED

    return await asyncio.gather(*(one() for _ in range(AT_ONCE)))


async def define(url):
    """Return a token, an `ingest` key, and the key of the application that goes on."""
    async with AsyncClient(url, key=ADMIN_KEY, timeout=SECONDS) as client:
        filters = [DimensionFilter(key=DIMENSION)]
        await client.metrics.create(MetricSchema(code=METRIC, agg_type=AggType.SUM, filters=filters))
        members = [
            Event(ACCOUNT, METRIC, properties={DIMENSION: f"m{n}@example.com"}) for n in range(MEMBERS)
        ]
        assert (await client.ingest(members[SPENDING_MEMBERS:])).ok
        await client.features.create(Feature(FEATURE, [Draw(METRIC)], Allowance(10**12)))
        assert (await client.ingest(members[:SPENDING_MEMBERS])).ok
        keys = [(await client.keys.create(name, ["ingest"])).secret for name in ("greedy", "steady")]
        await client.keys.require(True)
        return await client.keys.token(ACCOUNT, sets_caps=True), *keys


async def take_steadily(url, key, takes: list[int]):
    """Take until cancelled. A take without an answer is refused."""
    async with AsyncClient(url, key=key, timeout=SECONDS) as client:
        for number in itertools.count():
            assert (await client.take("steady", METRIC, 1, id=number, otherwise=False)).allowed
            takes.append(number)
            await asyncio.sleep(0.02)  # an application's pace


def watch(status: Path, used: list[int], is_over: threading.Event):
    while not is_over.wait(0.01):
        used.append(unreclaimable_bytes(status.read_text()))


@pytest.mark.parametrize("door", [Doors.over_http, Doors.over_websocket, Doors.over_binary_port])
async def test_every_request_at_and_beyond_its_bounds_leaves_the_server_to_others(host, door):
    ports = dict(zip(ROLE_PORTS, free_ports(len(ROLE_PORTS)), strict=True))
    published = {PORT: host.port} | {ROLE_PORTS[role]: port for role, port in ports.items()}
    # `serve` keeps its binary ports on the container's loopback.
    host.deploy(
        "dev",
        "--api-port",
        str(PORT),
        ports={inner: ("127.0.0.1", outer) for inner, outer in published.items()},
    )
    await host.wait_healthy()
    url, status = f"http://127.0.0.1:{host.port}", Path(f"/proc/{host.running_state()['Pid']}/status")
    doors = Doors(url, {role: f"127.0.0.1:{port}" for role, port in ports.items()})
    token, greedy, steady = await define(url)
    used, takes, wrong, is_over = [], [], {}, threading.Event()
    taking = asyncio.create_task(take_steadily(url, steady, takes))
    watching = asyncio.create_task(asyncio.to_thread(watch, status, used, is_over))
    try:
        for caller, key in ("token", token), ("ingest key", greedy):
            requests = (http_requests if door is Doors.over_http else calls)(is_token=key == token)
            ends, first, taken = Counter(), len(used), len(takes)
            for request in requests:
                found = await door(doors, key, request)
                ends.update(found)
                if "internal" in found or (request.is_beyond and ANSWERED in found):
                    wrong[request.name] = found
                assert not taking.done(), (request.name, taking.exception())
            print(f"{caller}: peak {max(used[first:]) // MIB} MiB, {len(takes) - taken} takes, {dict(ends)}")
            assert len(takes) > taken + 10
            assert ends[ANSWERED] > 10 * AT_ONCE
            assert ends.total() > 100 * AT_ONCE
    finally:
        is_over.set()
        await watching
        taking.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await taking
    assert not host.running_state()["OOMKilled"]
    assert wrong == {}
    assert max(used) < PEAK_BYTES_MAX
    assert b"Traceback" not in host.container.logs()
