"""Answers queries of spend: sends each leader the joins of its accounts, and adds up the leaders' rows."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Generator, Iterable
from typing import Final

from msgspec.structs import astuple, replace

from tallymark_framing.turns import in_steps, listed, ordered
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import grants_metric, overage_metric
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, NotFoundError, UnavailableError
from tallymark_protocol.messages import QuerySpend, QuerySpendTop, SpendResult, StoreSpend, StoreSpendTop
from tallymark_protocol.periods.account_months import NO_BILLINGS
from tallymark_protocol.periods.names import OWN_KINDS
from tallymark_protocol.periods.zones import UTC
from tallymark_protocol.totals.spend_rankings import lacks_large_group, largest_groups, ranking_of
from tallymark_protocol.totals.spend_rows import ACCOUNT, RowKey, SpendSums
from tallymark_protocol.values.identifiers import partition_of
from tallymark_query.bills.dependencies import Surroundings
from tallymark_runtime.server.handlers import Origin, handles

_BILLED_MONTHS_MAX: Final = 12  # in a query of all accounts' bills, as in a list of bills
_PARTS_MAX: Final = 1 << 20
_ROWS_PER_STEP: Final = 200
_LIMIT_RANKED_MAX: Final = 10_000  # the highest `limit` for which leaders may omit rows


class SpendCalls:
    """Answers `QuerySpend`. The function `metric` returns a metric's record, including its units."""

    def __init__(
        self, around: Surroundings, partition_count: int, metric: Callable[[str], Awaitable[MetricRecord]]
    ) -> None:
        self._around, self._count, self._metric = around, partition_count, metric

    @handles
    async def _answer(self, call: QuerySpend | QuerySpendTop, origin: Origin) -> SpendResult:
        call = QuerySpend(*astuple(call))  # as a StoreSpend has it
        if call.account_id is not None and call.period.kind in OWN_KINDS:
            call = replace(call, is_billed=True)
        if (covered := origin.permissions.metrics) is not None:
            call = replace(call, covered=sorted(covered))
        question = StoreSpend(0, call, self._around.clock.now_ns())
        _check(call, question.now_ns)
        try:
            grants, overage = [
                await self._metric(code(call.feature)) for code in (grants_metric, overage_metric)
            ]
        except NotFoundError:
            # The store's error is more precise: it says what the feature lacks.
            await self._ask(replace(question, wants_payers=True))
            raise
        questions = await self._questions(question, overage.uid)
        answers, other_groups = await (
            self._all_rows(questions) if call.top is None else self._largest(questions, call.top)
        )
        if any(one.uid != grants.uid for one in answers):
            raise UnavailableError(f"the feature {call.feature!r} was created again meanwhile: call again")
        names = {one.account_id: one.account for one in questions[0].payers}
        sums = await in_steps(_add_up(answers, names))
        if call.compared is None:
            sums = SpendSums(sums.used)
        rows = await ordered([sums.order(key) for key in sums.first(sums.nonzero(), call.limit)])
        if len(rows) > limits.QUERY_ROWS_MAX:
            raise InvalidRequestError(
                f"the result would have more than {limits.QUERY_ROWS_MAX} rows", code=ErrorCode.TOO_LARGE
            )
        return SpendResult(
            await listed(sums.row(key, names.get(key[1], "")) for *_, key in rows),
            int128.to_bytes(sum(int128.from_bytes(one.used) for one in answers)),
            overage.schema.decimals or 0,
            compared=int128.to_bytes(sum(int128.from_bytes(one.compared) for one in answers)),
            other_groups=other_groups,
        )

    async def _all_rows(self, questions: list[StoreSpend]) -> tuple[list[SpendResult], int]:
        """Return the leaders' answers, and 0. For a `limit`, they may lack the rows beyond it."""
        asked = questions[0].asked
        limit = asked.limit or 0
        is_ranking = 0 < limit <= _LIMIT_RANKED_MAX and not (asked.unit or asked.compared)
        answers = await asyncio.gather(
            *(self._ask(replace(one, may_omit_rows=is_ranking)) for one in questions)
        )
        if not (omitted := b"".join(one.ranking for one in answers)):
            return answers, 0
        sent = await in_steps(_add_up(answers, {}))
        if not lacks_large_group(ranking_of(sent.used), omitted, limit):
            return answers, 0
        answers, _ = await self._largest(questions, limit)
        return [replace(one, rows=[row for row in one.rows if row.group]) for one in answers], 0

    async def _largest(self, questions: list[StoreSpend], top: int) -> tuple[list[SpendResult], int]:
        """Return the leaders' rows of the largest groups and of the others, and the number of the others."""
        asked = replace(questions[0].asked, top=top, limit=None)
        whole = replace(asked, unit=None, zone="", compared=None)
        questions = [StoreSpendTop(*astuple(one)) for one in questions]
        ranked = await asyncio.gather(*(self._ask(replace(one, asked=whole)) for one in questions))
        kept, others = largest_groups((one.ranking for one in ranked), top)
        del ranked
        answers = await asyncio.gather(
            *(self._ask(replace(one, asked=asked, kept=kept)) for one in questions)
        )
        return answers, others

    async def _ask(self, question: StoreSpend) -> SpendResult:
        return await self._around.asking.ask(question.partition, question, SpendResult)

    def _by_partition(self, accounts: Iterable[int]) -> dict[int, list[int]]:
        found: dict[int, list[int]] = {}
        for account in accounts:
            found.setdefault(partition_of(account, self._count), []).append(account)
        return found

    async def _questions(self, question: StoreSpend, uid: int) -> list[StoreSpend]:
        """Return a question for each partition with accounts of the query. `uid` is the overage metric's."""
        joins, call = self._around.joins.joins, question.asked
        account = call.account_id
        if account is None:
            wanted: dict[int, list[int]] = {partition: [] for partition in range(self._count)}
            # Joins only move spend between accounts, so they don't affect the sum of all accounts in a
            # calendar range.
            depends_on_payers = call.is_billed or ACCOUNT in call.group_by or call.parts > 1
            concerned = sorted(joins.accounts) if depends_on_payers else []
        else:
            concerned = [account, *joins.joined_into(account)]
            wanted = self._by_partition(concerned)
        asked = (
            replace(question, partition=partition, accounts=some, wants_payers=True)
            for partition, some in self._by_partition(filter(joins.joined_into, concerned)).items()
        )
        payers = [one for answer in await asyncio.gather(*map(self._ask, asked)) for one in answer.payers]
        joined = self._by_partition(filter(joins.payers, concerned))
        return [
            replace(
                question,
                partition=partition,
                accounts=accounts,
                joins={one: joins.paid_ranges(one, uid) for one in joined.get(partition, ())},
                payers=payers,
            )
            for partition, accounts in wanted.items()
        ]


def _add_up(answers: Iterable[SpendResult], names: dict[int, str]) -> Generator[None, None, SpendSums]:
    """Return the sums of the partitions' rows, and add the names of their accounts to `names`."""
    used, compared = defaultdict[RowKey, int](int), defaultdict[RowKey, int](int)
    for number, row in enumerate(row for answer in answers for row in answer.rows):
        key = row.period, row.account_id, row.group
        used[key] += int128.from_bytes(row.used)
        if row.compared:
            compared[key] += int128.from_bytes(row.compared)
        if row.account:
            names[row.account_id] = row.account
        if not number % _ROWS_PER_STEP:
            yield
    return SpendSums(used, compared)


def _check(call: QuerySpend, now_ns: int) -> None:
    """Refuse a query that makes no sense for any feature. Raises InvalidRequestError."""
    filtered = [one.key for one in call.filters]
    if call.unit not in {None, "day", "month"}:
        raise InvalidRequestError(f"spend is split by day or by month, not by {call.unit!r:.40}")
    if call.zone and (call.unit is None or (call.is_billed and call.unit == "month")):
        raise InvalidRequestError(
            "a time zone sets the bounds of days or of calendar months: ask for such rows"
        )
    if len(set(call.group_by)) < len(call.group_by) or len(set(filtered)) < len(filtered):
        raise InvalidRequestError("a dimension is given twice")
    if call.compared is not None and (call.unit or call.is_billed or call.compared.kind in OWN_KINDS):
        raise InvalidRequestError("only calendar ranges can be compared, and not by day or month")
    if ACCOUNT in filtered:
        raise InvalidRequestError("accounts can't be filtered: ask for one account, or split by account")
    if call.limit is not None and not 1 <= call.limit <= limits.QUERY_ROWS_MAX:
        raise InvalidRequestError(f"limit must be 1 to {limits.QUERY_ROWS_MAX}, not {call.limit}")
    if call.top is not None and not 1 <= call.top <= limits.SPEND_TOP_MAX:
        raise InvalidRequestError(f"top must be 1 to {limits.SPEND_TOP_MAX}, not {call.top}")
    if call.top is not None and (not call.group_by or call.limit is not None):
        raise InvalidRequestError("top chooses among groups: give it with group_by, and without a limit")
    if not 0 <= call.part < call.parts <= _PARTS_MAX:
        raise InvalidRequestError(f"there is no part {call.part} of {call.parts}")
    is_list = call.is_billed and call.account_id is None
    if is_list and len(NO_BILLINGS.named(call.period, now_ns, UTC)) > _BILLED_MONTHS_MAX:
        raise InvalidRequestError(
            f"all accounts' bills can be split for at most {_BILLED_MONTHS_MAX} months at a time"
        )
