"""Ranks accounts by how their totals differ between two time ranges. Pure.

Each store ranks its own accounts, and the query node ranks the best of all stores.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping
from decimal import Decimal
from itertools import chain, islice
from typing import Final

from msgspec.structs import replace

from tallymark_protocol import limits
from tallymark_protocol.arithmetic.aggregations import Aggregation
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import ChangeOrder, ComparedCounts, Comparison, Row, StoreTotals
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.values.name_search import name_test

RowsByAccount = Mapping[int, Row]

_ACCOUNTS_PER_STEP: Final = 256


def score[Total: (int, Decimal)](order: ChangeOrder, now: Total, before: Total) -> Total:
    """Return the score by which an account ranks. The highest score comes first; names break ties."""
    if order == "total":
        return now
    return now - before if order == "rise" else before - now if order == "fall" else abs(now - before)


def check_comparable(account_count: int) -> None:
    """Raise InvalidRequestError if too many accounts have usage in a range."""
    if account_count > limits.COMPARED_ACCOUNTS_MAX:
        raise InvalidRequestError(
            f"over {limits.COMPARED_ACCOUNTS_MAX:,} accounts have usage, too many to compare here: use "
            "`tallymark bills export`"
        )


def lists_of(question: StoreTotals) -> list[StoreTotals]:
    """Return two queries that list accounts, one for each compared range. Raises InvalidRequestError."""
    earlier = question.compared and question.compared.period
    if not isinstance(earlier, Period):
        raise InvalidRequestError("a comparison needs the bounds of the earlier range")
    listing = replace(question, top=limits.QUERY_ROWS_MAX, after=-1, without=[], compared=None)
    return [listing, replace(listing, buckets=[(earlier.start_ns, earlier.end_ns)])]


def best_rows(
    now: RowsByAccount,
    before: RowsByAccount,
    comparison: Comparison,
    limit: int,
    aggregation: Aggregation,
    name_of: Callable[[int], str],
) -> Generator[None, None, tuple[list[Row], ComparedCounts]]:
    """Return the rows of the first `limit` accounts, as `in_both_ranges` does. Yields between steps.

    `name_of` returns "" for an account without a name.
    """

    def shown(account: int) -> str:
        return name_of(account) or str(account)

    def total(row: Row | None) -> int:
        return 0 if row is None else row.stats.total(aggregation) or 0

    accounts, is_wanted = chain(now, (one for one in before if one not in now)), name_test(comparison.search)
    best: list[tuple[int, str, int]] = []  # each account's negated score, its name and its number
    found = began = stopped = 0
    while batch := list(islice(accounts, _ACCOUNTS_PER_STEP)):
        for account in (one for one in batch if is_wanted(shown(one))) if comparison.search else batch:
            row, former = now.get(account), before.get(account)
            found, began, stopped = found + 1, began + (former is None), stopped + (row is None)
            rank = -score(comparison.order, total(row), total(former))
            if len(best) < limit or (best and rank <= best[limit - 1][0]):
                best.append((rank, shown(account), account))
                if len(best) in {limit, 2 * limit}:
                    best = sorted(best)[:limit]
        yield
    rows = []
    for *_, account in sorted(best)[:limit]:
        rows += in_both_ranges(account, now, before)
        yield
    return rows, ComparedCounts(found, began, stopped, len(now), len(before))


def in_both_ranges(account: int, now: RowsByAccount, before: RowsByAccount) -> list[Row]:
    """Return an account's rows, with bucket 1 for the earlier range. A range without usage has no row."""
    ranges = enumerate((now, before))
    return [replace(rows[account], bucket=bucket) for bucket, rows in ranges if account in rows]
