"""A real server follows Stripe, whose events are shuffled, doubled and lost, and is killed: every account
ends as Stripe has it.
"""

import asyncio
import datetime as dt
import random
import time

import aiohttp
import pytest

from tallymark import AggType, Allowance, AsyncClient, Draw, Feature, MetricSchema, Plan
from tallymark_node.stand_in.account import StripeAccount
from tallymark_node.stand_in.server import KEY, WEBHOOK_SECRET, StandIn

API_PORT = 17_080  # on the server's own loopback address
PACK = 1_000
PLANS = [
    Plan("free", {"api": Allowance(100)}, default=True),
    Plan("pro", {"api": Allowance(10_000)}, stripe_prices=["price_pro"]),
    Plan("team", {"api": Allowance(1_000, per_seat=True)}, stripe_prices=["price_team"]),
    Plan("extra", {"api": Allowance(500)}, kind="add_on", stripe_prices=["price_extra"]),
    Plan("pack", {"credits": Allowance(PACK, every=None)}, kind="pack", stripe_prices=["price_pack"]),
]


class Customer:
    """A customer that acts at random, and knows what its account should have."""

    def __init__(self, name, stripe, rng):
        self.name, self.stripe, self.rng = name, stripe, rng
        self.id = stripe.customer()
        self.subscription = None
        self.purchases = []  # each with its checkout, its quantity and the refunded percentage

    def act(self):
        stripe, rng, made = self.stripe, self.rng, self.subscription
        prices = rng.choice([{"price_pro": 1}, {"price_team": rng.randint(1, 9)}]) | rng.choice(
            [{}, {"price_extra": 2}]
        )
        if made is None or made["status"] == "canceled":
            self.subscription = stripe.subscribe(
                self.id, prices, reference=self.name, trial_days=rng.choice([0, 0, 7, 14])
            )
        elif rng.random() < 0.4:
            stripe.update(made, prices, restarts=rng.random() < 0.3)
        elif rng.random() < 0.4:
            stripe.update(made, cancel_at_period_end=not made["cancel_at_period_end"])
        else:
            stripe.update(made, status=rng.choice(["active", "past_due", "unpaid", "canceled"]))
        if rng.random() < 0.3:
            count = rng.randint(1, 3)
            bought = stripe.buy(
                rng.choice([self.id, None]),
                {"price_pack": count},
                reference=self.name,
                is_delayed=rng.random() < 0.3,
            )
            self.purchases.append([bought, count, 0])
        for purchase in self.purchases:
            if purchase[0]["payment_status"] == "unpaid" and rng.random() < 0.5:
                stripe.pay(purchase[0])
            elif purchase[0]["payment_status"] == "paid" and purchase[2] < 100 and rng.random() < 0.2:
                stripe.refund(purchase[0], percent := rng.choice([25, 100]))
                purchase[2] = min(purchase[2] + percent, 100)

    async def check(self, client):
        made, ours = self.subscription, await client.subscriptions(self.name)
        found = {(one.plan, one.quantity, seconds(one.trial_ends_at), seconds(one.ends_at)) for one in ours}
        if made["status"] in {"unpaid", "canceled"}:
            assert found == {("free", 1, None, None)}, self.name
        else:
            times = made["trial_end"] if made["status"] == "trialing" else None, made["cancel_at"]
            items = made["items"]["data"]
            assert found == {
                (one["price"]["id"].removeprefix("price_"), one["quantity"], *times) for one in items
            }, self.name
            day = dt.datetime.fromtimestamp(made["billing_cycle_anchor"], dt.UTC).day
            assert (await client.accounts.billing(self.name)).next_day == day, self.name
        paid = [
            (count, refunded)
            for bought, count, refunded in self.purchases
            if bought["payment_status"] == "paid"
        ]
        left = sorted(one.left for one in await client.grants(self.name, "credits") if one.left)
        assert left == sorted(
            PACK * count * (100 - refunded) // 100 for count, refunded in paid if refunded < 100
        ), self.name


def seconds(moment):
    return moment and moment.timestamp()


async def status_when(api, condition):
    async with asyncio.timeout(240):
        while True:
            async with aiohttp.request("GET", f"{api}/v1/stripe") as response:
                if condition(found := await response.json()):
                    return found
            await asyncio.sleep(0.02)


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("count", "deaths"),
    [
        pytest.param(30, 1, marks=pytest.mark.ci),
        pytest.param(100, 4, marks=pytest.mark.long),
        pytest.param(1_000, 4, marks=pytest.mark.release),
    ],
)
async def test_every_account_ends_as_stripe_has_it(server, count, deaths):
    """In each round every customer acts once.

    A third of the events arrive a round late, and the last round's server survives.
    """
    rng, stripe = random.Random(count), StripeAccount(lambda: time.time_ns() // 10**9)
    stand_in, api = StandIn(stripe), f"http://{server._host}:{API_PORT}"
    stand_in.webhook_url = f"{api}/v1/stripe/webhook"
    await stand_in.start()
    server.environment = {
        "TALLYMARK_API_PORT": str(API_PORT),
        "TALLYMARK_STRIPE_KEY": KEY,
        "TALLYMARK_STRIPE_WEBHOOK_SECRET": WEBHOOK_SECRET,
        "TALLYMARK_STRIPE_URL": stand_in.url,
    }
    requests_left = [0]

    async def kill_in_time(_):
        requests_left[0] -= 1
        if not requests_left[0]:
            server.kill()

    stand_in.on_response = kill_in_time
    try:
        await server.start()
        async with AsyncClient([server.address]) as client:
            for metric, feature in (("calls", "api"), ("tokens", "credits")):
                await client.metrics.create(MetricSchema(code=metric, agg_type=AggType.SUM))
                await client.features.create(Feature(feature, [Draw(metric)]))
            for plan in PLANS:
                await client.plans.create(plan)
            await status_when(api, lambda status: status["compared_at"])
            customers, late = [Customer(f"account {number}", stripe, rng) for number in range(count)], []
            for turn in range(deaths + 2):
                for customer in customers:
                    customer.act()
                kept = [event for event in stripe.events if rng.random() >= 0.1]
                events, stripe.events = late + 2 * kept, []
                rng.shuffle(events)
                late, events = events[: len(events) // 3], events[len(events) // 3 :]
                is_deadly = 0 < turn <= deaths
                requests_left[0] = rng.randint(count // 4, count // 2) if is_deadly else -1
                for event in events:
                    await stand_in.deliver(event)  # one that finds no server is lost, too
                if is_deadly:
                    async with asyncio.timeout(120):
                        while server.alive:  # noqa: ASYNC110 - of other processes there are no events
                            await asyncio.sleep(0.01)
                    await server.start()
            await status_when(api, lambda status: status["compared_at"] and not status["waiting"])
            async with aiohttp.request(
                "POST", f"{api}/v1/stripe/compare"
            ) as response:  # the periodic one, without its hour
                assert response.status == 202
            await status_when(api, lambda status: not status["comparing"])
            assert {await stand_in.deliver(event) for event in late} == {204}
            found = await status_when(api, lambda status: not status["waiting"])
            assert (found["error"], found["mismatches"]) == (None, [])
            for customer in customers:
                await customer.check(client)
        assert await server.stop() == 0
        assert "Traceback" not in server.output()
    finally:
        await stand_in.close()
