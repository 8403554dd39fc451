"""The counts of caps that the core updates, with their texts, their index and their uncommitted changes (ADR 38)."""

from __future__ import annotations

from bisect import bisect_left
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import CapState, Crossing
from tallymark_core.library import Found, Structure, core
from tallymark_protocol import limits
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_store.fold.tables.growing_arrays import Arena
from tallymark_store.fold.tables.hash_index import Index
from tallymark_store.ledger.caps.tables import Shape
from tallymark_store.ledger.storage.arrays import Bytes, Ints
from tallymark_store.ledger.storage.tables import with_fields

Rows = npt.NDArray[Any]

_TALLY: Final = [("since_ns", "<i8"), ("end_ns", "<i8"), ("used", "<i8")]
# `shape` is the checksum of a `tm_shape`. A checkpoint has these rows while no count has a digest.
_EARLIER_COUNT: Final = np.dtype([("account", "<u8"), *_TALLY, ("shape", "<u4"), ("text", "<u4")])
COUNT: Final = np.dtype([*_EARLIER_COUNT.descr, ("lo", "<i8"), ("hi", "<i8")])
_CHANGE: Final = np.dtype([("offset", "<i8"), ("row", "<i8"), *_TALLY])
_TALLY_FIELDS: Final = [name for name, _ in _TALLY]
TEXT_SHARED, TEXT_VALUES, TEXT_ASSIGNED = range(2**32 - 3, 2**32)  # as in the core
TENTATIVE: Final = 2**63 - 1  # the offset of counts that no record has yet

_SWEEP_NS: Final = 60 * SECOND_NS
_SWEPT_MIN: Final = 1_024  # counts below which no sweep is worth its time
# An account's caps: of each plan and its overrides; of the feature, the default plan, the account and the
# customer.
_HELD_MAX: Final = limits.CAPS_MAX * (2 * limits.SUBSCRIPTIONS_MAX + 4)
_SPARE: Final = (
    2 * _HELD_MAX + limits.CAPS_MAX * limits.FEATURE_THRESHOLDS_MAX
)  # counts that one event may change


def kept(counts: Rows, texts: Bytes, rows: Ints) -> tuple[Rows, Bytes]:
    """Return a copy of some counts, with texts of their own."""
    own, own_texts = np.empty(len(rows), COUNT), np.empty(len(texts), np.uint8)
    return own, own_texts[: core.copy_counts(counts, texts, rows, len(rows), own, own_texts)].copy()


def stored(counts: Rows) -> Rows:
    """Return counts as a checkpoint has them: a replica of an earlier release may have to read it."""
    return counts if counts["lo"].any() or counts["hi"].any() else with_fields(counts, _EARLIER_COUNT)


def loaded(counts: Rows, texts: Bytes) -> Rows:
    """Return the counts of a checkpoint. Raises ValueError."""
    if counts.dtype not in {COUNT, _EARLIER_COUNT}:
        raise ValueError("the counts have other fields")
    places = counts["text"][counts["text"] < TEXT_SHARED].astype(np.int64)
    if (places + 2 > len(texts)).any() or (
        places + 2 + texts[places] + 256 * texts[places + 1].astype(np.int64) > len(texts)
    ).any():
        raise ValueError("a count refers to a missing text")
    return with_fields(counts, COUNT)


def has_shape(counts: Rows, shape: Shape) -> npt.NDArray[np.bool_]:
    """Return which counts belong to a shape."""
    found: npt.NDArray[np.bool_] = (
        (counts["shape"] == shape.checksum) & (counts["lo"] == shape.lo) & (counts["hi"] == shape.hi)
    )
    return found


class Counts:
    """The counts of one ledger.

    Attributes:
        state: `layouts.CapState`.
        crossings: `layouts.Crossing` rows, as many as the state says.
    """

    def __init__(self, salt: int) -> None:
        self._state = Found(CapState.WORDS)
        self.state = self._state.words
        self.crossings: Ints = np.zeros((_HELD_MAX * limits.FEATURE_THRESHOLDS_MAX, Crossing.WORDS), np.int64)
        self._changes = np.zeros(2 * _SPARE, _CHANGE)
        self._others: dict[str, Any] = {"seed": salt}
        self._native: Structure | None = None
        self._sweep_ns = 0
        self.fill(np.zeros(0, COUNT), np.zeros(0, np.uint8))

    def fill(self, counts: Rows, texts: Bytes) -> None:
        """Replace all counts."""
        self._counts = Arena(COUNT, reserve_rows=1 << 26)
        self._texts = Arena(np.uint8, reserve_rows=1 << 31)
        self._index = Index(len(counts))
        self._counts.fill(counts)
        self._texts.fill(texts)
        self.state[CapState.COUNTS], self.state[CapState.TEXT_BYTES] = len(counts), len(texts)
        self._swept = len(counts)
        row = 0
        while row < len(counts):
            self.make_room()
            row = core.index_counts(self.native, row)
        self._native = None

    @property
    def rows(self) -> Rows:
        """All counts, also those whose windows are over."""
        return self._counts.array[: self.state[CapState.COUNTS]]

    @property
    def texts(self) -> Bytes:
        """The values of the counts, each after two bytes with its length."""
        return self._texts.array[: self.state[CapState.TEXT_BYTES]]

    @property
    def memory_bytes(self) -> int:
        """The memory of the counts, their values and their index."""
        return self.rows.nbytes + self.texts.nbytes + self._index.memory_bytes

    def value_of(self, row: int) -> str | None:
        """Return the value of the dimension that a count is for; None for any other count."""
        place, texts = int(self.rows["text"][row]), self._texts.array
        if place >= TEXT_SHARED:
            return None
        return (
            texts[place + 2 : place + 2 + int(texts[place]) + 256 * int(texts[place + 1])].tobytes().decode()
        )

    def with_value(self, rows: Ints, value: str) -> Ints:
        """Return the positions of those of some rows whose counts are for a value."""
        wanted = value.encode(errors="replace")
        found, places = np.arange(len(rows)), self.rows["text"][rows].astype(np.int64)
        for at, byte in enumerate(len(wanted).to_bytes(2, "little") + wanted):
            found = found[self.texts[places[found] + at] == byte]
        return found

    def use(self, **others: Any) -> None:
        """Have the core go by other rules; the names are those of its struct."""
        self._others |= others
        self._native = None

    @property
    def native(self) -> Structure:
        """The caps for the core, which may lack room."""
        if self._native is None:
            arrays = {
                "counts": self._counts.array,
                "texts": self._texts.array,
                "changes": self._changes,
                "crossings": self.crossings,
            }
            self._native = core.structures["caps"](
                **arrays,
                **{f"{name}_capacity": len(rows) for name, rows in arrays.items()},
                index=(self._index.table, self._index.shards),
                state=self._state.array,
                **self._others,
            )
        return self._native

    def make_room(self) -> None:
        """Make room for one more event, but for its crossings."""
        state, self._native = self.state, None
        self._index.make_room()
        self._counts.ensure(state[CapState.COUNTS] + _SPARE)
        self._texts.ensure(state[CapState.TEXT_BYTES] + _SPARE * (2 + limits.PROPERTY_VALUE_BYTES_MAX))
        if state[CapState.CHANGES] + _SPARE > len(self._changes):
            self._changes = np.concatenate([self._changes, np.zeros_like(self._changes)])

    def end(self, rows: Ints, offset: int) -> None:
        """End the windows of some counts, by the record at an offset."""
        first = self.state[CapState.CHANGES]
        if first + len(rows) > len(self._changes):
            self._changes, self._native = (
                np.concatenate([self._changes, np.zeros(len(rows) + _SPARE, _CHANGE)]),
                None,
            )
        changes = self._changes[first : first + len(rows)]
        changes["offset"], changes["row"], changes[_TALLY_FIELDS] = (
            offset,
            rows,
            self.rows[_TALLY_FIELDS][rows],
        )
        self.state[CapState.CHANGES] += len(rows)
        self.rows["end_ns"][rows] = 0

    def sweep_soon(self) -> None:
        """Have the next committed record remove every count whose window is over, however few they are."""
        self._sweep_ns = self._swept = 0

    @property
    def change_bytes(self) -> int:
        """The memory of the tallies that are saved for a rollback."""
        return self.state[CapState.CHANGES] * _CHANGE.itemsize

    def roll_back(self, offset: int) -> None:
        """Take back what the records from an offset on have counted."""
        core.roll_back_counts(self.native, offset)

    def commit(self, end_offset: int, append_ns: int) -> None:
        """Forget the changes below an offset, which are committed; and now and then the counts whose windows were over by then."""
        state = self.state
        if (count := state[CapState.CHANGES]) > _SPARE:
            done = bisect_left(self._changes["offset"], end_offset, hi=count)
            if 4 * done >= 3 * count:
                self._changes[: count - done], state[CapState.CHANGES] = (
                    self._changes[done:count],
                    count - done,
                )
        if append_ns >= self._sweep_ns or state[CapState.COUNTS] > 2 * self._swept + _SWEPT_MIN:
            self._sweep(end_offset, append_ns)

    def _sweep(self, end_offset: int, append_ns: int) -> None:
        changes = self._changes[: self.state[CapState.CHANGES]]
        changes = changes[changes["offset"] >= end_offset]
        is_kept = self.rows["end_ns"] > append_ns
        is_kept[changes["row"]] = True
        has_ended_values = not self._swept and not is_kept.all()
        self._sweep_ns, self._swept = append_ns + _SWEEP_NS, len(is_kept)
        if has_ended_values or 4 * np.count_nonzero(is_kept) < 3 * len(is_kept):
            changes["row"] = is_kept.cumsum()[changes["row"]] - 1
            self._changes = np.concatenate([changes, np.zeros(2 * _SPARE, _CHANGE)])
            self.state[CapState.CHANGES] = len(changes)
            self.fill(*kept(self.rows, self.texts, np.flatnonzero(is_kept)))

    def earlier(self, applied: int, last_ns: int) -> tuple[Rows, Bytes]:
        """Return the running counts as of the folded offset, whose last record was appended at `last_ns`, and their texts."""
        changes, counts = self._changes[: self.state[CapState.CHANGES]], self.rows.copy()
        changes = changes[changes["offset"] >= applied]
        rows, firsts = np.unique(changes["row"], return_index=True)
        for name in _TALLY_FIELDS:
            counts[name][rows] = changes[name][firsts]
        return kept(
            counts,
            self.texts,
            np.flatnonzero((counts["end_ns"] > last_ns) & (counts["text"] != TEXT_ASSIGNED)),
        )
