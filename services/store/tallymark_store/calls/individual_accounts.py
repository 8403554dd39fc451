"""Merges individually read accounts into the result of an all-accounts query that excluded them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import msgspec

from tallymark_framing.turns import Turns
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.arithmetic.aggregations import Aggregation
from tallymark_protocol.messages import Row, StoreTotals
from tallymark_protocol.totals.account_sums import add_rows


async def merge_account_rows(
    call: StoreTotals,
    aggregation: Aggregation,
    others: list[Row],
    accounts: Sequence[int],
    rows_of: Callable[[int], Awaitable[list[Row]]],
) -> list[Row]:
    """Add the rows of `accounts` to an all-accounts list, ranking or sum of a time-weighted metric.

    `others` are the query's rows without `accounts`, which must be ascending. `rows_of` reads one account.
    """
    if call.after is not None:
        end = others[-1].account_id if others else limits.ACCOUNT_ID_MAX
        accounts = [account for account in accounts if call.after < account <= end]
    rows: list[Row] = []
    count, turns = 0, Turns()
    for account in accounts:
        if own := await rows_of(account):
            rows += [_row_with_account(row, account) for row in own]
            count += 1
        if call.after is not None and (count == call.top or len(rows) >= limits.QUERY_ROWS_MAX):
            others = [row for row in others if row.account_id < account]
            break
        await turns.step()
    if call.after is not None:
        rows = sorted(others + rows, key=lambda row: row.account_id)
        last = list(dict.fromkeys(row.account_id for row in rows))[: call.top][-1:]
        return [row for row in rows if row.account_id <= last[0]]
    if call.top:
        return sorted(others + rows, key=lambda row: (-(row.stats.total(aggregation) or 0), row.account_id))[
            : call.top
        ]
    counted = 1 if len(call.buckets) == 1 and not call.group_by else -1
    sums: dict[tuple[int, tuple[tuple[int, str], ...]], Row] = {}
    for row in others + [
        msgspec.structs.replace(row, account_id=-1, total=int128.ZERO, accounts=counted) for row in rows
    ]:
        key = row.bucket, tuple((value.kind, value.value) for value in row.group)
        sums[key] = add_rows(sums[key], row) if key in sums else row
    return [sums[key] for key in sorted(sums)]


def _row_with_account(row: Row, account: int) -> Row:
    return msgspec.structs.replace(
        row, stats=msgspec.structs.replace(row.stats, alert_flags=0), account_id=account
    )
