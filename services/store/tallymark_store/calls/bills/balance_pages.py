"""Answers a `BalancesRead`: an account's history, a page of all histories, or a sum of paid credits."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from itertools import pairwise
from typing import Final

import numpy as np
import numpy.typing as npt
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
    bill_at,
    bill_periods,
    line_ranges,
    month_bounds,
    month_number,
    month_spec,
    named_month,
)
from tallymark_protocol.periods.boundaries import Period, PeriodSpec, month_of, resolve
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.calls.bills.histories import Histories, MonthHistory
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.engine.ports import Offload
from tallymark_store.ledger.history.accounts import grant_rows, left_now, steady_grants
from tallymark_store.ledger.history.months import History, concatenated
from tallymark_store.ledger.notes import FormerTerms
from tallymark_store.ledger.storage.marks import UNMARKED
from tallymark_store.ledger.storage.tables import Rows
from tallymark_store.partition.partition import Partition

_MONTHS_MAX: Final = 24  # in one history
_PAGE_ACCOUNTS: Final = 2_000
_PAGE_ENTRIES: Final = 10_000  # a soft limit, as is the next one
_PAGE_S: Final = 1.0


def _next_accounts(accounts: npt.NDArray[np.uint64], after: int) -> list[int]:
    later = accounts if after < 0 else accounts[accounts > np.uint64(after)]
    found: list[int] = sorted_distinct(later)[:_PAGE_ACCOUNTS].tolist()
    return found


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
        found = await self._read_in_turns(account, months) if len(months) > 1 else None
        if found is None:
            await self._recount([(account, self._feature_index)])
        return BalancesPage([self._row(account, found or self._read(account, asked.period))])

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

    async def _read_in_turns(self, account: int, months: Sequence[Period]) -> list[MonthHistory] | None:
        """Read months, and let other calls run between them. Return None if they don't fit together."""
        turns, found = Turns(), []
        for month in months:
            await turns.step()
            await self._recount([(account, self._feature_index)])
            found.append(self._at(account, month.start_ns))
        for (one, _), (later, _) in pairwise(found):
            if (one.end_ns, one.closing) != (later.start_ns, later.opening) and not (
                one.unknown or later.unknown
            ):
                return None
        return found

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

    def _paid_at(self, account: int, end_ns: int) -> int | None:
        """Return the paid credits at a calendar month's end, or now if earlier; None if they aren't known."""
        ledger, chain, now_ns = self._ledger, (account, self._feature_index), self._now_ns()
        if ledger.histories_ns < end_ns <= now_ns and self._histories.is_plain_replay(*chain, end_ns - 1):
            paid = set(ledger.marks.paid(account, ever=False))
            match steady_grants(ledger, *chain, Period(end_ns, end_ns), paid):
                case idle, []:
                    return sum(one.amount for one in idle)
        history = self._at(account, min(end_ns - 1, now_ns)).history
        if history.unknown:
            return None
        if end_ns == history.end_ns or end_ns > now_ns:
            return history.closing.paid
        return history.paid_at.get(end_ns, 0) if end_ns > ledger.histories_ns else None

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

    def _payers(self, accounts: Sequence[int], time_ns: int) -> set[int]:
        """Return the accounts that may have had a paid grant at an instant, whatever was changed later."""
        grants, notes = self._paid_grants(accounts, time_ns, ever=True), self._ledger.notes
        is_over = grants["expires_ns"] <= time_ns
        ended = set(grants["account"][is_over].tolist())
        changed = {one for one in ended if notes.of(one, self._feature_index, FormerTerms)}
        return changed.union(grants["account"][~is_over].tolist())

    def _closed_with_nothing(self, accounts: Sequence[int], time_ns: int) -> set[int]:
        """Return the accounts that a backdated billing day has taken out of a closing with an instant.

        May is closed, and a new account then gets the billing day 17 since April. That puts the end of May
        on an open bill. The closing has found no paid credits of the account, and that stays so.
        """
        ledger, month, found = self._ledger, month_number(time_ns, self._zone), set[int]()
        closings, rows = self._partition.fold.bills.closed.closings, ledger.billings.rows
        for closing in *closings.get(month, ()), *closings.get(month + 1, ()):
            began = closing.end.began
            moved = rows["account"][(rows["offset"] >= began) & (rows["from_ns"] <= time_ns)]
            for account in set(accounts).intersection(moved.tolist()):
                months = ledger.billings.months_before(account, began)
                bill = bill_at(
                    months, time_ns if months.billing_at(time_ns) else month_bounds(month).start_ns
                )
                # A paying account may have got its billing day while the closing ran.
                marks = ledger.marks.of(account, closing.closed_ns)
                had_paid = any(mark.is_paid and offset < began for offset, mark in marks.items())
                if bill.month == closing.end.month and closing.covers(account, bill) and not had_paid:
                    found.add(account)
        return found

    async def _are_closed(self, accounts: Sequence[int], time_ns: int) -> bool:
        turns = Turns()
        for account in accounts:
            if not self._histories.is_closed(account, self._feature_index, time_ns):
                return False
            await turns.step()
        return True

    async def _page(self, spec: PeriodSpec, after: int) -> BalancesPage:
        calendar, grants, rows = self._calendar_month(spec), self._ledger.tables.grants, []
        accounts = _next_accounts(grants["account"][grants["feature"] == self._feature_index], after)
        self._after = accounts[-1] if len(accounts) == _PAGE_ACCOUNTS else None
        payers = self._payers(accounts, min(calendar.end_ns - 1, self._now_ns()))
        payers -= self._closed_with_nothing(accounts, calendar.end_ns - 1)
        async for account in self._visit(accounts, calendar):
            months = self._read(account, spec)
            paid = self._paid_at(account, calendar.end_ns) if account in payers else 0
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
        closings = self._partition.fold.bills.closed.closings.get(month_number(end_ns - 1, self._zone), ())
        closing = next((one for one in closings if one.end.has_calendar), None)
        candidates = {*self._ledger.marks.accounts}
        if closing is not None:  # any account with an open bill can still get a backdated paid grant
            candidates.update(
                closing.end.skipped, _next_accounts(self._partition.fold.billings.accounts, after)
            )
        accounts = heapq.nsmallest(_PAGE_ACCOUNTS, (one for one in candidates if one > after))
        self._after = accounts[-1] if len(accounts) == _PAGE_ACCOUNTS else None
        accounts = sorted({*accounts} - self._closed_with_nothing(accounts, end_ns - 1))
        is_final = closing is not None and closing.closed_ns > self._ledger.histories_ns
        is_final = is_final and end_ns <= self._now_ns() and await self._are_closed(accounts, end_ns - 1)
        await self._recount(
            [chain for chain in self._ledger.stale_chains() if chain[1] == self._feature_index]
        )
        now_ns, lefts = self._now_ns(), dict[int, int]()
        if end_ns > now_ns:
            grants = self._paid_grants(accounts, now_ns, ever=False)
            lefts, replayed = left_now(grants[grants["expires_ns"] > now_ns])
        else:
            replayed = self._payers(accounts, end_ns - 1)
        time_ns = min(end_ns, now_ns)
        async for account in self._visit(sorted(replayed), Period(time_ns, time_ns)):
            paid = self._paid_at(account, end_ns)
            if paid is None:
                name = self._partition.judged.names.name_of(account) or account
                raise InvalidRequestError(f"the balance of {name} has no history for the end of this month")
            lefts[account] = paid
        amounts = [
            left for one, left in lefts.items() if left and (self._after is None or one <= self._after)
        ]
        return PaidCreditsResult(time_ns, int128.to_bytes(sum(amounts)), len(amounts), is_final, self._after)
