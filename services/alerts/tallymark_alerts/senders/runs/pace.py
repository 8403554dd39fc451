"""Adapts a sender's rate: faster after each success, slower after each failure. Pure.

A report that is in flight when an outage begins stays open until the endpoint responds again, and may then
need to be settled by hand. A sender therefore starts with one report at a time, doubles that number after
each success, and halves it after each failure.
"""

from __future__ import annotations

from typing import Final

from tallymark_alerts.webhooks.retry_schedule import Throttle, retry_after_ns

ACCOUNTS_MAX: Final = 32  # that are reported at the same time
HOURS_MAX: Final = 8  # of an account that are planned at a time


class Pace:
    """The pace of one sender.

    Attributes:
        accounts: how many accounts may be reported at the same time.
        hours: how many hours of an account may be planned at a time.
    """

    def __init__(self) -> None:
        self.accounts = 1
        self.hours = 1
        self._throttle = Throttle()

    def wait_ns(self, now_ns: int) -> int:
        """Return for how long the endpoint gets no reports."""
        return max(self._throttle.until_ns - now_ns, 0)

    def taken(self, began_ns: int) -> None:
        """Take notice that the endpoint has taken a report that was sent at a time."""
        self._throttle.delivered(began_ns)

    def failed(self, *, began_ns: int, now_ns: int, retry_after: str) -> None:
        """Take notice that the endpoint is overloaded, has failed or can't be reached."""
        self._throttle.slow_down(
            began_ns=began_ns, now_ns=now_ns, wait_ns=retry_after_ns(retry_after, now_ns)
        )
        self.accounts = max(self.accounts // 2, 1)
        self.hours = max(self.hours // 2, 1)

    def widen_accounts(self) -> None:
        """Report more accounts at a time, as the last ones went well."""
        self.accounts = min(self.accounts * 2, ACCOUNTS_MAX)

    def widen_hours(self) -> None:
        """Plan more hours at a time, as the last reports went well."""
        self.hours = min(self.hours * 2, HOURS_MAX)
