"""The months of a feature for invoices, where accounts are joined."""

from __future__ import annotations

from collections.abc import AsyncIterator

import msgspec

from tallymark.answers.books import is_unknown_call
from tallymark.connections.calling import AsyncCalls
from tallymark_protocol import int128
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import JoinInfo, JoinList, JoinsResult, MonthRow


async def joined_months(
    client: AsyncCalls, rows: AsyncIterator[MonthRow], timeout: float | None
) -> AsyncIterator[MonthRow]:
    """Iterate over the months of all accounts; those of a joined account are the months of the account that stays.

    A month can't be split. So months with equal bounds are added, and any other month keeps its own row.
    """
    joins = {join.account_id: join for join in await _joins(client, timeout) if join.is_joined}
    staying = {join.into_id for join in joins.values()}
    added: dict[tuple[int, int, int], MonthRow] = {}
    async for row in rows:
        join = joins.get(row.account_id)
        if join is None and row.account_id not in staying:
            yield row
            continue
        own = (
            row if join is None else msgspec.structs.replace(row, account_id=join.into_id, account=join.into)
        )
        key = own.account_id, own.start_ns, own.end_ns
        known = added.get(key)
        if known is not None:
            own = msgspec.structs.replace(
                own, included=_sum(known.included, own.included), over=_sum(known.over, own.over)
            )
        added[key] = own
    for key in sorted(added):
        yield added[key]


async def _joins(client: AsyncCalls, timeout: float | None) -> list[JoinInfo]:
    try:
        found: JoinsResult = await client._call(JoinList(), JoinsResult, timeout)
    except InvalidRequestError as error:
        if is_unknown_call(error):
            return []  # no account is joined while such a server runs
        raise
    return found.joins


def _sum(one: bytes, other: bytes) -> bytes:
    return int128.to_bytes(int128.from_bytes(one) + int128.from_bytes(other))
