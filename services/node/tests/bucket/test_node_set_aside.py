"""What a replaced server or an old snapshot has beyond its bucket is loaded once, or is listed."""

import asyncio
import contextlib
import re
import shutil
import uuid
from pathlib import Path

import pytest

from tallymark import (
    AggType,
    AlreadyExistsError,
    AsyncClient,
    Draw,
    Event,
    EventSource,
    Feature,
    MetricSchema,
    TallymarkError,
    UnavailableError,
)
from tallymark_node.backup.continuous import copier, increments
from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.set_aside.export import save_lost
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_runtime.object_stores.targets import MemoryTarget

from .backed_up_servers import ADMIN, Line, command, served, until
from .test_node_continuous import cut_off, refusal, writer_in


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(copier, "SPACING_S", 0.005)
    monkeypatch.setattr(copier, "_TICK_S", 0.02)


async def load_twice(server, said):
    """Run the commands that a message gives."""
    for folder in re.findall(r"`tallymark outbox resend (\S+)`", said):
        for one in (shutil.copytree(folder, f"{folder}-copy"), folder):
            await command("outbox", "resend", one, "--server", server.node.address, status=None)


@pytest.mark.long
async def test_a_replaced_server_says_how_to_load_its_later_events(tmp_path):
    bucket = MemoryTarget()
    line, retried = (
        Line(bucket),
        [Event("acme", "calls", 100, id=one) for one in (" a", b"b", uuid.UUID(int=3), 4)],
    )
    async with contextlib.AsyncExitStack() as stack:
        old = await stack.enter_async_context(served(tmp_path / "old", line))
        client = old.client
        await old.add(1)
        await client.metrics.create(MetricSchema(code="requests", source=EventSource(metric="calls")))
        await client.metrics.create(MetricSchema(code="cost", agg_type=AggType.SUM, decimals=2))
        await client.features.create(Feature(code="credits", draws=[Draw("cost")]))
        await client.ingest(Event("acme", "calls", 2, id="early"))
        await client.ingest(Event("gone", "calls", 1))
        await client.grant("acme", "credits", 100)
        await client.reserve("acme", "credits", 50, id="job").__aenter__()
        assert await old.copier.wait_copied()
        line.is_cut = True
        await client.ingest([*retried, Event("acme", "calls", 7_000, id="wrong"), Event("acme", "calls", 10)])
        await client.ingest(Event("1.0 GmbH", "cost", 150, properties={"tier": "é"}, id="c"))
        await client.ingest(Event("gone", "calls", 1, id="private"))
        await client.settle("acme", "credits", id="job", used={"cost": 30})
        await client.void("acme", "calls", id="wrong")
        await client.amend("acme", "calls", id="early", value=50_000)
        await client.grant("acme", "credits", 500, id="welcome")
        await client.metrics.create(MetricSchema(code="later"))
        await client.accounts.erase("gone")
        async with served(tmp_path / "new", bucket, backup_replaces=old.copier.writer.name) as new:
            line.is_cut = False
            await old.copier.ended.wait()
            with pytest.raises(UnavailableError, match=r"6 events with ids.*1 event without ids") as raised:
                await stack.aclose()
            assert b"private" not in b"".join(map(Path.read_bytes, tmp_path.glob("old/set-aside/**/*.jsonl")))
            await new.client.ingest(retried[:2])
            await load_twice(new, str(raised.value))
            await new.client.ingest(retried)
            assert await new.total() == 413
            with pytest.raises(AlreadyExistsError):  # the loaded event has a time, and the retry has none
                await new.client.settle("acme", "credits", id="job", used={"cost": 30})
            assert (await new.client.query("acme", "cost", ALL_TIME)).sum == 30
            assert (await new.client.query("acme", "requests", ALL_TIME)).total == 6
            (event,) = [
                one
                async for one in new.client.list_events(
                    "1.0 GmbH", 0, ALL_TIME.end_ns - 1, metric_code="cost"
                )
            ]
            assert (event.value, event.properties, event.account) == (150, {"tier": "é"}, "1.0 GmbH")
    changes = (tmp_path / "old/set-aside/1/lost/changes.txt").read_text()
    for lost in (
        "metric_create: later",
        "grant: credits, account acme",
        "of amendments",
        "void: a later event",
        "erase",
    ):
        assert lost in changes
    assert "metric_create: cost" not in changes


@pytest.mark.long
@pytest.mark.parametrize("case", ["logged", "archived", "expired"])
async def test_a_snapshot_that_ran_on_alone_gives_exactly_its_own_events(tmp_path, monkeypatch, caplog, case):
    bucket, copy, events = MemoryTarget(), tmp_path / "copy", 3
    async with served(tmp_path / "original", bucket, backup_interval_s=60) as server:
        await server.add(1)
        assert await server.copier.wait_copied()
        noted = server.copier.writer.newest.number
        await server.add(2)  # the snapshot has it before the bucket does
        shutil.copytree(tmp_path / "original", copy)
        await server.client.ingest([Event("acme", "calls", 10) for _ in range(50)])
    settings = {}
    if case == "archived":
        settings, events = {"archive_interval_seconds": 0.02, "checkpoint_interval_seconds": 0.02}, 4_000
    async with served(copy, MemoryTarget(), **settings) as server:
        for first in range(0, events, 100):
            numbers = range(first, min(events, first + 100))
            await server.client.ingest(
                [Event("acme", "calls", 1_000, properties={"pad": f"{n:0900}"}) for n in numbers]
            )
        if case == "archived":
            async with asyncio.timeout(30):
                while server.copier._feed.has([200, 200]):
                    # The backup may have kept the log at the last checkpoint, and no event brings another.
                    await server.node._store.checkpointer.take()
                    await asyncio.sleep(0.005)
    if case == "expired":
        bucket.delete(increments.name_of(noted))
    said = await refusal(copy, bucket)
    assert f"lacks {events:,} events without ids" in said
    assert await refusal(copy, bucket) == said
    if case != "expired":
        async with served(copy, bucket, backup_replaces=writer_in(said)) as server:
            assert "no erasure reaches it" in caplog.text
            await load_twice(server, caplog.text)
            assert await server.total() == 503 + 1_000 * events


@pytest.mark.long
async def test_a_call_without_ids_that_was_retried_at_the_new_server_is_left_out(tmp_path):
    bucket, event = MemoryTarget(), Event("acme", "calls", 10)
    async with contextlib.AsyncExitStack() as stack:
        async with cut_off(tmp_path / "old", bucket) as (old, line):
            client = await stack.enter_async_context(AsyncClient([old.node.address], key=ADMIN))
            await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
            await client.ingest(Event("acme", "calls", 1))
            assert await old.copier.wait_copied()
            line.is_cut = True
            await old.add(100)
            await until(lambda: old.copier.problem)
            old.copier._feed.holds_commits = True  # the next event is stored, and gets no answer
            with pytest.raises(TallymarkError):
                await client.ingest([event], timeout=0.5)
        assert "lacks 2 events without ids" in await save_lost(
            Chain(bucket, asyncio.to_thread), tmp_path / "old", tmp_path / "old/set-aside/1", waits=False
        )
        port = int(old.node.address.rpartition(":")[2])
        async with served(tmp_path / "new", bucket, backup_replaces=old.copier.writer.name, port=port) as new:
            await client.ingest([event])
            assert await new.copier.wait_copied()
            await load_twice(new, await refusal(tmp_path / "old", bucket))
            assert await new.total() == 111


@pytest.mark.long
async def test_nobody_is_told_to_load_what_a_waiting_server_never_acknowledged(tmp_path, caplog):
    bucket = MemoryTarget()
    async with cut_off(tmp_path / "old", bucket, backup_wait=True) as (old, line):
        await old.add(1)
        line.is_cut = True
        with pytest.raises(TallymarkError):
            await old.client.ingest(Event("acme", "calls", 5), timeout=0.5)
    for folder in ("new", "old"):
        async with served(tmp_path / folder, bucket, backup_wait=True) as server:
            assert await server.total() == 1
    assert "Don't load the 1 event" in caplog.text
    assert "resend" not in caplog.text
    assert any((tmp_path / "old/set-aside/1/lost/unacknowledged").iterdir())
