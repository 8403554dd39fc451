"""Decodes row groups of archive files to the arrays that queries use."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_core.library import core
from tallymark_store.archive.event_columns import ID_KINDS, OPERATIONS, VALUE_KINDS
from tallymark_store.archive.lazy_arrow import pa
from tallymark_store.queries.scan.archived_rows import ByteArray, Columns, IntArray

# For each enum column: its labels, and the number that the log uses for the first label.
_LABELS: Final = {"value_kind": (VALUE_KINDS, 1), "operation": (OPERATIONS, 0), "id_kind": (ID_KINDS, 1)}
_ARRAY_BYTES: Final = 400  # the memory overhead of a numpy array


def read_only(array: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Make an array read-only and return it, because queries share it."""
    array.setflags(write=False)
    return array


class Texts(NamedTuple):
    """A list of byte strings: their concatenated bytes, and each string's start and end."""

    data: ByteArray
    bounds: IntArray

    def at(self, index: int) -> bytes:
        """Return one string."""
        start, end = self.bounds[index].tolist()
        return self.data[start:end].tobytes()


_NO_NUMBERS: Final = read_only(np.zeros(1, np.int64))
_NO_CODES: Final = read_only(np.zeros(1, np.int8))
_NO_INDEXES: Final = read_only(np.zeros(1, np.int32))
_NO_TEXTS: Final = Texts(read_only(np.empty(0, np.uint8)), read_only(np.zeros((1, 2), np.int64)))


class DecodedGroup:
    """The columns of a row group decoded so far. Threads share the object, and may add columns.

    Attributes:
        rows: the number of rows in the row group.
        numbers: by column, a number for each row, or a single 0 that stands for all rows. NULL is 0, and an
            unsigned number is stored as the signed number with the same bits. An enumerated column has the
            log's codes. `metric`, `dimensions` and `properties` have each row's index into `texts`.
        texts: by column, its strings in the log's encoding. `value_text` and `id` have a string for each row,
            unless their kind column is a single 0. Ids stay in the file's text form.
    """

    def __init__(self, rows: int) -> None:
        self.rows = rows
        self.numbers: dict[str, npt.NDArray[Any]] = {}
        self.texts: dict[str, Texts] = {}

    @property
    def bytes(self) -> int:
        """Return roughly how much memory the columns take."""
        arrays = [*self.numbers.values(), *(array for texts in tuple(self.texts.values()) for array in texts)]
        return sum(array.nbytes + _ARRAY_BYTES for array in arrays)

    def add(self, table: pa.Table) -> None:
        """Decode more columns. `value_kind` must be decoded before `value_text`, or together with it.

        Raises:
            ValueError: a column has an invalid value.
        """
        for name in sorted(table.column_names):  # sorting puts `value_kind` before `value_text`
            array = _as_one_array(table.column(name))
            numbers = _NO_NUMBERS
            if name in _LABELS:
                numbers = _enum_numbers(array, name)
            elif name == "value_text":
                self.texts[name] = _encode_text_values(array, self.numbers["value_kind"])
            elif name == "id":
                self.texts[name] = _NO_TEXTS if array.null_count == len(array) else _to_texts(array)
            elif name == "metric":
                numbers, self.texts[name] = _to_numpy(array.indices, 0), _to_texts(array.dictionary)
            elif name in ("dimensions", "properties"):
                numbers, self.texts[name] = _encode_property_sets(array, name)
            elif name == "partition":
                numbers = array.to_numpy()
            else:
                numbers = _to_numpy(array, 0).view(np.int64)
            self.numbers[name] = read_only(numbers)  # set last: other threads then see the column as decoded

    def values_at(self, name: str, rows: IntArray) -> npt.NDArray[Any]:
        """Return a column's numeric values at the given rows."""
        # "clip" lets a single number stand for all rows.
        values: npt.NDArray[Any] = self.numbers[name].take(rows, mode="clip")
        return values

    def columns(self, names: Sequence[str], uid: IntArray | None, account: IntArray | None) -> Columns:
        """Return the named columns in the core's format.

        `uid` and `account` are one-element arrays if all rows have the same value, and otherwise None.
        """
        numbers = {name: self.numbers[name] for name in names}
        values = self.texts["value_text"] if "value_text" in numbers else _NO_TEXTS
        sets = self.texts["dimensions"] if "dimensions" in numbers else _NO_TEXTS
        return Columns(
            rows=self.rows,
            uid=numbers.get("metric_uid", _NO_NUMBERS) if uid is None else uid,
            account=numbers["account"] if account is None else account,
            time_ns=numbers["time_ns"],
            append_ns=numbers.get("append_time_ns", _NO_NUMBERS),
            offset=numbers["offset"],
            number=numbers.get("value", _NO_NUMBERS),
            operation=numbers.get("operation", _NO_CODES),
            kind=numbers.get("value_kind", _NO_CODES),
            texts=values.data,
            text_bounds=values.bounds,
            set_of=numbers.get("dimensions", _NO_INDEXES),
            sets=sets.data,
            set_bounds=sets.bounds,
        )


def _as_one_array(column: pa.ChunkedArray) -> pa.Array:
    """Return a column as one array."""
    if column.num_chunks == 1:
        return column.chunk(0)
    if pa.types.is_dictionary(column.type):
        column = column.unify_dictionaries()
    found = column.combine_chunks()
    return found.chunk(0) if isinstance(found, pa.ChunkedArray) else found


def _to_numpy(array: pa.Array, absent: int) -> npt.NDArray[Any]:
    """Convert a numeric Arrow array to numpy, with `absent` in place of NULL."""
    if array.null_count:
        array = array.fill_null(absent)
    numbers: npt.NDArray[Any] = array.to_numpy(zero_copy_only=False)
    return numbers


def _enum_numbers(array: pa.DictionaryArray, name: str) -> npt.NDArray[np.int8]:
    """Translate an enum column's labels to the numbers that the log uses."""
    if array.null_count == len(array):
        return _NO_CODES
    words, base = _LABELS[name]
    try:
        # The last entry stands for NULL.
        numbers = [*(words.index(word) + base for word in array.dictionary.to_pylist()), 0]
    except ValueError:
        raise ValueError(f"{name} has unknown values") from None
    return np.array(numbers, np.int8)[_to_numpy(array.indices, -1)] if any(numbers) else _NO_CODES


def _string_buffers(array: pa.Array) -> tuple[ByteArray, npt.NDArray[np.int32]]:
    """Return the bytes of an array of strings, and their ends: string n is at [ends[n], ends[n + 1])."""
    _, ends, data = array.buffers()
    count, offset = len(array), array.offset
    if ends is None or not count:
        return _NO_TEXTS.data, np.zeros(count + 1, np.int32)
    own_ends = np.frombuffer(ends, np.int32)[offset : offset + count + 1]
    return (_NO_TEXTS.data if data is None else read_only(np.frombuffer(data, np.uint8))), own_ends


def _to_texts(array: pa.Array) -> Texts:
    data, ends = _string_buffers(array)
    bounds = np.empty((len(array), 2), np.int64)
    bounds[:, 0], bounds[:, 1] = ends[:-1], ends[1:]
    return Texts(data, read_only(bounds))


def _encode_text_values(array: pa.Array, kinds: npt.NDArray[np.int8]) -> Texts:
    """Return the values in `value_text` in the log's encoding."""
    if kinds is _NO_CODES:
        return _NO_TEXTS
    data, ends = _string_buffers(array)
    rows = len(array)
    out: ByteArray = np.empty(int(ends[-1]) - int(ends[0]) + 9 * rows, np.uint8)
    bounds = np.empty((max(rows, 1), 2), np.int64)
    if core.encode_text_values(kinds, data, ends, rows, out, bounds) < 0:
        raise ValueError("value_text contains strings that are not numbers")
    return Texts(read_only(out), read_only(bounds))


def _encode_property_sets(array: pa.DictionaryArray, name: str) -> tuple[npt.NDArray[np.int32], Texts]:
    """Return each row's property set index, and the sets in the log's encoding.

    Set 0 is empty.
    """
    if array.null_count == len(array):
        return _NO_INDEXES, _NO_TEXTS
    data, ends = _string_buffers(array.dictionary)
    out: ByteArray = np.empty(len(data), np.uint8)
    bounds = np.empty((len(ends), 2), np.int64)
    if core.property_sets_from_json(data, ends, len(ends) - 1, out, len(out), bounds) < 0:
        raise ValueError(f"{name} contains strings that are not property sets")
    indexes = _to_numpy(array.indices, -1).astype(np.int32) + np.int32(1)
    return indexes, Texts(read_only(out), read_only(bounds))
