"""Counts the requests that idle servers make of their bucket."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from typing import Final

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema, Plan
from tallymark_bench.bucket.buckets import SETTINGS
from tallymark_bench.bucket.proxy import proxy
from tallymark_bench.bucket.seaweed import bucket_url, seaweed
from tallymark_bench.harness import measured_server
from tallymark_node.stand_in.account import StripeAccount
from tallymark_node.stand_in.server import KEY, WEBHOOK_SECRET, StandIn
from tallymark_protocol.periods.boundaries import DAY_NS, DAY_S

_MONTH_S: Final = 31 * DAY_S
_DOLLARS_PER_MILLION: Final = {
    "GET": 0.4,
    "HEAD": 0.4,
    "PUT": 5.0,
    "POST": 5.0,
    "LIST": 5.0,
    "DELETE": 0.0,
}  # at S3


async def idle_requests(seconds: float, settling_s: float) -> AsyncIterator[str]:
    """Describe the requests of an empty server, and of servers that have work in the background."""
    account = StripeAccount(lambda: time.time_ns() // 10**9)
    account.meters.create("tokens")
    account.customer("cus_1")
    stripe = StandIn(account)
    await stripe.start()
    following = {"stripe_key": KEY, "stripe_webhook_secret": WEBHOOK_SECRET, "stripe_url": stripe.url}
    kinds = {
        "an empty server": {},
        "an empty server with backup_wait": {"backup_wait": "true"},
        "with a plan, a sender, a webhook and Stripe": following,
        "the same with backup_wait": following | {"backup_wait": "true"},
    }
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(stripe.close)
        port = stack.enter_context(seaweed())
        proxies = {name: stack.enter_context(proxy(port, 0)) for name in kinds}
        for name, settings in kinds.items():
            url = bucket_url(proxies[name].port, str(proxies[name].port))
            fresh = measured_server.fresh(
                **SETTINGS, **settings, backup_url=url, webhook_allow_private="true"
            )
            server = await asyncio.to_thread(stack.enter_context, fresh)
            if "stripe_key" in settings:
                await _configure(server.address, stripe.url)
        await asyncio.sleep(settling_s)
        before = {name: one.requests() for name, one in proxies.items()}
        await asyncio.sleep(seconds)
        for name, one in proxies.items():
            made = one.requests() - before[name]
            dollars = sum(count * _DOLLARS_PER_MILLION[kind] for kind, count in made.items()) / 1e6
            yield (
                f"{name}: {made.total() * _MONTH_S / seconds:,.0f} a month, "
                f"or ${dollars * _MONTH_S / seconds:.2f}; {dict(made)} in {seconds:.0f} s"
            )


async def _configure(address: str, stripe_url: str) -> None:
    yesterday_ns = time.time_ns() - DAY_NS
    async with AsyncClient(address) as client:
        await client.metrics.create(MetricSchema(code="tokens", agg_type=AggType.SUM))
        await client.features.create(Feature("ai", [Draw("tokens")], alert_at_percent=[80]))
        await client.plans.create(Plan("pro", {"ai": Allowance(1_000)}))
        await client.subscribe("cus_1", "pro", when=yesterday_ns)
        await client.ingest(Event("cus_1", "tokens", 5, timestamp=yesterday_ns))
        await client.webhooks.create(f"{stripe_url}/alerts")
        await client.senders.create(
            "tokens",
            kind="stripe",
            url=f"{stripe_url}/v1/billing/meter_events",
            secret=KEY,
            event_name="tokens",
            start=yesterday_ns // DAY_NS * DAY_NS,
        )
