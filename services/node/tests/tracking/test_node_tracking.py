"""Tracked events, local takes and queued settlements of the SDK, against a server.

`tests/clients/rules` has the rules of all clients.
"""

import asyncio
import contextlib
import itertools
import json
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import closing

import pytest
from msgspec.structs import replace

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Client,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    OutboxFullError,
    Reason,
    UnavailableError,
    hosts,
)
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol.periods.boundaries import DAY_NS

pytestmark = pytest.mark.ci

LIMIT = 3_000


@pytest.fixture(scope="module")
def client(server):
    """Return a client of a server with the metric `bytes`, and with `calls`, of which each account has
    `LIMIT`.
    """
    with Client(server) as found:
        found.metrics.create(MetricSchema(code="bytes", agg_type=AggType.SUM))
        found.metrics.create(MetricSchema(code="calls"))
        found.features.create(Feature("api", [Draw("calls")], Allowance(LIMIT)))
        yield found


@pytest.fixture
def nowhere():
    """Return an address of this test at which no server answers."""
    with closing(socket.socket()) as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}"


def stored(client, account, metric="bytes"):
    return list(client.list_events(account, 0, 2**62, metric_code=metric))


def run(program, *arguments):
    command = [
        sys.executable,
        "-c",
        f"import os, sys\nfrom tallymark import *\n{program}",
        *map(str, arguments),
    ]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize("has_outbox", [False, True])
def test_events_of_several_threads_count_once(client, server, tmp_path, has_outbox):
    account = f"threads {has_outbox}"
    with Client(server, outbox=tmp_path if has_outbox else None, outbox_bytes=2**21) as tracking:
        event = Event(account, "bytes", 2, properties={"zone": "eu"})
        threads = [
            threading.Thread(target=lambda: [tracking.track(event) for _ in range(1_500)]) for _ in range(3)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        tracking.flush()
        assert client.query_realtime(account, "bytes").value.sum == 9_000
    assert not list(tmp_path.iterdir())
    with pytest.raises(UnavailableError, match="closed"):
        tracking.track(event)


@pytest.mark.parametrize("has_outbox", [False, True])
def test_an_outage_fills_the_queue_and_no_more(client, server, nowhere, tmp_path, has_outbox, caplog):
    account, accepted = f"outage {has_outbox}", []
    away = Client(nowhere, outbox=tmp_path if has_outbox else None, outbox_bytes=2**16)
    with pytest.raises(OutboxFullError, match="outbox_bytes"):
        accepted.extend(away.track(Event(account, "bytes")) for _ in range(2**16))
    with pytest.raises(UnavailableError, match="keeps trying"):
        away.flush(timeout=0.05)
    assert away.close(timeout=0.05) == len(accepted) > 400
    assert f"{len(accepted)} tracked events {'stay in' if has_outbox else 'may be lost'}" in caplog.text
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) <= 2**16
    with Client([server, nowhere], outbox=tmp_path) as heir:
        heir.flush()
    assert len(stored(client, account)) == len(accepted) * has_outbox


def test_what_a_killed_process_and_its_child_leave_counts_once(client, server, tmp_path):
    """Some of their events are stored already."""
    program = """
client = Client(sys.argv[1], outbox=sys.argv[2])
for _ in range(100): client.track(Event("killed", "bytes"))
client.flush()
for _ in range(10): client.track(Event("killed", "bytes"))
if child := os.fork(): os.waitpid(child, 0)
for _ in range(1000): client.track(Event("killed", "bytes"))
os.kill(os.getpid(), 9)
"""
    assert run(program, server, tmp_path).returncode == -signal.SIGKILL
    with Client(server, outbox=tmp_path) as heir:
        heir.flush()
    assert len(stored(client, "killed")) == 2_110
    assert not list(tmp_path.iterdir())


def test_a_program_that_ends_without_closing_stores_its_events(client, server):
    ended = run("Client(sys.argv[1]).track(Event('exit', 'bytes'))", server)
    assert (ended.returncode, ended.stderr, len(stored(client, "exit"))) == (0, "", 1)


def test_a_signal_handler_can_close_the_client_in_the_middle_of_a_call(client, server):
    with Client(server) as tracking:
        tracking.track(Event("signal", "bytes"))
        with tracking._async._tracker.lock:
            assert tracking.close() == 0
    assert len(stored(client, "signal")) == 1


def test_refused_events_are_reported_and_the_others_stored(client, server, tmp_path):
    """Also where the server refuses a whole request for one event that the key doesn't cover."""
    secret = client.keys.create("narrow", "ingest", accounts=["covered"]).secret
    refused = []
    with Client(server, key=secret, outbox=tmp_path, on_refused=refused.append) as tracking:
        for event in (
            Event("covered", "bytes", id="same"),
            Event("covered", "missing"),
            Event("other", "bytes"),
            Event("covered", "bytes", 2, id="same"),
            Event("covered", "bytes", 4),
        ):
            tracking.track(event)
    assert sorted(event.value for event in stored(client, "covered")) == [1, 4]
    found = {(one.event.account_id, one.reason) for one in refused}
    assert (len(refused), found) == (
        3,
        {("covered", Reason.UNKNOWN_METRIC), ("covered", Reason.CONFLICT), ("other", None)},
    )
    lines = [json.loads(line) for line in (tmp_path / "refused.jsonl").read_text().splitlines()]
    assert [line["id"] for line in lines] == [one.event.id for one in refused if not one.is_kept] == ["same"]
    kept = [json.loads(line) for path in tmp_path.glob("refused-*") for line in path.read_text().splitlines()]
    assert {line[3] for line in kept} == {one.event.id for one in refused if one.is_kept}


def test_events_wait_for_a_key_that_may_store_them(client, server, tmp_path):
    refused, secret = [], client.keys.create("reader", "read").secret
    for key in (secret, secret[:-4] + "0000"):
        tracking = Client(server, key=key, outbox=tmp_path, on_refused=refused.append)
        tracking.track(Event("waiting", "bytes"))
        with pytest.raises(UnavailableError, match="key"):
            tracking.flush(timeout=0.5)
        assert tracking.close(timeout=0) == 1
    with Client(server, outbox=tmp_path) as heir:
        heir.flush()
    assert (len(stored(client, "waiting")), refused) == (2, [])


async def test_an_event_whose_id_may_be_forgotten_is_not_sent(client, server, nowhere, tmp_path):
    old, refused = AsyncClient(nowhere, outbox=tmp_path), []
    old._track_options = replace(old._track_options, wall_ns=lambda: time.time_ns() - 30 * DAY_NS - 10**6)
    old.track(Event("old", "bytes"))
    await old.close(timeout=0)
    async with AsyncClient([server, nowhere], outbox=tmp_path, on_refused=refused.append) as heir:
        await heir.flush()
    assert ["3024000 seconds" in one.message for one in refused] == [True]
    assert stored(client, "old") == []


async def test_a_file_that_was_partly_sent_counts_once_after_a_short_window(nowhere, tmp_path):
    outbox, copy, refused = tmp_path / "outbox", tmp_path / "copy", []
    settings = Settings(port=0, data_dir=str(tmp_path / "data"), dedup_window_seconds=2)
    async with dev.running(settings) as node, AsyncClient(node.address) as admin:
        await admin.metrics.create(MetricSchema(code="calls"))
        await admin.ingest(Event("other", "calls"))  # the server is ready
        away = AsyncClient(nowhere, outbox=outbox)
        away.track(Event("acme", "calls"))
        await away.close(timeout=0)
        shutil.copytree(outbox, copy)  # as a process leaves it that dies after sending
        async with AsyncClient([node.address, nowhere], outbox=outbox, on_refused=refused.append) as first:
            await first.flush()
        assert refused == []
        await asyncio.sleep(2.5)  # the window passes
        async with AsyncClient([node.address, nowhere], outbox=copy, on_refused=refused.append) as heir:
            await heir.flush()
        assert (await admin.query_realtime("acme", "calls")).total == 1
    assert ["2 seconds (dedup_window_seconds)" in one.message for one in refused] == [True]


def test_a_stored_event_is_a_duplicate_after_its_period_is_sealed(client, server):
    """So a take-over doesn't report it as refused."""
    schema = MetricSchema(code="sealed")
    client.metrics.create(schema)
    event, refused = Event("sealed", "sealed", timestamp=time.time_ns() - 90 * 86_400 * 10**9, id="first"), []
    assert client.ingest(event).ok
    client.metrics.update(replace(schema, grace_seconds=0))
    with Client(server, on_refused=refused.append) as tracking:
        tracking.track(event)
        tracking.track(replace(event, id="late"))
    assert [(one.event.id, one.reason) for one in refused] == [("late", Reason.PERIOD_SEALED)]


@pytest.mark.parametrize("options", [{"outbox": ""}, {"outbox_bytes": 10}, {"on_refused": asyncio.sleep}])
def test_wrong_arguments_are_refused(server, options):
    with pytest.raises(InvalidRequestError, match=next(iter(options))):
        Client(server, **options)


def test_local_takes_serve_exactly_the_limit(client, server):
    """The first refusal comes after the last unit, and most takes need no request."""
    with Client(server) as taking:
        served = 0
        while taken := taking.take("exact", "calls", local=True):
            served += 1
        assert taking._async._tracker.appended > LIMIT // 2
    assert (served, taken.reason, taken.left) == (LIMIT, Reason.LIMIT_REACHED, 0)
    found = client.entitlement("exact", "api")
    assert (found.used, found.held, found.overage) == (LIMIT, 0, 0)


def test_the_server_decides_a_take_with_an_id(client, server):
    """A share can't tell a retry from a new take."""
    with Client(server) as taking:
        served = 0
        while not (taking._async._tracker and taking._async._tracker.appended):
            served += bool(taking.take("retry", "calls", local=True))
        assert all(taking.take("retry", "calls", id="job", local=True) for _ in range(2))
        assert taking.take("retry", "calls", id="job")
    assert len(stored(client, "retry", "calls")) == served + 1


async def test_an_idle_share_goes_back(client, server):
    async with AsyncClient(server) as taking, asyncio.timeout(30):
        served = 0
        while not (taking._tracker and taking._tracker.appended):
            served += bool(await taking.take("idle", "calls", local=True))
        with pytest.raises(InvalidRequestError):
            await taking.take("idle", "calls", properties={"": ""}, local=True)
        assert (await taking.entitlement("idle", "api")).held
        while (found := await taking.entitlement("idle", "api")).held:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert found.used == served


# ---------------------------------------------------------------- cancellations


async def cancel_until_done(task):
    """Cancel at each turn of the loop, as anyio's scopes do."""
    while not task.done():
        task.cancel()
        await asyncio.sleep(0)


async def balance(found, account):
    await found.flush()
    entitlement = await found.entitlement(account, "api")
    return entitlement.used, entitlement.held


@pytest.mark.parametrize("is_repeated", [False, True])
async def test_a_block_that_is_cancelled_at_any_turn_stores_its_usage_and_holds_nothing(
    client, server, is_repeated
):
    async def work(account, reported):
        async with found.reserve(account, "api", 100) as job:
            job.use({"calls": 3})
            reported.append(3)
            await asyncio.sleep(0)

    async with AsyncClient(server) as found:
        for turns in itertools.count():
            account, reported = f"cancelled {is_repeated} {turns}", []
            await found.account_number(account, registers=True)
            task = asyncio.create_task(work(account, reported))
            for _ in range(turns):
                await asyncio.sleep(0.0002 * (turns > 8))
            if task.done():
                break
            await (
                cancel_until_done(task)
                if is_repeated
                else asyncio.gather(task, asyncio.sleep(0, task.cancel()), return_exceptions=True)
            )
            assert task.cancelled()
            assert await balance(found, account) == (sum(reported), 0), turns
    assert turns > 2


async def test_a_reservation_that_arrives_after_its_cancellation_holds_nothing(client, server):
    async with AsyncClient(server) as found:
        await found.account_number("overtaken", registers=True)
        link, kept = found._gateways.link, []
        request, link.request = link.request, lambda *arguments, **options: kept.append((arguments, options))
        task = asyncio.create_task(found.reserve("overtaken", "api", 100).__aenter__())
        await asyncio.sleep(0)
        link.request = request
        await cancel_until_done(task)
        await found.flush()
        ((arguments, options),) = kept
        request(*arguments, **options)
        assert await found.take("overtaken", "calls")  # it follows on the same connection
        assert await balance(found, "overtaken") == (1, 0)


@pytest.mark.parametrize("is_full", [False, True])
async def test_a_cancelled_settlement_is_stored(client, server, is_full):
    account = f"settled {is_full}"
    async with AsyncClient(server, outbox_bytes=2**16) as found, asyncio.timeout(30):
        await found.hold(account, "api", 100, id="job")
        with contextlib.suppress(OutboxFullError):
            while is_full:
                found.track(Event(1, "bytes"))
        task = asyncio.create_task(found.settle(account, "api", "job", {"calls": 4}))
        await asyncio.sleep(0)
        await cancel_until_done(task)
        while await balance(found, account) != (4, 0):  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_a_generator_that_is_dropped_settles(client, server):
    async def tokens():
        async with found.reserve("dropped", "api", 100) as job:
            job.use({"calls": 2})
            yield

    async with AsyncClient(server) as found:
        stream = tokens()
        await anext(stream)
        await stream.aclose()
        assert await balance(found, "dropped") == (2, 0)


async def test_closing_settles_the_blocks_that_still_run(client, server):
    async with AsyncClient(server) as found:
        job = await found.reserve("open", "api", 100).__aenter__()
        job.use({"calls": 5})
    with pytest.raises(UnavailableError, match="closed"):
        job.use({"calls": 1})
    await job.__aexit__(None, None, None)
    entitlement = client.entitlement("open", "api")
    assert (entitlement.used, entitlement.held) == (5, 0)


def test_an_interrupt_before_a_blocking_block_begins_holds_nothing(client, server, monkeypatch):
    class InterruptedLatch:
        """Interrupts its caller after the call has returned on the client's thread."""

        def __init__(self):
            monkeypatch.undo()
            latch = hosts.new_latch()
            self._wait, self.release = latch.acquire, latch.release

        def acquire(self):
            self._wait()
            raise KeyboardInterrupt

    with Client(server) as found:
        block = found.reserve("never begun", "api", 100)
        monkeypatch.setattr(hosts, "new_latch", InterruptedLatch)
        with pytest.raises(KeyboardInterrupt):
            block.__enter__()
        found.flush()
        assert client.entitlement("never begun", "api").held == 0


def test_an_interrupt_at_the_end_of_a_blocking_block_loses_nothing(client, server, monkeypatch):
    def interrupt(work, **_):
        work.close()
        raise KeyboardInterrupt

    with Client(server) as found:
        block = found.reserve("interrupted", "api", 100)
        block.__enter__().use({"calls": 6})
        with monkeypatch.context() as patch:
            patch.setattr(found._thread, "run", interrupt)
            with pytest.raises(KeyboardInterrupt):
                block.__exit__(None, None, None)
    entitlement = client.entitlement("interrupted", "api")
    assert (entitlement.used, entitlement.held) == (6, 0)


async def test_a_cancelled_take_with_otherwise_is_withdrawn(client, server):
    """Its request isn't served."""
    async with AsyncClient(server) as found:
        assert await found.take("hung up", "calls")
        task = asyncio.create_task(found.take("hung up", "calls", otherwise=True))
        await asyncio.sleep(0)
        await cancel_until_done(task)
    assert client.entitlement("hung up", "api").used == 1


# ---------------------------------------------------------------- forks, exits and event loops

TAKING = """
def work(*_):
    while not (client._async._tracker and client._async._tracker.appended):
        client.take(sys.argv[2], "calls", local=True)
    client.track(Event(sys.argv[2], "bytes"))
client = Client(sys.argv[1].replace("127.0.0.1", "localhost"))
"""
ENDINGS = {
    "a forked worker": TAKING + """
import multiprocessing
worker = multiprocessing.get_context("fork").Process(target=work)
worker.start(), worker.join()
""",
    "a fork in C": TAKING + """
import ctypes
client.connect().flush()
client._async._tracker.lock.acquire()  # as another thread may hold it
if ctypes.PyDLL(None).fork():
    os.wait(), os._exit(0)
work()
client.close(), os._exit(0)
""",
    "asyncio.run": """
import asyncio
async def work():
    while not (client._tracker and client._tracker.appended):
        await client.take(sys.argv[2], "calls", local=True)
    client.track(Event(sys.argv[2], "bytes"))
client = AsyncClient(sys.argv[1].replace("127.0.0.1", "localhost"))
asyncio.run(work())
os._exit(0)
""",
}  # fmt: skip
ENDINGS["a loop that only stops"] = ENDINGS["asyncio.run"].replace(
    "asyncio.run(work())\nos._exit(0)", "asyncio.new_event_loop().run_until_complete(work())"
)


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_process_that_ends_stores_its_events_and_releases_its_shares(client, server, ending):
    ended = run(ENDINGS[ending], server, ending)
    assert (ended.returncode, ended.stderr) == (0, "")
    assert (len(stored(client, ending)), client.entitlement(ending, "api").held) == (1, 0)


@pytest.mark.parametrize("has_outbox", [False, True])
def test_a_process_that_ends_settles_the_block_of_a_suspended_generator(client, server, tmp_path, has_outbox):
    program = """
client = Client(sys.argv[1], outbox=sys.argv[3] or None).connect()
def words():
    with client.reserve(sys.argv[2], "api", 100) as job:
        job.use({"calls": 3})
        yield
stream = words()
next(stream)
"""
    ended = run(program, server, account := f"suspended {has_outbox}", str(tmp_path) if has_outbox else "")
    entitlement = client.entitlement(account, "api")
    assert (ended.returncode, ended.stderr, entitlement.used, entitlement.held) == (0, "", 3, 0)


@pytest.mark.parametrize("has_outbox", [False, True])
def test_a_process_that_ends_settles_a_block_that_has_outlasted_its_loop(
    client, server, tmp_path, has_outbox
):
    program = """
import asyncio
client = AsyncClient(sys.argv[1], outbox=sys.argv[3] or None)
async def work():
    await client.connect()
    (await client.reserve(sys.argv[2], "api", 100).__aenter__()).use({"calls": 3})
asyncio.run(work())
"""
    ended = run(program, server, account := f"outlasted {has_outbox}", str(tmp_path) if has_outbox else "")
    entitlement = client.entitlement(account, "api")
    assert (ended.returncode, ended.stderr, entitlement.used, entitlement.held) == (0, "", 3, 0)


def test_a_loop_that_is_closed_under_a_client_loses_nothing(client, server):
    program = """
import asyncio
client = AsyncClient(sys.argv[1].replace("127.0.0.1", "localhost"))
async def work():
    client.track(Event("closed loops", "bytes"))
for _ in range(3):
    loop = asyncio.new_event_loop()
    loop.run_until_complete(work())
    loop.close()
"""
    assert run(program, server).returncode == 0
    assert len(stored(client, "closed loops")) == 3


async def test_a_worker_thread_tracks_with_an_asynchronous_client(client, server):
    async with AsyncClient(server) as found:
        await asyncio.to_thread(found.track, Event("worker thread", "bytes"))
    assert len(stored(client, "worker thread")) == 1


def test_an_asynchronous_client_needs_a_loop(server):
    with pytest.raises(InvalidRequestError, match="use a Client"):
        AsyncClient(server).track(Event("acme", "bytes"))
