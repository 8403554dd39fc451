"""A business that resells three models, day by day on a server's test clock.

Its subscribers pay $20 a month, and join within the first 28 days. Each has three members, and makes three
model calls on about every second day. A third of them buys $50 more. Sign-ups make one call, and leave.
"""

import asyncio
import datetime as dt
from collections import Counter

import numpy as np

from tallymark import (
    AggType,
    Allowance,
    DimensionFilter,
    Draw,
    Feature,
    MetricSchema,
    PeriodType,
    Plan,
    PropertySets,
)
from tallymark_protocol.definitions.features import grant_event

FIRST_DAY = dt.datetime(2027, 1, 1, 12, tzinfo=dt.UTC)
DOLLAR = 10**9
FEATURE = "ai"
RATES = {"ai_input_tokens": 3_000, "ai_output_tokens": 15_000, "ai_cache_read_tokens": 300}
MODELS = ("small", "medium", "large")
_DIMENSIONS = ("model", "priced_as", "tallymark.estimated", "member")
_MEMBERS, _CALLS_A_DAY, _JOINING_DAYS = 3, 3, 28
_CALLS_AT_ONCE, _SUBSCRIPTIONS_AT_ONCE = 5_000, 64


def customer(number):
    return f"customer-{number:07d}"


def member(number, position):
    return f"user-{number * _MEMBERS + position:019d}"


class Business:
    """Sends the calls, and keeps what the server should answer.

    Attributes:
        tokens: all tokens so far, by metric.
        spent: what the first subscriber's members have spent, by member.
    """

    def __init__(self, client, *, subscribers, sign_ups_a_day=0):
        self.tokens, self.spent = Counter(), Counter()
        self._client, self._subscribers, self._sign_ups_a_day = client, subscribers, sign_ups_a_day
        self._rng = np.random.default_rng(1)
        self._usual_tokens = self._rng.integers(2_000, 40_000, subscribers)  # a third passes the $20
        self._accounts = []
        self._day = self._sent = 0

    async def define(self):
        dimensions = [DimensionFilter(key=key) for key in _DIMENSIONS]
        for code in RATES:
            schema = MetricSchema(
                code=code, agg_type=AggType.SUM, period_type=PeriodType.CALENDAR, filters=dimensions
            )
            await self._client.metrics.create(schema)
        draws = [
            Draw(code, by="priced_as", rates=dict.fromkeys(MODELS, rate), otherwise=rate)
            for code, rate in RATES.items()
        ]
        free = Allowance(DOLLAR // 2) if self._sign_ups_a_day else None
        await self._client.features.create(Feature(FEATURE, draws, free, alert_at_percent=[80, 100]))
        await self._client.plans.create(Plan("pro", {FEATURE: Allowance(20 * DOLLAR, limit="soft")}))

    async def live_until(self, days):
        """Go on until the business is so many days old."""
        while self._day < days:
            await self._client.advance_clock(to=FIRST_DAY + dt.timedelta(self._day))
            self._day += 1
            await self._subscribe(
                range(len(self._accounts), self._subscribers * min(self._day, _JOINING_DAYS) // _JOINING_DAYS)
            )
            callers = np.flatnonzero(self._rng.random(len(self._accounts)) < 0.5).repeat(_CALLS_A_DAY)
            for first in range(0, len(callers), _CALLS_AT_ONCE):
                await self._call_as_subscribers(callers[first : first + _CALLS_AT_ONCE])
            if names := [
                f"visitor-{self._day}-{number}@example.com" for number in range(self._sign_ups_a_day)
            ]:
                await self._call(names, names, np.full(len(names), 1_000))

    async def _subscribe(self, numbers):
        for first in range(0, len(numbers), _SUBSCRIPTIONS_AT_ONCE):
            calls = [
                self._client.subscribe(customer(one), "pro")
                for one in numbers[first : first + _SUBSCRIPTIONS_AT_ONCE]
            ]
            self._accounts += [one.account_id for one in await asyncio.gather(*calls)]
        top_ups = [
            grant_event(self._accounts[one], FEATURE, 50 * DOLLAR, id="top-up")
            for one in numbers
            if one % 3 == 0
        ]
        assert not top_ups or (await self._client.ingest(top_ups)).ok

    async def _call_as_subscribers(self, callers):
        members = list(
            map(
                member,
                callers.tolist(),
                self._rng.integers(_MEMBERS, size=len(callers)).tolist(),
                strict=True,
            )
        )
        accounts = np.array(self._accounts, np.uint64)[callers]
        costs = await self._call(accounts, members, self._usual_tokens[callers])
        for row in np.flatnonzero(callers == 0).tolist():
            self.spent[members[row]] += int(costs[row])

    async def _call(self, accounts, members, usual_tokens):
        """Send the events of one model call for each account. Return the calls' costs."""
        models = self._rng.choice(MODELS, len(members)).tolist()
        sets = [
            {"model": model, "priced_as": model, "member": one}
            for model, one in zip(models, members, strict=True)
        ]
        properties, costs = PropertySets(np.arange(1, len(sets) + 1), sets), np.zeros(len(sets), np.int64)
        for code, rate in RATES.items():
            tokens, ids = self._rng.poisson(usual_tokens), np.arange(self._sent, self._sent + len(sets))
            receipt = await self._client.ingest_columns(
                code, account_ids=accounts, values=tokens, ids=ids, properties=properties
            )
            assert receipt.n_stored == len(sets), receipt.rejected[:1]
            self._sent += len(sets)
            self.tokens[code] += int(tokens.sum())
            costs += tokens * rate
        return costs
