"""Reads CSV files in any dialect.

pyarrow parses a few megabytes at a time. A block that pyarrow refuses, or that contains multi-line cells or
empty lines, is parsed with Python's `csv`, which is slower but reports which row is invalid and why.
"""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Final, NamedTuple

import pyarrow as pa
import pyarrow.csv

from tallymark_files.cells.columns import MISSING_TEXTS, UnclearError
from tallymark_files.formats.aligned_columns import AlignedReader, Layout, find_layout
from tallymark_files.formats.spaced_logs import bracketed_times, check_not_spaced, joined_time
from tallymark_files.formats.tables import (
    SAMPLE_ROWS,
    BadRow,
    Rows,
    Table,
    column_of,
    header_row,
    unique_names,
)
from tallymark_files.streams.blocks import PIECE_BYTES_MAX, count_lines, pieces
from tallymark_files.streams.compression import HEAD_BYTES
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.values.csv_lines import unguarded

REJECTED_COLUMNS: Final = ("rejected_line", "rejected_reason")  # the first columns of a file of rejected rows
OPTIONS_COLUMN: Final = "rejected_options"  # the last one: with which options the row's file was loaded
FIELD_BYTES_MAX: Final = 1024 * 1024
_DELIMITERS: Final = ",;\t|"
_SEP_LINE = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)
_FENCE: Final = "```"  # around a table in a chat or a README
# Lines that programs draw around a table in a terminal or a README, and the count below it.
_DRAWN = re.compile(r"[\s|+:=-]*--[\s|+:=-]*|\(?[0-9]+ rows?\)?( in set.*)?\s*")
_BOX = re.compile(r"\s*[┌╭┏╔][─━═]")  # the top of a box around a table
_ALIGNED_COLUMNS_MAX: Final = 200
_FIELDS: Final = "#Fields:"  # names the columns of a web server's log (W3C); other lines with # are comments

NOT_UTF8: Final = "the row isn't UTF-8 text: say which encoding the file has (--encoding)"
CUT: Final = (
    "the last line has no line end, so it may be cut off, and is rejected; run again when the line is "
    "complete: stored rows aren't counted twice"
)

Opener = Callable[[], AbstractContextManager[io.BufferedReader]]


class Dialect(NamedTuple):
    """How a file's rows are written, and where they begin."""

    delimiter: str
    names: list[str]  # as the header has them; `column 1` and so on if there is none
    begin: int  # the bytes before the first row below the header
    line: int  # the number of that row's first line
    is_spaced: bool  # whether a space follows each delimiter
    has_comments: bool = False
    is_drawn: bool = False  # whether lines are drawn around cells, which then have spaces
    layout: Layout | None = None  # of columns that are aligned by spaces, and have no delimiter
    # The positions of the fields of each time in brackets. The first of these columns gets the whole time.
    times: tuple[range, ...] = ()


def dialect_of(head: bytes, delimiter: str | None = None) -> Dialect:
    """Find out how a file that begins with these bytes of UTF-8 is written.

    Raises:
        UnclearError: the file is a log that is separated by spaces.
        InvalidRequestError: there is no table.
    """
    text = head.decode("utf-8", "surrogateescape")
    lines = list(io.StringIO(text, newline=""))
    if len(lines) > 1 and len(head) >= HEAD_BYTES and not lines[-1].endswith(("\n", "\r")):
        lines.pop()
    skipped = 0
    fields = next((number for number, line in enumerate(lines[:10]) if line.startswith(_FIELDS)), None)
    if fields is not None and all(line.startswith("#") for line in lines[:fields]):
        return _log_dialect(lines, fields)
    while lines and (
        not lines[0].strip()
        or lines[0].startswith(_FENCE)
        or _SEP_LINE.fullmatch(lines[0])
        or _DRAWN.fullmatch(lines[0])
    ):
        if (marked := _SEP_LINE.fullmatch(lines[0])) and delimiter is None:
            delimiter = marked[1]
        skipped += len(lines.pop(0).encode("utf-8", "surrogateescape"))
    removed = text.count("\n", 0, skipped) if skipped else 0
    if not lines:
        raise InvalidRequestError("the file is empty: a table starts with a line of column names")
    if lines[0].startswith(",".join(REJECTED_COLUMNS)):
        delimiter = ","  # so that it loads with the same options as the original file
    if _BOX.match(lines[0]):
        raise InvalidRequestError(
            "the table is drawn in a box for a terminal, where programs cut off rows and cells: save it as "
            "CSV, as with sqlite3 -csv"
        )
    if delimiter is None and (aligned := find_layout(lines, _ALIGNED_COLUMNS_MAX)) is not None:
        header, layout = aligned
        begin = skipped + sum(len(line.encode("utf-8", "surrogateescape")) for line in lines[: header + 1])
        names = layout.fields(lines[header])
        return Dialect(" ", names, begin, removed + header + 2, is_spaced=True, layout=layout)
    if delimiter is None:
        check_not_spaced(lines)
    chosen = delimiter or _delimiter_of(lines)
    spaced = 0 < lines[0].count(chosen) == lines[0].count(chosen + " ")
    rows: list[list[str]] = []
    ends: list[int] = []  # by row the number of its last line
    reader = csv.reader(lines, delimiter=chosen, skipinitialspace=spaced)
    try:
        for row in reader:
            rows.append(row)
            ends.append(reader.line_num)
            if len(rows) == SAMPLE_ROWS:
                break
    except csv.Error as error:
        if not rows:
            raise InvalidRequestError(f"the first line can't be read as CSV: {error}") from None
    found = header_row(rows)
    taken = ends[found] if found is not None else 0
    above = lines[taken - 1] if taken else ""
    if taken < len(lines) and _DRAWN.fullmatch(lines[taken]):
        taken += 1
    begin = skipped + sum(len(line.encode("utf-8", "surrogateescape")) for line in lines[:taken])
    names = rows[found] if found is not None else [""] * max(map(len, rows))
    below = rows[found + 1 :] if found is not None else rows
    has_rejects = names[:2] == [*REJECTED_COLUMNS]
    if has_rejects:
        names = [*map(unguarded, names)]
        below = [[*map(unguarded, row)] for row in below]
    names = [name.strip() for name in _with_ends(names, below)]
    spaced = found is not None and 0 < above.count(chosen) == above.count(chosen + " ")
    is_drawn = chosen == "|" and any(map(_DRAWN.fullmatch, lines[: taken + 1]))
    # The rejected rows of a log have commas, and the log's columns without names.
    times = bracketed_times(below) if chosen == " " or (has_rejects and "" in names) else ()
    return Dialect(chosen, names, begin, removed + taken + 1, spaced, is_drawn=is_drawn, times=times)


def _with_ends(names: list[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the header's names, plus an empty name for each extra delimiter at the end of most rows."""
    widths = Counter(len(row) for row in rows if any(row))
    width = max(widths, key=lambda width: widths[width], default=0)
    is_empty = not any("".join(row[len(names) :]).strip() for row in rows if len(row) == width)
    return [*names, *[""] * (width - len(names))] if is_empty else names


def _log_dialect(lines: Sequence[str], fields: int) -> Dialect:
    rows = [line for line in lines if not line.startswith("#")]
    delimiter = "\t" if rows and "\t" in rows[0] else " "
    begin = sum(len(line.encode("utf-8", "surrogateescape")) for line in lines[: fields + 1])
    names = lines[fields].removeprefix(_FIELDS).split()
    return Dialect(delimiter, names, begin, fields + 2, is_spaced=False, has_comments=True)


def is_rejected(head: bytes) -> bool:
    """Return whether a file begins as a file of rejected rows does."""
    return head.removeprefix(b"\xef\xbb\xbf").startswith(",".join(REJECTED_COLUMNS).encode())


def saved_options(head: bytes) -> str:
    """Return the options that a file of rejected rows keeps; "" if the file is no such file, or has none."""
    if not is_rejected(head):
        return ""
    rows = csv.reader(io.StringIO(head.decode("utf-8-sig", "replace"), newline=""))
    header = next(rows)
    if header[-1] != OPTIONS_COLUMN:
        return ""
    return next((unguarded(row[-1]) for row in rows if len(row) == len(header) and row[-1]), "")


def _delimiter_of(lines: Sequence[str]) -> str:
    """Return the delimiter that gives most rows the same number of fields, and several."""
    best, best_score = ",", (0.0, 0)
    for delimiter in _DELIMITERS:
        try:
            widths = Counter(len(row) for row in csv.reader(lines[:200], delimiter=delimiter) if any(row))
        except csv.Error:
            continue
        several = {width: count for width, count in widths.items() if width > 1}
        if not several:
            continue
        width = max(several, key=lambda width: several[width])
        score = (several[width] / widths.total(), width)
        if score > best_score:
            best, best_score = delimiter, score
    return best


class CsvTable(Table):
    """A table of text.

    Args:
        opener: opens the file as UTF-8, at its start.
        head: its first bytes.
        form: the delimiter between fields, or the whole dialect; None: it is found out.
        doubt: why the encoding may be wrong.
        growing: `is_waiting` and `may_be_cut`, as for `pieces`.
    """

    def __init__(
        self,
        opener: Opener,
        head: bytes,
        form: Dialect | str | None = None,
        *,
        doubt: UnclearError | None = None,
        **growing: Callable[[], bool],
    ) -> None:
        csv.field_size_limit(FIELD_BYTES_MAX)
        self.doubt = doubt
        self._opener = opener
        self._dialect = dialect = form if isinstance(form, Dialect) else dialect_of(head, form)
        self.zone = "UTC" if dialect.has_comments else None  # of a web server's log
        self._sample = head[dialect.begin :]
        self._growing = growing
        # Bytes that are no UTF-8 get a replacement character, because neither pyarrow nor JSON takes them in
        # a name.
        names = [name.encode("utf-8", "surrogateescape").decode("utf-8", "replace") for name in dialect.names]
        added = {*REJECTED_COLUMNS, OPTIONS_COLUMN} if dialect.names[:2] == [*REJECTED_COLUMNS] else set()
        # A column without a name has the same number in a file of rejected rows as in the loaded file.
        before = len(REJECTED_COLUMNS) if added else 0
        self._columns = unique_names([*names[:before], *unique_names(names[before:])])
        self._own = [n for n, name in enumerate(dialect.names) if name not in added]
        self._is_guarded = bool(added)
        self._has_options = bool(added) and dialect.names[-1] == OPTIONS_COLUMN
        self.header = [dialect.names[n] for n in self._own]
        self.names = [self._columns[n] for n in self._own]
        self._short_line: tuple[int, int] | None = None  # the first padded line of a log, and its fields

    def warnings(self) -> list[str]:
        """As `Table`."""
        if self._short_line is None:
            return []
        line, count = self._short_line
        warning = (
            f"line {line} has {count} fields, and other lines have {len(self._columns)}. Columns are counted "
            "from the left. If a field may be missing or contain a space, the wrong fields are read: save "
            "the log as CSV"
        )
        return [warning]

    def rows(self, wanted: Collection[str]) -> Iterator[Rows]:
        """As `Table`."""
        names = [name for name in self._columns if name in wanted]
        with self._opener() as stream:
            stream.read(self._dialect.begin)
            for data, line in pieces(stream, self._dialect.line, end_of_rows, **self._growing):
                if data is None:
                    yield cut_rows(names, line)
                else:
                    yield self.parsed(data, line, names)

    def first_rows(self, more: Collection[str] = ()) -> Rows:  # noqa: ARG002
        """As `Table`."""
        data = self._sample[: end_of_rows(self._sample) or None]
        return self.parsed(data, self._dialect.line, self.names)

    def parsed(self, data: bytes, line: int, names: list[str]) -> Rows:
        """Return some columns of whole rows, the first of which begins in the line `line`."""
        spans = (self._columns[span.start : span.stop] for span in self._dialect.times)
        times = [parts for parts in spans if parts and parts[0] in names]
        read = [*dict.fromkeys([*names, *(name for parts in times for name in parts)])]
        rows = self._quickly(data, line, read) or self._carefully(data, line, read)
        columns = rows.columns | {parts[0]: joined_time(rows.columns, parts) for parts in times}
        return rows._replace(columns={name: columns[name] for name in names})

    def _quickly(self, data: bytes, line: int, names: list[str]) -> Rows | None:
        """Read a piece with pyarrow; None if not every line is a good row."""
        dialect = self._dialect
        if dialect.is_spaced or dialect.is_drawn or len(self._columns) == 1 or data.count(b'"') % 2:
            return None
        if self._is_guarded and b"'" in data:
            return None
        if dialect.has_comments and (data.startswith(b"#") or b"\n#" in data):
            return None
        try:
            table = pyarrow.csv.read_csv(
                pa.BufferReader(data),
                pyarrow.csv.ReadOptions(
                    use_threads=False, block_size=len(data) + 1, column_names=self._columns
                ),
                pyarrow.csv.ParseOptions(
                    delimiter=self._dialect.delimiter, newlines_in_values=True, ignore_empty_lines=False
                ),
                pyarrow.csv.ConvertOptions(
                    column_types=dict.fromkeys(names, pa.string()),
                    include_columns=names or self._columns[:1],
                    null_values=MISSING_TEXTS,
                    strings_can_be_null=True,
                    check_utf8=True,
                ),
            )
        except pa.ArrowInvalid:
            return None
        count = table.num_rows
        if count != count_lines(data):
            return None
        columns = {name: table.column(name).combine_chunks() for name in names}
        parsed: list[list[list[str]]] = []

        def fields_of(indexes: Collection[int]) -> dict[int, Sequence[str]]:
            if b'"' not in data:  # each line is a row
                texts = data.split(b"\n" if b"\n" in data else b"\r")
                chosen = self._rows_of(b"\n".join(texts[index].rstrip(b"\r") for index in indexes))
                return {index: self._own_fields(row) for index, row in zip(indexes, chosen, strict=True)}
            if not parsed:
                parsed.append(list(self._rows_of(data)))
            return {index: self._own_fields(parsed[0][index]) for index in indexes}

        return Rows(columns, range(line, line + count), [], fields_of)

    def _rows_of(self, data: bytes) -> Iterator[list[str]]:
        return csv.reader(
            io.StringIO(data.decode("utf-8", "surrogateescape"), newline=""),
            delimiter=self._dialect.delimiter,
        )

    def _is_noise(self, fields: Sequence[str]) -> bool:
        """Return whether a line belongs to no row."""
        if self._dialect.has_comments and fields[0].startswith("#"):
            line = self._dialect.delimiter.join(fields)
            if line.startswith(_FIELDS) and line.removeprefix(_FIELDS).split() != self._dialect.names:
                raise InvalidRequestError(
                    "the log's columns change: load the part after each #Fields line as a separate file"
                )
            return True
        return fields == [_FENCE] or _DRAWN.fullmatch(self._dialect.delimiter.join(fields)) is not None

    def _own_fields(self, fields: Sequence[str]) -> Sequence[str]:
        """Return a row's fields without those that an earlier run added."""
        return (
            fields
            if len(self._own) == len(self._columns)
            else [fields[n] for n in self._own if n < len(fields)]
        )

    def _carefully(self, data: bytes, first_line: int, names: list[str]) -> Rows:
        """Read a piece row by row."""
        text = io.StringIO(data.decode("utf-8", "surrogateescape"), newline="")
        dialect = self._dialect
        reader = (
            csv.reader(text, delimiter=dialect.delimiter, skipinitialspace=dialect.is_spaced, strict=True)
            if dialect.layout is None
            else AlignedReader(text, dialect.layout)
        )
        width = len(self._columns)
        good: list[list[str]] = []
        lines: list[int] = []
        bad: list[BadRow] = []
        while True:
            line = first_line + reader.line_num
            try:
                fields = next(reader, None)
            except csv.Error as error:
                # After a stray quote, all lines up to the next quote belong to this row.
                last = first_line + reader.line_num - 1
                until = (
                    f"; correct lines {line} to {last} in the loaded file, because the file of rejected rows "
                    "lacks them"
                )
                bad.append(BadRow(line, f"not a row of CSV: {error}{until * (last > line)}", ()))
                continue
            if fields is None:
                break
            if not any(field and not field.isspace() for field in fields) or self._is_noise(fields):
                continue
            if self._is_guarded:
                fields = [*map(unguarded, fields)]
            if self._has_options and len(fields) == width - 1:
                fields.append("")  # a row that had too many or too few fields has no options
            if len(fields) < width and dialect.delimiter == " " and not any(dialect.names):
                self._short_line = self._short_line or (line, len(fields))
            if len(fields) != width:
                fields = self._with_its_ends(fields)
            if len(fields) != width:
                reason = f"the row has {len(fields)} fields, the header has {width}"
                bad.append(BadRow(line, reason, self._own_fields(fields)))
            elif any(not field.isascii() and re.search("[\udc80-\udcff]", field) for field in fields):
                bad.append(BadRow(line, NOT_UTF8, self._own_fields(fields)))
            else:
                good.append(fields)
                lines.append(line)
        indexes = [self._columns.index(name) for name in names]
        columns = {
            name: column_of([None if row[index].strip() in MISSING_TEXTS else row[index] for row in good])
            for name, index in zip(names, indexes, strict=True)
        }
        return Rows(columns, lines, bad, lambda wanted: {n: self._own_fields(good[n]) for n in wanted})

    def _with_its_ends(self, fields: list[str]) -> list[str]:
        """Pad or trim a row to the table's width, if it only lacks or adds empty fields at its end."""
        width = len(self._columns)
        if not "".join(fields[width:]).strip():
            fields = fields[:width]
        missing = self._dialect.names[len(fields) :]
        return [*fields, *missing] if not any(missing) else fields


def cut_rows(names: Sequence[str], line: int) -> Rows:
    """Return no rows, and the refusal of a last line that may be cut off."""
    return Rows({name: column_of([]) for name in names}, [], [BadRow(line, CUT, ())], lambda _: {})


def end_of_rows(data: bytes) -> int:
    """Return where the last whole row ends: at a line end that no quoted cell holds. 0: there is none yet."""
    line_end = b"\n" if b"\n" in data else b"\r"
    end = data.rfind(line_end) + 1
    if data.endswith(b"\r") and line_end == b"\r":
        end = data.rfind(line_end, 0, len(data) - 1) + 1  # perhaps the first half of a line end
    last = end
    quotes = data.count(b'"', 0, end)
    while end and quotes % 2:
        before = data.rfind(line_end, 0, end - 1) + 1
        quotes -= data.count(b'"', before, end)
        end = before
    # A quote within a cell without quotes would hold up all rows behind it.
    return last if not end and len(data) > PIECE_BYTES_MAX else end
