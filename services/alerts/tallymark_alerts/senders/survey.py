"""A look at all accounts: what each has to report, before anything is sent.

A look compares usage and ledger of all accounts at once. Usage that was taken back in one hour and added in another leaves the sums
equal. That takes events below 0 or corrections (`moves`), so the accounts concerned are compared by hours then.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from typing import NamedTuple

from tallymark_alerts.senders.due_hours import Task, Tasks
from tallymark_alerts.senders.metrics import Corrections
from tallymark_alerts.senders.moves import Moves
from tallymark_alerts.senders.ports import SenderUsage
from tallymark_alerts.senders.records import Sender
from tallymark_alerts.senders.spans import ScanSpan, looks
from tallymark_alerts.senders.tally import Tally
from tallymark_protocol.periods.zones import ZoneTable


class Surveyed(NamedTuple):
    """A span, and the accounts that have something to do in it."""

    look: ScanSpan
    tasks: Tasks


class Surveyor:
    """Looks at all accounts of one sender.

    Args:
        sender: the sender.
        zone: the clock changes that the metric's days follow.
        books: usage and ledger.
    """

    def __init__(self, sender: Sender, zone: ZoneTable, books: SenderUsage) -> None:
        self._start_ns = sender.start_ns
        self._accounts = frozenset(sender.account_ids)  # empty: all
        self._zone = zone
        self._books = books
        self._moves = Moves()
        self._followed = 0  # the revision of the metric's record that all totals go by

    async def survey(self, now_ns: int, corrections: Corrections, tally: Tally) -> list[Surveyed]:
        """Return what there is to do, and add its amounts to a tally. Raises as `SenderUsage` does."""
        if corrections.revision != self._followed:
            await self._books.follow(corrections.revision)
            self._followed = corrections.revision
        found = []
        for look in looks(self._start_ns, now_ns, self._zone):
            tasks: Tasks = {}
            voided = {}
            if corrections.voids and not look.is_expired:
                voided = await self._books.voided(corrections.voids, look.span)
            for account_id, used in (await self._books.totals(look.span)).items():
                if self._accounts and account_id not in self._accounts:
                    continue
                may_differ = not look.is_expired and self._moves.may_hide(
                    corrections, account_id, used, voided.get(account_id, 0), is_day=look.is_day
                )
                task = Task(used, may_differ)
                if task.is_needed:
                    tally.name(account_id, used)
                    due = tally.expired if look.is_expired else tally.left
                    due[account_id] = due.get(account_id, 0) + used.due
                    tasks[account_id] = task
            found.append(Surveyed(look, tasks))
        return found

    def compared(self, corrections: Corrections, surveyed: Surveyed, undone: AbstractSet[int]) -> None:
        """Note that the hours of accounts were compared, but for `undone` ones."""
        thorough = {one for one, task in surveyed.tasks.items() if task.is_thorough}
        self._moves.compared(corrections, thorough - undone, thorough & undone, is_day=surveyed.look.is_day)
