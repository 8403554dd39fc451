"""Scans all accounts for usage to report, before anything is sent.

A scan compares the usage and the report log of all accounts at once. Usage that was removed from one hour and
added to another leaves the sums equal. That requires negative events or corrections (`moves`), so the
affected accounts are then compared hour by hour; in days that are too old for Stripe, day by day.

A recent span that needs a damaged file is scanned day by day, without the days that can't be read.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from tallymark_alerts.senders.metrics import Corrections
from tallymark_alerts.senders.ports import SenderUsage, Used
from tallymark_alerts.senders.records import Sender
from tallymark_alerts.senders.runs.due_hours import Task, Tasks, days_of
from tallymark_alerts.senders.runs.moves import Moves
from tallymark_alerts.senders.spans import ScanSpan, scan_spans
from tallymark_alerts.senders.tally import Tally
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.periods.horizons import kept_since
from tallymark_protocol.periods.instants import Period
from tallymark_protocol.periods.zones import ZoneTable


class Surveyed(NamedTuple):
    """A span, and the accounts that have something to do in it."""

    scan: ScanSpan
    tasks: Tasks


class Surveyor:
    """Scans all accounts of one sender.

    Args:
        sender: the sender.
        zone: the clock changes that the metric's days follow.
        usage: reads usage and the report log.
    """

    def __init__(self, sender: Sender, zone: ZoneTable, usage: SenderUsage) -> None:
        self._start_ns = sender.start_ns
        self._next_invoice_ns = sender.next_invoice_ns
        self._accounts = frozenset(sender.account_ids)  # empty: all
        self._zone = zone
        self._usage = usage
        self._moves = Moves()
        self._old_moves = Moves()
        self._piece_moves: dict[tuple[bool, int], Moves] = {}  # by `ScanSpan.key`, for the last run's pieces
        self._followed = 0  # the revision of the metric's record that all totals are known to reflect

    async def survey(self, now_ns: int, corrections: Corrections, tally: Tally) -> list[Surveyed]:
        """Return a run's work, and add its amounts to `tally`. Raises as `SenderUsage` does."""
        if corrections.revision != self._followed:
            await self._usage.follow(corrections.revision)
            self._followed = corrections.revision
        found: list[Surveyed] = []
        scans = deque(scan_spans(self._start_ns, now_ns, self._zone, next_invoice_ns=self._next_invoice_ns))
        while scans:
            scan = scans.popleft()
            has_days = scan.is_recent and not scan.is_day
            with tally.unreadable.skipping(has_figures=not has_days):
                found.append(await self._survey_span(scan, corrections, tally))
                continue
            if has_days:
                days = days_of(scan.span, self._zone)
                scans.extendleft(day._replace(is_piece=True) for day in reversed(days))
            elif scan.is_recent:
                tally.has_all_payers = False
        pieces = [one.scan.key for one in found if one.scan.is_piece]
        self._piece_moves = {key: self._piece_moves[key] for key in pieces}
        return found

    async def _survey_span(self, whole: ScanSpan, corrections: Corrections, tally: Tally) -> Surveyed:
        """Return the work in a span. The tally is unchanged if a read fails."""
        voided = {}
        if corrections.voids and whole.is_recent:
            voided = await self._usage.voided(corrections.voids, whole.span)
        scan, totals = await self._kept_totals(whole)
        if corrections.voids and scan.is_old and totals:
            voided = await self._usage.voided(corrections.voids, scan.span)
        moves = self._moves_of(scan)
        tasks: Tasks = {}
        for account_id, used in totals.items():
            if self._accounts and account_id not in self._accounts:
                continue
            tally.count(account_id, used, is_expired=not scan.is_recent)
            may_differ = not scan.is_expired and moves.may_hide(
                corrections, account_id, used, voided.get(account_id, 0), is_day=scan.is_day
            )
            task = Task(used, may_differ)
            if task.is_needed:
                tally.name(account_id, used)
                due = tally.expired if scan.is_expired else tally.left
                due[account_id] = due.get(account_id, 0) + used.due
                tasks[account_id] = task
        return Surveyed(scan, tasks)

    def _moves_of(self, scan: ScanSpan) -> Moves:
        """Return the record of which accounts were compared hour by hour in a span.

        Each piece has its own record, because comparing one day says nothing about the whole span.
        """
        if scan.is_old:
            return self._old_moves
        return self._piece_moves.setdefault(scan.key, Moves()) if scan.is_piece else self._moves

    async def _kept_totals(self, scan: ScanSpan) -> tuple[ScanSpan, dict[int, Used]]:
        """Return a span without the days that retention has deleted, and its totals.

        These days had nothing to report.
        """
        try:
            return scan, await self._usage.totals(scan.span)
        except InvalidRequestError as error:
            kept_ns = kept_since(error)
            if kept_ns is None or scan.is_recent:
                raise
        if kept_ns >= scan.span.end_ns:
            return scan, {}
        span = Period(kept_ns, scan.span.end_ns)
        return scan._replace(span=span), await self._usage.totals(span)

    def compared(self, corrections: Corrections, surveyed: Surveyed, undone: AbstractSet[int]) -> None:
        """Record that the surveyed accounts were compared hour by hour, except the accounts in `undone`."""
        thorough = {one for one, task in surveyed.tasks.items() if task.is_thorough}
        moves = self._moves_of(surveyed.scan)
        moves.compared(corrections, thorough - undone, thorough & undone, is_day=surveyed.scan.is_day)
