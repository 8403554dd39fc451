"""The figures that the benchmark of years takes after a month. Times are the server's processor times."""

from __future__ import annotations

import asyncio
import tempfile
import time
import urllib.request
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import numpy as np

from tallymark import Adjustment, Event
from tallymark_bench.harness.server_readings import tree_bytes
from tallymark_bench.harness.workloads import run_command
from tallymark_bench.years.business import HOUR_NS, METRICS, Business, month_name, month_start_ns
from tallymark_bench.years.server import Server, running
from tallymark_protocol.definitions.features import overage_metric
from tallymark_protocol.periods.boundaries import DAY_S

Figures = dict[str, float]

MB: Final = 1e6
MEMORY: Final = "memory after a restart, MB"
CHECKPOINT: Final = "a checkpoint after 40 events, MB"
BACKUP: Final = "the next backup, MB"
CLOSING: Final = "closing the month, s"
LATE_EVENT: Final = "a late event in the last month, ms"
FIRST_SCREEN: Final = "the first screen, s"
_SENDERS: Final = 40  # customers whose events change every partition
_LATE_TOKENS: Final = 9_000
_OVERAGE: Final = overage_metric("ai")


async def stored_costs(
    data: Path, business: Business, month: int, settings: Mapping[str, object], *, has_backups: bool
) -> Figures:
    """Measure a checkpoint, a backup and the disk."""
    eager = {"checkpoint_interval_seconds": 1, "archive_interval_seconds": 1}
    async with running(data, **{**settings, **eager}) as server:
        await _checkpoint(server, business, month)
    async with running(data, **{**settings, **eager, "archive_interval_seconds": DAY_S}) as server:
        with tempfile.TemporaryDirectory(dir=data.parent) as backups:
            await _checkpoint(server, business, month)
            if has_backups:
                await run_command(server.target.address, "cluster", "backup", backups)
            written, stored = server.reading("io", "wchar"), tree_bytes(Path(backups))
            await _checkpoint(server, business, month)
            figures = {CHECKPOINT: (server.reading("io", "wchar") - written) / MB}
            if has_backups:
                await run_command(server.target.address, "cluster", "backup", backups)
                figures[BACKUP] = (tree_bytes(Path(backups)) - stored) / MB
    parts = ("checkpoints", "archive")
    return figures | {f"the folder {part}, MB": tree_bytes(data / "store" / part) / MB for part in parts}


async def _checkpoint(server: Server, business: Business, month: int) -> None:
    """Send a few events, and wait for a new checkpoint of every partition."""
    await server.wait_quiet()
    before, senders = server.state_files(), business.active[:_SENDERS]
    times_ns = np.full(len(senders), month_start_ns(month + 1) + HOUR_NS // 2)
    await business.send_calls(server.client, month + 1, (senders, times_ns))
    while before & server.state_files():  # noqa: ASYNC110 - files tell nobody
        await asyncio.sleep(0.2)
    await server.wait_quiet()


async def serving_costs(server: Server, business: Business, month: int) -> Figures:
    """Measure memory and calls of a server that has just started."""
    client, oldest = server.client, business.active[:_SENDERS].tolist()
    await client.bill(business.account(oldest[0]))
    figures = {"a restart, s": server.processor_s()}
    await server.wait_quiet()
    figures[MEMORY] = server.reading("status", "VmRSS") / MB
    figures["a running bill, ms"] = 1e3 * await server.cost_s(
        lambda one: client.bill(business.account(one)), oldest * 3
    )
    first = business.customers_of(1)[:_SENDERS].tolist()
    figures["a bill of the first month, ms"] = 1e3 * await server.cost_s(
        lambda one: client.bill(business.account(one), month_name(1)), first * 3
    )
    for name, paths in (
        (FIRST_SCREEN, _first_screen(month)),
        ("exporting the month, s", [f"/v1/export?period={month_name(month)}"]),
    ):
        began_s = server.processor_s()
        for path in paths:
            await asyncio.to_thread(_get, f"http://{server.target.api}{path}")
        figures[name] = server.processor_s() - began_s

    async def send_late(customer: int) -> None:
        await business.send_late(client, month, np.array([customer]), _LATE_TOKENS)
        await client.entitlement(business.account(customer), "ai")

    return figures | {LATE_EVENT: 1e3 * await server.cost_s(send_late, oldest)}


def _get(url: str) -> None:
    with urllib.request.urlopen(url, timeout=1_800) as response:  # noqa: S310 - the server under test
        response.read()


def _first_screen(month: int) -> list[str]:
    """Return the requests of the overview."""
    before, start, end = (f"{month_name(one)}-01" for one in (month - 1, month, month + 1))
    last, earlier = f"from={start}&to={end}", f"from={before}&to={start}"
    paths = ["metrics", "senders", "features", "alerts/latest?limit=8", "cluster"]
    paths += [f"usage?metric=calls&{last}&limit={limit}" for limit in (0, 8)]
    paths.append(f"changes?metric=calls&{last}&before_from={before}&before_to={start}&order=change&limit=8")
    for metric in METRICS:
        paths += [f"usage?metric={metric}&{one}" for one in (f"{last}&limit=0", f"{earlier}&limit=0")]
        paths.append(f"usage?metric={metric}&{last}&by=day")
        paths += [f"metrics/{metric}/{kind}" for kind in ("loads", "corrections", "adjustments")]
    return [f"/v1/{path}" for path in paths]


async def wrong_adjustments(server: Server, business: Business, month: int) -> tuple[float, list[str]]:
    """Send late events for the first month.

    Return the milliseconds of each with its adjustments, and what is wrong with these.
    """
    client, wrong, cost_s = server.client, [], 0.0
    customers = business.customers_of(1)
    # Those that have stayed longest, and some that have left.
    chosen = np.unique([*customers[:10], *customers[-10:]]).tolist()
    for customer in chosen:
        account, before = business.account(customer), business.overages(customer, month)
        await client.bill(account)  # makes the adjustments that earlier late events are due
        known = {one.id for code in ("tokens", _OVERAGE) for one in await _adjustments(server, code, account)}
        began_s = server.processor_s()
        await business.send_late(client, 1, np.array([customer]), _LATE_TOKENS)
        await client.bill(account)
        cost_s += server.processor_s() - began_s
        after = business.overages(customer, month)
        expected = {("tokens", month_start_ns(1)): _LATE_TOKENS} | {
            (_OVERAGE, month_start_ns(one)): after[one] - over
            for one, over in before.items()
            if after[one] != over
        }
        found = {
            (code, one.change.period.start_ns): one.change.difference
            for code in ("tokens", _OVERAGE)
            for one in await _adjustments(server, code, account)
            if one.id not in known and one.change.after != one.change.before
        }
        if found != expected:
            wrong.append(f"account {account} has the adjustments {found}, not {expected}")
    return 1e3 * cost_s / len(chosen), wrong


async def _adjustments(server: Server, code: str, account: int) -> Sequence[Adjustment]:
    return await server.client.adjustments.list(code, account=account)


async def daily_writes(data: Path, business: Business, minutes: float) -> float:
    """Send one event a second to a server with default settings.

    Return the bytes that it would write in a day. The kernel counts whole pages, and bytes that are written
    again.
    """
    async with running(data) as server:
        await server.wait_quiet()
        written, began_s = server.reading("io", "write_bytes"), time.perf_counter()
        for second in range(round(60 * minutes)):
            customer = business.active[second % len(business.active)]
            await server.client.ingest(Event(business.account(customer), "calls", id=f"call {second}"))
            await asyncio.sleep(began_s + second + 1 - time.perf_counter())
        return (server.reading("io", "write_bytes") - written) * DAY_S / (time.perf_counter() - began_s)
