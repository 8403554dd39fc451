"""What a sender learns from Stripe: customers, the meter, billing periods, and reports rejected later."""

from __future__ import annotations

from collections.abc import Sequence

from tallymark_alerts.senders.feedback import Feedback, FeedbackSources, Progress
from tallymark_alerts.senders.report_log import PlannedReport
from tallymark_alerts.senders.spans import DELAY_NS
from tallymark_alerts.senders.stripe.deferrals import Deferrals
from tallymark_alerts.senders.stripe.invoice_checks import InvoiceChecks
from tallymark_alerts.senders.stripe.meter_checks import OwnMeter
from tallymark_alerts.senders.stripe.periods import StripePeriods
from tallymark_alerts.senders.stripe.poll_times import BUSY_NS, idle_pause_ns
from tallymark_alerts.senders.stripe.rejections import CUSTOMER_PREFIX, Rejections
from tallymark_alerts.senders.tally import Tally
from tallymark_protocol.definitions.senders import oldest_reportable
from tallymark_protocol.periods.boundaries import day_of, hour_of
from tallymark_protocol.periods.instants import Period


class StripeFeedback(Feedback):
    """The feedback of Stripe."""

    def __init__(self, sources: FeedbackSources) -> None:
        self._sender, self._usage = sources.sender, sources.usage
        self._zone, self._customers = sources.zone, sources.customers
        self._meter = OwnMeter(sources.outlet, sources.sender.event_name)
        self._rejections = Rejections(sources, self._meter)
        self._periods = StripePeriods(sources.outlet, sources.progress.pauses)
        self._deferrals = Deferrals(sources, self._periods, self._meter, self._customers_of)
        self._checks = InvoiceChecks(sources, self._periods, self._meter, self._deferrals, self._customers_of)
        self._run_ns = 0  # when the last run began
        self._busy_ns = 0  # when the last run with usage began, or else the first run
        self._asked_ns = 0  # when the periods were last polled, whether or not Stripe has answered
        self._payers: dict[str, set[int]] = {}  # by customer, the accounts with usage
        self._has_all_payers = True  # False: `_payers` may lack some accounts with usage

    @property
    def stopped(self) -> str:
        """An error that concerns all reports, or a meter that doesn't add them up."""
        return self._rejections.stopped or self._meter.fault

    @property
    def progress(self) -> Progress:
        """How far Stripe's error reports and events have been processed."""
        return Progress(self._rejections.heard_ns, self._checks.checked_ns, self._periods.unbilled_pauses)

    @property
    def notes(self) -> list[str]:
        """The problems with reading from Stripe, and with deferring reports."""
        sources = self._rejections, self._periods, self._meter, self._deferrals
        return [one.problem for one in sources if one.problem]

    async def poll_rejections(self, now_ns: int) -> bool:
        """Read Stripe's error reports, if reports may have caused some."""
        await self._rejections.follow(now_ns, Period(oldest_reportable(now_ns, self._zone), now_ns))
        return bool(self._rejections.stopped)

    async def prepare(self, tally: Tally, *, has_work: bool, sender_count: int) -> None:
        """Read the meter and the billing periods if that is due, and check the affected reports."""
        now_ns = tally.seen_ns
        if not self._run_ns:
            await self._meter.follow(now_ns)
            if tally.reported:  # an earlier process may have sent reports a moment ago
                self._rejections.note_report(now_ns)
        self._run_ns = now_ns
        self._payers.clear()
        self._has_all_payers = tally.has_all_payers
        for account_id, name in tally.payers.items():
            self.note_payer(account_id, name)
        is_busy = await self._needs_periods(now_ns, has_work=has_work)
        if is_busy or not self._busy_ns:
            self._busy_ns = now_ns
        is_failing = bool(self._periods.problem) or not self._meter.id
        pause_ns = idle_pause_ns(now_ns - self._busy_ns, sender_count=sender_count, is_failing=is_failing)
        # Any change of a subscription can drop usage that is already reported.
        if is_busy or (tally.reported and now_ns - self._asked_ns >= pause_ns):
            self._asked_ns = now_ns
            if is_busy or not self._meter.id:
                await self._meter.follow(now_ns)
            await self._periods.poll(now_ns)
        self._deferrals.begin(tally.reported)
        with tally.unreadable.skipping():  # if this is skipped, the next run checks the same news
            await self._checks.check_news(now_ns)

    async def _needs_periods(self, now_ns: int, *, has_work: bool) -> bool:
        """Return whether there is usage for which the known periods are too old."""
        running = Period(hour_of(now_ns - DELAY_NS, self._zone).start_ns, now_ns + 1)
        if has_work and self._periods.polled_ns < running.start_ns + DELAY_NS:
            return True
        if now_ns - self._asked_ns < BUSY_NS or self._sender.paused:
            return False
        return has_work or any(
            used.due and self.customer(account_id if used.into_id is None else used.into_id, used.account)
            for account_id, used in (await self._usage.totals(running)).items()
            if not self._sender.account_ids or account_id in self._sender.account_ids
        )

    async def finish(self, tally: Tally) -> None:
        """Read the sums of the list of uninvoiced reports."""
        end_ns = day_of(tally.seen_ns, self._zone).end_ns
        tally.uninvoiced = await self._usage.uninvoiced(
            Period(min(self._sender.start_ns, end_ns - 1), end_ns)
        )

    async def refresh_customers(self) -> None:
        """Catch up with the coordinator."""
        await self._customers.catch_up()

    def customer(self, account_id: int, name: str) -> str | None:
        """Return the stored customer, or the account's name if that is a customer id."""
        return self._customers.get(account_id) or (name if name.startswith(CUSTOMER_PREFIX) else None)

    def _customers_of(self, account_id: int, name: str) -> set[str]:
        """Return the customers of the accounts that pay, or have paid, for an account."""
        payers = self._usage.payers(account_id)
        names = {account_id: name} if payers is None else payers.names
        return {customer for payer, own in names.items() if (customer := self.customer(payer, own))}

    def note_payer(self, account_id: int, name: str) -> None:
        """Note the account under its customer."""
        if customer := self.customer(account_id, name):
            self._payers.setdefault(customer, set()).add(account_id)

    def is_shared(self, customer: str) -> bool:
        """Return whether a customer's usage would be billed by several subscriptions.

        A meter event names only the customer, so each of the customer's subscriptions bills the usage of all
        its accounts.

        With exactly one subscription, that is the intended invoice.
        """
        has_several_payers = len(self._payers.get(customer, ())) > 1
        if not has_several_payers and self._customers.account_count(customer) < 2:
            return False
        billable = self._periods.billable(customer, self._run_ns)
        if has_several_payers or not self._has_all_payers:
            return len(billable) > 1 or (not billable and self._sender.is_overage)
        metered = [one for one in billable if any(item.meter == self._meter.id for item in one.state.items)]
        return bool(self._meter.id) and len(metered) > 1

    def period_ends(self, customer: str, span: Period) -> list[int]:
        """Return the bounds that the customer's subscriptions have shown."""
        return self._periods.ends(customer, span)

    def all_period_ends(self, span: Period) -> list[int]:
        """Return the bounds that any subscription has shown."""
        return self._periods.all_ends(span)

    @property
    def needs_rerun(self) -> bool:
        """Whether a late report was taken back, or usage was sent for which a credit waits."""
        return self._deferrals.needs_rerun

    def credit_waits(self, account_id: int) -> bool:
        """Return whether an account's credit still lacks usage."""
        return self._deferrals.credit_waits(account_id)

    async def place(self, plan: PlannedReport) -> PlannedReport | None:
        """Defer a report that would miss its invoice, if the sender has `late="next_invoice"`."""
        return await self._deferrals.place(plan)

    async def credits_fit(self, plans: Sequence[PlannedReport]) -> bool:
        """Return False if another instance has set a credit against the same usage."""
        return await self._deferrals.credits_fit(plans)

    def may_send(self, plan: PlannedReport, now_ns: int) -> bool:
        """Expect a rejection. No report is sent in the seconds around its deadline."""
        self._rejections.note_report(now_ns)
        return not self._checks.is_near_deadline(plan, now_ns)

    async def note_sent(self, plans: Sequence[PlannedReport], now_ns: int, *, resent_ns: int = 0) -> None:
        """List the reports that are on no invoice."""
        self._rejections.note_report(now_ns)
        await self._deferrals.note_sent(plans, resent_ns=resent_ns)
        await self._checks.check_sent(plans, now_ns, resent_ns=resent_ns)
