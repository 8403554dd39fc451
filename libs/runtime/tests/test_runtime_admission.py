"""One caller's use of a process leaves the other callers theirs: quotas, slots, connections, buffers and
time.
"""

import asyncio
import contextlib
import random
import ssl

import pytest
from hypothesis import given
from hypothesis import strategies as st
from websockets.frames import Frame, Opcode

from tallymark_framing.addresses import split_address
from tallymark_protocol.errors import BackpressureError
from tallymark_runtime.admission.callers import ANONYMOUS_CALLERS, NODES, OPEN_CALLERS, CallerId, CallerKind
from tallymark_runtime.admission.connections import (
    KEY_SLICE_S,
    Admission,
    AdmittedConnection,
    Limit,
    connection_limit,
)
from tallymark_runtime.admission.fair_semaphore import FairSemaphore
from tallymark_runtime.admission.listener import Listener
from tallymark_runtime.admission.quotas import Quota
from tallymark_runtime.admission.time_slices import SLICE_S
from tallymark_runtime.http.websocket import ServedWebSocket

SHOP, CRON = CallerId(CallerKind.KEY, b"shop"), CallerId(CallerKind.KEY, b"cron")
ACME, GLOBEX = CallerId(CallerKind.TOKEN, 1), CallerId(CallerKind.TOKEN, 2)
PLENTY = Limit(10**9, 10**9, 10**9, 10**9)


async def until(condition):
    async with asyncio.timeout(10):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0)


# ---------------------------------------------------------------- quotas


def fill(quota, caller, size=0):
    """Return how many requests a caller gets."""
    count = 0
    with contextlib.suppress(BackpressureError):
        while True:
            quota.take(caller, size)
            count += 1
    return count


@pytest.mark.parametrize(
    ("caller", "count"), [(OPEN_CALLERS, 640), (SHOP, 480), (ACME, 10), (ANONYMOUS_CALLERS, 80)]
)
def test_a_caller_gets_its_fraction_of_the_requests_and_of_the_bytes(caller, count):
    assert fill(Quota("requests", count_max=640, size_max=1), caller) == count
    assert fill(Quota("requests", count_max=10**6, size_max=6_400), caller, 10) == count


def test_callers_that_fill_their_quotas_leave_a_rest():
    quota = Quota("requests", count_max=640, size_max=0)
    assert [fill(quota, caller) for caller in (SHOP, CRON, ACME, GLOBEX)] == [480, 120, 1, 1]
    with pytest.raises(BackpressureError, match="this caller has too many requests"):
        quota.take(SHOP, 0)


def test_a_single_request_may_exceed_the_fraction_but_not_the_whole():
    quota = Quota("requests", count_max=10, size_max=100)
    quota.take(ACME, 60)
    with pytest.raises(BackpressureError, match="the server has too many requests"):
        quota.take(GLOBEX, 60)


@given(
    st.lists(st.tuples(st.sampled_from([SHOP, CRON, ACME, OPEN_CALLERS]), st.integers(0, 50), st.booleans()))
)
def test_a_quota_never_exceeds_its_limits_and_forgets_idle_callers(steps):
    quota, held = Quota("requests", count_max=8, size_max=100), []
    for caller, size, releases in steps:
        if releases and held:
            quota.release(*held.pop(size % len(held)))
        with contextlib.suppress(BackpressureError):
            quota.take(caller, size)
            held.append((caller, size))
        assert quota.count == len(held) <= 8
        assert quota.size == sum(size for _, size in held) <= 100
    for request in held:
        quota.release(*request)
    assert quota._used == {}


# ---------------------------------------------------------------- slots


async def test_callers_take_turns_at_a_slot_and_a_cancelled_request_loses_none():
    slots, order = FairSemaphore(1, lambda *_: True), []

    async def work(caller):
        await slots.acquire(caller)
        order.append(caller)
        slots.release(caller)

    await slots.acquire("first")
    tasks = [asyncio.create_task(work(caller)) for caller in "aaaabcb"]
    await asyncio.sleep(0)
    tasks[5].cancel()  # while it waits
    slots.release("first")
    tasks[0].cancel()  # after it was granted the slot
    await asyncio.gather(*tasks, return_exceptions=True)
    assert "".join(order) == "babaa"


async def test_small_requests_dont_overtake_one_that_needs_all_slots():
    slots = FairSemaphore(2, lambda *_: True)
    await slots.acquire("a")
    large, small = asyncio.create_task(slots.acquire("b", 2)), asyncio.create_task(slots.acquire("c"))
    await asyncio.sleep(0)
    slots.release("a")
    await large
    assert not small.done()
    slots.release("b", 2)
    await small


# ---------------------------------------------------------------- connections


class Socket(asyncio.Transport):
    """A socket in memory."""

    def __init__(self):
        super().__init__()
        self.is_closed = False
        self.reads = True
        self.unread_bytes = 0

    def pause_reading(self):
        self.reads = False

    def resume_reading(self):
        self.reads = True

    def write(self, data):
        pass

    def get_write_buffer_size(self):
        return self.unread_bytes

    def is_closing(self):
        return self.is_closed

    def close(self):
        self.is_closed = True

    abort = close


class Client(asyncio.Protocol):
    """A connection whose protocol keeps all that arrives, as an unfinished request. A read costs `read_s`."""

    is_working = False
    eviction = ""
    read_s = 0.0

    def __init__(self, admission, caller):
        self.received = b""
        self.socket = Socket()
        self.connection = AdmittedConnection(admission, lambda: self, caller)
        self.connection.admit()
        self.connection.connection_made(self.socket)
        self.send = self.connection.data_received

    def data_received(self, data):
        self.received += data
        self.connection.count_buffers(len(self.received))
        self.connection.charge(self.read_s)

    def eof_received(self):
        self.received += b"."

    def evict(self, reason):
        self.eviction = reason
        self.socket.abort()


def closed(clients):
    return [number for number, client in enumerate(clients) if client.socket.is_closed]


def test_connections_leave_half_of_the_open_files():
    assert connection_limit(4_096) == Limit(total=2_048, key=1_536, token=256, anonymous=1_536)
    assert connection_limit(2**20) == Limit(total=16_384, key=12_288, token=256, anonymous=2_048)


async def test_a_caller_over_its_limit_loses_its_stalest_idle_connection():
    admission = Admission(Limit(10, 3, 3, 3))
    other = Client(admission, CRON)
    clients = [Client(admission, SHOP) for _ in range(3)]
    clients[0].is_working = True
    clients[1].send(b"x")
    clients.append(Client(admission, SHOP))
    assert closed([*clients, other]) == [2]
    assert clients[2].eviction == "this caller has too many connections"
    assert (admission.connection_count, admission.evictions[CallerKind.KEY]) == (4, 1)


async def test_a_few_bytes_dont_keep_an_anonymous_connection_ahead_of_a_newer_one():
    admission = Admission(Limit(10, 2, 2, 2))
    clients = [Client(admission, ANONYMOUS_CALLERS) for _ in range(2)]
    clients[0].send(b"x")
    Client(admission, ANONYMOUS_CALLERS)
    assert closed(clients) == [0]


async def test_strangers_that_wait_for_the_server_dont_lock_a_new_connection_out():
    admission = Admission(Limit(10, 2, 2, 2))
    clients = [Client(admission, ANONYMOUS_CALLERS) for _ in range(2)]
    for client in clients:
        client.is_working, client.connection.is_new = True, False
    assert closed([*clients, Client(admission, ANONYMOUS_CALLERS)]) == [0]


async def test_a_full_server_takes_from_strangers_before_keys_and_from_nodes_last():
    admission = Admission(Limit(12, 12, 12, 12))
    nodes, shop, strangers = (
        [Client(admission, caller) for _ in range(count)]
        for caller, count in ((NODES, 6), (SHOP, 4), (ANONYMOUS_CALLERS, 2))
    )
    cron = [Client(admission, CRON) for _ in range(3)]
    assert [closed(clients) for clients in (nodes, shop, strangers, cron)] == [[], [0], [0, 1], []]
    assert shop[0].eviction == "the server has too many connections"


async def test_a_connection_that_shows_a_key_takes_its_buffers_out_of_the_strangers_limit():
    admission = Admission(PLENTY, Limit(1_000, 500, 100, 100))
    clients = [Client(admission, ANONYMOUS_CALLERS) for _ in range(4)]
    clients[0].send(bytes(90))
    clients[0].connection.identify(SHOP)
    for client in clients[1:]:
        client.send(bytes(40))
    assert (closed(clients), admission.buffer_bytes) == ([1], 170)
    for client in clients:
        client.connection.connection_lost(None)
    assert (admission.connection_count, admission.buffer_bytes) == (0, 0)


async def test_a_small_request_isnt_evicted_for_large_ones():
    admission = Admission(PLENTY, Limit(1_000, 500, 100, 100))
    clients = [Client(admission, ANONYMOUS_CALLERS) for _ in range(3)]
    for client, size in zip(clients, (5, 60, 60), strict=True):
        client.send(bytes(size))
    assert closed(clients) == [1]


async def test_unread_responses_count_as_buffers():
    admission = Admission(PLENTY, Limit(1_000, 500, 100, 100))
    clients = [Client(admission, caller) for caller in (GLOBEX, ACME, ACME)]
    for client in clients:
        client.socket.unread_bytes = 60
        client.connection.pause_writing()
    assert closed(clients) == [1]


async def test_a_tls_connection_counts_before_its_handshake():
    admission = Admission(Limit(10, 2, 2, 2))
    listener = Listener(admission, asyncio.Protocol, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    address = split_address(await listener.start("127.0.0.1:0"))
    silent = [await asyncio.open_connection(*address) for _ in range(4)]
    async with asyncio.timeout(10):
        assert [await reader.read() for reader, _ in silent[:2]] == [b"", b""]
    assert admission.connection_count == 2
    silent[2][1].write(b"GET / HTTP/1.1\r\n\r\n")  # fails the handshake
    await until(lambda: admission.connection_count == 1)
    listener.close()
    await until(lambda: admission.connection_count == 0)
    for _, writer in silent:
        writer.close()


# ---------------------------------------------------------------- time


@pytest.fixture
async def admission(monkeypatch):
    """Return an admission on a loop whose clock stands still, so that only what a test charges counts."""
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: 0.0)
    return Admission(PLENTY, PLENTY)


async def iterations_until(condition):
    for count in range(1_000):
        if condition():
            return count
        await asyncio.sleep(0)
    raise AssertionError("it never happens")


async def test_a_caller_waits_as_long_as_it_has_overspent_and_nobody_else_waits(admission):
    greedy, same_key, other = (Client(admission, caller) for caller in (SHOP, SHOP, CRON))
    greedy.read_s = 10.5 * KEY_SLICE_S
    greedy.send(b"x")
    same_key.send(b"a")
    assert same_key.socket.reads  # a short request isn't worth a pause
    same_key.send(b"b" * 1_024)
    assert same_key.connection.eof_received()
    other.send(b"y")
    assert (same_key.received, same_key.socket.reads, other.received) == (b"", False, b"y")
    assert await iterations_until(lambda: same_key.received) == 10
    assert (same_key.received, same_key.socket.is_closed) == (b"a" + b"b" * 1_024 + b".", True)


async def test_a_new_connection_is_read_before_the_strangers_that_have_shown_no_key(admission):
    strangers = [Client(admission, ANONYMOUS_CALLERS) for _ in range(20)]
    for stranger in strangers:
        stranger.read_s, stranger.connection.is_new = SLICE_S, False
        stranger.send(bytes(1_000_000))
    await iterations_until(lambda: all(stranger.received for stranger in strangers))
    newcomer = Client(admission, ANONYMOUS_CALLERS)
    newcomer.send(b"key")
    assert await iterations_until(lambda: newcomer.received) == 1
    for stranger in strangers:
        stranger.connection.connection_lost(None)


async def test_the_steps_of_a_callers_requests_wait_for_its_slice(admission):
    greedy, steps = Client(admission, ACME).connection, []

    async def request():
        for _ in range(2):
            steps.append(None)
            greedy.charge(SLICE_S)
            await asyncio.sleep(0)

    tasks = [greedy.create_task(request()) for _ in range(30)]
    tasks.pop().cancel()  # before its first step
    await asyncio.sleep(0)
    tasks.pop().cancel()  # while it waits
    most = 0
    while not all(task.done() for task in tasks):
        before = len(steps)
        await asyncio.sleep(0)
        most = max(most, len(steps) - before)
    assert len(steps) == 2 * 28
    assert most <= 17


@pytest.mark.parametrize(("is_alone", "iterations"), [(True, 1), (False, 6)])
async def test_a_key_with_a_backlog_gets_short_slices_only_beside_other_callers(
    admission, is_alone, iterations
):
    greedy, same_key = Client(admission, SHOP), Client(admission, SHOP)
    if not is_alone:
        await Client(admission, CRON).connection.create_task(asyncio.sleep(0))
    greedy.read_s = 2 * KEY_SLICE_S - SLICE_S / 2
    greedy.send(b"x")
    same_key.send(b"y")
    assert await iterations_until(lambda: same_key.received) == iterations


async def test_a_closed_connection_gets_none_of_its_queued_data(admission):
    admission.suspend(SHOP)
    first, second = Client(admission, SHOP), Client(admission, SHOP)
    first.send(b"x")
    second.send(b"y")
    first.connection.close()
    admission.resume(SHOP)
    await until(lambda: second.received)
    assert first.received == b""


async def test_a_suspended_key_isnt_read_from_even_on_a_new_connection(admission):
    admission.suspend(SHOP)
    shop, cron = Client(admission, SHOP), Client(admission, CRON)
    shop.send(bytes(2_000))
    cron.send(b"x")
    await asyncio.sleep(0)
    assert (shop.received, shop.socket.reads, cron.received) == (b"", False, b"x")
    admission.resume(SHOP)
    await iterations_until(lambda: shop.received)
    assert shop.socket.reads


async def test_tls_handshakes_take_turns(admission):
    strangers = [Client(admission, ANONYMOUS_CALLERS).connection for _ in range(10)]
    turns = [asyncio.create_task(one.wait_turn(SLICE_S)) for one in strangers]
    assert await iterations_until(lambda: all(turn.done() for turn in turns)) >= 10


async def test_a_keys_last_bytes_are_delivered_before_tls_closes_its_connection(admission):
    client = Client(admission, SHOP)
    client.socket._extra["ssl_object"] = object()
    client.connection.charge(KEY_SLICE_S)
    client.send(b"event")
    assert client.received == b""
    assert not client.connection.eof_received()
    assert client.received == b"event"


class Carried(asyncio.Protocol):
    """What a WebSocket carries. Each read costs a whole time slice."""

    def __init__(self, client):
        self.reads = []
        self._connection = client.connection
        ServedWebSocket(client.connection, self)

    def data_received(self, data):
        self.reads.append(data)
        self._connection.charge(KEY_SLICE_S)


def message(data, opcode=Opcode.BINARY):
    return Frame(opcode, data).serialize(mask=True)


@pytest.mark.parametrize("last_bytes", [1, 5_000])
@pytest.mark.parametrize(("caller", "most"), [(SHOP, 64 * 1024), (ACME, 8 * 1024)])
async def test_a_large_websocket_message_waits_for_time_slices_as_other_reads_do(
    admission, caller, most, last_bytes
):
    client, payloads = Client(admission, caller), [random.Random(1).randbytes(150_000), b"small"]
    carried, first = Carried(client), message(payloads[0])
    client.send(first[:-last_bytes])
    await iterations_until(lambda: client.socket.reads)
    client.send(first[-last_bytes:])
    assert len(carried.reads) == 1
    client.send(message(payloads[1]) + message(payloads[0]) + message(b"", Opcode.CLOSE))
    await iterations_until(lambda: client.socket.is_closed)
    assert b"".join(carried.reads) == b"".join([*payloads, payloads[0]])
    assert max(map(len, carried.reads)) <= most
    assert admission.buffer_bytes == 0


async def test_a_keys_last_websocket_messages_are_delivered_before_tls_closes_its_connection(admission):
    client = Client(admission, SHOP)
    carried, payload = Carried(client), random.Random(1).randbytes(100_000)
    client.socket._extra["ssl_object"] = object()
    client.send(2 * message(payload))
    assert not client.connection.eof_received()
    assert b"".join(carried.reads) == 2 * payload
