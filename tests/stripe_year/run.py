"""Moves a server's test clock through the customers' months, and holds its takes and its reports to the
count.

The stand-in follows the server's clock, and the customers act at their own seconds. The run **visits** the
server at some times: it then delivers the webhooks that aren't lost, stores the usage since the last visit,
takes from hard limits, and lets the gamers play.

A real sender runs each minute. Here it runs at each visit, and a visit lies in the hour after each period
that has usage left to report.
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

from . import revenue
from .buyers import Buyers
from .by_hand import ByHand, Exports, read_exports
from .count import GRACE_S, MAKE_UP_S, Billed, Count, Usage, shown
from .credits import payment_of
from .customers import Customer, Use, create_prices
from .gamers import GAMERS, Gamer
from .price_list import HARD, INTERVALS, METERED, OFFERS, PACK, PACK_PRICE, PRODUCTS, licensed_price
from .product import Product

START_S = 1_830_297_600  # 2028-01-01, so that the months have a leap day and a February without one
SECOND_NS = 10**9
LOST = 0.1  # the fraction of webhooks
PLAY_S = 4 * DAY_S  # at least, between two plays of a gamer that hasn't asked for a visit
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
        self,
        stand_in: StandIn,
        client: AsyncClient,
        address: str,
        http: aiohttp.ClientSession,
        seed: int,
        *,
        is_safe: bool,
    ) -> None:
        self._address, self._is_safe = address, is_safe
        self.figures = Counter[str]()
        self._stand_in, self._stripe, self._client, self._http = stand_in, stand_in.account, client, http
        self._seed, self._rng = seed, random.Random(seed)
        self._customers: dict[str, Customer] = {}  # by their ids
        self._counts: dict[str, Count] = {}  # by account
        self._visits: list[Visit] = []  # a heap
        self._watched = 0.0  # the fraction of decisions and renewals
        self._period_ends: set[tuple[str, int]] = set()  # that have their visit
        self._unsent: list[Use] = []  # a heap
        self._played: dict[Gamer, int] = {}  # when each last played
        self._senders: dict[str, str] = {}  # their ids, by feature

    async def set_up(self, size: int, end_s: int, by_hand: int) -> None:
        """Define the plans and the senders, and let the customers plan their lives.

        A quarter of the customers are gamers, but at least one of each kind. `by_hand` is as for `run`.
        """
        client, is_safe = self._client, self._is_safe
        self._watched = min(WATCHED / max(size, 1), 0.03)
        on_upgrade, late = ("prorated", "next_invoice") if is_safe else (None, None)
        create_prices(self._stripe)
        self._stripe.webhook_types.append("invoice.paid")  # only for the count
        for feature in PRODUCTS:
            await client.metrics.create(MetricSchema(code=feature, agg_type=AggType.SUM))
            await client.features.create(Feature(feature, [Draw(feature)], carry_debt=is_safe or None))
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
                    trial_overage=0 if is_safe and feature == offer.metered else None,
                )
                for feature, amount in offer.amounts.items()
            }
            prices = [licensed_price(code, interval) for interval in INTERVALS]
            await client.plans.create(
                Plan(code, allowances, group=offer.product, stripe_prices=prices, on_upgrade=on_upgrade)
            )
        pack = {feature: Allowance(amount, every=None) for feature, amount in PACK.items()}
        await client.plans.create(Plan("pack", pack, kind="pack", stripe_prices=[PACK_PRICE]))
        url = f"{self._stand_in.url}/v1/billing/meter_events"
        for feature in METERED:
            metric = f"tallymark.overage.{feature}"
            self._senders[feature] = (
                await client.senders.create(
                    metric, event_name=feature, kind="stripe", url=url, secret=KEY, late=late
                )
            ).id
        self._by_hand = ByHand(client, random.Random(self._seed), by_hand, range(START_S, end_s))
        await self._by_hand.subscribe()
        self._buyers = Buyers(
            client,
            self._stand_in,
            random.Random(-self._seed),
            3 * by_hand,
            range(START_S, end_s),
            self._status,
            self.figures,
        )
        for number in range(size):
            rng, span = random.Random(f"{self._seed}/{number}"), range(START_S + HOUR_S, end_s)
            kind = GAMERS[number % len(GAMERS)] if number < max(size // 4, len(GAMERS)) else Customer
            customer = kind(f"{kind.__name__}{number}", self._stripe, rng, span, self._on_use, self.figures)
            if isinstance(customer, Gamer):
                self._played[customer] = START_S
                if not is_safe:  # without `late`, a sender reports nothing that is over 34 days old
                    customer.age_max_s = 25 * DAY_S
            self._customers[customer.id], self._counts[customer.account] = customer, Count(is_safe=is_safe)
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
            await self._play(takers)
            if visited_s - said_s > 15 * DAY_S:
                say(f"{shown(said_s := visited_s)}: {self.figures['visits']:,} visits")

    async def finish(self) -> Outcome:
        """Let the senders report the rest, end all subscriptions with a last invoice, and compare.

        The count isn't told of these ends, so it excuses nothing because of them.
        """
        stripe = self._stripe
        await self._visit(stripe.now_s() + 2 * HOUR_S, set())
        for subscription in stripe.objects["subscription"].values():
            if not subscription["ended_at"]:
                stripe.cancel(subscription, invoice_now=True)
        await self._stand_in.deliver_all()
        for _ in range(2):
            await self._visit(stripe.now_s() + 2 * HOUR_S, set())
        return await self._compare(await self._revenue())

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
        customer = self._customers[visit.customer]
        is_busy = customer.is_busy(visited_s - REPORTED_S, visit.period_end_s)
        is_busy |= customer.only_takes and self._played[customer] >= visited_s - REPORTED_S
        return is_busy and visited_s < visit.period_end_s + MAKE_UP_S

    def _on_use(self, use: Use) -> None:
        heapq.heappush(self._unsent, use)

    async def _visit(self, time_s: int, takers: set[str]) -> None:
        await self._wait(max(time_s - self._stripe.now_s(), 0))
        self.figures["visits"] += 1
        now_s = self._stripe.now_s()
        self._stripe.catch_up()
        changed, uses = await self._deliver_webhooks(now_s), {}
        while self._unsent and self._unsent[0].sent_s <= now_s:
            self.figures["events"] += 1
            uses[f"e{self.figures['events']}"] = heapq.heappop(self._unsent)
        if uses:
            receipt = await self._client.ingest(
                [
                    Event(one.account, one.feature, one.amount, one.time_s * SECOND_NS, id=name)
                    for name, one in uses.items()
                ]
            )
            assert receipt.ok, receipt
        for name, one in uses.items():
            self._counts[one.account].usage.append(Usage(one.time_s, one.feature, one.amount, now_s, id=name))
        await self._by_hand.visit(now_s)
        takers = takers | {one for one in sorted(changed) if self._rng.random() < 0.5}
        takers |= {one.account for one in uses.values() if self._rng.random() < 0.05}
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
        await self._buyers.visit(now_s)

    async def _deliver_webhooks(self, now_s: int) -> set[str]:
        """Tell the count of Stripe's new events, and the server of most.

        Return the accounts that they concern.
        """
        events, self._stripe.events, changed, kept = self._stripe.events, [], set(), []
        for event in events:
            customer = event["data"]["object"]["customer"]
            account = self._customers[customer].account
            if event["type"] == "invoice.paid":
                self._note_paid(customer, event["data"]["object"], now_s)
                continue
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

    def _note_paid(self, customer: str, invoice: dict, now_s: int) -> None:
        """Tell the count of a payment. A late one makes overage due, which the next visit has reported."""
        count = self._counts[self._customers[customer].account]
        if latest := count.note_paid(invoice, now_s):
            self.figures["periods paid late"] += 1
            heapq.heappush(self._visits, Visit(now_s + MAKE_UP_S, customer, 0))
            if latest.status != "unpaid":  # no change of the subscription tells the server
                count.lost.append(invoice["status_transitions"]["paid_at"])

    def _plan_visit(self, customer: str, period_end_s: int) -> None:
        """Visit after lost webhooks from a period are made up for, and before its invoice is finalised."""
        if (customer, period_end_s) not in self._period_ends:
            self._period_ends.add((customer, period_end_s))
            heapq.heappush(self._visits, Visit(period_end_s + GRACE_S - MARGIN_S, customer, period_end_s))
            self._watch(customer, period_end_s)

    async def _take(self, account: str, feature: str, now_s: int) -> None:
        """Take a part of what the server says is left, or all of it, after a take of more."""
        product = self._product(account, now_s)
        left = await product.left(feature)
        for amount in (left + 1, self._rng.choice([left, left // 3])):
            await product.take(feature, amount)

    def _product(self, account: str, now_s: int) -> Product:
        return Product(self._client, self._address, account, self._counts[account], now_s, self._wait)

    async def _wait(self, seconds: int) -> None:
        await self._client.advance_clock(seconds=seconds)
        await self._stand_in.catch_up()

    async def _play(self, visited: set[str]) -> None:
        """Let the gamers play whose turn it is, or whom the visit is for.

        A play takes effect at the server's time, which the count knows only to some seconds. So a gamer plays
        only if nothing else happens to its account in these minutes, and no period waits for its reports.
        """
        for gamer, played_s in self._played.items():
            while gamer.play_times:
                heapq.heappush(self._visits, Visit(gamer.play_times.pop(), gamer.id, 0))
            now_s, count = self._stripe.now_s(), self._counts[gamer.account]
            if (
                (now_s >= played_s + PLAY_S or gamer.account in visited)
                and count.is_steady(now_s, MARGIN_S)
                and not gamer.is_busy(now_s - MARGIN_S, now_s + MARGIN_S)
                and not any(-MARGIN_S - 60 < now_s - GRACE_S - end_s < 0 for _, end_s in self._period_ends)
            ):
                self._played[gamer] = now_s
                await gamer.play(self._product(gamer.account, now_s))
                await self._deliver_payments(count)

    async def _deliver_payments(self, count: Count) -> None:
        """Tell the server and the count what a gamer has just done to its payments."""
        objects, paid = self._stripe.objects, None
        for event in [one for one in self._stripe.events if one["data"]["object"].get("payment_intent")]:
            self._stripe.events.remove(event)
            assert await self._stand_in.deliver(event) == 204
            paid = event["data"]["object"]["payment_intent"]
        if paid:
            count.payments.append(payment_of(objects, paid, self._stripe.now_s()))
            await self._status()

    async def _status(self) -> dict:
        """Return the follower's status once the delivered webhooks have had their effect."""
        async with asyncio.timeout(120):
            while True:
                async with self._http.get("/v1/stripe") as response:
                    if not (status := await response.json())["waiting"]:
                        return status
                await asyncio.sleep(0.005)

    # ------------------------------------------------------------ the comparison

    async def _revenue(self) -> dict:
        async with self._http.get("/v1/revenue?period=all&accounts=1000", raise_for_status=True) as response:
            return await response.json()

    def _revenue_differences(self, customer: Customer, invoiced: list[Billed], answer: dict) -> list[str]:
        count, listed = self._counts[customer.account], revenue.listed_for(answer, customer.account)
        found = list(revenue.cause_differences(count, invoiced, listed, self.figures))
        for feature in PRODUCTS if customer.only_takes else ():
            paid_lines = [
                line
                for invoice in self._stripe.objects["invoice"].values()
                if (invoice["customer"], invoice["status"]) == (customer.id, "paid")
                for line in invoice["lines"]["data"]
            ]
            gained = revenue.beyond_payments(count, feature, paid_lines)
            self.figures["units beyond trials and payments"] += gained
            if gained and self._is_safe:
                found.append(f"got {gained} {feature} beyond its trials and its payments")
        return found

    async def _compare(self, answer: dict) -> Outcome:
        status = await self._status()
        for line in self._buyers.unreadable_disputes():
            if line in answer["unanswered"]:
                answer["unanswered"].remove(line)
        differences = list(revenue.answer_differences(answer, is_safe=self._is_safe))
        disputes = [
            one for one in self._stripe.objects["dispute"].values() if one["status"] == "needs_response"
        ]
        mismatches = {(one["cause"], one["stripe_id"]) for one in status["mismatches"]}
        mismatches -= {("refund", one) for one in self._buyers.behind_erased_payers}
        if status["error"] or mismatches != {("dispute", one["payment_intent"]) for one in disputes}:
            differences.append(f"with {len(disputes)} open disputes, the follower lists {status}")
        senders, stories = (
            {name: await self._client.senders.get(one) for name, one in self._senders.items()},
            {},
        )
        exports = await read_exports(self._client, self._http, START_S, self._stripe.now_s())
        by_hand = set(self._by_hand.accounts)
        differences += [
            f"a sender hasn't reported all: {one}"
            for one in senders.values()
            if one.paused or one.waiting_credit.amount or not by_hand.issuperset(_accounts_behind(one))
        ]
        metrics = {one.code for one in await self._client.metrics.list()}
        listing = {name: one for name, one in senders.items() if one.uninvoiced_code in metrics}
        for customer, life in self._customers.items():
            account = life.account
            invoiced = [
                Billed(*line[:4], line.invoice["status"] == "paid")
                for line in self._stripe.invoices.usage[customer]
            ]
            listed = [
                one for name, sender in listing.items() for one in await self._listed(sender, name, account)
            ]
            count = self._counts[account]
            count.adjusted = exports.adjusted.get(account, [])
            found = count.differences(invoiced, listed, self.figures)
            due = sum(count.judge(feature).due.total() for feature in METERED)
            if exports.whole[account] != due:
                found.append(f"the exports have {exports.whole[account]} of overage, and {due} are due")
            if found := found + self._revenue_differences(life, invoiced + count.adjusted, answer):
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
        differences += await self._buyers.differences(self._stripe.now_s())
        return Outcome(differences + self._year_differences(exports), self.figures, stories)

    def _year_differences(self, exports: Exports) -> list[str]:
        """Return what is wrong with the overage that is invoiced by hand, and with the sums of the year."""
        figures, found = self.figures, []
        figures["overage by hand"] = figures["overage adjusted"]
        for account in self._by_hand.accounts:
            figures["overage by hand"] += (due := self._by_hand.due(account))
            figures["adjustments by hand"] += len(exports.adjusted.get(account, ()))
            if not due == exports.by_hand[account] == exports.whole[account]:
                found.append(f"{account}: {due} due, and {exports.by_hand[account]} to invoice by hand")
        parts = {name: figures[f"overage {name}"] for name in ("invoiced", "by hand", "listed")}
        if exports.whole.total() != sum(parts.values()):
            found.append(
                f"all bills and adjustments have {exports.whole.total()} of overage, and not {parts}"
            )
        return found

    async def _listed(self, sender, feature: str, account: str) -> list[Billed]:
        """Return what a sender lists as on no invoice, by the hour."""
        span = START_S * SECOND_NS, (self._stripe.now_s() + DAY_S) * SECOND_NS
        hours = Counter[int]()
        async for event in self._client.list_events(account, *span, metric_code=sender.uninvoiced_code):
            hours[int(event.timestamp.timestamp()) // HOUR_S * HOUR_S] += event.value
        return [Billed(feature, start_s, start_s + HOUR_S, amount) for start_s, amount in hours.items()]


def _accounts_behind(sender) -> list[str]:
    """Return the accounts with usage that a sender hasn't reported, as far as it names them."""
    backlogs = sender.behind, sender.expired
    assert all(one.accounts == len(one.largest) for one in backlogs), sender
    return [account for one in backlogs for account, _ in one.largest]


def machine_s() -> int:
    return RealClock().now_ns() // SECOND_NS


async def run(
    size: int,
    months: int,
    seed: int,
    *,
    step_s: int = STEP_S,
    close_after_days: int = 0,
    by_hand: int = 0,
    is_safe: bool = True,
    say: Callable[[str], None] = lambda _: None,
) -> Outcome:
    """Let `size` customers live for some months, and return the differences from the count.

    With `by_hand`, so many more are invoiced from exports, three times as many only buy packs, and finance
    closes each month.
    """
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
        http = await stack.enter_async_context(aiohttp.ClientSession(server.url))
        one = Run(stand_in, client, server.address, http, seed, is_safe=is_safe)
        end_s = month_after(START_S, months)
        await one.set_up(size, end_s, by_hand)
        await one.live(end_s + 3 * DAY_S, min(step_s, STEP_MAX_S), say)  # late events arrive in the last days
        for path, reads in stand_in.api.read_counts.items():
            one.figures.update(
                {"reads a month": reads // months, f"reads a month of {path}": reads // months}
            )
        return await one.finish()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--customers", type=int, default=1_000, help="0: only those of --by-hand")
    parser.add_argument("--months", type=int, default=14)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--step", type=int, default=STEP_S, help="the most seconds between two visits")
    parser.add_argument("--close-after-days", type=int, default=0, help="the server's setting")
    parser.add_argument(
        "--stories", type=int, default=1, help="how many accounts with differences to show in full"
    )
    parser.add_argument("--by-hand", type=int, default=4, help="further customers, without Stripe; up to 8")
    parser.add_argument("--generous", action="store_true", help="leave out the settings that close leaks")
    options = parser.parse_args()
    outcome = asyncio.run(
        run(
            options.customers,
            options.months,
            options.seed,
            step_s=options.step,
            close_after_days=options.close_after_days,
            by_hand=options.by_hand,
            is_safe=not options.generous,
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
