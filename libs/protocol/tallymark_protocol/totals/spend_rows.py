"""The keys by which spend is split, and the order of its rows. Pure."""

from __future__ import annotations

from typing import Final

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.messages import QuerySpend, SpendInfo

ACCOUNT: Final = "account"
METRIC: Final = "metric"
UNSPLIT: Final = "(all)"  # the value of usage whose groups aren't known
UNDECLARED: Final = "(other)"  # stands for all values that a dimension doesn't declare

RowKey = tuple[tuple[int, int], int, tuple[str, ...]]  # the period, the account and the group of a SpendInfo


def dimension_of(key: str) -> str | None:
    """Return the dimension that a key names. `properties.account` names a dimension `account`."""
    if key in {f"properties.{ACCOUNT}", f"properties.{METRIC}"}:
        return key.partition(".")[2]
    return None if key in {ACCOUNT, METRIC} else key


def needs_metrics(asked: QuerySpend) -> bool:
    """Return whether a query tells something about single metrics or their dimensions."""
    return bool(asked.filters or set(asked.group_by) - {ACCOUNT})


def row_order(row: tuple[RowKey, int]) -> tuple[tuple[int, int], int, RowKey]:
    """Return the sort key of a row with its amount: by period, then the largest first."""
    return row[0][0], -row[1], row[0]


def row_of(key: RowKey, used: int, account: str = "") -> SpendInfo:
    """Return a row as messages have it."""
    return SpendInfo(int128.to_bytes(used), *key, account)
