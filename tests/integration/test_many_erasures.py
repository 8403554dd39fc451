"""A server with the settings for 512 MB erases 200,000 accounts, and a restore repeats them all.

With `-s` the test prints its figures.
"""

import asyncio
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest
from test_small_machine import ADMIN, PEAK_BYTES_MAX, SmallServer

from tallymark import AggType, AsyncClient, DimensionFilter, Event, MetricSchema, Reason
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_protocol.periods.instants import rfc3339
from tallymark_runtime.catalogs.erasures import ERASURES
from tallymark_runtime.coordinator.local import DamagedStateError, read_image

pytestmark = [pytest.mark.release, pytest.mark.timeout(2 * 3_600)]

ERASED = int(os.environ.get("ERASED_ACCOUNTS", "200000"))
WORKERS = 2  # each with a key of its own
CALLS_AT_ONCE = 400  # of a worker
BATCH = 5_000
RECORDS_MAX = 2_000  # of a server at rest: the kept ones, and those that wait for a full backup
SECRET = "the secret of this test's cluster"


def name_of(number):
    return f"customer-{number}@example.com"


def server_in(folder, bucket, **settings):
    folder.mkdir(exist_ok=True)
    server = SmallServer(folder, "")
    server._settings = {name: text for name, text in server._settings.items() if "STRIPE" not in name}
    server._settings |= {"TALLYMARK_BACKUP_URL": str(bucket), "TALLYMARK_CLUSTER_SECRET": SECRET, **settings}
    return server


async def command(*words):
    environment = os.environ | {"TALLYMARK_CLUSTER_SECRET": SECRET, "TALLYMARK_KEY": ADMIN}
    line = [sys.executable, "-m", "tallymark_node.main", *map(str, words), "--json"]
    done = await asyncio.to_thread(subprocess.run, line, env=environment, capture_output=True, check=False)
    assert done.stdout, done.stderr
    return json.loads(done.stdout)


async def sign_up(client):
    """Give each account an event, with a dimension that declares no values."""
    filters = [DimensionFilter(key="model")]
    await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM, filters=filters))
    for first in range(0, ERASED + 2, BATCH):
        names = map(name_of, range(first, min(first + BATCH, ERASED + 2)))
        receipt = await client.ingest(
            [Event(one, "calls", 1, properties={"model": one[9:11]}) for one in names]
        )
        assert not receipt.rejected
    await client.accounts.forget(name_of(ERASED + 1))  # the answer waits for the bucket


async def erase_all(server, admin):
    numbers, began = iter(range(ERASED)), time.perf_counter()

    async def call(client):
        for number in numbers:
            await client.accounts.erase(name_of(number))
            if number % 10_000 == 0:
                print(f"  {number} after {time.perf_counter() - began:.0f} s", flush=True)

    async def work(name):
        key = await admin.keys.create(name, "manage")
        async with AsyncClient(server.url, key=key.secret, timeout=300) as client:
            await asyncio.gather(*(call(client) for _ in range(CALLS_AT_ONCE)))

    await asyncio.gather(*(work(f"worker-{number}") for number in range(WORKERS)))


def copied_image(folder):
    """Return the state of a running server's coordinator; None if it was changing."""
    with tempfile.TemporaryDirectory() as copy, contextlib.suppress(shutil.Error, DamagedStateError):
        return read_image(shutil.copytree(folder / "data" / "coordinator", Path(copy) / "coordinator"))
    return None


async def wait_filed(server):
    """Wait until the coordinator has few erasures, and return its size."""
    while True:
        image = await asyncio.to_thread(copied_image, server.folder)
        records = [item for item in image.items if item.key.startswith(ERASURES)] if image else []
        if 0 < len(records) <= RECORDS_MAX and all(len(item.value) < 100 for item in records):
            size = sum(len(item.key) + len(item.value) for item in image.items)
            assert size < 2**20
            return f"{len(records)} keys of erasures, {size} bytes in the coordinator"
        await asyncio.sleep(1)


async def finished_erasures(client):
    while True:
        found = await client.accounts.erasures()
        if all(one.is_finished for one in found):
            return [(one.requested_ns, one.account_id) for one in found]
        await asyncio.sleep(1)


async def counted_bytes(server):
    (capacity,) = (await command("--server", server.url, "status"))["capacity"].values()
    memory = capacity["memory"]
    assert 32 * ERASED <= memory["kinds"]["erasures"] < memory["used_bytes"] < memory["limit_bytes"]
    return (
        f"{memory['kinds']['erasures']} bytes of erasures, {memory['used_bytes']} of {memory['limit_bytes']}"
    )


async def erase_one_more(client):
    began = time.perf_counter()
    await client.accounts.erase(name_of(ERASED))
    answered = time.perf_counter()
    assert (await client.accounts.erasure(name_of(ERASED), wait=600)).is_finished
    return f"answered in {answered - began:.3f} s, finished in {time.perf_counter() - began:.1f} s"


async def check_erased(client):
    assert await client.accounts.page() == []
    receipt = await client.ingest([Event(name_of(one), "calls", 1) for one in (0, ERASED // 2, ERASED)])
    assert [one.reason for one in receipt.rejected] == [Reason.ACCOUNT_ERASED] * 3
    assert (await client.query(None, "calls", ALL_TIME)).total == ERASED + 2


async def test_200_000_accounts_are_erased_and_stay_so_after_a_restore(tmp_path):
    server = server_in(tmp_path / "old", tmp_path / "bucket")
    await server.start()
    try:
        async with server.client() as client:
            await server.measure("sign-ups", sign_up(client))
            before_ns = time.time_ns()
            await server.measure("erasing", erase_all(server, client))
            await server.measure("filing", wait_filed(server))
            await server.measure("one more", erase_one_more(client))
            listed = []

            async def list_all():
                listed.extend(await finished_erasures(client))

            await server.measure("the list", list_all())
            assert len({account for _, account in listed}) == len(listed) == ERASED + 1
            assert listed == sorted(listed)
            await server.measure("memory_bytes", counted_bytes(server))
            await check_erased(client)
    finally:
        await server.kill()
    assert max(server.peaks.values()) <= PEAK_BYTES_MAX

    began, folder = time.perf_counter(), tmp_path / "new" / "data"
    folder.parent.mkdir()
    restored = await command(
        "cluster", "restore", tmp_path / "bucket", "--at", rfc3339(before_ns), "--data-dir", folder
    )
    print(f"cluster restore: {time.perf_counter() - began:.0f} s", flush=True)
    assert restored["erased_accounts"] == ERASED + 1
    server = server_in(
        folder.parent, tmp_path / "bucket", TALLYMARK_BACKUP_REPLACES=restored["backup_replaces"]
    )
    starting = asyncio.create_task(server.start())
    while server.process is None and not starting.done():  # noqa: ASYNC110
        await asyncio.sleep(0.001)
    try:
        await server.measure("the restored server's start", starting)
        async with server.client() as client:
            await check_erased(client)
            await server.measure("repeating", wait_filed(server))
            assert await finished_erasures(client) == listed
    finally:
        await server.kill()
    assert max(server.peaks.values()) <= PEAK_BYTES_MAX
