"""A server on the test clock that follows the stand-in for Stripe.

Times are those of 2027 in UTC, such as "03-10 14:00".
"""

import contextlib
import datetime as dt

import aiohttp

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema, Plan, Rollover
from tallymark_api import instance
from tallymark_node import config, dev
from tallymark_node.stand_in.account import StripeAccount
from tallymark_node.stand_in.server import KEY, WEBHOOK_SECRET, StandIn
from tallymark_runtime.system.clock import RealClock

PLANS = [
    Plan("free", {"api": Allowance(100)}, default=True),
    Plan("small", {"api": Allowance(1_000, limit="soft")}, stripe_prices=["price_small"]),
    Plan("large", {"api": Allowance(8_000, limit="soft")}, stripe_prices=["price_large", "price_year"]),
    Plan("saver", {"api": Allowance(1_000, rollover=Rollover(months=3))}, stripe_prices=["price_saver"]),
    Plan("team", {"api": Allowance(500, per_seat=True)}, stripe_prices=["team"]),
    Plan("phone", {"phone": Allowance(60)}, group="phone", stripe_prices=["price_phone"]),
    Plan("pack", {"api": Allowance(30, every=None)}, kind="pack", stripe_prices=["price_pack"]),
]


def at(text):
    return dt.datetime.fromisoformat(f"2027-{text}").replace(tzinfo=dt.UTC)


def instant(seconds):
    return dt.datetime.fromtimestamp(seconds, dt.UTC)


class Site:
    """Stripe's time is the server's, in whole seconds."""

    def __init__(self, folder, monkeypatch):
        self.folder = folder
        self.stripe = StripeAccount(lambda: self.clock.now_ns() // 10**9)
        self.stand_in = self.clock = None
        self._running = contextlib.AsyncExitStack()
        serve = instance.serve

        def serving(settings, coordinator, clock, *more):
            self.coordinator, self.clock = coordinator, clock
            return serve(settings, coordinator, clock, *more)

        monkeypatch.setattr(instance, "serve", serving)

    async def start(self, *, follows=True, **settings):
        """Start the server, after stopping it if it runs.

        A server that doesn't follow Stripe stands for an outage.
        """
        await self.stop()
        if follows:
            settings |= {
                "stripe_key": KEY,
                "stripe_webhook_secret": WEBHOOK_SECRET,
                "stripe_url": self.stand_in.url,
            }
        given = config.Settings(port=0, data_dir=str(self.folder), partition_count=1, **settings)
        node = await self._running.enter_async_context(dev.running(given))
        self.node, self.address = node, node.address
        self.client = await self._running.enter_async_context(AsyncClient(node.address))
        self.http = await self._running.enter_async_context(
            aiohttp.ClientSession(f"http://{node.api_address}")
        )
        self.stand_in.webhook_url = f"http://{node.api_address}/v1/stripe/webhook"
        if follows:
            await self._wait(lambda status: status["compared_at"])

    async def stop(self):
        await self._running.aclose()

    async def _wait(self, condition):
        while True:
            async with self.http.get("/v1/stripe") as response:
                status = await response.json()
            assert not status["error"], status
            if condition(status):
                return sorted(one["cause"] for one in status["mismatches"])

    async def listed(self):
        """Wait for the effect of the webhooks, and return the causes of the mismatches."""
        return await self._wait(lambda status: not status["waiting"] and not status["comparing"])

    async def deliver(self):
        self.stand_in.ahead_s = round((self.clock.now_ns() - RealClock().now_ns()) / 1e9)
        assert {status for _, status in await self.stand_in.deliver_all()} <= {204}
        return await self.listed()

    async def compare(self):
        (await self.http.post("/v1/stripe/compare")).release()
        return await self.listed()

    async def move(self, text):
        """Move both clocks. Stripe's webhooks wait."""
        await self.client.advance_clock(to=at(text))
        self.stripe.catch_up()

    async def subscribe(self, prices, account="acme", customer=None, **terms):
        made = self.stripe.subscribe(customer or self.stripe.customer(), prices, reference=account, **terms)
        await self.deliver()
        return made

    async def use(self, amount, account="acme", time=None):
        await self.client.ingest(Event(account, "api", amount, time and at(time)))

    async def left(self, account="acme", feature="api"):
        return (await self.client.entitlement(account, feature)).left

    async def plans(self, account="acme"):
        return [one.plan for one in await self.client.subscriptions(account)]

    async def customer(self, account="acme"):
        return (await self.client.senders.customers()).get(await self.client.account_number(account))

    async def lines(self, account="acme"):
        """Return the current bill's plan lines: the plan, the seats, and the minute of the start."""
        bill = await self.client.bill(account)
        return [(one.plan, one.quantity, f"{one.period.start:%m-%d %H:%M}") for one in bill.plans]


@contextlib.asynccontextmanager
async def running(folder, monkeypatch, **settings):
    """Yield a site on 10 March at 14:00, with the features `api` and `phone`, and `PLANS`."""
    site = Site(folder, monkeypatch)
    site.stand_in = StandIn(site.stripe)
    await site.stand_in.start()
    try:
        await site.start(test_clock="2027-03-10T13:00:00Z", **settings)
        for code in ("api", "phone"):
            await site.client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM))
            await site.client.features.create(Feature(code, [Draw(code)]))
        for plan in PLANS:
            await site.client.plans.create(plan)
        await site.move("03-10 14:00")
        yield site
    finally:
        await site.stop()
        await site.stand_in.close()
