"""Converts log records to sorted Arrow columns, without running Python code per event.

This module owns the columns of archive files (`file_schema`; docs/reference/archive.md describes them). A
`Slice` consumes the runs of a `RecordCursor` in order. `tables` then sorts the accepted events by (metric
uid, account, time, offset) and builds Arrow tables from them, usually one. The caller limits a slice's events
and bytes. A slice keeps no reference to the log's buffers.

The log stores a property set once for all events that share it, but each metric splits the set by its own
dimensions. A small record can therefore expand into very many strings, so their size per table is limited
(`SETS_BYTES`).
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import DecodingState, Record, SetEntry, TextSpans
from tallymark_core.library import core
from tallymark_runtime.system.memory import MIB, by_memory
from tallymark_store.archive import column_fields as k
from tallymark_store.archive.lazy_arrow import pa, pc
from tallymark_store.archive.metric_names import MetricNames
from tallymark_store.queries.scan.raw_totals import METRIC_INDEXES
from tallymark_store.queries.scan.record_source import ByteArray, IntArray

SORT_KEY: Final = ("metric_uid", "account", "time_ns", "offset")

# The labels of the enum columns, in the order of their numbers in the log. If number 0 means "absent", it
# becomes NULL and the first label has number 1.
VALUE_KINDS: Final = ("text", "uint64")
OPERATIONS: Final = ("none", "add", "remove")
ID_KINDS: Final = ("text", "bytes", "uuid", "int")

# The most bytes of property sets in one table, in the log's encoding. Typical slices stay below it.
SETS_BYTES: Final = by_memory(2 * MIB, 64 * MIB)


_JSON_GROWTH: Final = 6  # a control character becomes \u00xx
_PROPERTY_GROWTH: Final = 8  # JSON's quotes, colon, comma and braces replace three length bytes


_SETS_AT: Final = 12  # the index of the column `dimensions`, which `properties` follows


@functools.cache
def file_schema() -> pa.Schema:
    """Return the Arrow schema of an archive file."""
    name = pa.dictionary(pa.int32(), pa.string())
    word = pa.dictionary(pa.int8(), pa.string())
    return pa.schema(
        [
            pa.field("metric", name, nullable=False),
            pa.field("metric_uid", pa.uint64(), nullable=False),
            pa.field("account", pa.uint64(), nullable=False),
            pa.field("time_ns", pa.int64(), nullable=False),
            pa.field("time_given", pa.bool_(), nullable=False),
            pa.field("append_time_ns", pa.int64(), nullable=False),
            pa.field("value", pa.int64()),
            pa.field("value_text", pa.string()),
            pa.field("value_kind", word),
            pa.field("operation", word, nullable=False),
            pa.field("id", pa.string()),
            pa.field("id_kind", word),
            # A property set is one JSON string, not a column for each key. All files then have the same
            # columns, and a set that many events share is stored once per row group.
            pa.field("dimensions", name),
            pa.field("properties", name),
            pa.field("partition", pa.uint16(), nullable=False),
            pa.field("offset", pa.int64(), nullable=False),
        ]
    )


class MalformedError(Exception):
    """A record is malformed, though its checksum matches; `body` is its position in the buffer."""

    def __init__(self, why: str, body: int) -> None:
        super().__init__(why)
        self.body = body


class _Strings(NamedTuple):
    """A list of strings: their concatenated bytes, and each string's end."""

    pool: ByteArray
    ends: IntArray


class _PropertySets(NamedTuple):
    """A list of property sets in the log's encoding: their bytes, and each property set's start and end."""

    pool: ByteArray
    bounds: IntArray


class Slice:
    """Accumulates the decoded events of a range of the log, for one archive file.

    Args:
        partition: the partition's number.
        names: the metrics, as of the end of the slice or later.
        events_max: an upper bound for the number of offsets in the slice.
    """

    def __init__(self, partition: int, names: MetricNames, events_max: int) -> None:
        self._partition = partition
        self._names = names
        self._wide: IntArray = np.empty((k.WIDE_FIELDS, events_max), np.int64)
        self._narrow: ByteArray = np.empty((k.NARROW_FIELDS, events_max), np.uint8)
        self._ids: list[_Strings] = []
        self._texts: list[_Strings] = []
        self._sets: list[_PropertySets] = []
        self._state: IntArray = np.zeros(DecodingState.WORDS, np.int64)
        self._slots: IntArray = np.empty(METRIC_INDEXES, np.int64)

    @property
    def rows(self) -> int:
        """The number of accepted events so far."""
        return int(self._state[DecodingState.ROWS])

    @property
    def times(self) -> tuple[int, int]:
        """The lowest and the highest event time so far."""
        times = self._wide[k.W_TIME, : self.rows]
        return int(times.min()), int(times.max())

    def add_records(self, data: ByteArray, records: IntArray) -> None:
        """Decode a run of records (`layouts.Record`) whose bytes are in `data`.

        Raises:
            MalformedError: a record is malformed. The slice is unusable afterwards.
        """
        counts = records[:, Record.COUNT]
        events = int(counts.sum())
        names, state = self._names, self._state
        spans: IntArray = np.empty((events, TextSpans.WORDS), np.int64)
        sets: IntArray = np.empty((events, 2), np.int64)
        memo: IntArray = np.full(int(counts.max(initial=0)), -1, np.int64)
        state[DecodingState.RUN_ROWS] = state[DecodingState.SETS] = 0
        columns = core.structures["decoding"](
            wide=self._wide,
            narrow=self._narrow,
            capacity=self._wide.shape[1],
            spans=spans,
            sets=sets,
            memo=memo,
            metrics=self._slots,
            state=state,
        )
        status = core.decode_records(data, len(data), records, len(records), names.table, columns)
        if status != k.DONE:
            why = "it is malformed" if status == k.MALFORMED else "it names a metric that doesn't exist"
            raise MalformedError(why, int(records[state[DecodingState.RECORD], Record.BODY]))
        spans = spans[: state[DecodingState.RUN_ROWS]]
        self._ids.append(self._copy_strings(core.write_ids, data, spans, int(state[DecodingState.ID_BYTES])))
        self._texts.append(
            self._copy_strings(core.write_texts, data, spans, int(state[DecodingState.TEXT_BYTES]))
        )
        self._copy_sets(data, sets[: state[DecodingState.SETS]].copy())

    def _copy_strings(self, write: Any, data: ByteArray, spans: IntArray, bytes_max: int) -> _Strings:
        if not bytes_max:
            return _Strings(np.empty(0, np.uint8), np.zeros(len(spans), np.int64))
        pool: ByteArray = np.empty(bytes_max, np.uint8)
        ends: IntArray = np.empty(len(spans), np.int64)
        used = write(data, spans, len(spans), pool, ends)
        return _Strings(pool[:used].copy(), ends)

    def _copy_sets(self, data: ByteArray, sets: IntArray) -> None:
        if not len(sets):
            return
        pool: ByteArray = np.empty(int((sets[:, 1] - sets[:, 0]).sum()), np.uint8)
        core.copy_property_sets(data, sets, len(sets), pool)
        self._sets.append(_PropertySets(pool, sets))
        self._state[DecodingState.SETS_BEFORE] += len(sets)

    def tables(self) -> Iterator[pa.Table]:
        """Yield all events in sorted tables. Call it once, at the end."""
        rows, names = self.rows, self._names
        if not rows:
            return
        wide, narrow = self._wide[:, :rows], self._narrow[:, :rows]
        slots = wide[k.W_SLOT]
        found = sort_order(
            names.ranks[slots].view(np.uint64),
            wide[k.W_ACCOUNT].view(np.uint64),
            wide[k.W_TIME].view(np.uint64),
        )
        order = found.astype(np.intp)  # convert once; numpy would convert for every column
        slots = _reordered(slots, order)
        codes = sorted(set(names.codes_of))
        index_of = {code: index for index, code in enumerate(codes)}
        code_indexes = np.array([index_of[code] for code in names.codes_of], np.int32)
        kinds = _reordered(narrow[k.B_TEXT_KIND], order)
        id_kinds = _reordered(narrow[k.B_ID_KIND], order)
        arrays = [
            _dict_array(code_indexes[slots], codes),
            pa.array(names.uids[slots]),
            pa.array(_reordered(wide[k.W_ACCOUNT], order).view(np.uint64)),
            pa.array(_reordered(wide[k.W_TIME], order)),
            pa.array(_reordered(narrow[k.B_TIME_GIVEN], order).view(np.bool_)),
            pa.array(_reordered(wide[k.W_APPEND], order)),
            pa.array(_reordered(wide[k.W_VALUE], order), mask=kinds != 0 if kinds.any() else None),
            _reordered_strings(self._texts, narrow[k.B_TEXT_KIND] != 0, found),
            _dict_array(kinds.view(np.int8) - np.int8(1), list(VALUE_KINDS), kinds == 0),
            _dict_array(_reordered(narrow[k.B_OPERATION], order).view(np.int8), list(OPERATIONS)),
            _reordered_strings(self._ids, narrow[k.B_ID_KIND] != 0, found),
            _dict_array(id_kinds.view(np.int8) - np.int8(1), list(ID_KINDS), id_kinds == 0),
            pa.array(np.full(rows, self._partition, np.uint16)),
            pa.array(wide[k.W_OFFSET].take(order)),
        ]
        sets, numbers = _concat_property_sets(self._sets), _reordered(wide[k.W_SET], order)
        at = 0
        while at < rows:
            columns = self._property_columns(sets, numbers[at:], slots[at:])
            count = len(columns[0])
            parts = [array.slice(at, count) for array in arrays]
            parts[_SETS_AT:_SETS_AT] = columns
            yield pa.Table.from_arrays(parts, schema=file_schema())
            at += count

    def _property_columns(
        self, sets: _PropertySets, numbers: IntArray, slots: IntArray
    ) -> list[pa.DictionaryArray]:
        """Return the columns `dimensions` and `properties` for the first rows, as many as SETS_BYTES allows.

        Args:
            sets: the slice's property sets.
            numbers: each row's property set.
            slots: each row's metric.
        """
        rows, names = len(numbers), self._names
        if not len(sets.bounds):
            return [_dict_array(np.zeros(rows, np.int32), [""], np.ones(rows, np.bool_))] * 2
        entries: IntArray = np.empty((rows, SetEntry.WORDS), np.int64)
        found: IntArray = np.empty(rows, np.int64)
        memo: IntArray = np.full(len(sets.bounds), -1, np.int64)
        counted = np.empty(1, np.int64)
        taken = core.list_property_set_entries(
            numbers, slots, rows, names.alike, sets.bounds, SETS_BYTES, memo, entries, found, counted
        )
        count = int(counted[0])
        # Put the strings in log order, in which neighbours are similar and compress better. A property set
        # that several metrics use is ordered by its latest entry; its other entries go at the end.
        latest = memo[memo >= 0]
        is_other = np.ones(count, np.bool_)
        is_other[latest] = False
        order = np.concatenate((latest, np.flatnonzero(is_other)))
        entries = entries[order]
        index_of: IntArray = np.zeros(count + 1, np.int64)
        index_of[1 + order] = np.arange(1, count + 1)
        found = index_of[found[:taken]]
        raw = int((entries[:, SetEntry.SET_END] - entries[:, SetEntry.SET_START]).sum())
        bound = _JSON_GROWTH * raw + _PROPERTY_GROWTH * count
        declared, other = (_Strings(np.empty(bound, np.uint8), np.empty(count, np.int64)) for _ in range(2))
        core.property_sets_to_json(sets.pool, entries, count, names.declared, *declared, *other)
        return [
            _property_set_column(_Strings(text.pool[: int(text.ends.max(initial=0))], text.ends), found)
            for text in (declared, other)
        ]


def _reordered[Word: np.generic](column: npt.NDArray[Word], order: npt.NDArray[np.intp]) -> npt.NDArray[Word]:
    """Return a column's rows in the given order.

    Most columns are constant, and are returned unchanged.
    """
    if (column == column[0]).all():
        return column
    taken: npt.NDArray[Word] = column.take(order)
    return taken


def sort_order(*keys: npt.NDArray[np.uint64]) -> npt.NDArray[np.int32]:
    """Return row numbers in the order of the keys, the first key most significant; the sort is stable."""
    rows = len(keys[0])
    order: npt.NDArray[np.int32] = np.arange(rows, dtype=np.int32)
    if not rows:
        return order
    spare = np.empty_like(order)
    moved = False
    for key in reversed(keys):
        low, high = key.min(), key.max()
        # Skip keys that are constant or already sorted, as append times usually are.
        if low == high or (not moved and core.are_keys_sorted(key, rows)):
            continue
        moved = True
        if core.sort_rows_by_key(key - low, rows, int(high - low).bit_length(), order, spare):
            order, spare = spare, order
    return order


def _string_array(parts: list[_Strings], is_valid: npt.NDArray[np.bool_] | None) -> pa.Array:
    """Concatenate several pools of strings into one Arrow array."""
    count = sum(len(part.ends) for part in parts)
    offsets: npt.NDArray[np.int32] = np.zeros(count + 1, np.int32)
    at, base = 1, 0
    for part in parts:
        offsets[at : at + len(part.ends)] = part.ends + base
        at += len(part.ends)
        base += len(part.pool)
    pool = np.concatenate([part.pool for part in parts]) if parts else np.empty(0, np.uint8)
    bitmap = None if is_valid is None else pa.py_buffer(np.packbits(is_valid, bitorder="little"))
    return pa.Array.from_buffers(pa.string(), count, [bitmap, pa.py_buffer(offsets), pa.py_buffer(pool)])


def _reordered_strings(
    parts: list[_Strings], is_valid: npt.NDArray[np.bool_], order: npt.NDArray[np.int32]
) -> pa.Array:
    if not is_valid.any():
        return pa.nulls(len(order), pa.string())
    return pc.take(_string_array(parts, is_valid), pa.array(order))


def _dict_array(
    indexes: npt.NDArray[Any], words: list[str] | pa.Array, mask: npt.NDArray[np.bool_] | None = None
) -> pa.DictionaryArray:
    if mask is not None and not mask.any():
        mask = None
    indices = pa.array(indexes, mask=mask)
    dictionary = words if isinstance(words, pa.Array) else pa.array(words, pa.string())
    return pa.DictionaryArray.from_arrays(indices, dictionary)


def _concat_property_sets(parts: list[_PropertySets]) -> _PropertySets:
    """Concatenate several lists of property sets."""
    if not parts:
        return _PropertySets(np.empty(0, np.uint8), np.empty((0, 2), np.int64))
    if len(parts) == 1:
        return parts[0]
    bases = np.cumsum([0, *(len(part.pool) for part in parts[:-1])])
    bounds = [part.bounds + base for part, base in zip(parts, bases.tolist(), strict=True)]
    return _PropertySets(np.concatenate([part.pool for part in parts]), np.concatenate(bounds))


def _property_set_column(texts: _Strings, found: IntArray) -> pa.DictionaryArray:
    """Return a dictionary column of property sets. `found` is one plus each row's index, or 0 for none."""
    # Entry 0 is the empty set.
    encoded = _string_array(
        [_Strings(np.empty(0, np.uint8), np.zeros(1, np.int64)), texts], None
    ).dictionary_encode()
    index_of_entry = encoded.indices.to_numpy()
    indexes = index_of_entry[found]
    return _dict_array(indexes, encoded.dictionary, indexes == index_of_entry[0])
