"""Raises pace alerts: a leader periodically scans the accounts of features with `alert_on_pace` (ADR 57).

A scan reads a limited number of accounts in each event loop iteration. It skips accounts without usage in
their running window, and accounts whose recount is due. A later scan checks them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Final

from msgspec.structs import replace

from tallymark_core.layouts import AccountRow
from tallymark_framing.turns import Turns
from tallymark_protocol import limits
from tallymark_protocol.errors import TallymarkError
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_runtime.system.clock import Clock
from tallymark_store.engine.estimates import Estimates
from tallymark_store.fold.rules import V13_PACE_ALERTS
from tallymark_store.ledger.notes import Notes
from tallymark_store.ledger.records import PaceAlert, PaceAlerts
from tallymark_store.ledger.updates.pace_alerts import is_pace_alert_due
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.account_slices import next_accounts

_log = logging.getLogger(__name__)

_INTERVAL_NS: Final = 60 * SECOND_NS  # from the end of one scan to the start of the next
_REST_FACTOR: Final = 9  # the pause after a long scan is this many times as long as the scan
_ALERT_FIELDS: Final = [  # the fields of a `PaceAlert` after its account
    AccountRow.RUNS_OUT_NS,
    AccountRow.RECURRING_USED,
    AccountRow.RECURRING_AMOUNT,
    AccountRow.LEFT,
    AccountRow.WINDOW_START,
    AccountRow.WINDOW_END,
    AccountRow.GRANTED,
]


class PaceWatch:
    """Finds the accounts that will run out of a feature at their present pace, and writes their alerts.

    Args:
        led: returns the partitions that the store leads.
        write: appends a record of alerts. It raises TallymarkError if the leadership has ended.
        estimates: computes each account's pace.
        clock: the store's clock.
    """

    def __init__(
        self,
        led: Callable[[], list[Partition]],
        write: Callable[[Partition, PaceAlerts], None],
        estimates: Estimates,
        clock: Clock,
    ) -> None:
        self._led = led
        self._write = write
        self._estimates = estimates
        self._clock = clock
        self._task: asyncio.Task[int] | None = None
        self._due_ns = 0  # the start of the next scan, on the monotonic clock

    def start_if_due(self) -> None:
        """Start a scan in the background, unless a scan is running or has recently ended."""
        is_running = self._task is not None and not self._task.done()
        if not is_running and self._clock.monotonic_ns() >= self._due_ns and self._watched_features():
            self._task = asyncio.create_task(self.check())

    def close(self) -> None:
        """Cancel the running scan."""
        if self._task is not None:
            self._task.cancel()

    async def check(self) -> int:
        """Scan all accounts once. Return the next end of a day, when paces change without any event."""
        next_ns, began_ns = TIME_END_NS, self._clock.monotonic_ns()
        for partition, feature_index in self._watched_features():
            try:
                await self._raise_feature_alerts(partition, feature_index)
                next_ns = min(
                    next_ns,
                    self._estimates.estimator_of(partition, feature_index).day_end(self._now_ns(partition)),
                )
            except TallymarkError as error:  # the log is full or has failed, or the leadership has ended
                _log.info("partition %d: alerts on the pace are delayed: %s", partition.partition, error)
        ended_ns = self._clock.monotonic_ns()
        self._due_ns = ended_ns + max(_INTERVAL_NS, _REST_FACTOR * (ended_ns - began_ns))
        return next_ns

    def _watched_features(self) -> list[tuple[Partition, int]]:
        return [
            (partition, feature_index)
            for partition in self._led()
            if partition.judged.rules.version >= V13_PACE_ALERTS
            for feature_index in partition.judged.ledger.versions.recount_starts
            if partition.judged.ledger.features[feature_index].feature.alert_on_pace
        ]

    def _now_ns(self, partition: Partition) -> int:
        return partition.judged.stamp(self._clock.now_ns())

    async def _raise_feature_alerts(self, partition: Partition, feature_index: int) -> None:
        cursor, epoch, turns = 0, partition.epoch, Turns()
        while cursor >= 0 and partition.epoch == epoch:
            accounts, cursor = next_accounts(partition, feature_index, cursor)
            while len(accounts):
                await self._estimates.wait_readable(partition, feature_index, accounts.tolist())
                if partition.epoch != epoch or (partition, feature_index) not in self._watched_features():
                    return
                ledger, now_ns = partition.judged.ledger, self._now_ns(partition)
                rows = self._estimates.estimator_of(partition, feature_index).rows(
                    accounts, now_ns, partial(_may_be_due, ledger.notes, feature_index, now_ns)
                )
                accounts, rows = accounts[len(rows) :], rows[rows[:, AccountRow.RUNS_OUT_NS] != 0]
                found = map(_alert_of, rows.tolist())
                if due := [
                    one for one in found if is_pace_alert_due(ledger.notes, feature_index, one, now_ns)
                ]:
                    self._write(partition, PaceAlerts(ledger.features[feature_index].uid, due))
                await turns.pause()
            await turns.pause()


def _alert_of(row: list[int]) -> PaceAlert:
    return PaceAlert(
        row[AccountRow.ACCOUNT] & limits.ACCOUNT_ID_MAX, *(row[field] for field in _ALERT_FIELDS)
    )


def _may_be_due(notes: Notes, feature_index: int, now_ns: int, row: list[int]) -> bool:
    """Return whether an alert would be due for a row's run-out date, or for any later date."""
    alert = _alert_of(row)
    after_window = replace(alert, runs_out_ns=max(alert.runs_out_ns, alert.end_ns))
    return any(is_pace_alert_due(notes, feature_index, one, now_ns) for one in (alert, after_window))
