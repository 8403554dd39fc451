"""The work of a month's end, which a soak can have beside its load: late events, a closing and what-ifs.

The server has a test clock that starts two months back. Subscribers use their plan in both months, and the
clock then moves to the present. No event has renewed their grants since last month ended.
"""

from __future__ import annotations

import datetime as dt
import time
from collections.abc import Awaitable
from typing import Final

import click

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema, PeriodType, Plan
from tallymark_bench.harness.workloads import for_each, store_all
from tallymark_bench.soaking.soak_load import Wrong
from tallymark_protocol.periods.instants import from_ns

LATE_EVENTS: Final = 500  # in one call, each of another account
_SUBSCRIBERS: Final = range(2**41, 2**41 + 4 * LATE_EVENTS)  # above the accounts of the load and the probe
_FEW: Final = range(_SUBSCRIBERS.stop, _SUBSCRIBERS.stop + 10)  # on whom a plan with all features is tried
_FEATURES: Final = tuple(f"feature_{number}" for number in range(50))
_USED: Final = _FEATURES[:2]
_AMOUNT: Final = 100
_TIMEOUT_S: Final = 600.0


class MonthEnd:
    """Prepares a server for a month's end, and does that work."""

    def __init__(self) -> None:
        self._last_month = _month_before(from_ns(time.time_ns()))
        self._start = _month_before(self._last_month)

    @property
    def settings(self) -> dict[str, str]:
        """The settings that the server needs."""
        return {"test_clock": f"{self._start:%Y-%m-%d}"}

    async def prepare(self, client: AsyncClient) -> None:
        """Store two months of the subscribers, and move the server's clock to the present."""
        for code in _FEATURES:
            schema = MetricSchema(code=code, agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
            await client.metrics.create(schema)
            await client.features.create(Feature(code, [Draw(code)]))
        for code in ("many", "few"):
            await client.plans.create(_plan(code, _USED, _AMOUNT))
        await for_each(lambda one: client.subscribe(one, "many"), _SUBSCRIBERS)
        await for_each(lambda one: client.subscribe(one, "few"), _FEW)
        accounts = [*_SUBSCRIBERS, *_FEW]
        for month in (self._start, self._last_month):
            await client.advance_clock(to=month + dt.timedelta(days=10))
            await store_all(client, [Event(one, code, one % 150) for code in _USED for one in accounts])
        await client.advance_clock(to=from_ns(time.time_ns()))

    async def run(self, client: AsyncClient) -> None:
        """Do the work, one call after the other. Raises Wrong if a late event has no adjustment."""
        month = f"{self._last_month:%Y-%m}"
        await _timed(f"{LATE_EVENTS} late events", self._send_late(client, _SUBSCRIBERS[::4]))
        await _timed(f"closing {month}", client.close_bills(month, timeout=_TIMEOUT_S))
        await _timed(f"{LATE_EVENTS} events for closed bills", self._send_late(client, _SUBSCRIBERS[1::4]))
        await _timed("their adjustments", _check_adjustments(client))
        for plan in (_plan("many", _USED, _AMOUNT // 2), _plan("few", _FEATURES, _AMOUNT // 2)):
            replay = client.plans.what_if(plan, months=12, timeout=_TIMEOUT_S)
            await _timed(f"a what-if with {len(plan.features)} features", replay)

    async def _send_late(self, client: AsyncClient, accounts: range) -> None:
        used = self._last_month + dt.timedelta(days=20)
        await store_all(client, [Event(one, _USED[0], 7, used) for one in accounts])


def _month_before(time: dt.datetime) -> dt.datetime:
    first = time.replace(day=1, hour=0, minute=0, second=0, microsecond=0)
    return (first - dt.timedelta(days=1)).replace(day=1)


def _plan(code: str, features: tuple[str, ...], amount: int) -> Plan:
    return Plan(code, dict.fromkeys(features, Allowance(amount, limit="soft")))


async def _check_adjustments(client: AsyncClient) -> None:
    found = await client.adjustments.list(_USED[0], timeout=_TIMEOUT_S)
    if len(found) != LATE_EVENTS:
        raise Wrong(f"{LATE_EVENTS} events for closed bills have made {len(found)} adjustments")


async def _timed(what: str, call: Awaitable[object]) -> None:
    begun = time.perf_counter()
    await call
    click.echo(f"      {what}: {time.perf_counter() - begun:.1f} s")
