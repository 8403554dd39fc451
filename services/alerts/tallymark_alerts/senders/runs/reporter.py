"""Runs a sender: each run finds unreported usage and reports it.

A run scans all accounts at once (`survey`), and then scans days and hours only where an account's usage and
report log differ (`due_hours`).

A report is planned in the report log, sent (`dispatch`), and then marked as sent (`report_log` has the
rules). A process that dies in between leaves an open report, which the next run resends under the same
identifier. Endpoints remember an identifier for a day. After that the report is never resent: an operator has
to record its outcome.

A run skips the days and accounts that need a damaged file (`unreadable`).
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from tallymark_alerts.senders.feedback import FeedbackSources, Progress
from tallymark_alerts.senders.kinds import KINDS
from tallymark_alerts.senders.metrics import Corrections
from tallymark_alerts.senders.ports import Customers, Outlet, SenderUsage, UsageSpan, Verdict, Written
from tallymark_alerts.senders.records import Sender
from tallymark_alerts.senders.report_log import (
    Fate,
    Filed,
    PlannedReport,
    Refusal,
    Step,
    identifier_of,
    next_plan,
)
from tallymark_alerts.senders.runs.carriers.adjustment_claims import AdjustmentClaims
from tallymark_alerts.senders.runs.carriers.usage_claims import UsageClaims
from tallymark_alerts.senders.runs.clock_stops import ClockStops
from tallymark_alerts.senders.runs.credits import WaitingCredits, unchanged_credits
from tallymark_alerts.senders.runs.dispatch import Dispatch
from tallymark_alerts.senders.runs.due_hours import Tasks, days_of, hours_of_all, hours_of_one, tasks_of_day
from tallymark_alerts.senders.runs.refusals import Refusals
from tallymark_alerts.senders.runs.survey import Surveyed, Surveyor
from tallymark_alerts.senders.spans import DELAY_NS, ScanSpan
from tallymark_alerts.senders.stripe.rejections import take_back
from tallymark_alerts.senders.tally import Tally
from tallymark_protocol.definitions.senders import reported_metric
from tallymark_protocol.errors import TallymarkError
from tallymark_protocol.periods.boundaries import hour_of
from tallymark_protocol.periods.instants import Period
from tallymark_protocol.periods.zones import ZoneTable
from tallymark_runtime.cluster.backup_port import NO_BACKUP, BackupPort
from tallymark_runtime.system.clock import Clock

FEW: Final = 50  # accounts that are asked for one by one; of more, all are read at once
REPORTS_MAX: Final = 100  # of an account in one run, beyond the first ones of its hours
# The most passes of a run: one takes late reports back, one defers their usage, and one reports the credits
# that waited for this usage. One more follows a change of what bills carry.
_PASSES_MAX: Final = 4


def lanes_of(accounts: Iterable[int], customers: Mapping[int, str | None]) -> deque[deque[int]]:
    """Return accounts by customer.

    Accounts of one customer take turns, as Stripe takes one call at a time for a customer and meter.
    """
    lanes: dict[str | int, deque[int]] = {}
    for account_id in accounts:
        lanes.setdefault(customers[account_id] or account_id, deque()).append(account_id)
    return deque(lanes.values())


class Reporter:
    """Runs one sender on this instance.

    Args:
        sender_id: the sender's id.
        sender: the sender.
        zone: the clock changes that the metric's days follow.
        usage: reads usage and the report log.
        outlet: the connection to the endpoint.
        customers: the Stripe customers of accounts.
        clock: the time.
        rng: for jitter.
        progress: how far an earlier process has read the endpoint's feedback.
        backup: the continuous backup, which must have each report's plan before the report is sent.

    Attributes:
        tally: what the last scan of all accounts has found, less what was reported since. It is complete at
            any moment.
        trouble: why the last run has failed; "" if it hasn't.
        claims: the sender's part of the adjustments.
        idle: set while no run is in progress.
    """

    def __init__(
        self,
        sender_id: str,
        sender: Sender,
        zone: ZoneTable,
        usage: SenderUsage,
        outlet: Outlet,
        customers: Customers,
        clock: Clock,
        rng: random.Random,
        progress: Progress = Progress(),  # noqa: B008 - it can't change
        *,
        backup: BackupPort = NO_BACKUP,
    ) -> None:
        self.tally = Tally()
        self.trouble = ""
        self.idle = asyncio.Event()
        self.idle.set()
        self._sender_id = sender_id
        self._sender = sender
        self._zone = zone
        self._usage = usage
        self._kind = KINDS[sender.kind]
        self._clock = clock
        self._stops = ClockStops(sender, zone)
        self._surveyor = Surveyor(sender, zone, usage)
        self._dispatch = Dispatch(self._identifier, outlet, clock, rng, backup)
        self._feedback = self._kind.feedback(
            FeedbackSources(sender_id, sender, zone, usage, outlet, customers, progress)
        )
        self._refusals = Refusals(usage, self._dispatch, retried_ns=sender.retried_ns)
        self._month_ends: dict[int, list[int]] = {}  # by account, for the hours of this run
        self._undone: set[int] = set()  # accounts for which this run has left work undone
        self._credits = WaitingCredits()
        self.claims = (
            UsageClaims(sender_id, sender, zone, usage, clock)
            if reported_metric(sender.metric_code) == sender.metric_code
            else AdjustmentClaims(sender_id, sender, zone, usage, clock, self._reportable_customer)
        )

    def _identifier(self, plan: PlannedReport) -> str:
        return identifier_of(self._sender_id, self._sender.ledger_uid, plan)

    @property
    def stopped(self) -> str:
        """Why the endpoint refuses all reports; "" while it doesn't."""
        return self._dispatch.stopped or self._feedback.stopped

    @property
    def progress(self) -> Progress:
        """Up to when the endpoint's feedback is known."""
        return self._feedback.progress

    @property
    def notes(self) -> list[str]:
        """Warnings that don't stop the reports."""
        return [*self._feedback.notes, *self._dispatch.notes]

    @property
    def reports(self) -> int:
        """How many reports the endpoint has taken."""
        return self._dispatch.reports

    @property
    def failures(self) -> int:
        """How many attempts have failed."""
        return self._dispatch.failures

    @property
    def is_paused(self) -> bool:
        """Whether nothing is sent until a person acts."""
        return bool(self._sender.paused or self.stopped)

    def next_stop_ns(self, *, is_first: bool) -> int:
        """Return when a test clock has to stop for the next run. `is_first`: the clock is about to move."""
        is_failing = bool(self.tally.last_error and self.tally.accounts_behind) and not self.is_paused
        return self._stops.next_ns(
            self._clock.now_ns(),
            is_first=is_first,
            is_failing=is_failing,
            period_ends=self._feedback.all_period_ends,
        )

    def end(self) -> None:
        """Send nothing more. A run in progress ends, and takes back what it has planned and not sent."""
        self._dispatch.end()

    async def follow(self) -> None:
        """Take in what Stripe has rejected after it had taken it.

        Call this now and then, also during a run: it may take long.

        Raises:
            TallymarkError: the cluster can't answer.
        """
        if await self._feedback.poll_rejections(self._clock.now_ns()):
            self._dispatch.is_halted = True

    async def run(
        self,
        corrections: Corrections = Corrections(),  # noqa: B008
        *,
        sender_count: int = 1,
    ) -> Tally:
        """Run the sender once, and return what it found.

        Args:
            corrections: the metric's corrections, read before this call.
            sender_count: the number of senders in the cluster.

        Raises:
            TallymarkError: the cluster can't answer.
        """
        self.idle.clear()
        try:
            for _ in range(_PASSES_MAX):
                await self._run(corrections, sender_count)
                if not self.claims.needs_rerun and (
                    self._dispatch.is_halted or not self._feedback.needs_rerun
                ):
                    break
            return self.tally
        finally:
            self.idle.set()

    async def _run(self, corrections: Corrections, sender_count: int) -> None:
        now_ns = self._clock.now_ns()
        tally = Tally(now_ns)
        tally.last_error, tally.uninvoiced = self.tally.last_error, self.tally.uninvoiced
        self._dispatch.begin(tally, is_paused=self.is_paused)
        self._undone.clear()
        self._refusals.unreadable.clear()
        self._month_ends.clear()
        self._credits = WaitingCredits()
        corrections = corrections._replace(steps=await self._usage.take_corrections())
        work = await self._surveyor.survey(now_ns, corrections, tally)
        tally.waiting = unchanged_credits(self.tally, tally, work)
        # Refresh the customers after the survey. An operator may correct a customer and then mark a report as
        # missing, and that report must go to the new customer.
        await self._feedback.refresh_customers()
        for surveyed in work:
            await self._refusals.learn(surveyed, tally)
        await self._feedback.prepare(tally, has_work=self._has_work(work, tally), sender_count=sender_count)
        self._dispatch.is_halted |= self.is_paused
        await self.claims.prepare(work, tally)
        self._credits.skip(
            tally, work, lambda one: self._dispatch.is_halted or self._feedback.credit_waits(one)
        )
        for surveyed in work:
            for account_id in surveyed.tasks:
                self._customer(tally, account_id)
            await self._find_open(surveyed, tally)
        # Publish the tally now that it is complete: a run can take hours, and callers may ask for the figures
        # at any time.
        self.tally = tally
        with tally.unreadable.skipping():
            await self._close_early(now_ns)
        for surveyed in work:
            await self._scan(*surveyed)
            if not self._dispatch.is_halted and not surveyed.scan.is_expired:
                undone = self._undone | tally.unreadable.accounts.keys()
                self._surveyor.compared(corrections, surveyed, undone)
        tally.waiting = dict(self._credits.by_account)
        with tally.unreadable.skipping():  # if this is skipped, the tally keeps the last run's figures
            await self._feedback.finish(tally)

    def _has_work(self, work: Sequence[Surveyed], tally: Tally) -> bool:
        """Return whether a run may send a report.

        Usage that needs an operator, as for an account without a customer, doesn't count. Such usage
        therefore causes no reads of the endpoint.
        """
        return not self._dispatch.is_halted and any(
            (customer := self._feedback.customer(tally.stayed.get(one, one), tally.names[one])) is not None
            and not self._dispatch.is_held(one, customer)
            and not (one in self.tally.shared and self._feedback.is_shared(customer))
            and one not in tally.waiting
            and bool(task.used.due or task.is_thorough)
            for scan, tasks in work
            if not scan.is_expired
            for one, task in tasks.items()
        )

    async def _find_open(self, surveyed: Surveyed, tally: Tally) -> None:
        """Add the reports without a known outcome to a tally."""
        for account_id, task in surveyed.tasks.items():
            if not task.used.logged.open:
                continue
            with tally.unreadable.skipping(account_id, has_figures=True):
                for hour in await hours_of_one(
                    self._usage, surveyed.scan, account_id, task, tally.unreadable
                ):
                    plan = await self._open_plan(account_id, hour) if hour.logged.open else None
                    if plan is None:
                        continue
                    if self._dispatch.is_old(plan):
                        tally.unclear(plan)
                    else:
                        tally.wait(plan)

    async def _open_plan(self, account_id: int, hour: UsageSpan) -> PlannedReport | None:
        """Return the open report of an hour; None where its outcome was found out a moment ago."""
        for filed in await self._usage.filed(account_id, hour.span):
            if filed.fate is Fate.OPEN:
                return filed.plan
        return None

    async def _close_early(self, now_ns: int) -> None:
        """Report usage up to a billing period's end at once: its invoice may be final within the hour."""
        hour = hour_of(now_ns - DELAY_NS, self._zone)
        past = Period(hour.start_ns, now_ns - DELAY_NS)
        ended = Period(past.start_ns, past.end_ns + 1)  # includes a period that ends at `past.end_ns`
        if self._dispatch.is_halted or not self._feedback.all_period_ends(ended):
            return
        chosen = self._sender.account_ids
        found = {
            account_id: used
            for account_id, used in (await self._usage.totals(past)).items()
            if (used.amount or used.logged.planned) and (not chosen or account_id in chosen)
        }
        for account_id, used in found.items():
            self.tally.name(account_id, used)
            self._feedback.note_payer(self.tally.stayed.get(account_id, account_id), used.account)
        for account_id in found:
            customer = self._customer(self.tally, account_id)
            if customer and (cuts := self._feedback.period_ends(customer, ended)):
                with self.tally.unreadable.skipping(account_id):
                    await self._report_parts(account_id, customer, hour, cuts, is_open=True)

    async def _scan(self, scan: ScanSpan, tasks: Tasks) -> None:
        """Report the due usage of some accounts in a span."""
        customers = {account_id: self._customer(self.tally, account_id) for account_id in tasks}
        is_halted = self._dispatch.is_halted
        wanted = {
            account_id: task
            for account_id, task in tasks.items()
            if task.used.logged.open or not (scan.is_expired or is_halted or customers[account_id] is None)
        }
        self._undone |= tasks.keys() - wanted.keys()
        if len(wanted) <= FEW or not scan.is_recent:
            await self._work(scan, wanted, customers, {})
        elif scan.is_day:
            hours = {}
            with self.tally.unreadable.skipping():  # if this is skipped, each account is read separately
                hours = await hours_of_all(self._usage, scan.span, wanted, self._zone)
            await self._work(scan, wanted, customers, hours)
        else:
            for day in days_of(scan.span, self._zone):
                if self._dispatch.is_halted and not any(task.used.logged.open for task in wanted.values()):
                    return
                with self.tally.unreadable.skipping(*wanted):
                    await self._scan(day, await tasks_of_day(self._usage, day.span, wanted))

    async def _work(
        self,
        scan: ScanSpan,
        tasks: Tasks,
        customers: Mapping[int, str | None],
        hours: Mapping[int, Sequence[UsageSpan]],
    ) -> None:
        """Report accounts, several at a time. `hours` has an account's hours if they are already read."""

        async def report(account_id: int) -> None:
            found, unreadable = hours.get(account_id), self.tally.unreadable
            with unreadable.skipping(account_id):
                if found is None:
                    found = await hours_of_one(self._usage, scan, account_id, tasks[account_id], unreadable)
                if not await self._account(scan, account_id, customers[account_id], found):
                    self._undone.add(account_id)

        # Accounts with open reports come first, so that no further reports are opened while the endpoint
        # fails.
        lanes = lanes_of(sorted(tasks, key=lambda one: -tasks[one].used.logged.open), customers)
        dispatch = self._dispatch
        dispatch.waiting = len(tasks)
        while lanes:
            chosen = [lanes.popleft() for _ in range(min(dispatch.pace.accounts, len(lanes)))]
            batch = [lane.popleft() for lane in chosen]
            lanes.extend(lane for lane in chosen if lane)
            dispatch.waiting -= len(batch)
            failures, reports = dispatch.failures, dispatch.reports
            # Wait for all accounts before raising the first error, so that no report stays open needlessly.
            for result in await asyncio.gather(*map(report, batch), return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result
            if failures == dispatch.failures and reports < dispatch.reports:
                dispatch.pace.widen_accounts()

    # ------------------------------------------------------------ an account

    async def _account(
        self, scan: ScanSpan, account_id: int, customer: str | None, hours: Sequence[UsageSpan]
    ) -> bool:
        """Report some hours of an account. Return whether these hours are completely reported."""
        due: list[UsageSpan] = []
        is_done = True
        await self._learn_month_ends(scan, account_id, hours)
        for hour in hours:
            if hour.logged.open:
                if not await self._settle(account_id, customer, hour):
                    is_done = False
                    continue
                hour = hour._replace(logged=hour.logged._replace(ended=hour.logged.planned))
            cuts = self.claims.cuts(account_id, hour.span)
            if customer is not None and not scan.is_old:
                cuts = sorted({*cuts, *self._cuts(account_id, customer, hour.span)})
            if customer is not None and cuts:
                if not await self._report_parts(account_id, customer, hour.span, cuts):
                    is_done = False
                    continue
                (hour,) = await self._usage.parts(account_id, hour.span, "hour")
                if hour.logged.open:
                    is_done = False
                    continue
                hour = self._credits.without(account_id, hour)
            if hour.due and not scan.is_expired:
                due.append(hour)
        budget = REPORTS_MAX
        while due and customer is not None and budget > 0:
            count = self._dispatch.pace.hours
            left = await self._report(account_id, customer, due[:count])
            if left is None:
                return False
            budget -= len(left)  # `left` has the hours whose usage exceeds the maximum of one report
            due = left + due[count:]
        return is_done and not due

    def _customer(self, tally: Tally, account_id: int) -> str | None:
        """Return the payer of an account's new usage; None if it is unknown, or the endpoint refuses it."""
        return self._customer_of(
            tally, account_id, tally.stayed.get(account_id, account_id), tally.names[account_id]
        )

    def _customer_of(self, tally: Tally, account_id: int, payer: int, name: str) -> str | None:
        customer = self._feedback.customer(payer, name)
        if customer is None:
            tally.unknown.add(account_id)
            return None
        if self._feedback.is_shared(customer):
            tally.shared[account_id] = customer
            return None
        is_held = self._dispatch.is_held(account_id, customer) or account_id in self._refusals.unreadable
        return None if is_held else customer

    def _reportable_customer(self, account_id: int, name: str) -> str | None:
        """As `_customer`, for an account that may have nothing due."""
        customer = self._feedback.customer(account_id, name)
        if customer is None or self._feedback.is_shared(customer):
            return None
        return None if self._dispatch.is_held(account_id, customer) else customer

    async def _learn_month_ends(self, scan: ScanSpan, account_id: int, hours: Sequence[UsageSpan]) -> None:
        """Find the ends of the payer's billing months that fall inside one of `hours`, as in India."""
        self._month_ends.pop(account_id, None)
        if hours and scan.is_recent:
            span = Period(hours[0].span.start_ns, hours[-1].span.end_ns)
            if ends := await self._usage.month_ends(self.tally.stayed.get(account_id, account_id), span):
                self._month_ends[account_id] = ends

    def _cuts(self, account_id: int, customer: str, span: Period) -> list[int]:
        """Return when an account's months, or its customer's billing periods, end within a span."""
        months = [one for one in self._month_ends.get(account_id, ()) if span.start_ns < one < span.end_ns]
        return sorted({*months, *self._feedback.period_ends(customer, span)})

    async def _report_parts(
        self, account_id: int, customer: str, hour: Period, cuts: Sequence[int], *, is_open: bool = False
    ) -> bool:
        """Report the usage of an hour up to each of its cuts, which are ends of billing periods or months.

        Return whether all of that usage is reported. `is_open` says that the hour hasn't ended.
        """
        for end_ns in cuts:
            filed = await self._usage.filed(account_id, hour)
            if any(one.fate is Fate.OPEN for one in filed):
                return False
            sent = [one.plan for one in filed if one.fate is Fate.SENT]
            earlier = [plan.amount for plan in sent if plan.hour.end_ns <= end_ns]
            for part in await self._usage.parts(account_id, Period(hour.start_ns, end_ns), "hour"):
                due = self._credits.without(account_id, part).amount - sum(earlier)
                # The hour may already be reported as a whole, and invoiced. Report no more than is due for
                # the whole hour.
                if sent and not earlier:
                    (whole,) = await self._usage.parts(account_id, hour, "hour")
                    due = sorted((0, due, self._credits.without(account_id, whole).due))[1]
                if is_open:  # the survey skips the running hour, so the tally lacks this amount
                    self.tally.add(account_id, due)
                left: list[UsageSpan] | None = [part._replace(amount=part.logged.amount + due)] if due else []
                while left:
                    left = await self._report(account_id, customer, left)
                if left is None:
                    return False
        return True

    # ------------------------------------------------------------ reports

    async def _report(
        self, account_id: int, customer: str, hours: Sequence[UsageSpan]
    ) -> list[UsageSpan] | None:
        """Plan and send what is due in some hours.

        Return the hours that need a further report; None if the account has to wait.
        """
        if self._dispatch.is_halted:
            return None
        plans, planned = [], []
        for hour in hours:
            plan = await self._plan(account_id, customer, hour)
            if plan is not None and not plan.amount:
                self._credits.add(account_id, hour)
                continue
            if plan is None or not self._feedback.may_send(plan, self._clock.now_ns()):
                return None
            plans.append(plan)
            planned.append(hour)
        if not plans:
            return []
        if not await self.claims.claim(plans):
            return None
        written = await self._usage.write([(plan, Step.PLANNED) for plan in plans])
        steps: list[tuple[PlannedReport, Step]] = []
        is_well = await self._dispatch.wait_backed_up() and await self._feedback.credits_fit(plans)
        for plan, one in zip(plans, written, strict=True):
            if one is not Written.STORED:
                # Another instance has planned the hour at the same time, or an operation has changed the
                # account.
                is_well = False
            elif not is_well:
                steps.append((plan, Step.WITHDRAWN))
            else:
                answer = await self._dispatch.send(plan, self._name_in(plan), plan.customer)
                if answer.verdict is Verdict.TAKEN:
                    steps.append((plan, Step.SENT))
                    self.tally.sent(plan)
                    continue
                is_well = False
                if not answer.may_be_taken:
                    steps.append((plan, Step.WITHDRAWN))
        await self._record(steps)
        if not is_well:
            await self.claims.reopen(plans)
            return None
        self.claims.note_sent(plans)
        self._dispatch.pace.widen_hours()
        after = [hour.after(plan) for hour, plan in zip(planned, plans, strict=True)]
        return [hour for hour in after if hour.due]

    async def _record(self, steps: Sequence[tuple[PlannedReport, Step]], *, resent_ns: int = 0) -> None:
        """Store the outcomes of reports. If that fails, halt the run: further reports might stay open too."""
        try:
            sent = [plan for plan, step in steps if step is Step.SENT and not plan.carried]
            await self._feedback.note_sent(sent, self._clock.now_ns(), resent_ns=resent_ns)
            await self._usage.write(steps)
        except TallymarkError:
            self._dispatch.is_halted = True
            raise

    async def _plan(self, account_id: int, customer: str, hour: UsageSpan) -> PlannedReport | None:
        """Return the next report of an hour, as `Feedback.place` does; None if its payer has no customer."""
        payer, due, payers = account_id, hour.due, self._usage.payers(account_id)
        if payers is not None:
            filed = await self._usage.filed(account_id, hour.span) if hour.logged.planned else []
            payer, due = payers.choose(hour.span, due, filed)
            found = self._customer_of(self.tally, account_id, payer, payers.names[payer])
            if found is None:
                return None
            customer = found
        plan = next_plan(account_id, hour.span, hour.logged, due, self._kind.amount_max)._replace(
            stored_ns=self._clock.now_ns(),
            customer=customer,
            time_ns=self._time_of(account_id, customer, hour.span),
            payer=payer,
        )
        return await self._feedback.place(plan)

    def _name_in(self, plan: PlannedReport) -> str:
        """Return the name of the account that a report names."""
        payers = self._usage.payers(plan.account_id)
        return self.tally.names[plan.account_id] if payers is None else payers.names[payers.of(plan)]

    def _time_of(self, account_id: int, customer: str, span: Period) -> int:
        """Return the time that a report carries; 0 for the last second of its hour."""
        if self._sender.report_time == "end":
            return 0
        return max([span.start_ns, *self._cuts(account_id, customer, span)])

    async def _settle(self, account_id: int, customer: str | None, hour: UsageSpan) -> bool:
        """Resend the open report of an hour. Return whether the endpoint has the report."""
        if self._dispatch.is_halted or self._dispatch.is_failing(account_id):
            return False
        plan = await self._open_plan(account_id, hour)
        if plan is None or self._dispatch.is_old(plan):
            return False
        # All attempts name the same customer, so the report's customer is known whichever attempt was
        # accepted.
        customer = plan.customer or customer
        if customer is None:
            return False
        if await self._usage.write([(plan, Step.ADOPTED)]) == [Written.CONFLICT]:
            return False  # the process that planned it has withdrawn it
        if not await self._dispatch.wait_backed_up():
            return False
        if (payers := self._usage.payers(account_id)) is not None:
            plan = plan._replace(payer=payers.of(plan))
        resent_ns = self._clock.now_ns()
        answer = await self._dispatch.send(plan, self._name_in(plan), customer)
        if answer.verdict is Verdict.REFUSED and plan.customer:
            # The customer never existed at Stripe, or was deleted. Either way, the report is on no invoice.
            await take_back(self._usage, Filed(plan, Fate.OPEN), Refusal(answer.error, plan.customer))
        if answer.verdict is not Verdict.TAKEN:
            return False
        plan = plan._replace(is_repeat=answer.is_repeat)
        self.tally.sent(plan)
        await self._record([(plan, Step.SENT)], resent_ns=0 if answer.is_repeat else resent_ns)
        return True
