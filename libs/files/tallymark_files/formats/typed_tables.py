"""Reads formats with typed cells: Parquet files and workbooks.

Cells are converted to text, and parsed like those of other formats.
"""

from __future__ import annotations

import datetime as dt
import io
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet

from tallymark_files.cells.columns import MISSING_TEXTS
from tallymark_files.cells.numbers import decimal_of, sign_shown
from tallymark_files.formats.sheet_area import check_sheets
from tallymark_files.formats.tables import SAMPLE_ROWS, Rows, Table, column_of, header_row, unique_names
from tallymark_files.streams.compression import SourceFile
from tallymark_protocol.errors import InvalidRequestError

_BATCH_ROWS: Final = 50_000
_EXACT_MAX: Final = 2.0**53  # up to which a double has each whole number


class ParquetTable(Table):
    """The rows of a Parquet file. A column may lie in a nested one: `usage.amount`.

    Attributes:
        unpacked_bytes: the size of the file's columns, unpacked.
    """

    def __init__(self, source: SourceFile) -> None:
        self._source = source
        with self._opened() as file:
            self._types = dict(_leaves(file.schema_arrow))
            self.listed_numbers = [*_listed_numbers(file.schema_arrow)]
            groups = map(file.metadata.row_group, range(file.metadata.num_row_groups))
            self.unpacked_bytes = sum(group.total_byte_size for group in groups)
        self.names = list(self._types)
        self.header = self.names

    @contextmanager
    def _opened(self) -> Iterator[Any]:
        with self._source.open() as raw:
            try:
                yield pyarrow.parquet.ParquetFile(raw)
            except (pa.ArrowInvalid, OSError) as error:
                raise InvalidRequestError(f"the Parquet file can't be read: {error!s:.300}") from error

    def has_points(self, name: str) -> bool:
        """As `Table`."""
        return not pa.types.is_string(self._types.get(name, pa.string()))

    def is_rounded(self, name: str) -> bool:
        """As `Table`."""
        return bool(pa.types.is_floating(self._types.get(name)))

    def rows(self, wanted: Collection[str]) -> Iterator[Rows]:
        """As `Table`."""
        names = [name for name in self.names if name in wanted]
        with self._opened() as file:
            line = 1
            for batch in file.iter_batches(_BATCH_ROWS, columns=names or self.names[:1], use_threads=False):
                columns = {name: _as_texts(_leaf(batch, name)) for name in names}

                def fields_of(indexes: Collection[int], first: int = line - 1) -> dict[int, Sequence[str]]:
                    return self._fields(indexes, first)

                yield Rows(columns, range(line, line + len(batch)), [], fields_of, kind="typed")
                line += len(batch)

    def _fields(self, indexes: Collection[int], first: int) -> dict[int, Sequence[str]]:
        """Read the whole rows at some indexes of the batch that begins with row `first`."""
        wanted = {first + index: index for index in indexes}
        found: dict[int, Sequence[str]] = {}
        with self._opened() as file:
            start = 0
            for batch in file.iter_batches(_BATCH_ROWS, use_threads=False):
                inside = [row for row in wanted if start <= row < start + len(batch)]
                if inside:
                    chosen = batch.take(pa.array([row - start for row in inside]))
                    columns = [_as_texts(_leaf(chosen, name)).to_pylist() for name in self.names]
                    for number, row in enumerate(inside):
                        found[wanted[row]] = [column[number] or "" for column in columns]
                start += len(batch)
                if len(found) == len(wanted):
                    break
        return found


def _leaves(fields: Any, begin: str = "") -> Iterator[tuple[str, pa.DataType]]:
    for field in fields:
        if pa.types.is_struct(field.type):
            yield from _leaves(field.type, f"{begin}{field.name}.")
        elif not pa.types.is_nested(field.type):
            yield f"{begin}{field.name}", field.type


def _listed_numbers(fields: Any, begin: str = "", *, is_listed: bool = False) -> Iterator[str]:
    for field in fields:
        kind, is_list = field.type, False
        while pa.types.is_list(kind) or pa.types.is_large_list(kind):
            kind, is_list = kind.value_type, True
        if pa.types.is_struct(kind):
            yield from _listed_numbers(kind, f"{begin}{field.name}.", is_listed=is_listed or is_list)
        elif is_listed and (
            pa.types.is_integer(kind) or pa.types.is_floating(kind) or pa.types.is_decimal(kind)
        ):
            yield f"{begin}{field.name}"


def _leaf(batch: pa.RecordBatch, name: str) -> pa.Array:
    if name in batch.schema.names:
        return batch.column(name)
    first, *parts = name.split(".")
    return pc.struct_field(batch.column(first), parts)


def _as_texts(cells: pa.Array) -> pa.Array:
    if pa.types.is_dictionary(cells.type):
        cells = cells.dictionary_decode()
    if pa.types.is_floating(cells.type):
        whole = cells.cast(pa.int64(), safe=False)
        is_whole = pc.and_(
            pc.equal(whole.cast(cells.type, safe=False), cells), pc.less_equal(pc.abs(cells), _EXACT_MAX)
        )
        texts = pc.if_else(is_whole, whole.cast(pa.string()), cells.cast(pa.string()))
    else:
        texts = cells.cast(pa.string())
    missing = pc.is_in(texts, pa.array(MISSING_TEXTS))
    return pc.if_else(missing, pa.scalar(None, pa.string()), texts)


class WorkbookTable(Table):
    """The rows of a sheet of a workbook: .xlsx, .xls, .ods."""

    def __init__(self, source: SourceFile, sheet: str | None) -> None:
        from python_calamine import CalamineError, CalamineWorkbook

        with source.open() as raw:
            try:
                data = io.BytesIO(raw.read())
                check_sheets(data, sheet)
                data.seek(0)
                workbook = CalamineWorkbook.from_filelike(data)
                self._sheet = workbook.get_sheet_by_name(
                    _chosen_sheet(workbook, sheet), load_merged_cells=False
                )
            except (CalamineError, ValueError, OSError) as error:
                raise InvalidRequestError(f"the workbook can't be read: {error!s:.300}") from error
        first = [
            [_cell_text(cell) or "" for cell in row] for row in islice(self._sheet.iter_rows(), SAMPLE_ROWS)
        ]
        if not any(map(any, first)):
            raise InvalidRequestError("the sheet is empty: a table starts with a row of column names")
        found = header_row(first)
        given = first[found] if found is not None else [""] * len(first[0])
        self._begin = 0 if found is None else found + 1
        self.names = unique_names(given)
        self.header = self.names
        self._numeric: dict[str, bool] = {}  # by column whether a cell is a number, and no text

    def has_points(self, name: str) -> bool:
        """As `Table`: beside numbers, texts that are numbers get their form."""
        if name not in self._numeric:
            index = self.names.index(name)
            self._numeric[name] = any(
                type(row[index]) is float for row in islice(self._sheet.iter_rows(), self._begin, None)
            )
        return self._numeric[name]

    def is_rounded(self, name: str) -> bool:  # noqa: ARG002
        """As `Table`: spreadsheets calculate with doubles."""
        return True

    def rows(self, wanted: Collection[str]) -> Iterator[Rows]:
        """As `Table`."""
        indexes = {name: index for index, name in enumerate(self.names) if name in wanted}
        rows = self._sheet.iter_rows()
        line = 1
        for _ in range(self._begin):
            next(rows)
            line += 1
        while batch := list(islice(rows, _BATCH_ROWS)):
            columns = {
                name: _column([row[index] for row in batch], beside_numbers=self.has_points(name))
                for name, index in indexes.items()
            }

            def fields_of(
                wanted: Collection[int], batch: list[list[Any]] = batch
            ) -> dict[int, Sequence[str]]:
                return {index: [_cell_text(cell) or "" for cell in batch[index]] for index in wanted}

            yield Rows(columns, range(line, line + len(batch)), [], fields_of, kind="typed")
            line += len(batch)


def _chosen_sheet(workbook: Any, wanted: str | None) -> str:
    names: list[str] = workbook.sheet_names
    if wanted is not None:
        if wanted not in names:
            raise InvalidRequestError(
                f"the workbook has no sheet {wanted!r:.80}; there are: {', '.join(names)[:300]}"
            )
        return wanted
    if len(names) == 1:
        return names[0]
    filled = [name for name in names if _has_table(workbook.get_sheet_by_name(name, load_merged_cells=False))]
    if len(filled) > 1:
        raise InvalidRequestError(
            f"the workbook has {len(filled)} sheets with rows, so say which one to load: --sheet NAME, of "
            f"{', '.join(filled)[:300]}"
        )
    return filled[0] if filled else names[0]


def _has_table(sheet: Any) -> bool:
    """Return whether a sheet has more than a few words."""
    return (sheet.height or 0) > 1 and (sheet.width or 0) > 1


def _column(cells: list[Any], *, beside_numbers: bool) -> pa.Array:
    """Return cells as texts. Numbers that somebody has typed as text get the form of those beside them."""
    if not beside_numbers:
        return column_of(list(map(_cell_text, cells)))
    return column_of([_beside_numbers(cell) if type(cell) is str else _cell_text(cell) for cell in cells])


def _beside_numbers(text: str) -> str | None:
    sign = sign_shown(text)
    if sign == ",":
        return f"{decimal_of(text, sign):f}"
    # 1.234 may be 1234 here, though it isn't where the program wrote it.
    return f"the text {text}" if sign == "?" else _cell_text(text)


def _cell_text(cell: Any) -> str | None:
    """Return a workbook's cell as text: dates as ISO 8601, whole numbers without a point."""
    if isinstance(cell, float):
        return str(int(cell)) if cell.is_integer() and abs(cell) <= _EXACT_MAX else repr(cell)
    if isinstance(cell, bool):
        return "true" if cell else "false"
    if isinstance(cell, dt.datetime):
        return cell.date().isoformat() if cell.time() == dt.time() else cell.isoformat(" ")
    if isinstance(cell, dt.date | dt.time):
        return cell.isoformat()
    text = str(cell)
    return None if text in MISSING_TEXTS else text
