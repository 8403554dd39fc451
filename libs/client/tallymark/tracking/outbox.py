"""The outbox: a folder whose files are the queue of tracked events, shared by the processes of one machine.

Each client appends to **segments** of its own, and holds a lock (`flock`) on each until it deletes it. The system frees the
locks of a dead process, so a segment that anybody can lock is an **orphan**: whoever locks it sends and deletes it. Nothing
records how much of a segment is stored. An orphan is sent from its start, and event ids make that harmless.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import threading
from collections import deque
from pathlib import Path
from typing import Final

from tallymark.tracking import records
from tallymark.tracking.queues import BATCH_EVENTS_MAX, OutboxFullError, held_briefly
from tallymark_protocol.errors import InvalidRequestError

_log = logging.getLogger("tallymark")

SUFFIX: Final = ".python-outbox"  # the clients of other languages have other formats
REFUSED_FILE: Final = "refused.jsonl"
_OLD_REFUSED_FILE: Final = "refused.old.jsonl"
REFUSED_BYTES_MAX: Final = 8 * 2**20  # of either file
_DAMAGED: Final = ".damaged"
_SEGMENTS: Final = 64  # that fill an outbox; each one of a client's takes a file descriptor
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
        self.seed = records.seed_of(path.name)
        self._finished = 0  # the bytes whose events are stored or refused
        self._read = 0  # where the last batch ends
        self._damaged = 0  # bytes

    @classmethod
    def lock(cls, path: Path, *, is_new: bool) -> Segment | None:
        """Open and lock a segment; return None if another client has it, or has deleted it. Raises OSError."""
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
        self._damaged += parsed.damaged + lost
        return parsed.payloads

    def finish(self) -> None:
        """See `Queue`."""
        self._finished = self._read

    @property
    def is_finished(self) -> bool:
        """Whether all its events are stored or refused."""
        return self._finished == self.size

    def remove(self) -> None:
        """Delete the file, or set it aside if it has damage; then `close`. Raises OSError."""
        with contextlib.suppress(FileNotFoundError):
            if self._damaged:
                kept = self.path.rename(self.path.with_name(self.path.name + _DAMAGED))
                _log.error("tracked events are lost: %d bytes of %s are damaged", self._damaged, kept)
            else:
                self.path.unlink()
        self.close()

    def close(self) -> None:
        """Close the file. Its lock ends once no process has it open."""
        descriptor, self.descriptor = self.descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)


class Outbox:
    """One client's use of a folder: a `Queue`, and the way to orphans.

    Args:
        folder: is made if it is missing.
        bytes_max: of all clients' segments.
        writer: begins the names of this client's segments, and is unique.
        lock: is held during `append`.

    Raises:
        InvalidRequestError: the folder can't be used.
    """

    def __init__(self, folder: Path, bytes_max: int, writer: str, lock: threading.Lock) -> None:
        self._folder = folder
        self._bytes_max = bytes_max
        self._segment_bytes = bytes_max // _SEGMENTS
        self._writer = writer
        self._lock = lock
        self._made = 0  # segments
        self._segments: deque[Segment] = deque()  # this client's, the oldest first; it appends to the last
        self._orphan: Segment | None = None  # that this client is sending
        self._others_bytes = 0  # in the folder besides the last segment, when it was last measured
        try:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._begin_segment()
        except (OSError, ImportError) as error:
            raise InvalidRequestError(f"the folder {folder} can't be an outbox: {error}") from error

    def append(self, payload: bytes) -> None:
        """See `Queue`."""
        try:
            if self._segments[-1].size >= self._segment_bytes:
                self._begin_segment()
            segment = self._segments[-1]
            record = records.record_of(payload, segment.seed)
            size = segment.size + len(record)
            if size + self._others_bytes > self._bytes_max:
                raise OutboxFullError(
                    f"tracked events fill the {self._bytes_max} bytes of outbox_bytes in {self._folder}: the server is away or too slow; call track again later, or raise outbox_bytes"
                )
            # The next record overwrites one that has failed or was interrupted.
            if os.pwrite(segment.descriptor, record, segment.size) < len(record):
                os.ftruncate(segment.descriptor, segment.size)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            segment.size = size
        except OSError as error:
            raise OutboxFullError(f"the outbox {self._folder} can't be written: {error}") from error

    def _begin_segment(self) -> None:
        segment = None
        while segment is None:
            self._made += 1
            segment = Segment.lock(self._folder / f"{self._writer}-{self._made:08}{SUFFIX}", is_new=True)
        self._segments.append(segment)
        self._measure()

    def _measure(self) -> None:
        last, total = self._segments[-1].path.name, 0
        with os.scandir(self._folder) as entries:
            for entry in entries:
                if entry.name.endswith((SUFFIX, SUFFIX + _DAMAGED)) and entry.name != last:
                    with contextlib.suppress(FileNotFoundError):
                        total += entry.stat().st_size
        self._others_bytes = total

    def read(self) -> list[bytes] | None:
        """See `Queue`. Raises OSError."""
        self._remove_finished()
        return self._segments[0].read()

    def finish(self) -> None:
        """See `Queue`."""
        self._segments[0].finish()

    def _remove_finished(self) -> None:
        # In this order: a segment doesn't grow once it has a successor.
        while len(self._segments) > 1 and self._segments[0].is_finished:
            self._segments[0].remove()
            self._segments.popleft()

    def tidy(self) -> None:
        """Delete what is stored, and learn how full the folder is. Raises OSError, UnavailableError.

        While the server keeps up, each call begins a segment, so that a take-over sends little again.
        """
        with held_briefly(self._lock):
            if len(self._segments) == 1 and self._segments[0].size:
                self._begin_segment()
            self._remove_finished()
            self._measure()

    def orphan_names(self) -> list[str]:
        """Return the names of other clients' segments, of which any may be an orphan. Raises OSError."""
        names = (path.name for path in self._folder.iterdir())
        return sorted(name for name in names if name.endswith(SUFFIX) and not name.startswith(self._writer))

    def adopt(self, name: str) -> Segment | None:
        """Lock a segment if it is an orphan. The caller removes or closes it before it adopts another. Raises OSError."""
        self._orphan = Segment.lock(self._folder / name, is_new=False)
        return self._orphan

    def add_refused(self, lines: bytes) -> None:
        """Append to the file of refused events, which replaces the older one when it is full. Raises OSError."""
        path = self._folder / REFUSED_FILE
        with contextlib.suppress(FileNotFoundError):
            if path.stat().st_size + len(lines) > REFUSED_BYTES_MAX:
                path.replace(self._folder / _OLD_REFUSED_FILE)
        with open(path, "ab", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(lines)

    def close(self) -> None:
        """Delete what is stored, and leave the rest to other clients, on the disk. Nobody appends any more."""
        for segment in self._segments:
            with contextlib.suppress(OSError):  # the next client sends what stays
                if segment.is_finished:
                    segment.remove()
                else:
                    os.fsync(segment.descriptor)
        self.abandon()

    def abandon(self) -> None:
        """Close all files, and change none: in the child of a fork, they are the parent's."""
        for segment in (*self._segments, self._orphan):
            if segment is not None:
                segment.close()
