"""One caller takes all that it can of one resource after another, and other callers are served as ever.

The server has 1 GiB of memory and 4,096 open files.
"""

import asyncio
import contextlib
import hmac
import json
import os
import resource
import sys
import time
from pathlib import Path

import pytest
from capped_server import ADMIN, MEMORY_MAX, Capped
from greedy_caller import ACCOUNT, greeds, head, whole
from ready_made import ReadyMade
from reference_clock import met_full_accept_queue
from tests.plugins.tiers import rest_for_release

from tallymark import AsyncClient, Client, Draw, Feature, MetricSchema
from tallymark_framing.addresses import split_address
from tallymark_node.stand_in.account import StripeAccount
from tallymark_node.stand_in.server import KEY, WEBHOOK_SECRET, StandIn

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_800)]

SECONDS_MAX = 0.5  # for each request of another caller, by `ReferenceClock`
GREED_SECONDS = 2.0  # once the greedy caller has opened all its connections
PAUSE_SECONDS = 0.02  # between two rounds of the other callers' requests
EVENT = b'{"account": "modest", "metric": "calls"}'


@contextlib.asynccontextmanager
async def serving(folder):
    """Start a server that requires keys and follows Stripe; yield it, and the credentials by name."""
    stripe = StandIn(StripeAccount(lambda: time.time_ns() // 10**9))
    await stripe.start()
    settings = {
        "TALLYMARK_STRIPE_KEY": KEY,
        "TALLYMARK_STRIPE_WEBHOOK_SECRET": WEBHOOK_SECRET,
        "TALLYMARK_STRIPE_URL": stripe.url,
        "TALLYMARK_TELEMETRY": "127.0.0.1:0",
        "TALLYMARK_MEMORY_BYTES": str(
            MEMORY_MAX // 2
        ),  # as the server chooses it in a container of that size
        "TALLYMARK_GRPC": "127.0.0.1:0",
    }
    server = await asyncio.to_thread(Capped, folder, settings)
    try:
        yield server, await asyncio.to_thread(define, server)
    finally:
        await asyncio.to_thread(server.close)
        await stripe.close()


def define(server):
    with Client(server.address, key=ADMIN) as client:
        client.metrics.create(MetricSchema(code="calls"))
        client.features.create(Feature("api", draws=[Draw("calls")]))
        client.grant("modest", "api", 10**12, id="plenty")
        keys = {
            name: client.keys.create(name, ["ingest", "read", "credit"]).secret
            for name in ("a key", "modest")
        }
        client.keys.require(True)
    with Client(server.address, key=keys["modest"]) as client:  # the token's issuer must not suffer for it
        return keys | {"a token": client.keys.token(ACCOUNT, sets_caps=True), "no key": ""}


def webhook():
    body = json.dumps(
        {"type": "customer.subscription.updated", "data": {"object": {"customer": "cus_1"}}}
    ).encode()
    now_s = time.time_ns() // 10**9
    signature = hmac.new(WEBHOOK_SECRET.encode(), b"%d.%s" % (now_s, body), "sha256").hexdigest()
    return whole("POST /v1/stripe/webhook", "", body, f"Stripe-Signature: t={now_s},v1={signature}")


async def send(address, request):
    """Send a request over a new connection; return whether it was let in at once, and has succeeded."""
    reader, writer = await asyncio.open_connection(*split_address(address))
    try:
        if met_full_accept_queue(writer.get_extra_info("socket")):
            return False
        writer.write(request)
        return (await reader.readline()).startswith(b"HTTP/1.1 20")
    finally:
        writer.close()


async def go_on(requests, clock, is_over):
    """Make the requests again and again; return by name how long the slowest took, or infinity if one has
    failed.
    """
    slowest = dict.fromkeys(requests, 0.0)
    while not is_over.done():
        for name, request in requests.items():
            elapsed, is_served = clock.start(), False
            with contextlib.suppress(OSError):
                is_served = await asyncio.wait_for(request(), 20)
            slowest[name] = max(slowest[name], elapsed() if is_served else float("inf"))
        # By the wall clock, these requests would take much of a slow server's time.
        paused = clock.start()
        await asyncio.sleep(PAUSE_SECONDS)
        while paused() < PAUSE_SECONDS / 2 and not is_over.done():  # noqa: ASYNC110 - the clock has no timers
            await asyncio.sleep(PAUSE_SECONDS)
    return slowest


async def beside(greed, credential, server, requests):
    """Return how long other callers' requests take while a greedy caller runs, and while its connections
    end.
    """
    program = str(Path(__file__).with_name("greedy_caller.py"))
    addresses = json.dumps(server.addresses | {"api": server.api})
    command = [sys.executable, program, greed, credential, addresses, str(server.pid), str(server.folder)]
    greedy = await asyncio.to_thread(ReadyMade, command, env=dict(os.environ), stdout=None, stderr=2)

    async def run():
        try:
            assert await asyncio.to_thread(greedy.stdout.readline) == "begun\n"
            await asyncio.sleep(GREED_SECONDS)
            assert greedy.poll() is None
        finally:
            greedy.kill()
            await asyncio.to_thread(greedy.wait)
            greedy.stdout.close()
        await asyncio.sleep(0.5)

    running = asyncio.create_task(run())
    return (await asyncio.gather(go_on(requests, server.clock, running), running))[0]


@pytest.mark.parametrize("caller", rest_for_release(["a key", "no key", "a token"], 1))
async def test_others_are_served_whatever_one_caller_takes(tmp_path, caller):
    async with (
        serving(tmp_path) as (server, keys),
        AsyncClient(server.address, key=keys["modest"]) as client,
        AsyncClient(f"http://{server.api}", key=keys["modest"]) as by_url,
    ):
        requests = {
            "event": lambda: send(server.api, whole("POST /v1/events", keys["modest"], EVENT)),
            "take": lambda: send(server.api, whole("POST /v1/take", keys["modest"], EVENT)),
            "SDK take": lambda: client.take("modest", "calls"),
            "take by URL": lambda: by_url.take("modest", "calls"),
            "total": lambda: client.entitlement("modest", "api"),
            "webhook": lambda: send(server.api, webhook()),
            "probe": lambda: send(server.addresses["telemetry"], head("GET /healthz", "")),
        }
        for request in requests.values():
            assert await request()
        too_slow = {}
        for greed in greeds(""):
            if greed.startswith(("gRPC", "telemetry")) and caller != "a key":
                continue  # these greeds send no credential, so they are the same for each caller
            slowest = await beside(greed, keys[caller], server, requests)
            name = max(slowest, key=slowest.get)
            print(f"{caller}, {greed}: {name} {slowest[name]:.3f} s, peak {server.peak / 2**20:.0f} MiB")
            assert server.is_alive
            if slowest[name] >= SECONDS_MAX:
                too_slow[greed] = slowest
    assert too_slow == {}
    assert server.peak < MEMORY_MAX
    assert "Traceback" not in (tmp_path / "log").read_text()


async def test_an_application_with_a_thousand_connections_is_served(tmp_path):
    """It opens them all before it shows its key. Strangers have all the connections that they can get."""
    async with serving(tmp_path) as (server, keys):
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
        connections = [await asyncio.open_connection(*split_address(server.api)) for _ in range(4_000)]

        async def send_events(reader, writer):
            for _ in range(3):
                writer.write(whole("POST /v1/events", keys["modest"], EVENT))
                assert (await reader.readuntil(b"}\n")).startswith(b"HTTP/1.1 200 ")

        try:
            await asyncio.gather(*(send_events(*connection) for connection in connections[-1_000:]))
        finally:
            for _, writer in connections:
                writer.close()
        async with AsyncClient(server.address, key=keys["modest"]) as client:
            assert (await client.entitlement("modest", "api")).used == 3_000
