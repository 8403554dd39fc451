"""Limits the decompressed size of a file, because a few megabytes can expand to gigabytes."""

from __future__ import annotations

import io
import zipfile
from contextlib import suppress

from tallymark_files.streams.compression import SourceFile
from tallymark_files.streams.derived import checked
from tallymark_protocol.errors import ErrorCode, InvalidRequestError


def limited(stream: io.BufferedReader, bytes_max: int | None) -> io.BufferedReader:
    """Return a stream that raises InvalidRequestError after more than `bytes_max` bytes; None: no limit."""
    if bytes_max is None:
        return stream
    left = bytes_max

    def check(data: bytes) -> None:
        nonlocal left
        left -= len(data)
        if left < 0:
            raise too_much(bytes_max)

    return checked(stream, check)


def too_much(bytes_max: int) -> InvalidRequestError:
    """Return the error for a file that holds too much."""
    return InvalidRequestError(
        f"the compressed file holds more than {bytes_max:,} bytes", code=ErrorCode.TOO_LARGE
    )


def check_archive(source: SourceFile, bytes_max: int) -> None:
    """Refuse a workbook whose parts hold too much. Raises InvalidRequestError."""
    with source.open() as raw, suppress(zipfile.BadZipFile), zipfile.ZipFile(raw) as archive:
        if sum(part.file_size for part in archive.infolist()) > bytes_max:
            raise too_much(bytes_max)
