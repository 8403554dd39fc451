"""Recognises logs whose fields are separated by spaces, as those of load balancers and of S3.

A comma or a semicolon inside a field, such as a browser's name, doesn't make such a log a CSV file.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Mapping, Sequence
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from tallymark_files.cells.columns import UnclearError
from tallymark_protocol.errors import InvalidRequestError

_DAY: Final = r"(?:[0-9]{4}[-/][0-9]{2}[-/][0-9]{2}|[0-9]{2}/[A-Z][a-z]{2}/[0-9]{4})"
_TIME = re.compile(rf'(?:^| )["\[]?(?:{_DAY}|1[0-9]{{9}}(?:[0-9]{{3}})?\b)')
_BRACKETED_TIME = re.compile(rf"\[{_DAY}[^\[\]]*\]")
_QUOTED = re.compile(r'"[^"]*"')
_DELIMITER = re.compile(r"[,;|\t]")
_LOOKED_AT: Final = 200  # lines
_FIELDS_MIN: Final = 3
_FIELDS_BEFORE_DELIMITER_MIN: Final = 6  # a CSV cell such as `2026-11-01 10:00:00 +0000 UTC` has fewer
_TIME_FIELDS_MAX: Final = 3  # date, time of day, zone


def begins_with_time(head: bytes) -> bool:
    """Return whether a file begins with a time in brackets, so that its `[` opens no JSON array."""
    return _BRACKETED_TIME.match(head[:100].decode("ascii", "replace")) is not None


def check_not_spaced(lines: Sequence[str]) -> None:
    """Refuse to look for another delimiter in the first lines of a log that is separated by spaces.

    Raises:
        UnclearError: the lines are such a log.
        InvalidRequestError: they are such a log, but a field may have another position in each line.
    """
    texts = [line.rstrip("\r\n") for line in lines[:_LOOKED_AT] if line.strip() and not line.startswith("#")]
    logged = [text for text in texts if _is_logged(text)]
    if not logged or 2 * len(logged) < len(texts):
        return
    widths = {_width(text) for text in logged}
    if texts[0] != logged[0] and (_DELIMITER.search(texts[0]) or _width(texts[0]) not in widths):
        return  # the header of another kind of table
    message = "the file seems to be a log whose columns are separated by spaces"
    if len(widths) == 1:
        raise UnclearError(
            f"{message}: name its delimiter (--delimiter)",
            "delimiter",
            [(" ", "the columns are separated by ' '")],
        )
    raise InvalidRequestError(
        f"{message}, but its lines have {min(widths)} to {max(widths)} fields: save it as CSV. Give "
        "--delimiter ' ' only if the shorter lines lack nothing but their last fields"
    )


def _is_logged(text: str) -> bool:
    """Return whether a line has a time, and fields that only spaces separate."""
    start, *rest = _DELIMITER.split(_QUOTED.sub('""', text), maxsplit=1)
    fields_min = _FIELDS_BEFORE_DELIMITER_MIN if rest else _FIELDS_MIN
    return len(start.split()) >= fields_min and _TIME.search(_QUOTED.sub(_first_word, text)) is not None


def _first_word(quoted: re.Match[str]) -> str:
    return quoted[0].partition(" ")[0]


def _width(text: str) -> int:
    try:
        return len(next(csv.reader([text], delimiter=" ")))
    except csv.Error:
        return 0


def bracketed_times(rows: Sequence[Sequence[str]]) -> tuple[range, ...]:
    """Return the positions of the fields of each time in brackets that most rows have.

    The time `[06/Feb/2026:00:00:38 +0000]` is split into two fields.
    """
    found: list[range] = []
    for row in rows[:_LOOKED_AT]:
        starts = [index for index, field in enumerate(row) if field.startswith("[")]
        spans = (range(start, start + count + 1) for start in starts for count in range(_TIME_FIELDS_MAX))
        found += (
            span
            for span in spans
            if span.stop <= len(row) and _BRACKETED_TIME.fullmatch(" ".join(row[span.start : span.stop]))
        )
    return tuple(span for span in dict.fromkeys(found) if 2 * found.count(span) >= len(rows[:_LOOKED_AT]))


def joined_time(columns: Mapping[str, pa.Array], names: Sequence[str]) -> pa.Array:
    """Return the whole times, without brackets, whose parts some columns have."""
    joined = pc.binary_join_element_wise(*(columns[name] for name in names), " ")
    return pc.replace_substring_regex(joined, r"^\[(.*)\]$", r"\1")
