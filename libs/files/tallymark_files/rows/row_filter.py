"""Selects the rows of a file that count, by conditions on their cells: `status=ok`, `JobID!=*.*`.

A row counts if it meets all conditions. Several conditions with `=` on one column are alternatives, as in a
query's filters.
"""

from __future__ import annotations

import re
import shlex
import unicodedata
from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tallymark_files.cells.columns import MISSING_TEXTS, Bools, Ints
from tallymark_files.mapping import Condition
from tallymark_protocol.errors import InvalidRequestError

CONDITIONS_MAX: Final = 100
_CHARACTERS_MAX: Final = 1_000  # of a condition
_CONDITION: Final = re.compile(r"([^=]*[^=!<>~\s])\s*(!?=)(?![=~])(.*)", re.DOTALL)
_WILDCARD: Final = re.compile(r"(?<!\\)\*")


def conditions_of(texts: Sequence[str]) -> tuple[Condition, ...]:
    """Parse conditions. Raises InvalidRequestError."""
    if len(texts) > CONDITIONS_MAX:
        raise InvalidRequestError(f"--where: a filter has at most {CONDITIONS_MAX} conditions")
    found = []
    for text in texts:
        match = _CONDITION.fullmatch(text)
        if match is None or len(text) > _CHARACTERS_MAX or re.search("[\ud800-\udfff]", text):
            raise InvalidRequestError(
                f"--where: {text!r:.80} is not of the form COLUMN=TEXT or COLUMN!=TEXT, in which * stands "
                "for any characters"
            )
        found.append(Condition(match[1].strip(), match[3].strip(), is_negated=match[2] == "!="))
    return tuple(found)


def empty_reasons(column: str, cells: pa.Array, indexes: Ints) -> dict[int, str]:
    """Return by index why rows are rejected whose cells are empty, or have a sign such as `-`.

    The reason has the condition that excludes such rows.
    """
    texts = pc.utf8_trim_whitespace(cells.take(pa.array(indexes)).fill_null("")).dictionary_encode()
    conditions = (shlex.quote(f"{column}!={text}") for text in texts.dictionary.to_pylist())
    reasons = [
        f"{column} is empty: fill it in, or leave such rows out with --where {one}" for one in conditions
    ]
    return dict(zip(indexes.tolist(), map(reasons.__getitem__, texts.indices.to_pylist()), strict=True))


class RowFilter:
    """Applies conditions to the rows of one reading of a file.

    Attributes:
        kept: the number of rows that count so far, as `count` was told.
        excluded: the number of the others.
    """

    def __init__(self, conditions: Sequence[Condition]) -> None:
        self._conditions = conditions
        self._unmatched = list(conditions)  # whose pattern no cell has matched so far
        self.kept = self.excluded = 0

    def keeps(self, columns: Mapping[str, pa.Array], count: int) -> Bools:
        """Return which of `count` rows meet the conditions."""
        is_kept: Bools = np.ones(count, np.bool_)
        alternatives: dict[str, Bools] = {}
        for condition in self._conditions:
            matches = _matches(columns[condition.column], condition.pattern)
            if condition in self._unmatched and matches.any():
                self._unmatched.remove(condition)
            if condition.is_negated:
                is_kept &= ~matches
            else:
                alternatives[condition.column] = matches | alternatives.get(condition.column, False)
        for matches in alternatives.values():
            is_kept &= matches
        return is_kept

    def count(self, is_kept: Bools) -> int:
        """Count rows that would be usage without the filter. Return how many of them it excludes."""
        kept = int(np.count_nonzero(is_kept))
        self.kept += kept
        self.excluded += len(is_kept) - kept
        return len(is_kept) - kept

    def finish(self) -> list[str]:
        """Return warnings about conditions that may be misspelt, once the whole file is read.

        Raises:
            InvalidRequestError: no row is left. A misspelt condition would otherwise replace a load with
                nothing.
        """
        if self.excluded and not self.kept:
            raise InvalidRequestError(
                f"no row meets the conditions (--where) {', '.join(map(str, self._conditions)):.300}: a "
                "text must match the whole cell, in the same case"
            )
        return [
            f"no row has {one.pattern!r:.60} in {one.column}, so the condition {one!s:.120} has no effect"
            for one in self._unmatched
            if one.pattern and self.kept
        ]


def _matches(cells: pa.Array, pattern: str) -> Bools:
    """Return which cells match a pattern. A missing cell is an empty text."""
    texts = pc.utf8_trim_whitespace(cells.fill_null(""))
    if not pattern.isascii():  # pyarrow decomposes accents, but doesn't compose them
        texts, pattern = pc.utf8_normalize(texts, "NFD"), unicodedata.normalize("NFD", pattern)
    parts = [
        part.replace(r"\*", "*") for part in _WILDCARD.split("" if pattern in MISSING_TEXTS else pattern)
    ]
    if len(parts) == 1:
        matches = pc.equal(texts, parts[0])
    else:
        matches = pc.match_substring_regex(texts, f"(?s)^{'.*'.join(map(re.escape, parts))}$")
    found: Bools = matches.to_numpy(zero_copy_only=False)
    return found
