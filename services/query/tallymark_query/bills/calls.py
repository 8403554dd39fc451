"""Handles a query node's calls about bills."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec

from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, NotAllowedError, UnavailableError
from tallymark_protocol.messages import (
    AdjustmentsRestate,
    BillInfo,
    BillsCall,
    BillsChanged,
    BillsPage,
    BillsRead,
    BillsReview,
    ClosingStep,
    FinalLines,
    FinalLinesGet,
    Message,
    QueryBills,
    QueryStatement,
    StoreBills,
    View,
)
from tallymark_protocol.periods.bill_periods import named_month
from tallymark_protocol.periods.boundaries import Period, PeriodSpec, resolve
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.periods.names import OWN_KINDS, to_spec
from tallymark_protocol.permissions import EVERYTHING, ONLY_NODES, Permissions
from tallymark_protocol.rules.joins import Joins
from tallymark_protocol.totals.bill_lines import is_empty
from tallymark_protocol.values.identifiers import check_account_id
from tallymark_query.bills.cursors import next_cursor, position_of
from tallymark_query.bills.dependencies import Surroundings
from tallymark_query.bills.final_lines import final_lines
from tallymark_query.bills.month_close import Closing
from tallymark_query.bills.reader import BillReader, Page
from tallymark_query.bills.reviews import Reviews
from tallymark_query.statements import ClosedLine
from tallymark_runtime.server.handlers import Origin, handles


class BillCalls:
    """Answers each `BillsCall`. The function `metric` returns a metric's record, including its units."""

    def __init__(
        self, around: Surroundings, partition_count: int, metric: Callable[[str], Awaitable[MetricRecord]]
    ) -> None:
        self._around = around
        self._count = partition_count
        self._metric = metric
        self._reader = BillReader(around.asking, partition_count, metric)
        self._reviews = Reviews(around, self._reader)
        self._closing = Closing(around, self._reader)

    async def close(self) -> None:
        """Stop what goes on without a caller."""
        await self._reviews.close()
        await self._around.close()

    @handles
    async def _answer_bills(self, call: QueryBills, origin: Origin) -> BillsPage:
        _check(call, origin, only_nodes=False)
        return await self.bills(call, origin.permissions)

    @handles
    async def _answer_review(self, call: BillsReview, origin: Origin) -> BillsPage:
        _check(call, origin, only_nodes=bool(call.operation))
        await self._review(call)
        return BillsPage([], [])

    @handles
    async def _close_month(self, call: ClosingStep, origin: Origin) -> Message:
        _check(call, origin, only_nodes=True)
        return await self._closing.step(call)

    @handles
    async def _answer_lines(self, call: FinalLinesGet, origin: Origin) -> FinalLines:
        _check(call, origin, only_nodes=True)
        uid = (await self._metric(call.metric_code)).uid
        return await final_lines(call, uid, self._around, self._reader, self._reviews)

    @handles
    async def _restate(self, call: AdjustmentsRestate, origin: Origin) -> BillsChanged:
        _check(call, origin, only_nodes=True)
        partition = self._reader.partition_of(call.account_id)
        return await self._around.asking.ask(partition, StoreBills(partition, call), BillsChanged)

    async def _review(self, call: BillsReview) -> None:
        if call.account_id is not None:
            damage = await self._reviews.of_accounts([call.account_id], call.operation)
        elif not -1 <= call.partition < self._count:
            raise InvalidRequestError(f"there is no partition {call.partition}")
        else:
            damage = ""
            for partition in range(self._count) if call.partition < 0 else [call.partition]:
                damage = await self._reviews.of_partition(partition, call.operation) or damage
        # An operation skips the accounts that need a damaged file. Other callers get an error, because they
        # rely on all adjustments being made.
        if damage and not call.operation:
            raise UnavailableError(damage, code=ErrorCode.PARTITION_DAMAGED, retriable=False)

    async def bills(self, call: QueryBills, permissions: Permissions) -> BillsPage:
        """Return the bills of one account, or a page of all accounts' bills."""
        if len(set(call.group_by)) < len(call.group_by):
            raise InvalidRequestError("a dimension is given twice")
        joins = self._around.joins.joins
        account = call.account_id
        partition, after = (
            position_of(call.cursor, self._count, joins)
            if account is None
            else (self._reader.partition_of(account), -1)
        )
        if permissions.metrics is not None:
            covered = (
                permissions.metrics
                if call.covered is None
                else permissions.metrics.intersection(call.covered)
            )
            call = msgspec.structs.replace(call, covered=sorted(covered))
        read = BillsRead(call, View.SHOWN, None if account is None else [account], after)
        page = await (
            self._reader.read(partition, read, joins)
            if call.by_line
            else self._reviewed(partition, read, joins)
        )
        for key in set(call.group_by).difference(*(source.keys for source in page.stored.sources)):
            raise InvalidRequestError(f"no metric of these bills has the dimension {key!r:.80}")
        if account is not None and page.unanswered:
            raise InvalidRequestError(page.unanswered[0].reason)
        bills = page.bills if account is not None else [bill for bill in page.bills if not is_empty(bill)]
        return BillsPage(
            page.stored.sources,
            [_for_customer(bill) for bill in bills] if permissions.is_customer else bills,
            page.unanswered,
            next_cursor(partition, page.stored.after, self._count, joins) if account is None else "",
            page.stored.counting,
        )

    async def statement_line(
        self, call: QueryStatement, record: MetricRecord
    ) -> tuple[PeriodSpec, ClosedLine | None]:
        """Return the range of a statement, and the line of a closed bill that has exactly this range."""
        schema, now_ns = record.schema, self._around.clock.now_ns()
        spec = to_spec(call.period)
        is_month = named_month(spec, now_ns, record.zone) is not None
        keys = [] if schema.aggregation.counts_distinct else [dimension.key for dimension in schema.filters]
        try:
            asked = QueryBills(spec, call.account_id, [schema.code], [], keys, by_line=True)
            page = await self.bills(asked, EVERYTHING)
        except InvalidRequestError:
            if is_month:
                raise
            return spec, None
        lines = [(bill, line) for bill in page.bills for line in bill.usage]
        if is_month and len(lines) != 1:
            periods = " and ".join(f"{rfc3339(line.start_ns)} to {rfc3339(line.end_ns)}" for _, line in lines)
            raise InvalidRequestError(
                f"the month has {len(lines)} lines of the metric, {periods}: ask for each by its range"
                if lines
                else "no month of the account ends in this period"
            )
        if len(lines) != 1:
            return spec, None
        bill, line = lines[0]
        period = Period(line.start_ns, line.end_ns)
        is_named = is_month or spec.kind in OWN_KINDS
        if not is_named and period != resolve(
            spec, now_ns, schema.period_type, schema.billing_cycle_day, record.zone
        ):
            return spec, None
        return to_spec(period), ClosedLine(line, bill.closed_ns) if bill.state == "closed" else None

    async def _reviewed(self, partition: int, read: BillsRead, joins: Joins) -> Page:
        """Return bills with all adjustments that are due, each saying whether it is being changed."""
        revision = await self._around.operations_revision()
        page = await self._reader.read(partition, read, joins)
        due = set(page.due).intersection(bill.account_id for bill in page.bills if bill.state != "closed")
        # An account without a line may be due an adjustment.
        if read.accounts is None and page.stored.has_flags:
            await self._reviews.of_partition(partition)
            due &= joins.accounts
        elif not due:
            return await self._with_changes(page, revision, joins, set())
        await self._reviews.of_accounts(due)
        page = await self._reader.read(partition, read, joins)
        return await self._with_changes(page, revision, joins, set(page.due))

    async def _with_changes(self, page: Page, revision: int, joins: Joins, due: set[int]) -> Page:
        is_busy = await self._around.busy_since(revision, joins)
        bills = [
            msgspec.structs.replace(bill, is_changing=True)
            if bill.state != "closed" and (bill.account_id in due or is_busy(bill.account_id))
            else bill
            for bill in page.bills
        ]
        return page._replace(bills=bills)


def _for_customer(bill: BillInfo) -> BillInfo:
    """Return a bill without the names of corrections."""
    adjustments = [msgspec.structs.replace(one, correction="") for one in bill.adjustments]
    return msgspec.structs.replace(bill, adjustments=adjustments)


def _check(call: BillsCall, origin: Origin, *, only_nodes: bool) -> None:
    if call.account_id is not None:
        check_account_id(call.account_id)
    if only_nodes and not origin.connection.may_act_as_node:
        raise NotAllowedError(ONLY_NODES)
