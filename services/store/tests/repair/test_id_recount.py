"""Recounted event ids equal those of the undamaged file, or are remembered for longer."""

from __future__ import annotations

import asyncio
import datetime as dt
import random

import msgspec
import pytest

from tallymark import Allowance, Draw, Event, Feature
from tallymark_protocol import limits
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.id_files import open_ids
from tallymark_store.checkpoints.listed_files import verified
from tallymark_store.partition.dedup import write_id_file
from tallymark_store.repair import id_recount
from tallymark_store.repair.errors import RecountImpossibleError
from tallymark_store.repair.id_recount import recount_ids

from .histories import DAY, METRICS, START, metric, random_event, serving, stopped

# Integers at which the shortest form gains a byte.
EDGES = [
    sign * 2**bits + step for sign in (1, -1) for bits in (7, 8, 15, 63, 64, 2030) for step in (-1, 0, 1)
]


def files_of(store):
    return open_ids(store.folder, store.manifest, store.manifest.id_files)


def recount(store, file, **changes):
    return recount_ids(
        store.partition,
        store.events,
        **{"start": file.start, "end": file.end, "count": file.count, **changes},
    )


@pytest.fixture(scope="module")
def history(tmp_path_factory):
    async def fill():
        rng = random.Random(1)
        async with serving(folder, *METRICS) as server:
            client = server.client
            await server.ingest(*(Event(1, "sum", id=number) for number in (0, *EDGES)))
            await server.ingest(*(random_event(rng, START) for _ in range(300)))
            await client.features.create(Feature("api", [Draw("count")], default=Allowance(5, every="month")))
            await client.grant("acme", "api", 10, id="gift")
            await client.void(1, "sum", id=0)
            await server.drop_log()
            await server.ingest(*(random_event(rng, START) for _ in range(100)))

    folder = tmp_path_factory.mktemp("history")
    asyncio.run(fill())
    return folder


def test_ids_without_repeats_are_recounted_exactly(history):
    store = stopped(history)
    files = files_of(store)
    assert 0 < store.partition.index.log_start <= files[-1].start
    for file in files:
        found = recount(store, file)
        assert not found.note
        assert sorted(found.entries.tolist()) == sorted(file.entries().tolist())


def test_unknown_renewals_need_every_earlier_id(history, monkeypatch):
    store = stopped(history)
    first, *_, last = files_of(store)
    found = recount(store, last, count=None)
    assert "remembered as if" in found.note
    assert set(found.entries["offset"].tolist()) == {last.end - 1}
    assert set(found.entries["lo"].tolist()) >= set(first.entries()["lo"].tolist())
    monkeypatch.setattr(id_recount, "RENEWED_IDS_MAX", 100)
    with pytest.raises(RecountImpossibleError, match="too many to remember"):
        recount(store, last, count=None)
    store.archived = msgspec.structs.replace(store.archived, files=(), start_offset=first.end)
    with pytest.raises(RecountImpossibleError, match="may have renewed any earlier id, but neither"):
        recount(store, last, count=last.count + 2)
    assert not recount(store, last).note


@pytest.mark.ci
async def test_a_server_with_recounted_ids_knows_renewed_and_reused_ones(tmp_path):
    """The original of the id "kept" has long left the window, and "again" has expired and was used again."""
    kept, voided = Event(1, "sum", 1, START, id="kept"), Event(1, "sum", 2, START, id="voided")
    again, reused = Event(1, "sum", 4, START, id="again"), Event(1, "sum", 8, START, id="voided")
    async with serving(tmp_path, metric("sum")) as server:
        client = server.client
        await server.ingest(kept, voided, msgspec.structs.replace(again, value=0))
        await client.void(1, "sum", id="voided")
        await server.ingest(reused)
        await server.drop_log()
    step = dt.timedelta(seconds=0.6 * limits.DEDUP_WINDOW_NS / 10**9)
    async with serving(tmp_path, clock=START + step) as server:
        await server.ingest(kept, reused)
    async with serving(tmp_path, clock=START + 2 * step) as server:
        await server.ingest(kept, reused)
        await server.drop_log()
        await server.ingest(again)
    store = stopped(tmp_path)
    *earlier, _ = files_of(store)
    for file, found in [(file, recount(store, file)) for file in earlier]:
        assert "remembered as if" in found.note
        store.folder.remove(file.name)
        write_id_file(store.folder, file.name, found.entries, file.start, file.end)
    checkpoint.publish(
        store.folder, verified(store.folder, msgspec.structs.replace(store.manifest, entries={}))
    )

    async with serving(tmp_path, clock=START + 3 * step) as server:
        changed = msgspec.structs.replace(kept, value=16)
        receipt = await server.client.ingest([kept, reused, again, changed])
        assert (len(receipt.duplicates), len(receipt.conflicts)) == (3, 1)
        assert (await server.client.query(1, "sum", (START, START + DAY))).sum == 1 + 4 + 8


@pytest.mark.long
async def test_the_ids_of_an_erased_account_are_left_out(tmp_path):
    async with serving(tmp_path, metric("sum")) as server:
        await server.ingest(Event(1, "sum", id="gone"), Event(2, "sum", id="kept"))
        await server.drop_log()
        assert (await server.client.accounts.erase(1, wait=30)).is_finished
    store = stopped(tmp_path)
    file = files_of(store)[0]
    found = {entry[:3] for entry in recount(store, file).entries.tolist()}
    assert len(found & {entry[:3] for entry in file.entries().tolist()}) == 1
