"""Reads the closed or sealed lines that have an account's events, for a sender of those events (ADR 82)."""

from __future__ import annotations

from collections.abc import Iterator

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, UnavailableError
from tallymark_protocol.messages import (
    BilledRange,
    BillInfo,
    BillsRead,
    Consistency,
    FeatureLine,
    FinalLines,
    FinalLinesGet,
    FinalTotal,
    LineSource,
    OpenSince,
    OpenSinceResult,
    QueryBills,
    StoreBills,
    StoredBills,
    UsageLine,
    View,
)
from tallymark_protocol.metric_kinds import MetricKind, kind_of
from tallymark_protocol.periods.account_months import MONTH_REACH_NS
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.names import to_spec
from tallymark_protocol.rules.joins import Joins
from tallymark_query.bills.dependencies import Surroundings
from tallymark_query.bills.differences import due_adjustments, total_of
from tallymark_query.bills.reader import BillReader
from tallymark_query.bills.reviews import Reviews


async def final_lines(
    call: FinalLinesGet, uid: int, around: Surroundings, reader: BillReader, reviews: Reviews
) -> FinalLines:
    """Answer a call about the metric with this uid. Raises TallymarkError."""
    joins = await around.final_joins()
    payers = []
    for payer in (call.account_id, *joins.payers(call.account_id)):
        partition = reader.partition_of(payer)
        asked = StoreBills(partition, OpenSince(payer), Consistency.QUORUM)
        if call.start_ns < (await around.asking.ask(partition, asked, OpenSinceResult)).times.get(uid, 0):
            payers.append(payer)
    if payers and (damage := await reviews.of_accounts(payers)):
        raise UnavailableError(damage, code=ErrorCode.PARTITION_DAMAGED, retriable=False)
    # A line may end up to a month before its bill does.
    ends = to_spec(Period(call.start_ns, call.end_ns + 2 * MONTH_REACH_NS))
    code, is_feature = (
        MetricKind.OVERAGE.name_in(call.metric_code),
        kind_of(call.metric_code) is MetricKind.OVERAGE,
    )
    bills = QueryBills(ends, metrics=[code] * (not is_feature), features=[code] * is_feature)
    found = []
    for payer in payers:
        page = await reader.read(reader.partition_of(payer), BillsRead(bills, View.REVIEW, [payer]), joins)
        for one in page.unanswered:
            if one.is_damaged:
                raise UnavailableError(one.reason, code=ErrorCode.PARTITION_DAMAGED, retriable=False)
            raise InvalidRequestError(one.reason)
        sources = {one.uid: one for one in page.stored.sources if one.uid == uid}
        if page.due and not page.bills:
            return FinalLines([], is_changing=True)
        for bill in page.bills if sources else ():
            lines = [
                one for one in _lines_of(bill, sources[uid], page.stored, joins) if _has_events(one, call)
            ]
            due = due_adjustments(bill, sources, has_groups=False, terms_ns=page.stored.terms_ns)
            ends_ns = {one.end_ns for one in lines}
            if page.due and any(one.uid == uid and one.change.end_ns in ends_ns for one in due):
                return FinalLines([], is_changing=True)
            found += lines
    return FinalLines(found)


def _has_events(line: FinalTotal, call: FinalLinesGet) -> bool:
    return any(
        one.account_id == call.account_id and one.start_ns < call.end_ns and call.start_ns < one.end_ns
        for one in (*line.ranges, BilledRange(line.account_id, line.start_ns, line.end_ns))
    )


def _lines_of(bill: BillInfo, source: LineSource, stored: StoredBills, joins: Joins) -> Iterator[FinalTotal]:
    """Yield a bill's final lines of one metric or feature, also those that were empty at the closing."""
    if bill.present is None or not (bill.closed_ns or source.is_feature):
        return  # a sealed period of a metric changes only by corrections, which a sender doesn't see
    closed: list[UsageLine | FeatureLine] = [*bill.usage, *bill.features]
    every = [one for one in (*closed, *bill.present.usage, *bill.present.features) if one.uid == source.uid]
    adjustments = [one for one in bill.adjustments if one.uid == source.uid and one.details is not None]
    for start_ns, end_ns in sorted({(one.start_ns, one.end_ns) for one in every}):
        versions = [one for one in every if one.end_ns == end_ns]
        own = [one for one in adjustments if start_ns < one.change.end_ns <= end_ns]
        if bill.closed_ns or own or any(one.is_sealed for one in versions):
            billed = [one for one in closed if (one.uid, one.end_ns) == (source.uid, end_ns)]
            payable = sum(_payable(one, source, stored.terms_ns) for one in billed)
            ranges = _ranges(bill.account_id, versions, joins)
            yield FinalTotal(
                bill.account_id, source, start_ns, end_ns, bill.closed_ns, int128.to_bytes(payable),
                ranges, own, stored.as_of,
            )  # fmt: skip


def _payable(line: UsageLine | FeatureLine, source: LineSource, terms_ns: int) -> int:
    if isinstance(line, UsageLine):
        return total_of(source, line.stats) or 0
    return int128.from_bytes(line.over) - (line.hard if line.end_ns > terms_ns else 0)


def _ranges(payer: int, versions: list[UsageLine | FeatureLine], joins: Joins) -> list[BilledRange]:
    """Return whose events count for a line, which is given as it was closed and as it is now."""
    line = versions[0]
    own = [BilledRange(payer, line.start_ns, line.end_ns)]
    if isinstance(line, UsageLine):
        found = joins.contributions(payer, line.uid, [(line.start_ns, line.end_ns)])
        return (
            own if found is None else [BilledRange(one.account_id, *at) for one in found for at in one.pieces]
        )
    # A feature's line has whole months of joined accounts, which may begin before the line does.
    months = {
        (one.account_id, one.start_ns, one.end_ns)
        for version in versions
        if isinstance(version, FeatureLine)
        for one in version.contributions or ()
        if one.account_id != payer
    }
    pays_itself = joins.payer(payer, line.uid, line.end_ns - 1) == payer
    return own * pays_itself + [BilledRange(*one) for one in sorted(months)]
