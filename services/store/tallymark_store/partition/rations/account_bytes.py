"""Tables of bytes by account, in bounded memory: what accounts have added, and what they hold. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

import numpy as np

from tallymark_store.partition.prepared import Ints
from tallymark_store.partition.rations.restrictions import Accounts

_ACCOUNTS_MAX: Final = 16_384  # in each table; beyond that, the smaller half is forgotten


class AccountBytes(Counter[int]):
    """A number of bytes for each account."""

    def add(self, accounts: Accounts, sizes: Ints) -> None:
        """Add each size to its account."""
        distinct, numbers = np.unique(accounts, return_inverse=True)
        for account, size in zip(distinct.tolist(), np.bincount(numbers, sizes).tolist(), strict=True):
            self[account] += int(size)
        if len(self) > _ACCOUNTS_MAX:
            for account, _ in self.most_common()[_ACCOUNTS_MAX // 2 :]:
                del self[account]

    def after_each(self, accounts: Accounts, sizes: Ints) -> Ints:
        """Return what each size's account would have with that size and its earlier ones."""
        distinct, numbers = np.unique(accounts, return_inverse=True)
        before = np.array([self[account] for account in distinct.tolist()], np.int64)
        order = numbers.argsort(kind="stable")
        sums, found = sizes[order].cumsum(), before[numbers]
        found[order] += sums - (sums - sizes[order])[numbers[order].searchsorted(numbers[order])]
        return found


class Holdings:
    """About how much the largest accounts hold: what the last search found, and what they have added since.

    Only a search sees what has been freed, such as the counts of a cap's past window.

    Attributes:
        held: the sum of both.
        added: since the last search began.
    """

    def __init__(self) -> None:
        self.held = AccountBytes()
        self.added = AccountBytes()

    def add(self, accounts: Accounts, sizes: Ints) -> None:
        """Count what accounts have stored."""
        self.held.add(accounts, sizes)
        self.added.add(accounts, sizes)

    def begin_search(self) -> None:
        """Note that a search will see all that has been added so far."""
        self.added.clear()

    def end_search(self, found: Mapping[int, int]) -> None:
        """Take over the bytes of the accounts that a search has found."""
        self.held = AccountBytes(found)
        self.held.update(self.added)
