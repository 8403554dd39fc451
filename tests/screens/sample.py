"""The demo's made-up usage, with plans and a refusal whose numbers the tests know: enough to fill every screen."""

import time

from tallymark import Allowance, Draw, Event, Feature
from tallymark_node.cli.demo.made_up_usage import ACCOUNTS, DAY_NS, METRICS, daily_events

DAY = DAY_NS
DAYS = 70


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
    events = [event for _, event in daily_events(days=DAYS, now_ns=time.time_ns())]
    assert (await client.ingest(sorted(events, key=lambda event: event.timestamp))).ok
    assert not await client.take(ACCOUNTS[0], "tokens", 6_000_000)
    again = Event(ACCOUNTS[0], "tokens", 812, id="request-7", properties={"model": "small"})
    await client.ingest([again, again, Event(ACCOUNTS[0], "tokens", 4_096, properties={"model": "large"})])
