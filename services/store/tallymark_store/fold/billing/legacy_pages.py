"""Bills that were closed before rules version 13 introduced month records.

These bills stay in memory as the log's pages, until the leader writes a `ShedBills` record.
"""

from __future__ import annotations

import bisect
from collections.abc import Collection, Sequence
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_store.fold.billing.bill_pages import Page, filter_page_texts

Rows = npt.NDArray[Any]  # sorted by account

ENTRY: Final = np.dtype([("account", "<u8"), ("end_ns", "<i8"), ("page", "<u4"), ("position", "<u4")])
NO_ENTRIES: Final[Rows] = np.zeros(0, ENTRY)


class LegacyPages(msgspec.Struct):
    """The base class of `ClosedBills`, which holds the bills closed before rules version 13."""

    pages: list[Page] = []
    entries: dict[int, Rows] = {}  # by month: a row of `ENTRY` for each bill in `pages`

    def add_page(self, month: int, bills: Sequence[tuple[int, int]], page: Page) -> None:
        """Keep a page in memory. `bills` has the account and the end of each of its bills."""
        new = np.array([(*bill, len(self.pages), index) for index, bill in enumerate(bills)], ENTRY)
        new, known = new[new["account"].argsort(kind="stable")], self.entries.get(month, NO_ENTRIES)
        self.entries[month] = np.insert(
            known, known["account"].searchsorted(new["account"], side="right"), new
        )
        self.pages.append(page)

    def between(self, month: int, first: int, last: int) -> Rows:
        """Return a month's page entries for the accounts `first` to `last`, inclusive."""
        entries = self.entries.get(month, NO_ENTRIES)
        return entries[account_slice(entries, first, last)]

    def erase(self, accounts: Collection[int]) -> None:
        """Remove these accounts' values of free dimensions from the pages."""
        numbers = {
            number
            for month in self.entries
            for account in accounts
            for number in self.between(month, account, account)["page"].tolist()
        }
        for number in numbers:
            self.pages[number] = filter_page_texts(
                self.pages[number], lambda account: account not in accounts
            )


def account_slice(rows: Rows, first: int, last: int) -> slice:
    """Return the slice of the rows for the accounts `first` to `last`, inclusive.

    This uses `bisect`, because `searchsorted` would copy the column.
    """
    key = rows["account"].item
    low = bisect.bisect_left(range(len(rows)), first, key=key)
    return slice(low, bisect.bisect_right(range(len(rows)), last, low, key=key))
