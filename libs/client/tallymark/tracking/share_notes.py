"""The file in which a client notes its shares, for another client to release after its death (ADR 41).

A share is noted before it is asked for. The client touches the file each second, so an untouched file's
shares are no longer usable, and no request for one is on its way.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from typing import Final

from tallymark.tracking import file_names, records
from tallymark.tracking.entries import ShareNote, payload_of_errand
from tallymark.tracking.outbox import Outbox
from tallymark.tracking.segments import Segment
from tallymark_protocol import limits
from tallymark_protocol.periods.instants import SECOND_NS

_SILENT_NS: Final = (limits.SHARE_USABLE_SECONDS + 2) * SECOND_NS


def are_releasable(outbox: Outbox, notes: Segment, now_ns: int) -> bool:
    """Return whether a dead client's shares are no longer usable, and all its events are stored.

    Raises OSError.
    """
    if abs(now_ns - os.fstat(notes.descriptor).st_mtime_ns) < _SILENT_NS:
        return False
    return file_names.writer_of(notes.path.name) not in map(
        file_names.writer_of, outbox.others(file_names.SEGMENTS)
    )


class ShareNotes:
    """The notes of one client. Only its loop uses them."""

    def __init__(self, outbox: Outbox, wall_ns: Callable[[], int]) -> None:
        self._outbox = outbox
        self._wall_ns = wall_ns
        self._payloads: dict[str, bytes] = {}  # by the share's name
        self._file: Segment | None = None
        self._is_outdated = False  # whether the file has released shares, or lacks a note

    def add(self, account: int | str, metric: str, name: str) -> None:
        """Note a share. If the disk is full, `tidy` tries again."""
        self._payloads[name] = payload = payload_of_errand(ShareNote(self._wall_ns(), account, metric, name))
        try:
            self._file = self._file or self._outbox.create(file_names.SHARES)
            self._file.write(records.record_of(payload, self._file.seed))
            self._touch(self._file)
        except OSError:
            self._is_outdated = True

    def discard(self, name: str) -> None:
        """Forget a share that isn't reserved. Releasing it again would do no harm."""
        self._payloads.pop(name, None)
        self._is_outdated = True

    def tidy(self) -> None:
        """Bring the file up to date. Raises OSError."""
        if self._file is not None:
            self._touch(self._file)
            self._is_outdated |= file_names.label_in(self._file.path.name) != self._outbox.label
        if not self._is_outdated:
            return
        new = self._outbox.create(file_names.SHARES) if self._payloads else None
        with contextlib.ExitStack() as undo:
            if new is not None:
                undo.callback(new.remove)
                new.write(
                    b"".join(records.record_of(payload, new.seed) for payload in self._payloads.values())
                )
                self._touch(new)
            undo.pop_all()
        old, self._file, self._is_outdated = self._file, new, False
        if old is not None:
            old.remove()

    def _touch(self, file: Segment) -> None:
        now_ns = self._wall_ns()
        os.utime(file.descriptor, ns=(now_ns, now_ns))

    def close(self) -> None:
        """Leave the shares that aren't released to other clients."""
        with contextlib.suppress(OSError):
            self.tidy()
        self.abandon()

    def abandon(self) -> None:
        """Close the file, and leave it as it is."""
        if self._file is not None:
            self._file.close()
