"""A business with closed months, the questions that it asks, and the writes that it tries.

The answers hold no partition, offset or time of arrival, so any two servers that got the same calls give
equal answers.
"""

import asyncio
import itertools
import os
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from tallymark import (
    AggType,
    AlertThreshold,
    Allowance,
    AsyncClient,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    MetricSchema,
    PeriodType,
    Plan,
    TallymarkError,
)
from tallymark_protocol.values.identifiers import partition_of
from tallymark_runtime.system.clock import RealClock

SETTINGS = {
    "wal_segment_bytes": 1024 * 1024,
    "checkpoint_events": 1_000_000,
    "checkpoint_interval_seconds": 0.5,
    "archive": "on",
    "archive_interval_seconds": 0.5,
    "memory_bytes": 1,  # cells, alerts and ids are read from their files
}
ACCOUNTS = range(1, 25)
# With four partitions and with six: the accounts of the first one's partition, and two others.
ASKING = [
    one for one in ACCOUNTS if one < 4 or any(partition_of(one, n) == partition_of(1, n) for n in (4, 6))
]

TODAY = datetime.fromtimestamp(RealClock().now_ns() // 10**9, UTC) - timedelta(minutes=1)
TIMES = {
    "old": (TODAY.replace(day=15) - timedelta(days=150)).replace(day=10),
    "recent": (TODAY.replace(day=15) - timedelta(days=120)).replace(day=10),
    "today": TODAY,
}
MONTHS = {name: f"{time:%Y-%m}" for name, time in TIMES.items()}


class Key(NamedTuple):
    """One question or one write."""

    what: str
    account: int
    month: str  # a key of `TIMES`


class Refusal(NamedTuple):
    """The answer of a call that was refused."""

    message: str
    is_retriable: bool


Answers = dict[Key, object]


def _bounds(month: str) -> tuple[datetime, datetime]:
    start = TIMES[month].replace(day=1, hour=0, minute=0, second=0, microsecond=0)
    return start, (start + timedelta(days=32)).replace(day=1)


def _events(month: str, label: str, value: int) -> list[Event]:
    return [
        Event(
            account,
            "calls",
            value + account,
            TIMES[month],
            {"region": "eu" if account % 2 else "us", "model": f"model-{account % 3}"},
            id=f"{label}-{month}-{account}",
        )
        for account in ACCOUNTS
    ]


async def first_part(client: AsyncClient) -> None:
    """Define the product, send three months of usage, and close most bills of the first two."""
    await client.metrics.create(
        MetricSchema(
            code="calls",
            agg_type=AggType.SUM,
            period_type=PeriodType.CALENDAR,
            filters=[DimensionFilter(key="region", values=["eu", "us"]), DimensionFilter(key="model")],
            thresholds=[AlertThreshold(code="many", value=1_000)],
        )
    )
    for code in ("exports", "filler"):
        await client.metrics.create(MetricSchema(code=code, period_type=PeriodType.CALENDAR))
    await client.features.create(Feature("api", [Draw("calls")]))
    await client.features.create(
        Feature("export", [Draw("exports")], default=Allowance(10**6, every="month"))
    )
    await client.plans.create(Plan("pro", {"api": Allowance(1_000, every="month", limit="soft")}))
    for account in ACCOUNTS:
        await client.subscribe(account, "pro", when=_bounds("old")[0])
    for month in TIMES:
        assert (await client.ingest(_events(month, "first", 1_200))).ok
    await client.close_bills(MONTHS["recent"])
    for account in ACCOUNTS[:12]:
        await client.close_bills(MONTHS["old"], account=account)


async def second_part(client: AsyncClient) -> None:
    """Close the other bills and send more usage, so that every kind of file has a later version."""
    await client.close_bills(MONTHS["old"])
    for month in TIMES:
        assert (await client.ingest(_events(month, "second", 50))).ok


async def trim_logs(client: AsyncClient, stores: list[Path]) -> None:
    """Send filler until the stores have dropped the log that they have now."""
    present = [segment for store in stores for segment in (store / "wal").glob("*.seg")]
    async with asyncio.timeout(120):
        while any(segment.exists() for segment in present):
            filler = [
                Event(100 + number % 64, "filler", properties={"text": os.urandom(200).hex()})
                for number in range(800)
            ]
            assert (await client.ingest(filler)).ok
            await asyncio.sleep(0.3)


async def _answer(call: Awaitable[object]) -> object:
    try:
        return await call
    except TallymarkError as error:
        return Refusal(str(error), error.retriable)


async def ask(client: AsyncClient) -> Answers:
    """Ask the questions of the accounts in `ASKING`."""

    async def bill(account: int, month: str) -> object:
        found = await client.bill(account, MONTHS[month], group_by="model")
        adjusted = sorted(repr((one.metric_code, one.feature, one.amount)) for one in found.adjustments)
        usage = [
            (line.metric_code, line.total, [(row.group, row.value.total) for row in line.groups or ()])
            for line in found.usage
        ]
        return found.state, usage, [(one.feature, one.used, one.over) for one in found.features], adjusted

    async def total(account: int, month: str) -> object:
        return (await client.query(account, "calls", _bounds(month))).value.total

    async def days(account: int, month: str) -> object:
        return [totals.total for _, totals in await client.series(account, "calls", _bounds(month))]

    async def events(account: int, month: str) -> object:
        time, hour = TIMES[month], timedelta(hours=1)
        found = client.list_events(account, time - hour, time + hour, metric_code="calls")
        return sorted([(event.id, event.value) async for event in found])

    async def alerts(account: int, month: str) -> object:
        found = await client.list_alerts(account, metric_code="calls")
        return [one.value_at_cross for one in found if f"{one.period.start:%Y-%m}" == MONTHS[month]]

    async def balance(account: int, month: str) -> object:
        return [one.used for one in await client.feature_usage(account, "api", MONTHS[month])]

    questions: list[Callable[[int, str], Awaitable[object]]] = [bill, total, days, events, alerts, balance]

    async def of_account(account: int) -> Answers:
        answers: Answers = {}
        answer = None
        for question, month in itertools.product(questions, TIMES):
            # A call to a partition without a leader is retried until its timeout, and one of those is enough.
            if not isinstance(answer, Refusal) or "has no leader" not in answer.message:
                answer = await _answer(question(account, month))
            answers[Key(question.__name__, account, month)] = answer
        return answers

    found = await asyncio.gather(*map(of_account, ASKING))
    return {key: answer for answers in found for key, answer in answers.items()}


async def write(client: AsyncClient, label: str, accounts: list[int]) -> Answers:
    """Try each kind of write, all at once. With the same label, all of them can be tried again."""

    async def send(event: Event) -> object:
        receipt = await client.ingest(event)
        if event.id.startswith("first"):
            return "a duplicate" if receipt.n_duplicates else receipt
        return "stored" if receipt.ok else receipt

    async def take(account: int) -> object:
        taken = await client.take(account, "exports", id=f"{label}-take-{account}")
        return "allowed" if taken.allowed else taken

    calls: dict[Key, Awaitable[object]] = {}
    for account in accounts:
        for month in TIMES:
            calls[Key("event", account, month)] = send(_events(month, label, 7)[account - 1])
        calls[Key("repeat", account, "today")] = send(_events("today", "first", 1_200)[account - 1])
        calls[Key("take", account, "today")] = take(account)
    return dict(zip(calls, await asyncio.gather(*map(_answer, calls.values())), strict=True))
