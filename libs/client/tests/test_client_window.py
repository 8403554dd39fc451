"""Bounds: the sequence window, chunks under way, closing, forking, and the table of unresolved events."""

import asyncio
import os
import random

import fake_gateway as fake
import msgspec
import pytest
from fake_gateway import FakeGateway, until

from tallymark import (
    AsyncClient,
    Event,
    IngestError,
    InvalidRequestError,
    OutcomeUnknownError,
    UnavailableError,
)
from tallymark.connections import gateways
from tallymark.events import sender as sender_module
from tallymark.events.sender import SPAN_MAX, Flight, FlightState, Forks
from tallymark.events.unresolved import SECONDS_MAX, UnresolvedEvents
from tallymark_protocol.chunks.events import prepare_events


@pytest.fixture
async def gateway():
    """One gateway of a cluster of four partitions."""
    async with FakeGateway() as running:
        yield running


@pytest.fixture
async def client(gateway):
    """A client connected to it."""
    async with AsyncClient([gateway.address], timeout=5, _rng=random.Random(1)) as connected:
        yield connected


def identities(gateway):
    """(producer, sequence) of all chunks stored."""
    return {(producer, sequence) for producer, sequence, _ in gateway.cluster.first}


async def test_span_of_unresolved_sequences_is_bounded(client, gateway):
    """While one chunk is unresolved, only so many sequences follow it; the next ones have another
    identity.
    """
    gateway.script.append(fake.hold)
    first = asyncio.create_task(client.ingest(Event(1, "m")))
    await until(lambda: gateway.held)
    await asyncio.gather(*[client.ingest(Event(i, "m")) for i in range(SPAN_MAX + 9)])
    gateway.release()
    assert (await first).n_stored == 1
    stored = identities(gateway)
    assert len(stored) == SPAN_MAX + 10
    producers = {producer for producer, _ in stored}
    assert len(producers) == 2
    for producer in producers:
        sequences = [sequence for known, sequence in stored if known == producer]
        assert max(sequences) - min(sequences) < SPAN_MAX


async def test_abandoned_chunk_does_not_block(client, gateway):
    """A chunk whose caller has left is passed by under a new producer id, and can still be resumed."""
    gateway.script.append(fake.silent_after)
    left = Event(1, "m")
    with pytest.raises(UnavailableError):
        await client.ingest(left, timeout=0.02)
    for i in range(SPAN_MAX + 5):
        assert (await client.ingest(Event(i, "m"))).n_stored == 1
    assert len({producer for producer, _ in identities(gateway)}) == 2
    assert (await client.ingest(left)).n_stored == 1
    assert gateway.cluster.n_stored == SPAN_MAX + 6
    assert gateway.cluster.repeats == 1


async def test_chunks_under_way_are_bounded_and_fair(client, gateway, monkeypatch):
    """Callers wait if too many chunks are in flight, and are served in order."""
    monkeypatch.setattr(sender_module, "FLIGHTS_MAX", 2)
    gateway.default = fake.hold
    calls = [asyncio.create_task(client.ingest(Event(i, "m"))) for i in range(6)]
    order = []
    for number in range(6):
        calls[number].add_done_callback(lambda _, number=number: order.append(number))
    for done in (2, 4, 6):
        await until(lambda: len(gateway.held) == 2)
        gateway.release()
        await until(lambda done=done: len(order) == done)
    assert order == list(range(6))


async def test_bytes_under_way_are_bounded(client, gateway, monkeypatch):
    """A chunk waits if it exceeds the remaining bytes, but a single chunk is always sent."""
    monkeypatch.setattr(sender_module, "FLIGHT_BYTES_MAX", 100)
    gateway.default = fake.hold
    calls = [asyncio.create_task(client.ingest([Event(i, "m") for i in range(50)])) for _ in range(2)]
    await until(lambda: gateway.held)
    assert len(gateway.requests) == 1
    gateway.release()
    await until(lambda: gateway.held)
    gateway.release()
    assert [(await call).n_stored for call in calls] == [50, 50]


async def test_cancelled_while_waiting_for_capacity(client, gateway, monkeypatch):
    """A caller that gives up in the queue leaves no trace, and the next one gets its turn."""
    monkeypatch.setattr(sender_module, "FLIGHTS_MAX", 1)
    gateway.script.append(fake.hold)
    first = asyncio.create_task(client.ingest(Event(1, "m")))
    await until(lambda: gateway.held)
    second = asyncio.create_task(client.ingest(Event(2, "m")))
    third = asyncio.create_task(client.ingest(Event(3, "m")))
    await until(lambda: len(client._sender._admissions) == 2)
    second.cancel()
    with pytest.raises(asyncio.CancelledError):
        await second
    gateway.release()
    assert (await first).n_stored == (await third).n_stored == 1
    assert gateway.cluster.counted() == [1, 3]


async def test_close_finishes_what_is_under_way(gateway):
    """close() waits for answers that come in time."""
    client = await AsyncClient([gateway.address]).connect()
    gateway.script.append(fake.hold)
    call = asyncio.create_task(client.ingest(Event(1, "m")))
    await until(lambda: gateway.held)
    closing = asyncio.create_task(client.close())
    await asyncio.sleep(0)
    with pytest.raises(UnavailableError, match="closed"):
        await client.ingest(Event(2, "m"))
    gateway.release()
    await closing
    assert (await call).n_stored == 1


async def test_close_does_not_wait_for_ever(gateway):
    """At the end of close() unanswered chunks are unresolved, and their callers get an error."""
    client = await AsyncClient([gateway.address]).connect()
    gateway.script.append(fake.silent)
    call = asyncio.create_task(client.ingest(Event(1, "m")))
    await until(lambda: gateway.requests)
    await client.close(timeout=0.02)
    with pytest.raises(UnavailableError, match="closed") as caught:
        await call
    assert caught.value.receipt.unknown == [0]
    await client.close()


async def test_close_sends_nothing_that_waited_for_capacity(gateway, monkeypatch):
    """Closing the client refuses chunks that wait for capacity at once, and none of their events is
    stored.
    """
    monkeypatch.setattr(sender_module, "FLIGHTS_MAX", 1)
    gateway.default = fake.silent_after
    client = await AsyncClient([gateway.address], timeout=60).connect()
    calls = [asyncio.create_task(client.ingest(Event(i, "m"))) for i in (1, 2)]
    await until(lambda: client._sender._admissions)
    await client.close(timeout=0.01)
    first, second = await asyncio.gather(*calls, return_exceptions=True)
    assert (first.receipt.unknown, first.receipt.not_stored) == ([0], [])
    assert (second.receipt.unknown, second.receipt.not_stored) == ([], [0])
    assert gateway.cluster.counted() == [1]


async def test_each_caller_waits_for_as_long_as_it_said(client, gateway, monkeypatch):
    """Each caller waits for its own timeout, also if a more patient caller gets the capacity."""
    monkeypatch.setattr(sender_module, "FLIGHTS_MAX", 2)
    gateway.default = fake.silent
    calls = [
        asyncio.create_task(client.ingest(Event(1, "m"), timeout=seconds)) for seconds in (0.02, 0.04, 3_600)
    ]
    for call in calls[:2]:
        with pytest.raises(UnavailableError):
            await asyncio.wait_for(call, 60)
    calls[2].cancel()


async def test_chunks_of_gone_callers_are_not_kept_for_a_gateway(client, gateway):
    """Memory doesn't grow with the chunks of callers that have gone while no gateway can be reached."""
    await gateway.stop()
    await until(lambda: client._gateways.link is None)
    for _ in range(3):
        with pytest.raises(UnavailableError):
            await client.ingest_columns("m", account_ids=[1, 2], timeout=0.01)
    assert not client._sender._queue


async def test_a_caller_that_goes_leaves_the_chunk_to_others(client, gateway, monkeypatch):
    """If one caller of a chunk gives up, the chunk goes on for the others, also while it waits for
    capacity.
    """
    first, second = Event(1, "m"), Event(2, "m")
    gateway.script.append(fake.silent)
    with pytest.raises(UnavailableError):
        await client.ingest([first, second], timeout=0.01)
    monkeypatch.setattr(sender_module, "FLIGHTS_MAX", 1)
    gateway.script.append(fake.hold)
    going = asyncio.create_task(client.ingest(first))
    await until(lambda: gateway.held)
    staying = asyncio.create_task(client.ingest([second, Event(3, "m")]))
    await until(lambda: client._sender._admissions)
    going.cancel()
    await asyncio.gather(going, return_exceptions=True)
    gateway.release()
    assert (await staying).n_stored == 2
    assert gateway.cluster.counted() == [1, 2, 3]


async def test_use_outside_its_life(gateway):
    """Before connecting and after closing, every call raises an error that says why."""
    client = AsyncClient(gateway.address)
    with pytest.raises(InvalidRequestError, match="isn't connected"):
        await client.ingest(Event(1, "m"))
    async with client:
        await client.ingest(Event(1, "m"))
    for call in (client.ingest(Event(1, "m")), client.metrics.list(), client.connect()):
        with pytest.raises(UnavailableError, match="closed"):
            await call
    with pytest.raises(InvalidRequestError, match="host:port"):
        await AsyncClient("nowhere").connect()


async def test_nobody_there(gateway):
    """Without a gateway connecting fails after the timeout, and can be tried again."""
    await gateway.stop()
    client = AsyncClient(gateway.address)
    with pytest.raises(UnavailableError, match="no gateway could be reached"):
        await client.connect(timeout=0.05)
    await gateway.start(gateway.port)
    await client.connect()
    assert (await client.ingest(Event(1, "m"))).n_stored == 1
    await client.close()


async def test_a_server_that_hangs_up_may_want_encryption():
    """The error says what to pass, rather than how to start a server."""
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    client = AsyncClient(f"127.0.0.1:{port}")
    with pytest.raises(UnavailableError, match="was lost; if the server has certificates, pass `tls`"):
        await client.connect(timeout=0.2)
    await client.close()
    server.close()
    await server.wait_closed()


async def test_waiting_for_a_server_is_told(gateway, caplog, monkeypatch):
    """The client logs once, long before the timeout, that it waits for a server."""
    monkeypatch.setattr(gateways, "TELL_SECONDS", 0.0)
    monkeypatch.setattr(gateways, "BACKOFF_MAX", 0.001)
    await gateway.stop()
    client = AsyncClient(gateway.address)
    with pytest.raises(UnavailableError) as raised:
        await client.connect(timeout=0.2)
    reason = f"no gateway could be reached: can't connect to {gateway.address}: connection refused"
    assert raised.value.message == f"{reason}; `tallymark dev` starts a server"
    assert [record.message for record in caplog.records] == [f"{raised.value.message} (trying again)"]


@pytest.mark.parametrize("address", ["localhost", "localhost:x", "tcp://localhost:7001", ":7001", "h:70000"])
async def test_what_is_no_address(address):
    """An invalid address is refused at once, not after a timeout."""
    with pytest.raises(InvalidRequestError, match="is not an address of the form host:port"):
        await AsyncClient(address).connect()


async def test_another_loop(client):
    """A client says so when it is used from a loop that isn't its own."""

    def elsewhere():
        with asyncio.Runner() as runner, pytest.raises(InvalidRequestError, match="another event loop"):
            runner.run(client.ingest(Event(1, "m")))
        return True

    assert await asyncio.to_thread(elsewhere)


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
async def test_fork_renews_the_identity(client, gateway):
    """A forked child gets a new producer id, and leaves the parent's connection alone."""
    await client.ingest(Event(1, "m"))
    producer = client._sender._producer.producer_id
    unresolved = Event(2, "m")
    gateway.script.append(fake.silent_after)
    with pytest.raises(UnavailableError):
        await client.ingest(unresolved, timeout=0.02)
    read, write = os.pipe()
    gateways = client._gateways
    child = os.fork()
    if child == 0:
        ok = False
        try:
            # Only what needs no loop: this process has the test runner's in it.
            is_reset = client._loop is None and client._connects_itself and len(client._unresolved) == 1
            is_closed = not any(link.is_open for link in gateways._links)
            ok = is_reset and is_closed and gateways in client._inherited
        finally:  # an error must not return to the test runner
            os.write(write, b"%d %d" % (ok, client._rng.getrandbits(64)))
            os._exit(0)
    os.waitpid(child, 0)  # noqa: ASYNC222  # the child does nothing but write
    ok, number = os.read(read, 100).split()
    os.close(read)
    os.close(write)
    assert ok == b"1"
    assert int(number) != producer
    assert client._sender._producer.producer_id == producer
    assert (await client.ingest(Event(3, "m"))).n_stored == 1
    assert len(gateway.peers) == 1


async def test_child_connects_anew(client, gateway):
    """What a child does with its copy: a new connection and identity, and unresolved chunks keep theirs."""
    gateway.script.append(fake.silent_after)
    unresolved = Event(2, "m")
    with pytest.raises(UnavailableError):
        await client.ingest(unresolved, timeout=0.02)
    before = client._sender
    Forks.add()
    client._after_fork()  # as in the child; the parent's part is over here
    assert (await client.ingest(Event(3, "m"))).n_stored == 1
    assert (await client.ingest(unresolved)).n_stored == 1
    assert client._sender is not before
    assert gateway.cluster.counted() == [2, 3]
    assert len({producer for producer, _ in identities(gateway)}) == 2
    before.close()
    for task in [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]:
        if task is not client._gateways._refresher:
            task.cancel()


async def test_a_child_goes_on_with_a_call_of_its_parent(client, gateway):
    """An exception from before a fork resumes its chunks in the child, also if the child gives up in
    between.
    """
    gateway.script += [fake.silent_after, fake.silent]
    with pytest.raises(UnavailableError) as caught:
        await client.ingest_columns("m", account_ids=[1, 2], timeout=0.02)
    before = client._sender
    Forks.add()
    client._after_fork()  # as in the child; the parent's part is over here
    while gateway.script:  # a try may end before the child has connected
        with pytest.raises(UnavailableError):
            await caught.value.retry(timeout=0.02)
    assert not client._sender._active
    assert (await caught.value.retry()).n_stored == 2
    assert gateway.cluster.counted() == [1, 2]
    before.close()
    for task in [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]:
        if task is not client._gateways._refresher:
            task.cancel()


async def test_a_child_knows_nothing_of_what_its_parent_sends(client, gateway):
    """After a fork the child can't know whether the parent has sent a chunk, even if its own try stored
    nothing.
    """
    await gateway.stop()
    await until(lambda: client._gateways.link is None)
    left = Event(1, "m")
    with pytest.raises(UnavailableError) as caught:
        await client.ingest(left, timeout=0.02)
    assert caught.value.receipt.not_stored == [0]
    before, connector = client._sender, client._gateways._connector
    Forks.add()
    client._after_fork()  # as in the child; the parent's part is over here
    before.close()
    connector.cancel()
    await gateway.start(gateway.port)
    gateway.script.append(fake.fail_partition(*range(4), code=fake.ErrorCode.INTERNAL, retriable=False))
    with pytest.raises(IngestError) as caught:
        await client.ingest(left)
    assert (caught.value.receipt.unknown, caught.value.receipt.not_stored) == ([0], [])
    assert (await client.ingest(left)).n_stored == 1


async def test_an_identity_that_another_process_has_used(client, gateway):
    """If parent and child send the same chunk, the second is refused, though the first one's events are
    stored.
    """
    gateway.script.append(
        fake.fail_partition(*range(4), code=fake.ErrorCode.SEQUENCE_REUSED, retriable=False)
    )
    with pytest.raises(OutcomeUnknownError, match="another process") as caught:
        await client.ingest(Event(1, "m"))
    assert (caught.value.receipt.unknown, caught.value.receipt.not_stored) == ([0], [])


def links(ping_after_s, silence_max_s):
    """Options of links that notice silence sooner than a test ends."""
    return msgspec.structs.replace(
        gateways.LINK_OPTIONS, ping_after_s=ping_after_s, silence_max_s=silence_max_s
    )


async def test_silent_gateway_is_left(gateway, monkeypatch):
    """If a gateway owes an answer and doesn't answer pings, the client reconnects and sends the chunk
    again.
    """
    monkeypatch.setattr(gateways, "LINK_OPTIONS", links(0.001, 0.02))
    async with AsyncClient([gateway.address], timeout=5) as client:
        gateway.script.append(fake.hang)
        first = client._gateways.link
        assert (await client.ingest(Event(1, "m"))).n_stored == 1
        assert client._gateways.link is not first
    assert gateway.cluster.counted() == [1]


async def test_a_link_that_was_idle_for_long_is_not_taken_for_silent(gateway, monkeypatch):
    """Silence counts from when an answer is owed."""
    monkeypatch.setattr(gateways, "LINK_OPTIONS", links(1_000.0, 0.0))
    async with AsyncClient([gateway.address], timeout=5) as client:
        gateway.script.append(fake.hold)
        first = client._gateways.link
        first.last_received -= 5_000.0
        call = asyncio.create_task(client.ingest(Event(1, "m")))
        await until(lambda: gateway.held)
        first._sweep()
        first._sweep()
        assert first.is_open
        gateway.release()
        assert (await call).n_stored == 1
        assert client._gateways.link is first


async def test_slow_gateway_is_not_left(gateway, monkeypatch):
    """A gateway that answers pings may take its time."""
    monkeypatch.setattr(gateways, "LINK_OPTIONS", links(0.001, 5.0))
    async with AsyncClient([gateway.address], timeout=5) as client:
        gateway.script.append(fake.hold)
        first = client._gateways.link
        call = asyncio.create_task(client.ingest(Event(1, "m")))
        await until(lambda: gateway.held)
        received = first.last_received
        await until(lambda: first.last_received > received)  # a PONG: nothing else is sent
        gateway.release()
        assert (await call).n_stored == 1
        assert client._gateways.link is first


async def test_topology_is_refreshed(client, gateway, monkeypatch):
    """New query nodes are found without a new connection."""
    monkeypatch.setattr("tallymark.connections.gateways.REFRESH_SECONDS_MIN", 0.0)
    gateway.refresh_seconds = 0
    client._gateways.topology = gateway.topology()
    gateway.query_addresses = ["127.0.0.1:1"]
    client._gateways._refresher.cancel()
    client._gateways._refresher = asyncio.create_task(client._gateways._keep_topology())
    await until(lambda: client._gateways.topology.query == ["127.0.0.1:1"])


async def test_parked_chunks_are_freed(client, gateway):
    """The window remembers that a sequence is unresolved, not the chunk."""
    gateway.script.append(fake.error(fake.ErrorCode.INTERNAL, retriable=False))
    with pytest.raises(IngestError):
        await client.ingest_columns("m", account_ids=[1])
    assert list(client._sender._producer.unresolved) == [1]
    assert not client._sender._active


def flights(count):
    """Sent flights of one event each, and their events."""
    made = []
    for number in range(count):
        event = Event(number, "m")
        flight = Flight(prepare_events([event]).bodies[0])
        flight.state = FlightState.PARKED
        made.append((flight, event))
    return made


def test_table_forgets_the_oldest():
    """The table of unresolved events is bounded in number and in age."""
    table = UnresolvedEvents(flights_max=2)
    made = flights(3)
    for now, (flight, event) in enumerate(made):
        table.add(flight, {0: event}, float(now))
    assert len(table) == 2
    assert table.claim(made[0][1]) is None
    assert table.claim(made[1][1]) == (made[1][0], 0)
    assert table.claim(made[1][1]) is None
    table.expire(2 + SECONDS_MAX - 1)
    assert len(table) == 1
    table.expire(2 + SECONDS_MAX)
    assert len(table) == 0
    assert table.claim(made[2][1]) is None


def test_table_counts_age_from_when_an_event_was_last_left():
    """An event's age counts from the last call that left it, however old the entries beside it are."""
    table = UnresolvedEvents()
    ((flight, _),) = flights(1)
    event, neighbour = Event(1, "m"), Event(2, "m")
    table.add(flight, {0: event, 1: neighbour}, now=0.0)
    assert table.claim(event) is not None
    table.add(flight, {0: event}, now=SECONDS_MAX - 1)
    table.expire(SECONDS_MAX + 1)
    assert table.claim(event) is not None


def test_table_that_was_copied_in_the_middle_of_a_change():
    """If a fork copied the table during a change by another thread, the child repairs it."""
    table = UnresolvedEvents()
    ((flight, _),) = flights(1)
    event, half_done = Event(1, "m"), Event(2, "m")
    table.add(flight, {0: event}, now=0.0)
    table.entries[flight].events[1] = half_done
    table.rebuild()
    assert table.claim(half_done) is not None
    table.expire(SECONDS_MAX)
    assert table.claim(event) is None
    assert table._bytes == 0


def test_table_knows_objects_not_equals():
    """An equal event is another event."""
    table = UnresolvedEvents()
    flight, event = flights(1)[0]
    table.add(flight, {0: event}, 0.0)
    assert table.claim(Event(0, "m")) is None
    assert table.claim(event) == (flight, 0)


def test_table_is_bounded_in_bytes():
    """Large chunks are forgotten earlier, but never the one just added."""
    table = UnresolvedEvents(bytes_max=1)
    made = flights(2)
    for flight, event in made:
        table.add(flight, {0: event}, 0.0)
    assert len(table) == 1
    assert table.claim(made[1][1]) is not None


async def test_many_calls_at_once_go_out_in_several_writes(client, gateway):
    """Many simultaneous calls go out in several writes, so that the gateway can begin early, and all in the
    same tick.
    """
    await client.ingest(Event(1, "m"))
    link = client._sender.gateways.link
    written = []

    class Recorder:
        """The link's transport, and what it was given."""

        def __init__(self, transport):
            self.transport = transport

        def __getattr__(self, name):
            return getattr(self.transport, name)

        def write(self, data):
            written.append(len(data))
            self.transport.write(data)

    link._transport = Recorder(link._transport)
    receipts = await asyncio.gather(*[client.ingest(Event(i, "m")) for i in range(50)])
    assert all(receipt.n_stored == 1 for receipt in receipts)
    assert 50 // 8 <= len(written) <= 50 // 8 + 2  # eight requests a write, and one that went alone
    assert max(written) < 2 * sum(written) / len(written)
