"""Reads a sender's usage, and reads and writes its report log, through the SDK.

Both stay with the account to which the events were sent, so a join moves nothing that was reported. `payers`
decides which account a report names.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from tallymark import AccountTotal, AlreadyExistsError, AsyncClient, Event, StoredEvent, Totals, internal
from tallymark.answers.feature_usage import is_unknown_call
from tallymark.cluster.erasures import unless_erased
from tallymark.connections.calls import some_at_once
from tallymark_alerts.senders.invoicing.uninvoiced import REASON, Reasons, list_schema, listed_in, new_entries
from tallymark_alerts.senders.payers import Payers
from tallymark_alerts.senders.ports import UsageSpan, Used, Written
from tallymark_alerts.senders.records import Sender
from tallymark_alerts.senders.report_log import (
    NO_REPORTS,
    STEP,
    Filed,
    PlannedReport,
    Refusal,
    ReportCounts,
    Step,
    deferred_from,
    event_of,
    events_of,
    filed_in,
)
from tallymark_protocol.definitions.senders import (
    ledger_code,
    reported_metric,
    uninvoiced_code,
    withheld_metric,
)
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, TallymarkError, UnavailableError
from tallymark_protocol.limits import SENDER_AGE_DAYS_MAX
from tallymark_protocol.messages import (
    AdjustmentLine,
    AdjustmentsRestate,
    BeginsResult,
    BillingGet,
    BillingResult,
    BillsChanged,
    CorrectionList,
    CorrectionsPage,
    FinalLines,
    FinalLinesGet,
    JoinInfo,
    JoinList,
    JoinsResult,
    JoinTerm,
    MetricBegins,
    OperationsCheck,
    OperationsRevision,
)
from tallymark_protocol.model import MetricSchema
from tallymark_protocol.periods.boundaries import DAY_NS, HOUR_NS
from tallymark_protocol.periods.instants import SECOND_NS, Period
from tallymark_protocol.periods.zones import TIME_END_NS

TIMEOUT_S: Final = 30.0  # of a call


@contextmanager
def _unless_too_old() -> Iterator[None]:
    """End a block whose call the server doesn't know: its release has no corrections, or no operations."""
    try:
        yield
    except InvalidRequestError as error:
        if not is_unknown_call(error):
            raise


@contextmanager
def _unless_unlisted() -> Iterator[None]:
    """End a block that reads the list of uninvoiced reports if no entry has created that list yet."""
    try:
        yield
    except TallymarkError as error:
        if error.code != ErrorCode.UNKNOWN_METRIC:
            raise


async def make_metric(client: AsyncClient, schema: MetricSchema) -> None:
    """Create a metric of a sender, or give the existing one new decimals.

    Raises InvalidRequestError if it differs otherwise.
    """
    try:
        await client.metrics.create(schema, timeout=TIMEOUT_S)
    except AlreadyExistsError as error:
        if not error.identical:
            await client.metrics.update(schema, timeout=TIMEOUT_S)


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
        self._has_list = False  # whether the metric of uninvoiced reports is known to exist
        # At the start of the run; None: operations don't matter.
        self._operations_revision: int | None = None

    async def totals(self, span: Period) -> dict[int, Used]:
        """Return every account that has usage, or entries in the report log, in a span of time."""
        return await self._totals(span, has_usage=True)

    async def reported(self, span: Period) -> dict[int, Used]:
        """Return every account with entries in the report log in a span of time, without its usage."""
        return await self._totals(span, has_usage=False)

    async def _totals(self, span: Period, *, has_usage: bool) -> dict[int, Used]:
        # The report log first: the usage must not be older. A majority confirms the leader, so that no
        # deposed one answers.
        logged: dict[int, ReportCounts] = {}
        found: dict[int, Used] = {}
        version = self._joins_version
        async for page in internal.pages_of_totals(
            self._client, self._ledger, span, STEP, None, "quorum", TIMEOUT_S, alone=True
        ):
            version = page.joins
            for row in page.totals:
                before = logged.get(row.account_id, NO_REPORTS)
                logged[row.account_id] = before.add(_step_of(row), row.value.count, row.value.sum)
                found[row.account_id] = Used(row.account)
        if has_usage:
            found |= await self._usage(span)
        if version != self._joins_version:
            joins: JoinsResult = await internal.call(
                self._client,
                JoinList(None, reported_metric(self._sender.metric_code)),
                JoinsResult,
                TIMEOUT_S,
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
        return {
            account: used._replace(logged=logged.get(account, NO_REPORTS)) for account, used in found.items()
        }

    def _payers_of(self, join: JoinInfo, name: str) -> Payers:
        terms = self._terms_of(join.account_id)
        names = {one.into_id: one.into or str(one.into_id) for one in terms}
        names |= {join.account_id: name, join.into_id: join.into or str(join.into_id)}
        spans = [(Period(one.start_ns, one.end_ns), one.into_id) for one in terms]
        return Payers(join.account_id, names, spans, join.changed_ns * join.is_joined)

    def _terms_of(self, account_id: int) -> list[JoinTerm]:
        return self._terms.get(account_id, [])

    def payers(self, account_id: int) -> Payers | None:
        """Return who may pay for an account that `totals` has returned; None if it was never joined."""
        return self._payers.get(account_id)

    async def month_ends(self, account_id: int, span: Period) -> list[int]:
        """Return when months of an account with a billing day have ended within a span."""
        ends = [span.start_ns]
        with _unless_too_old(), unless_erased():
            while ends[-1] < span.end_ns:
                month: BillingResult = await internal.call(
                    self._client, BillingGet(account_id, ends[-1]), BillingResult, TIMEOUT_S
                )
                ends.append(month.end_ns if month.day else span.end_ns)
        return [end_ns for end_ns in ends[1:] if end_ns < span.end_ns]

    async def parts(self, account_id: int, span: Period, unit: str) -> list[UsageSpan]:
        """Return the days or hours (`unit`) of a span in which an account has usage or report log entries."""
        steps = await self._client.breakdown(
            account_id,
            self._ledger,
            span,
            group_by=STEP,
            unit=unit,
            consistency="quorum",
            timeout=TIMEOUT_S,
        )
        logged: dict[Period, ReportCounts] = {}
        for row in steps:
            assert row.period is not None, "a unit was asked for"
            step = row.group[STEP]
            before = logged.get(row.period, NO_REPORTS)
            logged[row.period] = before.add(
                step if isinstance(step, str) else None, row.value.count, row.value.sum
            )
        try:
            used = await self._series(account_id, span, unit)
        except InvalidRequestError as error:
            is_old = span.start_ns < internal.server_ns(self._client) - SENDER_AGE_DAYS_MAX * DAY_NS
            if error.code != ErrorCode.EVENTS_DROPPED or unit != "hour" or not is_old:
                raise
            used = await self._hours_without_events(account_id, span, logged)
        return [
            UsageSpan(part, amount, events, logged.get(part, NO_REPORTS))
            for part, amount, events in used
            if events or amount or part in logged
        ]

    async def _hours_without_events(
        self, account_id: int, day: Period, logged: dict[Period, ReportCounts]
    ) -> list[tuple[Period, int, int]]:
        """Return the hours of a day whose raw events are deleted. The first hour gets all that is due."""
        total = sum(amount for _, amount, _ in await self._series(account_id, day, "day"))
        hours = await self._client.series(account_id, self._ledger, day, unit="hour", timeout=TIMEOUT_S)
        amounts = {hour: logged.get(hour, NO_REPORTS).amount for hour, _ in hours}
        amounts[next(iter(amounts))] += total - sum(amounts.values())
        return [(hour, amount, 0) for hour, amount in amounts.items()]

    async def _usage(self, span: Period) -> dict[int, Used]:
        found = {}
        async for row in self._listed(span):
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
        """Take in corrections, at the start of a run.

        Return a number that grows whenever one changes the usage.
        """
        code, client = self._sender.metric_code, self._client
        with _unless_too_old():
            begun = await internal.call(
                client, OperationsCheck([code], waits=False), OperationsRevision, TIMEOUT_S
            )
            self._operations_revision = begun.revision
        with _unless_too_old():
            calls = [
                CorrectionList(partition, code, cursor=-1)
                for partition in await internal.partitions(client, None, TIMEOUT_S)
            ]
            pages = await some_at_once(
                internal.call(client, call, CorrectionsPage, TIMEOUT_S) for call in calls
            )
            return sum(page.steps for page in pages)
        return 0

    async def _is_disturbed(self, account_id: int) -> bool:
        """Return whether this run may have read an account's usage between two steps of an operation."""
        if self._operations_revision is None:
            return False
        asked = OperationsCheck([self._sender.metric_code], account_id, self._operations_revision)
        try:
            await internal.call(self._client, asked, OperationsRevision, TIMEOUT_S)
        except UnavailableError as error:
            if error.code != ErrorCode.CHANGED:
                raise
            return True
        return False

    async def follow(self, revision: int) -> None:
        """Wait until all totals go by the metrics as of a revision of the coordinator."""
        await internal.call(self._client, MetricBegins("", revision), BeginsResult, TIMEOUT_S)

    async def filed(self, account_id: int, span: Period) -> list[Filed]:
        """Return the reports that the report log has for some hours, by hour and number."""
        return filed_in(await self._entries(account_id, span))

    async def timed_in(self, account_id: int, span: Period) -> list[Filed]:
        """Return the reports that carry a time within a span, including deferred reports of earlier hours."""
        hours = Period(span.start_ns - 2 * HOUR_NS, span.end_ns)  # a change of clocks can lengthen an hour
        entries = await self._entries(account_id, hours)
        if earlier := deferred_from(entries, hours.start_ns):
            entries += await self._entries(account_id, earlier)
        reports = [one for one in filed_in(entries) if not one.plan.carried]
        return [one for one in reports if span.start_ns <= one.plan.usage_ns < span.end_ns]

    async def _entries(self, account_id: int, span: Period) -> list[tuple[object, Event, int]]:
        events = self._client.list_events(
            account_id, span.start_ns, span.end_ns, metric_code=self._ledger, timeout=TIMEOUT_S
        )
        return [_entry_in(event) async for event in events]

    async def write(self, steps: Sequence[tuple[PlannedReport, Step]]) -> list[Written]:
        """Store steps in the report log, on a majority's disks.

        If an operation is changing the account of a planned report, no step is stored, and each result is
        CONFLICT.
        """
        if not steps:
            return []
        for account_id in {plan.account_id: None for plan, step in steps if step is Step.PLANNED}:
            if await self._is_disturbed(account_id):
                return [Written.CONFLICT] * len(steps)
        return (await self._store(events_of(self._sender_id, steps)))[: len(steps)]

    async def end(self, plan: PlannedReport, *, is_taken: bool) -> Written:
        """Store whether the endpoint has a report that was adopted."""
        step = Step.SENT if is_taken else Step.WITHDRAWN
        (written,) = await self._store([event_of(self._sender_id, plan, step, is_end=True)])
        return written

    async def reject(self, plan: PlannedReport, refusal: Refusal) -> None:
        """Store that a report was sent, and doesn't count."""
        await self._store([event_of(self._sender_id, plan, Step.REJECTED, refusal)])
        await self.list_uninvoiced({plan: None})

    async def list_uninvoiced(self, reasons: Reasons) -> None:
        """Add reports to the list of uninvoiced reports. A report whose reason is None is removed."""
        times = [plan.usage_ns for plan in reasons]
        if not self._has_list and any(reasons.values()):
            report_log = await self._client.metrics.get(self._ledger, timeout=TIMEOUT_S)
            await make_metric(self._client, list_schema(self._sender_id, report_log))
            self._has_list = True
        stored: list[tuple[object, str]] = []
        for account_id in sorted({plan.named_id for plan in reasons}):
            stored += await self._list_entries(account_id, Period(min(times), max(times) + SECOND_NS))
        if entries := list(new_entries(self._sender_id, reasons, stored)):
            await self._store(entries)

    async def listed(self, account_id: int, span: Period) -> dict[str, str]:
        """Return the reasons of an account's uninvoiced reports in a span, by `uninvoiced.key_of`."""
        return listed_in(await self._list_entries(account_id, span))

    async def _list_entries(self, account_id: int, span: Period) -> list[tuple[object, str]]:
        code = uninvoiced_code(self._sender_id)
        with _unless_unlisted():
            events = self._client.list_events(
                account_id, span.start_ns, span.end_ns, metric_code=code, timeout=TIMEOUT_S
            )
            return [(one.id, one.properties.get(REASON, "")) async for one in events]
        return []

    async def uninvoiced(self, span: Period) -> dict[int, Used]:
        """Return by account the sum of that list in a span of time."""
        with _unless_unlisted():
            rows = self._listed(span, uninvoiced_code(self._sender_id))
            return {row.account_id: Used(row.account, row.value.sum) async for row in rows}
        return {}

    async def adjustments(self, *, only_open: bool) -> list[AdjustmentLine]:
        """Return the adjustments of the reported metric, as far as they aren't lost."""
        code = reported_metric(self._sender.metric_code)
        found = await internal.adjustment_lines(
            self._client.adjustments, code, None, TIMEOUT_S, only_open=only_open, needed_since_ns=TIME_END_NS
        )
        return [one for one in found if one.settlement is None or not only_open]

    def billed_to(self, account_id: int) -> list[int]:
        """Return an account, and the accounts that were ever joined into it, as of the last `totals`."""
        joined = (
            one for one, terms in self._terms.items() if any(term.into_id == account_id for term in terms)
        )
        return [account_id, *joined]

    async def final_lines(self, account_id: int, span: Period) -> FinalLines:
        """Return the closed or sealed lines that have an account's events of a span."""
        call = FinalLinesGet(self._sender.metric_code, account_id, span.start_ns, span.end_ns)
        with _unless_too_old():
            found: FinalLines = await internal.query(self._client, call, FinalLines, TIMEOUT_S)
            return found
        return FinalLines([])

    async def stored_before(self, account_id: int, span: Period, before_ns: int) -> int | None:
        """Return the usage of a span whose events were stored before an instant; None if they are gone."""
        code, found = self._sender.metric_code, 0
        try:
            for own, sign in ((code, 1), (withheld_metric(code), -1))[: 1 + self._sender.is_overage]:
                async for event in self._client.list_events(
                    account_id, span.start_ns, span.end_ns, metric_code=own, timeout=TIMEOUT_S
                ):
                    if event.stored_at_ns <= before_ns:
                        found += sign * (1 if self._sender.is_count else int(event.value))
        except InvalidRequestError:
            return None
        return found

    async def restate(self, call: AdjustmentsRestate) -> bool:
        """Give parts of adjustments other carriers. Return False if they have changed since their read."""
        changed: BillsChanged = await internal.query(self._client, call, BillsChanged, TIMEOUT_S)
        return not changed.refused

    async def has_usage_sender(self) -> bool:
        """Return whether a sender that isn't paused reports the usage of the reported metric."""
        code = reported_metric(self._sender.metric_code)
        senders = await self._client.senders.list(timeout=TIMEOUT_S)
        return any(one.metric_code == code and not one.paused for one in senders)

    def _listed(self, span: Period, code: str = "") -> AsyncIterator[AccountTotal]:
        """Return the totals of all accounts, by default of the sender's metric."""
        return self._client.list_totals(
            code or self._sender.metric_code, span, alone=True, consistency="quorum", timeout=TIMEOUT_S
        )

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


def _step_of(row: AccountTotal) -> str | None:
    step = row.group[STEP]
    return step if isinstance(step, str) else None


def _entry_in(stored: StoredEvent) -> tuple[object, Event, int]:
    event = Event(stored.account_id, stored.metric_code, stored.value, properties=stored.properties)
    return stored.id, event, stored.stored_at_ns
