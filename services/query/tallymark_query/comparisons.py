"""Executes a `QueryTop` that compares two ranges: ranks the stores' best accounts and joined accounts."""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Sequence
from itertools import chain

from msgspec.structs import astuple, replace

from tallymark_framing.turns import in_steps
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.messages import ComparedCounts, Row, StoreTotals, TotalsResult
from tallymark_protocol.totals.comparisons import best_rows, check_comparable, lists_of
from tallymark_query.joined_reads import JoinedReads
from tallymark_runtime.stores.requests import Asking


async def compare(
    asking: Asking,
    questions: Sequence[StoreTotals],
    record: MetricRecord,
    joined: JoinedReads | None,
) -> tuple[list[Row], ComparedCounts | None, list[TotalsResult]]:
    """Return the rows of the best accounts, their counts, and the stores' answers.

    `questions` ask each partition for a comparison. The counts are None if a store's release doesn't support
    comparisons.

    Raises:
        InvalidRequestError: too many accounts have usage.
        TallymarkError: as `Asking.ask`.
    """
    first, comparison, aggregation = questions[0], questions[0].compared, record.schema.aggregation
    assert comparison is not None, "the questions compare"
    ranges = lists_of(first)
    changed = [{} if joined is None else joined.changed(one) for one in ranges]  # by range and partition
    asked = [
        replace(one, without=sorted({*chain(*(own.get(one.partition, ()) for own in changed))}))
        for one in questions
    ]
    answers = await asyncio.gather(*(asking.ask(one.partition, one, TotalsResult) for one in asked))
    counts = [one.compared for one in answers if one.compared is not None]
    if len(counts) < len(answers):
        return [], None, answers
    rows, others = [row for one in answers for row in one.rows], []
    for bucket, question in enumerate(ranges):
        accounts = dict.fromkeys(chain(*changed[bucket].values()))
        if joined is None or not accounts:
            continue
        found, more = await joined.listed(question, [*accounts])
        rows = [row for row in rows if row.bucket != bucket or row.account_id not in accounts]
        rows += [replace(row, bucket=bucket) for row in found]
        others += more
    unranked = {account for one in asked for account in one.without}

    def ranked(some: Sequence[Row]) -> Generator[None, None, tuple[list[Row], ComparedCounts]]:
        now, before = ({row.account_id: row for row in some if row.bucket == bucket} for bucket in (0, 1))
        return best_rows(
            now, before, comparison, first.top, aggregation, lambda one: (now.get(one) or before[one]).account
        )

    counts.append((await in_steps(ranked([row for row in rows if row.account_id in unranked])))[1])
    total = ComparedCounts(*map(sum, zip(*map(astuple, counts), strict=True)))
    check_comparable(max(total.now, total.before))
    return (await in_steps(ranked(rows)))[0], total, [*others, *answers]
