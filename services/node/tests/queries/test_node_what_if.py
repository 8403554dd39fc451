"""A replay under a plan with caps serves what the ledger serves to an account that really has that plan."""

import datetime as dt
import random

import pytest
from tests.plugins.tiers import rest_for_release

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Cap,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    MetricSchema,
    Plan,
    Rollover,
)
from tallymark_node import dev
from tallymark_node.config import Settings

pytestmark = pytest.mark.long

START = dt.datetime(2027, 1, 1, tzinfo=dt.UTC)
PAIRS = 8


def capped_allowance(rng):
    caps = [
        Cap("day", rng.randint(8, 16), "day"),
        Cap("week", rng.randint(40, 90), "week"),
        Cap("month", rng.randint(150, 350), "month"),
        Cap("member", rng.randint(4, 9), "day", per="member"),
        Cap("budget", rng.randint(0, 60), "month", counts="overage"),
    ]
    rollover = rng.choice([None, Rollover()])
    return Allowance(
        rng.randint(100, 300),
        limit=rng.choice(["hard", "soft"]),
        rollover=rollover,
        caps=rng.sample(caps, rng.randint(1, 4)),
    )


@pytest.mark.parametrize("seed", rest_for_release(range(5), 1))
async def test_a_replay_with_caps_serves_what_takes_get(seed, tmp_path):
    rng = random.Random(seed)
    settings = Settings(port=0, data_dir=str(tmp_path), partition_count=1, test_clock=START.isoformat())
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        await client.metrics.create(
            MetricSchema(code="calls", agg_type=AggType.SUM, filters=[DimensionFilter(key="member")])
        )
        await client.features.create(Feature("api", [Draw("calls")]))
        drafts = [Plan(f"capped-{pair}", {"api": capped_allowance(rng)}) for pair in range(PAIRS)]
        for pair, draft in enumerate(drafts):
            billing_day, prepaid = rng.randint(1, 28), rng.choice([1, 50])
            for plan in (draft, Plan(f"free-{pair}", {"api": Allowance(None)})):
                await client.plans.create(plan)
                await client.subscribe(plan.code, plan.code, billing_day=billing_day)
                await client.grant(
                    plan.code, "api", prepaid, expires_at=START + dt.timedelta(days=40, hours=5)
                )
        refused_from = {}
        for day in (START + dt.timedelta(days=number, hours=12) for number in range(60)):
            await client.advance_clock(to=day)
            asked = [
                (pair, {"member": rng.choice("ab")})
                for pair in range(PAIRS)
                for _ in range(rng.randint(0, 20))
            ]
            events = [
                Event(f"{kind}-{pair}", "calls", 1, properties=member)
                for kind in ("capped", "free")
                for pair, member in asked
            ]
            for event, answer in zip(events, await client.take_all(events), strict=True):
                if not answer:
                    refused_from.setdefault(event.account_id, day.date())
        for pair, draft in enumerate(drafts):
            (found,) = (await client.plans.what_if(draft, instead_of=f"free-{pair}")).accounts
            assert found.what_if.refused_from == refused_from.get(draft.code), draft
            for month in (one for one in found.what_if.months if one.used):
                lines = [
                    (one.included, one.over) for one in (await client.bill(draft.code, month.period)).features
                ]
                assert [(month.included, month.over - month.beyond_limit)] == (lines or [(0, 0)]), draft
