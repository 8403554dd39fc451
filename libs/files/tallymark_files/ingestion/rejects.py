"""Writes rejected rows to a CSV file that can be corrected and then loaded."""

from __future__ import annotations

import contextlib
import filecmp
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Final

from tallymark_files.formats.csv_table import OPTIONS_COLUMN, REJECTED_COLUMNS
from tallymark_files.formats.tables import BadRow
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.values.csv_lines import csv_line

_FIRST_REJECTS: Final = 5


class Rejects:
    """The file of rejected rows: CSV, with `REJECTED_COLUMNS` before the row's own.

    The first rejected row creates it. Bytes that aren't UTF-8 are written unchanged, so that they are refused
    again when the file is loaded. Loading also removes the apostrophes that guard formulas.

    Args:
        path: the file's path.
        header: the names of a row's own columns.
        options: with which the rows' file was loaded; then this one is loaded alike.
        replaces: whether an existing file may be replaced. If not, the next free name is taken, `x-2.csv` for
            `x.csv`, because the existing file may have the only copy of another input's rejected rows, or
            belong to a run that still goes on. If it turns out to have the same contents as the new file, the
            new one is deleted.

    Attributes:
        path: the path that the file has, or would get.
        count: the number of rejected rows.
        first: the first few, as (line, reason).
    """

    def __init__(self, path: str, header: Sequence[str], *, options: str = "", replaces: bool = True) -> None:
        self.path = path
        self._replaces = replaces
        self._last: str | None = None  # the existing file with the highest number
        self.count = 0
        self.first: list[tuple[int, str]] = []  # (line, reason) of the first few rows
        self._header = header
        self._options = [options] if options else []
        self._file: IO[str] | None = None

    def add(self, row: BadRow) -> None:
        """Write a row.

        Raises:
            InvalidRequestError: the file can't be written.
        """
        self.count += 1
        if len(self.first) < _FIRST_REJECTS:
            self.first.append((row.line, row.reason))
        try:
            if self._file is None:
                self._file = self._open()
                last = [OPTIONS_COLUMN] * len(self._options)
                self._file.write(csv_line([*REJECTED_COLUMNS, *self._header, *last]) + "\r\n")
            reason = row.reason.encode("utf-8", "backslashreplace").decode()
            # Behind too few fields, the options would be one of them.
            last = self._options if len(row.fields) == len(self._header) else []
            cells = [str(row.line), reason, *row.fields, *last]
            self._file.write(csv_line(cells, range(len(cells))) + "\r\n")
        except OSError as error:
            raise self._failed(error) from error

    def _failed(self, error: OSError) -> InvalidRequestError:
        return InvalidRequestError(f"can't write rejected rows to {self.path}: {error.strerror}")

    def _open(self) -> IO[str]:
        if self._replaces:
            return open(self.path, "w", encoding="utf-8", errors="surrogateescape", newline="")
        stem, number = self.path.removesuffix(".csv"), 1
        while True:
            try:
                return open(self.path, "x", encoding="utf-8", errors="surrogateescape", newline="")
            except FileExistsError:
                number += 1
                self._last = self.path
                self.path = f"{stem}-{number}.csv"

    def close(self) -> None:
        """Close the file, if one was created.

        Raises:
            InvalidRequestError: the file couldn't be written completely.
        """
        if self._file is None:
            return
        file, self._file = self._file, None
        try:
            file.close()
        except OSError as error:
            raise self._failed(error) from error
        with contextlib.suppress(OSError):  # if this fails, both files stay
            if self._last is not None and filecmp.cmp(self._last, self.path, shallow=False):
                Path(self.path).unlink()
                self.path = self._last

    def remove_stale(self) -> None:
        """Remove an earlier run's file after a run without rejected rows, where the file would mislead.

        A file that doesn't begin as `Rejects` writes it stays.
        """
        assert self.count == 0, "this run has rejected no rows"
        if not self._replaces:
            return
        path = Path(self.path)
        begin = ",".join(REJECTED_COLUMNS).encode()
        # This run has stored everything, so it doesn't fail if the old file can't be read or removed.
        with contextlib.suppress(OSError):
            if path.is_file():
                with path.open("rb") as file:
                    head = file.read(len(begin) + 1)
                if head.startswith(begin) and head[len(begin) :] in {b",", b"\r", b"\n"}:
                    path.unlink()
