"""Reads a partition's stored closed bills, their frozen plan lines, and their adjustments."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Sequence
from typing import Final

from tallymark_protocol.messages import AdjustmentLine, BillInfo, View
from tallymark_protocol.periods.account_months import MARGIN_NS, MONTH_REACH_NS, AccountMonths
from tallymark_protocol.periods.bill_periods import BillPeriod, month_number
from tallymark_protocol.periods.boundaries import DAY_NS, Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.corrections.adjustment_lists import adjustment_for_response
from tallymark_store.engine.ports import Offload
from tallymark_store.fold import Fold
from tallymark_store.fold.billing.adjustments import ADJUSTMENT_KINDS
from tallymark_store.fold.billing.bill_pages import BillDecoder, encoded_bills
from tallymark_store.fold.month_records import EARLIER_KINDS, RecordKind
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.partition import Partition

_FEW_ACCOUNTS: Final = 32  # up to this many are loaded one by one: their range may span many others
_CACHED_PAGES: Final = 16


def range_covering_bills(period: Period) -> Period:
    """Return a range that contains every bill that ends in a period, with all of its lines."""
    return Period(max(period.start_ns - MONTH_REACH_NS, 0), min(period.end_ns + MARGIN_NS, TIME_END_NS))


def months_within(months: Iterable[int], period: Period) -> list[int]:
    """Return the months among `months` that overlap a period."""
    first, last = month_number(period.start_ns), month_number(period.end_ns)
    return [month for month in months if first <= month <= last]


def last_closed_bill(fold: Fold, account: int, months: AccountMonths) -> BillPeriod | None:
    """Return an account's latest closed bill."""
    return next(fold.bills.closed.periods(account, months), None)


class StoredBillReader:
    """Reads stored bills and adjustments for one call.

    Call `load` for an account before the other methods, which raise FileDamagedError.

    Args:
        partition: the partition to read.
        offload: reads files in a thread.
        view: the call's view.
        period: the range in which the requested bills end.

    Attributes:
        sources: by uid, the metrics and features of the bills that were read so far.
        accounts: the call's accounts, ascending. Set them before the first `load`.
    """

    def __init__(self, partition: Partition, offload: Offload, view: View, period: Period) -> None:
        self._partition = partition
        self._fold = partition.fold
        self._records = partition.fold.month_records
        self._adjustments = partition.fold.adjustments
        self._offload = offload
        self._view = view
        self._reach = range_covering_bills(period)
        self._decoder = BillDecoder()
        self._encoded_bills = functools.lru_cache(_CACHED_PAGES)(encoded_bills)
        self._loaded: set[tuple[RecordKind, int]] = set()  # pairs of a kind and a month
        self.sources = self._decoder.sources
        self.accounts: Sequence[int] = ()

    async def load(self, account: int, bills: Iterable[BillPeriod]) -> None:
        """Load the month records of an account's bills, and possibly those of the call's later accounts."""
        is_alone = len(self.accounts) <= _FEW_ACCOUNTS
        closed = [] if self._view is View.JOINED else self._closed_periods(account, bills)
        if not closed and self._view < View.REVIEW:
            return
        wanted = {(kind, month) for month in self._adjustment_months(closed) for kind in ADJUSTMENT_KINDS}
        for bill in closed:
            wanted |= {(RecordKind.BILL, bill.month), (RecordKind.BILL_TEXTS, bill.month)}
            wanted.add((RecordKind.FROZEN_PLANS, month_number(bill.end_ns - 1)))
        if self._partition.damaged_files:
            wanted |= {(EARLIER_KINDS[kind], month) for kind, month in wanted if kind in EARLIER_KINDS}
        if missing := sorted(wanted if is_alone else wanted - self._loaded):
            self._loaded |= wanted
            kinds, months = (sorted(set(column)) for column in zip(*missing, strict=True))
            last = account if is_alone else self.accounts[-1]
            await self._records.load(self._offload, kinds, months, account, last)

    def _closed_periods(self, account: int, bills: Iterable[BillPeriod]) -> list[BillPeriod]:
        return [
            bill for bill in bills if bill.month >= 0 and self._fold.bills.closed.is_closed(account, bill)
        ]

    def _adjustment_months(self, bills: Iterable[BillPeriod]) -> list[int]:
        """Return the months whose records hold the settled adjustments that the given closed bills need."""
        months = self._records.months(RecordKind.ADJUSTMENT)
        if self._view >= View.REVIEW:
            return months_within(months, self._reach)
        return sorted({bill.month for bill in bills}.intersection(months))

    def bill(self, account: int, period: BillPeriod) -> BillInfo | None:
        """Return a stored closed bill, or None if the bill is open or was closed without lines."""
        closed = self._fold.bills.closed
        if not self._closed_periods(account, [period]):
            return None
        try:
            records = self._records.of(RecordKind.BILL, period.month, account)
            texts = self._records.of(RecordKind.BILL_TEXTS, period.month, account)
        except FileDamagedError:
            if (earlier := self._earlier_bill(account, period)) is None:
                raise
            return earlier
        if period.month in closed.entries:
            for *_, page, position in closed.between(period.month, account, account).tolist():
                one = self._encoded_bills(closed.pages[page])[position]
                records, texts = [*records, one.record], [*texts, one.texts] if one.texts else texts
        return self._decoder.bill(records, texts, period.end_ns)

    def _earlier_bill(self, account: int, period: BillPeriod) -> BillInfo | None:
        """Return a closed bill from the records that stand in for a lost file."""
        records = self._records.of(RecordKind.EARLIER_BILL, period.month, account)
        texts = self._records.of(RecordKind.EARLIER_BILL_TEXTS, period.month, account)
        return self._decoder.bill(records, texts, period.end_ns)

    def _stored_adjustments(
        self, account: int, closed: Sequence[BillPeriod], needed: Period | None
    ) -> list[AdjustmentLine]:
        months = self._adjustment_months(closed)
        if needed is not None:
            damaged = {
                file.month for file in self._records.files if file.name in self._partition.damaged_files
            }
            months = sorted({*months} - damaged | {*months_within(months, needed)})
        try:
            return self._adjustments.of(account, months)
        except FileDamagedError:
            # A bill and the adjustments that it settles are written together, so an earlier file has both.
            lacking = {bill.month for bill in closed if self._earlier_bill(account, bill) is None}
            if self._view >= View.REVIEW or lacking.issuperset(months):
                raise
            return self._adjustments.of(account, months, earlier=set(months) - lacking)

    def adjustments(
        self, account: int, months: AccountMonths, bills: Iterable[BillPeriod], needed: Period | None
    ) -> list[AdjustmentLine]:
        """Return an account's open adjustments, and at least those settled by the given bills, oldest first.

        A review also gets all adjustments of the lines in the requested period. With `needed`, it goes
        without those of the damaged months outside that range.
        """
        found: list[AdjustmentLine] = []
        closed = self._closed_periods(account, bills)
        if not closed and self._view < View.REVIEW and account not in self._adjustments.by_account:
            return found
        for line in self._stored_adjustments(account, closed, needed):
            start_ns, end_ns = line.change.start_ns, line.change.end_ns
            # In a time zone that is ahead of UTC, a month ends before its bill's calendar month does.
            is_month = end_ns - start_ns > 2 * DAY_NS and months.billing_at(end_ns) is None
            found.append(
                adjustment_for_response(self._partition, line, end_ns + DAY_NS if is_month else end_ns)
            )
        return found
