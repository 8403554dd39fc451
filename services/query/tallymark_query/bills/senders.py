"""Finds the part of an adjustment that a sender reports as hourly usage, so that no bill repeats it."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.definitions.senders import REPORT_END, ledger_code, oldest_billable, withheld_metric
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import (
    AdjustmentDetails,
    AdjustmentLine,
    BillInfo,
    Consistency,
    EventRecord,
    EventsResult,
    ReviewFlag,
    ReviewFlagsGet,
    ReviewFlagsResult,
    Settlement,
    StoreBills,
    StoreEvents,
    StoreTotals,
    TotalsResult,
)
from tallymark_protocol.periods.boundaries import hour_of
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.rules.joins import Joins
from tallymark_protocol.values.identifiers import partition_of
from tallymark_query.bills.differences import difference_of, is_due
from tallymark_runtime.stores.requests import Asking


class SenderRecord(msgspec.Struct, frozen=True):
    """The fields of a sender's record that a review needs."""

    metric_code: str
    metric_uid: int
    account_ids: list[int]
    start_ns: int
    next_invoice_ns: int = 0


class Sender(NamedTuple):
    """A sender of usage."""

    id: str
    record: SenderRecord
    metric: MetricRecord
    voids: str | None  # the code of the metric that has the copies of its voided events


def _adds_events(sender: Sender) -> bool:
    aggregation = sender.metric.schema.aggregation
    return aggregation.subtracts and not aggregation.is_over_time


def _payable(line: AdjustmentLine) -> int:
    return difference_of(line.change) - line.withheld


class SentParts:
    """Settles adjustments by the senders that existed when it was made. Methods raise as `Asking.ask`."""

    def __init__(
        self,
        senders: Sequence[Sender],
        asking: Asking,
        partition_count: int,
        joins: Joins,
        *,
        now_ns: int,
        terms_ns: int,
    ) -> None:
        self._senders = senders
        self._asking = asking
        self._partition_count = partition_count
        self._joins = joins
        self._now_ns = now_ns
        self._terms_ns = terms_ns

    async def settled(self, line: AdjustmentLine, flag: ReviewFlag, bill: BillInfo) -> list[AdjustmentLine]:
        """Return a bill's adjustment, if one is due: open, settled by a sender, or in two parts."""
        if difference_of(line.change) or line.withheld:
            return await self._parts(line, await self._with_other_causes(line, flag), bill)
        return await self._moved_parts(line, flag, bill) or [line] * is_due(line)

    async def _with_other_causes(self, line: AdjustmentLine, flag: ReviewFlag) -> ReviewFlag:
        """Return a review flag whose `changed_ns` covers all of a line's changes, if reports depend on it.

        A review starts from the review flags of one partition. The line was read later, and may count
        accounts of other partitions. A review flag that was cleared since that read needs no care: the store
        then refuses this review's adjustments.
        """
        sender, payer = self._sender_of(line), line.change.account_id
        if sender is None or not line.change.start_ns < self._oldest_ns(sender) <= flag.changed_ns:
            return flag
        by_partition: dict[int, list[int]] = {}
        for account in sorted({payer, *self._joins.joined_into(payer)}):
            by_partition.setdefault(partition_of(account, self._partition_count), []).append(account)
        times = [flag.changed_ns]
        for partition, accounts in by_partition.items():
            found = await self._asking.ask(
                partition, StoreBills(partition, ReviewFlagsGet(accounts)), ReviewFlagsResult
            )
            times += [one.changed_ns for one in found.flags.values()]
        return msgspec.structs.replace(flag, changed_ns=min(times))

    async def _moved_parts(
        self, line: AdjustmentLine, flag: ReviewFlag, bill: BillInfo
    ) -> list[AdjustmentLine]:
        """Return two opposite parts of an unchanged total, if usage moved to or from reportable hours."""
        sender, change = self._sender_of(line), line.change
        if sender is None or not bill.closed_ns or not _adds_events(sender):
            return []
        oldest_ns = self._oldest_ns(sender)
        if change.start_ns < sender.record.start_ns < oldest_ns:
            return []  # neither the report log nor the events tell what was reported since the closing
        parts = await self._parts(line, flag, bill)
        if len(parts) == 1:
            return []
        # The report log also lacks usage that was never reported, such as that of an account without a
        # customer.
        corrections = {one.correction for one in (line, *bill.adjustments)}
        with contextlib.suppress(InvalidRequestError):  # raw events are gone
            if await self._stored_later(
                sender, line, (oldest_ns, change.end_ns), bill.closed_ns, corrections
            ):
                return parts
        return []

    def _oldest_ns(self, sender: Sender) -> int:
        record, zone = sender.record, sender.metric.zone
        return max(
            record.start_ns, oldest_billable(self._now_ns, zone, next_invoice_ns=record.next_invoice_ns)
        )

    async def _parts(self, line: AdjustmentLine, flag: ReviewFlag, bill: BillInfo) -> list[AdjustmentLine]:
        details, change = line.details, line.change
        assert details is not None, "a review has made the adjustment"
        sender = self._sender_of(line)
        if sender is None or (flag.is_sealed and not details.source.is_feature):
            return [line]  # no total of an hour has changed
        sent = msgspec.structs.replace(line, settlement=Settlement("sender", sender.id))
        oldest_ns = self._oldest_ns(sender)
        if oldest_ns <= max(flag.changed_ns, change.start_ns):
            return [sent]
        if oldest_ns >= change.end_ns:
            return [line]
        earlier = [
            one
            for one in bill.adjustments
            if (one.uid, one.change.end_ns) == (line.uid, change.end_ns) and one.details is not None
        ]
        by_sender = sum(_payable(one) for one in earlier if one.settlement and one.settlement.way == "sender")
        if sender.record.start_ns <= change.start_ns:
            unsent = await self._unreported(sender, line, oldest_ns) - sum(map(_payable, earlier)) + by_sender
        elif bill.closed_ns and _adds_events(sender):
            # The ledger has nothing of the line's beginning, so the events tell what has come since the
            # closing.
            corrections = {one.correction for one in (line, *earlier)}
            try:
                later = await self._stored_later(
                    sender, line, (oldest_ns, change.end_ns), bill.closed_ns, corrections
                )
            except InvalidRequestError:  # raw events are gone
                return [line]
            unsent = _payable(line) - (later - by_sender)
        else:
            return [line]
        if change.start_ns < self._terms_ns and any(one.withheld for one in (line, *earlier)):
            # Some of this month's excess is from before senders withheld it, and the line doesn't say how
            # much.
            unsent = sorted((0, unsent, _payable(line)))[1]
        if unsent in {0, _payable(line)}:
            return [line if unsent else sent]
        between = int128.to_bytes(int128.from_bytes(change.before or int128.ZERO) + unsent + line.withheld)
        return [
            msgspec.structs.replace(
                line,
                change=msgspec.structs.replace(change, after=between),
                details=msgspec.structs.replace(details, groups=None),
            ),
            msgspec.structs.replace(
                sent,
                change=msgspec.structs.replace(change, before=between, events=0),
                details=AdjustmentDetails(details.source),
            ),
        ]

    def _sender_of(self, line: AdjustmentLine) -> Sender | None:
        accounts = {line.change.account_id, *self._joins.joined_into(line.change.account_id)}
        for sender in self._senders:
            chosen = sender.record.account_ids
            if sender.record.metric_uid == line.uid and (not chosen or not accounts.isdisjoint(chosen)):
                return sender
        return None

    async def _unreported(self, sender: Sender, line: AdjustmentLine, end_ns: int) -> int:
        """Return by how much the usage in a line's hours before an instant exceeds their reports."""
        zone, unit = sender.metric.zone, 10**sender.metric.schema.aggregation.more_decimals
        found = 0
        for one, (start_ns, until_ns) in self._pieces(line, (line.change.start_ns, end_ns)):
            hours = hour_of(max(start_ns - 1, 0), zone).end_ns, hour_of(until_ns, zone).start_ns
            if start_ns < hours[0] <= hours[1]:
                with contextlib.suppress(InvalidRequestError):  # the account is erased
                    since_ns, reported = await self._reported_from(sender, one, start_ns)
                    found += await self._used(sender, one, (since_ns, hours[0])) - reported * unit
            if hours[0] < hours[1]:
                found += await self._used(sender, one, hours)
                found -= await self._sum(ledger_code(sender.id), one, hours) * unit
        return int(abs(found) // unit * unit) * (1 if found > 0 else -1)  # reports are whole numbers

    async def _used(self, sender: Sender, account: int, span: tuple[int, int]) -> int:
        """Return the usage of a span that a sender has to report."""
        used = await self._read(sender.record.metric_code, account, span)
        total = sum(row.stats.total(sender.metric.schema.aggregation) or 0 for row in used.rows)
        code = withheld_metric(sender.record.metric_code)
        return total - (await self._sum(code, account, span) if code else 0)

    async def _reported_from(self, sender: Sender, account: int, start_ns: int) -> tuple[int, int]:
        """Return where the reports that cover an hour from `start_ns` on begin, and their sum.

        A sender splits an hour at the start of a billing month, so these reports usually begin at `start_ns`.
        They begin with the hour if the sender reported the whole hour before the billing day was set.
        """
        hour = hour_of(start_ns, sender.metric.zone)
        head = hour.start_ns, start_ns
        entries = self._events(ledger_code(sender.id), account, head)
        # Leave out the report log's pointers to deferred reports.
        steps = [one async for one in entries if one.value or REPORT_END in one.properties]
        later = [one for one in steps if int(one.properties.get(REPORT_END, 0)) * SECOND_NS > start_ns]
        first_ns = min((one.append_time_ns for one in steps), default=0)
        earlier = [one async for one in self._events(sender.record.metric_code, account, head)]
        is_whole = later == steps and any(one.append_time_ns < first_ns for one in earlier)
        return hour.start_ns if is_whole else start_ns, sum(int(one.value) for one in later)

    async def _stored_later(
        self,
        sender: Sender,
        line: AdjustmentLine,
        span: tuple[int, int],
        closed_ns: int,
        corrections: set[str],
    ) -> int:
        """Return the growth of a span's sum since a closing: by events, voids and some corrections."""
        found, has_values = 0, sender.metric.schema.aggregation.has_values
        subtracted = sender.voids or withheld_metric(sender.record.metric_code)
        for account, piece in self._pieces(line, span):
            for code, sign in ((sender.record.metric_code, 1), (subtracted, -1))[: 1 + bool(subtracted)]:
                async for event in self._events(code, account, piece):
                    is_later = event.append_time_ns > closed_ns
                    grown = (
                        is_later
                        if not event.correction
                        else -(not is_later and event.correction in corrections)
                    )
                    found += sign * grown * (int(event.value) if has_values else 1)
        return found

    async def _events(self, code: str, account: int, span: tuple[int, int]) -> AsyncIterator[EventRecord]:
        partition = partition_of(account, self._partition_count)
        offset: int | None = 0
        while offset is not None:
            asked = StoreEvents(
                partition, account, code, *span, offset, limits.PAGE_EVENTS_MAX, corrected=True
            )
            page = await self._asking.ask(partition, asked, EventsResult)
            for event in page.events:
                yield event
            offset = page.next_offset

    def _pieces(self, line: AdjustmentLine, span: tuple[int, int]) -> list[tuple[int, tuple[int, int]]]:
        """Return the accounts whose events a line has within a span, each with a range."""
        account = line.change.account_id
        contributions = self._joins.contributions(account, line.uid, [span])
        return (
            [(account, span)]
            if contributions is None
            else [(one.account_id, piece) for one in contributions for piece in one.pieces]
        )

    async def _read(self, code: str, account: int, span: tuple[int, int]) -> TotalsResult:
        partition = partition_of(account, self._partition_count)
        asked = StoreTotals(partition, code, account, [span], consistency=Consistency.QUORUM)
        return await self._asking.ask(partition, asked, TotalsResult)

    async def _sum(self, code: str, account: int, span: tuple[int, int]) -> int:
        return sum(int128.from_bytes(row.stats.sum) for row in (await self._read(code, account, span)).rows)
