"""Measures a server whose accounts all have priced grants and rules for recharges, beside one without them.

The two servers take turns. Each figure is the median of the rounds' processor times. Needs Linux.
"""

from __future__ import annotations

import asyncio
import statistics
import tempfile
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import batched
from pathlib import Path
from typing import Final

import click

from tallymark import AggType, AsyncClient, Draw, Event, Feature, MetricSchema
from tallymark_bench.years.server import running

_AT_ONCE: Final = 64  # calls
_BATCH: Final = 1_000  # events
_CREDITS: Final = 10**9
_TOP_UPS: Final = 100  # of account 1

Call = Callable[[int], Awaitable[object]]


async def _prepare(client: AsyncClient, count: int, *, has_rules: bool) -> None:
    async def buy(account: int) -> None:
        price, currency = (10, "USD") if has_rules else (None, None)
        await client.grant(account, "credits", _CREDITS, paid=True, price=price, currency=currency)

    async def sign_up(account: int) -> None:
        await buy(account)
        if has_rules:
            await client.recharges.set(
                account, "credits", below=200, credits=1_000, price=10, currency="USD", monthly_max=50
            )

    await client.metrics.create(MetricSchema(code="tokens", agg_type=AggType.SUM))
    await client.features.create(Feature("credits", [Draw("tokens")]))
    for accounts in batched(range(1, count + 1), _AT_ONCE, strict=False):
        await asyncio.gather(*map(sign_up, accounts))
    for _ in range(_TOP_UPS - 1):
        await buy(1)


def _loads(client: AsyncClient, count: int) -> dict[str, tuple[Call, int]]:
    """Return each load's call, and how often a round makes it."""

    def account(number: int) -> int:
        return 2 + number % (count - 1)

    async def take(number: int) -> None:
        if not await client.take(account(number), "tokens", 1):
            raise click.ClickException("a take was refused")

    async def takes(number: int) -> None:
        await asyncio.gather(*(take(number * _AT_ONCE + one) for one in range(_AT_ONCE)))

    async def batch(number: int) -> None:
        await client.ingest([Event(account(number * _BATCH + one), "tokens", 1) for one in range(_BATCH)])

    return {
        "a take": (take, 300),
        f"{_AT_ONCE} takes at once": (takes, 50),
        f"a batch of {_BATCH:,} events": (batch, 50),
        f"an entitlement with {_TOP_UPS} top-ups": (lambda _: client.entitlement(1, "credits"), 50),
        "the list of stuck recharges": (lambda _: client.recharges.list(stuck=True), 1),
    }


async def costs_s(folder: Path, count: int, rounds: int) -> dict[str, tuple[float, float]]:
    """Return the processor seconds of each load: without rules, and with rules."""
    async with running(folder / "without") as plain, running(folder / "with") as ruled:
        measures: dict[str, list[Callable[[], Awaitable[float]]]] = {}
        for server in (plain, ruled):
            await _prepare(server.client, count, has_rules=server is ruled)
            await server.wait_quiet()
            for name, (call, times) in _loads(server.client, count).items():
                measures.setdefault(name, []).append(partial(server.cost_s, call, range(times)))
        found = {}
        for name, (first, second) in measures.items():
            without, with_rules = zip(*[(await first(), await second()) for _ in range(rounds)], strict=True)
            found[name] = statistics.median(without), statistics.median(with_rules)
    return found


@click.command(help=__doc__)
@click.option("--accounts", type=click.IntRange(2), default=50_000, show_default=True)
@click.option("--rounds", type=click.IntRange(1), default=9, show_default=True)
def main(accounts: int, rounds: int) -> None:
    """Print both times of each load, and their ratio."""
    with tempfile.TemporaryDirectory(prefix="tallymark-bench-") as folder:
        found = asyncio.run(costs_s(Path(folder), accounts, rounds))
    for name, (without, with_rules) in found.items():
        times = f"{1e3 * without:.2f} ms without rules, {1e3 * with_rules:.2f} ms with rules"
        click.echo(f"{name}: {times}, ratio {with_rules / without:.2f}")


if __name__ == "__main__":
    main()
