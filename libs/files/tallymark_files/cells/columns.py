"""Helpers for columns of text cells, which parse each distinct text only once."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from tallymark_protocol.errors import InvalidRequestError

Ints = npt.NDArray[np.int64]
Bools = npt.NDArray[np.bool_]

_MAY_BE_NUMBER = re.compile(r"\s*[-+]?[0-9]")

# Texts that stand for a missing cell in any column, as databases and their exports write them.
MISSING_TEXTS: Final = ("", "NULL", "null", "\\N")
# Texts that stand for a missing number or time: in a column of texts they may be texts.
_MISSING_VALUES: Final = frozenset(
    {"-", "--", "–", "—", "none", "nil", "nan", "n/a", "na", "#n/a", "<na>", "nat"}
)


class CellError(Exception):
    """A cell can't be parsed; the message says why."""


class UnclearError(InvalidRequestError):
    """A file is ambiguous, and its interpretations give different usage. The user has to choose.

    Attributes:
        option: the setting that decides, such as `decimal_sign`.
        choices: the possible answers, each with what it means.
    """

    def __init__(self, message: str, option: str, choices: list[tuple[str, str]]) -> None:
        super().__init__(message)
        self.option = option
        self.choices = choices


class Read(NamedTuple):
    """A column's cells as numbers."""

    values: Ints  # 0 where there is none
    missing: Bools
    problems: dict[int, str]  # by position why a cell can't be read


class FormSearch:
    """Looks for the form in which one column, or columns that were written alike, have numbers or dates."""

    def __init__(self) -> None:
        self.form = ""  # once a cell has shown it
        self.unclear = ""  # the first cell that has two readings
        self._has_both = False  # whether some cells show one form, and some the other

    @property
    def is_ambiguous(self) -> bool:
        """Whether a cell has two readings, and the other cells don't agree on one."""
        return bool(self.unclear) and (not self.form or self._has_both)

    def _decide(self, shown: dict[str, int]) -> None:
        """Take the form that most cells show. A stray cell of the other form is refused later, by itself."""
        if any(shown.values()):
            self.form = max(shown, key=lambda form: shown[form])
            self._has_both = all(shown.values())


def is_missing_value(text: str) -> bool:
    """Return whether a text stands for a missing number or time."""
    return not text or text.isspace() or text.strip().lower() in _MISSING_VALUES or text in MISSING_TEXTS


def missing_in(cells: pa.Array) -> Bools:
    """Return where cells are null."""
    if not cells.null_count:
        return np.zeros(len(cells), np.bool_)
    found: Bools = cells.is_null().to_numpy(zero_copy_only=False)
    return found


def matching(cells: pa.Array, pattern: str) -> Bools:
    """Return which cells contain a match of a regular expression. A null cell has none."""
    found: Bools = pc.match_substring_regex(cells, pattern).fill_null(False).to_numpy(zero_copy_only=False)
    return found


def problems_of(codes: Ints, reasons: dict[int, str]) -> dict[int, str]:
    """Return problems by row, given each row's index in a column's dictionary, and problems by that index."""
    indexes = np.flatnonzero(np.isin(codes, list(reasons))).tolist() if reasons else []
    return {index: reasons[int(codes[index])] for index in indexes}


def whole_numbers(cells: pa.Array) -> pa.Array:
    """Return a column of plain whole numbers as such. Raises pa.ArrowInvalid if a cell is something else."""
    if len(cells) and not _MAY_BE_NUMBER.match(cells[0].as_py() or "0"):
        raise pa.ArrowInvalid("a name")  # found at once
    numbers = pc.cast(cells, pa.int64())
    pool = cells.buffers()[2] if len(cells) else None
    if pool is not None and (np.frombuffer(pool, np.uint8) | 0x20 == ord("x")).any():
        raise pa.ArrowInvalid("0x10 is no number that people write")  # to pyarrow it is 16
    return numbers


def by_distinct(cells: pa.Array, read: Callable[[str], int]) -> Read:
    """Read each different text of a column once.

    `read` raises CellError for a text without such a meaning.
    """
    encoded = cells.dictionary_encode()
    texts: list[str] = encoded.dictionary.to_pylist()
    found = np.zeros(len(texts) + 1, np.int64)  # the last entry is for null cells
    is_missing = np.zeros(len(texts) + 1, np.bool_)
    is_missing[-1] = True
    reasons: dict[int, str] = {}
    for number, text in enumerate(texts):
        if is_missing_value(text):
            is_missing[number] = True
            continue
        try:
            found[number] = read(text)
        except CellError as error:
            reasons[number] = str(error)
    codes = encoded.indices.fill_null(len(texts)).to_numpy()
    return Read(found[codes], is_missing[codes], problems_of(codes, reasons))
