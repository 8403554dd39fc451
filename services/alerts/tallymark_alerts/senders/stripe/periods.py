"""Follows the billing periods of Stripe's customers: usage on either side of an end has its own invoice.

The first poll lists all subscriptions, and the events that Stripe has kept. Each later poll reads only the
new events. A subscription shows when its period will end, so a renewal needs no poll.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from tallymark_alerts.senders.invoicing import subscriptions
from tallymark_alerts.senders.invoicing.billed_periods import GRACE_NS_MAX, BilledPeriod, History
from tallymark_alerts.senders.invoicing.subscriptions import StripeEvent, Subscription
from tallymark_alerts.senders.ports import Outlet
from tallymark_alerts.senders.stripe.error_reports import KEPT_NS
from tallymark_alerts.senders.stripe.queries import OVERLAP_NS, UntoldError, ask, wait_ns_of
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.limits import SENDER_AGE_DAYS_MAX
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.periods.instants import Period
from tallymark_protocol.periods.zones import TIME_END_NS

_PAGES_MAX: Final = 5_000  # of a list
_PAUSES_MAX: Final = 5_000  # the most pauses that a sender's state keeps
_REMEMBERED_NS: Final = (SENDER_AGE_DAYS_MAX + 6) * DAY_NS  # longer than any usage is reported


class StripePeriods:
    """Knows the periods of all subscriptions.

    Attributes:
        problem: which periods aren't known, and why; "" if all are known.
        polled_ns: up to when the periods are known; 0: not at all.
        has_events: whether the key may read events. Without them only renewals are known.
        news: by customer, the time of the last event. The caller removes an entry once it has handled it.
    """

    def __init__(self, outlet: Outlet, pauses: Iterable[tuple[bytes, int]] = ()) -> None:
        self.problem = ""
        self.polled_ns = 0
        self.has_events = True
        self.news: dict[str, int] = {}
        self._outlet = outlet
        self._pauses = dict(pauses)  # `History.unbilled_pause_ns`, by `_digest` of the subscription
        self._histories: dict[str, History] = {}  # by subscription
        self._by_customer: dict[str, list[History]] = {}
        self._periods: dict[str, list[BilledPeriod]] = {}  # by customer
        self._ends: dict[str, set[int]] = {}  # by customer: the bounds of periods, and their scheduled ends
        self._seen: set[str] = set()  # the ids of the last poll's events
        self._events_ns = 0  # up to when events were read
        self._ask_ns = 0  # after a refusal by Stripe: don't list subscriptions before this time
        self._ask_events_ns = 0  # the same for events

    @property
    def unbilled_pauses(self) -> tuple[tuple[bytes, int], ...]:
        """The pauses whose earlier usage has no invoice yet. The next process gets them as `pauses`."""
        return tuple(self._pauses.items())[-_PAUSES_MAX:]

    def of(self, customer: str, meter_id: str) -> list[BilledPeriod] | None:
        """Return a customer's periods on a meter; None if the customer has no known subscription."""
        found = self._periods.get(customer)
        return None if found is None else [one for one in found if one.meter == meter_id]

    def subscriptions(self, customer: str) -> list[Subscription]:
        """Return a customer's subscriptions."""
        return [one.subscription for one in self._by_customer.get(customer, ())]

    def billable(self, customer: str, now_ns: int) -> list[Subscription]:
        """Return a customer's subscriptions that run, or whose last invoice may still be a draft."""
        found = self.subscriptions(customer)
        return [one for one in found if (one.state.ended_ns or TIME_END_NS) > now_ns - GRACE_NS_MAX]

    def ends(self, customer: str, span: Period) -> list[int]:
        """Return when periods of a customer begin or end within a span, not at its bounds."""
        return sorted(one for one in self._ends.get(customer, ()) if span.start_ns < one < span.end_ns)

    def all_ends(self, span: Period) -> list[int]:
        """Return the same for all customers."""
        return sorted(
            one for ends in self._ends.values() for one in ends if span.start_ns < one < span.end_ns
        )

    async def poll(self, now_ns: int) -> None:
        """Ask Stripe for what is new."""
        if now_ns < self._ask_ns:
            return
        try:
            await self._poll(now_ns)
        except (UntoldError, RemoteProtocolError) as error:
            self.problem = (
                "an hour in which a billing period ends may be reported whole, and usage that misses its "
                "invoice "
                f"isn't listed, because the periods can't be read from Stripe: {error}"
            )
            self._ask_ns = now_ns + wait_ns_of(error)

    async def _poll(self, now_ns: int) -> None:
        is_new = now_ns - self.polled_ns > KEPT_NS - DAY_NS
        listed = await self._subscriptions(None, now_ns) if is_new else []
        events = await self._events(now_ns)
        if not is_new and not self.has_events:
            listed = await self._subscriptions(Period(self.polled_ns - OVERLAP_NS, now_ns), now_ns)
        changed = self._take_events(events, now_ns)
        # The events were read after the list, so a subscription's event is at least as new as its entry in
        # the list.
        known = {one.about.id for one in events}
        changed |= {self._add(one, is_event=False) for one in listed if one.id not in known}
        if not self.has_events:
            self.news |= {one.customer: now_ns for one in listed if one.state.waives_until_ns}
        self.polled_ns = now_ns
        for customer in changed:
            self._derive(customer, now_ns)

    async def _subscriptions(self, renewed: Period | None, now_ns: int) -> list[Subscription]:
        path = partial(subscriptions.subscriptions_path, renewed)
        return await self._list(path, partial(subscriptions.read_subscriptions, now_ns))

    async def _events(self, now_ns: int) -> list[StripeEvent]:
        """Return the events since the last poll, with some that it had too, the oldest first."""
        if now_ns < self._ask_events_ns:
            return []
        start_ns = max(self._events_ns - OVERLAP_NS, now_ns - KEPT_NS)
        try:
            found = await self._list(partial(subscriptions.events_path, start_ns), subscriptions.read_events)
        except UntoldError as error:
            if not error.wait_ns:
                raise
            self.has_events, self._ask_events_ns = False, now_ns + error.wait_ns
            self.problem = (
                "an hour in which a subscription changes or ends is reported whole, and usage that Stripe "
                "drops "
                f"isn't listed, because events can't be read from Stripe: {error}"
            )
            return []
        if not self.has_events:  # the listed states are newer than these events
            for event in found:
                if (history := self._histories.get(event.about.id)) is not None:
                    history.clear()
        self.problem, self.has_events, self._events_ns = "", True, now_ns
        return found[::-1]

    async def _list[T](
        self, path: Callable[[str], str], read: Callable[[bytes], tuple[list[T], str]]
    ) -> list[T]:
        found: list[T] = []
        after = ""
        for _ in range(_PAGES_MAX):
            page, after = read(await ask(self._outlet, path(after)))
            found += page
            if not after:
                return found
        raise UntoldError(f"a list has more than {_PAGES_MAX:,} pages", wait_ns=DAY_NS)

    def _take_events(self, events: list[StripeEvent], now_ns: int) -> set[str]:
        """Add the events that are new. Return their customers."""
        new = [one for one in events if one.id not in self._seen]
        self._seen = {one.id for one in events if one.time_ns >= now_ns - 2 * OVERLAP_NS}
        times: dict[str, int] = {}
        for _, time_ns, about in new:
            if isinstance(about, Subscription):
                times[self._add(about, is_event=True)] = time_ns
        for _, time_ns, about in new:
            if not isinstance(about, Subscription) and (history := self._histories.get(about.subscription)):
                history.add_invoice(about)
                customer = history.subscription.customer
                times[customer] = max(time_ns, times.get(customer, 0))
        self.news |= times
        return set(times)

    def _add(self, subscription: Subscription, *, is_event: bool) -> str:
        """Add a subscription's state, and return its customer."""
        is_new = subscription.id not in self._histories
        if is_new:
            self._histories[subscription.id] = History(subscription)
            self._by_customer.setdefault(subscription.customer, []).append(self._histories[subscription.id])
        self._histories[subscription.id].add(subscription, is_event=is_event)
        if is_new and (paused_ns := self._pauses.get(_digest(subscription))):
            self._histories[subscription.id].recall_pause(paused_ns)
        return subscription.customer

    def _derive(self, customer: str, now_ns: int) -> None:
        histories, oldest_ns = self._by_customer[customer], now_ns - _REMEMBERED_NS
        for history in histories:
            history.forget(oldest_ns)
            is_remembered = (history.subscription.state.ended_ns or now_ns) >= oldest_ns
            if is_remembered and (paused_ns := history.unbilled_pause_ns):
                self._pauses[_digest(history.subscription)] = paused_ns
            else:
                self._pauses.pop(_digest(history.subscription), None)
        periods = [
            one
            for history in histories
            for one in history.periods()
            if max(one.end_ns, one.decided_ns) >= oldest_ns
        ]
        self._periods[customer] = periods
        self._ends[customer] = {
            *(bound for one in periods for bound in (one.start_ns, one.end_ns)),
            *(end_ns for history in histories for end_ns in history.scheduled_ends),
        }


def _digest(subscription: Subscription) -> bytes:
    """Return a short key for a subscription, which names no customer."""
    return hashlib.blake2b(subscription.id.encode(), digest_size=8).digest()
