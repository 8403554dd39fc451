"""Compares Tallymark with its peers: runs the systems in turn, several times, and prints the medians."""

from __future__ import annotations

import contextlib
import statistics
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager

import click
import msgspec

from tallymark_bench.peers.loads import LOADS, ROWS, Row, Span
from tallymark_bench.peers.work import ACCOUNTS, Batch, MeteringSystem, Workload

Start = Callable[[], AbstractAsyncContextManager[MeteringSystem]]

ROUNDS = 5
OURS = "Tallymark"


class Compared(msgspec.Struct, frozen=True):
    """A row's medians over the rounds."""

    row: Row
    figures: dict[str, float]  # by system, in the row's unit
    # By peer: how many times as fast as the peer Tallymark is. The median of the rounds' ratios.
    ratios: dict[str, float]
    best_ratio: float  # the ratio to the peer that is the best in this row


def compare(rounds: Sequence[Mapping[str, Sequence[float]]]) -> list[Compared]:
    """Compute the table from what each round measured: by system a figure for each row."""
    compared = []
    for index, row in enumerate(ROWS):
        figures = {name: statistics.median(one[name][index] for one in rounds) for name in rounds[0]}
        ratios = {}
        for peer in [name for name in figures if name != OURS]:
            quotients = [one[OURS][index] / one[peer][index] for one in rounds]
            ratio = statistics.median(quotients if row.is_rate else [1 / quotient for quotient in quotients])
            ratios[peer] = ratio
        compared.append(Compared(row, figures, ratios, min(ratios.values())))
    return compared


def table(compared: Sequence[Compared]) -> tuple[tuple[str, ...], list[tuple[str, ...]]]:
    """Return the titles and rows that people read."""
    systems, peers = list(compared[0].figures), list(compared[0].ratios)
    titles = ("what", *systems, "", *(f"times as fast as {peer}" for peer in peers), "as the best peer")
    rows = [
        (
            one.row.name,
            *(f"{one.figures[name]:.3g}" for name in systems),
            one.row.unit,
            *(f"{one.ratios[peer]:.2f}" for peer in peers),
            f"{one.best_ratio:.2f}",
        )
        for one in compared
    ]
    return titles, rows


async def check_counting(name: str, system: MeteringSystem) -> None:
    """Send events with repeated ids, and compare the totals.

    The events' accounts are those above `ACCOUNTS`, and their ids lie above 2^52.

    Raises:
        click.ClickException: the system counts wrongly, so that its speed means nothing.
    """
    first, account = 2**52, ACCOUNTS
    batch = Batch(
        [first, first + 1, first + 1, first + 2], [account, account, account, account + 1], [1, 2, 2, 4]
    )
    counted = [
        await system.store(batch),
        await system.store(batch),
        await system.store_one(first + 2, account + 1, 4),
        await system.store_one(first + 3, account + 1, 8),
        await system.store(Batch([first + 3, first + 4], [account + 1, account], [8, 16])),
        await system.total(account),
        await system.total(account + 1),
    ]
    if counted != [3, 0, 0, 1, 1, 19, 12]:
        raise click.ClickException(f"{name} counts repeated ids wrongly: {counted}")


async def measure_round(
    systems: Mapping[str, MeteringSystem], workloads: Mapping[str, Workload], span: Span
) -> dict[str, list[float]]:
    """Put each load on one system after the other, in the order of `systems`.

    Returns:
        By system a figure for each of `ROWS`.
    """
    measured: dict[str, list[float]] = {name: [] for name in systems}
    for load in LOADS:
        for name, system in systems.items():
            measured[name] += await load.measure(system, workloads[name], span)
    return measured


async def measure(starts: Mapping[str, Start], seconds: float) -> list[Compared]:
    """Run all systems, and measure them in turns.

    Args:
        starts: by name how to run a system.
        seconds: the length of a load of one system, all rounds together.
    """
    async with contextlib.AsyncExitStack() as stack:
        systems = {name: await stack.enter_async_context(start()) for name, start in starts.items()}
        for name, system in systems.items():
            await check_counting(name, system)
        workloads = {name: Workload() for name in systems}
        names, rounds = list(systems), []
        for number in range(ROUNDS):
            begin = number % len(names)
            in_turn = {name: systems[name] for name in names[begin:] + names[:begin]}
            rounds.append(await measure_round(in_turn, workloads, Span(seconds / ROUNDS)))
            for name in names:
                figures = ", ".join(f"{figure:.3g}" for figure in rounds[-1][name])
                click.echo(f"  round {number + 1} of {ROUNDS}, {name}: {figures}", err=True)
    return compare(rounds)
