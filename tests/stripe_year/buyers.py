"""Customers who only buy packs, and the roll-forward of all packs, held to Stripe's payments.

Buyers get coupons and pay tax, are refunded, dispute, are joined and erased, and some of their usage is late.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from fractions import Fraction
from math import floor

from tallymark import AsyncClient, Event, RollForward
from tallymark_node.stand_in.account import Object
from tallymark_node.stand_in.cycles import DAY_S, month_after
from tallymark_node.stand_in.server import StandIn

from .count import shown
from .price_list import PACK, PACK_PRICE

_ACT_S = 5 * DAY_S  # the mean time between a buyer's actions
_LATE_S_MAX = 45 * DAY_S
_OUTCOMES = ("refund.failed", "charge.dispute.closed")
_KINDS = ("bought", "used", "expired", "refunded", "lost", "written_off")


class Buyers:
    """Acts at each visit. A third of the accounts may be erased, and the last two pairs joined and erased.

    `followed` waits until the server has followed the delivered webhooks.
    """

    def __init__(
        self,
        client: AsyncClient,
        stand_in: StandIn,
        rng: random.Random,
        count: int,
        span: range,
        followed: Callable[[], Awaitable[object]],
        figures: Counter[str],
    ) -> None:
        self._client, self._stand_in, self._stripe, self._rng = client, stand_in, stand_in.account, rng
        self._span, self._followed, self._figures = span, followed, figures
        self._accounts = [f"Buyer{number}" for number in range(count)]
        self._customers = {account: self._stripe.customer() for account in self._accounts}
        self._payers = dict(zip(self._accounts[:-5:-2], self._accounts[-2::-2], strict=False))  # by member
        self._checkouts: dict[str, list[Object]] = {account: [] for account in self._accounts}
        self._refunds: list[Object] = []  # that may still fail
        self._disputed: set[str | None] = set()  # payments
        self._outcomes: dict[str, Object] = {}  # events by id; Stripe forgets them after 30 days
        self._erased: set[str] = set()
        self._joined: set[str] = set()
        self._ever_joined: set[str] = set()
        self._final: dict[str, RollForward] = {}  # by month, as it was first seen
        self._due = sorted(  # a heap
            (rng.randrange(span.start, span.stop), account)
            for account in self._accounts
            for _ in range(len(span) // _ACT_S)
        )

    async def visit(self, now_s: int) -> None:
        """Let the buyers act whose time has come, and keep the months that have become final."""
        while self._due and self._due[0][0] <= now_s:
            account, waiting = heapq.heappop(self._due)[1], len(self._stripe.events)
            await self._act(account, now_s)
            own = [one for one in self._stripe.events[waiting:] if self._is_own(one["data"]["object"])]
            for event in own:
                self._stripe.events.remove(event)
                assert await self._stand_in.deliver(event) == 204
            if own:
                await self._followed()
        events = self._stripe.objects["event"]
        self._outcomes |= {name: one for name, one in events.items() if one["type"] in _OUTCOMES}
        month = shown(month_after(self._span.start, len(self._final)))[:7]
        if self._accounts and month < shown(now_s)[:7]:
            found = await self._client.roll_forward(month)
            self._final |= {month: found} if found.is_final else {}

    def _is_own(self, about: Object) -> bool:
        intent = self._stripe.objects["payment_intent"].get(about.get("payment_intent"), about)
        return intent.get("customer") in self._customers.values()

    async def _act(self, account: str, now_s: int) -> None:
        rng, stripe, number = self._rng, self._stripe, self._accounts.index(account)
        # A charge that is disputed can't be refunded.
        paid = [
            one for one in self._checkouts[account] if _intent(one) and _intent(one) not in self._disputed
        ]
        action = rng.choices(["buy", "use", "refund", "dispute", "leave"], [3, 6, 2, 0.5, 0.7])[0]
        if action == "refund" and self._refunds and rng.random() < 0.25:
            stripe.fail_refund(self._refunds.pop(rng.randrange(len(self._refunds))))
            self._figures["buyers' refunds that fail"] += 1
        elif action == "refund" and paid:
            refund = stripe.refund(rng.choice(paid), rng.choice([100, rng.randint(1, 99)]))
            self._refunds += [refund] * bool(refund["amount"])
            self._figures["buyers' refunds"] += 1
            self._figures["buyers' refunds after an erasure"] += account in self._erased
            self._figures["buyers' refunds during a join"] += account in self._joined
        elif account in self._erased:
            return
        elif action == "buy" or not paid:
            terms = {"percent_off": rng.choice([0, 0, 15, 100]), "tax_percent": rng.choice([0, 19])}
            prices = {PACK_PRICE: rng.randint(1, 3)}
            self._checkouts[account].append(
                stripe.buy(self._customers[account], prices, reference=account, **terms)
            )
        elif action == "dispute":
            self._disputed.add(_intent(checkout := rng.choice(paid)))
            self._refunds = [one for one in self._refunds if one["payment_intent"] != _intent(checkout)]
            stripe.close_dispute(stripe.dispute(checkout), is_won=rng.random() < 0.3)
        elif action == "leave" and number < len(self._accounts) // 3:
            await self._erase(account)
        elif action == "leave" and (payer := self._payers.get(account)) and payer not in self._erased:
            await self._change_join(account, payer)
        else:
            late_s = rng.randrange(_LATE_S_MAX) if rng.random() < 0.3 else 0
            feature, time_s = rng.choice(sorted(PACK)), max(now_s - late_s, self._span.start)
            event = Event(account, feature, rng.randint(1, PACK[feature]), time_s * 10**9)
            assert (await self._client.ingest(event)).ok

    async def _erase(self, account: str) -> None:
        await self._client.accounts.erase(account)
        self._erased.add(account)
        self._figures["buyers erased"] += 1

    async def _change_join(self, account: str, payer: str) -> None:
        """Join or separate an account, and perhaps erase it or its former payer."""
        await self._client.account_number(payer, registers=True)
        accounts, self._joined = self._client.accounts, self._joined ^ {account}
        if account in self._joined:
            await accounts.join(account, into=payer)
            self._ever_joined.add(account)
        else:
            await accounts.separate(account, move_credits=self._rng.random() < 0.5)
        self._figures["buyers joined or separated"] += 1
        if self._rng.random() < 0.3:
            await self._erase(account if account in self._joined else self._rng.choice([account, payer]))
            self._figures["buyers erased after a join"] += 1

    @property
    def behind_erased_payers(self) -> set[str | None]:
        """The payments whose credits may be with an erased payer, so that a refund is listed."""
        members = (account for account, payer in self._payers.items() if payer in self._erased)
        return {_intent(one) for account in members for one in self._checkouts[account]}

    def unreadable_disputes(self) -> Iterator[str]:
        """Yield what `check revenue` may say of each lost dispute after a join and an erasure."""
        disputes = self._stripe.objects["dispute"].values()
        lost = {one["payment_intent"] for one in disputes if one["status"] == "lost"}
        for account in self._ever_joined:
            if {account, self._payers[account]} & self._erased:
                for _ in lost.intersection(map(_intent, self._checkouts[account])):
                    for feature in PACK:
                        yield f"disputed credits of {feature}: a join moved them, and an account was erased"

    # ------------------------------------------------------------ the comparison

    async def differences(self, now_s: int) -> list[str]:
        """Return what is wrong with the roll-forwards of all customers' packs."""
        starts = (month_after(self._span.start, number) for number in itertools.count())
        found, booked, closing = [], Counter[tuple[str, str]](), Counter[str]()
        for start_s in itertools.takewhile(now_s.__ge__, starts):
            report = await self._client.roll_forward(month := shown(start_s)[:7])
            if report != self._final.get(month, report):
                found.append(f"the final roll-forward {self._final[month]} has become {report}")
            opening, former, closing = Counter[str](), closing, Counter[str]()
            for feature in report.features:
                found += [f"{month} is unknown: {feature.unknown}"] * bool(feature.unknown)
                for line in feature.lines:
                    opening[feature.feature], closing[feature.feature] = line.opening, line.closing
                    if line.closing != line.opening + line.corrections + sum(
                        getattr(line, one) for one in _KINDS
                    ):
                        found.append(f"{month} doesn't add up: {line}")
                    for one in line.movements:
                        booked[one.month, one.kind] += int(100 * one.amount)
                        self._figures[f"cents {one.kind}"] += abs(int(100 * one.amount))
                        self._figures["corrections of paid credits"] += one.month != month
            if opening != former:
                found.append(f"{month} opens with {opening}, after a closing of {former}")
        self._figures["final roll-forwards"] += len(self._final)
        paid, parts = Counter[tuple[str, str]](), dict[tuple[str, str], list[str]]()
        for payment, time_s, kind, cents in _money(self._stripe.objects, self._outcomes.values()):
            paid[key := (shown(time_s)[:7], kind)] += cents
            parts.setdefault(key, []).extend([f"{shown(time_s)} {payment} {cents}"] * bool(cents))
        for key in sorted({*paid, *(key for key in booked if key[1] in {"bought", "refunded", "lost"})}):
            if booked[key] != paid[key]:
                lines = [f"{key}: Stripe has {paid[key]} cents, and the roll-forwards {booked[key]}"]
                found.append("\n  ".join([*lines, *sorted(parts.get(key, ())), *await self._booked(*key)]))
        return found

    async def _booked(self, month: str, kind: str) -> list[str]:
        """Return a month's movements of one kind, without later corrections."""
        report = await self._client.roll_forward(month, by_account=True)
        lines = (line for feature in report.features for line in feature.lines)
        return sorted(
            f"{line.account}: {one}" for line in lines for one in line.movements if one.kind == kind
        )


def _intent(checkout: Object) -> str | None:
    return checkout["payment_intent"]


def _money(
    objects: dict[str, dict[str, Object]], outcomes: Iterable[Object]
) -> Iterator[tuple[str, int, str, int]]:
    """Yield by payment when money for packs came in and went back at Stripe, without its tax, in cents."""
    changes: dict[str, list[tuple[int, str, int]]] = {}  # by payment
    for refund in objects["refund"].values():
        changes.setdefault(refund["payment_intent"], []).append(
            (refund["created"], "refunded", refund["amount"])
        )
    for event in outcomes:
        about = event["data"]["object"]
        if event["type"] == "refund.failed":
            changes[about["payment_intent"]].append((event["created"], "refunded", -about["amount"]))
        elif event["type"] == "charge.dispute.closed" and about["status"] == "lost":
            changes.setdefault(about["payment_intent"], []).append(
                (event["created"], "lost", about["amount"])
            )
    for checkout in objects["checkout.session"].values():
        if checkout["mode"] != "payment" or not (payment := _intent(checkout)):
            continue
        (line,) = checkout["line_items"]["data"]
        total, net = line["amount_total"], line["amount_total"] - line["amount_tax"]
        yield payment, checkout["created"], "bought", net
        gone, had = Counter[str](), Counter[str]()
        for time_s, kind, cents in sorted(changes.get(payment, ()), key=lambda one: one[0]):
            gone[kind] += cents
            # What the bank takes beyond the rest of the price is a loss, and no money for credits.
            refunded, both = (
                floor(Fraction(net * min(one, total), total) + Fraction(1, 2))
                for one in (gone["refunded"], gone.total())
            )
            has = Counter(refunded=refunded, lost=both - refunded)
            yield from ((payment, time_s, one, had[one] - has[one]) for one in has)
            had = has
