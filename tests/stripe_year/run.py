"""Moves a server's test clock through the customers' months, and holds its takes and its reports to the
count.

The stand-in follows the server's clock, and the customers act at their own seconds. The run **visits** the
server at some times: it then delivers the webhooks that aren't lost, stores the usage since the last visit,
and takes from hard limits. A real sender runs each minute. Here it runs at each visit, and a visit lies in
the hour after each period that has usage left to report.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import heapq
import random
import sys
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

import aiohttp

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema, Plan
from tallymark.testing import Server
from tallymark_node.stand_in.account import StripeAccount
from tallymark_node.stand_in.cycles import DAY_S, HOUR_S, month_after
from tallymark_node.stand_in.server import KEY, WEBHOOK_SECRET, StandIn
from tallymark_runtime.system.clock import RealClock

from .count import GRACE_S, MAKE_UP_S, Billed, Count, Usage, shown
from .customers import Customer, Use, create_prices
from .price_list import HARD, INTERVALS, METERED, OFFERS, PRODUCTS, licensed_price

START_S = 1_830_297_600  # 2028-01-01, so that the months have a leap day and a February without one
SECOND_NS = 10**9
LOST = 0.1  # the share of webhooks
LATE = 0.02  # the share of events that reach the server hours or days late
WATCHED = 10  # decisions and renewals in a month, on average, that have visits just before and after them
STEP_S = 12 * HOUR_S  # between two regular visits
STEP_MAX_S = 5 * DAY_S  # under the shortest trial, so that no period begins and ends between two visits
REPORTED_S = HOUR_S + MAKE_UP_S  # after which a visit has had an event reported
MARGIN_S = 300  # for the work of a visit, during which the clock runs on


class Outcome(NamedTuple):
    """The result of a run."""

    differences: list[str]
    figures: Counter[str]
    stories: dict[str, list[str]]  # of the accounts with differences


class Visit(NamedTuple):
    """A planned visit."""

    time_s: int
    customer: str
    period_end_s: int  # of the period that it is for; 0 if it is for a take


class Run:
    """One run, with a server that follows `stand_in`."""

    def __init__(
        self, stand_in: StandIn, client: AsyncClient, http: aiohttp.ClientSession, seed: int
    ) -> None:
        self.figures = Counter[str]()
        self._stand_in, self._stripe, self._client, self._http = stand_in, stand_in.account, client, http
        self._seed, self._rng = seed, random.Random(seed)
        self._customers: dict[str, Customer] = {}  # by their ids
        self._counts: dict[str, Count] = {}  # by account
        self._visits: list[Visit] = []  # a heap
        self._watched = 0.0  # the share of decisions and renewals
        self._period_ends: set[tuple[str, int]] = set()  # that have their visit
        self._unsent: list[tuple[int, Use]] = []  # a heap, by the time at which the event is sent
        self._senders: dict[str, str] = {}  # their ids, by feature

    async def set_up(self, size: int, end_s: int) -> None:
        """Define the plans and the senders, and let the customers plan their lives."""
        client = self._client
        self._watched = min(WATCHED / size, 0.03)
        create_prices(self._stripe)
        for feature in PRODUCTS:
            await client.metrics.create(MetricSchema(code=feature, agg_type=AggType.SUM))
            await client.features.create(Feature(feature, [Draw(feature)]))
        await client.plans.create(
            Plan("free", dict.fromkeys(PRODUCTS, Allowance(0)), default=True, group="main")
        )
        for code, offer in OFFERS.items():
            allowances = {
                feature: Allowance(
                    amount,
                    every=offer.every,
                    per_seat=offer.per_seat,
                    limit="soft" if feature == offer.metered else "hard",
                )
                for feature, amount in offer.amounts.items()
            }
            prices = [licensed_price(code, interval) for interval in INTERVALS]
            await client.plans.create(Plan(code, allowances, group=offer.product, stripe_prices=prices))
        url = f"{self._stand_in.url}/v1/billing/meter_events"
        for feature in METERED:
            metric = f"tallymark.overage.{feature}"
            self._senders[feature] = (
                await client.senders.create(metric, event_name=feature, kind="stripe", url=url, secret=KEY)
            ).id
        for number in range(size):
            rng, span = random.Random(f"{self._seed}/{number}"), range(START_S + HOUR_S, end_s)
            customer = Customer(f"a{number}", self._stripe, rng, span, self._on_use, self.figures)
            self._customers[customer.id], self._counts[customer.account] = customer, Count()
            for time_s in customer.decision_times:
                self._watch(customer.id, time_s)

    async def live(self, end_s: int, step_s: int, say: Callable[[str], None]) -> None:
        """Visit the server until `end_s`, at least every `step_s`."""
        said_s = visited_s = self._stripe.now_s()
        while visited_s < end_s:
            while self._visits and not self._is_needed(self._visits[0], visited_s):
                if self._visits[0].time_s > visited_s + step_s:
                    break  # its customer may yet plan more
                heapq.heappop(self._visits)
            visited_s = min(visited_s + step_s, end_s, *(one.time_s for one in self._visits[:1]))
            takers = set()
            while self._visits and self._visits[0].time_s <= visited_s:
                takers.add(self._customers[heapq.heappop(self._visits).customer].account)
            await self._visit(visited_s, takers)
            if visited_s - said_s > 15 * DAY_S:
                say(f"{shown(said_s := visited_s)}: {self.figures['visits']:,} visits")

    async def finish(self) -> Outcome:
        """End all subscriptions with their periods, so that all usage is invoiced, and compare."""
        stripe = self._stripe
        for subscription in stripe.objects["subscription"].values():
            if not subscription["ended_at"]:
                stripe.release(subscription)
                stripe.update(subscription, cancel_at_period_end=True)
        await self._visit(stripe.now_s(), set())
        last_s = max(one["cancel_at"] or 0 for one in stripe.objects["subscription"].values())
        for time_s in sorted({stripe.now_s() + 2 * HOUR_S, last_s + 2 * HOUR_S, last_s + 4 * HOUR_S}):
            await self._visit(time_s, set())
        return await self._compare()

    # ------------------------------------------------------------ visits

    def _watch(self, customer: str, time_s: int) -> None:
        """Perhaps take just before and after a time.

        The first visit makes the follower poll, so that only a webhook can tell it more.
        """
        if self._rng.random() < self._watched:
            for visit_s in (time_s - 20, time_s + 2, time_s + MAKE_UP_S):
                heapq.heappush(self._visits, Visit(visit_s, customer, 0))

    def _is_needed(self, visit: Visit, visited_s: int) -> bool:
        """Return whether a visit is for a take, or its period may have usage that the last visit has left to
        report.
        """
        if not visit.period_end_s:
            return True
        is_busy = self._customers[visit.customer].is_busy(visited_s - REPORTED_S, visit.period_end_s)
        return is_busy and visited_s < visit.period_end_s + MAKE_UP_S

    def _on_use(self, use: Use) -> None:
        delay_s = self._rng.randrange(3 * DAY_S) if self._rng.random() < LATE else 0
        heapq.heappush(self._unsent, (use.time_s + delay_s, use))

    async def _visit(self, time_s: int, takers: set[str]) -> None:
        await self._client.advance_clock(seconds=max(time_s - self._stripe.now_s(), 0))
        await self._stand_in.catch_up()
        self.figures["visits"] += 1
        now_s = self._stripe.now_s()
        self._stripe.catch_up()
        changed, uses = await self._deliver_webhooks(), []
        while self._unsent and self._unsent[0][0] <= now_s:
            uses.append(heapq.heappop(self._unsent)[1])
        if uses:
            receipt = await self._client.ingest(
                [Event(one.account, one.feature, one.amount, one.time_s * SECOND_NS) for one in uses]
            )
            assert receipt.ok, receipt
            self.figures["events"] += len(uses)
        for one in uses:
            self._counts[one.account].usage.append(Usage(one.time_s, one.feature, one.amount, now_s))
        takers |= {one for one in sorted(changed) if self._rng.random() < 0.5}
        takers |= {one.account for one in uses if self._rng.random() < 0.05}
        if takers:
            await self._status()
            features = [(one, feature) for one in sorted(takers) for feature in HARD]
            await asyncio.gather(
                *(
                    self._take(one, feature, now_s)
                    for one, feature in features
                    if self._counts[one].has_had(feature)
                )
            )

    async def _deliver_webhooks(self) -> set[str]:
        """Tell the count of Stripe's new events, and the server of most.

        Return the accounts that they concern.
        """
        events, self._stripe.events, changed, kept = self._stripe.events, [], set(), []
        for event in events:
            customer = event["data"]["object"]["customer"]
            account = self._customers[customer].account
            changed.add(account)
            if event["type"].startswith("customer.subscription."):
                state = self._counts[account].note(event)
                self._plan_visit(customer, state.period_end_s)
                if "status" in event["data"].get("previous_attributes", {}):
                    self.figures[f"changes to {state.status}"] += 1
            is_lost = self._rng.random() < LOST
            self.figures["webhooks lost" if is_lost else "webhooks delivered"] += 1
            if is_lost:
                self._counts[account].lost.append(event["created"])
            else:
                kept.append(event)
        self._rng.shuffle(kept)
        for event in kept:
            assert await self._stand_in.deliver(event) == 204
        return changed

    def _plan_visit(self, customer: str, period_end_s: int) -> None:
        """Visit after lost webhooks from a period are made up for, and before its invoice is finalised."""
        if (customer, period_end_s) not in self._period_ends:
            self._period_ends.add((customer, period_end_s))
            heapq.heappush(self._visits, Visit(period_end_s + GRACE_S - MARGIN_S, customer, period_end_s))
            self._watch(customer, period_end_s)

    async def _take(self, account: str, feature: str, now_s: int) -> None:
        """Take a part of what the server says is left, or all of it, after a take of more."""
        left = (await self._client.entitlement(account, feature)).left
        for amount in (left + 1, self._rng.choice([left, left // 3])):
            if amount:
                taken = await self._client.take(account, feature, amount, timestamp=now_s * SECOND_NS)
                self._counts[account].usage.append(Usage(now_s, feature, amount, now_s, taken.allowed))

    async def _status(self) -> dict:
        """Return the follower's status once the delivered webhooks have had their effect."""
        async with asyncio.timeout(120):
            while True:
                async with self._http.get("/v1/stripe") as response:
                    if not (status := await response.json())["waiting"]:
                        return status
                await asyncio.sleep(0.005)

    # ------------------------------------------------------------ the comparison

    async def _compare(self) -> Outcome:
        status = await self._status()
        differences = [
            f"the follower lists {one}" for one in filter(None, [status["error"], *status["mismatches"]])
        ]
        senders, stories = (
            {name: await self._client.senders.get(one) for name, one in self._senders.items()},
            {},
        )
        differences += [
            f"a sender hasn't reported all: {one}"
            for one in senders.values()
            if one.paused or one.behind.amount or one.expired.amount
        ]
        metrics = {one.code for one in await self._client.metrics.list()}
        listing = {name: one for name, one in senders.items() if one.uninvoiced_code in metrics}
        for customer, life in self._customers.items():
            account = life.account
            invoiced = [Billed(*line[:4]) for line in self._stripe.invoices.usage[customer]]
            listed = [
                one for name, sender in listing.items() for one in await self._listed(sender, name, account)
            ]
            if found := self._counts[account].differences(invoiced, listed, self.figures):
                differences += [f"{account}: {one}" for one in found]
                reports = [
                    f"{shown(one.time_s)} {one.value} reported at {shown(one.received_s)}"
                    for one in self._stripe.meters.events[customer]
                ]
                lists = [f"{shown(one.start_s)} {one.amount} {one.feature} listed" for one in listed]
                stories[account] = sorted(
                    [*self._counts[account].story(), *reports, *lists], key=lambda line: line[:19]
                )
        if sum(one.uninvoiced.amount for one in senders.values()) != self.figures["overage listed"]:
            differences.append(
                f"the senders show other sums than they list: {[one.uninvoiced for one in senders.values()]}"
            )
        return Outcome(differences, self.figures, stories)

    async def _listed(self, sender, feature: str, account: str) -> list[Billed]:
        """Return what a sender lists as on no invoice, by the hour."""
        span = START_S * SECOND_NS, (self._stripe.now_s() + DAY_S) * SECOND_NS
        hours = Counter[int]()
        async for event in self._client.list_events(account, *span, metric_code=sender.uninvoiced_code):
            hours[int(event.timestamp.timestamp()) // HOUR_S * HOUR_S] += event.value
        return [Billed(feature, start_s, start_s + HOUR_S, amount) for start_s, amount in hours.items()]


def machine_s() -> int:
    return RealClock().now_ns() // SECOND_NS


async def run(
    size: int,
    months: int,
    seed: int,
    *,
    step_s: int = STEP_S,
    close_after_days: int = 0,
    say: Callable[[str], None] = lambda _: None,
) -> Outcome:
    """Let `size` customers live for some months, and return the differences from the count."""
    async with contextlib.AsyncExitStack() as stack:
        stand_in = StandIn(StripeAccount(lambda: machine_s() + stand_in.ahead_s), keeps_time=True)
        stand_in.ahead_s = START_S - machine_s()
        stack.push_async_callback(stand_in.close)
        await stand_in.start()
        stripe = {"stripe_url": stand_in.url, "stripe_key": KEY, "stripe_webhook_secret": WEBHOOK_SECRET}
        server = Server(
            definitions=False,
            start=f"{shown(START_S).replace(' ', 'T')}Z",
            close_after_days=close_after_days,
            **stripe,
        )
        await asyncio.to_thread(server.__enter__)
        stack.push_async_callback(asyncio.to_thread, server.__exit__, None, None, None)
        stand_in.webhook_url = f"{server.url}/v1/stripe/webhook"
        client = await stack.enter_async_context(AsyncClient(server.address, timeout=300))
        one = Run(stand_in, client, await stack.enter_async_context(aiohttp.ClientSession(server.url)), seed)
        end_s = month_after(START_S, months)
        await one.set_up(size, end_s)
        await one.live(end_s + 3 * DAY_S, min(step_s, STEP_MAX_S), say)  # late events arrive in the last days
        for path, reads in stand_in.api.read_counts.items():
            one.figures.update(
                {"reads a month": reads // months, f"reads a month of {path}": reads // months}
            )
        return await one.finish()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--customers", type=int, default=1_000)
    parser.add_argument("--months", type=int, default=14)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--step", type=int, default=STEP_S, help="the most seconds between two visits")
    parser.add_argument("--close-after-days", type=int, default=0, help="the server's setting")
    parser.add_argument(
        "--stories", type=int, default=1, help="how many accounts with differences to show in full"
    )
    options = parser.parse_args()
    outcome = asyncio.run(
        run(
            options.customers,
            options.months,
            options.seed,
            step_s=options.step,
            close_after_days=options.close_after_days,
            say=lambda text: print(text, flush=True),
        )
    )
    for account, story in list(outcome.stories.items())[: options.stories]:
        print(account, *story, sep="\n  ")
    print(*(f"{number:>12,} {name}" for name, number in sorted(outcome.figures.items())), sep="\n")
    print(*outcome.differences, f"{len(outcome.differences):,} differences", sep="\n")
    return bool(outcome.differences)


if __name__ == "__main__":
    sys.exit(main())
