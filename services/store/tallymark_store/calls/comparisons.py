"""Answers `StoreTotals.compared`: lists the partition's accounts in both ranges, and ranks them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from tallymark_framing.turns import Turns, in_steps
from tallymark_protocol.arithmetic.aggregations import Aggregation
from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.messages import ComparedCounts, Comparison, Message, Row, StoreTotals, TotalsResult
from tallymark_protocol.totals.comparisons import best_rows, check_comparable, in_both_ranges, lists_of
from tallymark_store.fold.reads.cell_stats import aggregation
from tallymark_store.partition.partition import Partition


async def compared_result(
    partition: Partition,
    call: StoreTotals,
    comparison: Comparison,
    read: Callable[[StoreTotals], Awaitable[Message]],
) -> TotalsResult:
    """Return the best accounts of a comparison, still without their names. `read` reads a list of accounts.

    Raises:
        InvalidRequestError: too many accounts have usage.
        UnavailableError: the metric or its loads changed meanwhile.
    """
    pages: list[TotalsResult] = []  # without their rows
    turns = Turns()

    async def listed(asked: StoreTotals) -> dict[int, Row]:
        found: dict[int, Row] = {}
        while True:
            page = await read(asked)
            assert isinstance(page, TotalsResult)
            pages.append(replace(page, rows=[]))
            for row in page.rows:
                found[row.account_id] = row
                if not len(found) % 1_024:
                    await turns.step()
            check_comparable(len(found))
            # A short page of amounts over time may lack later accounts that have a billing day.
            if not page.rows or (len(page.rows) < asked.top and not traits(page).is_over_time):
                return found
            asked = replace(asked, after=page.rows[-1].account_id)

    def traits(page: TotalsResult) -> Aggregation:
        return aggregation(partition.fold.schemas, partition.fold.schemas.slot_of_uid(page.metric_uid))

    now, before = [await listed(one) for one in lists_of(call)]
    if len({(page.metric_uid, page.counting) for page in pages}) > 1:
        raise UnavailableError(f"{call.metric_code!r} or its loads changed meanwhile: call again")
    if not now and not before:
        return replace(pages[0], compared=ComparedCounts())
    unranked = []
    for account in call.without:
        unranked += in_both_ranges(account, now, before)
        now.pop(account, None)
        before.pop(account, None)
        await turns.step()
    name_of = partition.judged.names.name_of
    rows, counts = await in_steps(best_rows(now, before, comparison, call.top, traits(pages[0]), name_of))
    loads = sorted({name for page in pages for name in page.loads})
    return replace(pages[0], rows=rows + unranked, is_listed=False, loads=loads, compared=counts)
