"""Checks how large a workbook's sheet would become in memory, before it is read.

A sheet is read as a rectangle up to its last column and last row, so a single distant cell takes gigabytes.
This module first finds the rectangle in the workbook's XML, and refuses a rectangle that is nearly empty.
"""

from __future__ import annotations

import re
import zipfile
from collections.abc import Iterator
from html import unescape
from typing import BinaryIO, Final, NamedTuple

from tallymark_protocol.errors import InvalidRequestError

AREA_MAX: Final = 1 << 24  # cells that any sheet may have; each takes some 32 bytes
_EMPTY_MAX: Final = 16  # empty cells for each filled one, in a larger sheet
_PART_BYTES: Final = 4 * 1024 * 1024

_SHEET: Final = re.compile(rb"<(?:\w+:)?sheet\s([^>]*)>")
_RELATION: Final = re.compile(rb"<(?:\w+:)?Relationship\s([^>]*)>")
_ATTRIBUTE: Final = re.compile(rb'([\w:]+)="([^"]*)"')
_LETTERS: Final = re.compile(rb' r="([A-Z]{1,3})[0-9]')  # of a cell's reference, such as XFD5000
_ROW: Final = re.compile(rb' r="[A-Z]{0,3}([0-9]{1,7})"')
_REFERENCE_BYTES: Final = 16  # of ` r="XFD1048576"`

_TABLE: Final = re.compile(rb'<table:table\s[^>]*?table:name="([^"]*)"')
_TABLE_END: Final = b"</table:table>"
_ODS_ROW: Final = b"<table:table-row"
_ODS_ROW_END: Final = b"</table:table-row>"
_CELL: Final = re.compile(rb'<table:table-cell(?:[^>]*number-columns-repeated="([0-9]{1,7})")?')
_WIDE: Final = re.compile(rb'<table:table-cell[^>]*number-columns-repeated="([0-9]{3,7})"[^>]*>')
_HIGH: Final = re.compile(rb'<table:table-row[^>]*number-rows-repeated="([0-9]{3,7})"[^>]*>')
_CONTENT: Final = re.compile(rb"<text:p|office:value")


class _Area(NamedTuple):
    """The rectangle of a sheet."""

    rows: int
    columns: int
    filled: int  # cells with a content


def check_sheets(workbook: BinaryIO, wanted: str | None) -> None:
    """Refuse a workbook with a sheet that is large and nearly empty.

    Args:
        workbook: the file; one that is no zip archive has small sheets only.
        wanted: the only sheet to look at; None: all.

    Raises:
        InvalidRequestError: the message says what to do.
    """
    try:
        with zipfile.ZipFile(workbook) as archive:
            for name, area in _areas(archive, wanted):
                cells = area.rows * area.columns
                if cells > max(AREA_MAX, _EMPTY_MAX * area.filled):
                    raise InvalidRequestError(
                        f"the sheet {name!r:.60} reaches to column {area.columns:,} of row {area.rows:,}, "
                        "but is almost empty: delete the rows and columns between its table and the last cell"
                    )
    except zipfile.BadZipFile, KeyError, OSError, EOFError, NotImplementedError, RuntimeError:
        return  # whoever reads the sheets says what is wrong


def _areas(archive: zipfile.ZipFile, wanted: str | None) -> Iterator[tuple[str, _Area]]:
    names = archive.namelist()
    if "content.xml" in names:
        yield from _ods_areas(archive.read("content.xml"), wanted)
        return
    for name, path in _sheet_files(archive):
        if path in names and path.endswith(".xml") and wanted in {None, name}:
            yield name, _xlsx_area(archive, path)


def _sheet_files(archive: zipfile.ZipFile) -> Iterator[tuple[str, str]]:
    """Yield the sheets' names with their files."""
    targets = {}
    for relation in _RELATION.findall(archive.read("xl/_rels/workbook.xml.rels")):
        found = dict(_ATTRIBUTE.findall(relation))
        targets[found.get(b"Id")] = found.get(b"Target", b"").decode("utf-8", "replace")
    for sheet in _SHEET.findall(archive.read("xl/workbook.xml")):
        found = dict(_ATTRIBUTE.findall(sheet))
        target = targets.get(next((value for key, value in found.items() if key.endswith(b":id")), None), "")
        name = unescape(found.get(b"name", b"").decode("utf-8", "replace"))
        yield name, target.removeprefix("/") if target.startswith("/") else f"xl/{target}"


def _xlsx_area(archive: zipfile.ZipFile, path: str) -> _Area:
    letters: set[bytes] = set()
    rows = filled = 0
    rest = b""
    with archive.open(path) as stream:
        while part := stream.read(_PART_BYTES):
            text = rest + part
            letters.update(_LETTERS.findall(text))
            filled += part.count(b"</c>")
            last = _ROW.match(text, text.rfind(b' r="'))  # rows are in their order
            rows = rows if last is None else max(rows, int(last[1]))
            rest = text[-_REFERENCE_BYTES:]
    return _Area(rows, max(map(_column, letters), default=1), filled)


def _column(letters: bytes) -> int:
    number = 0
    for letter in letters:
        number = 26 * number + letter - 64
    return number


def _ods_areas(text: bytes, wanted: str | None) -> Iterator[tuple[str, _Area]]:
    """Yield the areas of sheets.

    Cells and rows may be written once for many, also empty ones behind the table, which are left out.
    """
    for table in _TABLE.finditer(text):
        name = unescape(table[1].decode("utf-8", "replace"))
        if wanted not in {None, name}:
            continue
        end = text.find(_TABLE_END, table.end())
        sheet = text[table.end() : end if end >= 0 else len(text)]
        last = max((found.start() for found in _CONTENT.finditer(sheet)), default=0)
        sheet = sheet[: sheet.find(_ODS_ROW_END, last)]
        rows = sheet.count(_ODS_ROW) + sum(int(high[1]) - 1 for high in _HIGH.finditer(sheet))
        columns = max((_width(sheet, wide.start()) for wide in _WIDE.finditer(sheet)), default=1)
        yield name, _Area(rows, columns, len(_CONTENT.findall(sheet)))


def _width(sheet: bytes, position: int) -> int:
    """Return how many cells a row has up to its last content, given a position in the row."""
    start, end = sheet.rfind(_ODS_ROW, 0, position), sheet.find(_ODS_ROW_END, position)
    row = sheet[start : end if end >= 0 else len(sheet)]
    last = max((found.start() for found in _CONTENT.finditer(row)), default=0)
    return sum(int(count or 1) for count in _CELL.findall(row, 0, last))
