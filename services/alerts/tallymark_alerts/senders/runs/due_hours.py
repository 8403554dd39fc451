"""Finds the hours in which accounts have usage to report.

If there are few accounts, each is queried separately. If there are many, as after every full hour, the totals
of all accounts are read hour by hour, newest first, until they explain all differences.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from tallymark_alerts.senders.ports import SenderUsage, UsageSpan, Used
from tallymark_alerts.senders.spans import ScanSpan
from tallymark_alerts.senders.unreadable import Unreadable
from tallymark_protocol.limits import QUERY_BUCKETS_MAX
from tallymark_protocol.periods.boundaries import buckets
from tallymark_protocol.periods.instants import Period
from tallymark_protocol.periods.zones import ZoneTable


class Task(NamedTuple):
    """An account's part of a span."""

    used: Used
    is_thorough: bool  # whether all its hours are compared, as they may differ below equal sums

    @property
    def is_needed(self) -> bool:
        """Whether there is anything to do."""
        return bool(self.used.due or self.used.logged.open or self.is_thorough)


Tasks = dict[int, Task]  # by account


def days_of(span: Period, zone: ZoneTable) -> list[ScanSpan]:
    """Return the days of a span."""
    days = buckets(span.start_ns, span.end_ns, "day", zone, QUERY_BUCKETS_MAX)
    return [ScanSpan(day, is_day=True) for day in days]


async def tasks_of_day(usage: SenderUsage, day: Period, tasks: Mapping[int, Task]) -> Tasks:
    """Return what is to do in one day of a longer span."""
    found = await usage.totals(day)
    parts = {
        account_id: Task(found[account_id], task.is_thorough)
        for account_id, task in tasks.items()
        if account_id in found
    }
    return {account_id: task for account_id, task in parts.items() if task.is_needed}


async def hours_of_one(
    usage: SenderUsage, scan: ScanSpan, account_id: int, task: Task, unreadable: Unreadable
) -> list[UsageSpan]:
    """Return an account's hours that may have something to report, or an open report.

    In a span of several days, a day whose hours can't be read is skipped, and noted in `unreadable`.
    """
    if scan.is_day:
        return await usage.parts(account_id, scan.span, "hour")
    hours: list[UsageSpan] = []
    for day in await usage.parts(account_id, scan.span, "day"):
        if day.due or day.logged.open or (task.is_thorough and scan.is_recent):
            with unreadable.skipping(account_id, has_figures=bool(day.logged.open)):
                hours += await usage.parts(account_id, day.span, "hour")
    return hours


async def hours_of_all(
    usage: SenderUsage, day: Period, tasks: Mapping[int, Task], zone: ZoneTable
) -> dict[int, list[UsageSpan]]:
    """Return the same for many accounts and one day, the oldest hour first."""
    hours: dict[int, list[UsageSpan]] = {account_id: [] for account_id in tasks}
    # What the hours found so far don't explain, by account: usage, and open reports.
    left = {account_id: (task.used.due, task.used.logged.open) for account_id, task in tasks.items()}
    is_thorough = any(task.is_thorough for task in tasks.values())
    for hour in reversed(buckets(day.start_ns, day.end_ns, "hour", zone, QUERY_BUCKETS_MAX)):
        for account_id, used in (await usage.totals(hour)).items():
            if account_id not in hours:
                continue
            hours[account_id].append(UsageSpan(hour, used.amount, used.events, used.logged))
            due, is_open = left.pop(account_id, (0, 0))
            due, is_open = due - used.due, is_open - used.logged.open
            if due or is_open:
                left[account_id] = due, is_open
        if not left and not is_thorough:
            break
    return {account_id: found[::-1] for account_id, found in hours.items()}
