"""Reads what a sender has reported of a closed line, and what is due in the line's hours."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from tallymark_alerts.senders.ports import SenderUsage, UsageSpan
from tallymark_alerts.senders.records import Sender
from tallymark_alerts.senders.report_log import NO_REPORTS, Fate, Filed, PlannedReport
from tallymark_alerts.senders.runs.carriers.division import Carried, Figures, is_carried
from tallymark_protocol.arithmetic.aggregations import aggregation_of
from tallymark_protocol.definitions.senders import CARRIED
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.limits import VALUE_MAX
from tallymark_protocol.messages import BilledRange, FinalTotal
from tallymark_protocol.model import AggType
from tallymark_protocol.periods.boundaries import day_of, hour_of
from tallymark_protocol.periods.instants import Period
from tallymark_protocol.periods.zones import ZoneTable
from tallymark_protocol.rules.carriers import within

_EVENTS_MAX: Final = 20_000  # that are read for one line


class _Hour(NamedTuple):
    """An hour within reach, or its part that lies in the line."""

    account_id: int
    whole: UsageSpan
    span: Period
    due: int


class LineReports:
    """One sender's reports of one line. Call `read` first. Methods raise as `SenderUsage` does.

    Attributes:
        filed: the reports that count, or may count, and the records of carried amounts.
    """

    def __init__(
        self, line: FinalTotal, sender: Sender, usage: SenderUsage, zone: ZoneTable, reach_ns: int
    ) -> None:
        self.filed: list[Filed] = []
        self._line = line
        self._sender = sender
        self._usage = usage
        self._zone = zone
        self._reach_ns = reach_ns
        self._unit: int = 10 ** aggregation_of(AggType(line.source.agg_type)).more_decimals
        self._ranges = [
            one for one in line.ranges if one.account_id in (sender.account_ids or [one.account_id])
        ]
        self._hours: list[_Hour] = []
        self._sent = Counter[tuple[int, int]]()  # the positive reports, by account and the hour's start
        self._is_log_whole = True
        self._last_gone_ns = 0

    @property
    def is_all_in_reach(self) -> bool:
        """As in `Figures`."""
        source = self._line.source
        return (
            self._ranges == self._line.ranges
            and all(one.start_ns >= self._reach_ns for one in self._ranges)
            and (source.is_feature or not source.has_grace)
        )

    async def read(self) -> None:
        """Read the report log, and the hours within reach."""
        for one in self._ranges:
            span = Period(
                day_of(one.start_ns, self._zone).start_ns, day_of(one.end_ns - 1, self._zone).end_ns
            )
            days = await self._usage.parts(one.account_id, span, "day")
            filed = await self._usage.filed(one.account_id, span)
            self._is_log_whole &= len(filed) >= sum(day.logged.planned for day in days)
            for plan, fate, *_ in filed:
                if fate is Fate.GONE and one.start_ns < plan.hour.end_ns <= min(one.end_ns, self._reach_ns):
                    self._last_gone_ns = max(self._last_gone_ns, plan.stored_ns)
            filed = [report for report in filed if report.fate is not Fate.GONE]
            self.filed += [report for report in filed if one.start_ns < report.plan.hour.end_ns <= one.end_ns]
            for plan, *_ in filed:
                self._sent[plan.account_id, plan.hour.start_ns] += 0 if plan.carried else max(plan.amount, 0)
            start_ns = max(one.start_ns, self._reach_ns)
            for day in days:
                is_cut = day.span.start_ns < start_ns or one.end_ns < day.span.end_ns
                if start_ns < min(day.span.end_ns, one.end_ns) and (
                    day.due or is_cut or not day.logged.planned
                ):
                    for hour in await self._usage.parts(one.account_id, day.span, "hour"):
                        if start_ns < hour.span.end_ns and hour.span.start_ns < one.end_ns:
                            self._hours.append(await self._part_of(hour, one, filed))

    async def _part_of(self, hour: UsageSpan, billed: BilledRange, filed: Sequence[Filed]) -> _Hour:
        """Return the part of an hour that lies in a range. A billing month may end within the hour."""
        span = Period(max(hour.span.start_ns, billed.start_ns), min(hour.span.end_ns, billed.end_ns))

        async def due_before(end_ns: int) -> int:
            if end_ns in {hour.span.start_ns, hour.span.end_ns} or not hour.due:
                return hour.due * (end_ns == hour.span.end_ns)
            try:
                parts = await self._usage.parts(billed.account_id, Period(hour.span.start_ns, end_ns), "hour")
            except InvalidRequestError:  # the raw events are gone, so the hour is reported as a whole
                return 0
            sent = [one.plan for one in filed if one.plan.hour.start_ns == hour.span.start_ns]
            earlier = [plan.amount for plan in sent if plan.hour.end_ns <= end_ns]
            due = sum(one.amount for one in parts) - sum(earlier)
            return within(due, hour.due) if sent and not earlier else due  # as `Reporter` cuts an hour

        return _Hour(
            billed.account_id, hour, span, await due_before(span.end_ns) - await due_before(span.start_ns)
        )

    def missing_cuts(self, plans: Sequence[PlannedReport]) -> set[int]:
        """Return the ends of the line at which plans must be cut, so that each report belongs to one line."""
        return {
            hour.span.end_ns
            for hour in self._hours
            for plan in plans
            if hour.due and plan.account_id == hour.account_id
            if plan.hour.start_ns < hour.span.end_ns < plan.hour.end_ns
        }

    def figures(self, plans: Sequence[PlannedReport]) -> Figures:
        """Return the line's figures. `plans` are about to be reported."""
        unit, closed_ns = self._unit, self._line.closed_ns
        reports = [one.plan for one in self.filed if not one.plan.carried]
        recorded = Counter[str]()
        for one in self.filed:
            recorded[one.plan.carried] += one.plan.amount * unit
        planned = [amount for hour in self._hours for amount in _planned_in(hour, plans)]
        return Figures(
            reach_ns=self._reach_ns,
            is_all_in_reach=self.is_all_in_reach,
            has_all_accounts=self._ranges == self._line.ranges,
            unit=unit,
            due=sum(one.due for one in self._hours) * unit,
            planned=sum(planned) * unit if planned else None,
            reported=sum(one.amount for one in reports) * unit if self._is_log_whole else None,
            reported_later=sum(one.amount for one in reports if one.stored_ns > closed_ns) * unit,
            last_report_ns=max((one.stored_ns for one in reports), default=int(not self._is_log_whole)),
            last_gone_ns=self._last_gone_ns,
            recorded=recorded,
            may_claim=not self._sender.paused,
        )

    async def closed_due(self) -> int | None:
        """Return how much of what is due was stored before the closing; None if the events can't tell."""
        reports = self._sent
        hours = [
            one for one in self._hours if one.due or not reports[one.account_id, one.whole.span.start_ns]
        ]
        if self._unit > 1 or not self._line.closed_ns or sum(one.whole.events for one in hours) > _EVENTS_MAX:
            return None
        found = 0
        for hour in hours:
            stored = await self._usage.stored_before(hour.account_id, hour.span, self._line.closed_ns)
            if stored is None:
                return None
            sent = reports[hour.account_id, hour.whole.span.start_ns]
            found += within(stored - sent, stored) if stored > 0 or not hour.whole.logged.planned else 0
        return found

    # ------------------------------------------------------------ records of carried amounts

    async def records(self, carried: Sequence[Carried]) -> list[PlannedReport] | None:
        """Return the plans that take carried amounts off what is due; None if an open report blocks one."""
        due = {(one.account_id, one.span): one.due for one in self._hours if not one.whole.logged.open}
        amounts = Counter[tuple[int, Period, str]]()
        for adjustment, in_reach, beyond in carried:
            since_ns = self._line.start_ns if adjustment.changed is None else adjustment.changed[0]
            left = in_reach // self._unit
            for account_id, span in sorted(due, key=lambda key: (key[1].end_ns <= since_ns, key[1].start_ns)):
                amount = within(left, due[account_id, span])
                due[account_id, span] -= amount
                amounts[account_id, span, adjustment.id] += amount
                left -= amount
            for amount, is_in_reach in ((left, True), (beyond // self._unit, False)):
                if amount and (place := self._place(since_ns, is_in_reach=is_in_reach)):
                    amounts[*place, adjustment.id] += amount
        if carried and not sum(due.values()):  # the adjustments have changes of both signs
            amounts.update({(*key, carried[0].adjustment.id): amount for key, amount in due.items()})
        # A sender of adjustments may have reopened one.
        reopened = {one.id for one in self._line.adjustments if not is_carried(one)}
        for plan, *_ in self.filed:
            if plan.carried in reopened:
                amounts[plan.account_id, plan.hour, plan.carried] -= plan.amount
        return await self._plans({key: amount for key, amount in amounts.items() if amount})

    def _place(self, since_ns: int, *, is_in_reach: bool) -> tuple[int, Period] | None:
        """Return an account and the hour nearest to `since_ns`, for an amount that matches no hour's due."""
        for one in self._ranges:
            start_ns, end_ns = one.start_ns, one.end_ns
            if is_in_reach:
                start_ns = max(start_ns, self._reach_ns)
            else:
                end_ns = min(end_ns, self._reach_ns)
            if start_ns < end_ns:
                hour = hour_of(min(max(since_ns, start_ns), end_ns - 1), self._zone)
                return one.account_id, Period(hour.start_ns, min(hour.end_ns, one.end_ns))
        return None

    async def _plans(self, amounts: dict[tuple[int, Period, str], int]) -> list[PlannedReport] | None:
        plans, numbers = [], dict[tuple[int, int], int]()
        for (account_id, span, name), total in amounts.items():
            hour = hour_of(span.start_ns, self._zone)
            key, left = (account_id, hour.start_ns), total
            if key not in numbers:
                hours = [
                    one.whole
                    for one in self._hours
                    if one.account_id == account_id and one.whole.span == hour
                ]
                hours = hours or await self._usage.parts(
                    account_id, day_of(hour.start_ns, self._zone), "hour"
                )
                logged = next((one.logged for one in hours if one.span == hour), NO_REPORTS)
                if logged.open:
                    return None
                numbers[key] = logged.planned
            while amount := within(left, -VALUE_MAX, VALUE_MAX):
                until = Period(hour.start_ns, span.end_ns)
                plans.append(PlannedReport(account_id, until, numbers[key], amount, unsent=CARRIED + name))
                numbers[key] += 1
                left -= amount
        return plans


def _planned_in(hour: _Hour, plans: Sequence[PlannedReport]) -> Iterator[int]:
    """Yield how much each plan takes off what is due in a part of an hour."""
    for plan in plans:
        if (plan.account_id, plan.hour.start_ns) != (hour.account_id, hour.whole.span.start_ns):
            continue
        if plan.amount == hour.whole.due and plan.hour == hour.whole.span:
            yield hour.due
        elif hour.span.start_ns < plan.hour.end_ns <= hour.span.end_ns:
            yield plan.amount
