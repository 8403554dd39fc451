"""Reads web server logs in the common and combined formats of nginx and Apache."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tallymark_files.cells.columns import MISSING_TEXTS
from tallymark_files.formats.csv_table import Opener, cut_rows
from tallymark_files.formats.tables import SAMPLE_ROWS, BadRow, Rows, Table, column_of
from tallymark_files.streams.blocks import end_of_lines, pieces

_TEXT: Final = r'(?:[^"\\]|\\.)*'
_LINE: Final = (
    r"^(?:(?P<server>[^ ]+:[0-9]+) )?(?P<address>[^ ]+) [^ ]+ (?P<user>[^ ]+) \[(?P<time>[^\]]+)\] "
    r'"(?P<method>[A-Z]+)? ?(?P<path>[^ "?]*)(?:\?[^ "]*)?(?: [^ "]*)?'
    + _TEXT
    + r'" (?P<status>[0-9]{3}) (?P<bytes>[0-9]+|-)'
    rf'(?: "(?P<referer>{_TEXT})" "(?P<agent>{_TEXT})")?(?: .*)?\r?$'
)
_NAMES: Final = ("server", "address", "user", "time", "method", "path", "status", "bytes", "referer", "agent")
_LOOKED_AT: Final = 20  # lines, of which most have to be those of a log


def is_log(text: bytes) -> bool:
    """Return whether a text begins as a log of requests."""
    lines = text.decode("utf-8", "replace").split("\n", _LOOKED_AT)[:_LOOKED_AT]
    found = sum(re.match(_LINE, line) is not None for line in lines)
    return found > 0 and 2 * found >= sum(map(bool, lines))


class LogTable(Table):
    """A log as a table with a row for each request.

    Args:
        opener: opens the file as UTF-8, at its start.
        head: its first bytes.
        growing: `is_waiting` and `may_be_cut`, as for `pieces`.
    """

    header = _NAMES

    def __init__(self, opener: Opener, head: bytes, **growing: Callable[[], bool]) -> None:
        self.names = [*_NAMES]
        self._opener = opener
        self._growing = growing
        whole = head[: end_of_lines(head) or None]
        self._first = _rows_of(b"\n".join(whole.split(b"\n", SAMPLE_ROWS)[:SAMPLE_ROWS]), 1, self.names)

    def has_points(self, name: str) -> bool:  # noqa: ARG002
        """As `Table`: the server has written its numbers."""
        return True

    def rows(self, wanted: Collection[str]) -> Iterator[Rows]:
        """As `Table`."""
        names = [name for name in self.names if name in wanted]
        with self._opener() as stream:
            for data, line in pieces(stream, 1, end_of_lines, **self._growing):
                yield cut_rows(names, line) if data is None else _rows_of(data, line, names)

    def first_rows(self, more: Collection[str] = ()) -> Rows:  # noqa: ARG002
        """As `Table`."""
        return self._first


def _rows_of(data: bytes, first: int, names: Sequence[str]) -> Rows:
    lines = column_of(data.decode("utf-8", "replace").split("\n"))
    found = pc.extract_regex(lines, _LINE)
    is_request = found.is_valid().to_numpy(zero_copy_only=False)
    indexes = np.flatnonzero(is_request)
    requests = found.take(pa.array(indexes))
    missing = pa.array([*MISSING_TEXTS, "-"])
    columns = {}
    for name in names:
        cells = requests.field(name)
        columns[name] = pc.if_else(pc.is_in(cells, missing), pa.scalar(None, pa.string()), cells)
    bad = [
        BadRow(first + index, f"no request in the log's format: {text.strip()!r:.100}", ())
        for index, text in ((index, lines[index].as_py()) for index in np.flatnonzero(~is_request).tolist())
        if text.strip()
    ]

    def fields_of(wanted: Collection[int]) -> dict[int, Sequence[str]]:
        return {index: [requests.field(name)[index].as_py() or "" for name in _NAMES] for index in wanted}

    return Rows(columns, (indexes + first).tolist(), bad, fields_of, kind="log")
