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

# By column: its words, and the number of the first word in the log.
_WORDS: Final = {"value_kind": (VALUE_KINDS, 1), "operation": (OPERATIONS, 0), "id_kind": (ID_KINDS, 1)}
_ARRAY_BYTES: Final = 400  # of memory that an array takes beside its data


def read_only(array: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return the array, which nobody may write to from now on: queries share it."""
    array.setflags(write=False)
    return array


class Texts(NamedTuple):
    """Byte strings: all bytes, and the start and the end of each string."""

    data: ByteArray
    bounds: IntArray

    def at(self, place: int) -> bytes:
        """Return one string."""
        start, end = self.bounds[place].tolist()
        return self.data[start:end].tobytes()


_NO_NUMBERS: Final = read_only(np.zeros(1, np.int64))
_NO_WORDS: Final = read_only(np.zeros(1, np.int8))
_NO_PLACES: Final = read_only(np.zeros(1, np.int32))
_NO_TEXTS: Final = Texts(read_only(np.empty(0, np.uint8)), read_only(np.zeros((1, 2), np.int64)))


class DecodedGroup:
    """The columns of a row group that queries have asked for. Threads share it, and add further columns.

    Attributes:
        rows: of the row group.
        numbers: by column a number for each row, or a single 0 for all rows. NULL is 0, and an unsigned
            number is the signed number of the same bits. A word has its number in the log. `metric`,
            `dimensions` and `properties` have the place of each row's text in `texts`.
        texts: by column its texts, in the form that they have in the log. `value_text` and `id` have a text
            for each row, unless the kinds of their rows are a single 0. An id is a text as the file has it.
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
        """Decode further columns. `value_text` comes with `value_kind`, or later.

        Raises:
            ValueError: a column has a value that no event has.
        """
        for name in sorted(table.column_names):  # a kind comes before its texts
            array = _whole(table.column(name))
            numbers = _NO_NUMBERS
            if name in _WORDS:
                numbers = _words_of(array, name)
            elif name == "value_text":
                self.texts[name] = _tagged_texts(array, self.numbers["value_kind"])
            elif name == "id":
                self.texts[name] = _NO_TEXTS if array.null_count == len(array) else _texts_of(array)
            elif name == "metric":
                numbers, self.texts[name] = _filled(array.indices, 0), _texts_of(array.dictionary)
            elif name in ("dimensions", "properties"):
                numbers, self.texts[name] = _property_sets(array, name)
            elif name == "partition":
                numbers = array.to_numpy()
            else:
                numbers = _filled(array, 0).view(np.int64)
            self.numbers[name] = read_only(numbers)  # last: other threads take the column for complete

    def of_rows(self, name: str, rows: IntArray) -> npt.NDArray[Any]:
        """Return the numbers of some rows in a column."""
        return self.numbers[name].take(rows, mode="clip")  # a single number stands for all rows

    def columns(self, names: Sequence[str], uid: IntArray | None, account: IntArray | None) -> Columns:
        """Return the named columns as the core takes them.

        `uid`, `account`: the value of all rows, if they have one.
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
            operation=numbers.get("operation", _NO_WORDS),
            kind=numbers.get("value_kind", _NO_WORDS),
            texts=values.data,
            text_bounds=values.bounds,
            set_of=numbers.get("dimensions", _NO_PLACES),
            sets=sets.data,
            set_bounds=sets.bounds,
        )


def _whole(column: pa.ChunkedArray) -> pa.Array:
    """Return a column as one array."""
    if column.num_chunks == 1:
        return column.chunk(0)
    if pa.types.is_dictionary(column.type):
        column = column.unify_dictionaries()
    found = column.combine_chunks()
    return found.chunk(0) if isinstance(found, pa.ChunkedArray) else found


def _filled(array: pa.Array, absent: int) -> npt.NDArray[Any]:
    """Return an array of numbers with a number in place of NULL."""
    if array.null_count:
        array = array.fill_null(absent)
    numbers: npt.NDArray[Any] = array.to_numpy(zero_copy_only=False)
    return numbers


def _words_of(array: pa.DictionaryArray, name: str) -> npt.NDArray[np.int8]:
    """Return the numbers that the words of a column have in the log."""
    if array.null_count == len(array):
        return _NO_WORDS
    words, base = _WORDS[name]
    try:
        # The last entry stands for NULL.
        numbers = [*(words.index(word) + base for word in array.dictionary.to_pylist()), 0]
    except ValueError:
        raise ValueError(f"{name} has unknown values") from None
    return np.array(numbers, np.int8)[_filled(array.indices, -1)] if any(numbers) else _NO_WORDS


def _bytes_of(array: pa.Array) -> tuple[ByteArray, npt.NDArray[np.int32]]:
    """Return the bytes of an array of strings, and their ends: string n is at [ends[n], ends[n + 1])."""
    _, ends, data = array.buffers()
    count, offset = len(array), array.offset
    if ends is None or not count:
        return _NO_TEXTS.data, np.zeros(count + 1, np.int32)
    own_ends = np.frombuffer(ends, np.int32)[offset : offset + count + 1]
    return (_NO_TEXTS.data if data is None else read_only(np.frombuffer(data, np.uint8))), own_ends


def _texts_of(array: pa.Array) -> Texts:
    data, ends = _bytes_of(array)
    bounds = np.empty((len(array), 2), np.int64)
    bounds[:, 0], bounds[:, 1] = ends[:-1], ends[1:]
    return Texts(data, read_only(bounds))


def _tagged_texts(array: pa.Array, kinds: npt.NDArray[np.int8]) -> Texts:
    """Return the values that are texts, in the form that they have in the log."""
    if kinds is _NO_WORDS:
        return _NO_TEXTS
    data, ends = _bytes_of(array)
    rows = len(array)
    out: ByteArray = np.empty(int(ends[-1]) - int(ends[0]) + 9 * rows, np.uint8)
    bounds = np.empty((max(rows, 1), 2), np.int64)
    if core.tag_texts(kinds, data, ends, rows, out, bounds) < 0:
        raise ValueError("value_text contains strings that are not numbers")
    return Texts(read_only(out), read_only(bounds))


def _property_sets(array: pa.DictionaryArray, name: str) -> tuple[npt.NDArray[np.int32], Texts]:
    """Return which property set each row has, and the sets in the form that they have in the log.

    Set 0 is empty.
    """
    if array.null_count == len(array):
        return _NO_PLACES, _NO_TEXTS
    data, ends = _bytes_of(array.dictionary)
    out: ByteArray = np.empty(len(data), np.uint8)
    bounds = np.empty((len(ends), 2), np.int64)
    if core.parse_sets(data, ends, len(ends) - 1, out, len(out), bounds) < 0:
        raise ValueError(f"{name} contains strings that are not property sets")
    places = _filled(array.indices, -1).astype(np.int32) + np.int32(1)
    return places, Texts(read_only(out), read_only(bounds))
