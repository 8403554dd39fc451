"""Reviews of the same bills that run at the same time all come to an end."""

from __future__ import annotations

import asyncio
import random
from types import SimpleNamespace
from typing import Any

import pytest

from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.messages import (
    AdjustmentLine,
    BillInfo,
    BillsAdjust,
    BillsChanged,
    BillsRead,
    ReviewFlag,
    ReviewFlagsGet,
    ReviewFlagsResult,
    StoreBills,
    TotalChange,
)
from tallymark_protocol.periods.bill_periods import month_bounds, named_month
from tallymark_query.bills import reviews
from tallymark_query.bills.reader import Page

PAYER, TRIAL = 1, 2
MONTHS = [12 * 2026 + month for month in range(24)]


class Cluster:
    """The surroundings and the reader of reviews: one partition, in which a marked account is joined into
    another one.
    """

    def __init__(self, unadjusted: list[int]) -> None:
        self._rng = random.Random(1)
        self.asking = self.clock = self
        self.partition_count = 1
        self.unadjusted = list(unadjusted)  # the months in which the payer's bill differs
        self.is_marked = True
        self.refuses_all = False
        self._end = 0
        self._reviewed = {PAYER: -1, TRIAL: -1}

    async def _travel(self) -> None:
        for _ in range(self._rng.randrange(1, 8)):
            await asyncio.sleep(0)

    def now_ns(self) -> int:
        return month_bounds(MONTHS[-1]).end_ns

    def partition_of(self, _account: int) -> int:
        return 0

    async def final_joins(self) -> Any:
        return SimpleNamespace(
            accounts=frozenset(self._reviewed),
            payers=lambda account: [PAYER] * (account == TRIAL),
            joined_into=lambda account: [TRIAL] * (account == PAYER),
        )

    async def operations_revision(self) -> int:
        return 1

    async def busy_since(self, *_: object) -> Any:
        return lambda _: False

    async def read(self, _partition: int, read: BillsRead, _joins: object) -> Page:
        month = named_month(read.asked.period, 0)
        state = "closed" if month in self.unadjusted else "ended"
        bills = [BillInfo(PAYER, month, 0, 1, state, [], [])]
        stored = SimpleNamespace(as_of=self._end, after=None, sources=[], erased=[], terms_ns=0)
        await self._travel()
        return Page(stored, bills, [], [])

    async def ask(self, _partition: int, asked: StoreBills, _kind: type) -> ReviewFlagsResult | BillsChanged:
        await self._travel()
        call, refused = asked.call, []
        if isinstance(call, ReviewFlagsGet):
            flags = {TRIAL: ReviewFlag(0, 0)} if self.is_marked and call.after < TRIAL else {}
            return ReviewFlagsResult(flags, None, MONTHS, self._end)
        if isinstance(call, BillsAdjust):
            refused = [one for one in call.accounts if self._reviewed[one] >= call.as_of or self.refuses_all]
            for line in call.adjustments if not refused else ():
                self.unadjusted.remove(line.uid)
        else:
            self.is_marked = False
        self._reviewed |= {one: self._end for one in call.accounts if one not in refused}
        self._end += 1
        return BillsChanged(self._end, refused)


@pytest.fixture(autouse=True)
def _differences(monkeypatch):
    async def adjustments(_review, _page, _flags, bills):
        change = TotalChange(PAYER, "calls", 0, 1, None, None, 1, is_sealed=True)
        return [
            AdjustmentLine("", change, "", False, 0, uid=one.month) for one in bills if one.state == "closed"
        ]

    monkeypatch.setattr(reviews._Review, "_adjustments", adjustments)


@pytest.mark.parametrize("unadjusted", [[], MONTHS[3:4], MONTHS])
@pytest.mark.parametrize("count", [2, 8])
async def test_reviews_of_a_joined_account_end_and_adjust_once(unadjusted, count):
    cluster: Any = Cluster(unadjusted)
    nodes = [reviews.Reviews(cluster, cluster) for _ in range(count)]
    await asyncio.gather(nodes[0].of_partition(0), *(node.of_accounts([PAYER]) for node in nodes[1:]))
    assert (cluster.unadjusted, cluster.is_marked) == ([], False)


async def test_a_review_whose_adjustments_are_always_refused_leaves_the_review_flag():
    cluster: Any = Cluster(MONTHS)
    cluster.refuses_all = True
    with pytest.raises(UnavailableError, match="keep reviewing"):
        await reviews.Reviews(cluster, cluster).of_accounts([PAYER])
    assert cluster.is_marked
