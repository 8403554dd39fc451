"""Tracked events, local takes and the middleware of the SDK, against a server."""

import asyncio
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
)
from tallymark.asgi import MeteringMiddleware
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol.periods.boundaries import DAY_NS

pytestmark = pytest.mark.ci

LIMIT = 3_000


@pytest.fixture(scope="module")
def client(server):
    """Return a client of a server with the metric `bytes`, and with `calls`, of which each account has `LIMIT`."""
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
    with Client(server, outbox=tmp_path) as heir:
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
    assert [line["id"] for line in lines] == [one.event.id for one in refused]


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
    async with AsyncClient(server, outbox=tmp_path, on_refused=refused.append) as heir:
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
        async with AsyncClient(node.address, outbox=outbox, on_refused=refused.append) as first:
            await first.flush()
        assert refused == []
        await asyncio.sleep(2.5)  # the window passes
        async with AsyncClient(node.address, outbox=copy, on_refused=refused.append) as heir:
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


class Site:
    """An application behind the middleware."""

    def __init__(self, client, **options):
        self.app = MeteringMiddleware(self._serve, client, account=lambda scope: scope.get("user"), **options)

    async def _serve(self, scope, receive, send):
        kind = "lifespan.shutdown.complete" if scope["type"] == "lifespan" else "http.response.start"
        await send({"type": kind, "status": 200})

    async def call(self, kind="http", **scope):
        sent = []

        async def send(message):
            sent.append(message)

        await self.app({"type": kind, **scope}, None, send)
        return sent[0]


async def test_the_middleware_counts_and_refuses(client, server):
    client.grant("web", "api", 200, every="month")
    site = Site(AsyncClient(server), take="calls", track="bytes")
    answers = [await site.call(user="web") for _ in range(201)]
    assert [answer["status"] for answer in answers] == [200] * 200 + [429]
    assert int(dict(answers[-1]["headers"])[b"retry-after"]) > 86_400
    assert (await site.call())["status"] == 200
    await site.call("lifespan")
    assert [len(stored(client, "web", metric)) for metric in ("calls", "bytes")] == [200, 200]


async def test_the_middleware_closes_its_client_for_an_application_without_a_lifespan(client, server):
    async def serve(scope, receive, send):
        if scope["type"] != "http":
            raise ValueError("Django can only handle ASGI/HTTP connections")

    app = MeteringMiddleware(serve, AsyncClient(server), account=lambda scope: "django", track="bytes")
    received, sent = asyncio.Queue(), asyncio.Queue()
    lifespan = asyncio.create_task(app({"type": "lifespan"}, received.get, sent.put))
    async with asyncio.timeout(30):
        received.put_nowait({"type": "lifespan.startup"})
        assert await sent.get() == {"type": "lifespan.startup.complete"}
        await app({"type": "http"}, None, None)
        received.put_nowait({"type": "lifespan.shutdown"})
        await lifespan
    assert sent.get_nowait() == {"type": "lifespan.shutdown.complete"}
    assert len(stored(client, "django")) == 1


@pytest.mark.parametrize(("otherwise", "status"), [(True, 200), (False, 503)])
async def test_the_middleware_starts_during_an_outage(nowhere, otherwise, status):
    away = AsyncClient(nowhere)
    site = Site(away, take="calls", timeout=0.01, otherwise=otherwise)
    assert (await site.call(user="web"))["status"] == status
    await away.close(timeout=0)
