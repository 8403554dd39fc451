"""Caches the tranches of plan grants for the core, which draws on them in the order of `rules.draw_order`.

Tranches are derived from a grant's row, its rollover and its subscription, so no checkpoint has them. The
core asks for them when an event has several grants to choose from. They stay valid until Python changes one
of the account's grants.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np

from tallymark_core.layouts import Tranche as Fields
from tallymark_protocol import limits
from tallymark_store.ledger.rules.draw_order import Tranche
from tallymark_store.ledger.storage.arrays import Ints

_FIRST_CAPACITY: Final = 256


class Tranches:
    """The tranches of one ledger.

    Attributes:
        rows: by account, the rows of the grants that have tranches.
    """

    def __init__(self) -> None:
        self.rows: dict[int, list[int]] = {}
        self._tranches: Ints = np.zeros((0, Fields.WORDS), np.int64)
        self._count = 0  # how many rows of `_tranches` are filled, including invalidated ones
        # By the row of a grant, the index of its first tranche plus one.
        self._starts: Ints = np.zeros(0, np.int64)

    @property
    def native(self) -> dict[str, Any]:
        """The fields of the core's `tm_ledger` that point to the tranches."""
        return {
            "tranches": self._tranches,
            "tranche_starts": self._starts,
            "tranche_start_count": len(self._starts),
        }

    def put(self, account: int, row: int, tranches: Sequence[Tranche], seniority: int) -> bool:
        """Store the tranches of the grant in `row`.

        Return whether the arrays in `native` were reallocated.
        """
        has_moved = row >= len(self._starts) or self._count + len(tranches) > len(self._tranches)
        if has_moved:
            self._reallocate(row, len(tranches))
        self._starts[row], until = self._count + 1, 0
        for position, tranche in enumerate(tranches, 1):
            until += tranche.amount
            is_last = position == len(tranches)
            self._tranches[self._count] = (
                limits.VALUE_MAX if is_last else until,
                tranche.expires_ns,
                seniority,
                is_last,
            )
            self._count += 1
        self.rows.setdefault(account, []).append(row)
        return has_moved

    def has(self, row: int) -> bool:
        """Return whether the tranches of the grant in `row` are cached."""
        return row < len(self._starts) and bool(self._starts[row])

    def forget(self, account: int) -> None:
        """Drop the tranches of an account's grants."""
        for row in self.rows.pop(account, ()):
            self._starts[row] = 0

    def forget_all(self) -> None:
        """Drop all tranches."""
        self.rows, self._count = {}, 0
        self._starts[:] = 0

    def _reallocate(self, row: int, more: int) -> None:
        """Compact the tranches into a new array, with capacity for the grant in `row` and `more` tranches."""
        if row >= len(self._starts):
            self._starts = np.concatenate([self._starts, np.zeros(row + _FIRST_CAPACITY, np.int64)])
        rows = np.flatnonzero(self._starts)
        firsts = self._starts[rows] - 1
        lasts = np.flatnonzero(self._tranches[: self._count, Fields.IS_LAST])
        counts = lasts[lasts.searchsorted(firsts)] + 1 - firsts
        moved = counts.cumsum() - counts
        self._count = int(counts.sum())
        tranches = np.zeros((2 * (self._count + more) + _FIRST_CAPACITY, Fields.WORDS), np.int64)
        tranches[: self._count] = self._tranches[np.arange(self._count) + np.repeat(firsts - moved, counts)]
        self._tranches, self._starts[rows] = tranches, moved + 1
