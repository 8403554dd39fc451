"""Detects a file's format and opens it as rows of text."""

from __future__ import annotations

import io
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, BinaryIO, Final, cast

import msgspec

from tallymark_files.cells.columns import UnclearError
from tallymark_files.cells.text_encoding import UTF8, check_encoding, encoding_of
from tallymark_files.formats.csv_table import CsvTable, is_rejected
from tallymark_files.formats.influx_table import InfluxTable, is_influx
from tallymark_files.formats.json_limits import with_limits
from tallymark_files.formats.json_table import (
    JsonTable,
    has_lines,
    is_json,
    is_rejected_json,
    json_table,
    rejected_objects,
)
from tallymark_files.formats.log_table import LogTable, is_log
from tallymark_files.formats.pivots import PivotTable, periods_of
from tallymark_files.formats.tables import Table
from tallymark_files.formats.typed_tables import ParquetTable, WorkbookTable
from tallymark_files.streams.compression import SourceFile, kind_of, member_of, unpacked, unpacked_head
from tallymark_files.streams.derived import as_utf8
from tallymark_files.streams.size_limit import check_archive, limited, too_much
from tallymark_protocol.errors import InvalidRequestError

COLUMNS_MAX: Final = 4_096


class Form(msgspec.Struct, frozen=True, kw_only=True):
    """The format settings that a caller gives. A setting that is None is detected."""

    kind: str | None = None  # of text: csv or json
    encoding: str | None = None
    delimiter: str | None = None
    sheet: str | None = None  # of a workbook
    member: str | None = None  # of a zip archive
    rows: str | None = None  # of JSON: the list whose entries are the rows


def open_table(source: SourceFile, form: Form, *, unpacked_max: int | None = None) -> Table:
    """Return the table in a file.

    Args:
        source: the file.
        form: what the caller says about its form.
        unpacked_max: the most bytes that a packed file may hold; None: any number.

    Raises:
        UnclearError: the encoding can't be found out, and the names of columns depend on it.
        InvalidRequestError: the file has no table.
    """
    table = _open(source, form, unpacked_max)
    if form.rows is not None and not isinstance(table, JsonTable):
        raise InvalidRequestError(
            "--rows names a list in JSON, and the file has no JSON: leave the option out"
        )
    if len(table.names) > COLUMNS_MAX:
        raise InvalidRequestError(
            f"the file's rows have {len(table.names):,} columns, and at most {COLUMNS_MAX:,} are read: is "
            "this a table?"
        )
    periods = periods_of(table.names) if table.has_all_names else {}
    return PivotTable(table, periods) if periods else table


def can_stream(source: SourceFile, form: Form) -> bool:
    """Return whether a file can be streamed: CSV or JSON lines, in an encoding that is known."""
    head = source.head()
    if kind_of(head) == "packed":
        head = unpacked_head(head)
    if kind_of(head) != "text":
        return False
    try:
        is_clear = form.encoding is not None or encoding_of(head) == UTF8
    except UnclearError:
        return False
    return is_clear and (not is_json(head) or has_lines(head))


def _open(source: SourceFile, form: Form, unpacked_max: int | None) -> Table:
    head = source.head()
    if not head:
        raise InvalidRequestError("the file is empty")
    kind = kind_of(head)
    if kind == "zip":
        member = _member(source, form, unpacked_max)
        return _open(member, msgspec.structs.replace(form, member=None), unpacked_max)
    if source.is_live and kind in {"parquet", "workbook"}:
        raise InvalidRequestError("such a file can't come from a pipe")
    if kind == "parquet":
        table = ParquetTable(source)
        if unpacked_max is not None and table.unpacked_bytes > unpacked_max:
            raise too_much(unpacked_max)
        return table
    if kind == "workbook":
        if unpacked_max is not None:
            check_archive(source, unpacked_max)
        return WorkbookTable(source, form.sheet)
    if kind == "packed":
        head = unpacked_head(head)
        if not head:
            raise InvalidRequestError("the compressed file is empty, damaged or cut off")
        if kind_of(head) != "text":
            raise InvalidRequestError("the compressed file has no text: unpack it, and load its content")
    return _open_text(source, form, head, unpacked_max, is_packed=kind == "packed")


def _open_text(
    source: SourceFile, form: Form, head: bytes, unpacked_max: int | None, *, is_packed: bool
) -> Table:
    doubt = None
    if form.encoding is not None:
        check_encoding(form.encoding)
    if is_rejected(head):
        encoding = UTF8  # so that the file loads with the same options as the original one
    elif form.encoding is not None:
        encoding = form.encoding
    else:
        try:
            encoding = encoding_of(head)
        except UnclearError as error:
            encoding, doubt = error.choices[0][0], error

    @contextmanager
    def opener() -> Iterator[io.BufferedReader]:
        with source.open() as raw:
            yield as_utf8(limited(unpacked(raw), unpacked_max) if is_packed else raw, encoding)

    text = (
        as_utf8(io.BufferedReader(cast("io.RawIOBase", io.BytesIO(head))), encoding).read()
        if encoding != UTF8
        else head
    )
    growing: dict[str, Any] = {
        "is_waiting": source.is_waiting,
        # A packed file has a checksum, which shows its end.
        "may_be_cut": lambda: not is_packed and source.may_be_cut(),
    }
    if is_rejected_json(text):
        return rejected_objects(CsvTable(opener, text, ","))
    if form.kind == "json" or (form.kind is None and is_json(text)):
        if form.delimiter is not None:
            raise InvalidRequestError("a delimiter is for tables of text, and the file has JSON")

        @contextmanager
        def checked() -> Iterator[io.BufferedReader]:
            with opener() as stream:
                yield with_limits(stream)

        return json_table(checked, text, doubt, can_search=not source.is_live, rows=form.rows, **growing)
    if form.delimiter is None and is_log(text):
        return LogTable(opener, text, **growing)
    if is_influx(text):
        return InfluxTable(opener, text, form.delimiter, doubt=doubt, **growing)
    return CsvTable(opener, text, form.delimiter, doubt=doubt, **growing)


def _member(source: SourceFile, form: Form, unpacked_max: int | None) -> SourceFile:
    """Return the file in a zip archive that has the usage."""
    with source.open() as raw:
        try:
            with zipfile.ZipFile(raw) as archive:
                name = member_of(archive, form.member)
                size = archive.getinfo(name).file_size
        except zipfile.BadZipFile as error:
            raise InvalidRequestError(f"the archive can't be read: {error}") from error

    if unpacked_max is not None and size > unpacked_max:
        raise too_much(unpacked_max)

    def opener() -> BinaryIO:
        return cast("BinaryIO", _Member(source, name))

    return SourceFile(name, opener, size)


class _Member(io.BufferedReader):
    """A file in an archive, which is closed with it."""

    def __init__(self, source: SourceFile, name: str) -> None:
        self._opened = source.open()
        self._archive = zipfile.ZipFile(self._opened.__enter__())
        super().__init__(cast("io.RawIOBase", self._archive.open(name)))

    def close(self) -> None:
        """Close the archive, too."""
        if not self.closed:
            super().close()
            self._archive.close()
            self._opened.__exit__(None, None, None)
