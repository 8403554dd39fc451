"""A sender with usage and an account at Stripe, in memory and in virtual time."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from tallymark_alerts.senders.report_log import Step

from ..alerts_virtual import BASE_NS, LoopClock, run_virtual
from .senders_fakes import MemoryOutlet, MemoryUsage, reporter_of, sender_from
from .stripe_account import DAY, StripeAccount

START_NS = BASE_NS // DAY * DAY - 3 * DAY


class Scene:
    """A sender that has started three days ago.

    Attributes:
        faults: what happens to the next requests, in order.
    """

    def __init__(self, **changes: Any) -> None:
        self.clock = LoopClock()
        self.usage = MemoryUsage(self.clock.now_ns)
        self.account = StripeAccount(self.clock.now_ns)
        self.faults: list[str] = []
        self.outlet = MemoryOutlet(self.account, lambda: self.faults.pop(0) if self.faults else "")
        self.customers: dict[int, str] = {}
        self.sender = sender_from(START_NS, **changes)
        self.reporter = self.instance()

    def instance(self, outlet: MemoryOutlet | None = None, **changes: Any) -> Any:
        """Return the reporter of another process, perhaps of a changed sender."""
        sender = msgspec.structs.replace(self.sender, **changes)
        return reporter_of(sender, self.usage, outlet or self.outlet, self.clock, customers=self.customers)

    def total(self, customer: str) -> int:
        """Return what Stripe has of a customer."""
        return sum(amount for (one, _), amount in self.account.totals.items() if one == customer)

    def steps(self) -> list[Step]:
        """Return what the report log got, in order."""
        return [step for _, step in self.usage.writes]


def virtual(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run a test in virtual time."""

    def run(**arguments: Any) -> None:
        run_virtual(test(**arguments))

    run.__name__, run.__doc__ = test.__name__, test.__doc__
    return run
