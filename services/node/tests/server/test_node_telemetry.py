"""Telemetry of each role: exact figures of its work, and its readiness."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import math
import os
import re
import signal
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest
from prometheus_client.openmetrics.exposition import generate_latest as openmetrics_text
from prometheus_client.openmetrics.parser import text_string_to_metric_families as openmetrics_families
from prometheus_client.parser import text_string_to_metric_families
from tools.manual import telemetry as telemetry_page

from tallymark import AggType, AsyncClient, Event, MetricSchema, NotFoundError, current_month
from tallymark_node import dev, run
from tallymark_node.cli.launcher import until
from tallymark_node.config import Settings
from tallymark_node.health import READY, check
from tallymark_node.monitor import Monitor
from tallymark_protocol.chunks.events import encode_events
from tallymark_protocol.errors import InvalidRequestError, ServerError
from tallymark_protocol.messages import FrameType
from tallymark_runtime.coordinator import RemoteCoordinator, state_file
from tallymark_runtime.monitoring.instruments import Histogram
from tallymark_runtime.monitoring.readiness import Readiness
from tallymark_runtime.monitoring.telemetry import Scrape
from tallymark_runtime.network.peer import PeerClient
from tallymark_runtime.system.clock import ManualClock
from tallymark_runtime.system.randomness import new_random

pytestmark = pytest.mark.ci

WAIT_S = 60.0  # longest wait for any condition, on a busy machine


def _settings(tmp_path, **others):
    return Settings(port=0, telemetry="127.0.0.1:0", data_dir=str(tmp_path), **others)


async def _get(address, path):
    """Send a GET request; return status and body."""
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    try:
        writer.write(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        head, _, body = (await asyncio.wait_for(reader.read(), WAIT_S)).partition(b"\r\n\r\n")
    finally:
        writer.close()
    return int(head.split()[1]), body.decode()


class Figures:
    """The samples of a scrape, by name and labels."""

    def __init__(self, text):
        self.samples = [s for family in text_string_to_metric_families(text) for s in family.samples]
        self.names = {family.name for family in text_string_to_metric_families(text)}

    def __call__(self, name, **labels):
        """Return the sum of all samples with this name and these labels."""
        return math.fsum(
            s.value for s in self.samples if s.name == name and labels.items() <= s.labels.items()
        )


def _figures(monitor):
    """Return new samples, and not those of a scrape a moment ago."""
    return Figures(monitor.telemetry.render().decode())


async def _ready(monitor):
    async with asyncio.timeout(WAIT_S):
        while monitor.readiness.problems():  # noqa: ASYNC110 - it is ready when it is
            await asyncio.sleep(0.01)


async def test_telemetry_counts_events_and_queries_exactly(tmp_path):
    """Three events are stored.

    A duplicate, a conflict and a rejection follow, then two queries and a failed one.
    """
    async with dev.running(_settings(tmp_path)) as node:
        monitor = node.monitor
        await _ready(monitor)
        # A ready store may still have to commit and fold the records that begin its logs.
        store = node._store.store
        for number, partition in store.partitions.items():
            await store.wait_committed(partition, partition.log_end, store.generation(number))
            await store.wait_applied(partition)
        before = _figures(monitor)
        async with AsyncClient([node.address]) as client:
            await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
            receipt = await client.ingest([Event(7, "calls", value, id=f"id-{value}") for value in (1, 2, 3)])
            assert receipt.n_stored == 3
            receipt = await client.ingest(
                [Event(7, "calls", 1, id="id-1"), Event(7, "calls", 99, id="id-2"), Event(7, "unknown", 1)]
            )
            assert (receipt.n_stored, receipt.n_duplicates) == (0, 1)
            now = _figures(monitor)

            def moved(name, **labels):
                return now(name, **labels) - before(name, **labels)

            assert moved("tallymark_ingest_chunks_total") == 2
            assert moved("tallymark_ingest_events_total") == 6
            assert moved("tallymark_ingest_bytes_total") > 0
            assert moved("tallymark_ingest_receipts_total") == 2
            for family in ("tallymark_ingest_outcomes_total", "tallymark_store_events_total"):
                outcomes = {"stored": 3, "duplicate": 1, "conflict": 1, "unknown_metric": 1}
                assert {name: moved(family, outcome=name) for name in outcomes} == outcomes
                assert moved(family) == 6
            assert moved("tallymark_ingest_receipt_seconds_count") == 2
            assert moved("tallymark_ingest_receipt_seconds_bucket", le="+Inf") == 2
            assert moved("tallymark_ingest_receipt_seconds_sum") > 0
            assert moved("tallymark_ingest_append_seconds_count") == 2
            assert moved("tallymark_ingest_append_failures_total") == 0
            assert moved("tallymark_store_appends_total") == 2
            # The log has a schema record and six events: rejected events have offsets, too.
            assert moved("tallymark_partition_log_end") == 7
            assert moved("tallymark_partition_high_watermark") == 7
            # There are three ids. Two of them were repeated, and have two further entries each until a
            # checkpoint.
            assert moved("tallymark_partition_remembered_ids") == 3 + 2 * 2
            assert moved("tallymark_store_sync_seconds_count") >= 1
            assert moved("tallymark_store_synced_bytes_total") > 0
            assert now("tallymark_ingest_open_requests") == 0
            assert now("tallymark_ingest_connections") == 1
            assert now("tallymark_partition_waiting_answers") == 0

            usage = await client.query(7, "calls", current_month())
            assert usage.value.sum == 6
            assert (await client.query_realtime(7, "calls")).value.sum == 6
            with pytest.raises(NotFoundError):
                await client.query_realtime(7, "nothing")
            now = _figures(monitor)
            assert moved("tallymark_query_seconds_count", kind="totals") == 1
            assert moved("tallymark_query_seconds_count", kind="realtime") == 1
            assert moved("tallymark_query_seconds_count") == 2
            assert moved("tallymark_query_failures_total", kind="realtime", code="unknown_metric") == 1
            assert moved("tallymark_query_failures_total") == 1
            assert now("tallymark_query_under_way") == 0
            # The query has waited for the fold.
            assert moved("tallymark_partition_applied") == 7
            assert moved("tallymark_store_folded_events_total") == 6
            assert moved("tallymark_partition_cells") == 2
            assert now("tallymark_store_backlog_bytes") == 0

        checkpoints = now("tallymark_store_checkpoints_total")
        await node._store.checkpointer.take()
        now = _figures(monitor)
        assert now("tallymark_store_checkpoints_total") == checkpoints + 1
        assert now("tallymark_store_checkpoint_seconds") > 0
        assert 0 <= now("tallymark_store_checkpoint_age_seconds") < WAIT_S


async def test_a_repeated_chunk_counts_as_a_repeat_at_the_store(tmp_path):
    """The gateway returns the first outcome again, and the store stores nothing."""
    async with dev.running(_settings(tmp_path, partition_count=1)) as node:
        monitor = node.monitor
        await _ready(monitor)
        async with AsyncClient([node.address]) as client:
            await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
        events = [Event(7, "calls", 1) for _ in range(5)]
        (chunk,) = encode_events(events, producer_id=9, sequence=1, first_sent_ns=time.time_ns()).chunks
        peer = PeerClient(node.address, rng=new_random())
        await peer.connect()
        try:
            for _ in range(2):
                await peer.request(FrameType.INGEST, chunk.data, timeout_s=WAIT_S)
        finally:
            await peer.close()
        now = _figures(monitor)
        assert now("tallymark_ingest_outcomes_total", outcome="stored") == 10
        assert now("tallymark_store_events_total", outcome="stored") == 5
        assert now("tallymark_store_events_total", outcome="repeat") == 5


async def test_a_server_reports_its_readiness_and_health(tmp_path):
    """All roles of `tallymark dev` have telemetry. A server whose log has failed is not healthy."""
    async with contextlib.AsyncExitStack() as stack:
        node = await stack.enter_async_context(dev.running(_settings(tmp_path)))
        monitor = node.monitor
        await _ready(monitor)
        assert await _get(monitor.address, "/readyz") == (200, "ready\n")
        assert await _get(monitor.address, "/healthz") == (200, "alive\n")
        status, text = await _get(monitor.address, "/metrics")
        assert status == 200
        now = Figures(text)
        roles = {"store", "query", "ingest"}
        assert {role for role in roles if now("tallymark_node_info", role=role, node="node-1")} == roles
        assert now("tallymark_telemetry_failures_total") == 0
        assert now("tallymark_telemetry_dropped") == 0
        assert now("tallymark_ingest_leaderless_partitions") == 0
        assert now("tallymark_partition_leadership_changes_total", change="gained") == 4
        assert now("tallymark_partition_epoch", partition="0") > 0
        assert now("tallymark_coordinator_seconds_count", role="store", operation="lease_grant") >= 1
        address = monitor.address
        log_failed, _ = node.failed
        log_failed.set()
        assert await _get(address, "/healthz") == (503, "store: its log has failed\n")
        log_failed.clear()
    assert "the process is stopping" in monitor.readiness.problems()
    with pytest.raises(OSError):
        await _get(address, "/healthz")


@pytest.mark.parametrize("role", ["", "store"])
async def test_a_server_ends_when_its_coordinator_fails(tmp_path, monkeypatch, role):
    """Nothing can be led without the coordinator.

    The exit status makes the service manager start the server again.
    """
    sync, reports = state_file._sync_folder, []

    def fail_once(descriptor):
        monkeypatch.setattr(state_file, "_sync_folder", sync)
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    settings = _settings(tmp_path)
    async with run.running(role, settings) if role else dev.running(settings) as server:
        coordinator = RemoteCoordinator(server.address if role else server.store_address, rng=new_random())
        monkeypatch.setattr(state_file, "_sync_folder", fail_once)
        with pytest.raises(ServerError):
            await coordinator.put(b"a", b"")
        await coordinator.close()
        async with asyncio.timeout(WAIT_S):
            assert await until(asyncio.Event(), server.failed, reports.append) == 1
        assert len(reports) == 1
        assert await _get(server.monitor.address, "/healthz") == (503, "coordinator: it has failed\n")


async def test_each_role_has_its_own_telemetry(tmp_path):
    """A process of one role is ready, and has the figures of that role alone."""
    store_settings = _settings(tmp_path)
    async with contextlib.AsyncExitStack() as stack:
        store = await stack.enter_async_context(run.running("store", store_settings))
        others = {}
        for role in ("query", "alerts", "ingest"):
            settings = _settings(tmp_path, node_id=role, coordinator=f"tcp://{store.address}")
            others[role] = await stack.enter_async_context(run.running(role, settings))
        own = {
            "store": "tallymark_partition_log_end",
            "query": "tallymark_query_seconds_count",
            "alerts": "tallymark_alerts_tailed_total",
            "ingest": "tallymark_ingest_chunks_total",
        }
        for role, running in {"store": store, **others}.items():
            await _ready(running.monitor)
            assert await _get(running.monitor.address, "/readyz") == (200, "ready\n")
            found = {sample.name for sample in _figures(running.monitor).samples}
            assert {name for name in own.values() if name in found} == {own[role]}
            assert _figures(running.monitor)("tallymark_coordinator_seconds_count", role=role) > 0
        assert await _get(others["ingest"].monitor.address, "/healthz") == (200, "alive\n")


@pytest.mark.long
async def test_telemetry_shows_leaders_and_the_lag_of_followers(tmp_path, caplog):
    """One of three copies leads each partition.

    A store that stops logs the reason for each lost leadership.
    """
    names = ("s1", "s2", "s3")

    def settings(name, coordinator, **others):
        return _settings(
            tmp_path / name,
            node_id=name,
            coordinator=coordinator,
            replication_factor=3,
            partition_count=2,
            lease_ttl_seconds=8.0,  # all nodes share an event loop, on a busy machine
            **others,
        )

    caplog.set_level("INFO")
    async with contextlib.AsyncExitStack() as stack, contextlib.AsyncExitStack() as last:
        first = await stack.enter_async_context(run.running("store", settings("s1", "embedded")))
        where = f"tcp://{first.address}"
        second = await stack.enter_async_context(run.running("store", settings("s2", where)))
        third = await last.enter_async_context(run.running("store", settings("s3", where)))
        gateway = await stack.enter_async_context(run.running("ingest", settings("g", where)))
        monitors = dict(zip(names, (first.monitor, second.monitor, third.monitor), strict=True))
        for monitor in (*monitors.values(), gateway.monitor):
            await _ready(monitor)
        async with AsyncClient([gateway.address]) as client:
            await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
            receipt = await client.ingest([Event(account, "calls", 1) for account in range(100)])
            assert receipt.n_stored == 100

        def told(name, **labels):
            """Return the figure of each store."""
            return {store: _figures(monitor)(name, **labels) for store, monitor in monitors.items()}

        async with asyncio.timeout(WAIT_S):
            while sum(told("tallymark_partition_replica_lag").values()) > 0:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        lags = [
            sample
            for monitor in monitors.values()
            for sample in _figures(monitor).samples
            if sample.name == "tallymark_partition_replica_lag"
        ]
        assert len(lags) == 4  # two partitions with two followers each
        for partition in "01":
            leaders = told("tallymark_partition_role", partition=partition, role="leader")
            assert sorted(leaders.values()) == [0, 0, 1]
            epochs = told("tallymark_partition_epoch", partition=partition)
            assert {store for store in names if epochs[store]} == {s for s in names if leaders[s]}
            assert len(set(told("tallymark_partition_log_end", partition=partition).values())) == 1
        # Only leaders judge events, and each event once.
        assert sum(told("tallymark_store_events_total", outcome="stored").values()) == 100
        assert all(value > 0 for value in told("tallymark_store_lease_seconds").values())
        # The lease of a store that is not the coordinator's host is renewed over a connection of its own.
        assert _figures(second.monitor)("tallymark_coordinator_watches_total", role="store_lease") == 0

        led = told("tallymark_partition_role", role="leader")["s3"]
        caplog.clear()
        await last.aclose()
        lost = [r for r in caplog.records if getattr(r, "event", "") == "leadership" and r.change == "lost"]
        assert _figures(third.monitor)("tallymark_partition_leadership_changes_total", change="lost") == led
        assert len(lost) >= led
        assert all(record.reason and record.epoch > 0 for record in lost)
        del monitors["s3"]
        for monitor in monitors.values():
            await _ready(monitor)
        assert sum(told("tallymark_partition_role", role="leader").values()) == 2


def test_a_gateway_is_ready_once_it_has_seen_every_leader():
    """The gateway then stays ready while it knows one leader: one partition alone must not take it out of
    service.
    """
    missing = [0, 1, 2]
    server = SimpleNamespace(leaderless=lambda: list(missing), core=SimpleNamespace(partition_count=3))
    monitor = Monitor(Settings(), ManualClock(), None, Readiness())
    monitor.readiness.starting("ingest")
    monitor.watch_ingest(server)
    assert monitor.readiness.problems() == ["ingest: no partition has a leader"]
    missing[:] = [1]
    assert monitor.readiness.problems() == [
        "ingest: 1 of 3 partitions have no leader yet, partition 1 among them"
    ]
    missing[:] = []
    assert monitor.readiness.problems() == []
    missing[:] = [0, 2]
    assert monitor.readiness.problems() == []
    missing[:] = [0, 1, 2]
    assert monitor.readiness.problems() == ["ingest: no partition has a leader"]
    missing[:] = [2]
    assert monitor.readiness.problems() == []


async def test_telemetry_is_off_by_default(tmp_path):
    """Readiness is known all the same."""
    async with dev.running(Settings(port=0, data_dir=str(tmp_path))) as node:
        await _ready(node.monitor)
        assert node.monitor.address == ""
        assert node.monitor.telemetry is None


@pytest.mark.parametrize("address", ["nonsense", "127.0.0.1:99999", "256.1.1.1:0"])
async def test_a_bad_telemetry_address_is_an_error_that_names_the_setting(tmp_path, address):
    """The server doesn't start."""
    settings = Settings(port=0, telemetry=address, data_dir=str(tmp_path))
    with pytest.raises(InvalidRequestError, match="telemetry"):
        async with dev.running(settings):
            pass


async def test_a_telemetry_port_in_use_is_an_error_that_names_the_setting(tmp_path):
    """The error isn't about the role's own port."""
    server = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0)
    async with server:
        port = server.sockets[0].getsockname()[1]
        settings = Settings(port=0, telemetry=f"127.0.0.1:{port}", data_dir=str(tmp_path))
        with pytest.raises(InvalidRequestError, match=f"telemetry = '127.0.0.1:{port}'"):
            async with dev.running(settings):
                pass


def test_a_role_logs_json_lines(tmp_path):
    """Each line has the node and its role.

    A change of leadership has its reason. SIGTERM ends the process with status 0.
    """
    environment = {
        "TALLYMARK_PORT": "0",
        "TALLYMARK_TELEMETRY": "127.0.0.1:0",
        "TALLYMARK_NODE_ID": "store-7",
        "TALLYMARK_PARTITION_COUNT": "2",
        "TALLYMARK_DATA_DIR": str(tmp_path / "data"),
    }
    errors = tmp_path / "errors"
    with errors.open("wb") as stream:
        process = subprocess.Popen(
            [sys.executable, "-m", "tallymark_node.main", "run", "--role", "store"],
            env=os.environ | environment,
            stdout=subprocess.PIPE,
            stderr=stream,
            text=True,
        )
        try:
            line = process.stdout.readline()
            words = dict(word.split("=", 1) for word in line.split()[1:])
            assert line.startswith("ready store=127.0.0.1:")
            assert check(words["telemetry"]) == (READY, "ready")
            process.send_signal(signal.SIGTERM)
            assert process.wait(WAIT_S) == 0
        finally:
            process.kill()
            process.communicate()
    records = [json.loads(line) for line in errors.read_text().splitlines()]
    assert all({"time", "level", "logger", "message"} <= record.keys() for record in records)
    assert {(record["node"], record["role"]) for record in records} == {("store-7", "store")}
    gained = [r for r in records if r.get("event") == "leadership" and r["change"] == "gained"]
    assert sorted(record["partition"] for record in gained) == [0, 1]
    assert all(record["reason"] and record["epoch"] > 0 for record in gained)


# ------------------------------------------------------------ the page


def _declared():
    """Return every declared telemetry family by name."""
    found = {family.name: family for family in telemetry_page.families()}
    assert len(found) == len(list(telemetry_page.families())) > 100
    return found


def test_telemetry_names_follow_the_rules():
    """Names end with their unit, and counters with `_total`. Labels are those of a fixed list."""
    allowed = {"node", "role", "version", "source", "operation", "code", "outcome", "kind"}
    allowed |= {"route", "status", "partition", "change", "follower", "peer", "cause", "module"}
    for family in _declared().values():
        assert re.fullmatch(r"tallymark_[a-z_]+", family.name)
        assert family.name.endswith("_total") == (family.kind in {"counter", "unknown"})
        assert (family.scale == 1e-9) == family.name.removesuffix("_total").endswith("_seconds")
        assert "\n" not in family.documentation
        assert family.documentation.endswith(".")
        assert set(family.labels) <= allowed


def test_openmetrics_names_are_unique():
    """A counter's name loses its suffix in OpenMetrics, and could then equal the name of a gauge."""
    scrape = Scrape()
    for family in _declared().values():
        labels = ["x"] * len(family.labels)
        if family.kind == "histogram":
            scrape.add_histogram(family, Histogram((1,)), *labels)
        else:
            scrape.add(family, 1, *labels)
    text = openmetrics_text(SimpleNamespace(collect=scrape.metrics)).decode()
    families = list(openmetrics_families(text))
    assert len(families) == len(_declared())
