"""Reads what a partition has stored of bills: closed bills, their frozen plan lines, and adjustments."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Sequence
from typing import Final

from tallymark_protocol.messages import AdjustmentLine, BillInfo, View
from tallymark_protocol.periods.account_months import MARGIN_NS, AccountMonths
from tallymark_protocol.periods.bill_periods import BillPeriod, month_number
from tallymark_protocol.periods.boundaries import DAY_NS, Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.corrections.adjustment_lists import shown
from tallymark_store.engine.ports import Offload
from tallymark_store.fold import Fold
from tallymark_store.fold.billing.adjustments import ADJUSTMENT_KINDS
from tallymark_store.fold.billing.bill_pages import BillDecoder, encoded_bills
from tallymark_store.fold.month_records import RecordKind
from tallymark_store.partition.partition import Partition

_LONGEST_NS: Final = 35 * DAY_NS  # of a bill or a line
_FEW_ACCOUNTS: Final = 32  # of a read, whose records are loaded one by one: many others may lie between them
_CACHED_PAGES: Final = 16


def reach_of(period: Period) -> Period:
    """Return a range that has all bills that a period stands for, with all their lines."""
    return Period(
        max(period.start_ns - _LONGEST_NS - MARGIN_NS, 0), min(period.end_ns + MARGIN_NS, TIME_END_NS)
    )


def months_within(months: Iterable[int], period: Period) -> list[int]:
    """Return those of some months that overlap a period."""
    first, last = month_number(period.start_ns), month_number(period.end_ns)
    return [month for month in months if first <= month <= last]


def last_closed(fold: Fold, account: int, months: AccountMonths) -> BillPeriod | None:
    """Return an account's latest closed bill."""
    return next(fold.bills.closed.periods(account, months), None)


class StoredBillReader:
    """Serves one read.

    Call `load` for an account before the other methods, which raise MonthFileDamagedError.

    Args:
        partition: that is read.
        offload: reads files.
        view: of the read.
        period: of the read.

    Attributes:
        sources: by uid, of the bills that were read.
        accounts: of the read, ascending. Set them before the first `load`.
    """

    def __init__(self, partition: Partition, offload: Offload, view: View, period: Period) -> None:
        self._partition = partition
        self._fold = partition.fold
        self._records = partition.fold.month_records
        self._adjustments = partition.fold.adjustments
        self._offload = offload
        self._view = view
        self._reach = reach_of(period)
        self._decoder = BillDecoder()
        self._encoded_bills = functools.lru_cache(_CACHED_PAGES)(encoded_bills)
        self._loaded: set[tuple[RecordKind, int]] = set()  # each with a month
        self.sources = self._decoder.sources
        self.accounts: Sequence[int] = ()

    async def load(self, account: int, bills: Iterable[BillPeriod]) -> None:
        """Load the records of some bills of an account.

        The load may include the records of the read's later accounts.
        """
        is_alone = len(self.accounts) <= _FEW_ACCOUNTS
        closed = [] if self._view is View.JOINED else self._closed_among(account, bills)
        if not closed and self._view < View.REVIEW:
            return
        wanted = {(kind, month) for month in self._adjusted_months(closed) for kind in ADJUSTMENT_KINDS}
        for bill in closed:
            wanted |= {(RecordKind.BILL, bill.month), (RecordKind.BILL_TEXTS, bill.month)}
            wanted.add((RecordKind.FROZEN_PLANS, month_number(bill.end_ns - 1)))
        if missing := sorted(wanted if is_alone else wanted - self._loaded):
            self._loaded |= wanted
            kinds, months = (sorted(set(column)) for column in zip(*missing, strict=True))
            last = account if is_alone else self.accounts[-1]
            await self._records.load(self._offload, kinds, months, account, last)

    def _closed_among(self, account: int, bills: Iterable[BillPeriod]) -> list[BillPeriod]:
        return [
            bill for bill in bills if bill.month >= 0 and self._fold.bills.closed.is_closed(account, bill)
        ]

    def _adjusted_months(self, bills: Iterable[BillPeriod]) -> list[int]:
        """Return the months whose records have the settled adjustments that the read needs for some closed bills."""
        months = self._records.months(RecordKind.ADJUSTMENT)
        if self._view >= View.REVIEW:
            return months_within(months, self._reach)
        return sorted({bill.month for bill in bills}.intersection(months))

    def bill(self, account: int, period: BillPeriod) -> BillInfo | None:
        """Return a closed bill; None where it is open, or was closed without lines."""
        closed = self._fold.bills.closed
        if not self._closed_among(account, [period]):
            return None
        records = self._records.of(RecordKind.BILL, period.month, account)
        texts = self._records.of(RecordKind.BILL_TEXTS, period.month, account)
        if period.month in closed.entries:
            for *_, page, position in closed.between(period.month, account, account).tolist():
                one = self._encoded_bills(closed.pages[page])[position]
                records, texts = [*records, one.record], [*texts, one.texts] if one.texts else texts
        return self._decoder.bill(records, texts, period.end_ns)

    def adjustments(
        self, account: int, months: AccountMonths, bills: Iterable[BillPeriod]
    ) -> list[AdjustmentLine]:
        """Return an account's adjustments, the oldest first: open ones, and at least those that some bills have settled.

        A review also gets all those of the lines in the read's period.
        """
        found: list[AdjustmentLine] = []
        closed = self._closed_among(account, bills)
        if not closed and self._view < View.REVIEW and account not in self._adjustments.by_account:
            return found
        for line in self._adjustments.of(account, self._adjusted_months(closed)):
            start_ns, end_ns = line.change.start_ns, line.change.end_ns
            # A month of a zone that is ahead ends before the calendar month of its bill does.
            is_month = end_ns - start_ns > 2 * DAY_NS and months.billing_at(end_ns) is None
            found.append(shown(self._partition, line, end_ns + DAY_NS * is_month))
        return found
