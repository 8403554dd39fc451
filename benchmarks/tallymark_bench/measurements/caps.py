"""Measures what caps add to the time of a take, and to the memory of a store."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Final

from tallymark import Allowance, AsyncClient, Cap, Draw, Event, Feature, MetricSchema
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.closed_loop import Call
from tallymark_bench.harness.figures import Figure, Options
from tallymark_bench.harness.workloads import connected, store_all
from tallymark_bench.measurements.taking import time_ratio
from tallymark_protocol.definitions.features import grant_event

_ACCOUNTS: Final = 1_000  # that take
_MEMBERS: Final = 50  # of each account
_AMOUNT: Final = 10**12  # which nobody reaches
_CAPS: Final = [
    Cap("daily", _AMOUNT, "day"),
    Cap("member", _AMOUNT, "hour", per="member"),
    Cap("large", _AMOUNT, "5 hours", from_first_use=True, where={"model": "large"}),
]
_MEMBER_CAP: Final = Cap("member", _AMOUNT, "5 hours", from_first_use=True, per="member")
_STORED_AT_ONCE: Final = 10_000


async def caps(options: Options) -> AsyncIterator[Figure]:
    """Alternate takes with three caps and with none, and measure the memory of `options.accounts` members."""
    async with connected(measured_server.fresh()) as (_, client):
        plain, capped = await _taker(client, "plain", []), await _taker(client, "capped", _CAPS)
        name = "take with three caps: times the time without"
        for callers in (1, 64):
            yield await time_ratio(
                name, capped, plain, callers=callers, seconds=options.seconds, wanted="<= 1.2"
            )
    members = options.accounts
    plain_bytes, capped_bytes = await _memory(members, []), await _memory(members, [_MEMBER_CAP])
    yield Figure(
        name=f"{members:,} members with a running window, memory beyond that without caps",
        figure=f"{(capped_bytes - plain_bytes) / 10**6:.0f} MB",
        wanted="<= 100 MB",
        note=f"of {capped_bytes / 10**6:.0f} MB in all; {_MEMBERS} members in each account",
    )


async def _taker(client: AsyncClient, code: str, of_feature: list[Cap]) -> Call:
    """Create a metric and its feature, and return a call that takes from it.

    Every take counts towards each cap.
    """
    await client.metrics.create(MetricSchema(code=code))
    await client.features.create(Feature(code, [Draw(code)], caps=of_feature))
    await store_all(client, [grant_event(account, code, _AMOUNT, id="plan") for account in range(_ACCOUNTS)])

    async def take(number: int) -> int:
        properties = {"member": f"member {number // _ACCOUNTS % _MEMBERS}", "model": "large"}
        taken = await client.take(number % _ACCOUNTS, code, properties=properties)
        assert taken, "enough is left"
        return 1

    return take


async def _memory(members: int, of_feature: list[Cap]) -> int:
    """Store an event for each member on a new server, and return by how many bytes the server has grown."""
    async with connected(measured_server.fresh(), timeout=120) as (server, client):
        await client.metrics.create(MetricSchema(code="calls"))
        await client.features.create(Feature("calls", [Draw("calls")], Allowance(_AMOUNT), caps=of_feature))
        before = server.own_memory_bytes()
        for first in range(0, members, _STORED_AT_ONCE):
            events = [
                Event(number // _MEMBERS, "calls", properties={"member": f"user_{number:011}"})
                for number in range(first, min(first + _STORED_AT_ONCE, members))
            ]
            await store_all(client, events)
        counted = [one.value_count for one in await client.caps.list(0)]
        assert counted == [min(members, _MEMBERS)] * len(of_feature), "the first windows still run"
        return server.own_memory_bytes() - before
