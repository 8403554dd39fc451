"""Computes the bill lines of an account that is affected by joins.

The account's store has already read the account's own events, and listed the lines that the bill may have.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_protocol.messages import (
    AdjustmentLine,
    BillInfo,
    BillsRead,
    Consistency,
    FeatureContribution,
    FeatureLine,
    PlanLine,
    QueryBills,
    Row,
    Stats,
    StoreBills,
    StoredBills,
    StoreTotals,
    TotalsResult,
    UsageContribution,
    UsageLine,
    View,
)
from tallymark_protocol.periods.account_months import MARGIN_NS
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.names import to_spec
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.rules.joins import Joins, is_joinable
from tallymark_protocol.totals.bill_lines import is_used
from tallymark_protocol.totals.part_sums import sum_of_parts
from tallymark_protocol.values.identifiers import partition_of
from tallymark_query import statements
from tallymark_query.joined_reads import JoinedReads, Reading
from tallymark_runtime.stores.requests import Asking


class Others(NamedTuple):
    """What the accounts that count for an account have in the time of one of its bills."""

    bills: list[BillInfo]  # with their features
    adjustments: list[AdjustmentLine]
    is_due: bool  # whether one of them has a review flag
    terms_ns: dict[int, int]  # by account, as in StoredBills


class JoinedLines:
    """Reads a bill's lines under one state of the joins. Methods raise as `JoinedReads` does.

    Args:
        asking: asks the stores.
        partition_count: of the cluster.
        joins: the state of the joins.
        records: the metrics of the lines, by uid.
        consistency: of all reads.
    """

    def __init__(
        self,
        asking: Asking,
        partition_count: int,
        joins: Joins,
        records: Mapping[int, MetricRecord],
        consistency: Consistency,
    ) -> None:
        self._asking = asking
        self._partition_count = partition_count
        self._joins = joins
        self._records = records
        self._consistency = consistency

    # ------------------------------------------------------------ usage

    async def usage(self, account: int, line: UsageLine, keys: Sequence[str], view: View) -> UsageLine:
        """Return a line that has the events of all accounts that count for `account`.

        The line has no groups if the groups can't be read.
        """
        record = self._records[line.uid]
        if (
            not is_joinable(record.schema.code)
            or self._joins.contributions(account, line.uid, [_bounds(line)]) is None
        ):
            return line
        question = msgspec.structs.replace(self._question(account, line), group_by=list(keys))
        groups = None
        # A single read returns both the groups and their total.
        if keys and not record.schema.aggregation.counts_distinct:
            try:
                found = await self._read(account, msgspec.structs.replace(question, by_part=True), record)
            except InvalidRequestError:
                keys = []
            else:
                groups = _groups_of(found.rows)
        if groups is None:
            found = await self._read(
                account, msgspec.structs.replace(question, by_part=True, group_by=[]), record
            )
            if keys:
                groups = await self._groups_of_sets(account, question, record)
        assert found.total is not None, "each part was asked for"
        is_kept = groups is not None and (view is View.SHOWN or len(groups) <= limits.BILL_GROUPS_MAX)
        return msgspec.structs.replace(
            line,
            stats=found.total,
            is_sealed=_is_sealed(line, found, record),
            groups=groups if is_kept else None,
            contributions=_contributions_of(account, found),
            is_corrected=False,
        )

    async def _groups_of_sets(
        self, account: int, question: StoreTotals, record: MetricRecord
    ) -> list[Row] | None:
        try:
            return (await self._read(account, question, record)).rows
        except InvalidRequestError:
            return None

    async def unsealed(self, account: int, line: UsageLine) -> Stats:
        """Return a line's statistics with the corrections of sealed periods."""
        record = self._records[line.uid]
        question = msgspec.structs.replace(self._question(account, line), unsealed=True)
        if self._joins.contributions(account, line.uid, question.buckets) is None:
            return (await self._asking.ask(question.partition, question, TotalsResult)).rows[0].stats
        return (await self._read(account, question, record)).rows[0].stats

    def _question(self, account: int, line: UsageLine) -> StoreTotals:
        partition = partition_of(account, self._partition_count)
        code = self._records[line.uid].schema.code
        return StoreTotals(partition, code, account, [_bounds(line)], consistency=self._consistency)

    async def _read(self, account: int, question: StoreTotals, record: MetricRecord) -> Reading:
        found = await JoinedReads(self._asking, self._partition_count, self._joins, record).account(
            question, account
        )
        assert found is not None, "a join concerns the line"
        if any(answer.metric_uid not in {0, record.uid} for answer in found.answers):
            raise UnavailableError(
                f"the metric {record.schema.code!r} was created again meanwhile: call again"
            )
        return found

    # ------------------------------------------------------------ features

    async def others(self, bill: BillInfo, features: list[str], *, has_plans: bool) -> Others:
        """Read some features, plans and adjustments of all accounts that ever counted for a bill's."""
        by_partition: dict[int, list[int]] = {}
        for other in self._joins.joined_into(bill.account_id):
            by_partition.setdefault(partition_of(other, self._partition_count), []).append(other)
        ends = [bill.start_ns, bill.end_ns, *(time_ns for line in bill.features for time_ns in _bounds(line))]
        period = Period(max(min(ends) - MARGIN_NS, 0), min(max(ends) + MARGIN_NS, TIME_END_NS))
        asked = QueryBills(to_spec(period), metrics=[], features=features)

        async def read(partition: int, accounts: list[int]) -> list[StoredBills]:
            pages: list[StoredBills] = []
            while accounts:
                call = StoreBills(
                    partition,
                    BillsRead(asked, View.JOINED, accounts, has_plans=has_plans, needed_after_ns=min(ends)),
                    self._consistency,
                )
                pages.append(page := await self._asking.ask(partition, call, StoredBills))
                accounts = [one for one in accounts if page.after is not None and one > page.after]
            return pages

        pages = [
            page
            for own in await asyncio.gather(*map(read, by_partition, by_partition.values(), strict=True))
            for page in own
        ]
        return Others(
            [one for page in pages for one in page.bills],
            [one for page in pages for one in page.adjustments],
            any(page.due for page in pages),
            {one.account_id: page.terms_ns for page in pages for one in page.bills},
        )

    def plans(
        self,
        bill: BillInfo,
        own: Sequence[PlanLine],
        others: Sequence[tuple[BillInfo, PlanLine]],
        terms_ns: Mapping[int, int],
    ) -> list[PlanLine]:
        """Return the plan lines that a bill's account pays for.

        They count where their bill's last instant does.

        Args:
            bill: whose lines.
            own: its account's own lines.
            others: the lines of joined accounts, each after its bill.
            terms_ns: by account, as in StoredBills.
        """
        payer, joins, found = bill.account_id, self._joins, []
        for source, line in (*((bill, line) for line in own), *others):
            account, last_ns = source.account_id, source.end_ns - 1
            may_move = last_ns >= terms_ns[account]
            if (joins.plans_payer(account, last_ns) if may_move else account) != payer:
                continue
            features = line.features and [
                one for one in line.features if joins.payer(account, one.uid, one.end_ns - 1) == payer
            ]
            if account == payer:
                found.append(msgspec.structs.replace(line, features=features))
            elif bill.start_ns <= last_ns < bill.end_ns and (features or not line.is_default):
                found.append(msgspec.structs.replace(line, features=features, account_id=account))
        return found

    def feature(
        self, bill: BillInfo, line: FeatureLine, others: Sequence[tuple[BillInfo, FeatureLine]]
    ) -> FeatureLine:
        """Return a feature's line as the sum of the months for which the bill's account pays.

        A month belongs as a whole to the account that pays for it at the month's last instant.
        """
        own = (
            [(bill, line)]
            if self._joins.payer(bill.account_id, line.uid, line.end_ns - 1) == bill.account_id
            else []
        )
        months = own + [
            (other, month)
            for other, month in others
            if month.uid == line.uid
            and line.start_ns < month.end_ns <= line.end_ns
            and is_used(month)
            and self._joins.payer(other.account_id, month.uid, month.end_ns - 1) == bill.account_id
        ]
        if len(months) == len(own) == 1:
            return line
        included, over = (
            int128.to_bytes(sum(int128.from_bytes(getattr(month, name)) for _, month in months))
            for name in ("included", "over")
        )
        contributions = [
            FeatureContribution(
                one.account_id, one.account, month.start_ns, month.end_ns, month.included, month.over
            )
            for one, month in months
            if is_used(month)
        ]
        sums = {
            name: int128.clamp_to_int64(sum(getattr(month, name) or 0 for _, month in months))
            for name in ("hard", "debt_incurred", "debt_paid")
            if getattr(line, name) is not None
        }
        return msgspec.structs.replace(
            line, included=included, over=over, contributions=contributions, **sums
        )


def _bounds(line: UsageLine | FeatureLine) -> tuple[int, int]:
    return line.start_ns, line.end_ns


def _is_sealed(line: UsageLine, found: Reading, record: MetricRecord) -> bool:
    """Return whether the events of all accounts of a line are sealed."""
    return line.is_sealed and all(
        answer.log_ns > statements.sealed_after(record, contribution.pieces[-1][1], answer.sealed_ns)
        for contribution, answer in zip(found.contributions, found.answers, strict=True)
    )


def _groups_of(rows: Sequence[Row]) -> list[Row]:
    """Return the rows of all accounts and parts as one row for each group."""
    found: dict[tuple[tuple[int, str], ...], list[Row]] = {}
    for row in rows:
        found.setdefault(tuple((value.kind, value.value) for value in row.group), []).append(row)
    groups = [Row(sum_of_parts(own, None) or Stats(), 0, own[0].group) for _, own in sorted(found.items())]
    return [row for row in groups if row.stats.has_usage or any(row.stats.sum)]


def _contributions_of(account: int, found: Reading) -> list[UsageContribution]:
    contributions = []
    for contribution, answer in zip(found.contributions, found.answers, strict=True):
        rows = [
            row
            for row in found.rows
            if row.account_id == (-1 if contribution.account_id == account else contribution.account_id)
        ]
        if rows:
            contributions.append(
                UsageContribution(
                    contribution.account_id,
                    answer.account,
                    sum_of_parts(rows, answer.ordered) or Stats(),
                    contribution.pieces,
                )
            )
    return contributions
