"""Measures what anchors at any second add to closing bills and exporting them by a dimension."""

from __future__ import annotations

import resource
from collections.abc import AsyncIterator
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark import AggType, AsyncClient, DimensionFilter, Event, MetricSchema, PeriodType, Plan
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.figures import Figure, Options
from tallymark_bench.harness.workloads import for_each, run_command, seconds_of, store_all
from tallymark_protocol.periods.boundaries import DAY_NS, DAY_S, SECOND_NS
from tallymark_protocol.periods.instants import from_ns, to_ns

_MONTH: Final = "2040-04"
_FIRST_NS: Final = to_ns("2039-09-01T00:00:00Z")  # the first anchor
_USED_NS: Final = to_ns("2040-03-01T00:00:00Z")  # from when on there are events
_DAYS: Final = 62  # with events: they cover every bill of the month
_EVENTS: Final = 62  # of an account, on average
_MODELS: Final = ["small", "medium", "large"]
_STEPS: Final = {
    "export {:,} open bills by a dimension": ("export", _MONTH, "--by", "model"),
    "close {:,} bills with a dimension": ("bills", "close", _MONTH),
    "export {:,} closed bills by a dimension": ("export", _MONTH, "--by", "model"),
}


class _Cost(NamedTuple):
    seconds: float
    processor_s: float  # of the server and the command


async def anchors(options: Options) -> AsyncIterator[Figure]:
    """Measure the bills of a tenth of the accounts twice: anchored at midnight, and at any second."""
    count = options.accounts // 10
    seconds = np.random.default_rng(1).integers(0, 28 * DAY_S, count)
    midnight, anchored = await _measure(seconds // DAY_S * DAY_S), await _measure(seconds)
    for name, base, cost in zip(_STEPS, midnight, anchored, strict=True):
        yield Figure(
            name=f"{name.format(count)}, anchored at any second",
            figure=f"{cost.seconds / base.seconds:.2f} times midnight's",
            wanted="<= 2",
            note=f"{cost.seconds:.1f} s against {base.seconds:.1f} s; "
            f"processor: {cost.processor_s:.1f} s against {base.processor_s:.1f} s",
        )


async def _measure(seconds: npt.NDArray[np.int64]) -> list[_Cost]:
    found = []
    with measured_server.fresh(test_clock=f"{from_ns(_USED_NS - DAY_NS):%Y-%m-%d}") as server:
        async with AsyncClient([server.address], timeout=300) as client:
            await _fill(client, [_FIRST_NS + one * SECOND_NS for one in seconds.tolist()])
        for words in _STEPS.values():
            began_s = _processor_s(server)
            took_s = await seconds_of(run_command(server.address, *words))
            found.append(_Cost(took_s, _processor_s(server) - began_s))
    return found


def _processor_s(server: measured_server.Target) -> float:
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return server.processor_seconds() + commands.ru_utime + commands.ru_stime


async def _fill(client: AsyncClient, anchors_ns: list[int]) -> None:
    """Subscribe an account at each anchor, and send two months of events, a day at a time."""
    dimensions = [DimensionFilter(key="model", values=_MODELS)]
    await client.metrics.create(
        MetricSchema(code="tokens", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR, filters=dimensions)
    )
    await client.plans.create(Plan("pro", {}))  # features would add the same work to both sides
    await for_each(
        lambda index: client.subscribe(index + 1, "pro", when=anchors_ns[index], anchor=anchors_ns[index]),
        range(len(anchors_ns)),
    )
    await client.advance_clock(days=_DAYS + 3)
    rng, count = np.random.default_rng(2), len(anchors_ns) * _EVENTS // _DAYS
    for day in range(_DAYS):
        times = np.sort(rng.integers(0, DAY_NS, count)) + _USED_NS + day * DAY_NS
        accounts = rng.integers(1, len(anchors_ns) + 1, count)
        await store_all(
            client,
            [
                Event(account, "tokens", 10, time_ns, properties={"model": _MODELS[time_ns % len(_MODELS)]})
                for account, time_ns in zip(accounts.tolist(), times.tolist(), strict=True)
            ],
        )
