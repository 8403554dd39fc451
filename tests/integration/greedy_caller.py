"""A program that takes as much of one of a test server's resources as it can, until it is killed.

Usage: greedy_caller.py GREED CREDENTIAL ADDRESSES PID FOLDER, where ADDRESSES is JSON, and the last
two are the server's. It prints a line once it has begun.
"""

import asyncio
import contextlib
import gzip
import heapq
import itertools
import json
import resource
import struct
import sys
import time
import zlib
from pathlib import Path
from typing import NamedTuple

import h2.connection
import uvloop
from reference_clock import ReferenceClock
from websockets.frames import Frame, Opcode

from tallymark_framing.addresses import split_address
from tallymark_protocol.chunks.events import prepare_columns, seal
from tallymark_protocol.messages import (
    PROTOCOL_VERSION,
    AlertsFetch,
    FrameType,
    Hello,
    MetricList,
    QueryRealtime,
)
from tallymark_protocol.wire.codec import encode
from tallymark_protocol.wire.frames import HEADER

ACCOUNT = 7  # of the caller's token
MANY = 5_000  # connections: more than the server may have files
CONNECTIONS_PER_SECOND = 1_000  # by `_Timers`
SKIP_SECONDS = 0.1
_ids = itertools.count(1)


class Greed(NamedTuple):
    """What each connection sends at first, and what it then sends for ever.

    A closed connection is opened again.
    """

    port: str
    connections: int
    first: bytes = b""
    more: object = None  # a function that returns bytes
    reads: bool = True
    upgrade: bytes = b""  # the handshake of a WebSocket, which precedes `first`


def head(line, credential, *headers):
    lines = [f"{line} HTTP/1.1", "Host: localhost", *headers]
    return "\r\n".join(
        [*lines, *([f"Authorization: Bearer {credential}"] if credential else []), "", ""]
    ).encode()


def whole(line, credential, body, *headers):
    return head(line, credential, f"Content-Length: {len(body)}", *headers) + body


def frame(kind, body, missing=0):
    return (
        HEADER.pack(len(body) + missing, kind, 0, 0, 0 if kind == FrameType.HELLO else next(_ids), 0) + body
    )


def messages(data, opcode=Opcode.BINARY):
    """Return bytes as a client's WebSocket messages of the largest size."""
    pieces = (data[start : start + 2**20] for start in range(0, len(data), 2**20))
    return b"".join(Frame(opcode, piece).serialize(mask=True) for piece in pieces)


def calls(call, count):
    frames = b"".join(frame(FrameType.CALL, encode(call)) for _ in range(count))
    return lambda: frames


def chunks(accounts):
    """Return a function that makes a frame with a new event for each account."""
    body, producer = prepare_columns("calls", accounts).bodies[0], itertools.count(time.time_ns())
    return lambda: frame(
        FrameType.INGEST, seal(body, producer_id=next(producer), sequence=1, first_sent_ns=time.time_ns())
    )


def grpc(method, streams, message):
    connection = h2.connection.H2Connection()
    connection.initiate_connection()
    headers = [(":method", "POST"), (":scheme", "http"), (":authority", "localhost")]
    headers += [
        (":path", f"/grpc.health.v1.Health/{method}"),
        ("te", "trailers"),
        ("content-type", "application/grpc"),
    ]
    for stream in range(1, 2 * streams, 2):
        connection.send_headers(stream, headers)
        connection.send_data(stream, message, end_stream=method == "Watch")
    return connection.data_to_send()


def greeds(credential):
    """Return functions that make the greeds, by name."""
    hello = frame(FrameType.HELLO, encode(Hello(1, PROTOCOL_VERSION, credential=credential)))
    usage = head(f"GET /v1/usage?account={ACCOUNT}&metric=calls&by=hour&period=month", credential)
    is_key = credential.startswith("tm_")
    # The route with the largest body that the caller may send.
    upload = "POST /v1/events" if is_key else "PUT /v1/caps" if credential else "POST /v1/stripe/webhook"
    size = 2**24 if is_key else 2**20 if credential else 2**18
    one = b'{"account": 7, "metric": "calls"}'
    rows = b"customer,at,calls\n" + b"7,2026-01-01,5\n" * 100_000
    large_head = b"GET / HTTP/1.1\r\n" + ("X: 😀" + "a" * 8_000 + "\r\n").encode() * 7
    gzipped = "Content-Encoding: gzip"
    data = b"\x00\x40\x00\x00\x00\x00\x00\x00\x01" + bytes(2**14)  # a DATA frame of stream 1
    everybody = AlertsFetch(account_ids=list(range(1_000)), since={}, wait_ms=30_000)

    def forever(piece):
        return lambda: piece

    def over_websocket(connections, more=None, *, role="gateway", reads=True, rest=b""):
        headers = "Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13"
        upgrade = head(f"GET /v1/socket/{role}", credential, *headers, f"Sec-WebSocket-Key: {'A' * 22}==")
        return Greed("api", connections, messages(hello) + rest, more, reads, upgrade)

    def in_messages(more):
        return lambda: messages(more())

    def plain_requests():
        """Return requests that go into batches, some with heads that never repeat."""
        account, header = f"Tallymark-Account: {ACCOUNT}", f"X-Unlisted: {time.monotonic_ns()}"
        return 20 * (
            whole("POST /v1/take", credential, one)
            + whole("POST /v1/events", credential, one, header)
            + head(f"GET /v1/entitlements?account={ACCOUNT}&feature=api", credential)
            + head(f"GET /v1/usage?account={ACCOUNT}&metric=calls", credential)
            + head("GET /v1/gate/calls", credential, account)
        )

    def batch():
        return gzip.compress(json.dumps([{"account": ACCOUNT, "metric": "calls"}] * 20_000).encode())

    def bomb():
        packer = zlib.compressobj(wbits=31)
        return packer.compress(bytes(size)) + packer.flush(zlib.Z_SYNC_FLUSH)

    return {
        "HTTP connections": lambda: Greed(
            "api", MANY, head("GET /v1/rights", credential) if credential else b""
        ),
        "HTTP heads": lambda: Greed("api", MANY, head("GET /v1/rights", credential) + large_head),
        "HTTP bodies": lambda: Greed("api", 600, whole(upload, credential, bytes(size))[:-1]),
        "HTTP compressed bodies": lambda: Greed(
            "api", 1_000, whole(upload, credential, bomb() + b" ", gzipped)[:-1]
        ),
        "HTTP chunks": lambda: Greed(
            "api",
            300,
            head(upload, credential, "Transfer-Encoding: chunked"),
            forever(b"1\r\n \r\n" * 40_000),
        ),
        "HTTP reads": lambda: Greed("api", 1_500, b"", forever(usage * 100)),
        "HTTP events": lambda: Greed(
            "api", 1_500, b"", forever(whole("POST /v1/events", credential, one) * 100)
        ),
        "HTTP plain requests": lambda: Greed("api", 1_500, b"", plain_requests),
        "HTTP batches": lambda: Greed(
            "api", 200, b"", forever(whole("POST /v1/events", credential, batch(), gzipped))
        ),
        "HTTP unread responses": lambda: Greed(
            "api", 2_000, head("GET /openapi.json", credential) * 50, reads=False
        ),
        "uploads": lambda: Greed(
            "api", 100, b"", forever(whole("POST /v1/files?metric=calls&value=calls", credential, rows))
        ),
        "SDK connections": lambda: Greed("gateway", MANY, hello),
        "SDK frames": lambda: Greed(
            "gateway", 300, hello, forever(frame(FrameType.CALL, bytes(2**22 - 1), 1))
        ),
        "SDK pings": lambda: Greed("gateway", 300, hello, forever(frame(FrameType.PING, b"") * 16_000)),
        "SDK calls": lambda: Greed("gateway", 300, hello, calls(MetricList(), 256)),
        "SDK queries": lambda: Greed("query", 300, hello, calls(QueryRealtime(ACCOUNT, "calls"), 256)),
        "SDK unread responses": lambda: Greed("gateway", 1_000, hello, calls(MetricList(), 256), reads=False),
        "SDK events": lambda: Greed("gateway", 100, hello, chunks([ACCOUNT])),
        "SDK batches": lambda: Greed("gateway", 100, hello, chunks([ACCOUNT] * 100_000)),
        "SDK batches of many accounts": lambda: Greed("gateway", 100, hello, chunks([*range(100_000)])),
        "subscribers": lambda: Greed("alerts", 100, hello, calls(everybody, 100)),
        "WebSocket connections": lambda: over_websocket(MANY),
        "WebSocket messages": lambda: over_websocket(1_500, rest=messages(bytes(2**20))[:-1]),
        "WebSocket pings": lambda: over_websocket(300, forever(messages(b"?", Opcode.PING) * 16_000)),
        "WebSocket calls": lambda: over_websocket(4, in_messages(calls(MetricList(), 20_000))),
        "WebSocket unread responses": lambda: over_websocket(
            1_000, in_messages(calls(MetricList(), 256)), reads=False
        ),
        "WebSocket batches": lambda: over_websocket(100, in_messages(chunks([ACCOUNT] * 100_000))),
        "WebSocket subscribers": lambda: over_websocket(
            100, in_messages(calls(everybody, 100)), role="alerts"
        ),
        "the store's port": lambda: Greed("store", MANY, hello),
        "gRPC connections": lambda: Greed("grpc", MANY),
        "gRPC watchers": lambda: Greed("grpc", 300, grpc("Watch", 100, bytes(5))),
        "gRPC messages": lambda: Greed(
            "grpc", 300, grpc("Check", 1, struct.pack(">?I", 0, 2**31)), forever(data * 16)
        ),
        "telemetry connections": lambda: Greed("telemetry", MANY),
        "telemetry scrapes": lambda: Greed("telemetry", 500, head("GET /metrics", "")),
    }


class _Timers:
    """Timers that go by a `ReferenceClock`, so that a slower server gets its connections more slowly.

    Whenever the server has nothing to do, they catch up with the wall clock by `SKIP_SECONDS`.
    """

    def __init__(self, pid, folder):
        self._clock, self._waits_in = ReferenceClock(pid, folder), Path(f"/proc/{pid}/wchan")
        self._now, self._due = 0.0, []

    async def sleep(self, seconds):
        event = asyncio.Event()
        heapq.heappush(self._due, (self._now + seconds, id(event), event))
        await event.wait()

    async def run(self):
        elapsed, began, skipped = self._clock.start(), time.perf_counter(), 0.0
        while True:
            await asyncio.sleep(0.01)
            seconds = elapsed()
            if b"poll" in self._waits_in.read_bytes():
                skipped += SKIP_SECONDS
            self._now = min(time.perf_counter() - began, seconds + skipped)
            skipped = self._now - seconds
            while self._due and self._due[0][0] <= self._now:
                heapq.heappop(self._due)[-1].set()


async def _discard(reader):
    while await reader.read(2**20):
        pass


async def _send(greed, writer):
    while greed.more is not None:
        writer.write(greed.more())
        await writer.drain()
        await asyncio.sleep(0)


async def _keep(greed, address, begun, number, timers):
    await timers.sleep(number / CONNECTIONS_PER_SECOND)
    while True:
        with contextlib.suppress(OSError, ExceptionGroup):
            reader, writer = await asyncio.open_connection(
                *split_address(address), limit=2**20 if greed.reads else 1
            )
            try:
                if greed.upgrade:
                    writer.write(greed.upgrade)
                    await reader.read(2**16)
                writer.write(greed.first)
                begun.set()
                if greed.upgrade or greed.port in {"gateway", "query", "alerts", "store"}:
                    await reader.read(1)  # nothing may follow a HELLO before its answer
                async with asyncio.TaskGroup() as group:
                    sending = group.create_task(_send(greed, writer))
                    await (_discard(reader) if greed.reads else writer.wait_closed())
                    sending.cancel()
            finally:
                writer.transport.abort()
        begun.set()
        await timers.sleep(greed.connections / CONNECTIONS_PER_SECOND)


async def _main(name, credential, addresses, pid, folder):
    greed = greeds(credential)[name]()
    address = json.loads(addresses)[greed.port]
    begun = [asyncio.Event() for _ in range(greed.connections)]
    timers = _Timers(int(pid), Path(folder))
    keeping = [_keep(greed, address, event, number, timers) for number, event in enumerate(begun)]
    tasks = [asyncio.create_task(work) for work in (*keeping, timers.run())]
    for event in begun:
        await event.wait()
    print("begun", flush=True)
    await asyncio.gather(*tasks)


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    uvloop.run(_main(*sys.argv[1:]))
