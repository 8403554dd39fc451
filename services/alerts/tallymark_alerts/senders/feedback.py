"""Collects what a sender learns from its endpoint, other than the responses to its reports.

A plain HTTPS endpoint gives no feedback. Stripe has customers, a meter that must sum the reports, billing periods that end in
the middle of an hour, and reports that it rejects after accepting them.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from tallymark_alerts.senders.period_ends import PeriodEnds
from tallymark_alerts.senders.ports import Customers, Outlet, SenderUsage
from tallymark_alerts.senders.records import Sender
from tallymark_alerts.senders.redaction import without_secrets
from tallymark_alerts.senders.rejections import CUSTOMER_PREFIX, Rejections
from tallymark_alerts.senders.stripe_meter import OwnMeter
from tallymark_protocol.definitions.senders import oldest_reportable
from tallymark_protocol.periods.instants import Period
from tallymark_protocol.periods.zones import ZoneTable


class FeedbackSources(NamedTuple):
    """A sender and the ports that its feedback is read through."""

    sender_id: str
    sender: Sender
    zone: ZoneTable
    usage: SenderUsage
    outlet: Outlet
    customers: Customers
    heard_ns: int  # late rejections are known up to this time


class Feedback:
    """The feedback of an endpoint that gives none."""

    @property
    def stopped(self) -> str:
        """Why the endpoint would refuse every report; "" while it wouldn't."""
        return ""

    @property
    def heard_ns(self) -> int:
        """The time up to which late rejections are known."""
        return 0

    @property
    def notes(self) -> list[str]:
        """Warnings that don't stop the sender."""
        return []

    async def poll_rejections(self, _now_ns: int) -> bool:
        """Record reports that the endpoint has rejected after accepting them. Return whether the sender must stop."""
        return False

    async def poll_settings(self, _now_ns: int) -> None:
        """Read the endpoint's meter and billing periods, if they are due."""

    async def refresh_customers(self) -> None:
        """Wait until all changes of the account-to-customer mapping are known."""

    def customer(self, _account_id: int, _name: str) -> str | None:
        """Return the customer that an account's reports name: "" if they need none, None if it is unknown."""
        return ""

    def period_ends(self, _customer: str, _span: Period) -> list[int]:
        """Return the instants within a span at which a customer's billing periods end."""
        return []

    def has_period_ends(self, _span: Period) -> bool:
        """Return whether any customer's billing period ends within a span."""
        return False


class StripeFeedback(Feedback):
    """The feedback of Stripe."""

    def __init__(self, sources: FeedbackSources) -> None:
        sender_id, sender, self._zone, usage, outlet, self._customers, heard_ns = sources
        clean = partial(without_secrets, secret=sender.secret)
        self._meter = OwnMeter(outlet, sender.event_name)
        self._rejections = Rejections(
            sender_id, sender.ledger_uid, usage, outlet, self._meter, clean, heard_ns, sender.retried_ns
        )
        self._ends = PeriodEnds(outlet, self._zone)

    @property
    def stopped(self) -> str:
        """An error that concerns all reports, or a meter that doesn't add them up."""
        return self._rejections.stopped or self._meter.fault

    @property
    def heard_ns(self) -> int:
        """The time up to which Stripe's error reports have been read."""
        return self._rejections.heard_ns

    @property
    def notes(self) -> list[str]:
        """What the sender couldn't read from Stripe."""
        return [one.problem for one in (self._rejections, self._ends, self._meter) if one.problem]

    async def poll_rejections(self, now_ns: int) -> bool:
        """Read Stripe's error reports."""
        await self._rejections.follow(now_ns, Period(oldest_reportable(now_ns, self._zone), now_ns))
        return bool(self._rejections.stopped)

    async def poll_settings(self, now_ns: int) -> None:
        """Read the meter and the subscriptions."""
        await self._meter.follow(now_ns)
        await self._ends.follow(now_ns)

    async def refresh_customers(self) -> None:
        """Catch up with the coordinator."""
        await self._customers.catch_up()

    def customer(self, account_id: int, name: str) -> str | None:
        """Return the stored customer, or the account's name if that is a customer id."""
        return self._customers.get(account_id) or (name if name.startswith(CUSTOMER_PREFIX) else None)

    def period_ends(self, customer: str, span: Period) -> list[int]:
        """Return the ends that the customer's subscriptions have shown."""
        return self._ends.within(customer, span)

    def has_period_ends(self, span: Period) -> bool:
        """Return whether any subscription has shown an end in the span."""
        return self._ends.has_any(span)
