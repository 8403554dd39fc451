"""The dimension file, which holds a partition's older dimension values and combinations (ADR 77).

The core reads it in place, from a mapping. `checkpoints.dimension_writer` writes it. Its parts, in order::

    header                  padded to 128 bytes
    combinations            40 bytes each, by number
    values                  32 bytes each, by number
    texts                   of the values, padded to a multiple of 64 bytes from the file's start
    index of combinations   lines of 64 bytes
    index of values         likewise

`fold/dimensions.h` in the core describes the rows and the lines. The header has the fields of `Contents`, as
64-bit numbers. It is written last, so a file without a header is incomplete.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_core.library import Structure, core
from tallymark_runtime.disk import File, mappings
from tallymark_store.fold.files.file_headers import Header
from tallymark_store.immutable_files import FileDamagedError, ImmutableFile

HEADER_BYTES: Final = 128
COMBINATION_BYTES: Final = 40
VALUE_BYTES: Final = 32
LINE_BYTES: Final = 64
LINE_ENTRIES: Final = 7
_COUNT_MAX: Final = 2**31 - 3  # the core keeps codes in 32 bits


class Contents(NamedTuple):
    """The counts of a dimension file, from which the positions of its parts follow."""

    combinations: int  # including combination 0
    values: int
    seed: int  # of the hashes in its indexes
    salt: int  # of its checks. Each file has its own, so the rows of another file fail them.
    text_bytes: int = 0
    combination_lines: int = 0
    value_lines: int = 0

    @property
    def values_at(self) -> int:
        """The position of the first value."""
        return HEADER_BYTES + COMBINATION_BYTES * self.combinations

    @property
    def texts_at(self) -> int:
        """The position of the first text."""
        return self.values_at + VALUE_BYTES * self.values

    @property
    def combination_index_at(self) -> int:
        """The position of the index of combinations."""
        return -(-(self.texts_at + self.text_bytes) // LINE_BYTES) * LINE_BYTES

    @property
    def value_index_at(self) -> int:
        """The position of the index of values."""
        return self.combination_index_at + LINE_BYTES * self.combination_lines

    @property
    def size(self) -> int:
        """The length of the file."""
        return self.value_index_at + LINE_BYTES * self.value_lines


HEADER: Final = Header(b"TMKDIMEN", 1, "Q" * len(Contents._fields))


def home_lines(entries: int) -> int:
    """Return the number of lines that hashes select in an index of this size: five entries for each."""
    return entries // 5 + 1


class DimensionFile(ImmutableFile):
    """A dimension file. Until `open` has mapped it, every read finds it damaged.

    Attributes:
        counts: the fields of its header.
        native: the core's `tm_dimension_file`. `open` and `close` change it in place.
    """

    HEAD_BYTES = HEADER.size

    @property
    def contents(self) -> str:
        """What the file holds, for messages."""
        return "dimension values"

    def _parse_head(self, head: bytes) -> int:
        self.counts = counts = Contents(*HEADER.unpack(self, head))
        indexes = (counts.combination_lines, counts.combinations), (counts.value_lines, counts.values)
        if not counts.combinations or any(
            entries > _COUNT_MAX or lines < home_lines(entries) for lines, entries in indexes
        ):
            raise self.damage("its header's counts are impossible", 0)
        self._mappings: list[npt.NDArray[np.uint8]] = []  # a thread may still read an earlier one
        self.native = self._view()
        return counts.size

    def _view(self, data: npt.NDArray[np.uint8] | None = None) -> Structure:
        counts = self.counts
        return core.structures["dimension_file"](
            data=data,
            combinations_at=HEADER_BYTES,
            values_at=counts.values_at,
            texts_at=counts.texts_at,
            text_bytes=counts.text_bytes,
            combination_index=(
                counts.combination_index_at,
                counts.combination_lines,
                home_lines(counts.combinations),
            ),
            value_index=(counts.value_index_at, counts.value_lines, home_lines(counts.values)),
            salt=counts.salt,
        )

    def _attach(self, file: File, *, has_head: bool) -> None:  # noqa: ARG002
        data = file.map()
        mappings.expect_random_reads(data)
        self._mappings.append(data)
        self.native.data = data.ctypes.data

    def close(self) -> None:
        """Stop reading the file."""
        self.native.data = None

    @property
    def is_mapped(self) -> bool:
        """Whether a read may wait for the disk. The files of the in-memory disk never do."""
        return bool(self.native.data) and mappings.is_mapped(self._mappings[-1])

    def _check_blocks(self) -> None:
        counts = self.counts
        with self.reading() as file:  # this object's mapping may be of a replaced file
            data = file.map()
        for start, end in (
            (self.HEAD_BYTES, HEADER_BYTES),
            (counts.texts_at + counts.text_bytes, counts.combination_index_at),
        ):
            if data[start:end].any():
                raise self.damage(position=start)
        position = core.find_damaged_dimensions(self._view(data), counts.combinations, counts.values)
        if position >= 0:
            raise self.damage(position=position)

    def check_mapping(self) -> None:
        """Verify every row and line as the core reads them. Raises FileDamagedError."""
        if core.find_damaged_dimensions(self.native, self.counts.combinations, self.counts.values) >= 0:
            raise self.failed_read()

    def failed_read(self) -> FileDamagedError:
        """Return the error for a read by the core that has failed."""
        return self.damage() if self.native.data else self.damage("it is missing, cut or another file")
