"""A real server that reports a month of usage to a stand-in for Stripe is killed again and again: the sums
are equal in the end.
"""

import asyncio
import random
import sys
import time
from collections import defaultdict
from pathlib import Path

import pytest

from tallymark import AggType, AsyncClient, Event, MetricSchema
from tallymark_alerts.senders.spans import DELAY_NS

sys.path.append(str(Path(__file__).resolve().parents[2] / "services" / "alerts" / "tests" / "senders"))
from stripe_account import DAY, HOUR, KEY, METER, StripeAccount, StripeServer

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

DAYS = 30
CUSTOMERS = [f"cus_{number}" for number in range(4)]
DEATHS = 6


class Usage:
    """Random usage of a month, and its sums by customer and hour."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.start_ns = (time.time_ns() - DELAY_NS) // HOUR * HOUR - DAYS * DAY
        self.sums = defaultdict(int)

    def events(self, count):
        """Return events at random times of the month; some take usage back."""
        made = []
        for _ in range(count):
            customer, value = self.rng.choice(CUSTOMERS), self.rng.choice([1, 5, 999, -2])
            time_ns = self.start_ns + self.rng.randrange(DAYS * DAY)
            self.sums[customer, time_ns // HOUR * HOUR] += value
            made.append(Event(customer, "tokens", value, timestamp=time_ns))
        return made


async def test_a_month_is_reported_once_though_the_server_is_killed(server):
    """Late events come between the deaths, and one answer in a hundred is lost."""
    usage = Usage(1)
    account = StripeAccount(time.time_ns, calls_per_second=10_000)
    stand_in = StripeServer(account, fault=lambda: usage.rng.choice(["before", "after", "500"] + [""] * 300))
    server.environment |= {
        "TALLYMARK_WEBHOOK_ALLOW_PRIVATE": "true",
        "TALLYMARK_SENDER_INTERVAL_S": "0.05",
    }
    async with stand_in:
        await server.start()
        async with AsyncClient([server.address]) as client:
            await client.metrics.create(MetricSchema(code="tokens", agg_type=AggType.SUM))
            await client.ingest(usage.events(4_000))
            made = await client.senders.create(
                "tokens",
                kind="stripe",
                url=stand_in.url,
                secret=KEY,
                event_name=METER,
                start=usage.start_ns,
            )
            for _ in range(DEATHS):
                taken = len(account.totals)
                async with asyncio.timeout(60):
                    # Of other processes there are no events.
                    while len(account.totals) < taken + 50:  # noqa: ASYNC110
                        await asyncio.sleep(0.01)
                await asyncio.sleep(usage.rng.random() / 10)
                server.kill()
                await server.start()
                await client.ingest(usage.events(100))
            expected = {key: amount for key, amount in usage.sums.items() if amount}
            async with asyncio.timeout(120):
                # The account's sums have no event to wait for.
                while account.sums() != expected:  # noqa: ASYNC110
                    await asyncio.sleep(0.1)
            await asyncio.sleep(1)  # a report too many would come in this time
            assert account.sums() == expected
            assert (await client.senders.get(made.id)).unclear == []
    assert account.repeats > 0, "no answer was lost"
    assert await server.stop() == 0
