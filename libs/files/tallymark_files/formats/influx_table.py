"""Reads the CSV of InfluxDB: several tables in one file, each with its own annotations and header.

The format is "Annotated CSV" in InfluxDB's reference. Columns are matched by name, because each table may
have other columns, in another order.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Final

import pyarrow as pa

from tallymark_files.cells.columns import UnclearError
from tallymark_files.formats.csv_table import CsvTable, Dialect, Opener, cut_rows, end_of_rows
from tallymark_files.formats.tables import Rows, Table
from tallymark_files.streams.blocks import pieces
from tallymark_protocol.errors import InvalidRequestError

_BOM: Final = b"\xef\xbb\xbf"
_TYPES: Final = rb"string|long|unsignedLong|double|boolean|dateTime|duration|measurement|tag|field|ignored?"
# A header such as `#group,account,value` is no annotation.
_START = re.compile(
    rb'(?:"?#.*\n|\r?\n)*?"?(?:#group"?[,;\t ]"?(?i:true|false)\b|#datatype"?[,;\t ]"?(?:%b)\b'
    rb'|"?[,;\t]"?result"?[,;\t]"?table"?[,;\t])' % _TYPES
)
# The lines above a table's rows: annotations and a header, or the header of a query's result alone.
_HEADING = re.compile(
    rb'^(?:(?:"?#(?:group|datatype|default|constant|concat|timezone)"?[,;\t ].*\n)'
    rb'(?:"?#.*\n|[,;\t\r ]*\n)*(?:.+\n?)?'
    rb'|(?:"")?[,;\t]"?result"?[,;\t]"?table"?[,;\t].*\n?)',
    re.MULTILINE,
)
_ERROR: Final = ["error", "reference"]  # the columns of the table with which a failed query ends


def is_influx(head: bytes) -> bool:
    """Return whether a text begins as InfluxDB's CSV does."""
    text = head.removeprefix(_BOM)
    start = _START.match(text)
    if start is None or re.search(rb"\r[^\r\n]", text):  # InfluxDB ends no line with \r alone
        return False
    heading = _HEADING.search(text)
    return heading is not None and heading.start() < start.end()


class _Part:
    """One of the file's tables, made from the lines above its rows."""

    def __init__(self, heading: bytes, opener: Opener, delimiter: str | None) -> None:
        text = heading.decode("utf-8", "replace")
        delimiter = delimiter or max(",;\t", key=text.count)
        *annotations, names = filter(any, csv.reader(io.StringIO(text, newline=""), delimiter=delimiter))
        names = [name.strip() for name in names]
        self.table = CsvTable(opener, b"", Dialect(delimiter, names, 0, 1, is_spaced=False))
        self.is_error = [name for name in names if name] == _ERROR
        self.defaults: dict[str, str] = {}  # by column what an empty cell stands for
        for first, *others in annotations:
            kind, _, own = first.partition(" ")
            if kind == "#timezone":
                raise InvalidRequestError(
                    "the annotation #timezone isn't read: remove its line, and give the time zone (--zone)"
                )
            if kind == "#default":
                cells = zip(self.table.names, (own, *others), strict=False)
                self.defaults = {name: cell for name, cell in cells if cell}

    def rows(self, data: bytes, line: int, wanted: Collection[str], header: Sequence[str]) -> Rows:
        """Return some of the table's rows. Their whole rows have the columns `header`."""
        names = self.table.names
        found = self.table.parsed(data, line, [name for name in names if name in wanted])
        if self.is_error:
            raise InvalidRequestError(
                f"line {line}: the query failed, so the file lacks rows: export it again. InfluxDB reports "
                f"{data.decode('utf-8', 'replace').strip()!r:.200}"
            )
        columns = {name: found.columns.get(name, pa.nulls(len(found.lines), pa.string())) for name in wanted}
        for name in self.defaults.keys() & columns.keys():
            columns[name] = columns[name].fill_null(self.defaults[name])

        def arranged(fields: Sequence[str]) -> Sequence[str]:
            if len(fields) != len(names):
                return fields
            cells = dict(zip(names, fields, strict=True))
            return [cells.get(name) or self.defaults.get(name, "") for name in header]

        return Rows(
            columns,
            found.lines,
            [row._replace(fields=arranged(row.fields)) for row in found.bad],
            lambda indexes: {index: arranged(fields) for index, fields in found.fields_of(indexes).items()},
        )


class InfluxTable(Table):
    """All tables of a file as one table. A row has missing cells in the columns that its own table lacks.

    Args:
        opener: opens the file as UTF-8, at its start.
        head: its first bytes.
        delimiter: between fields; None: it is found out.
        doubt: why the encoding may be wrong.
        growing: `is_waiting` and `may_be_cut`, as for `pieces`.
    """

    has_all_names = False

    def __init__(
        self,
        opener: Opener,
        head: bytes,
        delimiter: str | None = None,
        *,
        doubt: UnclearError | None = None,
        **growing: Callable[[], bool],
    ) -> None:
        self.doubt = doubt
        self._opener = opener
        self._delimiter = delimiter
        self._growing = growing
        self._sample = head[: _end_of_tables(head) or None]
        headings = dict.fromkeys(_HEADING.findall(self._sample.removeprefix(_BOM)))
        parts = [_Part(heading, opener, delimiter) for heading in headings]
        self.names = [*dict.fromkeys(name for part in parts for name in part.table.names)]
        self.header = self.names

    def rows(self, wanted: Collection[str]) -> Iterator[Rows]:
        """As `Table`."""
        with self._opener() as stream:
            yield from self._rows(pieces(stream, 1, _end_of_tables, **self._growing), wanted)

    def first_rows(self, more: Collection[str] = ()) -> Rows:
        """As `Table`."""
        names = [*dict.fromkeys([*self.names, *more])]
        return _joined([*self._rows([(self._sample, 1)], names)], names)

    def _rows(self, blocks: Iterable[tuple[bytes | None, int]], wanted: Collection[str]) -> Iterator[Rows]:
        """Yield the rows of each block."""
        part: _Part | None = None  # None: above the first table, where only comments are
        for data, first_line in blocks:
            if data is None:
                yield cut_rows([*wanted], first_line)
                continue
            found, line = [], first_line
            for heading, body in _split(data.removeprefix(_BOM) if line == 1 else data):
                part = _Part(heading, self._opener, self._delimiter) if heading else part
                line += heading.count(b"\n")
                if part is not None and (text := body.rstrip(b"\r\n")):
                    found.append(part.rows(text + b"\n", line, wanted, self.header))
                line += body.count(b"\n")
            yield _joined(found, wanted)


def _split(data: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield each heading of a block with the rows below it. The first heading is empty."""
    heading, start = b"", 0
    for match in _HEADING.finditer(data):
        if data.count(b'"', start, match.start()) % 2 == 0:  # not within a quoted cell
            yield heading, data[start : match.start()]
            heading, start = match[0], match.end()
    yield heading, data[start:]


def _end_of_tables(data: bytes) -> int:
    """Return where the last whole row ends. Annotations stay with the header that follows them."""
    end = end_of_rows(data)
    while end and data.startswith((b"#", b'"#', b"\r", b"\n"), start := data.rfind(b"\n", 0, end - 1) + 1):
        end = start
    return end


def _joined(parts: Sequence[Rows], names: Collection[str]) -> Rows:
    """Return the rows of several tables as rows that follow each other."""
    if len(parts) == 1:
        return parts[0]
    nothing = pa.nulls(0, pa.string())

    def fields_of(indexes: Collection[int]) -> dict[int, Sequence[str]]:
        found: dict[int, Sequence[str]] = {}
        start = 0
        for part in parts:
            if own := [index - start for index in indexes if 0 <= index - start < len(part.lines)]:
                found |= {start + index: fields for index, fields in part.fields_of(own).items()}
            start += len(part.lines)
        return found

    lines: list[int] = []
    for part in parts:
        lines += part.lines
    return Rows(
        {name: pa.concat_arrays([nothing, *(part.columns[name] for part in parts)]) for name in names},
        lines,
        [row for part in parts for row in part.bad],
        fields_of,
    )
