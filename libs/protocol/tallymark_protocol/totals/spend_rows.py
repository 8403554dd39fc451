"""The keys by which spend is split, and the order of its rows. Pure."""

from __future__ import annotations

import heapq
from collections.abc import Mapping
from typing import Final, NamedTuple

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.messages import QuerySpend, SpendInfo

ACCOUNT: Final = "account"
METRIC: Final = "metric"
UNSPLIT: Final = "(all)"  # the value of usage whose groups aren't known
UNDECLARED: Final = "(other)"  # stands for all values that a dimension doesn't declare
OTHERS: Final = "(others)"  # is shown for the groups beyond a query's `top`

RowKey = tuple[tuple[int, int], int, tuple[str, ...]]  # the period, the account and the group of a SpendInfo


def dimension_of(key: str) -> str | None:
    """Return the dimension that a key names. `properties.account` names a dimension `account`."""
    if key in {f"properties.{ACCOUNT}", f"properties.{METRIC}"}:
        return key.partition(".")[2]
    return None if key in {ACCOUNT, METRIC} else key


def needs_metrics(asked: QuerySpend) -> bool:
    """Return whether a query filters or groups by metric or dimension."""
    return bool(asked.filters or set(asked.group_by) - {ACCOUNT})


class SpendSums(NamedTuple):
    """The amounts of rows in a query's period, and in its second period if it has one."""

    used: Mapping[RowKey, int]
    compared: Mapping[RowKey, int] | None = None

    def nonzero(self) -> set[RowKey]:
        """Return the rows that have usage in either period."""
        return {key for amounts in self for key, amount in (amounts or {}).items() if amount}

    def order(self, key: RowKey) -> tuple[tuple[int, int], bool, int, RowKey]:
        """Return the sort key of a row: by period, then the largest first, and the others last."""
        return key[0], not key[2], -self.used.get(key, 0), key

    def first(self, keys: set[RowKey], limit: int | None) -> set[RowKey]:
        """Return the first `limit` keys. A comparison adds the `limit` keys with the largest changes."""
        if limit is None or len(keys) <= limit:
            return keys
        found, (used, compared) = set(heapq.nsmallest(limit, keys, self.order)), self
        if compared is not None:
            changes = ((-abs(used.get(key, 0) - compared.get(key, 0)), key) for key in keys)
            found.update(key for _, key in heapq.nsmallest(limit, changes))
        return found

    def row(self, key: RowKey, account: str = "") -> SpendInfo:
        """Return the row of a key as a SpendInfo."""
        compared = b"" if self.compared is None else int128.to_bytes(self.compared.get(key, 0))
        return SpendInfo(int128.to_bytes(self.used.get(key, 0)), *key, account, compared)
