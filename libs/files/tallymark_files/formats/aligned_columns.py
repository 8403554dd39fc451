"""Reads tables with columns aligned by spaces, as printed by `sqlite3 -column`, `kubectl` and `column -t`.

A line can be split in two ways: at the gaps between its cells, or at the column positions. Only positions
reveal an empty cell, and only gaps handle a cell that is wider than its column. A line is refused if the two
splits differ.
"""

from __future__ import annotations

import io
import re
import unicodedata
from collections.abc import Sequence
from typing import Final, NamedTuple

from tallymark_files.formats.tables import header_row

_CELL = re.compile(r"[^ ]+(?: [^ ]+)*")  # ends at two spaces
_WORD = re.compile(r"[^ ]+")
_RULER = re.compile(r" *[-=]+(?: +[-=]+)+\s*")  # below the header, with a run of dashes for each column
_DELIMITERS = re.compile(r"[,;|\t]")
_SAMPLE_LINES: Final = 200


class Layout(NamedTuple):
    """Where a table's columns are."""

    spans: list[tuple[int, int]]  # by column `[start, end)` of its dashes, or else of its name
    has_ruler: bool

    def fields(self, line: str) -> list[str]:
        """Return a line's cells. A line that doesn't fit the columns has another number of fields."""
        line = line.rstrip("\r\n")
        by_gaps: list[str] = _CELL.findall(line)
        by_position = self._by_position(line)
        if by_position is None:
            return by_gaps
        return [line] if len(by_gaps) == len(self.spans) and by_gaps != by_position else by_position

    def _by_position(self, line: str) -> list[str] | None:
        """Return a line's cells; None unless each of its texts lies under exactly one column."""
        if not line.isascii() and any(map(_has_other_width, line)):
            return None
        bounds: dict[int, tuple[int, int]] = {}  # by column
        for text in (_WORD if self.has_ruler else _CELL).finditer(line):
            columns = [
                n for n, span in enumerate(self.spans) if text.start() < span[1] and span[0] < text.end()
            ]
            if len(columns) != 1:
                return None
            bounds[columns[0]] = (bounds.get(columns[0], text.span())[0], text.end())
        return [line[slice(*bounds.get(column, (0, 0)))] for column in range(len(self.spans))]


class AlignedReader:
    """Reads rows as `csv.reader` does.

    Attributes:
        line_num: the number of lines read so far.
    """

    def __init__(self, text: io.StringIO, layout: Layout) -> None:
        self._text = text
        self._layout = layout
        self.line_num = 0

    def __next__(self) -> list[str]:
        """Return the next line's cells."""
        line = next(self._text)
        self.line_num += 1
        return [] if _RULER.fullmatch(line) else self._layout.fields(line)


def find_layout(lines: Sequence[str], columns_max: int) -> tuple[int, Layout] | None:
    """Return the header's index among a file's first lines, and the layout; None if it has no such table."""
    lines = [line.rstrip("\r\n") for line in lines[:_SAMPLE_LINES]]
    rows = [[] if _RULER.fullmatch(line) else _CELL.findall(line) for line in lines]
    header = header_row(rows)
    if header is None or _DELIMITERS.search(lines[header]):
        return None
    below = lines[header + 1 :]
    has_ruler = bool(below) and _RULER.fullmatch(below[0]) is not None
    matches = _WORD.finditer(below[0]) if has_ruler else _CELL.finditer(lines[header])
    layout = Layout([match.span() for match in matches], has_ruler)
    if not 1 < len(layout.spans) <= columns_max or len(layout.fields(lines[header])) != len(layout.spans):
        return None
    if has_ruler:
        return header, layout
    cells = [layout.fields(line) for line in below if line.strip() and "\t" not in line]
    fitting = sum(len(row) == len(layout.spans) and sum(map(bool, row)) > 1 for row in cells)
    return (header, layout) if 2 * fitting > len(cells) else None


def _has_other_width(character: str) -> bool:
    """Return whether a terminal gives a character another width than 1."""
    return unicodedata.east_asian_width(character) in "WF" or unicodedata.combining(character) > 0
