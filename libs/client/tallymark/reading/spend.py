"""Reads spend from a query node."""

from __future__ import annotations

from collections.abc import AsyncIterator

from msgspec.structs import astuple, replace

from tallymark.answers.results import wide
from tallymark.answers.spend import Spend, spend_rows_of
from tallymark.connections.calls import AsyncCalls
from tallymark_framing.turns import listed
from tallymark_protocol.amounts import with_decimals
from tallymark_protocol.errors import ErrorCode, InvalidRequestError
from tallymark_protocol.messages import QuerySpend, QuerySpendTop, SpendResult

_DIVISOR = 7  # into so many parts a result is divided that has too many rows
_PARTS_MAX = _DIVISOR**4


async def read_spend(client: AsyncCalls, asked: QuerySpend, timeout: float | None) -> Spend:
    """Return the answer to a query."""
    call = asked if asked.top is None else QuerySpendTop(*astuple(asked))
    found = await client._call_new(call, SpendResult, timeout, "query")
    rows = await listed(with_decimals(row, found.decimals) for row in spend_rows_of(found, asked.group_by))
    compared = None if asked.compared is None else wide(found.compared)
    spend = Spend(
        feature=asked.feature,
        decimals=found.decimals,
        used=wide(found.used),
        rows=[],
        compared=compared,
        other_groups=found.other_groups,
    )
    with_decimals(spend, found.decimals).rows.extend(rows)
    return spend


async def spend_parts(client: AsyncCalls, asked: QuerySpend, timeout: float | None) -> AsyncIterator[Spend]:
    """Yield a split by account in as many parts as its rows need. Each account's rows are in one part."""
    try:
        whole = await read_spend(client, asked, timeout)
    except InvalidRequestError as error:
        if error.code != ErrorCode.TOO_LARGE or asked.account_id is not None or asked.parts >= _PARTS_MAX:
            raise
    else:
        yield whole
        return
    for part in range(asked.part, _DIVISOR * asked.parts, asked.parts):
        async for found in spend_parts(
            client, replace(asked, part=part, parts=_DIVISOR * asked.parts), timeout
        ):
            yield found
