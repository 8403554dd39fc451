"""Reads bills from a store, and completes them with the usage of joined accounts and with adjustments."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from tallymark_framing.turns import Turns
from tallymark_protocol.definitions.features import overage_metric
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import LOST_MONTH, InvalidRequestError, NotFoundError, UnavailableError
from tallymark_protocol.messages import (
    AdjustmentLine,
    BillInfo,
    BillsRead,
    Consistency,
    FeatureLine,
    Lines,
    LineSource,
    PlanLine,
    StoreBills,
    StoredBills,
    Unanswered,
    UsageLine,
    View,
)
from tallymark_protocol.rules.joins import Joins
from tallymark_protocol.totals.bill_lines import has_usage, is_used, is_whole
from tallymark_protocol.values.identifiers import partition_of
from tallymark_query.bills.differences import total_of
from tallymark_query.bills.joined_lines import JoinedLines, Others
from tallymark_runtime.stores.requests import Asking


class Page(NamedTuple):
    """Bills, which may be empty. In a review, a bill's `adjustments` are all that may concern its lines."""

    stored: StoredBills  # its sources have their units
    bills: list[BillInfo]
    unanswered: list[Unanswered]
    due: list[int]  # as in StoredBills, with the accounts whose joined accounts have review flags


class BillReader:
    """Reads bills.

    Args:
        asking: asks the stores.
        partition_count: of the cluster.
        metric: returns a metric with its units, or raises NotFoundError.
    """

    def __init__(
        self, asking: Asking, partition_count: int, metric: Callable[[str], Awaitable[MetricRecord]]
    ) -> None:
        self.partition_count = partition_count
        self._asking = asking
        self._metric = metric

    def partition_of(self, account: int) -> int:
        """Return an account's partition."""
        return partition_of(account, self.partition_count)

    async def read(self, partition: int, read: BillsRead, joins: Joins) -> Page:
        """Return the bills of some accounts, or a page. Raises TallymarkError."""
        # What is stored must have all that was acknowledged.
        consistency = Consistency.LEADER if read.view is View.SHOWN else Consistency.QUORUM
        asked = joins.accounts if read.accounts is None else joins.accounts.intersection(read.accounts)
        read = msgspec.structs.replace(
            read, joined=sorted(one for one in asked if self.partition_of(one) == partition)
        )
        stored = await self._asking.ask(partition, StoreBills(partition, read, consistency), StoredBills)
        records = {
            source.uid: await self._record_of(source) for source in stored.sources if not source.is_deleted
        }
        sources = [
            source
            if source.is_deleted
            else msgspec.structs.replace(source, decimals=records[source.uid].schema.decimals)
            for source in stored.sources
        ]
        stored = msgspec.structs.replace(stored, sources=sources)
        if not stored.adjustments and not read.joined and read.view is not View.REVIEW:
            return Page(stored, stored.bills, stored.unanswered, stored.due)
        lines = JoinedLines(self._asking, self.partition_count, joins, records, consistency)
        return await _Completion(read, stored, joins, lines).run()

    async def _record_of(self, source: LineSource) -> MetricRecord:
        try:
            record = await self._metric(overage_metric(source.code) if source.is_feature else source.code)
        except NotFoundError:
            record = None
        if record is None or record.uid != source.uid:
            raise UnavailableError("a metric or a feature was deleted while the bills were read: call again")
        return record


class _Completion:
    """Completes the bills of one store's answer with data that the store lacks, such as joined accounts."""

    def __init__(self, read: BillsRead, stored: StoredBills, joins: Joins, lines: JoinedLines) -> None:
        self._read = read
        self._stored = stored
        self._joins = joins
        self._lines = lines
        self._sources: Mapping[int, LineSource] = {source.uid: source for source in stored.sources}
        self._adjustments: dict[int, list[AdjustmentLine]] = {}
        for one in stored.adjustments:
            self._adjustments.setdefault(one.change.account_id, []).append(one)
        self._due = list(stored.due)

    async def run(self) -> Page:
        """Return the bills."""
        bills, failed = [], {one.account_id: one for one in self._stored.unanswered}
        turns = Turns()
        for bill in self._stored.bills:
            await turns.step()
            account, own = bill.account_id, self._adjustments.get(bill.account_id, [])
            if account not in self._joins.accounts:
                found = self._with_adjustments(bill, own) if own else bill
                if bill.present is not None and any(line.is_corrected for line in bill.present.usage):
                    found = await self._with_sealed_corrections(found, bill.present)
                bills.append(found)
                continue
            try:
                bills.append(await self._joined(bill, own))
            except InvalidRequestError as error:
                failed[account] = Unanswered(account, bill.account, error.message)
            except UnavailableError as error:
                if (month := error.details.get(LOST_MONTH)) is None:
                    raise
                failed[account] = Unanswered(
                    account, bill.account, error.message, is_damaged=True, lost_month=month
                )
        bills = [bill for bill in bills if bill.account_id not in failed]
        return Page(self._stored, bills, list(failed.values()), self._due)

    def _with_adjustments(self, bill: BillInfo, adjustments: Sequence[AdjustmentLine]) -> BillInfo:
        """Return a bill with those of some adjustments that it has."""
        account, view = bill.account_id, self._read.view
        if view is View.REVIEW:
            return msgspec.structs.replace(
                bill, adjustments=[one for one in adjustments if self._payer(one) == account]
            )
        found = []
        for one in adjustments:
            # An open adjustment stands on the first bill behind the closed ones, and behind the adjusted
            # line.
            is_due = (
                bill.start_ns <= max(one.due_ns, bill.open_ns) < bill.end_ns and self._payer(one) == account
            )
            is_open = one.settlement is None and bill.state != "closed" and not self._read.asked.by_line
            if one.bill == (account, bill.end_ns) or (is_open and is_due):
                found.append(one)
        return msgspec.structs.replace(bill, adjustments=found)

    def _payer(self, one: AdjustmentLine) -> int:
        """Return the account whose line an adjustment changes.

        Earlier releases have left that to the reader.
        """
        account = one.change.account_id
        return (
            account if one.details is not None else self._joins.payer(account, one.uid, one.change.end_ns - 1)
        )

    async def _joined(self, bill: BillInfo, adjustments: list[AdjustmentLine]) -> BillInfo:
        features = [one.code for one in self._sources.values() if one.is_feature and not one.is_deleted]
        has_plans = self._read.view is not View.SHOWN or is_whole(self._read.asked)
        others = await self._lines.others(bill, features, has_plans=has_plans)
        if others.is_due:
            self._due.append(bill.account_id)
        adjustments = adjustments + [one for one in others.adjustments if one.uid in self._sources]
        bill = self._with_adjustments(bill, adjustments)
        present = bill.present
        if bill.state != "closed":
            lines = await self._joined_lines(
                bill, Lines(bill.usage, bill.features, bill.plans), others, is_present=False
            )
            bill = msgspec.structs.replace(
                bill, usage=lines.usage, features=lines.features, plans=lines.plans or []
            )
        if present is not None:
            present = await self._joined_lines(bill, present, others, is_present=True)
            bill = await self._with_sealed_corrections(bill, present)
        if self._read.view is View.SHOWN:
            bill = _with_names(bill, {one.account_id: one.account for one in (*others.bills, bill)})
        if self._read.asked.by_line and self._read.accounts is not None:
            return bill
        return msgspec.structs.replace(
            bill, usage=[*filter(has_usage, bill.usage)], features=[*filter(is_used, bill.features)]
        )

    async def _joined_lines(self, bill: BillInfo, own: Lines, others: Others, *, is_present: bool) -> Lines:
        account, view = bill.account_id, self._read.view
        months = [
            (other, line)
            for other in others.bills
            for line in (other.present.features if is_present and other.present else other.features)
        ]
        usage = own.usage
        if view is not View.REVIEW or is_present:
            # Of a bill that isn't closed, only lines with a grace time are reviewed.
            usage = [
                await self._lines.usage(account, line, self._sources[line.uid].keys, view)
                for line in usage
                if view is not View.REVIEW or bill.state == "closed" or self._sources[line.uid].has_grace
            ]
        plans = own.plans
        if plans is not None:
            joined = [
                (other, line)
                for other in others.bills
                for line in (other.present.plans or () if is_present and other.present else other.plans)
            ]
            terms_ns = {**others.terms_ns, account: self._stored.terms_ns}
            plans = self._lines.plans(bill, plans, joined, terms_ns)
        return Lines(usage, [self._lines.feature(bill, line, months) for line in own.features], plans)

    async def _with_sealed_corrections(self, bill: BillInfo, present: Lines) -> BillInfo:
        """Return a bill whose present lines include the corrections of sealed periods, which cells lack.

        Only joined lines, and lines that span sealed periods, need this.

        A line that can't be compared is left out of the bill. If such a line has to be compared later, the
        bill has `is_changing`.
        """
        usage, is_pending, is_closed = [], False, bill.state == "closed"
        for line in present.usage:
            source = self._sources[line.uid]
            if not source.has_grace or (line.contributions is None and not line.is_corrected):
                usage.append(line)
                continue
            # The store flags the account for a review when the line is closed or sealed.
            if line.contributions is None and not (is_closed or line.is_sealed):
                continue
            try:
                stats = await self._lines.unsealed(bill.account_id, line)
            except InvalidRequestError:
                # The line's raw events are gone, so no correction can have changed it since its last review.
                continue
            if total_of(source, stats) == total_of(source, line.stats):
                usage.append(line)
            elif is_closed or line.is_sealed:
                usage.append(msgspec.structs.replace(line, stats=stats, groups=None))
            else:  # events may have arrived between the two reads
                is_pending = True
        # A closed line stays even if it has no present line: it shows that a deleted metric's usage was
        # billed.
        omitted = {(line.uid, line.start_ns) for line in present.usage}
        omitted -= {(line.uid, line.start_ns) for line in usage}
        shown = [
            line
            for line in (bill.usage if is_closed else present.usage)
            if (line.uid, line.start_ns) not in omitted
        ]
        return msgspec.structs.replace(
            bill, usage=shown, present=msgspec.structs.replace(present, usage=usage), is_changing=is_pending
        )


def _with_names(bill: BillInfo, names: Mapping[int, str]) -> BillInfo:
    """Return a bill whose lines name the joined accounts. Closed bills are stored without names."""

    def with_named_contributions[Line: (UsageLine, FeatureLine)](line: Line) -> Line:
        if not line.contributions:
            return line
        contributions = [
            msgspec.structs.replace(one, account=names.get(one.account_id, one.account))
            for one in line.contributions
        ]
        return msgspec.structs.replace(line, contributions=contributions)

    def named(lines: list[PlanLine]) -> list[PlanLine]:
        return [
            one
            if one.account_id is None
            else msgspec.structs.replace(one, account=names.get(one.account_id, ""))
            for one in lines
        ]

    adjustments = [msgspec.structs.replace(one, plans=named(one.plans)) for one in bill.adjustments]
    return msgspec.structs.replace(
        bill,
        usage=[with_named_contributions(line) for line in bill.usage],
        features=[with_named_contributions(line) for line in bill.features],
        plans=named(bill.plans),
        adjustments=adjustments,
    )
