"""Helpers for columns of text cells, which parse each distinct text only once."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, NamedTuple, TypeVar

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from tallymark_protocol.errors import InvalidRequestError

T = TypeVar("T")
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


def is_missing_value(text: str) -> bool:
    """Return whether a text stands for a missing number or time."""
    return not text or text.isspace() or text.strip().lower() in _MISSING_VALUES or text in MISSING_TEXTS


def missing_in(cells: pa.Array) -> Bools:
    """Return where cells are null."""
    if not cells.null_count:
        return np.zeros(len(cells), np.bool_)
    found: Bools = cells.is_null().to_numpy(zero_copy_only=False)
    return found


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
    problems: dict[int, str] = {}
    if reasons:
        bad = np.zeros(len(texts) + 1, np.bool_)
        bad[list(reasons)] = True
        problems = {index: reasons[int(codes[index])] for index in np.flatnonzero(bad[codes]).tolist()}
    return Read(found[codes], is_missing[codes], problems)
