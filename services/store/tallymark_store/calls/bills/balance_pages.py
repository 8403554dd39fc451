"""Answers a `BalancesRead`: an account's history, a page of all histories, or a sum of paid credits."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import numpy as np
from msgspec.structs import replace

from tallymark_framing.turns import Turns
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import (
    BalanceEntryRow,
    BalanceFigures,
    BalanceRow,
    BalanceSourceRow,
    BalancesPage,
    BalancesRead,
    BillState,
    PaidCreditsResult,
    QueryPaidCredits,
)
from tallymark_protocol.model import PeriodType
from tallymark_protocol.periods.bill_periods import (
    bill_periods,
    line_ranges,
    month_number,
    month_spec,
    named_month,
)
from tallymark_protocol.periods.boundaries import Period, PeriodSpec, month_of, resolve
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.calls.bills.histories import Histories, MonthHistory
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.engine.ports import Offload
from tallymark_store.ledger.history.accounts import grant_rows, left_now
from tallymark_store.ledger.history.months import History, concatenated
from tallymark_store.ledger.storage.marks import UNMARKED
from tallymark_store.ledger.storage.tables import Rows
from tallymark_store.partition.partition import Partition

_MONTHS_MAX: Final = 24  # in one history
_PAGE_ACCOUNTS: Final = 2_000
_PAGE_ENTRIES: Final = 10_000  # a soft limit, as is the next one
_PAGE_S: Final = 1.0


class BalancePages:
    """Answers one read of a feature's balances. Raises InvalidRequestError and FileDamagedError.

    Args:
        partition: the partition to read, at its leader.
        feature_index: the feature.
        offload: reads files in a thread.
        now_ns: returns the present, which is not before the log's last record.
        recount: recounts the stale chains among some.
    """

    def __init__(
        self,
        partition: Partition,
        feature_index: int,
        offload: Offload,
        now_ns: Callable[[], int],
        recount: Callable[[list[tuple[int, int]]], Awaitable[None]],
    ) -> None:
        self._partition, self._ledger, self._feature_index = partition, partition.judged.ledger, feature_index
        self._now_ns, self._recount = now_ns, recount
        self._zone = self._ledger.features[feature_index].zone
        self._histories = Histories(partition, offload)
        self._after: int | None = None  # the page's last account, if more may follow
        self._entry_count = 0

    async def answer(self, read: BalancesRead) -> BalancesPage | PaidCreditsResult:
        """Return the answer."""
        asked = read.asked
        if isinstance(asked, QueryPaidCredits):
            return await self._paid_credits(asked.month, read.after)
        if (account := asked.account_id) is None:
            return await self._page(asked.period, read.after)
        months = self._months(account, asked.period)
        await self._histories.load(Period(months[0].start_ns, months[-1].end_ns), account, account)
        await self._recount([(account, self._feature_index)])
        return BalancesPage([self._row(account, self._read(account, asked.period))])

    # ------------------------------------------------------------ one account

    def _months(self, account: int, spec: PeriodSpec) -> list[Period]:
        """Return the begun billing months that a period names, or an empty range if a month has none."""
        months, zone, now_ns = self._ledger.billings.months_of(account), self._zone, self._now_ns()
        if (named := named_month(spec, now_ns, zone)) is None:
            found = months.named(spec, now_ns, zone)
        else:
            bills, base = bill_periods(months, month_spec(named), now_ns), partial(month_of, zone=zone)
            found = [one for bill in bills for one in line_ranges(months, bill, base, zone)]
        if not (found := [one for one in found if one.start_ns <= now_ns]):
            if named is None:
                raise InvalidRequestError("no month of the account that has begun ends in this period")
            calendar = self._calendar_month(spec)
            middle_ns = min((calendar.start_ns + calendar.end_ns) // 2, now_ns)
            start_ns = self._ledger.month_of(account, self._feature_index, middle_ns).start_ns
            return [Period(start_ns, start_ns)]
        if len(found) > _MONTHS_MAX:
            raise InvalidRequestError(f"a history has at most {_MONTHS_MAX} months: give a shorter period")
        return found

    def _calendar_month(self, spec: PeriodSpec) -> Period:
        now_ns = self._now_ns()
        if (named := named_month(spec, now_ns, self._zone)) is None:
            raise InvalidRequestError("balances of all accounts need a month, such as 2026-11 or last-month")
        month = resolve(month_spec(named), now_ns, PeriodType.CALENDAR, 1, self._zone)
        if month.start_ns > now_ns:
            raise InvalidRequestError("this month hasn't begun")
        if named < (horizons := self._partition.fold.rules.horizons).month:
            raise horizons.deleted_error()
        return month

    def _at(self, account: int, time_ns: int) -> MonthHistory:
        return self._histories.at(account, self._feature_index, max(time_ns, 0), self._now_ns())

    def _read(self, account: int, spec: PeriodSpec) -> list[MonthHistory]:
        months = self._months(account, spec)
        found = [self._at(account, month.start_ns) for month in months]
        if (start_ns := months[0].start_ns) < months[0].end_ns:
            return found
        following, closed_ns = found[0]
        empty = History(start_ns, start_ns, following.unknown, following.opening, following.opening)
        return [MonthHistory(empty, closed_ns)]

    def _row(self, account: int, months: Sequence[MonthHistory]) -> BalanceRow:
        history = concatenated([one.history for one in months])
        closed_ns = max(one.closed_ns or TIME_END_NS for one in months)
        state: BillState = "running" if self._now_ns() < history.end_ns else "ended"
        name = self._partition.judged.names.name_of(account) or ""
        head = account, name, history.start_ns, history.end_ns, "closed" if closed_ns < TIME_END_NS else state
        if history.unknown:
            return BalanceRow(*head, unknown=history.unknown)
        marks, (opening, closing) = (
            self._ledger.marks.of(account, closed_ns),
            (history.opening, history.closing),
        )

        def label(grant: int) -> str:
            return marks.get(grant, UNMARKED).label

        figures = opening.total, closing.total, opening.paid, closing.paid, history.rolled_over, history.over
        return BalanceRow(
            *head,
            BalanceFigures(*map(int128.to_bytes, figures)),
            is_unlimited=history.is_unlimited,
            entries=[
                BalanceEntryRow(
                    one.kind,
                    one.time_ns,
                    int128.to_bytes(one.amount),
                    one.is_paid,
                    label(one.grant),
                    one.plan,
                )
                for one in history.entries
            ],
            sources=[BalanceSourceRow(*one[:6], label(one.grant), one.plan) for one in history.sources],
        )

    def _paid_at(self, account: int, end_ns: int) -> tuple[int | None, bool]:
        """Return the paid credits at a calendar month's end, or now if earlier, and whether that is final."""
        now_ns = self._now_ns()
        history, closed_ns = self._at(account, min(end_ns - 1, now_ns))
        if history.unknown:
            return None, False
        if end_ns == history.end_ns or end_ns > now_ns:
            return history.closing.paid, bool(closed_ns)
        return history.paid_at.get(end_ns, 0) if end_ns > self._ledger.histories_ns else None, bool(closed_ns)

    # ------------------------------------------------------------ all accounts

    async def _visit(self, accounts: Sequence[int], times: Period) -> AsyncIterator[int]:
        """Yield ascending accounts, ready for reading, until the page is full."""
        loop, turns = asyncio.get_running_loop(), Turns()
        until_s = loop.time() + _PAGE_S
        if accounts:
            await self._histories.load(times, accounts[0], accounts[-1])
        for account in accounts:
            await turns.step()
            if self._ledger.is_stale(account, self._feature_index):
                await self._recount([(account, self._feature_index)])
            yield account
            if loop.time() > until_s or self._entry_count > _PAGE_ENTRIES:
                self._after = account
                return

    def _paid_grants(self, accounts: Sequence[int], time_ns: int, *, ever: bool) -> Rows:
        offsets = [one for account in accounts for one in self._ledger.marks.paid(account, ever=ever)]
        return grant_rows(self._ledger, self._feature_index, offsets, time_ns)

    async def _page(self, spec: PeriodSpec, after: int) -> BalancesPage:
        calendar, grants, rows = self._calendar_month(spec), self._ledger.tables.grants, []
        chains = grants["account"][grants["feature"] == self._feature_index]
        later = chains if after < 0 else chains[chains > np.uint64(after)]
        accounts = sorted_distinct(later)[:_PAGE_ACCOUNTS].tolist()
        self._after = accounts[-1] if len(accounts) == _PAGE_ACCOUNTS else None
        payers = set(self._paid_grants(accounts, calendar.end_ns - 1, ever=True)["account"].tolist())
        async for account in self._visit(accounts, calendar):
            months = self._read(account, spec)
            paid = self._paid_at(account, calendar.end_ns)[0] if account in payers else 0
            if paid != 0 or any(self._is_listed(account, one.history) for one in months):
                row = self._row(account, months)
                rows.append(replace(row, outstanding=None if paid is None else int128.to_bytes(paid)))
                self._entry_count += len(row.entries)
        return BalancesPage(rows, min(calendar.end_ns, self._now_ns()), self._after)

    def _is_listed(self, account: int, history: History) -> bool:
        if history.unknown or history.start_ns == history.end_ns or history.end_ns > self._now_ns():
            return bool(history.unknown or history.entries or history.closing.total or history.over)
        return not self._histories.is_blank(account, self._feature_index, history)

    async def _paid_credits(self, spec: PeriodSpec | None, after: int) -> PaidCreditsResult:
        end_ns = TIME_END_NS if spec is None else self._calendar_month(spec).end_ns
        accounts = heapq.nsmallest(
            _PAGE_ACCOUNTS, (one for one in self._ledger.marks.accounts if one > after)
        )
        self._after = accounts[-1] if len(accounts) == _PAGE_ACCOUNTS else None
        await self._recount(
            [chain for chain in self._ledger.stale_chains() if chain[1] == self._feature_index]
        )
        now_ns, lefts = self._now_ns(), dict[int, int]()
        closings = self._partition.fold.bills.closed.closings.get(month_number(end_ns - 1, self._zone), ())
        time_ns, is_final = min(end_ns, now_ns), any(one.end.has_calendar for one in closings)
        if end_ns > now_ns:
            lefts, replayed = left_now(self._paid_grants(accounts, now_ns, ever=False))
        else:
            replayed = set(self._paid_grants(accounts, end_ns - 1, ever=True)["account"].tolist())
        async for account in self._visit(sorted(replayed), Period(time_ns, time_ns)):
            paid, is_closed = self._paid_at(account, end_ns)
            if paid is None:
                name = self._partition.judged.names.name_of(account) or account
                raise InvalidRequestError(f"the balance of {name} has no history for the end of this month")
            lefts[account], is_final = paid, is_final and is_closed
        amounts = [
            left for one, left in lefts.items() if left and (self._after is None or one <= self._after)
        ]
        return PaidCreditsResult(time_ns, int128.to_bytes(sum(amounts)), len(amounts), is_final, self._after)
