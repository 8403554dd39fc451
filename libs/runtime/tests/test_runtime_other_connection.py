"""Connections of other protocols on a frame server's port: who gets them, and which bounds hold for them."""

import asyncio
import contextlib
import json
import random
from contextlib import asynccontextmanager

import pytest

from tallymark_framing import local_connections
from tallymark_framing.addresses import split_address
from tallymark_protocol.messages import FrameType, Hello, Welcome
from tallymark_protocol.wire.connection import Connection, Role
from tallymark_runtime.admission.connections import Admission, Limit
from tallymark_runtime.auth.access import Guard
from tallymark_runtime.network.peer import PeerClient
from tallymark_runtime.server import http_hint
from tallymark_runtime.server.endpoint import ServerLimits
from tallymark_runtime.server.frame_server import FrameServer, HandlerBase
from tallymark_runtime.server.other_protocols import OtherConnection

WAIT_S = 10.0  # only a defect takes this long
REQUEST = b"ECHO" + bytes(16)


class Echo(OtherConnection):
    """Answers each request of 20 bytes with the same bytes, once the test lets it."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.buffer = b""
        self.waiting = 0
        self.holding = False
        self.is_gone = False

    def on_bytes(self, data):
        self.buffer += data
        while len(self.buffer) >= len(REQUEST):
            assert self.buffer.startswith(b"ECHO")
            self.buffer = self.buffer[len(REQUEST) :]
            self.in_flight += 1
            self.waiting += 1
        self.count_buffered(len(self.buffer))
        if not self.holding:
            self.answer()

    def answer(self):
        while self.waiting:
            self.waiting -= 1
            self.write_answer(REQUEST)
            self.count_answered()

    def on_gone(self):
        self.is_gone = True


class Greeter(HandlerBase):
    """Answers native requests."""

    def on_frames(self, connection, frames):
        for frame in frames:
            connection.respond(frame.request_id, frame.type + 1, frame.body)


@asynccontextmanager
async def serving(admission=None, **limits):
    """Start a server that knows frames and echoes."""
    server = FrameServer(
        Greeter(),
        lambda: Welcome(1, "node-1", "ingest", 0),
        limits=ServerLimits(**limits),
        guard=Guard(admission=admission),
        others={b"ECHO": Echo, **dict.fromkeys(http_hint.FIRST_BYTES, http_hint.HttpGuide)},
    )
    await server.start()
    try:
        yield server
    finally:
        if not server.is_closing:
            await server.close(deadline_s=0.1)


@asynccontextmanager
async def connected(server):
    """Connect to a server; return the streams."""
    reader, writer = await asyncio.open_connection(*split_address(server.address))
    try:
        async with asyncio.timeout(WAIT_S):
            yield reader, writer
    finally:
        writer.transport.abort()


async def until(condition):
    async with asyncio.timeout(WAIT_S):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0)


async def the_echo(server):
    """Return the server's only connection, once it has changed hands."""
    await until(lambda: any(isinstance(connection, Echo) for connection in server.connections))
    (connection,) = server.connections
    return connection


@pytest.mark.parametrize("cut", [0, 1, 4, 15, 16, 19])
async def test_the_first_bytes_choose_the_protocol(cut):
    """The connection gets all bytes, however they come. Native clients are served beside it."""
    async with serving() as server:
        native = PeerClient(server.address, rng=random.Random(1))
        async with connected(server) as (reader, writer):
            writer.write(REQUEST[:cut])
            assert (await native.request(FrameType.INGEST, b"chunk")).body == b"chunk"
            if 0 < cut < 16:
                await until(lambda: server.admission.buffer_bytes == cut)
            writer.write(REQUEST[cut:] + REQUEST)
            assert await reader.readexactly(40) == REQUEST + REQUEST
            assert server.admission.buffer_bytes == 0
            assert len(server.connections) == 2
        await native.close()
        await until(lambda: not server.connections)


@pytest.mark.parametrize("method", ["GET", "POST"])
async def test_http_clients_are_told_where_the_api_is(method):
    """People mix up the ports. Bytes behind the client's first ones change nothing."""
    async with serving() as server, connected(server) as (reader, writer):
        writer.write(f"{method} /v1/metrics HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        head = await reader.readuntil(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 400 ")
        body = await reader.readexactly(int(head.split(b"Content-Length: ")[1].split(b"\r\n")[0]))
        assert "the HTTP API is at the api role's address" in json.loads(body)["detail"]
        writer.write(b"more")
        writer.write_eof()
        assert await reader.read() == b""


async def test_other_first_bytes_are_refused_as_before():
    """The client gets an error in a frame."""
    async with serving() as server, connected(server) as (reader, writer):
        writer.write(b"ECHA" + bytes(16))
        client = Connection(Role.CLIENT)
        client.initiate(Hello(1, 1, "x"))
        client.receive_data(await reader.read())
        assert client.refusal is not None


async def test_only_the_beginning_of_a_connection_chooses():
    """A native client that sends the first bytes of another protocol later breaks its own."""
    async with serving() as server, connected(server) as (reader, writer):
        client = Connection(Role.CLIENT)
        writer.write(client.initiate(Hello(1, 1, "x")))
        while not client.is_open:
            client.receive_data(await reader.read(1_000))
        writer.write(REQUEST)
        client.receive_data(await reader.read())
        assert client.refusal is not None


async def test_incomplete_requests_are_bounded():
    """All connections share the bound."""
    async with (
        serving(Admission(buffer_bytes=Limit(18, 0, 0, 0))) as server,
        connected(server) as (reader, writer),
    ):
        writer.write(REQUEST + REQUEST[:18])
        assert await reader.readexactly(20) == REQUEST
        assert server.admission.buffer_bytes == 18
        writer.write(REQUEST[18:19])
        with contextlib.suppress(ConnectionError):
            assert not await reader.read()
        await until(lambda: not server.connections)
        assert server.admission.buffer_bytes == 0


async def test_a_paused_server_reads_from_nobody():
    """This holds for connections that are there, and for new ones."""
    async with serving() as server, connected(server) as (reader, writer):
        writer.write(REQUEST)
        await reader.readexactly(20)
        server.pause()
        connection = await the_echo(server)
        writer.write(REQUEST)
        assert connection._held
        async with connected(server) as (late_reader, late_writer):
            late_writer.write(REQUEST)  # taken with the first bytes
            assert await late_reader.readexactly(20) == REQUEST
            assert all(one._held for one in server.connections)
        server.resume()
        assert await reader.readexactly(20) == REQUEST


async def test_answers_under_way_come_before_the_end():
    """The server waits for them, then closes."""
    async with serving(linger_s=0.01) as server, connected(server) as (reader, writer):
        writer.write(REQUEST)
        await reader.readexactly(20)
        connection = await the_echo(server)
        connection.holding = True
        writer.write(REQUEST)
        await until(lambda: connection.waiting)
        closing = asyncio.ensure_future(server.close(deadline_s=WAIT_S))
        await until(lambda: connection.is_leaving)
        assert not closing.done()
        connection.answer()
        assert await reader.read() == REQUEST
        await closing
        assert connection.is_gone


async def test_silent_connections_are_closed():
    """A client that listens for news may be silent for ever, but not within a request."""
    async with (
        serving(idle_timeout_s=5.0, frame_timeout_s=2.0) as server,
        connected(server) as (reader, writer),
    ):
        writer.write(REQUEST)
        await reader.readexactly(20)
        connection = await the_echo(server)
        since = connection.last_received
        connection.sweep(since + 4.0)
        assert connection.is_connected
        connection.is_listening = True
        connection.sweep(since + 1e6)
        assert connection.is_connected
        writer.write(b"ECHO")
        await until(lambda: server.admission.buffer_bytes == 4)
        connection.sweep(connection.last_received + 1.0)
        assert connection.is_connected
        connection.sweep(connection.last_received + 3.0)
        assert not await reader.read()


async def test_a_client_that_reads_nothing_is_cut():
    """The server keeps a bounded number of unread bytes."""
    bounds = {"write_buffer_high_bytes": 1_000, "write_buffer_max_bytes": 100_000}
    async with serving(**bounds) as server, connected(server) as (reader, writer):
        writer.write(REQUEST)
        await reader.readexactly(20)
        connection = await the_echo(server)
        connection.write_answer(bytes(50 * 1024 * 1024))
        await until(lambda: not server.connections)


async def test_a_connection_within_the_process_changes_hands():
    """It works as over a socket."""

    class Client(asyncio.Protocol):
        received = b""

        def data_received(self, data):
            self.received += data

        def connection_made(self, transport):
            transport.write(REQUEST)

    loop = asyncio.get_running_loop()
    with local_connections.reachable_locally(loop):
        async with serving() as server:
            client = Client()
            assert local_connections.connect(loop, server.address, client)
            await until(lambda: client.received == REQUEST)
