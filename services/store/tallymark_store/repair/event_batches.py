"""Lays out raw events as the columns of a payload, so that the core's own code folds and hashes them.

The buffer has a payload's sections (`chunks.layout`), but no header, chunk table or metric table: the core
reads a payload only through the positions in its `columns`.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Batch
from tallymark_core.library import core
from tallymark_protocol.chunks import payload as p
from tallymark_protocol.chunks.layout import ABSENT, PLAIN, TIME_ABSENT
from tallymark_store.archive.decoded_columns import DecodedGroup, Texts
from tallymark_store.archive.lazy_arrow import pa
from tallymark_store.fold import SchemaTable
from tallymark_store.partition.prepared import Bytes, Ints
from tallymark_store.repair.errors import RecountImpossibleError

# The archive's columns that the fold needs, and those that the hash of an event's id and content needs.
FOLDED_COLUMNS: Final = (
    "metric_uid", "account", "time_ns", "time_given", "append_time_ns", "value", "value_text", "value_kind",
    "operation", "dimensions", "offset",
)  # fmt: skip
HASHED_COLUMNS: Final = (*FOLDED_COLUMNS, "id", "id_kind", "properties")

# The bytes for each event in the columns of fixed width.
_WIDTHS: Final = {
    p.C_ACCOUNT: 8, p.C_METRIC: 2, p.C_VALUE: 8, p.C_TIME: 8, p.C_OPERATION: 1, p.C_PROPERTIES: 4,
    p.C_TEXT_ENDS: 4,
}  # fmt: skip
_PADDING: Final = np.zeros(8, np.uint8)  # the core reads whole words
_NO_SETS: Final = Texts(np.empty(0, np.uint8), np.zeros((1, 2), np.int64))

_Ends = npt.NDArray[np.uint32]


class EventColumns:
    """A table's events in a payload's layout.

    The table has `FOLDED_COLUMNS` or `HASHED_COLUMNS`, and is sorted by offset. The constructor raises
    RecountImpossibleError if the table has a malformed value, or a metric that `schemas` lacks.

    Attributes:
        data: the buffer.
        columns: the positions of the sections in `data`, for all events as one payload.
        slots: the slot of each entry of the payload's metric table.
        property_bytes: the size of all property sets.
    """

    def __init__(self, table: pa.Table, schemas: SchemaTable) -> None:
        self._offsets: Ints = table.column("offset").to_numpy()
        self._append_ns: Ints = table.column("append_time_ns").to_numpy()
        uids, metrics = np.unique(table.column("metric_uid").to_numpy(), return_inverse=True)
        self.slots: Ints = np.array([schemas.slot_of_uid(uid) for uid in uids.tolist()], np.int64)
        if (self.slots < 0).any():
            raise RecountImpossibleError("the archive has events of a metric that isn't in the checkpoint")
        decoded, rows = DecodedGroup(table.num_rows), np.arange(table.num_rows)
        try:
            decoded.add(table.drop_columns(["time_given"]))
        except ValueError as error:
            raise RecountImpossibleError(f"the archive has a malformed event: {error}") from error
        is_timed = table.column("time_given").to_numpy()
        set_numbers, set_ends, set_bytes = _property_sets(decoded, rows)
        id_ends, id_bytes = _event_ids(decoded, rows)
        texts = decoded.texts["value_text"]
        self._text_ends: Ints = np.diff(texts.bounds.take(rows, axis=0, mode="clip")).cumsum()
        sections: dict[int, npt.NDArray[Any]] = {
            p.C_PROPERTY_ENDS: set_ends,
            p.C_PROPERTY_BYTES: set_bytes,
            p.C_ACCOUNT: decoded.values_at("account", rows),
            p.C_METRIC: metrics.astype(np.uint16),
            p.C_VALUE: decoded.values_at("value", rows),
            p.C_TIME: np.where(is_timed, decoded.values_at("time_ns", rows), TIME_ABSENT),
            p.C_OPERATION: decoded.values_at("operation", rows),
            p.C_PROPERTIES: set_numbers,
            p.C_ID_ENDS: id_ends,
            p.C_ID_BYTES: id_bytes,
            p.C_TEXT_ENDS: self._text_ends.astype(np.uint32),
            p.C_TEXT_BYTES: texts.data[: self._text_ends[-1]],
            p.C_END: _PADDING,
        }
        parts = [section.view(np.uint8) for section in sections.values()]
        self.data: Bytes = np.concatenate(parts)
        self.property_bytes = len(set_bytes)
        self.columns: Ints = np.zeros(p.COLUMNS, np.int64)
        self.columns[list(sections)] = np.cumsum([0, *map(len, parts[:-1])])
        self.columns[[p.C_EVENTS, p.C_METRICS, p.C_PROPERTY_SETS]] = len(rows), len(uids), len(set_ends)
        self.columns[p.C_ACCOUNT_ENCODING :] = PLAIN
        self.columns[p.C_ID_ENCODING] = PLAIN if len(id_ends) else ABSENT

    def as_run(self) -> tuple[Bytes, Ints, Ints]:
        """Return the events as a run for `Fold.fold_batches`: its buffer, columns and batches.

        A batch is a range of events with consecutive offsets and one append time.
        """
        is_first = np.ones(len(self._offsets), np.bool_)
        is_first[1:] = (np.diff(self._offsets) != 1) | (np.diff(self._append_ns) != 0)
        firsts = np.flatnonzero(is_first)
        counts = np.diff(firsts, append=len(is_first))
        columns = np.tile(self.columns, (len(firsts), 1))
        columns[:, p.C_EVENTS], columns[:, p.C_ID_ENCODING] = counts, ABSENT
        columns[:, list(_WIDTHS)] += np.outer(firsts, list(_WIDTHS.values()))
        # The ends of text values count from their batch's first text.
        text_starts = np.concatenate(([0], self._text_ends))[firsts]
        columns[:, p.C_TEXT_BYTES] += text_starts
        ends = (self._text_ends - text_starts.repeat(counts)).astype(np.uint32)
        data = self.data.copy()
        data[self.columns[p.C_TEXT_ENDS] : self.columns[p.C_TEXT_BYTES]] = ends.view(np.uint8)
        batches = np.zeros((len(firsts), Batch.WORDS), np.int64)
        batches[:, Batch.BASE_OFFSET] = self._offsets[firsts]
        batches[:, Batch.APPEND_NS] = self._append_ns[firsts]
        batches[:, Batch.SLOTS_END] = len(self.slots)
        return data, columns, batches


def _property_sets(decoded: DecodedGroup, rows: Ints) -> tuple[_Ends, _Ends, Bytes]:
    """Return each event's property set (0: none), and the ends and the bytes of the sets."""
    declared, other = decoded.texts["dimensions"], decoded.texts.get("properties", _NO_SETS)
    pairs = decoded.values_at("dimensions", rows).astype(np.int64) << 32
    if "properties" in decoded.numbers:
        pairs |= decoded.values_at("properties", rows)
    distinct = np.unique(pairs[pairs != 0])
    bounds = declared.bounds[distinct >> 32], other.bounds[distinct & 0xFFFFFFFF] + len(declared.data)
    merged = np.empty(sum(int(np.diff(one).sum()) for one in bounds), np.uint8)
    ends = np.empty(len(distinct), np.uint32)
    core.merge_property_sets(
        np.concatenate((declared.data, other.data)), *bounds, len(distinct), merged, ends
    )
    return distinct.searchsorted(pairs, side="right").astype(np.uint32), ends, merged


def _event_ids(decoded: DecodedGroup, rows: Ints) -> tuple[_Ends, Bytes]:
    """Return the ends and the bytes of the events' ids; both are empty if the table has no such column."""
    if "id" not in decoded.texts:
        return np.empty(0, np.uint32), np.empty(0, np.uint8)
    texts = decoded.texts["id"]
    kinds, bounds = decoded.values_at("id_kind", rows), texts.bounds.take(rows, axis=0, mode="clip")
    ids, ends = np.empty(len(texts.data) + len(rows), np.uint8), np.empty(len(rows), np.uint32)
    used = core.parse_ids(kinds, texts.data, bounds, len(rows), ids, ends)
    if used < 0:
        raise RecountImpossibleError("the archive has a malformed event id")
    return ends, ids[:used]
