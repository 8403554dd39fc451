"""Measures the first take of accounts that have been idle for a year, beside that of active accounts.

The server has just started, and none of its files is in the page cache. Needs Linux.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from pathlib import Path
from typing import Final

import click

from tallymark import AsyncClient, Event
from tallymark_bench.harness.closed_loop import percentile
from tallymark_bench.years.business import HOUR_NS, Business, month_name, month_start_ns
from tallymark_bench.years.server import running

_MONTHS: Final = 14  # the idle accounts have usage only in the first
_MEMBERS: Final = 3
_MEASURED: Final = 100  # accounts of each kind
_EVENTS_AT_ONCE: Final = 3_000
# So little memory that dimension values go to their file.
_SETTINGS: Final = {"memory_bytes": 64 * 2**20, "test_clock": f"{month_name(1)}-01T01:00:00Z"}


def _properties(account: int, member: int) -> dict[str, str]:
    return {"model": "small", "member": f"member-{member}@customer-{account}.example.com"}


async def _use(client: AsyncClient, accounts: list[int]) -> None:
    events = [
        Event(account, "tokens", 10, properties=_properties(account, member))
        for account in accounts
        for member in range(_MEMBERS)
    ]
    for first in range(0, len(events), _EVENTS_AT_ONCE):
        if not (receipt := await client.ingest(events[first : first + _EVENTS_AT_ONCE])).ok:
            raise click.ClickException(f"an event was refused: {receipt.rejected[0]}")


def _drop_cached_pages(folder: Path) -> None:
    for path in folder.rglob("*"):
        if path.is_file():
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


async def first_takes(data: Path, count: int) -> dict[str, list[float]]:
    """Live through the months with so many subscribers. Return the seconds of first takes, by kind."""
    business = Business(count, 1)
    async with running(data, **_SETTINGS) as server:
        await business.define(server.client)
        await business.sign_up(server.client, 1)
        accounts = [business.account(one) for one in business.active]
        step = count // _MEASURED
        active, idle = accounts[::step][:_MEASURED], accounts[1::step][:_MEASURED]
        for month in range(1, _MONTHS + 1):
            await server.advance_clock(month_start_ns(month) + 2 * HOUR_NS)
            await _use(server.client, accounts if month == 1 else active)
    await asyncio.to_thread(_drop_cached_pages, data)
    found: dict[str, list[float]] = {"active": [], "idle for a year": []}
    async with running(data, **_SETTINGS) as server:
        await server.wait_quiet()
        for pair in zip(active, idle, strict=True):
            for account, times in zip(pair, found.values(), strict=True):
                began_s = time.perf_counter()
                taken = await server.client.take(account, "tokens", 1, properties=_properties(account, 0))
                times.append(time.perf_counter() - began_s)
                if not taken:
                    raise click.ClickException(f"the take of the account {account} was refused")
    return found


@click.command(help=__doc__)
@click.option("--accounts", type=click.IntRange(2 * _MEASURED), default=20_000, show_default=True)
def main(accounts: int) -> None:
    """Print the median and the 95th percentile of each kind of account."""
    with tempfile.TemporaryDirectory(prefix="tallymark-bench-") as folder:
        found = asyncio.run(first_takes(Path(folder), accounts))
    for kind, times in found.items():
        median, slow = (1e3 * percentile(sorted(times), part) for part in (0.5, 0.95))
        click.echo(f"{kind}: median {median:.2f} ms, 95th percentile {slow:.2f} ms")


if __name__ == "__main__":
    main()
