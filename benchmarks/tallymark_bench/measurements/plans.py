"""Measures the takes of subscribers, a migration of many subscribers during takes, and changes of seats."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Final

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema, PeriodType, Plan
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.closed_loop import Call
from tallymark_bench.harness.figures import Figure, Options
from tallymark_bench.harness.workloads import connected, during_takes, for_each, store_all
from tallymark_bench.measurements.taking import time_ratio
from tallymark_protocol import limits
from tallymark_protocol.definitions.features import grant_event

_FEATURES: Final = ("tokens", "bytes", "calls")  # each has a metric with the same code
_AMOUNT: Final = 10**12  # which nobody reaches
_TAKING_MAX: Final = 1_000  # accounts
_CHANGES_TIMED: Final = 200


async def plans(options: Options) -> AsyncIterator[Figure]:
    """Measure a plan with three features, to which a tenth of the accounts subscribe.

    Each subscriber has used each feature.
    """
    count = options.accounts // 10
    subscribers = range(1, count + 1)
    granted = range(count + 1, count + 1 + min(count, _TAKING_MAX))
    async with connected(measured_server.fresh(), timeout=300) as (_, client):
        await _fill(client, subscribers, granted)
        for callers in (1, 64):
            yield await time_ratio(
                "take of a subscriber: times the time with a recurring grant",
                _taker(client, subscribers[: len(granted)]),
                _taker(client, granted),
                callers=callers,
                seconds=options.seconds,
                wanted="",
            )
        await client.plans.update(_plan(2 * _AMOUNT))
        name = f"migrate {count:,} subscribers with usage"
        migration, figure = await during_takes(client, name, "<= 30 s", client.plans.migrate("pro"))
        assert migration.accounts == count, "all subscribers have moved"
        assert (await client.entitlement(count, "calls")).left == 2 * _AMOUNT - 1, "and keep their usage"
        yield figure


async def seats(options: Options) -> AsyncIterator[Figure]:
    """Measure the server's processor time for a prorated change of seats and a take, as changes add up."""
    last = max(min(options.accounts // 5, limits.SUBSCRIPTION_CHANGES_MAX - 1), 2 * _CHANGES_TIMED)
    async with connected(measured_server.fresh(), MetricSchema(code="calls")) as (server, client):
        await client.features.create(Feature("calls", [Draw("calls")]))
        allowance = Allowance(1_000_000, per_seat=True)
        await client.plans.create(Plan("pro", {"calls": allowance}, on_upgrade="prorated"))
        await client.subscribe(1, "pro")
        began_s = 0.0
        for count in range(last):
            if count in {0, last - _CHANGES_TIMED}:
                began_s = server.processor_seconds()
            await client.change_subscription(1, "pro", quantity=count + 2)
            assert await client.take(1, "calls"), "enough is left"
            if count + 1 in {_CHANGES_TIMED, last}:
                each_ms = (server.processor_seconds() - began_s) / _CHANGES_TIMED * 1_000
                name = (
                    f"a change of seats and a take, changes {count + 2 - _CHANGES_TIMED:,} to {count + 1:,}"
                )
                yield Figure(name=name, figure=f"{each_ms:.1f} ms")


def _plan(amount: int) -> Plan:
    return Plan("pro", dict.fromkeys(_FEATURES, Allowance(amount)))


async def _fill(client: AsyncClient, subscribers: range, granted: range) -> None:
    for code in _FEATURES:
        await client.metrics.create(
            MetricSchema(code=code, agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
        )
        await client.features.create(Feature(code, [Draw(code)]))
    await client.plans.create(_plan(_AMOUNT))
    await for_each(lambda one: client.subscribe(one, "pro"), subscribers)
    await store_all(
        client, [grant_event(one, "tokens", _AMOUNT, every="month", id="plan") for one in granted]
    )
    for code in _FEATURES:
        await store_all(client, [Event(one, code, 1) for one in subscribers])


def _taker(client: AsyncClient, accounts: range) -> Call:
    async def take(number: int) -> int:
        taken = await client.take(accounts[number % len(accounts)], "tokens")
        assert taken, "enough is left"
        return 1

    return take
