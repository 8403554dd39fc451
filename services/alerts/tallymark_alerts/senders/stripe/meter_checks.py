"""Fetches and periodically checks the Stripe meter to which a sender reports."""

from __future__ import annotations

from typing import Final

from tallymark_alerts.senders.ports import Outlet
from tallymark_alerts.senders.stripe import meters
from tallymark_alerts.senders.stripe.meters import Meter
from tallymark_alerts.senders.stripe.queries import UntoldError, ask, wait_ns_of
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.periods.instants import SECOND_NS

_EVERY_NS: Final = 3_600 * SECOND_NS
_PAGES_MAX: Final = 100  # that are read at a time


class OwnMeter:
    """Checks whether the meter fits, at the start and each hour with reports.

    Args:
        outlet: the way to Stripe.
        event_name: of the meter.

    Attributes:
        id: of the meter; "" if nobody knows it.
        fault: why nothing can be reported; "" if something can, or if nobody knows.
        problem: what people should know, though reports go on.
    """

    def __init__(self, outlet: Outlet, event_name: str) -> None:
        self.id = ""
        self.fault = ""
        self.problem = ""
        self._outlet = outlet
        self._event_name = event_name
        self._ask_ns = 0  # when Stripe is asked next

    async def follow(self, now_ns: int) -> None:
        """Check the meter if it is time."""
        if now_ns < self._ask_ns:
            return
        try:
            found = await self.find()
        except (UntoldError, RemoteProtocolError) as error:
            self.problem = f"can't check whether Stripe's meter sums the reports: {error}"
            self._ask_ns = now_ns + wait_ns_of(error)
            return
        self.id = next((one.id for one in found if one.status == "active"), "")
        self.fault = meters.fault_of(found, self._event_name)
        self.problem = meters.caveat_of(found, self._event_name)
        self._ask_ns = now_ns + _EVERY_NS

    async def find(self) -> list[Meter]:
        """Return the meters with the event name: one, but for deactivated ones.

        Raises UntoldError and RemoteProtocolError.
        """
        found: list[Meter] = []
        after = ""
        for _ in range(_PAGES_MAX):
            page, after = meters.read_page(await ask(self._outlet, meters.page(after)))
            found += [one for one in page if one.event_name == self._event_name]
            if not after:
                return found
        raise UntoldError("Stripe has too many meters")
