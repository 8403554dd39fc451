"""Executes queries that involve joined accounts.

Stores don't know about joins. The query node therefore queries each account whose events count for another
account, for the time range in which they do, and adds up the rows (`joined_rows`). A query over all accounts
excludes the affected accounts from the stores' responses, and reads each of them this way. Every event is
then in exactly one store response, however many events arrive in the meantime.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from tallymark_framing.turns import Turns, in_steps
from tallymark_protocol import limits
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import ErrorCode, InvalidRequestError
from tallymark_protocol.messages import (
    Consistency,
    EventsResult,
    QueryResult,
    Row,
    Stats,
    StoreEvents,
    StoreTotals,
    TotalsResult,
)
from tallymark_protocol.rules.joins import Contribution, Joins
from tallymark_protocol.values.identifiers import partition_of
from tallymark_query import plan
from tallymark_query.joined_rows import Grouping, GroupKey, Members, Piece, added, as_sum, no_events
from tallymark_runtime.stores.requests import Asking

OPERATIONS_MAX: Final = 1_000_000  # of sets, that are netted again for one account and question
_AT_ONCE: Final = 32  # questions to stores


class Reading(NamedTuple):
    """The totals of an account that joins concern."""

    rows: list[Row]
    answers: list[TotalsResult]  # of the stores
    contributions: list[Contribution]
    total: Stats | None  # of all rows, where the question asks for each part

    def result(self, own: QueryResult) -> QueryResult:
        """Return the caller's answer, given the one about the account's own events."""
        answers = self.answers
        counted = [answer for answer in answers if any(row.stats.has_usage for row in answer.rows)]
        return msgspec.structs.replace(
            own,
            rows=self.rows,
            as_of=own.as_of | {answer.partition: answer.as_of for answer in answers},
            lag=own.lag | plan.nonzero({answer.partition: answer.lag for answer in answers}),
            silence_ms=own.silence_ms
            | plan.nonzero({answer.partition: answer.silence_ms for answer in answers}),
            # A partition says its order only once it has an event of the metric, and a statement must not
            # depend on later events.
            ordered={answer.partition: answer.ordered for answer in counted if answer.ordered is not None},
            loads=sorted({name for answer in answers for name in answer.loads}),
            log_ns=min([own.log_ns, *(answer.log_ns for answer in answers)]),
            sealed_ns=max([own.sealed_ns, *(answer.sealed_ns for answer in answers)]),
            contributions=None
            if self.total is None
            else {contribution.account_id: contribution.pieces for contribution in self.contributions},
            total=self.total,
        )


class JoinedReads:
    """Reads a metric under one state of the joins, for one query. All methods raise as `Asking.ask` does."""

    def __init__(self, asking: Asking, partition_count: int, joins: Joins, record: MetricRecord) -> None:
        self._asking = asking
        self._partition_count = partition_count
        self._joins = joins
        self._record = record
        self._aggregation = record.schema.aggregation
        self._slots = asyncio.Semaphore(_AT_ONCE)

    # ------------------------------------------------------------ one account

    async def account(
        self, question: StoreTotals, owner: int, own: TotalsResult | None = None
    ) -> Reading | None:
        """Return an account's totals; None where no join concerns the question.

        `own` is the store's answer to the question.

        Raises:
            InvalidRequestError: sets can't be united, or the answer has too many rows.
        """
        contributions = self._joins.contributions(owner, self._record.uid, question.buckets)
        if contributions is None:
            return None

        async def answer_for(contribution: Contribution) -> TotalsResult:
            if (
                own is not None
                and contribution.account_id == owner
                and contribution.pieces == question.buckets
            ):
                return own
            return await self._ask(self._question_for(question, contribution))

        answers = await asyncio.gather(*map(answer_for, contributions))
        if any(answer.metric_uid not in {0, self._record.uid} for answer in answers):
            # The caller asks again, about the code's present metric.
            return Reading([], answers, contributions, None)
        pieces = [
            Piece(contribution.account_id, question.buckets[row.bucket], row.bucket, row, answer)
            if self._aggregation.is_over_time
            else Piece(
                contribution.account_id,
                contribution.pieces[row.bucket],
                contribution.buckets[row.bucket],
                row,
                answer,
            )
            for contribution, answer in zip(contributions, answers, strict=True)
            for row in answer.rows
            if row.stats.has_usage
        ]
        if question.by_part:
            return await self._by_part(question, owner, pieces, Reading([], answers, contributions, None))
        rows = await self._rows(question, owner, pieces)
        if not rows and len(question.buckets) == 1 and not question.group_by:
            rows = [Row(no_events(self._aggregation))]
        return Reading(rows, answers, contributions, None)

    def _question_for(self, question: StoreTotals, contribution: Contribution) -> StoreTotals:
        # An amount counts for the account that has it at the time, whenever its changes are timed.
        spans = (
            [bound for piece in contribution.pieces for bound in piece]
            if self._aggregation.is_over_time
            else None
        )
        return msgspec.structs.replace(
            question,
            partition=partition_of(contribution.account_id, self._partition_count),
            account_id=contribution.account_id,
            buckets=contribution.pieces if spans is None else question.buckets,
            spans=spans,
            top=0,
            after=None,
            named=None,
            with_name=True,
            is_among_others=question.account_id is None
            or (bool(question.filters) and question.account_id != contribution.account_id),
        )

    async def _ask(self, question: StoreTotals) -> TotalsResult:
        async with self._slots:
            return await self._asking.ask(question.partition, question, TotalsResult)

    async def _rows(self, question: StoreTotals, owner: int, pieces: Sequence[Piece]) -> list[Row]:
        """Return the sum of pieces by bucket and group, in the order of a store's rows."""
        cells: dict[tuple[int, GroupKey], list[Piece]] = {}
        for piece in pieces:
            cells.setdefault((piece.bucket, piece.group), []).append(piece)
        if len(cells) > limits.QUERY_ROWS_MAX:
            raise InvalidRequestError(
                f"the result would have more than {limits.QUERY_ROWS_MAX} rows", code=ErrorCode.TOO_LARGE
            )
        sets = {}
        if self._aggregation.counts_distinct:
            sets = await self._united(question, {key: own for key, own in cells.items() if len(own) > 1})
        rows: list[Row] = []
        turns = Turns()
        for key in sorted(cells):
            own = cells[key]
            if key in sets:
                flags = next((piece.row.stats.alert_flags for piece in own if piece.account_id == owner), 0)
                stats = msgspec.structs.replace(sets[key].stats(), alert_flags=flags)
            else:
                stats = added(own, owner)
            rows.append(Row(stats, key[0], own[0].row.group))
            await turns.step()
        return rows

    async def _by_part(
        self, question: StoreTotals, owner: int, pieces: Sequence[Piece], found: Reading
    ) -> Reading:
        """Return a reading with rows of their own for each account and part, and with their total."""
        parts: dict[tuple[int, int], list[Piece]] = {}
        for piece in pieces:
            parts.setdefault((piece.account_id, piece.row.metric_uid), []).append(piece)
        rows = []
        for (account, _), own in parts.items():
            whose = (-1, "") if account == owner else (account, own[0].answer.account)
            as_they_are = [piece._replace(row=Row(piece.row.stats, group=piece.row.group)) for piece in own]
            rows += [
                msgspec.structs.replace(
                    own[0].row,
                    stats=row.stats,
                    bucket=row.bucket,
                    group=row.group,
                    account_id=whose[0],
                    account=whose[1],
                )
                for row in await self._rows(question, owner, as_they_are)
            ]
        if not self._aggregation.counts_distinct:
            total = added(pieces, owner)
        elif question.group_by or len(question.buckets) > 1:
            raise InvalidRequestError("the sets of several groups or buckets overlap, and have no total")
        else:
            united = await self._rows(question, owner, pieces)
            total = united[0].stats if united else no_events(self._aggregation)
        return found._replace(rows=rows, total=total)

    async def _united(
        self, question: StoreTotals, cells: dict[tuple[int, GroupKey], list[Piece]]
    ) -> dict[tuple[int, GroupKey], Members]:
        """Return the sets of rows with several pieces, netted from the raw events that the pieces count."""
        code = self._record.schema.code
        spans: dict[tuple[int, tuple[int, int]], list[Piece]] = {}
        for own in cells.values():
            for piece in own:
                spans.setdefault((piece.account_id, piece.span), []).append(piece)
        if sum(piece.row.stats.count for own in spans.values() for piece in own) > OPERATIONS_MAX:
            raise InvalidRequestError(
                f"joined accounts have more than {OPERATIONS_MAX:,} events of {code!r} in the period, too "
                "many to count their "
                "distinct values together: ask for a shorter period, or for each account alone",
                code=ErrorCode.TOO_LARGE,
            )
        sets = {key: Members() for key in cells}
        grouping = Grouping(question, self._record.schema)
        # A second copy may be behind the one that has answered.
        consistency = Consistency.LEADER
        for (account, span), own in spans.items():
            answer, bucket = own[0].answer, own[0].bucket
            left = {piece.group: piece.row.stats.count for piece in own}
            offset: int | None = 0
            while offset is not None:
                asked = StoreEvents(
                    answer.partition,
                    account,
                    code,
                    *span,
                    offset,
                    limits.PAGE_EVENTS_MAX,
                    consistency,
                    end_offset=answer.as_of,
                    as_members=True,
                    unsealed=question.unsealed,
                )
                async with self._slots:
                    page = await self._asking.ask(answer.partition, asked, EventsResult)
                for event in page.events:
                    group = grouping.group_of(event)
                    if group is not None and group in left:
                        left[group] -= 1
                        sets[bucket, group].take(event, answer.ordered)
                offset = page.next_offset
            if any(left.values()):
                raise InvalidRequestError(
                    f"the distinct values of {code!r} can't be counted for joined accounts together: raw "
                    "events of the period are "
                    "gone or erased, or came before their dimension values were declared. Ask for each "
                    "account alone"
                )
        return sets

    # ------------------------------------------------------------ all accounts

    def changed(self, question: StoreTotals) -> dict[int, list[int]]:
        """Return by partition, in order, the accounts whose totals in `question` are changed by joins."""
        found: dict[int, list[int]] = {}
        for account in self._joins.changed(self._record.uid, question.buckets):
            found.setdefault(partition_of(account, self._partition_count), []).append(account)
        return found

    async def listed(
        self, question: StoreTotals, accounts: Sequence[int]
    ) -> tuple[list[Row], list[TotalsResult]]:
        """Return the rows with usage of some accounts, each with its account, and the stores' answers.

        The answers' own rows are removed.
        """

        async def one(account: int) -> tuple[list[Row], list[TotalsResult]]:
            found = await self.account(question, account)
            assert found is not None, "joins change the account's totals"
            rows, name = [row for row in found.rows if row.stats.has_usage], ""
            if rows and found.contributions[0].account_id == account:
                name = found.answers[0].account
            elif rows:  # none of the account's own events count
                name = (
                    await self._ask(self._question_for(question, Contribution(account, [(0, 0)], [0])))
                ).account
            return (
                [msgspec.structs.replace(row, account_id=account, account=name) for row in rows],
                [msgspec.structs.replace(answer, rows=[]) for answer in found.answers],
            )

        rows: list[Row] = []
        answers: list[TotalsResult] = []
        # The union of an account's sets takes much memory, so such accounts are read one at a time.
        step = 1 if self._aggregation.counts_distinct else _AT_ONCE
        for first in range(0, len(accounts), step):
            for own_rows, own_answers in await asyncio.gather(*map(one, accounts[first : first + step])):
                rows += own_rows
                answers += own_answers
        return rows, answers

    async def ranking(self, questions: Sequence[StoreTotals]) -> list[TotalsResult]:
        """Return answers that have the best accounts of each partition, as `plan.merge_top` takes them."""
        changed = self.changed(questions[0])
        rows, answers = await self.listed(questions[0], [one for own in changed.values() for one in own])

        async def best(question: StoreTotals) -> TotalsResult:
            own = frozenset(changed.get(question.partition, ()))
            found = await self._ask(msgspec.structs.replace(question, top=question.top + len(own)))
            kept = [row for row in found.rows if row.account_id not in own]
            return msgspec.structs.replace(found, rows=kept + [row for row in rows if row.account_id in own])

        return [*answers, *await asyncio.gather(*map(best, questions))]

    async def sums(
        self, questions: list[StoreTotals], summed: plan.SummedRows
    ) -> tuple[list[StoreTotals], list[TotalsResult]]:
        """Add the totals of the accounts that joins change to `summed`.

        Return the questions that ask for all other accounts, and the stores' answers so far.
        """
        first = questions[0]
        counts_accounts = len(first.buckets) == 1 and not first.group_by
        if self._aggregation.subtracts and not counts_accounts:
            return questions, []  # a join only moves usage between accounts, so this sum stays the same
        changed = self.changed(first)
        rows, answers = await self.listed(first, [one for own in changed.values() for one in own])
        parts = [as_sum(row, self._aggregation, counts_accounts=counts_accounts) for row in rows]
        await in_steps(summed.add(TotalsResult(parts, 0)))
        return [
            msgspec.structs.replace(one, without=changed.get(one.partition, [])) for one in questions
        ], answers

    async def page(self, question: StoreTotals) -> list[TotalsResult]:
        """Return a page of a partition's accounts, followed by the other answers that were read for it.

        The page is empty only after the last account.
        """
        assert question.after is not None, "accounts are listed"
        changed = self.changed(question).get(question.partition, [])
        hidden, after = frozenset(changed), question.after
        others: list[TotalsResult] = []
        while True:
            found = await self._ask(msgspec.structs.replace(question, after=after))
            last = found.rows[-1].account_id if found.rows else limits.ACCOUNT_ID_MAX
            rows, answers = await self.listed(question, [one for one in changed if after < one <= last])
            rows += [row for row in found.rows if row.account_id not in hidden]
            others += answers
            if rows or not found.rows:
                break
            after = last
        rows.sort(key=lambda row: row.account_id)
        end = list(dict.fromkeys(row.account_id for row in rows))[: question.top][-1:]
        kept = [row for row in rows if row.account_id <= end[0]]
        return [
            msgspec.structs.replace(found, rows=kept, is_listed=found.is_listed or not found.rows),
            *others,
        ]
