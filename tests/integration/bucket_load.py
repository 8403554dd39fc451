"""Callers of a server that loses its disk, and the comparison of what they were told with what it has.

A **fact** is a tuple that stands for one event or one change. No two calls make the same fact.
"""

import asyncio
import contextlib
import itertools
import random
import sys
import time
from collections import Counter
from functools import partial
from pathlib import Path

from server import wait_until

from tallymark import (
    AggType,
    Allowance,
    AlreadyExistsError,
    Draw,
    Event,
    Feature,
    MetricSchema,
    NotFoundError,
    PeriodType,
    Plan,
    TallymarkError,
)

sys.path.append(str(Path(__file__).resolve().parents[2] / "services" / "alerts" / "tests" / "senders"))
from stripe_account import DAY, HOUR, KEY, METER, StripeAccount, StripeServer

CUSTOMERS = [f"cus_{number}" for number in range(8)]
INCLUDED = 5_000  # tokens of a customer's plan
LIMIT = 40  # calls that a prepaid account may take
ALWAYS = (0, 2**63 - 1)


class Callers:
    """Callers that repeat each call until it is answered.

    Attributes:
        told: for each acknowledged fact, when its call began and ended, in Unix seconds.
        gaps: the spans of time whose facts may be lost.
    """

    def __init__(self):
        self.told, self.gaps = {}, []
        self.stripe = StripeAccount(time.time_ns)
        self.stripe_server = StripeServer(self.stripe)
        self._rng = random.Random(1)
        self._numbers = itertools.count(1)
        self._start_ns = (time.time_ns() // DAY - 2) * DAY
        self._prepaid, self._subscribers = [], []

    async def define(self, client):
        for code in ("tokens", "calls"):
            await client.metrics.create(
                MetricSchema(code=code, agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
            )
            await client.features.create(Feature(code, [Draw(code)]))
        for code in ("pro", "changing"):
            await client.plans.create(Plan(code, {"tokens": Allowance(INCLUDED, limit="soft")}))
        for customer in CUSTOMERS:
            await client.subscribe(customer, "pro", when=self._start_ns)
        await client.senders.create(
            "tokens",
            kind="stripe",
            url=self.stripe_server.url,
            secret=KEY,
            event_name=METER,
            start=self._start_ns,
        )

    # ------------------------------------------------------------ the load

    @contextlib.asynccontextmanager
    async def calling(self, client):
        """Make calls during the block. Every call has its answer afterwards."""
        is_over = False

        async def repeat(step, pause_s):
            while not is_over:
                await step(client)
                await asyncio.sleep(self._rng.uniform(0, pause_s))

        steps = [(self._send, 0.05)] * 4 + [(self._use_up, 0.3), (self._subscribe, 0.3), (self._redefine, 1)]
        async with asyncio.TaskGroup() as group:
            for step in [*steps, (self._change_keys, 3)]:
                group.create_task(repeat(*step))
            yield
            is_over = True

    async def wait_served(self):
        """Wait until new events are acknowledged."""
        count = len(self.told)
        assert await wait_until(lambda: len(self.told) > count + 100), "callers get no answers"

    async def wait_reported(self):
        """Wait until Stripe takes a new report."""
        count = len(self.stripe.identifiers)
        assert await wait_until(lambda: len(self.stripe.identifiers) > count), "the sender doesn't go on"

    async def _call(self, call, *facts):
        """Return a call's answer. Unless that is a refusal, the facts are acknowledged."""
        began, answer = time.time_ns() / 1e9, None
        for attempt in itertools.count():
            try:
                answer = await call()
                break
            except AlreadyExistsError:
                assert attempt, "only a repeated call finds its own change"
                break
            except TallymarkError as error:
                if not error.retriable:
                    raise
                await asyncio.sleep(0.05)
        if getattr(answer, "allowed", True):
            self.told.update(dict.fromkeys(facts, (began, time.time_ns() / 1e9)))
        return answer

    async def _send(self, client):
        """Send events of ended hours, which the sender reports. An event's value identifies it."""
        rng, has_ids = self._rng, self._rng.random() < 0.5
        facts = [
            ("event", rng.choice(CUSTOMERS), value, self._start_ns + rng.randrange(2 * HOUR))
            for value in itertools.islice(self._numbers, rng.choice([1, 5, 30]))
        ]
        events = [
            Event(customer, "tokens", value, timestamp=time_ns, id=value if has_ids else None)
            for _, customer, value, time_ns in facts
        ]
        assert (await self._call(partial(client.ingest, events), *facts)).ok

    async def _use_up(self, client):
        """Let 12 callers take from a new prepaid account until it refuses them."""
        account = f"prepaid-{next(self._numbers)}"
        self._prepaid.append(account)
        await self._call(partial(client.grant, account, "calls", LIMIT, id="paid"), ("grant", account, LIMIT))

        async def take():
            for name in map("take-{}".format, self._numbers):
                if not await self._call(
                    partial(client.take, account, "calls", id=name), ("take", account, name)
                ):
                    return

        await asyncio.gather(*(take() for _ in range(12)))

    async def _subscribe(self, client):
        account, seats = f"subscriber-{next(self._numbers)}", self._rng.randint(1, 9)
        self._subscribers.append(account)
        await self._call(
            partial(client.subscribe, account, "changing", quantity=seats), ("subscription", account, seats)
        )

    async def _redefine(self, client):
        number = next(self._numbers)
        metric, plan = MetricSchema(code=f"new-{number}"), Plan("changing", {"tokens": Allowance(number)})
        await self._call(partial(client.metrics.create, metric), ("metric", metric.code))
        await self._call(partial(client.plans.update, plan), ("plan", number))

    async def _change_keys(self, client):
        name = f"key-{next(self._numbers)}"
        await self._call(partial(client.keys.create, name, "read"), ("key", name))
        if self._rng.random() < 0.3:
            del self.told["key", name]  # a revocation waits for the bucket, so the key never comes back
            with contextlib.suppress(NotFoundError):
                await self._call(partial(client.keys.revoke, name))

    # ------------------------------------------------------------ the comparison

    async def check(self, client):
        """Compare the server and Stripe with the answers. Return the facts that were lost in the gaps."""
        kept = Counter([fact async for fact in self._facts(client)])
        assert [fact for fact, count in kept.items() if count > 1] == [], "these are doubled"
        assert kept.keys() - self.told.keys() == set(), "these were refused or revoked"
        lost = {fact: times for fact, times in self.told.items() if fact not in kept}
        assert {
            fact: (began, ended)
            for fact, (began, ended) in lost.items()
            if not any(began < end and start < ended for start, end in self.gaps)
        } == {}, f"these are lost outside {self.gaps}"
        assert {fact[0] for fact in kept} == {
            "event",
            "grant",
            "take",
            "subscription",
            "metric",
            "plan",
            "key",
        }
        taken = Counter(fact[1] for fact in kept if fact[0] == "take")
        for account in self._prepaid:
            assert taken[account] <= LIMIT * kept["grant", account, LIMIT]
            assert self.gaps or taken[account] == LIMIT
            assert (await client.entitlement(account, "calls")).left == LIMIT * kept[
                "grant", account, LIMIT
            ] - taken[account]
        await self._check_money(client, [fact[1:] for fact in kept if fact[0] == "event"])
        return list(lost)

    async def _facts(self, client):
        for account in CUSTOMERS:
            async for event in client.list_events(account, *ALWAYS, metric_code="tokens"):
                yield "event", account, event.value, event.timestamp_ns
        for account in self._prepaid:
            for grant in await client.grants(account, "calls"):
                yield "grant", account, grant.amount
            async for event in client.list_events(account, *ALWAYS, metric_code="calls"):
                yield "take", account, event.id
        for account in self._subscribers:
            for subscription in await client.subscriptions(account):
                await client.plans.get(subscription.plan, version=subscription.version)
                yield "subscription", account, subscription.quantity
        for version in range(2, (await client.plans.get("changing")).version + 1):
            yield "plan", (await client.plans.get("changing", version=version)).features["tokens"].amount
        for metric in await client.metrics.list():
            if metric.code.startswith("new-"):
                yield "metric", metric.code
        for key in await client.keys.list():
            if key.name.startswith("key-"):
                yield "key", key.name

    async def _check_money(self, client, events):
        used, hourly = Counter(), Counter()
        for customer, value, time_ns in events:
            used[customer] += value
            hourly[customer, time_ns // HOUR * HOUR] += value
        for customer in CUSTOMERS:
            bill = await client.bill(customer)
            assert [line.total for line in bill.usage if line.metric_code == "tokens"] == [used[customer]]
            assert [(line.included, line.over) for line in bill.features if line.feature == "tokens"] == [
                (INCLUDED, used[customer] - INCLUDED)
            ]
        await wait_until(lambda: self.stripe.sums() == hourly)
        assert self.stripe.sums() == hourly
        amounts = [amount for reports in self.stripe.times.values() for _, amount in reports]
        assert min(amounts) > 0, "Stripe got too much, and a later report took it back"
        assert len(amounts) > len(hourly), "the sender has reported during the load"
