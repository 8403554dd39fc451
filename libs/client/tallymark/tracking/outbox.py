"""The outbox: a folder whose files are the queue of tracked events, shared by the processes of one machine.

Each client appends to **segments** of its own, and holds a lock (`flock`) on each until it deletes it. The
system frees the locks of a dead process, so a segment that anybody can lock is an **orphan**: whoever locks
it sends and deletes it. Nothing records how much of a segment is stored. An orphan is sent from its start,
and event ids make that harmless.

Files of kept entries and damaged files are **spare**: they count towards the folder's limit, and give way to
new events.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import threading
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from tallymark.tracking import file_names, kept_files, records
from tallymark.tracking.queues import OutboxFullError, held_briefly
from tallymark.tracking.segments import Segment
from tallymark_framing.system_calls import sync_file
from tallymark_protocol.errors import InvalidRequestError

REFUSED_FILE: Final = "refused.jsonl"
_OLD_REFUSED_FILE: Final = "refused.old.jsonl"
REFUSED_BYTES_MAX: Final = 8 * 2**20  # of either file
_SEGMENTS: Final = 64  # that fill an outbox; each one of a client's takes a file descriptor


class Outbox:
    """One client's use of a folder: a `Queue`, and the way to orphans.

    Args:
        folder: is made if it is missing.
        bytes_max: of all clients' segments and spare files.
        writer: begins the names of this client's files, and is unique.
        label: of this client's files, as in `file_names`.
        lock: is held during `append`.

    Attributes:
        records_refusals: whether refused events that aren't kept go into a file.
        drops: a sentence for each spare file that has given way. The client's loop logs them, because a log
            handler may call `track`.

    Raises:
        InvalidRequestError: the folder can't be used.
    """

    def __init__(self, folder: Path, bytes_max: int, writer: str, label: str, lock: threading.Lock) -> None:
        self.folder = folder
        self.label = label
        self.records_refusals = True
        self.drops: deque[str] = deque()
        self._bytes_max = bytes_max
        self._segment_bytes = bytes_max // _SEGMENTS
        self._writer = writer
        self._lock = lock
        self._numbers = itertools.count(1)
        self._segments: deque[Segment] = deque()  # this client's, the oldest first; it appends to the last
        self._left: set[str] = set()  # the checksum names of its segments that are orphans now
        self._orphan: Segment | None = None  # that this client is sending
        self._others_bytes = 0  # in the folder besides the last segment, when it was last measured
        self._has_shrunk = False  # whether this client has deleted a file since
        # When each spare file was last written, its name and its size; the oldest last.
        self._spare: list[tuple[int, str, int]] = []
        try:
            self._begin_segment()
        except (OSError, ImportError) as error:
            if getattr(error, "errno", 0) not in {errno.ENOSPC, errno.EDQUOT}:
                raise InvalidRequestError(f"the folder {folder} can't be an outbox: {error}") from error

    def create(self, suffix: str) -> Segment:
        """Make and lock a new file of this client. Raises OSError."""
        names = (f"{self._writer}-{number:08}.{self.label}{suffix}" for number in self._numbers)
        return Segment.create(self.folder, names)

    # ------------------------------------------------------------ the client's own events

    def append(self, payload: bytes) -> None:
        """See `Queue`."""
        try:
            if not self._segments or self._segments[-1].size >= self._segment_bytes:
                self._begin_segment()
            segment = self._segments[-1]
            record = records.record_of(payload, segment.seed)
            size = segment.size + len(record)
            if size + self._others_bytes > self._bytes_max and not self._free_space(size):
                raise OutboxFullError(
                    f"tracked events fill the {self._bytes_max} bytes of outbox_bytes in {self.folder}: the "
                    "server is away or too slow; call track again later, or raise outbox_bytes"
                )
            # As `Segment.write`, without a call.
            if os.pwrite(segment.descriptor, record, segment.size) < len(record):
                segment.undo_write()
            segment.size = size
        except OSError as error:
            raise OutboxFullError(f"the outbox {self.folder} can't be written: {error}") from error

    def _begin_segment(self) -> None:
        self._segments.append(self.create(file_names.SEGMENT))
        self._measure()

    def _measure(self) -> None:
        self._has_shrunk = False
        last = self._segments[-1].path.name if self._segments else ""
        total, spare = 0, []
        for name in self.names():
            is_spare = _is_spare(name)
            if is_spare or (name.endswith(file_names.SEGMENTS) and name != last):
                with contextlib.suppress(FileNotFoundError):
                    found = (self.folder / name).stat()
                    total += found.st_size
                    spare += [(found.st_mtime_ns, name, found.st_size)] if is_spare else []
        self._others_bytes, self._spare = total, sorted(spare, reverse=True)

    def _free_space(self, size: int) -> bool:
        """Delete spare files, the oldest first, until the last segment can have a size.

        Return whether it can.
        """
        if self._spare or self._has_shrunk:
            self._measure()
        while self._spare and size + self._others_bytes > self._bytes_max:
            _, name, freed = self._spare.pop()
            self._others_bytes -= freed
            with contextlib.suppress(FileNotFoundError):
                path, kept = self.folder / name, file_names.KEPT.fullmatch(name)
                lines = path.read_bytes().count(b"\n") if kept else 0
                path.unlink()
                what = (
                    f"{lines} refused events ({kept['cause']}) are" if kept else f"the damaged file {name} is"
                )
                self.drops.append(f"{what} dropped from {self.folder}, to stay within outbox_bytes")
        return size + self._others_bytes <= self._bytes_max

    def read(self) -> list[bytes] | None:
        """See `Queue`. Raises OSError."""
        self._remove_finished()
        return self._segments[0].read() if self._segments else None

    def finish(self) -> None:
        """See `Queue`."""
        self._segments[0].finish()
        self._remove_finished()

    def _remove_finished(self) -> None:
        # In this order: a segment doesn't grow once it has a successor.
        while len(self._segments) > 1 and self._segments[0].is_finished:
            self._segments[0].remove()
            self._segments.popleft()
            self._has_shrunk = True

    def tidy(self) -> None:
        """Delete what is stored, and learn how full the folder is. Raises OSError, UnavailableError.

        While the server keeps up, each call begins a segment, so that a take-over sends little again.
        """
        with held_briefly(self._lock):
            if len(self._segments) == 1 and self._segments[0].size:
                if self._segments[0].is_finished:  # first, because a full disk has no space for another file
                    self._segments.pop().remove()
                self._begin_segment()
            self._remove_finished()
            self._measure()

    def relabel(self, label: str) -> None:
        """Give this client's segments another label. The caller holds the lock. Raises OSError."""
        for segment in self._segments:
            segment.relabel(label)
        self.label = label

    def close(self) -> None:
        """Delete what is stored, and leave the rest to other clients, on the disk.

        The caller holds the lock.
        """
        for segment in self._segments:
            self._left.add(file_names.checksum_name(segment.path.name))
            with contextlib.suppress(OSError):  # the next client sends what stays
                if segment.is_finished:
                    segment.remove()
                else:
                    sync_file(segment.descriptor)
        self.abandon()

    def abandon(self) -> None:
        """Close all files, and change none: in the child of a fork, they are the parent's."""
        for segment in (*self._segments, self._orphan):
            if segment is not None:
                segment.close()
        self._segments = deque()

    # ------------------------------------------------------------ the files of other clients

    def names(self) -> list[str]:
        """Return the names in the folder, sorted.

        So each client's segments are in the order of their events. Raises OSError.
        """
        try:
            # A path for each name takes ten times as long.
            return sorted(os.listdir(self.folder))  # noqa: PTH208
        except FileNotFoundError:
            return []

    def others(self, suffixes: str | tuple[str, ...]) -> list[str]:
        """Return the names of the files of a kind that this client doesn't write. Raises OSError.

        Any of these files may be an orphan.
        """
        return [
            name
            for name in self.names()
            if name.endswith(suffixes)
            and (not name.startswith(self._writer) or file_names.checksum_name(name) in self._left)
        ]

    @contextlib.contextmanager
    def adopted(self, name: str) -> Iterator[Segment | None]:
        """Lock a file for the duration of a block; None if it is no orphan. Raises OSError."""
        self._orphan = orphan = Segment.lock(self.folder / name, is_new=False)
        try:
            yield orphan
        finally:
            if orphan is not None:
                orphan.close()
                self._has_shrunk = True

    # ------------------------------------------------------------ refusals

    def keep(self, cause: str, lines: bytes) -> None:
        """Keep refused entries for `tallymark outbox resend`. Raises OSError, UnavailableError."""
        stem = f"{self._writer}-{next(self._numbers)}"
        kept_files.append(
            self.folder, f".{cause}.python.{self.label}.jsonl", lines, self._segment_bytes, stem
        )
        with held_briefly(self._lock):
            self._measure()
            # The entries are still in the segment that is being sent, which is about to be deleted.
            sending = max(
                (
                    one.size
                    for one in (self._orphan, *itertools.islice(self._segments, 1))
                    if one and one.descriptor >= 0
                ),
                default=0,
            )
            self._free_space((self._segments[-1].size if self._segments else 0) - sending)

    def add_refused(self, lines: bytes) -> None:
        """Append to the file of refused events, which replaces the older one when it is full.

        Raises OSError.
        """
        path = self.folder / REFUSED_FILE
        with contextlib.suppress(FileNotFoundError):
            if path.stat().st_size + len(lines) > REFUSED_BYTES_MAX:
                path.replace(self.folder / _OLD_REFUSED_FILE)
        with open(path, "ab", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(lines)


def _is_spare(name: str) -> bool:
    if name.endswith(file_names.DAMAGED):
        return ".python-" in name
    kept = file_names.KEPT.fullmatch(name)
    return kept is not None and kept["language"] == "python"
