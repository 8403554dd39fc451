"""Customers who aren't at Stripe and are invoiced from exports, and the identity of the whole year:

    overage of all bills and adjustments = invoiced by Stripe + left to invoice by hand + listed

The left side must also be what the count finds due, from served usage alone.
"""

from __future__ import annotations

import csv
import heapq
import io
import random
from collections import Counter
from typing import NamedTuple

import aiohttp

from tallymark import AsyncClient, Event, internal
from tallymark_node.stand_in.cycles import DAY_S, month_after
from tallymark_protocol.rules.carriers import payable_of, sender_of

from .count import Billed, shown
from .price_list import METERED, OFFERS

PLAN = "pro"
FEATURE = OFFERS[PLAN].metered
CLOSE_S = 2 * DAY_S  # after a month's end, when finance closes it
_LATE_S_MAX = 50 * DAY_S  # beyond what a sender reports


class _Step(NamedTuple):
    """An event, or its void."""

    arrives_s: int
    is_void: bool
    id: str
    account: str
    time_s: int
    amount: int


class ByHand:
    """Customers with a billing day of the 1st, whose events arrive late and are voided, and their finance.

    Attributes:
        accounts: their names.
    """

    def __init__(self, client: AsyncClient, rng: random.Random, count: int, span: range) -> None:
        self.accounts = [f"ByHand{number}" for number in range(count)]
        self._client, self._start_s = client, span.start
        self._closed = 0  # months
        self._steps: list[_Step] = []  # a heap
        self._used = Counter[tuple[str, str]]()  # by account and month
        for account in self.accounts:
            for number in range(len(span) // (4 * DAY_S)):
                time_s = rng.randrange(span.start + 3_600, span.stop)
                arrives_s = time_s + (rng.randrange(_LATE_S_MAX) if rng.random() < 0.3 else 0)
                step = _Step(
                    arrives_s, False, f"{account} {number}", account, time_s, rng.randint(500, 2_500)
                )
                heapq.heappush(self._steps, step)
                if rng.random() < 0.2:
                    heapq.heappush(
                        self._steps,
                        step._replace(arrives_s=arrives_s + rng.randrange(_LATE_S_MAX), is_void=True),
                    )

    async def subscribe(self) -> None:
        for account in self.accounts:
            await self._client.subscribe(account, PLAN, when=self._start_s * 10**9)

    async def visit(self, now_s: int) -> None:
        """Store what has arrived, and close the months that are due, for all customers."""
        while self._steps and self._steps[0].arrives_s <= now_s:
            _, is_void, name, account, time_s, amount = heapq.heappop(self._steps)
            if is_void:
                await self._client.void(account, FEATURE, id=name)
            else:
                assert (
                    await self._client.ingest(Event(account, FEATURE, amount, time_s * 10**9, id=name))
                ).ok
            self._used[account, shown(time_s)[:7]] += -amount if is_void else amount
        while self.accounts and month_after(self._start_s, self._closed + 1) + CLOSE_S <= now_s:
            await self._client.close_bills(shown(month_after(self._start_s, self._closed))[:7])
            self._closed += 1

    def due(self, account: str) -> int:
        """Return an account's overage."""
        included = OFFERS[PLAN].amounts[FEATURE]
        return sum(max(used - included, 0) for (own, _), used in self._used.items() if own == account)


class Exports(NamedTuple):
    """The payable overage in the exports of all months, and in the open adjustments."""

    whole: Counter[str]  # by account, with what senders have reported
    by_hand: Counter[str]  # by account, without that
    adjusted: dict[str, list[Billed]]  # by account, the adjustments that no sender has


async def read_exports(client: AsyncClient, http: aiohttp.ClientSession, start_s: int, now_s: int) -> Exports:
    found = Exports(Counter(), Counter(), {})
    months = [month_after(start_s, number) for number in range(2 + (now_s - start_s) // (28 * DAY_S))]
    for feature in METERED:
        for month in (shown(one)[:7] for one in months if one < now_s + 31 * DAY_S):
            for reported, sums in (("true", found.whole), ("false", found.by_hand)):
                params = {"period": month, "feature": feature, "hard_limit": "true", "reported": reported}
                async with http.get("/v1/export", params=params, raise_for_status=True) as response:
                    for row in csv.DictReader(io.StringIO(await response.text())):
                        sums[row["account"]] += int(row["over"]) - int(row["over_hard_limit"])
        for line in await internal.adjustment_lines(
            client.adjustments, f"tallymark.overage.{feature}", None, None
        ):
            account, amount = line.change.account, payable_of(line)
            if line.settlement is None:
                found.whole[account] += amount
                found.by_hand[account] += amount
            if amount and not sender_of(line):
                span = line.change.start_ns // 10**9, line.change.end_ns // 10**9
                found.adjusted.setdefault(account, []).append(Billed(feature, *span, amount))
    return found
