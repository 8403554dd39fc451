"""Marks the accounts whose levels a backdated change may have shifted, so that the leader restores those levels."""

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

LEVEL: Final = "tallymark.level"  # the property of a change that has the level
_LEVEL_BYTES: Final = LEVEL.encode()


class LevelsWatch(msgspec.Struct, frozen=True, tag="levels_watch", forbid_unknown_fields=True):
    """A metric has levels from now on."""

    uid: int


class LevelsRestored(msgspec.Struct, frozen=True, tag="levels_restored", forbid_unknown_fields=True):
    """The leader has restored the levels of some accounts, or after some loads, as of an offset."""

    as_of: int
    accounts: list[int]
    loads: list[int]


class LevelMarks(msgspec.Struct):
    """The marks of a fold."""

    metrics: list[int] = []  # the uids of those with levels
    accounts: dict[
        int, tuple[int, int]
    ] = {}  # the earliest time that has changed, and the offset of the last cause
    loads: dict[
        int, tuple[int, int]
    ] = {}  # by the uid of a load that was switched: that of its metric, and the offset
    latest_ns: int = 0  # no level is timed later, so a later change shifts none

    def take(self, change: LevelsWatch | LevelsRestored) -> None:
        """Take in a record."""
        if isinstance(change, LevelsWatch):
            self.metrics = sorted({*self.metrics, change.uid})
            return
        for marks, keys in ((self.accounts, change.accounts), (self.loads, change.loads)):
            for key in keys:
                if key in marks and marks[key][1] < change.as_of:
                    del marks[key]

    def slots(self, schemas: SchemaTable) -> frozenset[int]:
        """Return the slots whose events may shift a level at once: those of the metrics, and of their voided events."""
        own = {slot for uid in self.metrics if (slot := schemas.slot_of_uid(uid)) >= 0}
        return frozenset(
            own | {one.slot for slot in own for one in schemas.parts_of(slot) if one.part.subtracts}
        )

    def mark(self, accounts: Iterable[int], since_ns: int, offset: int) -> None:
        """Mark some accounts."""
        for account in accounts:
            self.accounts[account] = min(self.accounts.get(account, (since_ns,))[0], since_ns), offset

    def mark_batch(
        self,
        slots: frozenset[int],
        schemas: SchemaTable,
        batch: tuple[npt.NDArray[np.uint8], npt.NDArray[np.int64]],
        offset: int,
        append_ns: int,
    ) -> None:
        """Take notice of a batch that has events of some `slots`."""
        data, columns = batch
        if (
            columns[C_EVENTS] <= 2
            and _LEVEL_BYTES in data[columns[C_PROPERTY_BYTES] : columns[C_ACCOUNT]].tobytes()
        ):
            self.latest_ns = max(self.latest_ns, read_time(data, columns, 0))
            return  # the leader has set a level, and has cared for the next one
        if columns[C_TIME_ENCODING] == lay.ABSENT and append_ns > self.latest_ns:
            return
        is_watched = np.isin(schemas.metrics_of(data, columns).slots, list(slots))[
            metric_numbers(data, columns)
        ]
        times = sent_times(data, columns)[is_watched]
        times = np.where(times == lay.TIME_ABSENT, append_ns, times)
        if (is_early := times <= self.latest_ns).any():
            accounts = account_numbers(data, columns)[is_watched][is_early]
            self.mark(sorted_distinct(accounts).tolist(), int(times.min()), offset)
