"""The blocking client: the same answers, from threads without a loop."""

import asyncio
import inspect
import os
import signal
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from typing import get_type_hints

import fake_gateway as fake
import pytest
from fake_gateway import FakeGateway

from tallymark import (
    Accounts,
    AlertSubscription,
    AsyncAccounts,
    AsyncAlerts,
    AsyncClient,
    AsyncFeatures,
    AsyncKeys,
    AsyncLoads,
    AsyncMetrics,
    AsyncSenders,
    AsyncStripe,
    AsyncWebhooks,
    BackpressureError,
    BlockingAlerts,
    BlockingAlertSubscription,
    BlockingKeys,
    BlockingLoads,
    Client,
    Event,
    Features,
    IngestError,
    InvalidRequestError,
    Metrics,
    OutcomeUnknownError,
    Senders,
    Stripe,
    UnavailableError,
    Webhooks,
    current_billing_period,
    current_month,
)
from tallymark.blocking.thread import LoopThread, _Call
from tallymark_protocol import messages as m
from tallymark_protocol.errors import ErrorCode


@pytest.fixture
def gateway():
    """A gateway on a loop of its own, in a thread."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    running = FakeGateway()
    running.loop = loop
    asyncio.run_coroutine_threadsafe(running.start(), loop).result()

    yield running
    asyncio.run_coroutine_threadsafe(running.stop(), loop).result()
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


@pytest.fixture
def client(gateway):
    """A blocking client connected to it."""
    with Client([gateway.address], timeout=5) as connected:
        yield connected


def test_ingest(client, gateway):
    """The blocking client stores events and columns and reports bad events, as the asynchronous one does."""
    receipt = client.ingest([Event(1, "m"), Event(-1, "m"), Event(2, "m")])
    assert (receipt.n_stored, receipt.n_rejected) == (2, 1)
    assert client.ingest_columns("m", account_ids=[3, 4]).n_stored == 2
    assert client.ingest(Event(i, "m") for i in (5, 6)).n_stored == 2
    assert gateway.cluster.counted() == [1, 2, 3, 4, 5, 6]


def test_many_threads(client, gateway):
    """Threads share one client; each call gets its own answer."""
    counts = []

    def work(first):
        counts.extend(client.ingest([Event(first + i, "m")]).n_stored for i in range(25))

    threads = [threading.Thread(target=work, args=(n * 25,)) for n in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sum(counts) == 200
    assert gateway.cluster.counted() == list(range(200))


def test_retry_is_blocking(client, gateway):
    """An exception's retry() returns the receipt itself, or raises again."""
    gateway.script.extend([fake.silent_after, fake.silent])
    with pytest.raises(UnavailableError) as caught:
        client.ingest(Event(1, "m"), timeout=0.02)
    assert caught.value.receipt.unknown == [0]
    with pytest.raises(UnavailableError) as again:
        caught.value.retry(timeout=0.02)
    assert again.value.retry().n_stored == 1
    assert gateway.cluster.counted() == [1]


def test_retry_is_blocking_after_other_calls(client, gateway):
    """A call that stores events in its own way raises the same errors, whose retry() returns the receipt,
    too.
    """
    gateway.script.append(fake.silent_after)
    with pytest.raises(IngestError) as caught:
        client.grant(1, "exports", None, timeout=0.02)  # a small amount would need a lookup first
    assert caught.value.retry().ok


def test_same_events_again(client, gateway):
    """Calling again with the same objects counts once."""
    gateway.script.append(fake.silent_after)
    sent = [Event(1, "m"), Event(2, "m")]
    with pytest.raises(UnavailableError):
        client.ingest(sent, timeout=0.02)
    assert client.ingest(sent).n_stored == 2
    assert gateway.cluster.counted() == [1, 2]


def test_queries(client, gateway):
    """The blocking client has queries, metrics and the iterator of events."""
    gateway.answers[m.QueryTotals] = m.QueryResult([], 0, 1)
    gateway.answers[m.MetricList] = m.MetricsResult([])
    records = [m.EventRecord(1, "m", i, 0, 0, 0, {}, None, 0, i) for i in range(5)]

    def page(call):
        start = int(call.cursor or 0)
        end = start + call.limit
        return m.EventsPage(records[start:end], str(end) if end < 5 else "")

    gateway.answers[m.QueryEvents] = page
    assert client.query(1, "m", current_month()).value.count == 0
    assert client.query(1, "m", current_billing_period(31)).count == 0
    assert client.metrics.list() == []
    assert client.metrics.zones(["m"]) == {}
    for size in (1, 2, 5, 10):
        assert [event.offset for event in client.list_events(1, 0, 10, page_size=size)] == list(range(5))
    with pytest.raises(InvalidRequestError, match="page_size"):
        next(client.list_events(1, 0, 10, page_size=0))


def public_methods(kind):
    """Return the methods of a class by name, without those that only this project calls."""
    found = inspect.getmembers(kind, inspect.isfunction)
    return {name: method for name, method in found if name[0] != "_" and name != "keep"}


@pytest.mark.parametrize(
    "kinds",
    [
        (AsyncClient, Client),
        (AsyncMetrics, Metrics),
        (AsyncFeatures, Features),
        (AsyncAccounts, Accounts),
        (AsyncLoads, BlockingLoads),
        (AsyncAlerts, BlockingAlerts),
        (AlertSubscription, BlockingAlertSubscription),
        (AsyncStripe, Stripe),
        (AsyncWebhooks, Webhooks),
        (AsyncSenders, Senders),
        (AsyncKeys, BlockingKeys),
    ],
    ids=lambda kinds: kinds[1].__name__,
)
def test_the_blocking_client_has_all_methods(kinds):
    """Every public method of the other client, with the same parameters, types, defaults and docstring."""
    there, here = map(public_methods, kinds)
    assert there.keys() == here.keys()
    for name, method in there.items():
        wanted = [one for one in inspect.signature(method).parameters.values() if one.name[0] != "_"]
        assert [*inspect.signature(here[name]).parameters.values()] == wanted, name
        assert here[name].__doc__ == method.__doc__, name
        assert not inspect.iscoroutinefunction(here[name]), name
        assert here[name].__qualname__ == f"{kinds[1].__name__}.{name}"
        assert get_type_hints(here[name]).keys() == get_type_hints(method).keys(), name


def test_docstrings_are_right_for_both_clients():
    """A docstring that shows `await` or `async with` shows the way without them as well."""
    for kind in (Client, Metrics, Accounts, BlockingLoads, BlockingAlerts, Webhooks, Senders, BlockingKeys):
        for name, method in public_methods(kind).items():
            assert "await " not in method.__doc__, name
            assert "async " not in method.__doc__ or "`with`" in method.__doc__, name


def test_wrong_arguments_are_reported_for_the_blocking_method(client):
    """A call with wrong arguments names the method that was called."""
    with pytest.raises(
        TypeError, match=r"^Client\.query\(\) missing 1 required positional argument: 'period'"
    ):
        client.query(1, "m")
    with pytest.raises(TypeError, match=r"^Metrics\.get\(\) got an unexpected keyword argument 'metric'"):
        client.metrics.get(metric="m")
    with pytest.raises(TypeError, match=r"^Client\.ingest\(\) got an unexpected keyword argument 'seconds'"):
        client.ingest([], seconds=1)


def test_events_are_read_on_the_thread_of_the_caller(client):
    """An iterable of events may refer to objects that belong to the caller's thread, such as a database's
    cursor.
    """
    threads = set()

    def events():
        threads.add(threading.current_thread())
        yield Event(1, "m")

    client.ingest(events())
    assert threads == {threading.current_thread()}


def test_life(gateway):
    """Before connecting and after closing, calls raise an error that says why; closing twice is allowed."""
    client = Client(gateway.address)
    with pytest.raises(InvalidRequestError, match="isn't connected"):
        client.ingest(Event(1, "m"))
    client.connect()
    client.ingest(Event(1, "m"))
    client.close()
    client.close()
    with pytest.raises(UnavailableError, match="closed"):
        client.ingest(Event(1, "m"))
    with pytest.raises(UnavailableError, match="closed"):
        client.connect()


async def test_not_connected_after_a_failed_connect():
    """After a failed connect the error has advice for code without an event loop."""
    address = FakeGateway()
    await address.start()
    await address.stop()
    client = Client(address.address)
    with pytest.raises(UnavailableError):
        client.connect(timeout=0.01)
    with pytest.raises(InvalidRequestError, match=r"use `with`, or call connect\(\)"):
        client.ingest(Event(1, "m"))
    client.close()


def refuse_for_capacity(client, monkeypatch, events) -> None:
    """Have a call fail before anything of it is sent."""
    monkeypatch.setattr("tallymark.events.sender.FLIGHTS_MAX", 0)
    with pytest.raises(BackpressureError):
        client.ingest(events, timeout=0.01)
    monkeypatch.undo()


def in_child(work) -> None:
    """Run it in a forked process, which ends with it; it must not raise."""
    child = os.fork()
    if child == 0:
        status = 1
        try:
            work()
            status = 0
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(status)
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == 0


@pytest.mark.ci
@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_threads_of_a_forked_child(client, gateway):
    """The threads of a forked child may begin at the same time, as the workers of a preloaded web server
    do.
    """
    client.ingest(Event(1, "m"))

    def work():
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda account: client.ingest(Event(account, "m")), range(2, 18)))

    for _ in range(5):
        in_child(work)
    assert sorted(gateway.cluster.counted()) == sorted([1, *range(2, 18)] * 5)[4:]


@pytest.mark.ci
@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_a_forked_child_waits_for_a_gateway(client, gateway):
    """A forked child waits for a gateway that is away as its parent does, but for nothing of its parent's."""
    first, second = Event(1, "m"), Event(2, "m")
    gateway.script.append(fake.silent)
    with pytest.raises(UnavailableError):
        client.ingest([first, second], timeout=0.02)
    gateway.script.append(fake.hold)
    with ThreadPoolExecutor(1) as pool:
        resumed = pool.submit(
            client.ingest, first, timeout=2.0
        )  # whose chunk is under way when the fork comes
        assert gateway.holding.wait(10)

        def work():
            addresses, client._async._addresses = client._async._addresses, ["127.0.0.1:1"]
            with pytest.raises(UnavailableError):
                client.ingest(Event(3, "m"), timeout=0.02)
            client._async._gateways._given = addresses
            assert client.ingest(second, timeout=10).n_stored == 1

        in_child(work)
        assert resumed.exception() is not None or resumed.result().n_stored == 1


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_a_chunk_that_found_no_capacity_has_one_identity_in_parent_and_child(client, gateway, monkeypatch):
    """If parent and child send the events of the same waiting chunk, the second is refused, and each event
    counts once.
    """
    first, second = Event(1, "m"), Event(2, "m")
    refuse_for_capacity(client, monkeypatch, [first, second])

    def work():
        assert client.ingest(second).n_stored == 1

    in_child(work)
    assert gateway.cluster.counted() == [1, 2]
    ((producer, sequence),) = {key[:2] for key in gateway.cluster.first}
    seen = []

    def refuse(gateway, peer, frame):
        chunk = fake.FakeChunk(frame.body)
        seen.append((chunk.producer, chunk.sequence))
        as_a_store_does = fake.fail_partition(*range(4), code=ErrorCode.SEQUENCE_REUSED, retriable=False)
        as_a_store_does(gateway, peer, frame)

    gateway.script.append(refuse)
    with pytest.raises(OutcomeUnknownError, match="another process"):
        client.ingest(first)
    assert seen == [(producer, sequence)]


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_a_parent_knows_nothing_of_what_its_child_sends(client, gateway):
    """After a fork, events whose own try stored nothing are still unknown to the parent, because the child
    may send them.
    """
    left = Event(1, "m")
    nothing_stored = fake.fail_partition(*range(4), code=ErrorCode.INTERNAL, retriable=False)
    gateway.script.append(nothing_stored)
    with pytest.raises(IngestError) as caught:
        client.ingest(left)
    assert (caught.value.receipt.unknown, caught.value.receipt.not_stored) == ([], [0])

    def work():
        assert client.ingest(left).n_stored == 1

    in_child(work)
    gateway.script.append(nothing_stored)
    with pytest.raises(IngestError) as caught:
        client.ingest(left)
    assert (caught.value.receipt.unknown, caught.value.receipt.not_stored) == ([0], [])


@pytest.mark.ci
@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_a_parent_that_reaches_nobody_knows_nothing_either(client, gateway, monkeypatch):
    """After a fork, a parent that reaches no gateway doesn't take its earlier knowledge of a chunk for
    certain.
    """
    monkeypatch.setattr("tallymark.events.sender.FLIGHTS_MAX", 0)
    count = 80_000
    with pytest.raises(IngestError) as caught:
        client.ingest_columns("m", account_ids=list(range(count)), timeout=0.01)
    refused = caught.value
    assert len(refused.receipt.not_stored) == count

    def work():
        monkeypatch.undo()
        assert refused.retry(timeout=60).n_stored == count

    in_child(work)
    with pytest.raises(IngestError) as caught:
        refused.retry(timeout=0.01)
    assert (len(caught.value.receipt.unknown), caught.value.receipt.not_stored) == (count, [])


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_a_chunk_under_way_at_a_fork(client, gateway, monkeypatch):
    """A child may resume a chunk in flight through another of its events, so a refusal doesn't settle it for
    the parent.
    """
    first, second = Event(1, "m"), Event(2, "m")
    refuse_for_capacity(client, monkeypatch, [first, second])
    gateway.script.append(fake.hold)
    with ThreadPoolExecutor(1) as pool:
        resumed = pool.submit(client.ingest, first)
        assert gateway.holding.wait(10)

        def work():
            assert client.ingest(second).n_stored == 1

        in_child(work)
        peer, frame = gateway.held.pop()
        refuse = fake.fail_partition(*range(4), code=ErrorCode.INTERNAL, retriable=False)
        asyncio.run_coroutine_threadsafe(_call(refuse, gateway, peer, frame), gateway.loop).result()
        with pytest.raises(IngestError) as caught:
            resumed.result()
    assert (caught.value.receipt.unknown, caught.value.receipt.not_stored) == ([0], [])


async def _call(action, *args):
    action(*args)


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_a_late_resumption_after_a_fork_is_refused(client, gateway, monkeypatch):
    """A chunk that a child resumes too late is refused, because the stores may have forgotten the parent's
    try.
    """
    left = Event(1, "m")
    refuse_for_capacity(client, monkeypatch, left)

    def work():
        assert client.ingest(left).n_stored == 1

    in_child(work)
    loop = client._async._loop
    now = loop.time
    monkeypatch.setattr(loop, "time", lambda: now() + 21 * 60)
    with pytest.raises(OutcomeUnknownError):
        client.ingest(left)
    assert gateway.cluster.counted() == [1]


def test_an_answer_that_comes_while_a_signal_handler_gives_up(client, gateway, monkeypatch):
    """If a signal handler interrupts a call that has just been answered, the same events still count once."""
    answered = threading.Event()
    end = _Call._end

    class TimeIsUpError(Exception):
        pass

    def end_and_tell(call, task):
        end(call, task)
        answered.set()

    def give_up(*_):
        gateway.loop.call_soon_threadsafe(gateway.release)
        assert answered.wait(10)  # the answer is there, and this thread has not taken it
        raise TimeIsUpError

    monkeypatch.setattr(_Call, "_end", end_and_tell)

    gateway.script.append(fake.hold)
    event = Event(1, "m")
    before = signal.signal(signal.SIGUSR1, give_up)
    try:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(_interrupt_after, gateway.holding)
            with pytest.raises(TimeIsUpError):
                client.ingest(event)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert client.ingest(event).n_stored == 1
    assert gateway.cluster.counted() == [1]


def test_a_call_that_is_interrupted_as_it_begins(client, gateway, monkeypatch):
    """If a call is interrupted right at its start, the same events still count once."""
    loop = client._thread.loop
    submit = loop.call_soon_threadsafe

    def interrupted(callback):
        monkeypatch.undo()
        submit(callback)
        raise KeyboardInterrupt

    monkeypatch.setattr(loop, "call_soon_threadsafe", interrupted)
    event = Event(1, "m")
    with pytest.raises(KeyboardInterrupt):
        client.ingest(event)
    assert client.ingest(event).n_stored == 1
    assert gateway.cluster.counted() == [1]


def test_a_repeat_that_is_interrupted_before_the_client_takes_it_up(client, gateway, monkeypatch):
    """If a repeated call is interrupted at its start, the client still knows the events stored by the first
    call.
    """
    loop = client._thread.loop
    submit = loop.call_soon_threadsafe
    event = Event(1, "m")
    gateway.script.append(fake.silent_after)
    with pytest.raises(UnavailableError):
        client.ingest(event, timeout=0.02)
    gate = threading.Event()
    for _ in range(2):

        def interrupted(callback):
            monkeypatch.undo()
            submit(gate.wait)  # the client's thread is busy
            submit(callback)
            raise KeyboardInterrupt

        monkeypatch.setattr(loop, "call_soon_threadsafe", interrupted)
        with pytest.raises(KeyboardInterrupt):
            client.ingest(event)
        gate.set()
    assert client.ingest(event).n_stored == 1
    assert gateway.cluster.counted() == [1]


def _interrupt_after(event):
    assert event.wait(10)
    signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)


def test_closing_ends_calls_of_other_threads(client, gateway):
    """Closing the client ends calls of other threads, also calls between two tries."""
    asked = threading.Event()

    def refuse(_):
        asked.set()
        return fake.error(ErrorCode.PARTITION_UNAVAILABLE)

    gateway.answers[m.QueryRealtime] = refuse
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(client.query_realtime, 1, "m", timeout=60)
        assert asked.wait(10)
        client.close(timeout=0.01)
        with pytest.raises(UnavailableError):
            call.result()


def test_a_call_that_comes_while_the_loop_ends_is_refused():
    """A call that comes while the loop ends is refused, because its thread would wait for ever."""
    thread = LoopThread()
    outcomes = []
    begun = threading.Event()

    def call_late():
        try:
            thread.run(asyncio.sleep(3_600))
        except UnavailableError as error:
            outcomes.append(error.message)

    late = threading.Thread(target=call_late, daemon=True)

    async def work():
        begun.set()
        try:
            await asyncio.sleep(3_600)
        finally:  # cancelled, as the loop ends
            late.start()
            late.join(10)

    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(thread.run, work())
        assert begun.wait(10)
        thread.stop()
        with pytest.raises(UnavailableError):
            call.result()
    assert outcomes == ["the client is closed"]


def test_a_signal_handler_may_close_the_client_while_a_call_begins(monkeypatch):
    """If a signal handler closes the client at the start of a call, the call raises the error for a closed
    client.
    """
    thread = LoopThread()

    def interrupted(callback):
        monkeypatch.undo()
        thread.stop()
        return thread.loop.call_soon_threadsafe(callback)

    monkeypatch.setattr(thread.loop, "call_soon_threadsafe", interrupted)
    with pytest.raises(UnavailableError, match="closed"):
        thread.run(asyncio.sleep(0))


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_fork(client, gateway):
    """A child's copy of the client has its own connection, thread and identity."""
    client.ingest(Event(1, "m"))
    child = os.fork()
    if child == 0:
        status = 1
        try:
            status = 0 if client.ingest(Event(2, "m")).n_stored == 1 else 2
        finally:
            os._exit(status)
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == 0
    assert client.ingest(Event(3, "m")).n_stored == 1
    assert gateway.cluster.counted() == [1, 2, 3]
    assert len({producer for producer, _, _ in gateway.cluster.first}) == 2
