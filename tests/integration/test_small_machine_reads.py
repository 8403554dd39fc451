"""With 512 MB, a customer's token can't fill the server, and the owner's chart by member is answered."""

import asyncio
import itertools
import string

import pytest
from test_small_machine import PEAK_BYTES_MAX, SmallServer, ask

from tallymark import (
    AggType,
    AsyncClient,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
)
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_runtime.system.memory import MIB

pytestmark = pytest.mark.long


@pytest.fixture
async def server(tmp_path):
    found = SmallServer(tmp_path, "http://127.0.0.1:1")
    found._settings = {name: text for name, text in found._settings.items() if "STRIPE" not in name}
    await found.start()
    try:
        async with found.client() as client:
            filters = [DimensionFilter(key="member")]
            await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM, filters=filters))
            await client.features.create(Feature("ai", [Draw("calls")]))
        yield found
    finally:
        await found.kill()


async def use(server, members):
    """Store an event for each account and member. Return a client with the first account's token."""
    async with server.client() as client:
        for first in range(0, len(members), 10_000):
            some = members[first : first + 10_000]
            events = [Event(account, "calls", 1, properties={"member": member}) for account, member in some]
            assert (await client.ingest(events)).ok
        return AsyncClient(server.url, key=await client.keys.token(members[0][0]), timeout=200)


async def test_calls_with_830_000_keys_are_refused_and_leave_nothing_behind(server):
    words = itertools.product(string.ascii_letters + string.digits, repeat=4)
    keys = ["".join(one) for one in itertools.islice(words, 830_000)]

    async def insist():
        for _ in range(8):
            for call in (client.spend("acme", "ai", group_by=keys), client.bill("acme", group_by=keys)):
                with pytest.raises(InvalidRequestError, match="a customer token may send at most"):
                    await call

    async with await use(server, [("acme", "ann")]) as client:
        before = server.used_bytes()
        await server.measure("keys", insist())
    assert server.peaks["keys"] < before + 16 * MIB


@pytest.mark.parametrize(("read", "members"), [("spend", 12_000), ("bills", 90_000)])
async def test_16_reads_by_member_at_once_fit_through_each_door(server, read, members):
    async def rows():
        if read == "spend":
            return len((await client.spend("acme", "ai", group_by="member")).rows)
        return len((await client.bill("acme", group_by="member")).usage[0].groups)

    async def over_both():
        over_http = [
            (f"/v1/{read}?account=acme&group_by=member{'&feature=ai' * (read == 'spend')}", None)
        ] * 16
        return await asyncio.gather(ask(server, *over_http), *(rows() for _ in range(16)))

    async with await use(server, [("acme", f"m{number}@example.com") for number in range(members)]) as client:
        statuses, *counts = await server.measure(read, over_both())
    assert counts == [members] * 16
    assert {200} <= set(statuses) <= {200, 429}
    assert server.peaks[read] < PEAK_BYTES_MAX


@pytest.mark.parametrize("accounts", [3_500, 20_000])
async def test_the_chart_and_the_table_by_member_are_answered(server, accounts):
    await use(server, [(f"a{one}", f"m{n}@a{one}.example") for one in range(accounts) for n in range(5)])
    path = "/v1/spend?feature=ai&period=all&group_by=member"
    screen = ask(server, (f"{path}&by=day&top=5", None), (f"{path}&limit=1000", None))
    assert await server.measure("screen", screen) == [200, 200]
    async with server.client() as client:
        chart = await client.spend(None, "ai", ALL_TIME, group_by="member", unit="day", top=5)
    assert (chart.used, chart.other_groups) == (5 * accounts, 5 * accounts - 5)
    assert sum(row.used for row in chart.rows if not row.is_others) == 5
    assert server.peaks["screen"] < PEAK_BYTES_MAX
