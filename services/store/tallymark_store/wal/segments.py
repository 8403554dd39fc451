"""Manages the log's segment files: preallocates, hands out, memory-maps and deletes them.

A segment gets its final name only when it is complete: it is filled with zeros under a temporary name, synced
and renamed, and the folder is synced. Every file named `wal-*.seg` was therefore once complete, and the files
were named in order.

`prepare_ahead` is meant to run in its own thread; everything else is called under the log's lock. That thread
also maps the segment, so readers on the loop open no file. `take` waits for the disk only if that thread has
fallen behind. Running out of space is not a failure: `full_reason` says why the log is full, until a later
attempt finds space.
"""

from __future__ import annotations

import contextlib
import threading
from collections import OrderedDict, deque

from tallymark_runtime.disk import Disk, DiskFullError, File, FileMissingError
from tallymark_runtime.disk.mappings import release_pages
from tallymark_runtime.disk.paced import PacedFile
from tallymark_store.wal import reserved_space
from tallymark_store.wal.errors import LogFullError
from tallymark_store.wal.format import (
    ALIGN,
    SEGMENT_BYTES_DEFAULT,
    SEGMENT_HEADER_BYTES,
    ByteArray,
    pack_segment_header,
    segment_name,
)

SEGMENTS_AHEAD = 1  # segments that are preallocated beyond the one in use
MAPS_MAX = 16_384  # the newest segments stay mapped; Linux allows a process 65,530 mappings
RESIDENT_MAX = 64  # segments whose pages stay in the process's memory after a read
ZERO_BYTES = 1024 * 1024  # the size of one write of zeros


_ZEROS = bytes(ZERO_BYTES)
FIRST_BYTES_MAX = 4 * 1024 * 1024  # the first segment is small, because startup waits for it
GROWTH = 4  # segments grow by this factor up to their full size, so a new log writes few zeros


class SegmentStore:
    """All segment files of one log.

    `log_bytes_max` limits the sum of their sizes; with None only the disk does. Control records may exceed
    the limit a little (`reserved_space.overdraft_bytes`).

    Attributes:
        ready: the numbers of the preallocated, unused segments, ascending. Read-only.
    """

    def __init__(
        self,
        disk: Disk,
        log_id: bytes,
        *,
        segment_bytes: int = SEGMENT_BYTES_DEFAULT,
        log_bytes_max: int | None = None,
    ) -> None:
        assert segment_bytes % ALIGN == 0, "groups are aligned to the end"
        self._disk = disk
        self.log_id = log_id
        self._segment_bytes = segment_bytes
        self._log_bytes_max = log_bytes_max
        self._sizes: dict[int, int] = {}  # the size of every segment file, by number
        self.ready: deque[int] = deque()
        self._next = 0  # number of the next segment to be prepared
        self.full_reason = ""  # why the last preallocation found no space; empty if there is space
        self._preparing = threading.Lock()  # held while a segment is prepared
        self._maps: dict[int, ByteArray] = {}  # by number, ascending
        # The numbers of the segments that were read, least recent first.
        self._resident: OrderedDict[int, None] = OrderedDict()
        self._maps_lock = threading.Lock()

    def adopt(self, sizes: dict[int, int], ready: list[int], next_segment: int) -> None:
        """Adopt the files that recovery found. `ready` has the numbers of the empty ones."""
        self._sizes = dict(sizes)
        self.ready = deque(sorted(ready))
        self._next = next_segment
        for number in self.numbers()[-MAPS_MAX:]:
            self._maps[number] = self._map_file(number)

    @property
    def total_bytes(self) -> int:
        """The total size of all segment files."""
        return sum(list(self._sizes.values()))

    def numbers(self) -> list[int]:
        """Return the numbers of all segment files."""
        return sorted(self._sizes)

    def prepare_ahead(self) -> bool:
        """Preallocate segments until SEGMENTS_AHEAD are ready, and return whether there was space.

        Any thread may call it. Raises DiskError if the disk fails for another reason.
        """
        with self._preparing:
            while len(self.ready) < SEGMENTS_AHEAD:
                if not self._prepare_next(self._next_bytes()):
                    return False
            self.full_reason = ""
            return True

    def prepare_first(self) -> None:
        """Preallocate the first segment, which is small because startup waits for it.

        On a full disk this creates no segment.
        """
        with self._preparing:
            self._prepare_next(min(self._segment_bytes, FIRST_BYTES_MAX))

    def ensure_ready(self) -> None:
        """Make sure that the next segment is ready, by preallocating it on this thread if necessary.

        Raises LogFullError if there is no space for it.
        """
        if self.ready:
            return
        if self.full_reason:
            raise LogFullError(self.full_reason)
        with self._preparing:
            if not self.ready and not self._prepare_next(self._next_bytes()):
                raise LogFullError(self.full_reason)

    def take(self, bytes_min: int, *, is_control: bool = False) -> tuple[int, int]:
        """Return (number, size) of the next segment, which has at least `bytes_min` bytes.

        Raises LogFullError, with nothing changed, if there is no space for it.
        """
        if self.ready and self._sizes[self.ready[0]] >= bytes_min:
            return self._pop()
        if self.full_reason and not self.ready and not is_control:
            raise LogFullError(self.full_reason)
        with self._preparing:
            if self.ready and self._sizes[self.ready[0]] >= bytes_min:
                return self._pop()
            size = max(
                self._segment_bytes, -(-bytes_min // reserved_space.FILE_ALIGN) * reserved_space.FILE_ALIGN
            )
            if self.ready:
                # The ready segment is too small: replace it with a larger one of the same number.
                if not self._prepare(self.ready[0], size):
                    raise LogFullError(self.full_reason)
            elif not self._prepare_next(size) and not (
                is_control and self._prepare_overdraft_segment(bytes_min)
            ):
                raise LogFullError(self.full_reason)
            return self._pop()

    def _next_bytes(self) -> int:
        largest = max([FIRST_BYTES_MAX, *self._sizes.values()])
        return min(self._segment_bytes, GROWTH * largest)

    def _prepare_next(self, size: int, *, overdraft: int = 0) -> bool:
        if not self._prepare(self._next, size, overdraft=overdraft):
            return False
        self.ready.append(self._next)
        self._next += 1
        return True

    def _prepare_overdraft_segment(self, bytes_min: int) -> bool:
        """Create a small segment for control records, although a full-size segment doesn't fit.

        The segment may exceed `log_bytes_max`. Returns False if there is no space even for it.
        """
        reason = self.full_reason
        size = reserved_space.overdraft_segment_bytes(bytes_min, self._segment_bytes)
        is_made = self._prepare_next(size, overdraft=reserved_space.overdraft_bytes(self._segment_bytes))
        self.full_reason = reason  # the log stays full for all other records
        return is_made

    def _pop(self) -> tuple[int, int]:
        number = self.ready.popleft()
        return number, self._sizes[number]

    def _prepare(self, number: int, size: int, *, overdraft: int = 0) -> bool:
        """Create one segment file. If there is no space, set `full_reason` and return False."""
        others = self.total_bytes - self._sizes.get(number, 0)
        if self._log_bytes_max is not None and others + size > self._log_bytes_max + overdraft:
            self.full_reason = f"the log may not be larger than {self._log_bytes_max} bytes"
            return False
        temporary = f"wal-{number:016d}.tmp"
        try:
            # On a copy-on-write file system an overwrite allocates new blocks, so leave a segment's worth of
            # space free for writing to this one.
            beside = 0 if overdraft or self._disk.overwrite_bytes() is None else self._segment_bytes
            if self._disk.free_bytes() < size + beside:
                self.full_reason = "the log's disk is full"
                return False
            with contextlib.closing(self._disk.create(temporary)) as file:
                self._write_empty_segment(file, number, size)
                view = file.map()
            self._disk.rename(temporary, segment_name(number))
            self._disk.sync_dir()
        except DiskFullError:
            self._discard(temporary)
            self.full_reason = "the log's disk is full"
            return False
        self._sizes[number] = size
        self.full_reason = ""
        with self._maps_lock:
            self._maps[number] = view
            self._maps.pop(number - MAPS_MAX, None)
        return True

    def _discard(self, name: str) -> None:
        try:
            self._disk.remove(name)
        except FileMissingError:
            return

    def _write_empty_segment(self, file: File, number: int, size: int) -> None:
        paced = PacedFile(file)
        for start in range(0, size, ZERO_BYTES):
            paced.write(start, _ZEROS[: size - start])
        header = pack_segment_header(self.log_id, number, size)
        file.write(0, [header])
        file.write(size - SEGMENT_HEADER_BYTES, [header])
        file.sync()

    def open(self, segment: int) -> File:
        """Open a segment's file for writing; the caller closes it."""
        return self._disk.open(segment_name(segment))

    def map(self, segment: int) -> ByteArray:
        """Return a read-only view of a whole segment, which also shows later writes.

        The view stays valid while the caller keeps it, even after the file is deleted.
        """
        with self._maps_lock:
            view = self._maps.get(segment)
            if view is not None:
                self._resident[segment] = None
                self._resident.move_to_end(segment)
                if len(self._resident) > RESIDENT_MAX:
                    self._release(next(iter(self._resident)))
        return self._map_file(segment) if view is None else view

    def _map_file(self, segment: int) -> ByteArray:
        with contextlib.closing(self.open(segment)) as file:
            return file.map()

    def release_before(self, segment: int) -> None:
        """Release the resident pages of the segments below `segment`."""
        with self._maps_lock:
            for number in [number for number in self._resident if number < segment]:
                self._release(number)

    def _release(self, segment: int) -> None:
        del self._resident[segment]
        if segment in self._maps:
            release_pages(self._maps[segment])

    def remove_before(self, floor: int) -> int:
        """Delete the segments below `floor`, which the caller no longer needs, and return the freed bytes."""
        freed = 0
        for number in self.numbers():
            if number >= floor:
                break
            with self._maps_lock:
                view = self._maps.pop(number, None)
            del view  # unmapping is slow, so it happens outside the lock
            self._disk.remove(segment_name(number))
            freed += self._sizes.pop(number)
        if freed:
            self._disk.sync_dir()
        return freed

    def close(self) -> None:
        """Drop the mappings. Views that callers still hold stay valid."""
        with self._maps_lock:
            self._maps.clear()
