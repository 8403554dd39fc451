"""`Segment`: a file of records, which belongs to the process that holds its lock (`flock`)."""

from __future__ import annotations

import contextlib
import errno
import logging
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NoReturn

from tallymark.tracking import file_names, records
from tallymark.tracking.queues import BATCH_EVENTS_MAX

_log = logging.getLogger("tallymark")

_BLOCK_BYTES: Final = 2 * records.RECORD_BYTES_MAX


class Segment:
    """A locked file of records.

    Attributes:
        size: the bytes that readers may read. A writer raises it after each record.
    """

    def __init__(self, path: Path, descriptor: int, size: int) -> None:
        self.path = path
        self.descriptor = descriptor
        self.size = size
        self.seed = records.seed_of(file_names.checksum_name(path.name))
        self._finished = 0  # the bytes whose events are stored or refused
        self._read = 0  # where the last batch ends
        self._damaged = 0  # bytes before `_finished`
        self._read_damaged = 0  # bytes of the last batch

    @classmethod
    def lock(cls, path: Path, *, is_new: bool) -> Segment | None:
        """Open and lock a segment; return None if another client has it, or has deleted it.

        Raises OSError.
        """
        import fcntl

        try:
            descriptor = os.open(path, os.O_RDWR | (os.O_CREAT | os.O_EXCL if is_new else 0), 0o600)
        except FileNotFoundError:
            if is_new:
                raise
            return None
        with contextlib.ExitStack() as undo:
            undo.callback(os.close, descriptor)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return None
            # Between the two steps another client may have taken the file for an orphan, even a new one.
            if not path.exists():
                return None
            segment = cls(path, descriptor, os.fstat(descriptor).st_size)
            undo.pop_all()
        return segment

    @classmethod
    def create(cls, folder: Path, names: Iterator[str]) -> Segment:
        """Make and lock a file under the next of some names, and its folder if that is missing.

        Raises OSError.
        """
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        while (segment := cls.lock(folder / next(names), is_new=True)) is None:
            pass
        return segment

    def write(self, data: bytes) -> None:
        """Append records. Raises OSError."""
        # The next write overwrites one that has failed or was interrupted.
        if os.pwrite(self.descriptor, data, self.size) < len(data):
            self.undo_write()
        self.size += len(data)

    def undo_write(self) -> NoReturn:
        """Cut off a write for which the disk had too little space, and raise OSError."""
        os.ftruncate(self.descriptor, self.size)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def relabel(self, label: str) -> None:
        """Give the file another label. The lock stays. Raises OSError."""
        with contextlib.suppress(FileNotFoundError):
            self.path = self.path.rename(self.path.with_name(file_names.relabelled(self.path.name, label)))

    def read(self) -> list[bytes] | None:
        """See `Queue`. Raises OSError."""
        start = self._finished
        unread = self.size - start
        if not unread:
            return None
        data = os.pread(self.descriptor, min(unread, _BLOCK_BYTES), start)
        is_cut = len(data) < min(unread, _BLOCK_BYTES)  # by somebody else
        parsed = records.parse(data, self.seed, is_end=is_cut or len(data) == unread, most=BATCH_EVENTS_MAX)
        lost = unread - len(data) if is_cut and parsed.size == len(data) else 0
        self._read = start + parsed.size + lost
        self._read_damaged = parsed.damaged + lost
        return parsed.payloads

    def finish(self) -> None:
        """See `Queue`."""
        self._finished = self._read
        if damaged := self._read_damaged:
            self._damaged, self._read_damaged = self._damaged + damaged, 0
            _log.error(
                "tracked events may be lost: %d bytes of %s are damaged, and the file is kept as *%s",
                damaged,
                self.path,
                file_names.DAMAGED,
            )

    @property
    def is_finished(self) -> bool:
        """Whether all its events are stored or refused."""
        return self._finished == self.size

    def remove(self) -> None:
        """Delete the file, or set it aside if it has damage; then `close`. Raises OSError."""
        with contextlib.suppress(FileNotFoundError):
            if self._damaged:
                self.path.rename(self.path.with_name(self.path.name + file_names.DAMAGED))
            else:
                self.path.unlink()
        self.close()

    def close(self) -> None:
        """Close the file. Its lock ends once no process has it open."""
        descriptor, self.descriptor = self.descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)
