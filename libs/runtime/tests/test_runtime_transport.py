"""Frame server and peer client over real loopback sockets."""

import asyncio
import random
from contextlib import asynccontextmanager

import pytest

from tallymark_framing.addresses import join_address, split_address
from tallymark_protocol import limits
from tallymark_protocol.errors import (
    BackpressureError,
    ErrorCode,
    InvalidRequestError,
    LocalProtocolError,
    NotFoundError,
    RemoteProtocolError,
    ServerError,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.messages import (
    CoordinatorCall,
    CoordinatorResult,
    FrameType,
    GetTopology,
    Hello,
    StatusResult,
    StoreStatus,
    Topology,
    Welcome,
)
from tallymark_protocol.wire.codec import decode_error, encode
from tallymark_protocol.wire.connection import Connection, Role, State
from tallymark_runtime.admission.connections import Admission, Limit
from tallymark_runtime.auth.access import Guard
from tallymark_runtime.network.peer import PeerClient, PeerOptions
from tallymark_runtime.server.endpoint import ServerLimits
from tallymark_runtime.server.frame_server import FrameServer, HandlerBase

WAIT_S = 10.0  # only a defect takes this long


async def until(condition):
    """Let the event loop run until a condition is true that sets no event."""
    async with asyncio.timeout(WAIT_S):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0)


class Recorder(HandlerBase):
    """A handler that records all frames. It answers INGEST at once, unless `holding` is set."""

    def __init__(self):
        self.reads = []  # ids of the requests in each read
        self.waiting = []  # (connection, frame) without an answer
        self.holding = False
        self.gone = []
        self.arrived = asyncio.Event()
        self.cancelled = 0
        self.go_on = asyncio.Event()

    def on_frames(self, connection, frames):
        self.reads.append([frame.request_id for frame in frames])
        for frame in frames:
            if self.holding:
                self.waiting.append((connection, frame))
            else:
                connection.respond(frame.request_id, frame.type + 1, frame.body)
        self.arrived.set()

    async def on_call(self, connection, call):
        if isinstance(call, StoreStatus):
            return StatusResult("node", [], 1, False)
        if isinstance(call, CoordinatorCall):
            match call.operation:
                case "wait":
                    self.arrived.set()
                    try:
                        await self.go_on.wait()
                    except asyncio.CancelledError:
                        self.cancelled += 1
                        raise
                    return CoordinatorResult(b"done")
                case "large":
                    return CoordinatorResult(bytes(limits.FRAME_BYTES_MAX + 1))
                case "missing":
                    raise NotFoundError("nothing there", details={"name": "x"})
                case "defect":
                    raise KeyError("secret")
        return await super().on_call(connection, call)

    def on_disconnect(self, connection):
        self.gone.append(connection.id)
        self.arrived.set()

    async def wait(self, condition):
        async with asyncio.timeout(WAIT_S):
            while not condition():
                self.arrived.clear()
                await self.arrived.wait()


def welcome():
    return Welcome(0, "node-1", "ingest", 123, ["a"], Topology(4, ["x:1"]), 100_000, 1 << 24)


@asynccontextmanager
async def serving(*, limits=None, options=None, admission=None):
    """Start a server with a recorder, and a client."""
    recorder = Recorder()
    server = FrameServer(recorder, welcome, limits=limits or ServerLimits(), guard=Guard(admission=admission))
    address = await server.start()
    client = PeerClient(address, rng=random.Random(1), options=options or PeerOptions())
    try:
        yield server, recorder, client
    finally:
        recorder.go_on.set()
        await client.close()
        await server.close(deadline_s=2)


class RawClient(asyncio.Protocol):
    """A socket that sends whatever a test wants."""

    def __init__(self):
        self.connection = Connection(Role.CLIENT)
        self.frames = []
        self.changed = asyncio.Event()
        self.is_lost = False

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.frames += self.connection.receive_data(data)
        self.changed.set()

    def connection_lost(self, exc):
        self.is_lost = True
        self.changed.set()

    async def wait(self, condition):
        async with asyncio.timeout(WAIT_S):
            while not condition():
                self.changed.clear()
                await self.changed.wait()


@asynccontextmanager
async def raw_client(address, *, greet=True):
    host, port = split_address(address)
    transport, client = await asyncio.get_running_loop().create_connection(RawClient, host, port)
    try:
        if greet:
            transport.write(client.connection.initiate(Hello(1, 1, "raw")))
            await client.wait(lambda: client.connection.is_open)
        yield client
    finally:
        transport.abort()
        await client.wait(lambda: client.is_lost)


# ---------------------------------------------------------------- requests


async def test_requests_get_their_answers():
    """The client makes the connection and the handshake by itself."""
    async with serving() as (_, _, client):
        assert not client.is_connected
        frame = await client.request(FrameType.INGEST, b"chunk")
        assert (frame.type, frame.body) == (FrameType.RECEIPT, b"chunk")
        frame = await client.request(FrameType.APPEND, b"pay", bytearray(b"lo"), memoryview(b"ad"))
        assert (frame.type, frame.body) == (FrameType.APPENDED, b"payload")
        assert await client.call(StoreStatus(), StatusResult) == StatusResult("node", [], 1, False)
        assert client.is_connected
        assert client.welcome.node_id == "node-1"
        assert client.welcome.topology.partition_count == 4
        assert client.in_flight_bytes == 0


async def test_requests_of_one_tick_arrive_in_one_read():
    """Both sides join the frames that are written in one tick of the loop, so the handler gets them
    together.
    """
    async with serving() as (_, recorder, client):
        await client.connect()
        futures = [client.submit(FrameType.INGEST, b"%d" % i, timeout_s=WAIT_S) for i in range(100)]
        frames = await asyncio.gather(*futures)
        assert [frame.body for frame in frames] == [b"%d" % i for i in range(100)]
        assert len(recorder.reads) == 1


async def test_answers_may_come_in_any_order():
    """The client finds the request by the answer's id."""
    async with serving() as (_, recorder, client):
        await client.connect()
        recorder.holding = True
        futures = [client.submit(FrameType.INGEST, b"%d" % i, timeout_s=WAIT_S) for i in range(50)]
        await recorder.wait(lambda: len(recorder.waiting) == 50)
        random.Random(4).shuffle(recorder.waiting)
        for connection, frame in recorder.waiting:
            connection.respond(frame.request_id, FrameType.RECEIPT, frame.body, b"!")
        assert [f.body for f in await asyncio.gather(*futures)] == [b"%d!" % i for i in range(50)]


async def test_large_requests_and_answers_arrive_whole():
    """They are larger than all buffers on the way."""
    async with serving() as (_, _, client):
        body = random.Random(5).randbytes(8 * 1024 * 1024)
        frames = await asyncio.gather(*(client.request(FrameType.INGEST, body) for _ in range(3)))
        assert all(frame.body == body for frame in frames)


async def test_an_error_of_the_server_is_raised_at_the_client():
    """It has its code, message and details. The text of a defect stays in the server."""
    async with serving() as (_, recorder, client):
        with pytest.raises(NotFoundError, match="nothing there") as caught:
            await client.call(CoordinatorCall("missing", b""), CoordinatorResult)
        assert caught.value.details == {"name": "x"}
        with pytest.raises(ServerError) as caught:
            await client.call(CoordinatorCall("defect", b""), CoordinatorResult)
        assert "secret" not in caught.value.message
        with pytest.raises(InvalidRequestError, match="GetTopology"):
            await client.call(GetTopology(), Topology)
        with pytest.raises(InvalidRequestError, match="malformed call"):
            await client.request(FrameType.CALL, b"\xc1")
        recorder.holding = True
        future = client.submit(FrameType.INGEST, b"x", timeout_s=WAIT_S)
        await recorder.wait(lambda: recorder.waiting)
        connection, frame = recorder.waiting[0]
        connection.respond_error(frame.request_id, BackpressureError("full"))
        with pytest.raises(BackpressureError, match="full"):
            await future


async def test_an_answer_that_is_too_large_fails_its_request_only():
    """The connection goes on."""
    async with serving() as (_, _, client):
        with pytest.raises(InvalidRequestError, match="too large") as caught:
            await client.call(CoordinatorCall("large", b""), CoordinatorResult)
        assert caught.value.code == ErrorCode.TOO_LARGE
        with pytest.raises(LocalProtocolError):
            await client.request(FrameType.CALL, bytes(limits.CALL_BYTES_MAX + 1))
        assert client.in_flight_bytes == 0
        await client.call(StoreStatus(), StatusResult)


async def test_a_handler_without_ingest_refuses_requests():
    """Each request gets an error from the base class."""
    server = FrameServer(HandlerBase(), welcome)
    client = PeerClient(await server.start(), rng=random.Random(1))
    with pytest.raises(InvalidRequestError, match="doesn't take"):
        await client.request(FrameType.INGEST, b"")
    await client.close()
    await server.close()


# ---------------------------------------------------------------- time


async def test_the_late_answer_to_an_expired_request_is_ignored():
    """The connection goes on."""
    async with serving() as (_, recorder, client):
        await client.connect()
        recorder.holding = True
        with pytest.raises(UnavailableError) as caught:
            await client.request(FrameType.INGEST, b"late", timeout_s=0.03)
        assert caught.value.code == ErrorCode.TIMEOUT
        assert client.in_flight_bytes == 0
        connection, frame = recorder.waiting[0]
        assert frame.timeout_ms in range(1, 31)
        recorder.holding = False
        connection.respond(frame.request_id, FrameType.RECEIPT, b"late")
        assert (await client.request(FrameType.INGEST, b"next")).body == b"next"
        assert client.is_connected


async def test_requests_expire_in_the_order_of_their_deadlines():
    """A request with a short deadline doesn't wait for an earlier one with a long deadline."""
    async with serving() as (_, recorder, client):
        await client.connect()
        recorder.holding = True
        long = client.submit(FrameType.INGEST, b"long", timeout_s=WAIT_S)
        short = [client.submit(FrameType.INGEST, b"short", timeout_s=0.01 * i) for i in (3, 1, 2)]
        for future in short:
            with pytest.raises(UnavailableError):
                await future
        assert not long.done()
        connection, frame = recorder.waiting[0]
        connection.respond(frame.request_id, FrameType.RECEIPT, b"")
        await long


async def test_a_silent_connection_is_closed_after_a_ping():
    """The client pings the peer after a timeout. The next request makes a new connection."""

    class Mute(asyncio.Protocol):
        def connection_made(self, transport):
            self.connection = Connection(Role.SERVER)
            self.transport = transport

        def data_received(self, data):
            if self.connection.hello is None:
                self.connection.receive_data(data)
                self.transport.write(self.connection.accept(welcome()))

    loop = asyncio.get_running_loop()
    server = await loop.create_server(Mute, "127.0.0.1", 0)
    address = join_address(*server.sockets[0].getsockname()[:2])
    client = PeerClient(address, rng=random.Random(1), options=PeerOptions(silence_max_s=0.02))
    await client.connect()
    long = client.submit(FrameType.INGEST, b"", timeout_s=WAIT_S)
    with pytest.raises(UnavailableError):
        await client.request(FrameType.INGEST, b"", timeout_s=0.01)
    with pytest.raises(UnavailableError, match="stopped answering"):
        await long
    assert not client.is_connected
    await client.close()
    server.close()
    await server.wait_closed()


class Deaf(asyncio.Protocol):
    """A server that greets, and then neither reads nor answers, like a stopped process."""

    def __init__(self):
        self.connection = Connection(Role.SERVER)
        self.bytes_read = 0

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        if self.connection.hello is None:
            self.connection.receive_data(data)
            self.transport.write(self.connection.accept(welcome()))
            self.transport.pause_reading()
            return
        self.bytes_read += len(data)
        self.transport.pause_reading()


@asynccontextmanager
async def deaf_server():
    loop = asyncio.get_running_loop()
    made = []

    def make():
        made.append(Deaf())
        return made[-1]

    server = await loop.create_server(make, "127.0.0.1", 0)
    yield join_address(*server.sockets[0].getsockname()[:2]), made
    for one in made:
        one.transport.abort()
    server.close()
    await server.wait_closed()


async def test_a_silent_peer_is_noticed_before_a_request_expires():
    """The client pings the peer when a request has waited for `ping_after_s`."""
    options = PeerOptions(ping_after_s=0.01, silence_max_s=0.02)
    async with deaf_server() as (address, _):
        lost = []
        client = PeerClient(
            address, rng=random.Random(1), options=options, on_disconnect=lambda: lost.append(1)
        )
        await client.connect()
        with pytest.raises(UnavailableError, match="stopped answering") as caught:
            await client.request(FrameType.INGEST, b"x", timeout_s=3_600.0)
        assert caught.value.code == ErrorCode.TIMEOUT
        assert lost == [1]
        assert client.in_flight_bytes == 0
        await client.close()


async def test_a_peer_that_reads_slowly_keeps_its_connection():
    """A large request may take long on a slow network."""
    options = PeerOptions(ping_after_s=0.01, silence_max_s=0.1)
    async with deaf_server() as (address, made):
        client = PeerClient(address, rng=random.Random(1), options=options)
        await client.connect()
        future = client.submit(FrameType.INGEST, bytes(limits.REQUEST_BYTES_MAX), timeout_s=WAIT_S)
        (peer,) = made
        link = client.link
        loop = asyncio.get_running_loop()
        began = loop.time()
        while loop.time() - began < 0.5 and peer.bytes_read < limits.REQUEST_BYTES_MAX // 2:
            peer.transport.resume_reading()  # read once
            await asyncio.sleep(0.001)
        assert client.link is link
        assert not future.done()
        with pytest.raises(UnavailableError, match="stopped answering"):
            await future
        await client.close()


async def test_a_waiter_learns_the_outcome_of_its_request():
    """The request was answered, refused or lost. The waiter hears of it once."""
    told = []

    class Waiter:
        def __init__(self, name):
            self.name = name

        def answered(self, frame):
            told.append((self.name, "answered"))

        def refused(self, error):
            told.append((self.name, "refused", error.code))

        def lost(self, error):
            told.append((self.name, "lost", error.code))

    async with serving() as (_, recorder, client):
        await client.connect()
        recorder.holding = True
        for name in "abcd":
            client.send(FrameType.INGEST, b"x", timeout_s=WAIT_S, waiter=Waiter(name))
        await recorder.wait(lambda: len(recorder.waiting) == 4)
        (connection, first), (_, second), *_ = recorder.waiting
        connection.respond(first.request_id, FrameType.RECEIPT, b"")
        connection.respond_error(second.request_id, BackpressureError("busy"))
        await until(lambda: len(told) == 2)
        assert told == [("a", "answered"), ("b", "refused", ErrorCode.OVERLOADED)]
        told.clear()
        connection.abort_transport()
        await until(lambda: told)
        assert told == [("c", "lost", ErrorCode.CLOSED), ("d", "lost", ErrorCode.CLOSED)]
        assert client.in_flight_bytes == 0


async def test_a_closing_client_waits_for_the_last_answer():
    """It then ends before `drain_s` is over."""
    async with serving() as (_, recorder, client):
        await client.connect()
        recorder.holding = True
        futures = [client.submit(FrameType.INGEST, b"x", timeout_s=WAIT_S) for _ in range(2)]
        await recorder.wait(lambda: len(recorder.waiting) == 2)
        closing = asyncio.ensure_future(client.close(drain_s=3_600.0))
        for connection, frame in recorder.waiting:
            await asyncio.sleep(0)
            assert not closing.done()
            connection.respond(frame.request_id, FrameType.RECEIPT, b"")
        await closing
        assert [(await future).type for future in futures] == [FrameType.RECEIPT] * 2


async def test_a_call_is_cancelled_at_its_deadline():
    """The server does no more work for it."""
    async with serving() as (_, recorder, client):
        await client.connect()  # otherwise the deadline may pass before the call is sent
        with pytest.raises(UnavailableError):
            await client.call(CoordinatorCall("wait", b""), CoordinatorResult, timeout_s=0.03)
        await client.call(StoreStatus(), StatusResult)
        await until(lambda: recorder.cancelled)


async def test_the_server_limits_the_time_of_a_call():
    """The caller would wait longer, and gets an error."""
    async with serving(limits=ServerLimits(call_timeout_s=0.02)) as (_, _, client):
        with pytest.raises(UnavailableError, match="took more than"):
            await client.call(CoordinatorCall("wait", b""), CoordinatorResult)


# ---------------------------------------------------------------- connections that end


async def test_a_lost_connection_fails_its_open_requests():
    """Each waiter gets its own error. The next request makes a new connection."""
    async with serving() as (server, recorder, client):
        await client.connect()
        recorder.holding = True
        futures = [client.submit(FrameType.INGEST, b"x", timeout_s=WAIT_S) for _ in range(3)]
        await recorder.wait(lambda: len(recorder.waiting) == 3)
        server.connections[0].abort_transport()
        errors = await asyncio.gather(*futures, return_exceptions=True)
        assert {type(error) for error in errors} == {UnavailableError}
        assert len({id(error) for error in errors}) == 3
        assert {error.code for error in errors} == {ErrorCode.CLOSED}
        assert client.in_flight_bytes == 0
        await recorder.wait(lambda: recorder.gone)
        connection, frame = recorder.waiting[0]
        connection.respond(frame.request_id, FrameType.RECEIPT, b"nobody is there")
        recorder.holding = False
        assert (await client.request(FrameType.INGEST, b"again")).body == b"again"


async def test_submit_sends_only_over_an_open_connection():
    """It never waits. Without a connection it raises an error and sends nothing."""
    async with serving() as (_, recorder, client):
        with pytest.raises(UnavailableError, match="not connected"):
            client.submit(FrameType.INGEST, b"x", timeout_s=1)
        await client.connect()
        assert recorder.reads == []
        await client.submit(FrameType.INGEST, b"x", timeout_s=WAIT_S)


async def test_an_unreachable_peer_fails_all_waiting_requests():
    """They share one attempt, and the error has its reason."""
    server = FrameServer(HandlerBase(), welcome)
    address = await server.start()
    await server.close()
    client = PeerClient(address, rng=random.Random(1))
    errors = await asyncio.gather(
        *(client.request(FrameType.INGEST, b"") for _ in range(5)), return_exceptions=True
    )
    assert all(isinstance(error, UnavailableError) for error in errors)
    assert all(f"can't connect to {address}" in str(error) for error in errors)
    assert client.in_flight_bytes == 0
    with pytest.raises(UnavailableError):
        await client.connect()
    await client.close()


async def test_a_connection_attempt_after_a_failed_one_is_a_new_one(monkeypatch):
    """Otherwise a caller that tries again at once would never let the event loop go on."""
    attempts = 0

    async def fail():
        nonlocal attempts
        attempts += 1
        raise UnavailableError("nobody listens")

    client = PeerClient("127.0.0.1:1", rng=random.Random(1))
    monkeypatch.setattr(client, "_connect", fail)
    client._start_connecting()
    await asyncio.sleep(
        0
    )  # the attempt fails in this turn of the event loop, and is forgotten in the next one
    for _ in range(3):
        with pytest.raises(UnavailableError):
            await client.connect()
    assert attempts == 4


async def test_a_refused_handshake_raises_the_servers_error(monkeypatch):
    """Client and server have no common version."""
    async with serving() as (_, _, client):
        monkeypatch.setattr(client, "_hello", Hello(8, 9))
        with pytest.raises(InvalidRequestError, match="8-9") as caught:
            await client.request(FrameType.INGEST, b"")
        assert caught.value.code == ErrorCode.UNSUPPORTED_VERSION
        assert not client.is_connected


@pytest.mark.parametrize(
    "answer",
    [b"\xff" * 40, b"HTTP/1.1 400 Bad Request\r\n\r\n", b""],
)
async def test_a_server_of_another_protocol_is_an_error(answer):
    """It sends other bytes than a WELCOME, or closes the connection."""

    class Other(asyncio.Protocol):
        def connection_made(self, transport):
            transport.write(answer)
            transport.close()

    server = await asyncio.get_running_loop().create_server(Other, "127.0.0.1", 0)
    client = PeerClient(join_address(*server.sockets[0].getsockname()[:2]), rng=random.Random(1))
    with pytest.raises((RemoteProtocolError, UnavailableError)):
        await client.connect()
    await client.close()
    server.close()
    await server.wait_closed()


@pytest.mark.parametrize("answer", ["wrong type", "bad error", "garbage", "refusal"])
async def test_a_malformed_answer_ends_the_connection(answer):
    """The answer has the wrong type, or it is no valid error or frame."""
    async with serving() as (_, recorder, client):
        await client.connect()
        recorder.holding = True
        futures = [client.submit(FrameType.INGEST, b"", timeout_s=WAIT_S) for _ in range(2)]
        await recorder.wait(lambda: len(recorder.waiting) == 2)
        connection, frame = recorder.waiting[0]
        match answer:
            case "wrong type":
                connection.respond(frame.request_id, FrameType.APPENDED, b"")
            case "bad error":
                connection.respond(frame.request_id, FrameType.ERROR, b"\xc1")
            case "garbage":
                connection.write(b"\xff" * 64)
            case "refusal":
                connection.on_broken(RemoteProtocolError("what came before makes no sense"))
        errors = await asyncio.gather(*futures, return_exceptions=True)
        # The outcome of the requests is open.
        assert {(type(error), getattr(error, "code", None)) for error in errors} == {
            (UnavailableError, ErrorCode.CLOSED)
        }
        assert not client.is_connected


async def test_a_malformed_request_gets_an_error_before_the_connection_ends():
    """The client can log its mistake."""
    async with serving() as (server, _, _), raw_client(server.address) as client:
        client.transport.write(b"\x00\x00\x00\x00\x10\x00\x01\x00" + bytes(8))
        await client.wait(lambda: client.is_lost)
        assert client.connection.state is State.CLOSED
        assert "reserved" in client.connection.refusal.message


async def test_calls_of_a_lost_connection_are_cancelled():
    """Nobody waits for their answers."""
    async with serving() as (_, recorder, client):
        call = asyncio.create_task(client.call(CoordinatorCall("wait", b""), CoordinatorResult))
        await recorder.arrived.wait()
        await client.close()
        with pytest.raises(UnavailableError):
            await call
        await recorder.wait(lambda: recorder.gone)
        await until(lambda: recorder.cancelled)


async def test_a_closed_client_refuses_requests():
    """It can be closed twice."""
    async with serving() as (_, _, client):
        await client.connect()
        await client.close()
        await client.close()
        for use in (client.connect(), client.request(FrameType.INGEST, b"")):
            with pytest.raises(UnavailableError, match="closed") as caught:
                await use
            assert not caught.value.retriable
        with pytest.raises(UnavailableError, match="closed"):
            client.submit(FrameType.INGEST, b"", timeout_s=1)


async def test_closing_a_client_can_wait_for_answers():
    """Requests without an answer in time fail."""
    async with serving() as (_, recorder, client):
        await client.connect()
        recorder.holding = True
        first = client.submit(FrameType.INGEST, b"1", timeout_s=WAIT_S)
        second = client.submit(FrameType.INGEST, b"2", timeout_s=WAIT_S)
        await recorder.wait(lambda: len(recorder.waiting) == 2)
        connection, frame = recorder.waiting[0]
        connection.respond(frame.request_id, FrameType.RECEIPT, b"")
        await client.close(drain_s=0.05)
        await first
        with pytest.raises(UnavailableError, match="closed"):
            await second


# ---------------------------------------------------------------- bounds


async def test_surplus_calls_are_refused():
    """The error asks the caller to back off. Other calls go on."""
    async with serving(limits=ServerLimits(calls_per_connection_max=2)) as (server, recorder, client):
        calls = [
            asyncio.create_task(client.call(CoordinatorCall("wait", b""), CoordinatorResult))
            for _ in range(5)
        ]
        await until(lambda: sum(call.done() for call in calls) == 3)
        for call in calls:
            if call.done():
                with pytest.raises(BackpressureError):
                    await call
        recorder.go_on.set()
        results = await asyncio.gather(*calls, return_exceptions=True)
        assert sum(isinstance(result, CoordinatorResult) for result in results) == 2
        assert server.calls.count == 0


async def test_a_surplus_connection_is_refused_if_all_others_are_at_work():
    """The error has the reason."""
    async with serving(admission=Admission(Limit(1, 1, 1, 1))) as (server, recorder, client):
        call = asyncio.create_task(client.call(CoordinatorCall("wait", b""), CoordinatorResult))
        await until(lambda: server.calls.count)
        other = PeerClient(server.address, rng=random.Random(2))
        with pytest.raises(BackpressureError, match="too many connections"):
            await other.connect()
        await other.close()
        recorder.go_on.set()
        await call


async def test_a_surplus_connection_evicts_an_idle_one():
    """The evicted client is told why."""
    async with (
        serving(admission=Admission(Limit(1, 1, 1, 1))) as (server, _, client),
        raw_client(server.address) as idle,
    ):
        await client.request(FrameType.INGEST, b"")
        await idle.wait(lambda: idle.is_lost)
        assert "too many connections" in idle.connection.refusal.message


async def test_requests_beyond_the_bound_wait_in_order():
    """The bytes in flight never exceed the bound. `submit` refuses a request instead."""
    options = PeerOptions(in_flight_bytes_max=10)
    async with serving(options=options) as (_, recorder, client):
        await client.connect()
        recorder.holding = True
        tasks = [asyncio.create_task(client.request(FrameType.INGEST, b"%d" % i * 4)) for i in range(5)]
        await recorder.wait(lambda: len(recorder.waiting) == 2)
        assert client.in_flight_bytes == 8
        with pytest.raises(BackpressureError):
            client.submit(FrameType.INGEST, b"", timeout_s=1)
        tasks[2].cancel()
        for answered in range(4):
            await recorder.wait(lambda least=answered + 1: len(recorder.waiting) >= least)
            connection, frame = recorder.waiting[answered]
            connection.respond(frame.request_id, FrameType.RECEIPT, frame.body)
        results = await asyncio.gather(*tasks, return_exceptions=True)
        assert [getattr(r, "body", None) for r in results] == [b"0000", b"1111", None, b"3333", b"4444"]
        assert client.in_flight_bytes == 0
        assert [frame.body for _, frame in recorder.waiting] == [b"0000", b"1111", b"3333", b"4444"]


async def test_a_request_that_exceeds_the_bound_is_sent_alone():
    """It would else wait for ever."""
    async with serving(options=PeerOptions(in_flight_bytes_max=10)) as (_, _, client):
        frames = await asyncio.gather(*(client.request(FrameType.INGEST, b"x" * 100) for _ in range(3)))
        assert [len(frame.body) for frame in frames] == [100, 100, 100]


async def test_a_request_that_waits_for_others_expires():
    """It frees its place."""
    async with serving(options=PeerOptions(requests_max=1)) as (_, recorder, client):
        await client.connect()
        recorder.holding = True
        first = client.submit(FrameType.INGEST, b"x", timeout_s=WAIT_S)
        with pytest.raises(UnavailableError) as caught:
            await client.request(FrameType.INGEST, b"y", timeout_s=0.02)
        assert caught.value.code == ErrorCode.TIMEOUT
        await recorder.wait(lambda: recorder.waiting)
        connection, frame = recorder.waiting[0]
        connection.respond(frame.request_id, FrameType.RECEIPT, b"")
        await first
        assert client.in_flight_bytes == 0
        recorder.holding = False
        await client.request(FrameType.INGEST, b"z")


async def test_the_server_reads_no_paused_connection():
    """The connection or the whole server is paused. The server reads again when both are resumed."""
    async with serving() as (server, recorder, client):
        await client.request(FrameType.INGEST, b"first")
        (connection,) = server.connections
        connection.pause()
        server.pause()
        future = client.submit(FrameType.INGEST, b"second", timeout_s=WAIT_S)
        async with raw_client(server.address, greet=False) as other:
            # The event loop accepts another connection, so it has run and has read nothing from the first
            # one.
            other.transport.write(other.connection.initiate(Hello(1, 1)))
            connection.resume()
            for _ in range(20):
                await asyncio.sleep(0)
            assert len(recorder.reads) == 1
            assert not future.done()
            server.resume()
            assert (await future).body == b"second"
            await other.wait(lambda: other.connection.is_open)


async def test_a_paused_server_greets_new_connections():
    """It reads their requests when it is resumed."""
    async with serving() as (server, recorder, client):
        server.pause()
        await client.connect()
        future = client.submit(FrameType.INGEST, b"early", timeout_s=WAIT_S)
        async with raw_client(server.address) as other:
            other.transport.write(other.connection.send(FrameType.INGEST, b"late", request_id=1))
            async with raw_client(server.address):  # by then the event loop has run
                pass
            assert not recorder.reads
            server.resume()
            assert (await future).body == b"early"
            await recorder.wait(lambda: len(recorder.reads) == 2)


async def test_a_peer_that_reads_no_answers_is_disconnected():
    """The server first stops reading its requests, so that the buffer of answers is bounded."""
    bounds = ServerLimits(write_buffer_high_bytes=64 * 1024, write_buffer_max_bytes=32 * 1024 * 1024)
    async with serving(limits=bounds) as (server, recorder, _), raw_client(server.address) as other:
        other.transport.pause_reading()
        body = bytes(1024 * 1024)
        sent = 0
        async with asyncio.timeout(WAIT_S):
            while not server.connections[0]._held:
                sent += 1
                other.transport.write(other.connection.send(FrameType.INGEST, body, request_id=sent))
                await asyncio.sleep(0)
        (connection,) = server.connections
        assert connection.unwritten_bytes <= bounds.write_buffer_max_bytes
        # Answers to earlier requests fill the buffer up to the hard bound.
        while connection.is_connected:
            connection.in_flight += 1
            connection.respond(1, FrameType.RECEIPT, body)
        await recorder.wait(lambda: recorder.gone)


async def test_unread_answers_are_bounded_over_all_connections():
    """The connection that has read nothing for the longest time is cut, and the others go on."""
    admission = Admission(buffer_bytes=Limit(16 * 1024 * 1024, 0, 0, 0))
    async with (
        serving(admission=admission) as (server, recorder, client),
        raw_client(server.address) as first,
        raw_client(server.address) as second,
    ):
        slow = server.connections
        await client.connect()
        for peer, connection, size in ((first, slow[0], 12), (second, slow[1], 16)):
            peer.transport.pause_reading()
            connection.in_flight += 1
            connection.respond(1, FrameType.RECEIPT, bytes(size * 1024 * 1024))
        await recorder.wait(lambda: recorder.gone)
        assert [connection.is_connected for connection in slow] == [False, True]
        await client.request(FrameType.INGEST, b"a")


async def test_incomplete_frames_are_bounded_over_all_connections():
    """The connection that has stalled is refused, and the others go on. Complete frames don't count."""
    admission = Admission(buffer_bytes=Limit(1_000, 0, 0, 0))
    async with (
        serving(admission=admission) as (server, _, client),
        raw_client(server.address) as first,
        raw_client(server.address) as second,
    ):
        first.transport.write(first.connection.send(FrameType.INGEST, bytes(800), request_id=1)[:-1])
        await until(lambda: admission.buffer_bytes > 0)
        whole = second.connection.send(FrameType.INGEST, bytes(800), request_id=1)
        second.transport.write(whole[:-1])
        await first.wait(lambda: first.is_lost)
        assert first.connection.refusal.code == ErrorCode.OVERLOADED
        second.transport.write(whole[-1:])
        await second.wait(lambda: second.frames[-1].request_id == 1)
        assert admission.buffer_bytes == 0
        await client.request(FrameType.INGEST, bytes(5_000))


async def test_the_server_closes_silent_connections():
    """They are silent before the HELLO, within a frame, or without open requests."""
    bounds = ServerLimits(handshake_timeout_s=1, frame_timeout_s=2, idle_timeout_s=3, sweep_interval_s=1_000)
    async with (
        serving(limits=bounds) as (server, recorder, _),
        raw_client(server.address, greet=False) as mute,
        raw_client(server.address) as half,
        raw_client(server.address) as idle,
        raw_client(server.address) as busy,
    ):
        recorder.holding = True
        half.transport.write(half.connection.send(FrameType.INGEST, b"whole", request_id=1)[:-1])
        busy.transport.write(busy.connection.send(FrameType.INGEST, b"whole", request_id=1))
        await recorder.wait(lambda: recorder.waiting)
        await until(lambda: any(c.connection.buffer for c in server.connections))
        now = asyncio.get_running_loop().time()
        for after_s, lost in ((0.5, []), (1.5, [mute]), (2.5, [mute, half]), (3.5, [mute, half, idle])):
            for connection in server.connections:
                connection.sweep(now + after_s)
            for client in lost:
                await client.wait(lambda client=client: client.is_lost)
            assert [c.is_lost for c in (mute, half, idle, busy)] == [
                c in lost for c in (mute, half, idle, busy)
            ]
        assert half.connection.refusal.code == ErrorCode.TIMEOUT


# ---------------------------------------------------------------- stopping


@pytest.mark.ci
async def test_a_server_answers_open_requests_before_it_ends():
    """It sends GOAWAY, then the answers, and takes no new requests."""
    async with serving() as (server, recorder, client), raw_client(server.address) as crossing:
        await client.connect()
        recorder.holding = True
        data = client.submit(FrameType.INGEST, b"data", timeout_s=WAIT_S)
        call = asyncio.create_task(client.call(CoordinatorCall("wait", b""), CoordinatorResult))
        crossing.transport.write(crossing.connection.send(FrameType.INGEST, b"held", request_id=1))
        await recorder.wait(lambda: len(recorder.waiting) == 2 and server.calls.count == 1)
        late = crossing.connection.send(FrameType.INGEST, b"late", request_id=2)
        closing = asyncio.create_task(server.close(deadline_s=WAIT_S))
        await crossing.wait(lambda: crossing.connection.state is State.DRAINING)
        crossing.transport.write(late)
        await crossing.wait(lambda: any(frame.request_id == 2 for frame in crossing.frames))
        refusal = decode_error(next(f for f in crossing.frames if f.request_id == 2).body)
        assert (refusal.code, refusal.retriable) == (ErrorCode.CLOSED, True)
        assert not closing.done()
        for connection, frame in recorder.waiting:
            connection.respond(frame.request_id, FrameType.RECEIPT, frame.body)
        recorder.go_on.set()
        assert (await data).body == b"data"
        assert (await call).body == b"done"
        await closing
        await crossing.wait(lambda: crossing.is_lost)
        assert [f.body for f in crossing.frames if f.request_id == 1] == [b"held"]
        with pytest.raises(UnavailableError):
            await client.request(FrameType.INGEST, b"")


async def test_a_stopping_server_waits_until_its_deadline():
    """The remaining requests fail."""
    async with serving(limits=ServerLimits(linger_s=0.02)) as (server, recorder, client):
        await client.connect()
        recorder.holding = True
        future = client.submit(FrameType.INGEST, b"", timeout_s=WAIT_S)
        await recorder.wait(lambda: recorder.waiting)
        await server.close(deadline_s=0.02)
        with pytest.raises(UnavailableError):
            await future


async def test_a_client_leaves_a_server_that_is_ending():
    """It gets open answers over the old connection, and sends new requests over another one."""
    async with serving() as (server, recorder, client):
        await client.connect()
        recorder.holding = True
        held = client.submit(FrameType.INGEST, b"held", timeout_s=WAIT_S)
        await recorder.wait(lambda: recorder.waiting)
        (old,) = server.connections
        old.go_away()
        await until(lambda: not client.is_connected)
        recorder.holding = False
        assert (await client.request(FrameType.INGEST, b"new")).body == b"new"
        assert not held.done()
        connection, frame = recorder.waiting[0]
        connection.respond(frame.request_id, FrameType.RECEIPT, b"held")
        assert (await held).body == b"held"
        await recorder.wait(lambda: recorder.gone == [old.id])


# ---------------------------------------------------------------- addresses


@pytest.mark.parametrize(
    ("address", "parts"),
    [("localhost:7001", ("localhost", 7001)), ("127.0.0.1:0", ("127.0.0.1", 0)), ("[::1]:80", ("::1", 80))],
)
def test_an_address_has_a_host_and_a_port(address, parts):
    """The host is a name, an IPv4 address or an IPv6 address."""
    assert split_address(address) == parts
    assert join_address(*parts) == address


@pytest.mark.parametrize(
    "address", ["", "host", "host:", ":80", "host:http", "host:65536", "host:-1", "host:١"]
)
def test_a_malformed_address_is_refused(address):
    """The error shows the address."""
    with pytest.raises(ValueError, match="not an address"):
        split_address(address)


def test_a_call_survives_encoding():
    """It is the same after it was decoded."""
    assert encode(StoreStatus()) == b"\x91\xacstore_status"


# ---------------------------------------------------------------- calls without a task


class Prompt(Recorder):
    """A handler that answers calls at once if a test says so."""

    def __init__(self):
        super().__init__()
        self.take = lambda connection, request_id, call: False
        self.deadlines = []

    def on_call_now(self, connection, request_id, call, deadline):
        self.deadlines.append(deadline)
        return self.take(connection, request_id, call)


@asynccontextmanager
async def prompt():
    handler = Prompt()
    server = FrameServer(handler, welcome)
    client = PeerClient(await server.start(), rng=random.Random(1))
    try:
        yield server, handler, client
    finally:
        handler.go_on.set()
        await client.close()
        await server.close(deadline_s=2)


async def test_a_handler_can_answer_a_call_without_a_task():
    """The handler may also leave the call to `on_call`, at once or later."""
    async with prompt() as (server, handler, client):

        def answer(connection, request_id, call):
            assert server.calls.count == 0
            connection.respond(request_id, FrameType.RESULT, encode(StatusResult("at once", [], 1, False)))
            return True

        def hand_on(connection, request_id, call):
            connection.run_call(request_id, call, handler.deadlines[-1])
            return True

        assert (await client.call(StoreStatus(), StatusResult)).node_id == "node"
        handler.take = answer
        before = asyncio.get_running_loop().time()
        assert (await client.call(StoreStatus(), StatusResult, timeout_s=5)).node_id == "at once"
        assert before <= handler.deadlines[-1] - 4.9 <= before + WAIT_S
        handler.take = hand_on
        assert (await client.call(StoreStatus(), StatusResult)).node_id == "node"
        (connection,) = server.connections
        assert connection.in_flight == 0


async def test_an_error_of_a_call_without_a_task_is_its_answer():
    """It may be an error of the protocol or a defect of the handler."""
    async with prompt() as (server, handler, client):
        for error, code in ((UnavailableError("no"), None), (ZeroDivisionError(), ErrorCode.INTERNAL)):

            def fail(connection, request_id, call, error=error):
                raise error

            handler.take = fail
            with pytest.raises(TallymarkError) as caught:
                await client.call(StoreStatus(), StatusResult)
            assert code is None or caught.value.code == code
        assert server.calls.count == 0


async def test_a_call_of_a_lost_connection_starts_no_task():
    """The handler passes it on when the caller is gone."""
    async with prompt() as (server, handler, client):
        kept = []

        def keep(connection, request_id, call):
            kept.append((connection, request_id, call))
            handler.arrived.set()
            return True

        handler.take = keep
        asked = asyncio.ensure_future(client.call(StoreStatus(), StatusResult))
        await handler.wait(lambda: kept)
        ((connection, request_id, call),) = kept
        await client.close()
        with pytest.raises(TallymarkError):
            await asked
        await until(lambda: not server.connections)
        connection.run_call(request_id, call, handler.deadlines[-1])
        assert (server.calls.count, connection.in_flight) == (0, 0)


async def test_a_node_of_another_role_names_itself():
    """The error has its address, role and name, and the role that answers the call."""
    server = FrameServer(HandlerBase(), lambda: Welcome(1, "query-1", "query", 0))
    client = PeerClient(await server.start(), rng=random.Random(1))
    reason = (
        f"{server.address}, the query node 'query-1', doesn't answer calls of type GetTopology; "
        "clients talk to"
    )
    with pytest.raises(InvalidRequestError, match=reason):
        await client.call(GetTopology(), Topology)
    await client.close()
    await server.close()
