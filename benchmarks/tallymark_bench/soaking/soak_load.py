"""Generates the events and queries of the soak test, and tracks the expected totals.

Batch `n` is computed from `n` alone, so sent batches need not be kept. Of every ten batches, seven hold plain
events (a million accounts, two dimensions, no event time), one has ids, one is late, and one holds set
members. Some batches with ids are sent twice, and the retry must store no events. One account gets 1 % of all
events.

The expected totals cover each metric as a whole, and every combination of dimension values for a sample of
accounts. They count exactly the events that receipts reported as stored.
"""

from __future__ import annotations

import asyncio
import collections
import itertools
import time
from collections.abc import Awaitable, Callable

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark import (
    AggType,
    AlertThreshold,
    AsyncClient,
    DimensionFilter,
    MetricSchema,
    Period,
    TallymarkError,
    current_month,
)

BATCH = 1_000
PROVIDERS = ("aws", "gcp", "azure")
REGIONS = ("eu", "us", "ap", "sa")
COMBINATIONS = tuple(itertools.product(PROVIDERS, REGIONS))
DAY_NS = 86_400 * 10**9
LATE_DAYS = 7

_SAMPLES = 1_000
_LARGEST = BATCH // 100  # events of the largest account, account 0, in a batch
_LATE_ACCOUNTS = 20_000
_MEMBER_ACCOUNTS = 10_000
_MEMBERS = 100
_TEN = ("used",) * 7 + ("jobs", "late", "seats")  # the kinds of ten batches
KINDS = len(_TEN)  # batches whose numbers differ by this are of one kind
WITH_IDS = _TEN.index("jobs")  # the number of the first batch with ids
_REPEATED = 5  # one in so many batches with ids is followed by a repeated one
_POOL = 64
_TIMEOUT_S = 600.0  # of a call, retries included
_CHECKERS = 8

Ints = npt.NDArray[np.int64]

SCHEMAS = (
    MetricSchema(
        code="used",
        agg_type=AggType.SUM,
        filters=[
            DimensionFilter(key="provider", values=list(PROVIDERS)),
            DimensionFilter(key="region", values=list(REGIONS)),
        ],
        thresholds=[AlertThreshold(code="each", value=100_000, recurring=True)],
    ),
    MetricSchema(code="jobs"),
    MetricSchema(code="seats", agg_type=AggType.COUNT_UNIQUE),
)


class Wrong(Exception):
    """An answer that cannot be right."""


class Batch(msgspec.Struct, frozen=True):
    """The events of one call."""

    kind: str
    metric: str
    accounts: npt.NDArray[np.uint64]
    values: Ints
    combinations: Ints | None  # positions in COMBINATIONS
    properties: dict[str, list[str]] | None
    times: Ints | None
    ids: Ints | None


class Generator:
    """Makes batches by their numbers.

    Args:
        accounts: the number of accounts.
        seed: the seed of all random choices.
    """

    def __init__(self, accounts: int, seed: int) -> None:
        self.accounts = accounts
        self._seed = seed
        rng = np.random.default_rng(seed)
        self._combinations = [rng.integers(0, len(COMBINATIONS), BATCH) for _ in range(_POOL)]
        self._properties = [
            {
                "provider": [COMBINATIONS[index][0] for index in indexes.tolist()],
                "region": [COMBINATIONS[index][1] for index in indexes.tolist()],
            }
            for indexes in self._combinations
        ]

    def batch(self, number: int, now_ns: int) -> Batch:
        """Return batch `number`. Only the times of late events depend on `now_ns`: they are before it."""
        rng = np.random.default_rng((self._seed, number))
        kind = _TEN[number % len(_TEN)]
        among = {"late": _LATE_ACCOUNTS, "seats": _MEMBER_ACCOUNTS}.get(kind, self.accounts)
        accounts = rng.integers(0, min(among, self.accounts), BATCH, dtype=np.uint64)
        accounts[:_LARGEST] = 0
        if kind == "jobs":
            ids = number * BATCH + np.arange(BATCH, dtype=np.int64)
            return Batch(kind, "jobs", accounts, np.ones(BATCH, np.int64), None, None, None, ids)
        if kind == "seats":
            values = rng.integers(0, _MEMBERS, BATCH, dtype=np.int64)
            return Batch(kind, "seats", accounts, values, None, None, None, None)
        values = rng.integers(1, 100, BATCH, dtype=np.int64)
        index = number % _POOL
        times = None
        if kind == "late":
            times = now_ns - rng.integers(3_600 * 10**9, LATE_DAYS * DAY_NS, BATCH, dtype=np.int64)
        return Batch(
            kind, "used", accounts, values, self._combinations[index], self._properties[index], times, None
        )


class Ledger:
    """The stored events, as receipts reported them."""

    def __init__(self, accounts: int) -> None:
        self._stride = max(accounts // _SAMPLES, 1)
        self.sampled = [sample * self._stride for sample in range(min(_SAMPLES, accounts))]
        count = len(self.sampled)
        self.counts = dict.fromkeys(("used", "jobs", "seats"), 0)
        self.sums = dict.fromkeys(("used",), 0)
        # By account in the sample, and for each by combination.
        self.used_counts: Ints = np.zeros(count * len(COMBINATIONS), np.int64)
        self.used_sums: Ints = np.zeros(count * len(COMBINATIONS), np.int64)
        self.jobs: Ints = np.zeros(count, np.int64)
        self.seats: Ints = np.zeros(count, np.int64)
        self.members: npt.NDArray[np.bool_] = np.zeros((count, _MEMBERS), np.bool_)

    @property
    def events(self) -> int:
        """The number of stored events."""
        return sum(self.counts.values())

    def used(self, sample: int) -> list[tuple[int, int]]:
        """A sampled account's count and sum of `used`, by combination."""
        rows = slice(sample * len(COMBINATIONS), (sample + 1) * len(COMBINATIONS))
        return list(zip(self.used_counts[rows].tolist(), self.used_sums[rows].tolist(), strict=True))

    def stored(self, batch: Batch) -> None:
        """Count a batch that was stored."""
        self.counts[batch.metric] += BATCH
        if batch.metric == "used":
            self.sums["used"] += int(batch.values.sum())
        accounts = batch.accounts.view(np.int64)
        chosen = np.flatnonzero(
            (accounts % self._stride == 0) & (accounts < self._stride * len(self.sampled))
        )
        samples = accounts[chosen] // self._stride
        if batch.combinations is not None:
            indexes = batch.combinations[chosen]
            rows = samples * len(COMBINATIONS) + indexes
            np.add.at(self.used_counts, rows, 1)
            np.add.at(self.used_sums, rows, batch.values[chosen])
        elif batch.metric == "jobs":
            np.add.at(self.jobs, samples, 1)
        else:
            np.add.at(self.seats, samples, 1)
            self.members[samples, batch.values[chosen]] = True


class Sender:
    """Sends batches and keeps the ledger.

    Attributes:
        times_s: durations until the receipts since `take_times`.
    """

    def __init__(self, client: AsyncClient, generator: Generator, ledger: Ledger) -> None:
        self.times_s: list[float] = []
        self._client = client
        self._generator = generator
        self._ledger = ledger
        self._acknowledged = collections.deque[int](maxlen=1_000_000)  # numbers of stored batches with ids
        self._rng = np.random.default_rng(1)

    async def send(self, number: int) -> None:
        """Send batch `number`, and perhaps repeat an old one."""
        batch = self._generator.batch(number, time.time_ns())
        stored, duplicates = await self._ingest(batch)
        if (stored, duplicates) != (BATCH, 0):
            raise Wrong(f"batch {number}: {stored} of {BATCH} events were stored")
        self._ledger.stored(batch)
        if batch.kind == "jobs":
            if self._acknowledged and self._below(_REPEATED) == 0:
                await self._repeat(self._acknowledged[self._below(len(self._acknowledged))])
            self._acknowledged.append(number)

    async def _repeat(self, number: int) -> None:
        stored, duplicates = await self._ingest(self._generator.batch(number, 0))
        if (stored, duplicates) != (0, BATCH):
            raise Wrong(f"batch {number} again: {stored} events were stored, {duplicates} were duplicates")

    async def _ingest(self, batch: Batch) -> tuple[int, int]:
        begun = time.perf_counter()
        receipt = await self._client.ingest_columns(
            batch.metric,
            account_ids=batch.accounts,
            values=batch.values,
            properties=batch.properties,
            timestamps_ns=batch.times,
            ids=batch.ids,
            timeout=_TIMEOUT_S,
        )
        self.times_s.append(time.perf_counter() - begun)
        return receipt.n_stored, receipt.n_duplicates

    def _below(self, bound: int) -> int:
        return int(self._rng.integers(bound))

    def take_times(self) -> list[float]:
        """Return the times since the last call, sorted."""
        times, self.times_s = sorted(self.times_s), []
        return times


class Asker:
    """Sends queries of all kinds, and checks the answers that the ledger has bounds for.

    Attributes:
        times_s: durations by kind since `take_times`.
        failures: the number of failed queries, by kind and error.
    """

    def __init__(self, client: AsyncClient, ledger: Ledger, since_ns: int, accounts: int) -> None:
        self.times_s: dict[str, list[float]] = {}
        self.failures: collections.Counter[str] = collections.Counter()
        self._client = client
        self._ledger = ledger
        self._since_ns = since_ns
        self._accounts = accounts
        self._rng = np.random.default_rng(2)
        kinds = {
            "realtime": (8, self._realtime),
            "month": (4, self._month),
            "breakdown": (2, self._breakdown),
            "series": (2, self._series),
            "ragged": (2, self._ragged),
            "events": (2, self._events),
            "alerts": (1, self._alerts),
        }
        self._kinds: list[tuple[str, Callable[[], Awaitable[None]]]] = [
            (name, ask) for name, (weight, ask) in kinds.items() for _ in range(weight)
        ]

    async def ask(self) -> None:
        """Send one query of a random kind."""
        await self._timed(*self._kinds[self._below(len(self._kinds))])

    async def ask_top(self) -> None:
        """Send the query over all accounts."""
        await self._timed("top", self._top)

    async def _timed(self, name: str, ask: Callable[[], Awaitable[None]]) -> None:
        begun = time.perf_counter()
        try:
            await ask()
        except TallymarkError as error:
            # A failed or refused query is reported in the end. It doesn't make an answer wrong.
            self.failures[f"{name}: {error}"] += 1
        self.times_s.setdefault(name, []).append(time.perf_counter() - begun)

    def _below(self, bound: int) -> int:
        return int(self._rng.integers(bound))

    def _account(self) -> int:
        return self._below(self._accounts)

    async def _realtime(self) -> None:
        await self._client.query_realtime(self._account(), "used")

    async def _month(self) -> None:
        provider = PROVIDERS[self._below(len(PROVIDERS))]
        await self._client.query(0, "used", current_month(), filters={"provider": provider})

    async def _breakdown(self) -> None:
        await self._client.breakdown(
            self._account(), "used", current_month(), group_by=["provider", "region"]
        )

    async def _series(self) -> None:
        now = time.time_ns()
        await self._client.series(self._account(), "used", Period(now - 7 * DAY_NS, now), unit="day")

    async def _ragged(self) -> None:
        """Query all of an account's events by an unaligned range.

        The total must have all acknowledged events.
        """
        sample = 1 + self._below(len(self._ledger.sampled) - 1)
        least = sum(count for count, _ in self._ledger.used(sample))
        account = self._ledger.sampled[sample]
        start = self._since_ns + 1 + self._below(3_600 * 10**9)
        usage = await self._client.query(account, "used", Period(start, time.time_ns() + 60 * 10**9))
        if usage.value.count < least:
            raise Wrong(
                f"account {account} has {usage.value.count} events, and {least} had been acknowledged"
            )

    async def _events(self) -> None:
        account, now = self._account(), time.time_ns()
        async for _ in self._client.list_events(account, self._since_ns, now, page_size=100):
            return

    async def _alerts(self) -> None:
        await self._client.list_alerts(self._account(), limit=100)

    async def _top(self) -> None:
        await self._client.top_accounts("used", current_month(), limit=10)

    def take_times(self) -> dict[str, list[float]]:
        """Return the times since the last call, by kind."""
        times, self.times_s = self.times_s, {}
        return times


async def check(client: AsyncClient, ledger: Ledger, since_ns: int, samples: int, between_ns: int) -> int:
    """Compare answers with the ledger, for a sample of its accounts. The caller has stopped the load.

    Args:
        client: connected to the server.
        ledger: the stored events.
        since_ns: a time before the first event's.
        samples: the number of accounts.
        between_ns: a moment during the load: usage before and after it must add up.

    Returns:
        The number of compared numbers.

    Raises:
        Wrong: a number is wrong.
    """
    start = since_ns // DAY_NS * DAY_NS
    end = (time.time_ns() // DAY_NS + 1) * DAY_NS
    whole = Period(start, end)
    step = max(len(ledger.sampled) // samples, 1)
    waiting = list(range(0, len(ledger.sampled), step))
    compared = 0

    def same(what: str, found: object, wanted: object) -> None:
        nonlocal compared
        compared += 1
        if found != wanted:
            raise Wrong(f"{what}: {found}, but {wanted} is right")

    async def one(sample: int) -> None:
        account = ledger.sampled[sample]
        wanted = ledger.used(sample)
        rows = await client.breakdown(account, "used", whole, group_by=["provider", "region"])
        found = {
            (row.group["provider"], row.group["region"]): (row.value.count, row.value.sum) for row in rows
        }
        for index, combination in enumerate(COMBINATIONS):
            same(f"account {account}, {combination}", found.pop(combination, (0, 0)), wanted[index])
        same(f"account {account}, other combinations", {key: v for key, v in found.items() if v[0]}, {})
        count, total = sum(pair[0] for pair in wanted), sum(pair[1] for pair in wanted)
        parts = [
            await client.query(account, "used", period)
            for period in (Period(start, between_ns), Period(between_ns, end))
        ]
        same(f"account {account}, two parts: count", sum(part.value.count for part in parts), count)
        same(f"account {account}, two parts: sum", sum(part.value.sum for part in parts), total)
        jobs = await client.query(account, "jobs", whole)
        same(f"account {account}, jobs", jobs.value.count, int(ledger.jobs[sample]))
        seats = await client.query(account, "seats", whole)
        unique = int(ledger.members[sample].sum())
        same(
            f"account {account}, seats",
            (seats.value.count, seats.value.unique),
            (int(ledger.seats[sample]), unique),
        )
        if sample and sample % 50 == 0:
            listed: collections.Counter[str] = collections.Counter()
            async for event in client.list_events(account, start, end, page_size=10_000):
                listed[event.metric_code] += 1
            events = {"used": count, "jobs": int(ledger.jobs[sample]), "seats": int(ledger.seats[sample])}
            same(f"account {account}, its events", dict(listed), {key: n for key, n in events.items() if n})

    async def worker() -> None:
        while waiting:
            await one(waiting.pop())

    async with asyncio.TaskGroup() as group:
        for _ in range(_CHECKERS):
            group.create_task(worker())
    return compared
