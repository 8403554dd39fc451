"""Claims the adjustments that a sender of usage reports, and keeps it from reporting those of other carriers.

A claim comes before its report, and the store refuses it if a closing or a document came first. If the report
fails, the sender reopens the claim. Every step compares the adjustments with the report log again, so the
next run finishes what a crash has cut off.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tallymark_alerts.senders.ports import SenderUsage, Written
from tallymark_alerts.senders.records import Sender
from tallymark_alerts.senders.report_log import Fate, PlannedReport, ReportCounts, Step
from tallymark_alerts.senders.runs.carriers.division import Division
from tallymark_alerts.senders.runs.carriers.line_reports import LineReports
from tallymark_alerts.senders.runs.survey import Surveyed
from tallymark_alerts.senders.tally import Tally
from tallymark_protocol.definitions.senders import oldest_billable
from tallymark_protocol.errors import ErrorCode, InvalidRequestError
from tallymark_protocol.messages import AdjustmentLine, AdjustmentsRestate, FinalTotal
from tallymark_protocol.periods.boundaries import HOUR_NS
from tallymark_protocol.periods.instants import Period
from tallymark_protocol.periods.zones import ZoneTable
from tallymark_protocol.rules.carriers import payable_of
from tallymark_runtime.system.clock import Clock

_ATTEMPTS_MAX: Final = 4  # at one account, while others change its lines


class UsageClaims:
    """The claims of a sender of usage. Methods raise as `SenderUsage` does.

    Attributes:
        needs_rerun: whether what is due has changed since the run's survey.
    """

    def __init__(
        self, sender_id: str, sender: Sender, zone: ZoneTable, usage: SenderUsage, clock: Clock
    ) -> None:
        self.needs_rerun = False
        self._sender_id = sender_id
        self._sender = sender
        self._zone = zone
        self._usage = usage
        self._clock = clock
        self._open: set[str] = set()  # the ids of the adjustments that were open in the last run
        self._listed_ns = 0  # when settled adjustments were last listed
        self._seen: set[tuple[str, int]] = set()  # adjustments that need no comparison: id and `settled_ns`
        self._expired: dict[int, ReportCounts] = {}  # by account with work there, the reports beyond reach
        # By account and `ScanSpan.key`: how many reports were rejected, and how many are open.
        self._reports: dict[tuple[int, tuple[bool, int]], tuple[int, int]] = {}
        self._cuts: dict[int, set[int]] = {}  # by account, the ends of lines that this run has found
        self._waiting: set[tuple[int, Period]] = set()  # accounts and spans that have yet to be compared

    async def prepare(self, work: Sequence[Surveyed], tally: Tally) -> None:
        """Compare the lines whose adjustments have changed, or whose reports may have failed after all."""
        if not self.needs_rerun:
            self._cuts.clear()
        self.needs_rerun = False
        for scan, tasks in work:
            for account_id, task in () if scan.is_expired else tasks.items():
                counts = task.used.logged.rejected, task.used.logged.open
                if counts != self._reports.get((account_id, scan.key), (0, 0)):
                    self._reports[account_id, scan.key] = counts
                    self._waiting.add((account_id, scan.span))
        expired = {
            account_id: task.used.logged
            for scan, tasks in work
            for account_id, task in tasks.items()
            if scan.is_expired and task.used.logged.planned
        }
        with tally.unreadable.skipping():
            changed = {one for one, logged in expired.items() if self._expired.get(one) != logged}
            await self._find_changed({account_id for one in work for account_id in one.tasks}, changed)
            self._expired = expired
        for account_id, span in sorted(self._waiting, key=_order):
            with tally.unreadable.skipping(account_id):
                await self._compare(account_id, span, [])

    async def _find_changed(self, due: set[int], expired: set[int]) -> None:
        """Note the lines with adjustments that this process hasn't seen, or whose claims may be lost.

        `due` are the accounts with work, and `expired` those whose reports beyond reach have changed.
        """
        now_ns, found = self._clock.now_ns(), await self._usage.adjustments(only_open=True)
        open_ids = {one.id for one in found}
        if expired or self._open - open_ids or (due and now_ns - self._listed_ns >= HOUR_NS):
            found, self._listed_ns = await self._usage.adjustments(only_open=False), now_ns
        self._open = open_ids
        for one in found:
            is_seen = (one.id, one.settled_ns) in self._seen
            if (is_seen and not (expired and one.is_claim)) or not self._concerns(one):
                continue
            accounts = self._usage.billed_to(one.change.account_id)
            if is_seen and expired.isdisjoint(accounts):
                continue
            self._seen.add((one.id, one.settled_ns))
            # An open adjustment may be reported already, if the report has raced with its line's closing.
            if one.settlement is None or due.intersection(accounts) or one.settled_ns > now_ns - HOUR_NS:
                span = Period(one.change.start_ns, one.change.end_ns)
                chosen = self._sender.account_ids or accounts
                self._waiting.update((account_id, span) for account_id in accounts if account_id in chosen)

    def _concerns(self, one: AdjustmentLine) -> bool:
        return one.details is not None and bool(payable_of(one)) and one.change.end_ns > self._sender.start_ns

    def cuts(self, account_id: int, span: Period) -> list[int]:
        """Return the ends of closed lines within a span, as far as a claim has found that they matter."""
        return sorted(one for one in self._cuts.get(account_id, ()) if span.start_ns < one < span.end_ns)

    async def claim(self, plans: Sequence[PlannedReport]) -> bool:
        """Claim the adjustments in an account's reports. Return False if they must be planned again."""
        return await self._compare(plans[0].account_id, _span_of(plans), plans)

    def note_sent(self, plans: Sequence[PlannedReport]) -> None:
        """Note that the endpoint has all the reports of a claim."""
        self._waiting.discard((plans[0].account_id, _span_of(plans)))

    async def reopen(self, plans: Sequence[PlannedReport]) -> None:
        """Reopen what was claimed for these reports, as far as the report log lacks them."""
        if (plans[0].account_id, _span_of(plans)) in self._waiting:
            await self._compare(plans[0].account_id, _span_of(plans), [])

    async def end(self) -> None:
        """Reopen the claims without a report, because the sender is deleted."""
        for account_id, span in sorted(self._waiting, key=_order):
            await self._compare(account_id, span, [])

    async def _compare(self, account_id: int, span: Period, plans: Sequence[PlannedReport]) -> bool:
        """Make the carriers of some lines agree with the report log. Return whether `plans` may be sent."""
        for _ in range(_ATTEMPTS_MAX):
            try:
                is_done = await self._try_lines(account_id, span, plans)
            except InvalidRequestError as error:
                if error.code in {ErrorCode.UNSUPPORTED_VERSION, ErrorCode.MALFORMED}:
                    return False  # until all stores are upgraded
                # Retention has deleted what the comparison needs, so the line gets no more adjustments.
                self._waiting.discard((account_id, span))
                return True
            if is_done is not None:
                return is_done
        return False

    async def _try_lines(self, account_id: int, span: Period, plans: Sequence[PlannedReport]) -> bool | None:
        """As `_compare`. Return None if somebody else has changed a line meanwhile."""
        found = await self._usage.final_lines(account_id, span)
        if found.is_changing:
            return None
        reach_ns = oldest_billable(
            self._clock.now_ns(), self._zone, next_invoice_ns=self._sender.next_invoice_ns
        )
        has_claims = has_records = False
        for line in found.lines:
            reports = LineReports(
                line, self._sender, self._usage, self._zone, max(reach_ns, self._sender.start_ns)
            )
            if not line.adjustments and reports.is_all_in_reach:
                continue
            division = await self._divide(line, reports, plans)
            if cuts := reports.missing_cuts(plans).difference(self._cuts.get(account_id, ())):
                self._cuts.setdefault(account_id, set()).update(cuts)
                self.needs_rerun = True
                return False
            records = await reports.records(division.carried)
            # The hours must have no change that the adjustments lack.
            again = await self._usage.final_lines(account_id, span)
            if records is None or line.adjustments not in [one.adjustments for one in again.lines]:
                return None
            if records:
                self.needs_rerun = has_records = True
                if not await self._record(records):
                    return None
                if plans:
                    return False
            read, parts = division.changes
            if parts:
                self._waiting.add((account_id, span))
                if not await self._usage.restate(
                    AdjustmentsRestate(line.account_id, read, parts, line.as_of)
                ):
                    return None
            has_claims |= any(one.is_claim for one in (*parts, *line.adjustments))
        if plans and has_claims:
            self._waiting.add((account_id, span))
        else:
            self._waiting.discard((account_id, span))
        return not has_records

    async def _divide(
        self, line: FinalTotal, reports: LineReports, plans: Sequence[PlannedReport]
    ) -> Division:
        await reports.read()
        cut_off = [one.plan for one in reports.filed if one.plan.carried and one.fate is Fate.OPEN]
        if cut_off:
            await self._usage.write([(plan, Step.SENT) for plan in cut_off])
        code, figures = self._sender.metric_code, reports.figures(plans)
        division = Division(line, code, self._sender_id, figures)
        if division.needs_events and (closed_due := await reports.closed_due()) is not None:
            return Division(line, code, self._sender_id, figures._replace(closed_due=closed_due))
        return division

    async def _record(self, records: Sequence[PlannedReport]) -> bool:
        """Store carried amounts as reports that need no request. Return False if one has lost its number."""
        written = await self._usage.write([(plan, Step.PLANNED) for plan in records])
        stored = [plan for plan, one in zip(records, written, strict=True) if one is not Written.CONFLICT]
        await self._usage.write([(plan, Step.SENT) for plan in stored])
        return len(stored) == len(records)


def _span_of(plans: Sequence[PlannedReport]) -> Period:
    return Period(min(one.hour.start_ns for one in plans), max(one.hour.end_ns for one in plans))


def _order(waiting: tuple[int, Period]) -> tuple[int, int, int]:
    return waiting[0], waiting[1].start_ns, waiting[1].end_ns
