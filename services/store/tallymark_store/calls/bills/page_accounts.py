"""Finds the next page of accounts whose bills may have a plan, usage, a level or an adjustment."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from tallymark_framing.turns import Turns
from tallymark_protocol import limits
from tallymark_protocol.messages import BillsRead, View
from tallymark_protocol.periods.account_months import MARGIN_NS
from tallymark_protocol.periods.bill_periods import month_bounds, month_number
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.calls.bills.layouts import Layout, Layouts, Subject
from tallymark_store.calls.bills.stored_bills import months_within, range_covering_bills
from tallymark_store.calls.bills.usage_lines import UsageLines
from tallymark_store.corrections.month_accounts import accounts_with_records
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.engine.ports import Offload
from tallymark_store.fold import Fold
from tallymark_store.fold.month_records import RecordKind
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.ledger.history.accounts import accounts_with_grants
from tallymark_store.ledger.reads.monthly_usage import accounts_with_usage
from tallymark_store.ledger.recount.ended_months import EndedMonths
from tallymark_store.partition.partition import Partition

_JOINED_MAX: Final = 100  # joined accounts per page: the query node reads each one separately
_EXAMINED_MAX: Final = 20_000  # a soft limit on the accounts that a page checks for a plan
_EXAMINED_PER_STEP: Final = 500


def needs_fresh_lines(fold: Fold, view: View, layout: Layout) -> bool:
    """Return whether a read must compute a bill's lines afresh, for accounts without a billing day."""
    closings = fold.bills.closed.closings.get(layout.bill.month, ())
    is_closed = any(one.end.has_calendar and not one.end.skipped for one in closings)
    return view is View.REVIEW or (not is_closed and (layout.has_ended or view is not View.CLOSING))


class PageAccounts:
    """Finds the accounts of one page. Call `run` once.

    Accounts come from several inputs, such as cells and stored bills. Each input gives its first accounts
    above the cursor. The page ends at the lowest account at which an input was cut off.

    Args:
        partition: the partition to read.
        offload: reads files in a thread.
        read: the call.
        layouts: the call's layouts.
        usage: the call's reader of usage lines, which caches the lines that it reads while listing accounts.
    """

    def __init__(
        self, partition: Partition, offload: Offload, read: BillsRead, layouts: Layouts, usage: UsageLines
    ) -> None:
        self._partition = partition
        self._fold = partition.fold
        self._offload = offload
        self._read = read
        self._layouts = layouts
        self._usage = usage
        self._turns = Turns()
        self._found: set[int] = set()
        self._last = limits.ACCOUNT_ID_MAX  # `_found` is complete up to this account

    async def run(self, subjects: Sequence[Subject], *, has_plans: bool) -> tuple[list[int], bool]:
        """Return the page's accounts in ascending order, and whether more may follow.

        `has_plans` says whether the bills include plan lines.
        """
        read, fold, layouts = self._read, self._fold, self._layouts
        joined = sorted(account for account in read.joined if account > read.after)
        self._add_accounts(joined[:_JOINED_MAX], has_more=len(joined) > _JOINED_MAX)
        self._add_lowest_accounts(np.fromiter(fold.adjustments.by_account, np.uint64))
        # Handle billing months first. Their time range is wider, so the accounts that are cached for it can
        # be reused for the calendar months.
        if layouts.is_long:
            self._add_lowest_accounts(fold.billings.accounts)
        elif fold.billings.count:
            await self._add_billing_day_accounts(subjects, has_plans=has_plans)
        for layout in layouts.common:
            if needs_fresh_lines(fold, read.view, layout):
                for spec in layout.features:
                    near = Period(spec.start_ns - MARGIN_NS, spec.start_ns + MARGIN_NS)
                    self._add_lowest_accounts(await self._feature_users(spec.subject.number, near))
                for spec in layout.usage:
                    accounts, has_more = await self._usage.list_accounts(spec)
                    self._add_accounts(accounts, has_more=has_more)
                    await self._turns.step()
        if read.view is View.CLOSING and not all(map(self._is_closed_for_all, self._bill_months())):
            await self._add_balance_accounts(subjects)
        await self._add_stored_bill_accounts(has_plans=has_plans)
        accounts = sorted(account for account in self._found if account <= self._last)
        has_more = self._last < limits.ACCOUNT_ID_MAX or len(accounts) > read.asked.limit
        return accounts[: read.asked.limit], has_more

    def _add_accounts(self, accounts: list[int], *, has_more: bool) -> None:
        self._found.update(accounts)
        if has_more:
            self._last = min(self._last, accounts[-1])

    def _add_lowest_accounts(self, accounts: npt.NDArray[np.uint64]) -> None:
        if self._read.after >= 0:
            accounts = accounts[accounts > np.uint64(self._read.after)]
        self._add_fetched(
            sorted_distinct(accounts[accounts <= np.uint64(self._last)])[: self._fetch_count].tolist()
        )

    @property
    def _fetch_count(self) -> int:
        """The number of accounts to fetch from each input: one more than the page size."""
        return self._read.asked.limit + 1

    def _add_fetched(self, accounts: list[int]) -> None:
        self._add_accounts(accounts, has_more=len(accounts) >= self._fetch_count)

    async def _feature_users(self, feature_index: int, starts: Period) -> npt.NDArray[np.uint64]:
        """Return the next accounts that may have used a feature in a month that starts within `starts`."""
        if feature_index < 0:
            return np.zeros(0, np.uint64)
        await self._turns.step()
        ended, after = EndedMonths(self._partition.judged.ledger, self._fold.month_records), self._read.after
        await ended.load(self._offload, ended.shed_months(starts), after + 1, count=self._fetch_count)
        return np.array(
            accounts_with_usage(ended, feature_index, starts, after, self._fetch_count), np.uint64
        )

    async def _add_balance_accounts(self, subjects: Sequence[Subject]) -> None:
        """Add the accounts whose balances may have a history to store, even without usage."""
        ledger, records = self._partition.judged.ledger, self._fold.month_records
        features = [one.number for one in subjects if one.source.is_feature and one.number >= 0]
        has_calendar = all(layout.has_ended for layout in self._layouts.common)
        for feature_index in features:
            await self._turns.step()
            accounts = accounts_with_grants(ledger, feature_index, range_covering_bills(self._layouts.ends))
            self._add_lowest_accounts(
                accounts if has_calendar else accounts[np.isin(accounts, self._fold.billings.accounts)]
            )
        # A backdated change may have removed the grant with which a neighbouring month was closed.
        neighbours = {month + step for month in self._bill_months() for step in (-1, 1) if features}
        for month in sorted(neighbours.intersection(records.months(RecordKind.BILL))):
            try:
                found = await accounts_with_records(
                    records,
                    self._offload,
                    RecordKind.BILL,
                    month,
                    after=self._read.after,
                    count=self._fetch_count,
                )
            except FileDamagedError:  # any account may be among them
                accounts = ledger.tables.grants["account"]
                self._add_lowest_accounts(
                    accounts if has_calendar else accounts[np.isin(accounts, self._fold.billings.accounts)]
                )
            else:
                own = [one for one in found if has_calendar or ledger.subscriptions.of(one)]
                has_more = len(found) >= self._fetch_count
                self._add_accounts([*own, *found[-1:] * has_more], has_more=has_more)

    # ------------------------------------------------------------ closed bills

    async def _add_stored_bill_accounts(self, *, has_plans: bool) -> None:
        """Add the accounts with stored bills, frozen plan lines or, in a review, settled adjustments."""
        closed, records, read = self._fold.bills.closed, self._fold.month_records, self._read
        months, ends = self._bill_months(), self._layouts.ends
        for month in months:
            if month in closed.entries:
                entries = closed.between(month, read.after + 1, limits.ACCOUNT_ID_MAX)
                self._add_lowest_accounts(entries["account"])
        kinds = {RecordKind.BILL: sorted(set(months).intersection(records.months(RecordKind.BILL)))}
        if has_plans:
            kinds[RecordKind.FROZEN_PLANS] = months_within(records.months(RecordKind.FROZEN_PLANS), ends)
        if read.view is View.REVIEW:
            kinds[RecordKind.ADJUSTMENT] = months_within(
                records.months(RecordKind.ADJUSTMENT), range_covering_bills(ends)
            )
        for kind, month in ((kind, month) for kind, own in kinds.items() for month in own):
            try:
                found = await accounts_with_records(
                    records, self._offload, kind, month, after=read.after, count=self._fetch_count
                )
            except FileDamagedError as error:
                if kind is RecordKind.BILL and not (error.is_lost and read.view is View.REVIEW):
                    raise
                # Any account may be among them. Those whose bills need the file are then unanswered.
                accounts = [*closed.ends.accounts, *self._partition.judged.ledger.subscriptions.accounts]
                self._add_lowest_accounts(np.array(accounts, np.uint64))
            else:
                self._add_fetched(found)

    def _bill_months(self) -> Sequence[int]:
        """Return the months to which the requested bills may belong."""
        ends = self._layouts.ends
        if self._layouts.month is not None:
            return [self._layouts.month]
        return range(month_number(ends.start_ns - MARGIN_NS), month_number(ends.end_ns + MARGIN_NS) + 1)

    # ------------------------------------------------------------ accounts with a billing day

    async def _add_billing_day_accounts(self, subjects: Sequence[Subject], *, has_plans: bool) -> None:
        reach = range_covering_bills(self._layouts.ends)
        if self._read.view is View.REVIEW or not all(map(self._is_closed_for_all, self._bill_months())):
            try:
                accounts, has_more = await self._usage.active_accounts(reach.start_ns, reach.end_ns)
                self._add_accounts(accounts, has_more=has_more)
            except FileDamagedError:  # the file may be of a neighbouring month, which few bills need
                self._add_lowest_accounts(self._fold.billings.accounts)
            for subject in subjects:
                if subject.source.is_feature:
                    starts = Period(reach.start_ns - 1, reach.end_ns)
                    self._add_lowest_accounts(await self._feature_users(subject.number, starts))
        if has_plans:
            await self._add_subscribers(reach)

    def _is_closed_for_all(self, month: int) -> bool:
        closings = self._fold.bills.closed.closings.get(month, ())
        return any(
            one.end.has_calendar
            and not one.end.skipped
            and one.end.ended_ns >= month_bounds(month).end_ns + MARGIN_NS
            for one in closings
        )

    async def _add_subscribers(self, period: Period) -> None:
        """Add the accounts with a billing day that have a plan within a period."""
        accounts, subscriptions = self._fold.billings.accounts, self._partition.judged.ledger.subscriptions
        first = accounts.searchsorted(np.uint64(self._read.after), "right") if self._read.after >= 0 else 0
        accounts = accounts[first : accounts.searchsorted(np.uint64(self._last), "right")]
        count = 0
        for start in range(0, len(accounts), _EXAMINED_PER_STEP):
            some = accounts[start : start + _EXAMINED_PER_STEP].tolist()
            found = [one for one in some if one in self._found or subscriptions.has_plan(one, period)]
            self._found.update(found)
            count += len(found)
            if count >= self._fetch_count or start >= _EXAMINED_MAX:
                # Add the last examined account even without a plan: it is the next page's cursor.
                self._add_accounts(some[-1:], has_more=True)
                return
            await self._turns.step()
