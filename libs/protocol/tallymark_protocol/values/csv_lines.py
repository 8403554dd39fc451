"""Writes the lines of every CSV file, so that a spreadsheet runs no customer's text as a formula.

A formula gets an apostrophe wherever a cell may begin. A spreadsheet that splits at semicolons or tabs
ignores the quotes in the middle of a line, so `a;=3+3` becomes `a;'=3+3`. A formula that already has an
apostrophe gets a second apostrophe, so that different texts stay different.

The screens' `field` follows the same rule in the browser.
"""

from __future__ import annotations

import re
from collections.abc import Container, Sequence
from typing import Final

# East Asian spreadsheets also treat the full-width signs as the start of a formula.
_FORMULA: Final = r"""[' "]*[=+\-@＝＋－＠]"""
_GUARDED: Final = re.compile(rf"^(?='*[\t\r]|{_FORMULA})|(?<=[;\t\r\n])(?={_FORMULA})")
_GUARD: Final = re.compile(rf"(?:{_GUARDED.pattern})'")
_QUOTED: Final = re.compile(r'[",;\t\r\n]')
_SPECIAL_LINE: Final = re.compile(rf'[";\t\r\n]|,{_FORMULA}')
_NUMBER: Final = re.compile(r"-[0-9.]+")


def csv_line(cells: Sequence[str], numbers: Container[int] = ()) -> str:
    """Return a row without a line end. In the columns `numbers`, a negative number stays a number."""
    line = ",".join(cells)
    if line.count(",") < len(cells) and not _SPECIAL_LINE.search(f",{line}"):
        return line
    return ",".join(
        cell if column in numbers and _NUMBER.fullmatch(cell) else _field(cell)
        for column, cell in enumerate(cells)
    )


def _field(cell: str) -> str:
    cell = _GUARDED.sub("'", cell)
    return '"' + cell.replace('"', '""') + '"' if _QUOTED.search(cell) else cell


def unguarded(cell: str) -> str:
    """Return a cell without the apostrophes that `csv_line` has added."""
    return _GUARD.sub("", cell) if "'" in cell else cell
