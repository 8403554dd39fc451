"""Tracks the accounts whose levels a backdated change may have shifted.

A level that a client sets is stored as a change: its difference from the amount before. A change with an
earlier time therefore shifts every later level, until the leader repairs those levels.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_protocol.chunks import layout as lay
from tallymark_protocol.chunks.payload import C_ACCOUNT, C_EVENTS, C_PROPERTY_BYTES, C_TIME_ENCODING
from tallymark_protocol.chunks.single_events import account_numbers, metric_numbers, read_time, sent_times
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold.metrics.schemas import SchemaTable

LEVEL: Final = "tallymark.level"  # the event property that holds the level which the client set
_LEVEL_BYTES: Final = LEVEL.encode()


class LevelsWatch(msgspec.Struct, frozen=True, tag="levels_watch", forbid_unknown_fields=True):
    """Announces that from this record on, clients may set a metric's level instead of sending changes."""

    uid: int


class LevelsRestored(msgspec.Struct, frozen=True, tag="levels_restored", forbid_unknown_fields=True):
    """Reports that the leader has repaired the levels shifted by these accounts and loads below `as_of`."""

    as_of: int
    accounts: list[int]
    loads: list[int]


class StaleLevels(msgspec.Struct):
    """A fold's list of the shifted levels that the leader has yet to repair."""

    metrics: list[int] = []  # the uids of the metrics for which levels are set
    # By account: the earliest event time that changed, and the offset of the latest change.
    accounts: dict[int, tuple[int, int]] = {}
    # By the uid of a load that was applied or reverted: its metric's uid, and the record's offset.
    loads: dict[int, tuple[int, int]] = {}
    latest_ns: int = 0  # the latest time of any level; a change after this time shifts no level

    def apply(self, change: LevelsWatch | LevelsRestored) -> None:
        """Apply a log record about levels."""
        if isinstance(change, LevelsWatch):
            self.metrics = sorted({*self.metrics, change.uid})
            return
        for stale, keys in ((self.accounts, change.accounts), (self.loads, change.loads)):
            for key in keys:
                if key in stale and stale[key][1] < change.as_of:
                    del stale[key]

    def slots(self, schemas: SchemaTable) -> frozenset[int]:
        """Return the slots whose events can shift a level: those of `metrics` and of their voided events."""
        own = {slot for uid in self.metrics if (slot := schemas.slot_of_uid(uid)) >= 0}
        return frozenset(
            own | {one.slot for slot in own for one in schemas.parts_of(slot) if one.part.subtracts}
        )

    def note_change(self, accounts: Iterable[int], since_ns: int, offset: int) -> None:
        """Record that these accounts' levels from `since_ns` on may be stale."""
        for account in accounts:
            self.accounts[account] = min(self.accounts.get(account, (since_ns,))[0], since_ns), offset

    def record_backdated_events(
        self,
        slots: frozenset[int],
        schemas: SchemaTable,
        batch: tuple[npt.NDArray[np.uint8], npt.NDArray[np.int64]],
        offset: int,
        append_ns: int,
    ) -> None:
        """Record the accounts that have backdated events in a batch, for the metrics in `slots`."""
        data, columns = batch
        if (
            columns[C_EVENTS] <= 2
            and _LEVEL_BYTES in data[columns[C_PROPERTY_BYTES] : columns[C_ACCOUNT]].tobytes()
        ):
            self.latest_ns = max(self.latest_ns, read_time(data, columns, 0))
            return  # the leader wrote this level itself, and has already corrected the next level
        if columns[C_TIME_ENCODING] == lay.ABSENT and append_ns > self.latest_ns:
            return
        is_watched = np.isin(schemas.metrics_of(data, columns).slots, list(slots))[
            metric_numbers(data, columns)
        ]
        times = sent_times(data, columns)[is_watched]
        times = np.where(times == lay.TIME_ABSENT, append_ns, times)
        if (is_early := times <= self.latest_ns).any():
            accounts = account_numbers(data, columns)[is_watched][is_early]
            self.note_change(sorted_distinct(accounts).tolist(), int(times.min()), offset)
