"""The demo's made-up usage, with plans and a refusal whose numbers the tests know: enough to fill every
screen.
"""

import time

from tallymark import Allowance, Cap, Draw, Event, Feature, Plan, Rollover
from tallymark_node.cli.demo.made_up_usage import ACCOUNTS, DAY_NS, METRICS, daily_events
from tallymark_protocol.periods.boundaries import month_of
from tallymark_protocol.periods.zones import UTC

DAY = DAY_NS
DAYS = 70


async def fill(client):
    """Create the metrics and plans, and send their usage.

    The first account is over its plan, and has been refused.
    """
    for schema in METRICS:
        await client.metrics.create(schema)
    await client.features.create(
        Feature(
            "included_tokens",
            [Draw("tokens")],
            default=Allowance(5_000_000, "month"),
            alert_at_percent=[80],
            name="AI tokens",
            alert_on_pace=True,
        )
    )
    await client.features.create(
        Feature(
            "included_calls", [Draw("api_calls")], default=Allowance(30_000, "month"), name="API requests"
        )
    )
    for code, name in (("sso", "Single sign-on"), ("audit_log", "Audit log"), ("members", "Seats")):
        await client.features.create(Feature(code, name=name))
    await _sell_plans(client)
    events = [event for _, event in daily_events(days=DAYS, now_ns=time.time_ns())]
    assert (await client.ingest(sorted(events, key=lambda event: event.timestamp))).ok
    assert not await client.take(ACCOUNTS[0], "tokens", 6_000_000)
    again = Event(ACCOUNTS[0], "tokens", 812, id="request-7", properties={"model": "small"})
    await client.ingest([again, again, Event(ACCOUNTS[0], "tokens", 4_096, properties={"model": "large"})])


async def _sell_plans(client):
    """Create plans of each kind.

    The second account has seats, an add-on, credits and a scheduled downgrade.
    """
    tokens, calls = "included_tokens", "included_calls"
    rolling = Allowance(2_000_000, limit="soft", per_seat=True, rollover=Rollover(max=4_000_000, months=2))
    member = Cap("member", 500_000, "day", per="member", if_missing="share", name="Daily limit")
    access = {"sso": Allowance(None), "members": Allowance(1, per_seat=True)}
    for plan in (
        Plan(
            "free",
            {tokens: Allowance(5_000_000), calls: Allowance(30_000), "members": Allowance(3)},
            name="Free",
            default=True,
        ),
        Plan("pro", {tokens: Allowance(8_000_000, limit="soft"), calls: Allowance(90_000)}, name="Pro"),
        Plan(
            "team",
            {tokens: rolling, calls: Allowance(None), **access},
            name="Team",
            stripe_prices=["team_monthly"],
        ),
        Plan("more_calls", {calls: Allowance(10_000)}, name="More calls", kind="add_on"),
        Plan(
            "token_pack",
            {tokens: Allowance(1_000_000, every=None)},
            name="Token pack",
            kind="pack",
            valid_days=365,
        ),
    ):
        await client.plans.create(plan)
    await client.subscribe(ACCOUNTS[0], "free", when=month_of(time.time_ns(), UTC).start_ns)
    await client.subscribe(ACCOUNTS[1], "team", quantity=5, source="stripe")
    await client.subscribe(ACCOUNTS[1], "more_calls", trial_days=14)
    await client.subscribe(ACCOUNTS[1], "pro", when="month_end")
    await client.caps.set(ACCOUNTS[1], tokens, member)
    await client.grant(ACCOUNTS[1], tokens, 1_000_000, id="welcome")
