"""Splits a text stream into blocks that end at a row boundary."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from typing import Final

from tallymark_files.streams.compression import UNPACKING_ERRORS
from tallymark_protocol.errors import InvalidRequestError

PIECE_BYTES: Final = 2 * 1024 * 1024
PIECE_BYTES_MAX: Final = 16 * 1024 * 1024  # a row is shorter


def pieces(
    stream: io.BufferedReader,
    line: int,
    end_of_rows: Callable[[bytes], int],
    *,
    is_waiting: Callable[[], bool] = lambda: False,
    may_be_cut: Callable[[], bool] = lambda: False,
) -> Iterator[tuple[bytes | None, int]]:
    """Yield pieces, each with the number of its first line. None stands for a last row that may be cut off.

    Args:
        stream: UTF-8.
        line: the number of the stream's first line.
        end_of_rows: returns where the last whole row of some bytes ends; 0 if they have none.
        is_waiting: returns whether reading on would wait for somebody to write. Then the rows so far are a
            piece.
        may_be_cut: called if the last line has no line end; returns whether the file may still grow.

    Raises:
        InvalidRequestError: the file is damaged or cut off. The rows before that point have been yielded.
    """
    rest = b""
    failure: Exception | None = None
    while failure is None:
        parts: list[bytes] = []
        size = len(rest)
        try:
            while size < PIECE_BYTES or not parts:
                part = stream.read1(PIECE_BYTES - size % PIECE_BYTES)  # no more than fills the piece
                parts.append(part)
                size += len(part)
                if not part or is_waiting():
                    break
        except UNPACKING_ERRORS as error:
            failure = error
        if not any(parts):
            break
        rest += b"".join(parts)
        end = end_of_rows(rest)
        if end:
            yield rest[:end], line
            line += count_lines(rest[:end])
            rest = rest[end:]
        if len(rest) > PIECE_BYTES_MAX:
            raise InvalidRequestError(
                f"line {line} is longer than {PIECE_BYTES_MAX:,} bytes: is this a table?"
            )
    if failure is not None:
        raise InvalidRequestError(f"line {line}: the rest of the file can't be read: {failure}") from failure
    if rest.strip() and may_be_cut():
        # A stray quote may have held up whole lines.
        end = end_of_lines(rest)
        if end:
            yield rest[:end], line
            line += count_lines(rest[:end])
        if rest[end:].strip():
            yield None, line
    elif rest.strip():
        yield rest, line


def count_lines(data: bytes) -> int:
    """Return the number of lines, the last one with or without an end."""
    line_end = b"\n" if b"\n" in data else b"\r"
    return data.count(line_end) + (not data.endswith(line_end))


def end_of_lines(data: bytes) -> int:
    """Return where the last line ends."""
    return data.rfind(b"\n") + 1
