"""What a server makes of health checks, proxies and strangers, and what it refuses before a body has
arrived.
"""

import asyncio
import contextlib
import http.client
import random
import socket

import numpy as np
import pytest

from tallymark import AsyncClient, Client, Event, MetricSchema
from tallymark_api import limits
from tallymark_api.routes.metering import events as events_route
from tallymark_api.server.executor import Executor
from tallymark_api.uploads.worker_pool import FileReaders
from tallymark_framing.addresses import split_address
from tallymark_framing.identity import Identity, introduce
from tallymark_ingest.ingestion.gateway import Gateway
from tallymark_ingest.ingestion.split import sizes_of
from tallymark_protocol.errors import BackpressureError, ErrorCode, WireError
from tallymark_protocol.messages import PROTOCOL_VERSION, AlertsBatch, AlertsFetch, FrameType, Hello
from tallymark_protocol.wire.codec import decode, encode
from tallymark_protocol.wire.connection import Connection, Role
from tallymark_runtime.admission.callers import CallerId, CallerKind
from tallymark_runtime.network.peer import PeerClient

ADMIN = "an administrator's key for tests"
SETTINGS = {"admin_key": ADMIN, "api_hosts": "usage.example.com"}
SECONDS = 30


@pytest.fixture(scope="module")
def keys(server):
    """Require keys, and return credentials by name."""
    with Client(server, key=ADMIN) as client:
        client.metrics.create(MetricSchema(code="calls"))
        found = {name: client.keys.create(name, [name]).secret for name in ("ingest", "read")}
        found["token"] = client.keys.token("acme")
        client.keys.require(True)
    return found | {"none": ""}


def answer(node, request, *, half_closes=False):
    """Send bytes; return the status, the headers and the body of the response."""
    with socket.create_connection(split_address(node.api_address), SECONDS) as connection:
        connection.sendall(request.encode())
        if half_closes:
            connection.shutdown(socket.SHUT_WR)
        with contextlib.closing(http.client.HTTPResponse(connection, method=request.split()[0])) as response:
            response.begin()
            return response.status, response.headers, response.read()


def head(line, key="", *headers):
    lines = [line, *headers, *([f"Authorization: Bearer {key}"] if key else [])]
    return "\r\n".join([*lines, "", ""])


@pytest.mark.parametrize(
    "line", ["OPTIONS / HTTP/1.0", "OPTIONS * HTTP/1.0", "GET / HTTP/1.0", "HEAD / HTTP/1.0"]
)
def test_a_health_check_needs_neither_host_nor_key(node, keys, line):
    assert answer(node, head(line))[0] == 200


@pytest.mark.parametrize("long_bytes", [limits.LONG_BYTES, 16])
def test_head_is_get_without_a_body(node, keys, monkeypatch, long_bytes):
    monkeypatch.setattr(limits, "LONG_BYTES", long_bytes)
    request = head("%s /v1/metrics HTTP/1.1", keys["read"], "Host: localhost", "Connection: close")
    _, _, body = answer(node, request % "GET")
    with socket.create_connection(split_address(node.api_address), SECONDS) as connection:
        connection.sendall((request % "HEAD").encode())
        with connection.makefile("rb") as stream:
            response = stream.read()
    assert response.startswith(b"HTTP/1.1 200 ")
    assert response.endswith(b"\r\n\r\n")
    assert b"Content-Length: %d\r\n" % len(body) in response
    assert answer(node, head("HEAD /v1/metrics HTTP/1.0"))[0] == 401
    assert answer(node, head("HEAD /v1/take HTTP/1.0", keys["ingest"]))[0] == 405


@pytest.mark.parametrize(
    ("target", "headers", "status"),
    [
        ("http://other.invalid/v1/metrics", ["Host: localhost"], 403),
        ("http://localhost/v1/metrics", ["Host: other.invalid"], 200),
        ("/v1/metrics", ["Host: other.invalid", "X-Forwarded-Host: localhost"], 403),
        # A proxy that replaces `Host`:
        (
            "/v1/metrics",
            ["Host: 10.0.0.1", "Origin: https://usage.example.com", "Sec-Fetch-Site: same-origin"],
            200,
        ),
        (
            "/v1/metrics",
            ["Host: 10.0.0.1", "Origin: https://other.invalid", "Sec-Fetch-Site: same-origin"],
            403,
        ),
        (
            "/v1/metrics",
            ["Host: 10.0.0.1", "Origin: http://localhost:3000", "Sec-Fetch-Site: same-site"],
            403,
        ),
        (
            "/v1/metrics",
            ["Host: 10.0.0.1", "Origin: http://localhost:3000", "X-Forwarded-Host: localhost:3000"],
            403,
        ),
    ],
)
def test_host_and_origin_must_be_the_servers(node, keys, target, headers, status):
    assert answer(node, head(f"GET {target} HTTP/1.1", keys["read"], *headers))[0] == status


def test_a_client_that_has_shut_down_its_sending_side_gets_its_answer(node, keys):
    event = '{"account": "half", "metric": "calls"}'
    request = head("POST /v1/events HTTP/1.0", keys["ingest"], f"Content-Length: {len(event)}") + event
    assert answer(node, request, half_closes=True)[0] == 200
    request = head("GET /v1/usage?account=half&metric=calls HTTP/1.0", keys["read"])
    assert b'"total":"1"' in answer(node, request, half_closes=True)[2]


@pytest.mark.parametrize(
    ("caller", "route", "status"),
    [
        ("token", "PUT /v1/caps", 403),
        ("token", "POST /v1/caps/remove", 403),
        ("read", "PUT /v1/caps", 403),
        ("read", "POST /v1/events", 403),
        ("none", "POST /v1/events", 401),
    ],
)
def test_a_right_is_checked_before_the_body_is_read(node, keys, caller, route, status):
    assert answer(node, head(f"{route} HTTP/1.0", keys[caller], "Content-Length: 1000"))[0] == status


@pytest.mark.parametrize("caller", ["none", "token", "read"])
def test_a_forbidden_frame_is_refused_before_it_has_arrived_and_its_connection_goes_on(server, keys, caller):
    client = Connection(Role.CLIENT)
    with socket.create_connection(split_address(server), SECONDS) as connection:

        def exchange(data):
            connection.sendall(data)
            while not (frames := client.receive_data(connection.recv(2**16))):
                pass
            return frames[0]

        exchange(client.send(FrameType.HELLO, encode(Hello(1, PROTOCOL_VERSION, credential=keys[caller]))))
        large = client.send(FrameType.INGEST, bytes(1_000_000), request_id=5)
        refusal = exchange(large[:100_000])
        assert (refusal.request_id, decode(WireError, refusal.body).code) == (5, ErrorCode.NOT_ALLOWED)
        assert exchange(large[100_000:] + client.send(FrameType.PING)).type == FrameType.PONG


@pytest.mark.ci
async def test_a_key_with_more_in_flight_than_its_quota_is_slowed_and_loses_nothing(server, keys):
    """The gateway stops reading from the key, and goes on."""
    events = [Event("bulk", "calls", properties={"pad": f"{number:01000}"}) for number in range(6_000)]
    async with AsyncClient(server, key=keys["ingest"], timeout=120) as client:
        receipts = await asyncio.gather(*(client.ingest(events) for _ in range(8)))
    assert [receipt.n_stored for receipt in receipts] == [6_000] * 8


async def test_few_large_bodies_of_one_key_are_decoded_at_once(node, keys, monkeypatch):
    at_work, most, read = [], [], events_route._read

    async def counted(*arguments, **more):
        at_work.append(asyncio.current_task())
        most.append(sum(not task.done() for task in at_work))
        return await read(*arguments, **more)

    monkeypatch.setattr(events_route, "_read", counted)
    monkeypatch.setattr(limits, "LARGE_BODY_BYTES", 10)
    event = '{"account": "large", "metric": "calls"}'
    request = head("POST /v1/events HTTP/1.0", keys["ingest"], f"Content-Length: {len(event)}") + event
    connections = [await asyncio.open_connection(*split_address(node.api_address)) for _ in range(40)]
    for _, writer in connections:
        writer.write(request.encode())
    for reader, writer in connections:
        assert (await reader.read()).startswith(b"HTTP/1.1 200 ")
        writer.close()
    assert max(most) <= limits.LARGE_BODIES_AT_ONCE // 2


def test_a_key_that_is_revoked_while_its_large_body_waits_stores_nothing(node, keys, monkeypatch):
    wait = Executor._wait_for_slot

    async def revoke_meanwhile(executor, caller):
        catalog = executor._guard.access.catalog
        monkeypatch.delitem(catalog.by_digest, caller.subject)
        await wait(executor, caller)

    monkeypatch.setattr(Executor, "_wait_for_slot", revoke_meanwhile)
    monkeypatch.setattr(limits, "LARGE_BODY_BYTES", 10)
    event = '{"account": "revoked", "metric": "calls"}'
    request = head("POST /v1/events HTTP/1.0", keys["ingest"], f"Content-Length: {len(event)}") + event
    assert answer(node, request)[0] == 401


async def peer(address, key):
    introduce(asyncio.get_running_loop(), Identity(key))
    client = PeerClient(address, rng=random.Random(1))
    await client.connect()
    return client


async def test_one_keys_subscribers_leave_room_for_anothers(node, keys):
    call = AlertsFetch(account_ids=list(range(1_000)), since={}, wait_ms=SECONDS * 1_000)
    greedy, modest = [await peer(node.alerts_address, key) for key in (keys["read"], ADMIN)]
    waiting = [asyncio.create_task(greedy.call(call, AlertsBatch, timeout_s=SECONDS)) for _ in range(376)]
    ended = asyncio.Queue()  # the server may take the calls up in another order
    for task in waiting:
        task.add_done_callback(ended.put_nowait)
    with pytest.raises(BackpressureError, match="this caller has too many subscribers"):
        await (await ended.get())
    await modest.call(AlertsFetch(account_ids=call.account_ids, since={}), AlertsBatch)
    assert sum(task.done() for task in waiting) == 1
    for client in (greedy, modest):
        await client.close()
    await asyncio.gather(*waiting, return_exceptions=True)


async def test_a_key_has_one_file_read_at_a_time_and_cant_fill_the_queue(monkeypatch):
    def process(*_):
        talk, theirs = socket.socketpair()
        theirs.close()
        return contextlib.nullcontext(talk)

    monkeypatch.setattr(FileReaders, "_process", process)
    readers, reading, done = FileReaders(), asyncio.Queue(), asyncio.Event()

    async def read(name):
        async with readers.reader(b"", CallerId(CallerKind.KEY, name)):
            reading.put_nowait(name)
            await done.wait()

    tasks = [asyncio.create_task(read(name)) for name in [b"greedy"] * limits.FILES_WAITING_MAX + [b"modest"]]
    assert {await reading.get(), await reading.get()} == {b"greedy", b"modest"}
    done.set()
    results = await asyncio.gather(*tasks, return_exceptions=True)
    assert results.count(None) == 1 + limits.FILES_WAITING_MAX * 3 // 4 + 1


def test_a_keys_large_chunks_wait_for_their_turn_and_none_is_refused(server, keys, monkeypatch):
    """All chunks fit into one read."""
    ingest, sent, open_events = Gateway.ingest, [], []

    def counting(gateway, connection, request_id, body, *args, **options):
        ingest(gateway, connection, request_id, body, *args, **options)
        if options.get("caller") is not None:
            sent.append(sizes_of(body)[0])
            open_events.append(sum(request.events for request in gateway._open))

    monkeypatch.setattr(Gateway, "ingest", counting)
    with Client(server, key=keys["ingest"]) as client:
        client.ingest_columns("calls", account_ids=np.full(1_000_000, 77))
    assert sum(sent) == 1_000_000
    assert max(open_events) <= 200_000
