"""Reads an account's adjustments and the end of its last closed bill."""

from __future__ import annotations

from itertools import islice

import numpy as np
import numpy.typing as npt

from tallymark_protocol.messages import AdjustmentLine
from tallymark_protocol.periods.account_months import AccountMonths
from tallymark_protocol.periods.bill_periods import BillPeriod
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_store.corrections.calls import adjustment_line
from tallymark_store.fold import Fold
from tallymark_store.partition.partition import Partition


class AccountAdjustments:
    """Finds the adjustments of a fold by account.

    Attributes:
        fold: whose adjustments.
    """

    def __init__(self, fold: Fold) -> None:
        self.fold = fold
        self._count = 0
        self._ids: dict[int, list[str]] = {}
        self._accounts = np.zeros(0, np.uint64)

    def _follow(self) -> None:
        adjustments = self.fold.corrections.adjustments
        if len(adjustments) != self._count:  # none is ever removed
            for name in reversed(list(islice(reversed(adjustments), len(adjustments) - self._count))):
                self._ids.setdefault(adjustments[name][1].change.account_id, []).append(name)
            self._count = len(adjustments)

    @property
    def accounts(self) -> npt.NDArray[np.uint64]:
        """The accounts that have adjustments."""
        self._follow()
        if len(self._accounts) != len(self._ids):
            self._accounts = np.fromiter(self._ids, np.uint64, len(self._ids))
        return self._accounts

    def of(self, partition: Partition, account: int, months: AccountMonths) -> list[AdjustmentLine]:
        """Return an account's adjustments, the oldest first."""
        self._follow()
        found = []
        for name in self._ids.get(account, ()):
            change = self.fold.corrections.adjustments[name][1].change
            # A month of a zone that is ahead ends before the calendar month of its bill does.
            is_month = (
                change.end_ns - change.start_ns > 2 * DAY_NS and months.billing_at(change.end_ns) is None
            )
            found.append(adjustment_line(partition, name, change.end_ns + DAY_NS * is_month))
        return found


def last_closed(fold: Fold, account: int, months: AccountMonths) -> BillPeriod | None:
    """Return an account's latest closed bill."""
    return next(fold.bills.closed.periods(account, months), None)
