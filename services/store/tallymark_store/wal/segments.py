"""Manages the log's segment files: preallocates them, hands them out in order, memory-maps them and removes them.

A segment gets its final name only when it is complete: it is filled with zeros under a temporary name, synced
and renamed, and the folder is synced. Every file named `wal-*.seg` was therefore once complete, and the files
were named in order.

`prepare_ahead` is meant to run in its own thread; everything else is called under the log's lock. That thread
also maps the segment, so readers on the loop open no file. `take` waits for the disk only if that thread has
fallen behind. Running out of space is not a failure: `full_reason` says why the log is full, until a later
attempt finds space.
"""

from __future__ import annotations

import threading
from collections import OrderedDict, deque

from tallymark_runtime.disk import Disk, DiskFullError, File, FileMissingError
from tallymark_runtime.disk.mappings import release_pages
from tallymark_runtime.disk.paced import PacedFile
from tallymark_store.wal import kept_room
from tallymark_store.wal.errors import LogFullError
from tallymark_store.wal.format import (
    ALIGN,
    SEGMENT_BYTES_DEFAULT,
    SEGMENT_HEADER_BYTES,
    ByteArray,
    pack_segment_header,
    segment_name,
)

SEGMENTS_AHEAD = 1  # prepared beside the one in use
MAPS_MAX = 16_384  # segments that are mapped, the newest ones; Linux allows a process 65,530 mappings
RESIDENT_MAX = 64  # segments whose pages stay in the process's memory after a read
ZERO_BYTES = 1024 * 1024  # written at once


_ZEROS = bytes(ZERO_BYTES)
FIRST_BYTES_MAX = 4 * 1024 * 1024  # of the segment that a start waits for
GROWTH = 4  # of segments, until they have their usual size: a new log writes few zeros


class SegmentStore:
    """All segment files of one log.

    `log_bytes_max` bounds the sum of their sizes; None: the disk does. Control records may take the sum a
    little higher (`kept_room.overdraft_bytes`).

    Attributes:
        ready: the numbers of the prepared segments that aren't used yet, ascending; only to be read.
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
        self._sizes: dict[int, int] = {}  # every segment file, in use or ready
        self.ready: deque[int] = deque()
        self._next = 0  # number of the next segment to be prepared
        self.full_reason = ""  # why the last preparation found no room; empty when there is room
        self._preparing = threading.Lock()  # held while a segment is prepared
        self._maps: dict[int, ByteArray] = {}  # by number, ascending
        self._resident: OrderedDict[int, None] = (
            OrderedDict()
        )  # numbers of the maps that were read, the last one last
        self._maps_lock = threading.Lock()

    def adopt(self, sizes: dict[int, int], ready: list[int], next_segment: int) -> None:
        """Take over the files that recovery found; `ready` has the numbers of the empty ones."""
        self._sizes = dict(sizes)
        self.ready = deque(sorted(ready))
        self._next = next_segment
        for number in self.numbers()[-MAPS_MAX:]:
            self._maps[number] = self._map_file(number)

    @property
    def total_bytes(self) -> int:
        """The sum of all segment files."""
        return sum(list(self._sizes.values()))

    def numbers(self) -> list[int]:
        """Return the numbers of all segment files."""
        return sorted(self._sizes)

    def prepare_ahead(self) -> bool:
        """Prepare the segments that are missing ahead; return whether there was room for them.

        May be called in any thread. Raises DiskError when the disk fails otherwise.
        """
        with self._preparing:
            while len(self.ready) < SEGMENTS_AHEAD:
                if not self._prepare_next(self._next_bytes()):
                    return False
            self.full_reason = ""
            return True

    def prepare_first(self) -> None:
        """Prepare a small segment to begin with, as a start waits for it.

        Without room for one there is none.
        """
        with self._preparing:
            self._prepare_next(min(self._segment_bytes, FIRST_BYTES_MAX))

    def ensure_ready(self) -> None:
        """Have a segment ready beside the one in use; prepare one here and now where there is none.

        Raises LogFullError when there is no room for one.
        """
        if self.ready:
            return
        if self.full_reason:
            raise LogFullError(self.full_reason)
        with self._preparing:
            if not self.ready and not self._prepare_next(self._next_bytes()):
                raise LogFullError(self.full_reason)

    def take(self, bytes_min: int, *, is_control: bool = False) -> tuple[int, int]:
        """Return (number, size) of the next segment, of at least `bytes_min` bytes.

        Raises LogFullError, with nothing changed, when there is no room for one.
        """
        if self.ready and self._sizes[self.ready[0]] >= bytes_min:
            return self._pop()
        if self.full_reason and not self.ready and not is_control:
            raise LogFullError(self.full_reason)
        with self._preparing:
            if self.ready and self._sizes[self.ready[0]] >= bytes_min:
                return self._pop()
            size = max(self._segment_bytes, -(-bytes_min // kept_room.FILE_ALIGN) * kept_room.FILE_ALIGN)
            if self.ready:
                # A larger segment takes the place, and the number, of the segment that is ready.
                if not self._prepare(self.ready[0], size):
                    raise LogFullError(self.full_reason)
            elif not self._prepare_next(size) and not (is_control and self._overdraw(bytes_min)):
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

    def _overdraw(self, bytes_min: int) -> bool:
        """Make a small segment for control records, above `log_bytes_max` or where the disk has no room for a usual one.

        Returns False where even that has no room.
        """
        reason = self.full_reason
        size = kept_room.overdraft_segment_bytes(bytes_min, self._segment_bytes)
        is_made = self._prepare_next(size, overdraft=kept_room.overdraft_bytes(self._segment_bytes))
        self.full_reason = reason  # for everything else the log is as full as before
        return is_made

    def _pop(self) -> tuple[int, int]:
        number = self.ready.popleft()
        return number, self._sizes[number]

    def _prepare(self, number: int, size: int, *, overdraft: int = 0) -> bool:
        """Make one segment file; False, and `full_reason` set, when there is no room."""
        others = self.total_bytes - self._sizes.get(number, 0)
        if self._log_bytes_max is not None and others + size > self._log_bytes_max + overdraft:
            self.full_reason = f"the log may not be larger than {self._log_bytes_max} bytes"
            return False
        temporary = f"wal-{number:016d}.tmp"
        try:
            # Where overwriting takes room, a disk that is full of prepared segments is of no use.
            beside = 0 if overdraft or self._disk.overwrite_bytes() is None else self._segment_bytes
            if self._disk.free_bytes() < size + beside:
                self.full_reason = "the log's disk is full"
                return False
            file = self._disk.create(temporary)
            try:
                self._fill(file, number, size)
                view = file.map()
            finally:
                file.close()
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

    def _fill(self, file: File, number: int, size: int) -> None:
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
        """Return a read-only view of a whole segment; bytes written later show in it.

        Good for as long as the caller keeps it, even when the file has been removed.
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
        file = self.open(segment)
        try:
            return file.map()
        finally:
            file.close()

    def release_before(self, segment: int) -> None:
        """Let the pages of older segments leave the process's memory."""
        with self._maps_lock:
            for number in [number for number in self._resident if number < segment]:
                self._release(number)

    def _release(self, segment: int) -> None:
        del self._resident[segment]
        if segment in self._maps:
            release_pages(self._maps[segment])

    def remove_before(self, floor: int) -> int:
        """Remove the segments below `floor`, which the caller no longer needs; return how many bytes that freed."""
        freed = 0
        for number in self.numbers():
            if number >= floor:
                break
            with self._maps_lock:
                view = self._maps.pop(number, None)
            del view  # outside of the lock: the end of a mapping takes long
            self._disk.remove(segment_name(number))
            freed += self._sizes.pop(number)
        if freed:
            self._disk.sync_dir()
        return freed

    def close(self) -> None:
        """Forget the views; those that were handed out stay valid."""
        with self._maps_lock:
            self._maps.clear()
