"""An account with a single monthly allowance takes no replay, and has the outcomes that a replay gives it."""

import datetime as dt
import random
from collections import Counter

import pytest

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema, Plan, Rollover
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_store.calls.what_if import accounts

pytestmark = pytest.mark.ci

START = dt.datetime(2027, 1, 1, tzinfo=dt.UTC)
DAYS = 250


def allowance(rng, *, may_roll):
    limit = rng.choice(["hard", "soft"])
    rolls = may_roll and rng.random() < 0.5
    return Allowance(
        rng.choice([0, 100, 300, 900] + [None] * (not rolls)),
        limit=limit,
        max_overage=rng.choice([None, 50]) if limit == "soft" else None,
        per_seat=may_roll and rng.random() < 0.5,
        rollover=Rollover(rng.choice([None, 150]), rng.choice([None, 1])) if rolls else None,
    )


@pytest.mark.parametrize("seed", range(10))
async def test_the_outcomes_equal_those_of_a_replay(seed, tmp_path, monkeypatch):
    rng, took_replay = random.Random(seed), Counter()

    def instant(first=0, last=DAYS):
        return START + dt.timedelta(seconds=rng.randrange(first * 86_400 + 60, last * 86_400))

    def counted(*arguments, original=accounts.outcomes_of_single_allowance):
        found = original(*arguments)
        took_replay[found is None] += 1
        return found

    settings = Settings(port=0, data_dir=str(tmp_path), test_clock=START.isoformat())
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
        await client.features.create(Feature("api", [Draw("calls", 2)]))
        await client.plans.create(Plan("free", {"api": allowance(rng, may_roll=False)}, default=True))
        await client.plans.create(Plan("pro", {"api": allowance(rng, may_roll=False)}))
        await client.advance_clock(days=DAYS - 1)
        for account in range(1, 31):
            start = instant(last=rng.choice([20, DAYS - 1]))
            options = rng.choice(
                [
                    {},
                    {"anchor": start},
                    {"time_zone": "Asia/Tokyo"},
                    {"billing_day": 1},
                    {"trial_days": 9, "after_trial": "continue"},
                ]
            )
            if account > 5:
                await client.subscribe(account, "pro", when=start, quantity=rng.choice([1, 2]), **options)
            if account > 25:
                later = max(start, instant(last=DAYS - 1))
                await client.change_subscription(
                    account, "pro", quantity=3, when=later, first_month="prorated"
                )
            times = [time for _ in range(25) if (time := instant(last=DAYS - 1)) > start or not account % 7]
            await client.ingest([Event(account, "calls", rng.randrange(100), time) for time in times])
        await client.advance_clock(days=1)
        for _ in range(6):
            is_default = rng.random() < 0.3
            plan = Plan(
                "free" if is_default else "pro",
                {"api": allowance(rng, may_roll=not is_default)},
                default=is_default,
            )
            months = rng.choice([0, 3, 3, 6])
            monkeypatch.setattr(accounts, "outcomes_of_single_allowance", counted)
            found = await client.plans.what_if(plan, months=months)
            monkeypatch.setattr(accounts, "outcomes_of_single_allowance", lambda *_: None)
            assert found == await client.plans.what_if(plan, months=months)
    assert min(took_replay[True], took_replay[False]) > 10
