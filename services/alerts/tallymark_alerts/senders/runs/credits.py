"""Keeps count of the credits that wait for more usage (`stripe.deferrals`). Pure.

A waiting credit stays due in its hour, perhaps for months. Runs skip its account while nothing changes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

from tallymark_alerts.senders.ports import UsageSpan
from tallymark_alerts.senders.runs.survey import Surveyed
from tallymark_alerts.senders.tally import Tally


def unchanged_credits(earlier: Tally, tally: Tally, work: Sequence[Surveyed]) -> dict[int, int]:
    """Return the last run's waiting credits of the accounts that have nothing else to report."""
    return {
        account_id: amount
        for account_id, amount in earlier.waiting.items()
        if tally.left.get(account_id) == amount
        and not any(
            task.is_thorough or task.used.logged.open for one in work if (task := one.tasks.get(account_id))
        )
    }


class WaitingCredits:
    """The credits that wait in one run.

    Attributes:
        by_account: the sum of each account's waiting credits.
    """

    def __init__(self) -> None:
        self.by_account: Counter[int] = Counter()
        self._by_hour: Counter[tuple[int, int]] = Counter()  # by account and the hour's start

    def skip(self, tally: Tally, work: Sequence[Surveyed], still_waits: Callable[[int], bool]) -> None:
        """Remove from a run's work each account whose credit is unchanged and still waits."""
        for account_id in filter(still_waits, tally.waiting):
            self.by_account[account_id] = tally.waiting[account_id]
            for surveyed in work:
                surveyed.tasks.pop(account_id, None)

    def add(self, account_id: int, hour: UsageSpan) -> None:
        """Record that the credit that is due in an hour, or in a part of the hour, has to wait."""
        self.by_account[account_id] += hour.due
        self._by_hour[account_id, hour.span.start_ns] += hour.due

    def without(self, account_id: int, hour: UsageSpan) -> UsageSpan:
        """Return an hour without the credits that wait in its earlier parts."""
        return hour._replace(amount=hour.amount - self._by_hour[account_id, hour.span.start_ns])
