"""Input files for commands: regular files, and pipes, which may stall indefinitely."""

from __future__ import annotations

import errno
import io
import os
import select
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, BinaryIO, Final, cast

from tallymark_files.streams.compression import HEAD_BYTES, SourceFile, opened
from tallymark_protocol.errors import InvalidRequestError
from tallymark_runtime.system.system_calls import may_have_writer, read_at

PAUSE_SECONDS: Final = 0.2  # after so long without input, the rows so far are sent
_FIRST_LINES: Final = 2  # a header and a row, by which the columns are recognised


class RegularFile(SourceFile):
    """A file on disk."""

    def __init__(self, name: str, descriptor: int | None = None) -> None:
        if descriptor is None:
            super().__init__(name, partial(opened, name), os.stat(name).st_size)  # noqa: PTH116
        else:
            size = os.fstat(descriptor).st_size
            super().__init__(name, lambda: io.BufferedReader(_OwnPosition(descriptor)), size)

    def may_be_cut(self) -> bool:
        """Return whether a process has the file open for writing."""
        with self._opener() as raw:
            return may_have_writer(raw.fileno())


class _OwnPosition(io.RawIOBase):
    """Reads an open file from a position of its own. On macOS all who open `/dev/fd/0` share one position."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._position = 0

    def fileno(self) -> int:
        return self._descriptor

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        if whence == os.SEEK_CUR:
            offset += self._position
        elif whence == os.SEEK_END:
            offset += os.fstat(self._descriptor).st_size
        if offset < 0:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        self._position = offset
        return offset

    def readinto(self, buffer: Any) -> int:
        count = read_at(self._descriptor, [buffer], self._position)
        self._position += count
        return count


class Pipe(SourceFile):
    """A pipe or a terminal.

    Its rows can be read once, and those that are there are given out while it pauses.
    """

    is_live = True

    def __init__(self, name: str, descriptor: int) -> None:
        super().__init__(name, io.BytesIO)
        self._descriptor = descriptor
        self._head = b""
        self._is_stopped = False
        self.is_taken = False  # whether bytes behind the head have been read

    def head(self) -> bytes:
        """Return the first bytes: at least a header and a row, if there are any."""
        while len(self._head) < HEAD_BYTES and (
            self._head.count(b"\n") < _FIRST_LINES or not self.is_waiting()
        ):
            data = self._read(HEAD_BYTES)
            if not data:
                break
            self._head += data
        return self._head

    @contextmanager
    def open(self) -> Iterator[io.BufferedReader]:
        """Return the pipe from its start. Raises InvalidRequestError if that has been read already."""
        if self.is_taken:
            raise InvalidRequestError(f"{self.name} can be read only once: save it as a file, and load that")
        yield io.BufferedReader(_Continued(self.head(), self), HEAD_BYTES)

    def is_waiting(self) -> bool:
        """Return whether the pipe pauses."""
        return not self._is_stopped and not select.select([self._descriptor], [], [], PAUSE_SECONDS)[0]

    def may_be_cut(self) -> bool:
        """Return True: the writer may have ended in the middle of a line."""
        return True

    def stop(self) -> None:
        """End a running read in another thread."""
        self._is_stopped = True

    def _read(self, size: int) -> bytes:
        """Read what is there, however long it takes. Raises OSError after `stop`."""
        while not self._is_stopped:
            if select.select([self._descriptor], [], [], PAUSE_SECONDS)[0]:
                with suppress(BlockingIOError):  # another process may have made it non-blocking
                    return os.read(self._descriptor, size)
        raise OSError("the reading was stopped")


class _Continued(io.RawIOBase):
    """The bytes that were read from a pipe already, and then the others."""

    def __init__(self, head: bytes, pipe: Pipe) -> None:
        self._head = head
        self._pipe = pipe

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self._head:
            self._pipe.is_taken = True
        data = self._head or self._pipe._read(len(buffer))
        part, self._head = data[: len(buffer)], data[len(buffer) :]
        buffer[: len(part)] = part
        return len(part)


def input_file(name: str) -> SourceFile:
    """Return the file of a name; `-` is standard input.

    Raises:
        InvalidRequestError: there is no such file, or it is a folder.
    """
    if name == "-":
        try:
            descriptor = sys.stdin.buffer.fileno()
        except OSError, ValueError:  # there is no file of the operating system behind it
            return SourceFile.of_bytes(name, sys.stdin.buffer.read())
        if stat.S_ISREG(os.fstat(descriptor).st_mode) and not os.lseek(descriptor, 0, os.SEEK_CUR):
            return RegularFile(name, descriptor)
        return Pipe(name, descriptor)
    try:
        mode = os.stat(name).st_mode  # noqa: PTH116
        if stat.S_ISDIR(mode):
            raise InvalidRequestError(f"{name} is a folder: name a file in it")
        if stat.S_ISREG(mode):
            if name.startswith(("/dev/fd/", "/dev/stdin")):
                return RegularFile(name, os.open(name, os.O_RDONLY))
            with open(name, "rb"):
                return RegularFile(name)
        return Pipe(name, os.open(name, os.O_RDONLY))
    except OSError as error:
        raise InvalidRequestError(f"can't read {name}: {error.strerror}") from None


def whole(pipe: Pipe) -> BinaryIO:
    """Return a pipe as a stream, to copy it."""
    return cast("BinaryIO", io.BufferedReader(_Continued(pipe.head(), pipe)))
