"""Measures the start on an empty folder, for a business with three years of data and a busy day.

`prepare` leaves a bucket as a folder, so that the start can be repeated. There are two such buckets:

    unscheduled   a full backup, and a day of increments. A server gets there only if its full backups fail.
    scheduled     the day ends just before the next full backup is due

The years pass on the test clock, so the server is `tallymark dev`. It starts as `tallymark serve` does.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final
from unittest import mock

import click
import msgspec
import numpy as np

from tallymark import AsyncClient, Period
from tallymark_bench.bucket.buckets import SETTINGS, bucket
from tallymark_bench.bucket.proxy import DELAY_S
from tallymark_bench.harness.measured_server import Target
from tallymark_bench.harness.workloads import for_each
from tallymark_bench.years.business import month_start_ns
from tallymark_bench.years.run import fill
from tallymark_node import dev
from tallymark_node.backup.continuous import copier, full_backups
from tallymark_node.config import load

_EVENTS_PER_SECOND: Final = 100  # with ids; and one take
_HOUR_S: Final = 3_600
_FIRST_ID: Final = 10**12  # above the ids of the years
# An hour passes in less than a minute, so the log after a checkpoint is no shorter than on a real day.
_HURRIED: Final = {"checkpoint_interval_seconds": 60, "archive_interval_seconds": 60, "poll_us": 0}


class _Expected(msgspec.Struct):
    """What a prepared bucket has."""

    month: int  # of the busy day
    calls: dict[int, int]  # in that month, by account
    writer: str = ""
    increments: int = 0  # after the full backup


async def prepare(folder: Path, name: str, *, accounts: int, months: int, seconds: int) -> None:
    """Live through the years, unless the folder has them, and then through a day of `seconds`."""
    years, listed = folder / "years", folder / "accounts.json"
    if not listed.exists():
        shutil.rmtree(years, ignore_errors=True)
        listed.write_bytes(msgspec.json.encode(await fill(years, accounts=accounts, months=months)))
    expected = _Expected(months + 1, dict.fromkeys(msgspec.json.decode(listed.read_bytes()), 0))
    after = min(full_backups.INCREMENTS_MAX, seconds) if name == "scheduled" else seconds
    last_hour = min(seconds - after, _HOUR_S)  # its records may be in the full backup's log
    with tempfile.TemporaryDirectory() as work:
        shutil.copytree(years, f"{work}/data")
        async with _hurried_server(work) as (client, copying):
            await copying.wait_copied()
            await _live(client, copying, expected.calls, seconds - after - last_hour, step_s=200)
            await _live(client, copying, expected.calls, last_hour)
            await _wait_full_backup(copying)
            await _live(client, copying, expected.calls, after)
            newest, contents = copying.writer.newest, copying.contents
            assert newest is not None and contents is not None, "it has copied"  # noqa: PT018
            expected.writer, expected.increments = newest.writer, newest.number - contents.base.after
            shutil.rmtree(folder / name, ignore_errors=True)
            shutil.copytree(f"{work}/bucket", folder / name)  # before the stop, as a dead disk leaves it
            (folder / f"{name}.json").write_bytes(msgspec.json.encode(expected))


@contextlib.asynccontextmanager
async def _hurried_server(work: str) -> AsyncIterator[tuple[AsyncClient, copier.Copier]]:
    """Run a server in this process that writes increments and full backups only when it is told to."""
    places = {"data_dir": f"{work}/data", "backup_url": f"{work}/bucket", "host": "127.0.0.1", "port": 0}
    with (
        mock.patch.object(copier, "SPACING_S", 0),
        mock.patch.multiple(full_backups, INCREMENTS_MAX=2**62, BYTES_MAX=2**62, RECORDS_MAX=2**62),
    ):
        async with (
            dev.running(load(None, {}, {**SETTINGS, **_HURRIED, **places, "lease_ttl_seconds": 120})) as node,
            AsyncClient(node.address, timeout=600) as client,
        ):
            assert node.backup is not None, "it has backup_url"
            yield client, node.backup.copier


async def _wait_full_backup(copying: copier.Copier) -> None:
    before = copying.contents and copying.contents.base
    with mock.patch.object(full_backups, "INCREMENTS_MAX", 0):
        while (copying.contents and copying.contents.base) == before:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def _live(
    client: AsyncClient, copying: copier.Copier, calls: dict[int, int], seconds: int, step_s: int = 1
) -> None:
    """Make an increment for each step, and count its events in `calls`."""
    rng, accounts = np.random.default_rng(seconds), np.array(list(calls), np.uint64)
    ids = np.arange(step_s * _EVENTS_PER_SECOND) + _FIRST_ID + sum(calls.values())
    for second in range(0, seconds, step_s):
        chosen = rng.choice(accounts, len(ids))
        receipt, taken = await asyncio.gather(
            client.ingest_columns("calls", account_ids=chosen, ids=ids + second * _EVENTS_PER_SECOND),
            client.take(chosen.item(0), "calls"),
        )
        assert receipt.n_stored == len(ids), "all events are stored"
        for account in chosen.tolist():
            calls[account] += 1
        calls[chosen.item(0)] += bool(taken)
        await copying.wait_copied()
        if second % _HOUR_S == 0:
            click.echo(f"hour {second // _HOUR_S} has begun", err=True)


async def recover(folder: Path, name: str, kind: str) -> str:
    """Start a server on an empty folder and a prepared bucket, check its totals, and describe the start."""
    expected = msgspec.json.decode((folder / f"{name}.json").read_bytes(), type=_Expected)
    month, accounts = Period(*map(month_start_ns, (expected.month, expected.month + 1))), list(expected.calls)
    with bucket(kind, delay_s=DELAY_S, contents=folder / name) as url, tempfile.TemporaryDirectory() as data:
        server = Target(Path(data), {**SETTINGS, "backup_url": url, "backup_replaces": expected.writer})
        began = time.perf_counter()
        with server.watching_memory(), contextlib.ExitStack() as stack:
            server.start()
            stack.callback(server.stop, kill=True)
            async with AsyncClient(server.address, timeout=600) as client:
                await for_each(lambda one: client.take(one, "tokens"), accounts[:64])
                seconds, processor_s = time.perf_counter() - began, server.processor_seconds()
                found = await for_each(lambda one: client.query(one, "calls", month), accounts)
    if [int(one.total or 0) for one in found] != list(expected.calls.values()):
        raise click.ClickException("the restored totals differ from the sent events")
    return (
        f"{name}, {expected.increments:,} increments: takes are answered after "
        f"{seconds:.1f} s, with {processor_s:.1f} s of the server's processor time "
        f"and {server.own_memory_bytes_max >> 20} MiB of memory"
    )
