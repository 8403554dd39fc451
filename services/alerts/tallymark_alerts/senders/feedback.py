"""What a sender learns from its endpoint, other than the responses to its reports.

A plain HTTPS endpoint gives no feedback. Stripe does (`stripe.feedback`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from tallymark_alerts.senders.ports import Customers, Outlet, SenderUsage
from tallymark_alerts.senders.records import Sender
from tallymark_alerts.senders.report_log import PlannedReport
from tallymark_alerts.senders.tally import Tally
from tallymark_protocol.periods.instants import Period
from tallymark_protocol.periods.zones import ZoneTable


class Progress(NamedTuple):
    """How far a sender has read its endpoint's feedback. The sender's state stores these fields."""

    heard_ns: int = 0  # late rejections are known up to this time
    invoices_ns: int = 0  # the reports were checked against the billing periods up to this time
    pauses: tuple[tuple[bytes, int], ...] = ()  # `StripePeriods.unbilled_pauses`


class FeedbackSources(NamedTuple):
    """A sender and the ports that its feedback is read through."""

    sender_id: str
    sender: Sender
    zone: ZoneTable
    usage: SenderUsage
    outlet: Outlet
    customers: Customers
    progress: Progress


class Feedback:
    """The base class for an endpoint's feedback. Its methods suit an endpoint that gives none."""

    @property
    def stopped(self) -> str:
        """Why the endpoint would refuse every report; "" while it wouldn't."""
        return ""

    @property
    def progress(self) -> Progress:
        """Up to when the feedback is known."""
        return Progress()

    @property
    def notes(self) -> list[str]:
        """Warnings that don't stop the sender."""
        return []

    async def poll_rejections(self, _now_ns: int) -> bool:
        """Record reports that the endpoint has rejected after accepting them.

        Return whether the sender must stop.
        """
        return False

    async def prepare(self, _tally: Tally, *, has_work: bool, sender_count: int) -> None:
        """Read what a run needs to know, after its scan of all accounts.

        Args:
            _tally: the result of the scan.
            has_work: whether the run may send reports.
            sender_count: of the cluster. Idle senders share their reads.
        """

    async def finish(self, _tally: Tally) -> None:
        """Add to a run's tally what is on no invoice."""

    async def refresh_customers(self) -> None:
        """Wait until all changes of the account-to-customer mapping are known."""

    def customer(self, _account_id: int, _name: str) -> str | None:
        """Return the customer that an account's reports name: "" if they need none, None if it is unknown."""
        return ""

    def note_payer(self, _account_id: int, _name: str) -> None:
        """Note an account that pays for usage in this run."""

    def is_shared(self, _customer: str) -> bool:
        """Return whether a customer's invoices would mix up the usage of several accounts."""
        return False

    def period_ends(self, _customer: str, _span: Period) -> list[int]:
        """Return the instants within a span at which a customer's billing periods begin or end."""
        return []

    def all_period_ends(self, _span: Period) -> list[int]:
        """Return these instants for all customers."""
        return []

    @property
    def needs_rerun(self) -> bool:
        """Whether this run has made further reports possible."""
        return False

    def credit_waits(self, _account_id: int) -> bool:
        """Return whether an account's credit had to wait, and nothing since then could have freed it."""
        return False

    async def place(self, plan: PlannedReport) -> PlannedReport | None:
        """Return a report with the time and amount that put it on an invoice; None if they aren't known yet.

        The amount is 0 for a credit that waits for more usage.
        """
        return plan

    async def credits_fit(self, _plans: Sequence[PlannedReport]) -> bool:
        """Return whether the periods of the credits among `_plans` still have enough usage to cover them."""
        return True

    def may_send(self, _plan: PlannedReport, _now_ns: int) -> bool:
        """Note that a report is about to be sent. Return False if it has to wait for the next run."""
        return True

    async def note_sent(self, _plans: Sequence[PlannedReport], _now_ns: int, *, resent_ns: int = 0) -> None:
        """Note reports that the endpoint has accepted, before the report log marks them as sent.

        `resent_ns` is when an earlier run's report was sent again, if the endpoint still lacked it; else 0.
        """
