"""Minima, averages and amounts over time against a count with exact fractions: live, after a kill, and from
the archive.

Each account of a metric has a random history, with late, equal-timed, voided and re-sent events.
"""

import asyncio
import json
import random
import time
from collections import defaultdict

import pytest
from click.testing import CliRunner
from server import Server
from tests.sim.amounts.model import SECOND, as_counted, bounds_of, count, now_of, period_of

from tallymark import AggType, AsyncClient, DimensionFilter, Event, MetricSchema, Period, PeriodType
from tallymark_node.main import cli

pytestmark = pytest.mark.ci

DAY = 86_400 * SECOND
NOW = time.time_ns()
FIRST = NOW - 300 * DAY  # each zone changes its clocks in between
DIMENSIONS = [DimensionFilter(key="region", values=["eu", "us"]), DimensionFilter(key="disk")]
METRICS = [
    MetricSchema(
        code=f"m{number}", agg_type=kind, filters=DIMENSIONS, **{"period_type": PeriodType.CALENDAR, **more}
    )
    for number, (kind, more) in enumerate(
        [
            (AggType.MIN, {}),
            (AggType.AVERAGE, {"time_zone": "Asia/Kolkata"}),
            (AggType.TIME_SUM, {"time_unit": "hour"}),
            (
                AggType.TIME_SUM,
                {"time_unit": "second", "period_type": PeriodType.DAY, "time_zone": "Europe/Berlin"},
            ),
            (
                AggType.TIME_SUM,
                {"time_unit": "day", "ends_with_period": True, "time_zone": "America/New_York"},
            ),
            (AggType.TIME_SUM, {"time_unit": "calendar_day", "time_zone": "Australia/Lord_Howe"}),
            (AggType.TIME_SUM, {"time_unit": "calendar_month", "time_zone": "Europe/Berlin"}),
            (
                AggType.TIME_SUM,
                {"time_unit": "minute", "ends_with_period": True, "period_type": PeriodType.DAY},
            ),
            (AggType.TIME_AVERAGE, {"time_zone": "America/New_York"}),
            (AggType.TIME_AVERAGE, {"ends_with_period": True}),
        ]
    )
]
ARCHIVED = {
    "TALLYMARK_ARCHIVE": "on",
    "TALLYMARK_ARCHIVE_INTERVAL_SECONDS": "0.2",
}


def instant(rng, schema):
    time_ns = rng.choice((rng.randrange(FIRST, NOW), NOW - rng.randrange(3 * DAY)))
    day, month = (
        bounds_of(time_ns, unit, schema.time_zone)[0] for unit in ("calendar_day", "calendar_month")
    )
    return rng.choice((time_ns, time_ns, day, month, day - 1))


def history(rng, schema, account):
    times = [instant(rng, schema) for _ in range(rng.randint(1, 8))] + [NOW + 3_000 * SECOND] * (
        rng.random() < 0.1
    )
    events = []
    for number in range(rng.randint(1, 12)):
        value = rng.choice((rng.randint(-20, 120), rng.randint(-20, 120), 0, 2**63 - 1, -(2**63)))
        chosen = {"region": rng.choice(("eu", "us", None)), "disk": rng.choice(("a", "b", None))}
        properties = {key: text for key, text in chosen.items() if text}
        events.append(Event(account, schema.code, value, rng.choice(times), properties, id=f"e{number}"))
    return events


def question(rng, schema):
    start, end = sorted((instant(rng, schema), rng.choice((instant(rng, schema), NOW))))
    start, end = rng.choice(
        ((start, end + 1), (start, end + 1), period_of(schema, min(start, NOW - 40 * DAY)))
    )
    return Period(start, end), rng.choice(
        ({}, {}, {"region": ["eu"]}, {"region": ["eu", "us"], "disk": ["a"]})
    )


def passing(events, filters):
    return [
        one for one in events if all(one.properties.get(key) in values for key, values in filters.items())
    ]


def by_group(schema, events, keys, period):
    groups = defaultdict(list)
    for event in events:
        groups[tuple(event.properties.get(key) for key in keys)].append(event)
    found = {
        group: count(schema, own, period.start_ns, period.end_ns, 2**62) for group, own in groups.items()
    }
    return {group: one for group, one in found.items() if any(one)}


def of_rows(pairs):
    return {group: found for group, totals in pairs if any(found := as_counted(totals))}


async def check_account(client, rng, schema, account, events):
    period, filters = question(rng, schema)
    own, asked = passing(events, filters), (account, schema.code, period)
    found = await client.query(*asked, filters=filters)
    assert as_counted(found.value) == count(schema, own, period.start_ns, period.end_ns, 2**62), (
        asked,
        filters,
    )
    keys = rng.choice((["region"], ["disk", "region"]))
    rows = await client.breakdown(*asked, group_by=keys, filters=filters)
    assert of_rows((tuple(row.group.values()), row.value) for row in rows) == by_group(
        schema, own, keys, period
    ), asked
    unit, length = rng.choice((("hour", DAY // 2), ("day", 12 * DAY), ("month", 100 * DAY)))
    short = Period(max(period.start_ns, period.end_ns - length), period.end_ns)
    for bucket, totals in await client.series(account, schema.code, short, unit=unit, filters=filters):
        assert as_counted(totals) == count(schema, own, bucket.start_ns, bucket.end_ns, 2**62), (
            asked,
            bucket,
        )
    running = await client.query_realtime(account, schema.code)
    start_ns, end_ns = running.period.start_ns, running.period.end_ns
    now_ns = now_of(running.value, start_ns, time.time_ns())
    assert as_counted(running.value) == count(schema, events, start_ns, end_ns, now_ns), asked


async def check_all_accounts(client, rng, schema, histories):
    period, filters = question(rng, schema)
    own = {account: passing(events, filters) for account, events in histories.items()}
    wanted = {
        (account, *group): found
        for account, events in own.items()
        for group, found in by_group(schema, events, ["disk"], period).items()
    }
    rows = [row async for row in client.list_totals(schema.code, period, group_by="disk", filters=filters)]
    assert of_rows(((row.account_id, row.group["disk"]), row.value) for row in rows) == wanted
    totals = {
        account: count(schema, events, period.start_ns, period.end_ns, 2**62)
        for account, events in own.items()
    }
    best = sorted((one.total for one in totals.values() if any(one)), reverse=True)[:3]
    top = await client.top_accounts(schema.code, period, limit=3, filters=filters)
    assert [as_counted(row.value).total for row in top] == best
    together = await client.query(None, schema.code, period, filters=filters)
    assert together.value.accounts == sum(any(one) for one in totals.values())
    if schema.agg_type is not AggType.MIN:  # the least values of accounts are added up
        events = [event for events in own.values() for event in events]
        assert as_counted(together.value) == count(schema, events, period.start_ns, period.end_ns, 2**62)
        for bucket, found in await client.series(None, schema.code, period, unit="month", filters=filters):
            assert as_counted(found) == count(schema, events, bucket.start_ns, bucket.end_ns, 2**62)


async def check(server, rng, histories):
    async def check_metric(schema, own_rng):
        for account, events in histories[schema.code].items():
            await check_account(client, own_rng, schema, account, events)
        await check_all_accounts(client, own_rng, schema, histories[schema.code])

    async with AsyncClient([server.address]) as client:
        await asyncio.gather(*[check_metric(schema, random.Random(rng.random())) for schema in METRICS])


async def store(client, rng, accounts):
    """Send random histories, and return the events that count, by metric and account."""
    histories = {}
    for schema in METRICS:
        await client.metrics.create(schema)
        own = histories[schema.code] = {account: history(rng, schema, account) for account in accounts}
        events = [event for found in own.values() for event in found]
        sent = events + rng.sample(events, len(events) // 3)
        rng.shuffle(sent)
        for first in range(0, len(sent), 50):
            receipt = await client.ingest(sent[first : first + 50])
            assert not receipt.rejected
            assert not receipt.conflicts
        for event in rng.sample(events, len(events) // 20):
            await client.void(event.account_id, schema.code, id=event.id)
            own[event.account_id].remove(event)
    return histories


async def wait_archived(server):
    """Wait until the archive has every record, so that scans read nothing else."""
    async with asyncio.timeout(60):
        while True:
            ends = {one.partition: one.log_end for one in (await server.status()).partitions}
            found = [
                json.loads(path.read_bytes()) for path in server.data.glob("store/archive/*/MANIFEST.json")
            ]
            if {one["partition"]: one["end_offset"] for one in found} == ends:
                return
            await asyncio.sleep(0.05)


@pytest.mark.parametrize(
    ("seed", "accounts", "spills"),
    [
        (0, 3, True),
        pytest.param(1, 50, False, marks=pytest.mark.long),
        *(pytest.param(seed, 50, False, marks=pytest.mark.release) for seed in range(2, 11)),
    ],
)
async def test_random_histories_are_counted_exactly(tmp_path, seed, accounts, spills):
    """Ten seeds of ten metrics with 50 accounts each make 5,000 histories.

    With `spills`, cells lie in files in the end.
    """
    rng, server = random.Random(seed), Server(tmp_path / "data", log=tmp_path / "server.log")
    try:
        await server.start()
        async with AsyncClient([server.address]) as client:
            histories = await store(client, rng, range(accounts))
        await check(server, rng, histories)
        server.kill()
        await server.start()
        await check(server, rng, histories)
        await server.check_digests()
        await server.stop()
        server.environment |= ARCHIVED | ({"TALLYMARK_MEMORY_BYTES": "1"} if spills else {})
        await server.start()
        await wait_archived(server)
        await check(server, rng, histories)
        await server.stop()
    finally:
        server.kill()
    verified = await asyncio.to_thread(CliRunner().invoke, cli, ["verify", "--data-dir", str(server.data)])
    assert verified.exit_code == 0, verified.output
