"""Detects rows that aren't usage: empty rows, days without usage, units below a header, and sums of rows."""

from __future__ import annotations

from collections import Counter
from typing import Final

import numpy as np
import pyarrow as pa

from tallymark_files.cells.columns import Bools, is_missing_value, missing_in
from tallymark_files.cells.durations import is_duration
from tallymark_files.cells.numbers import sign_shown
from tallymark_files.formats.tables import Rows
from tallymark_files.mapping import Mapping
from tallymark_files.rows.total_rows import TOTAL, is_only_total

# These texts are keys of `left_out` in a preview's JSON. The screen `files.js` looks them up to word them.
SUMS: Final = "rows with the sum of others"
UNFIT: Final = "rows with another sum than the rows above have: the file may lack some"
EMPTY: Final = "rows without usage"
OF_NOBODY: Final = "requests without a user"
FILTERED: Final = "rows that the filter excludes"


def find_no_usage(
    rows: Rows, mapping: Mapping, lacks_account: Bools, left_out: Counter[str]
) -> tuple[Bools, Bools]:
    """Return which rows are no usage, by what they lack, and which of these state a sum without a time.

    Count all in `left_out`.
    """
    is_out: Bools = np.zeros(len(rows.lines), np.bool_)
    is_sum = np.zeros_like(is_out)
    lacks_time = np.zeros_like(is_out) if mapping.time is None else missing_in(rows.columns[mapping.time])
    indexes = np.flatnonzero(lacks_account | lacks_time)
    if not len(indexes):
        return is_out, is_sum
    chosen = pa.array(indexes)
    values = [rows.columns[m.value].take(chosen).to_pylist() for m in mapping.measures if m.value is not None]
    times = [None] * len(indexes)
    if mapping.time is not None:
        times = rows.columns[mapping.time].take(chosen).to_pylist()
    unsure: dict[int, bool] = {}  # by index whether the row has a time
    for number, index in enumerate(indexes.tolist()):
        time = times[number]
        has_time = not _is_missing(time) and TOTAL.search(time or "") is None
        if rows.kind == "log" and lacks_account[index]:
            is_out[index] = True
            left_out[OF_NOBODY] += 1
            continue
        texts = [column[number] for column in values]
        is_usage = any(map(_has_number, texts)) if values else has_time or mapping.time is None
        if lacks_account[index] and not is_usage:
            if all(map(_is_missing, texts)) or not has_time:
                is_out[index] = True
                left_out[EMPTY] += 1
        elif not has_time or lacks_account[index]:
            unsure[index] = has_time
    if unsure:
        for index, fields in rows.fields_of(unsure).items():
            # A sum says so in its first cell; notes may say anything.
            first = next((field.strip() for field in fields if field.strip()), "")
            if is_only_total(first) if unsure[index] else TOTAL.search(first):
                is_out[index] = True
                is_sum[index] = not unsure[index]  # a sum with a time is that of its time
                left_out[SUMS] += 1
    return is_out, is_sum


def _has_number(text: str | None) -> bool:
    return text is not None and (sign_shown(text) is not None or is_duration(text))


def _is_missing(text: str | None) -> bool:
    return text is None or is_missing_value(text)
