"""Twins of what senders need: usage and a report log in memory, and a way to an account at Stripe."""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import groupby, repeat
from typing import Any

import msgspec

from tallymark_alerts.senders.feedback import Progress
from tallymark_alerts.senders.invoicing.uninvoiced import REASON, listed_in, new_entries
from tallymark_alerts.senders.metrics import Corrections
from tallymark_alerts.senders.ports import Answer, Reply, Report, UsageSpan, Used, Verdict, Written
from tallymark_alerts.senders.records import Sender
from tallymark_alerts.senders.report_log import (
    NO_REPORTS,
    Filed,
    PlannedReport,
    Refusal,
    ReportCounts,
    Step,
    event_of,
    events_of,
    filed_in,
)
from tallymark_alerts.senders.runs.reporter import Reporter
from tallymark_alerts.senders.stripe import meter_events
from tallymark_alerts.senders.usage import ClusterUsage
from tallymark_protocol.messages import FinalLines
from tallymark_protocol.model import Event
from tallymark_protocol.periods.boundaries import hour_of
from tallymark_protocol.periods.instants import Period
from tallymark_protocol.periods.zones import UTC

from .stripe_account import DAY, HOUR, KEY, METER, StripeAccount

SENDER_ID = "snd_0123456789abcdef"


def sender_from(start_ns: int, **changes: Any) -> Sender:
    """Return a sender to Stripe; nothing in these tests uses its URL."""
    sender = Sender(
        kind="stripe",
        url="http://127.0.0.1:9/",
        secret=KEY,
        metric_code="calls",
        metric_uid=5,
        event_name=METER,
        name="",
        account_ids=[],
        accounts=[],
        decimals=None,
        is_count=False,
        ledger_uid=6,
        cluster_id="c",
        start_ns=start_ns,
        created_at_ns=start_ns,
    )
    return msgspec.structs.replace(sender, **changes)


class MemoryUsage:
    """The port `SenderUsage` in memory.

    Attributes:
        step: awaited before and after each call does its work; a test may end the caller there.
        writes: the steps that were stored, in order.
    """

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self.step: Callable[[], Any] = lambda: asyncio.sleep(0)
        self.writes: list[tuple[PlannedReport, Step]] = []
        self._now_ns = now_ns
        self._names: dict[int, str] = {}
        self._times: dict[int, list[tuple[int, int]]] = defaultdict(
            list
        )  # and values of events, for parts of hours
        self._negative: set[int] = set()  # accounts with values below 0
        self.used: dict[int, dict[int, tuple[int, int]]] = defaultdict(dict)  # amount and events by hour
        self._logged: dict[int, dict[int, ReportCounts]] = defaultdict(dict)
        # The report log's events by account and hour, then by id.
        self._events: dict[tuple[int, int], dict[Any, tuple[Event, int]]] = defaultdict(dict)
        self._voided: dict[int, list[int]] = defaultdict(list)  # hours of voided events
        # Results of `_sums_of`, by account and range of a day or more. Each change forgets the ranges that it
        # lies in.
        self._known: dict[int, dict[tuple[int, int], Any]] = defaultdict(dict)
        self.corrections = Corrections()
        self.list_entries: dict[Any, Event] = {}  # the entries of the list of uninvoiced reports, by id

    def _changed(self, account_id: int, *times_ns: int) -> None:
        known = self._known[account_id]
        for time_ns in times_ns:
            for key in [key for key in known if key[0] <= time_ns < key[1]]:
                del known[key]

    def use(self, account_id: int, time_ns: int, value: int = 1, *, name: str = "") -> None:
        """Store an event."""
        self._names[account_id] = name or f"cus_{account_id}"
        self._times[account_id].append((time_ns, value))
        hour = hour_of(time_ns, UTC).start_ns
        amount, events = self.used[account_id].get(hour, (0, 0))
        self.used[account_id][hour] = (amount + value, events + 1)
        self._changed(account_id, hour)
        if value < 0:
            self._negative.add(account_id)

    def move(self, account_id: int, hour_ns: int, time_ns: int) -> None:
        """Amend an event of an hour to another time."""
        amount, events = self.used[account_id][hour_ns]
        value = min(amount, 1)
        self.used[account_id][hour_ns] = (amount - value, events - 1)
        self._changed(account_id, hour_ns)
        self._voided[account_id].append(hour_ns)
        self.corrections = Corrections(self.corrections.revision or 1, "voids")
        self.use(account_id, time_ns, value, name=self._names[account_id])

    def replace(self, account_id: int, hour_ns: int, time_ns: int) -> None:
        """Apply a load in the place of one whose events had another time."""
        amount, events = self.used[account_id].pop(hour_ns)
        before = self.used[account_id].get(time_ns, (0, 0))
        self.used[account_id][time_ns] = (before[0] + amount, before[1] + events)
        self._changed(account_id, hour_ns, time_ns)
        self.corrections = self.corrections._replace(revision=self.corrections.revision + 1)

    async def take_corrections(self) -> int:
        """Return 0: this fake has no corrections with a name."""
        return 0

    async def adjustments(self, *, only_open):
        """Return nothing: no bill is closed."""
        return []

    async def final_lines(self, account_id, span):
        """Return nothing: no bill is closed."""
        return FinalLines([])

    def payers(self, account_id):
        """Return None: no account is joined."""

    async def month_ends(self, account_id, span):
        """Return nothing: no account has a billing day."""
        return []

    async def voided(self, code: str, span: Period) -> dict[int, int]:
        """As in the port."""
        assert code == "voids"
        await self.step()
        return {
            account_id: sum(span.start_ns <= hour < span.end_ns for hour in hours)
            for account_id, hours in self._voided.items()
        }

    async def follow(self, revision: int) -> None:
        """As in the port."""
        assert revision <= self.corrections.revision
        await self.step()

    async def totals(self, span: Period) -> dict[int, Used]:
        """As in the port."""
        await self.step()
        found = {}
        for account_id in self.used.keys() | self._logged.keys():
            if span.end_ns - span.start_ns < HOUR:
                sums = self._within_an_hour(account_id, span)
            else:
                sums = self._sums_of(account_id, span.start_ns, span.end_ns)
            if sums is not None:
                amount, events, logged = sums
                has_negative = account_id in self._negative
                found[account_id] = Used(self._names[account_id], amount, events, has_negative, logged)
        await self.step()
        return found

    async def reported(self, span: Period) -> dict[int, Used]:
        """As in the port."""
        return {
            one: used
            for one, used in (await self.totals(span)).items()
            if any(span.start_ns <= hour < span.end_ns for hour in self._logged[one])
        }

    async def list_uninvoiced(self, reasons: Any) -> None:
        """As in the port."""
        await self.step()
        stored = [(one.id, one.properties[REASON]) for one in self.list_entries.values()]
        self.list_entries |= {one.id: one for one in new_entries(SENDER_ID, reasons, stored)}
        await self.step()

    async def listed(self, account_id: int, span: Period) -> dict[str, str]:
        """As in the port."""
        await self.step()
        return listed_in(
            (one.id, one.properties[REASON])
            for one in self.list_entries.values()
            if one.account_id == account_id and span.start_ns <= one.timestamp < span.end_ns
        )

    async def uninvoiced(self, span: Period) -> dict[int, Used]:
        """As in the port."""
        sums: dict[int, int] = defaultdict(int)
        for one in self.list_entries.values():
            sums[one.account_id] += one.value * (span.start_ns <= one.timestamp < span.end_ns)
        return {one: Used(self._names[one], amount) for one, amount in sums.items()}

    async def parts(self, account_id: int, span: Period, unit: str) -> list[UsageSpan]:
        """As in the port."""
        await self.step()
        parts = self._parts(account_id, span, {"hour": HOUR, "day": DAY}[unit])
        await self.step()
        return parts

    def _parts(self, account_id: int, span: Period, length_ns: int) -> list[UsageSpan]:
        """Return the parts of a span that have anything, each `length_ns` long and cut to the span."""
        if span.end_ns - span.start_ns < HOUR:
            sums = self._within_an_hour(account_id, span)
            return [UsageSpan(span, *sums)] if sums else []
        parts = []
        for number, hours in groupby(
            self._hours(account_id, span.start_ns, span.end_ns), lambda hour: hour // length_ns
        ):
            start, end = max(number * length_ns, span.start_ns), min((number + 1) * length_ns, span.end_ns)
            sums = self._known[account_id].get((start, end)) or self._sums(account_id, list(hours))
            if end - start == DAY:
                self._known[account_id][start, end] = sums
            parts.append(UsageSpan(Period(start, end), *sums))
        return parts

    def _sums_of(self, account_id: int, start: int, end: int) -> tuple[int, int, ReportCounts] | None:
        known = self._known[account_id]
        sums = known.get((start, end)) or self._sums(account_id, self._hours(account_id, start, end))
        if end - start >= DAY:
            known[start, end] = sums
        return sums

    def _hours(self, account_id: int, start: int, end: int) -> list[int]:
        """Return the starts of a range's hours that have usage or marks, in order."""
        used, logged = self.used[account_id], self._logged[account_id]
        if end - start <= DAY:
            return [hour for hour in range(start, end, HOUR) if hour in used or hour in logged]
        return sorted([hour for hour in used | logged if start <= hour < end])

    def _sums(self, account_id: int, hours: list[int]) -> tuple[int, int, ReportCounts] | None:
        """Return the amount, the number of events and the marks of some hours; None without an hour."""
        used, logged = self.used[account_id], self._logged[account_id]
        if len(hours) <= 1:
            return (*used.get(hours[0], (0, 0)), logged.get(hours[0], NO_REPORTS)) if hours else None
        amount, events = map(sum, zip(*map(used.get, hours, repeat((0, 0))), strict=True))
        return (
            amount,
            events,
            ReportCounts(*map(sum, zip(*map(logged.get, hours, repeat(NO_REPORTS)), strict=True))),
        )

    def _within_an_hour(self, account_id: int, span: Period) -> tuple[int, int, ReportCounts] | None:
        """Return the same for a span that is shorter than an hour."""
        within = [value for time, value in self._times[account_id] if span.start_ns <= time < span.end_ns]
        logged = self._logged[account_id].get(span.start_ns, NO_REPORTS)
        return (sum(within), len(within), logged) if within or logged.planned else None

    async def filed(self, account_id: int, span: Period) -> list[Filed]:
        """As in the port."""
        return filed_in(await self._entries(account_id, span))

    timed_in = ClusterUsage.timed_in

    async def _entries(self, account_id: int, span: Period) -> list[tuple[Any, Event, int]]:
        await self.step()
        is_short = span.end_ns - span.start_ns <= HOUR
        hours = [span.start_ns] if is_short else [*self._logged[account_id]]
        return [
            (event_id, event, stored_ns)
            for hour in hours
            if span.start_ns <= hour < span.end_ns
            for event_id, (event, stored_ns) in self._events[account_id, hour].items()
        ]

    async def end(self, plan: PlannedReport, *, is_taken: bool) -> Written:
        """As in the port."""
        await self.step()
        step = Step.SENT if is_taken else Step.WITHDRAWN
        written = self.record(event_of(SENDER_ID, plan, step, is_end=True))
        await self.step()
        return written

    async def reject(self, plan: PlannedReport, refusal: Refusal) -> None:
        """As in the port."""
        await self.step()
        if self.record(event_of(SENDER_ID, plan, Step.REJECTED, refusal)) is Written.STORED:
            self.writes.append((plan, Step.REJECTED))
        await self.list_uninvoiced({plan: None})

    async def write(self, steps: Sequence[tuple[PlannedReport, Step]]) -> list[Written]:
        """As in the port."""
        await self.step()
        written = [self.record(event) for event in events_of(SENDER_ID, steps)][: len(steps)]
        self.writes += [one for one, result in zip(steps, written, strict=True) if result is Written.STORED]
        await self.step()
        return written

    def record(self, event: Event) -> Written:
        """Store an entry of the report log, as a store judges events with ids."""
        hour_ns = event.timestamp // HOUR * HOUR
        entries = self._events[event.account_id, hour_ns]
        known = entries.get(event.id)
        if known is not None:
            return Written.KNOWN if known[0] == event else Written.CONFLICT
        entries[event.id] = event, self._now_ns()
        hours = self._logged[event.account_id]
        before = hours.get(hour_ns, NO_REPORTS)
        hours[hour_ns] = before.add(event.properties["step"], 1, event.value)
        self._changed(event.account_id, event.timestamp)
        return Written.STORED


class MemoryCustomers:
    """The port `Customers` over a dictionary that tests change."""

    def __init__(self, known: dict[int, str]) -> None:
        self._known = known

    async def catch_up(self) -> None:
        """As in the port."""
        await asyncio.sleep(0)

    def get(self, account_id: int) -> str:
        """As in the port."""
        return self._known.get(account_id, "")

    def account_count(self, customer: str) -> int:
        """As in the port."""
        return list(self._known.values()).count(customer)


class MemoryOutlet:
    """The way to a `StripeAccount`, with faults.

    Attributes:
        fault: returns what happens to the next request: "" nothing; "refused" no connection; "before" and
            "after" the answer is lost or a 500, though Stripe hasn't, or has, taken the event.
        sent: the reports of all attempts.
    """

    def __init__(self, account: StripeAccount, fault: Callable[[], str] = lambda: "") -> None:
        self.fault = fault
        self.sent: list[Report] = []
        self._account = account

    async def send(self, report: Report) -> Answer:
        """As in the port."""
        self.sent.append(report)
        fault = self.fault()
        await asyncio.sleep(0)
        if fault == "refused":
            return Answer(Verdict.LATER, "nobody listens")
        if fault == "before":
            return meter_events.answer(500, b"")
        headers, body = meter_events.request(report, event_name=METER, key=KEY)
        begun = self._account.begin(headers, body)
        if isinstance(begun, tuple):
            return meter_events.answer(*begun)
        try:
            await asyncio.sleep(0.05)
        finally:  # Stripe goes on, whether or not the caller is still there
            answer = self._account.end(begun, body)
        if fault == "after":
            return Answer(Verdict.LATER, "no answer within 15 s", may_be_taken=True)
        return meter_events.answer(*answer)

    async def ask(self, path: str) -> Reply:
        """As in the port."""
        await asyncio.sleep(0)
        status, body = self._account.get(meter_events.heads(KEY), path)
        return Reply(status, body, "" if status == 200 else meter_events.answer(status, body).error)

    async def close(self) -> None:
        """As in the port."""


def reporter_of(
    sender: Sender,
    usage: Any,
    outlet: Any,
    clock: Any,
    *,
    customers: dict[int, str] | None = None,
    seed: int = 1,
    heard_ns: int = 0,
) -> Reporter:
    """Return the reporter of a sender on one instance."""
    return Reporter(
        SENDER_ID,
        sender,
        UTC,
        usage,
        outlet,
        MemoryCustomers({} if customers is None else customers),
        clock,
        random.Random(seed),
        Progress(heard_ns or sender.start_ns, sender.start_ns),
    )
