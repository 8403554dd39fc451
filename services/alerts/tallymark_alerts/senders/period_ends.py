"""Tracks Stripe billing periods that end in the middle of an hour: usage before and after the end belongs on different invoices.

Every run asks Stripe which periods have ended (`subscriptions`). Stripe finalises an invoice an hour after the period ends, so
the usage up to the end of the period is reported at once, and not at the end of its hour.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tallymark_alerts.senders import subscriptions
from tallymark_alerts.senders.ports import Outlet
from tallymark_alerts.senders.stripe_queries import UntoldError, ask, wait_ns_of
from tallymark_alerts.senders.subscriptions import End
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.limits import QUERY_BUCKETS_MAX
from tallymark_protocol.periods.boundaries import buckets
from tallymark_protocol.periods.instants import SECOND_NS, Period
from tallymark_protocol.periods.zones import ZoneTable

KEPT_NS: Final = 72 * 3_600 * SECOND_NS  # the longest time after which Stripe finalises an invoice
_BEFORE_NS: Final = 3 * 3_600 * SECOND_NS  # which a new process asks for
_OVERLAP_NS: Final = 600 * SECOND_NS  # which is asked for again: a list may lack the last entries
_PAGES_MAX: Final = 100  # of a list that are read at a time


class PeriodEnds:
    """Knows the ends of the last days.

    Args:
        outlet: the way to Stripe.
        zone: the clock changes that the metric's hours follow.

    Attributes:
        problem: why some ends aren't known; "" while all are.
    """

    def __init__(self, outlet: Outlet, zone: ZoneTable) -> None:
        self.problem = ""
        self._outlet = outlet
        self._zone = zone
        self._known: dict[str, set[int]] = {}  # by customer
        self._asked_ns = 0  # up to when all ends are known
        self._ask_ns = 0  # when Stripe is asked next

    def within(self, customer: str, span: Period) -> list[int]:
        """Return when periods of a customer have ended within a span, not at its bounds."""
        return sorted(
            end_ns for end_ns in self._known.get(customer, ()) if span.start_ns < end_ns < span.end_ns
        )

    def has_any(self, span: Period) -> bool:
        """Return whether a period of some customer has ended within a span."""
        return any(self.within(customer, span) for customer in self._known)

    async def follow(self, now_ns: int) -> None:
        """Ask Stripe for what is new. Hours are reported whole while it doesn't answer."""
        if now_ns < self._ask_ns:
            return
        start_ns = max(self._asked_ns - _OVERLAP_NS, now_ns - _BEFORE_NS)
        try:
            # Most subscriptions change at full hours, so that these are left out.
            for hour in buckets(start_ns, now_ns, "hour", self._zone, QUERY_BUCKETS_MAX):
                await self._list(hour, subscriptions.renewed, subscriptions.read_renewed)
            await self._list(Period(start_ns, now_ns), subscriptions.ended, subscriptions.read_ended)
        except (UntoldError, RemoteProtocolError) as error:
            self.problem = f"an hour in which a billing period ends is reported whole, because the ends of periods can't be read from Stripe: {error}"
            self._ask_ns = now_ns + wait_ns_of(error)
            return
        self.problem = ""
        self._asked_ns = now_ns
        self._forget(now_ns - KEPT_NS)

    async def _list(
        self,
        span: Period,
        path: Callable[[Period, str], str],
        read: Callable[[bytes], tuple[list[End], str]],
    ) -> None:
        after = ""
        for _ in range(_PAGES_MAX):
            found, after = read(await ask(self._outlet, path(span, after)))
            for end in found:
                self._known.setdefault(end.customer, set()).add(end.time_ns)
            if not after:
                return

    def _forget(self, before_ns: int) -> None:
        for customer in list(self._known):
            ends = {end_ns for end_ns in self._known[customer] if end_ns >= before_ns}
            if ends:
                self._known[customer] = ends
            else:
                del self._known[customer]
