"""Made-up usage of a service that sells a language model by the token: enough to fill every screen."""

import random
import time

from tallymark import (
    AggType,
    AlertThreshold,
    Allowance,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    MetricSchema,
    PeriodType,
)

DAY = 86_400 * 10**9
DAYS = 70
ACCOUNTS = [
    f"{first}-{second}"
    for second in ("labs", "health", "logistics", "studio")
    for first in ("harbor", "juniper", "quartz", "meadow", "lantern", "orbit")
]
MODELS = [DimensionFilter(key="model")]
METRICS = [
    MetricSchema(code=code, agg_type=kind, period_type=PeriodType.CALENDAR, **more)
    for code, kind, more in (
        ("api_calls", AggType.SUM, {}),
        ("seats", AggType.MAX, {}),
        ("storage_gb", AggType.LATEST, {"decimals": 1}),
        (
            "tokens",
            AggType.SUM,
            {"filters": MODELS, "thresholds": [AlertThreshold(code="budget", value=1_500_000)]},
        ),
    )
]


def _usage(rng, now_ns):
    for rank, account in enumerate(ACCOUNTS, 1):
        growth = rng.uniform(-0.6, 1.4)
        for day in range(DAYS):
            at = now_ns - (DAYS - 1 - day) * DAY
            size = (
                (1 + growth * day / DAYS)
                * rng.uniform(0.8, 1.2)
                * (0.45 if at // DAY % 7 in (2, 3) else 1)
                / rank**0.8
            )
            yield Event(account, "api_calls", int(900 * size), at)
            yield Event(account, "seats", 3 + (40 + day // 4) // rank, at)
            yield Event(account, "storage_gb", (4_000 + 35 * day) // rank, at)
            yield Event(account, "tokens", int(90_000 * size), at, {"model": rng.choice(("small", "large"))})


async def fill(client):
    """Create the metrics and plans, and send their usage. The first account is over its plan, and has been refused."""
    for schema in METRICS:
        await client.metrics.create(schema)
    await client.features.create(
        Feature(
            "included_tokens", [Draw("tokens")], default=Allowance(5_000_000, "month"), alert_at_percent=[80]
        )
    )
    await client.features.create(
        Feature("included_calls", [Draw("api_calls")], default=Allowance(30_000, "month"))
    )
    assert (
        await client.ingest(
            sorted(_usage(random.Random(4), time.time_ns()), key=lambda event: event.timestamp)
        )
    ).ok
    assert not await client.take(ACCOUNTS[0], "tokens", 6_000_000)
    again = Event(ACCOUNTS[0], "tokens", 812, id="request-7", properties={"model": "small"})
    await client.ingest([again, again, Event(ACCOUNTS[0], "tokens", 4_096, properties={"model": "large"})])
