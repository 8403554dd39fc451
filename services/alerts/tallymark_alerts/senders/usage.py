"""Reads a sender's usage, and reads and writes its report log, through the SDK.

Both stay with the account to which the events were sent, so a join moves nothing that was reported. `payers` decides which
account a report names.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager, suppress
from fractions import Fraction
from typing import Final

from tallymark import AccountTotal, AlreadyExistsError, AsyncClient, Event, StoredEvent, TotalChange, Totals
from tallymark.answers.corrections import change_of
from tallymark.answers.feature_usage import is_unknown_call
from tallymark.cluster.erasures import unless_erased
from tallymark.connections.calls import some_at_once
from tallymark_alerts.senders.payers import Payers
from tallymark_alerts.senders.ports import UsageSpan, Used, Written
from tallymark_alerts.senders.records import Sender
from tallymark_alerts.senders.report_log import (
    NO_MARKS,
    STEP,
    Filed,
    Marks,
    PlannedReport,
    Refusal,
    Step,
    event_of,
    filed_in,
)
from tallymark_protocol.definitions.senders import ledger_code, reported_metric
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, UnavailableError
from tallymark_protocol.messages import (
    BeginsResult,
    BillingGet,
    BillingResult,
    CorrectionList,
    CorrectionsPage,
    JoinInfo,
    JoinList,
    JoinsResult,
    JoinTerm,
    MetricBegins,
    OperationsCheck,
    OperationsRevision,
    Settlement,
)
from tallymark_protocol.periods.instants import SECOND_NS, Period
from tallymark_protocol.periods.zones import TIME_END_NS

TIMEOUT_S: Final = 30.0  # of a call
# By which a store's clock may be behind: no settlement is timed before the sender's start.
_CLOCKS_NS: Final = 5 * SECOND_NS


@contextmanager
def _unless_too_old() -> Iterator[None]:
    """End a block whose call the server doesn't know: its release has no corrections, or no operations."""
    try:
        yield
    except InvalidRequestError as error:
        if not is_unknown_call(error):
            raise


class ClusterUsage:
    """The port `SenderUsage` over a connected client."""

    def __init__(self, sender_id: str, sender: Sender, client: AsyncClient) -> None:
        self._sender_id = sender_id
        self._sender = sender
        self._ledger = ledger_code(sender_id)
        self._client = client
        self._joins: dict[int, JoinInfo] = {}  # by account that was ever joined
        self._terms: dict[int, list[JoinTerm]] = {}
        self._payers: dict[int, Payers] = {}
        self._joins_version = 0
        # At the start of the run; None: operations don't matter.
        self._operations_revision: int | None = None

    async def totals(self, span: Period) -> dict[int, Used]:
        """Return every account that has usage, or entries in the report log, in a span of time."""
        # The report log first: the usage must not be older. A majority confirms the leader, so that no deposed one answers.
        marks: dict[int, Marks] = {}
        found: dict[int, Used] = {}
        version = self._joins_version
        async for page in self._client._pages_of_totals(
            self._ledger, span, STEP, None, "quorum", TIMEOUT_S, alone=True
        ):
            version = page.joins
            for row in page.totals:
                before = marks.get(row.account_id, NO_MARKS)
                marks[row.account_id] = before.add(_step_of(row), row.value.count, row.value.sum)
                found[row.account_id] = Used(row.account)
        found |= await self._usage(span)
        if version != self._joins_version:
            joins: JoinsResult = await self._client._call(
                JoinList(None, reported_metric(self._sender.metric_code)), JoinsResult, TIMEOUT_S
            )
            self._joins, self._terms = {join.account_id: join for join in joins.joins}, {}
            for term in joins.terms:
                self._terms.setdefault(term.account_id, []).append(term)
            self._joins_version = version
        for account in self._joins.keys() & found.keys():
            join = self._joins[account]
            payers = self._payers[account] = self._payers_of(join, found[account].account)
            if join.is_joined:
                found[account] = found[account]._replace(
                    account=payers.names[join.into_id], into_id=join.into_id
                )
        return {account: used._replace(marks=marks.get(account, NO_MARKS)) for account, used in found.items()}

    def _payers_of(self, join: JoinInfo, name: str) -> Payers:
        terms = self._terms_of(join.account_id)
        names = {one.into_id: one.into or str(one.into_id) for one in terms}
        names |= {join.account_id: name, join.into_id: join.into or str(join.into_id)}
        spans = [(Period(one.start_ns, one.end_ns), one.into_id) for one in terms]
        return Payers(join.account_id, names, spans, join.changed_ns * join.is_joined)

    def _terms_of(self, account_id: int) -> list[JoinTerm]:
        return self._terms.get(account_id, [])

    def payers(self, account_id: int) -> Payers | None:
        """Return who may pay for an account that `totals` has returned; None where the account was never joined."""
        return self._payers.get(account_id)

    async def month_ends(self, account_id: int, span: Period) -> list[int]:
        """Return when months of an account with a billing day have ended within a span."""
        ends = [span.start_ns]
        with _unless_too_old(), unless_erased():
            while ends[-1] < span.end_ns:
                month: BillingResult = await self._client._call(
                    BillingGet(account_id, ends[-1]), BillingResult, TIMEOUT_S
                )
                ends.append(month.end_ns if month.day else span.end_ns)
        return [end_ns for end_ns in ends[1:] if end_ns < span.end_ns]

    async def parts(self, account_id: int, span: Period, unit: str) -> list[UsageSpan]:
        """Return the days or hours of a span (`unit`) in which an account has usage or entries in the report log."""
        steps = await self._client.breakdown(
            account_id,
            self._ledger,
            span,
            group_by=STEP,
            unit=unit,
            consistency="quorum",
            timeout=TIMEOUT_S,
        )
        marks: dict[Period, Marks] = {}
        for row in steps:
            assert row.period is not None, "a unit was asked for"
            step = row.group[STEP]
            before = marks.get(row.period, NO_MARKS)
            marks[row.period] = before.add(
                step if isinstance(step, str) else None, row.value.count, row.value.sum
            )
        return [
            UsageSpan(part, amount, events, marks.get(part, NO_MARKS))
            for part, amount, events in await self._series(account_id, span, unit)
            if events or amount or part in marks
        ]

    async def _usage(self, span: Period) -> dict[int, Used]:
        found = {}
        async for row in self._client.list_totals(
            self._sender.metric_code, span, alone=True, consistency="quorum", timeout=TIMEOUT_S
        ):
            value = row.value
            has_negative = not self._sender.is_count and value.min is not None and value.min < 0
            found[row.account_id] = Used(row.account, self._amount(value), value.count, has_negative)
        return found

    async def _series(self, account_id: int, span: Period, unit: str) -> list[tuple[Period, int, int]]:
        """Return each day or hour of a span with an account's amount and number of events."""
        used = await self._client.series(
            account_id,
            self._sender.metric_code,
            span,
            unit=unit,
            alone=True,
            consistency="quorum",
            timeout=TIMEOUT_S,
        )
        return [(part, self._amount(value), value.count) for part, value in used]

    def _amount(self, value: Totals) -> int:
        return value.count if self._sender.is_count else value.sum

    async def voided(self, code: str, span: Period) -> dict[int, int]:
        """Return how many of their events accounts lost by corrections."""
        found = self._client.list_totals(code, span, consistency="quorum", timeout=TIMEOUT_S)
        return {row.account_id: row.value.count async for row in found}

    async def take_corrections(self) -> int:
        """Take in corrections, at the start of a run. Return a number that grows whenever one changes the usage."""
        code, client = self._sender.metric_code, self._client
        with _unless_too_old():
            begun = await client._call(OperationsCheck([code], waits=False), OperationsRevision, TIMEOUT_S)
            self._operations_revision = begun.revision
        with _unless_too_old():
            calls = [
                CorrectionList(partition, code, cursor=-1)
                for partition in await client._partitions(None, TIMEOUT_S)
            ]
            pages = await some_at_once(client._call(call, CorrectionsPage, TIMEOUT_S) for call in calls)
            return sum(page.steps for page in pages)
        return 0

    async def _is_disturbed(self, account_id: int) -> bool:
        """Return whether this run may have read an account's usage between two steps of an operation."""
        if self._operations_revision is None:
            return False
        asked = OperationsCheck([self._sender.metric_code], account_id, self._operations_revision)
        try:
            await self._client._call(asked, OperationsRevision, TIMEOUT_S)
        except UnavailableError as error:
            if error.code != ErrorCode.CHANGED:
                raise
            return True
        return False

    async def follow(self, revision: int) -> None:
        """Wait until all totals go by the metrics as of a revision of the coordinator."""
        await self._client._call(MetricBegins("", revision), BeginsResult, TIMEOUT_S)

    async def filed(self, account_id: int, span: Period) -> list[Filed]:
        """Return the reports that the report log has for some hours, by hour and number."""
        events = self._client.list_events(
            account_id, span.start_ns, span.end_ns, metric_code=self._ledger, timeout=TIMEOUT_S
        )
        return filed_in([_entry_in(event) async for event in events])

    async def write(self, steps: Sequence[tuple[PlannedReport, Step]]) -> list[Written]:
        """Store steps in the report log, on a majority's disks. Plans conflict with an operation on their account."""
        if not steps:
            return []
        for account_id in {plan.account_id: None for plan, step in steps if step is Step.PLANNED}:
            if await self._is_disturbed(account_id):
                return [Written.CONFLICT] * len(steps)
        return await self._store([event_of(self._sender_id, plan, step) for plan, step in steps])

    async def end(self, plan: PlannedReport, *, is_taken: bool) -> Written:
        """Store whether the endpoint has a report that was adopted."""
        step = Step.SENT if is_taken else Step.WITHDRAWN
        (written,) = await self._store([event_of(self._sender_id, plan, step, is_end=True)])
        return written

    async def reject(self, plan: PlannedReport, refusal: Refusal) -> None:
        """Store that a report was sent, and doesn't count."""
        await self._store([event_of(self._sender_id, plan, Step.REJECTED, refusal)])

    async def _store(self, events: Sequence[Event]) -> list[Written]:
        receipt = await self._client.ingest(events, timeout=TIMEOUT_S)
        if receipt.rejected:
            raise InvalidRequestError(f"the report log rejected an entry: {receipt.rejected[0].message}")
        written = [Written.STORED] * len(events)
        for original in receipt.duplicates:
            written[original.index] = Written.KNOWN
        for original in receipt.conflicts:
            written[original.index] = Written.CONFLICT
        return written


class AmountUsage(ClusterUsage):
    """The usage reader for a metric of amount times time.

    Reports are whole numbers, and an hour's total isn't. So a span's amount is by how much the total of all time, rounded down, grows in
    it. Amounts of hours add up to those of days then, and no fraction is lost.
    """

    async def _usage(self, span: Period) -> dict[int, Used]:
        # A change that comes between the two questions moves less than one whole number.
        before = {row.account_id: _exact(row.value) async for row in self._listed(Period(0, span.start_ns))}
        return {
            row.account_id: Used(
                row.account,
                _grown(before.get(row.account_id, 0), row.value),
                row.value.count,
                has_negative=row.value.count
                > 0,  # the cells have no least value, and any change may be a removal
            )
            async for row in self._listed(span)
        }

    def _listed(self, span: Period) -> AsyncIterator[AccountTotal]:
        return self._client.list_totals(
            self._sender.metric_code, span, alone=True, consistency="quorum", timeout=TIMEOUT_S
        )

    async def _series(self, account_id: int, span: Period, unit: str) -> list[tuple[Period, int, int]]:
        client, code = self._client, self._sender.metric_code
        earlier = await client.query(
            account_id, code, Period(0, span.start_ns), alone=True, consistency="quorum", timeout=TIMEOUT_S
        )
        total, found = _exact(earlier.value), []
        for part, value in await client.series(
            account_id, code, span, unit=unit, alone=True, consistency="quorum", timeout=TIMEOUT_S
        ):
            found.append((part, _grown(total, value), value.count))
            total += _exact(value)
        return found


def _exact(totals: Totals) -> Fraction:
    assert totals.held is not None, "the metric is one over time"
    return Fraction(totals.held.dividend, totals.held.divisor)


def _grown(before: Fraction | int, totals: Totals) -> int:
    return math.floor(before + _exact(totals)) - math.floor(before)


class AdjustmentUsage(ClusterUsage):
    """The usage reader for a sender of adjustments. The sender settles each open one, which is usage of that moment from then on."""

    def __init__(self, sender_id: str, sender: Sender, client: AsyncClient) -> None:
        super().__init__(sender_id, sender, client)
        self._earlier: dict[
            int, JoinTerm
        ] = {}  # by joined account for which an earlier release has made adjustments

    def _terms_of(self, account_id: int) -> list[JoinTerm]:
        """Return nothing for adjustments that are stored at the account whose bill they adjust."""
        return [self._earlier[account_id]] if account_id in self._earlier else []

    async def take_corrections(self) -> int:
        """Settle the open adjustments, unless the sender is paused. Return 0: a settled adjustment never changes."""
        sender, code = self._sender, reported_metric(self._sender.metric_code)
        if sender.paused or self._client._server_ns() < sender.start_ns + _CLOCKS_NS:
            return 0
        found = await self._client.adjustments.list(code, timeout=TIMEOUT_S)
        ids = [
            one.id for one in found if not sender.account_ids or one.change.account_id in sender.account_ids
        ]
        if ids:
            with suppress(
                AlreadyExistsError
            ):  # a credit note has come first; the next run settles the others
                await self._client.adjustments.settle(code, ids, invoice=self._sender_id, timeout=TIMEOUT_S)
        return 0

    async def _settled(self, account_id: int | None, span: Period) -> list[tuple[int, TotalChange]]:
        """Return the changes that the sender has settled within a span, each with that instant."""
        code = reported_metric(self._sender.metric_code)
        own = []
        for one in await self._client.adjustments._lines(code, account_id, TIMEOUT_S):
            if one.settlement == Settlement("invoice", self._sender_id):
                own.append((one.settled_ns, change_of(one.change)))
                if one.payer is not None:
                    self._earlier[one.change.account_id] = JoinTerm(
                        one.change.account_id, *one.payer, 0, TIME_END_NS
                    )
        return [(time_ns, change) for time_ns, change in own if span.start_ns <= time_ns < span.end_ns]

    async def _usage(self, span: Period) -> dict[int, Used]:
        found: dict[int, Used] = {}
        for _, change in await self._settled(None, span):
            known = found.get(change.account_id, Used(change.account))
            found[change.account_id] = Used(
                change.account, known.amount + change.difference, known.events + 1, has_negative=True
            )
        return found

    async def _series(self, account_id: int, span: Period, unit: str) -> list[tuple[Period, int, int]]:
        settled = await self._settled(account_id, span)
        found = []
        for part, _ in await self._client.series(
            account_id, self._ledger, span, unit=unit, timeout=TIMEOUT_S
        ):
            own = [change.difference for time_ns, change in settled if part.start_ns <= time_ns < part.end_ns]
            found.append((part, sum(own), len(own)))
        return found


def usage_of(sender_id: str, sender: Sender, client: AsyncClient) -> ClusterUsage:
    """Return the usage reader of a sender."""
    if reported_metric(sender.metric_code) != sender.metric_code:
        return AdjustmentUsage(sender_id, sender, client)
    return (AmountUsage if sender.is_over_time else ClusterUsage)(sender_id, sender, client)


def _step_of(row: AccountTotal) -> str | None:
    step = row.group[STEP]
    return step if isinstance(step, str) else None


def _entry_in(stored: StoredEvent) -> tuple[object, Event, int]:
    event = Event(stored.account_id, stored.metric_code, stored.value, properties=stored.properties)
    return stored.id, event, stored.stored_at_ns
