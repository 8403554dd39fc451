"""Writes large files with frequent small syncs: one sync of many megabytes would delay the log's syncs."""

from __future__ import annotations

from typing import Final

from tallymark_runtime.disk.port import ByteArray, File

# Between two syncs. Beside syncs of 4 MiB, a sync of the log took 5 ms; beside these 1 ms, and files are
# written as fast.
SYNC_BYTES: Final = 1024 * 1024


class PacedFile:
    """Writes a file, and syncs it whenever `SYNC_BYTES` have gathered. The caller closes the file."""

    def __init__(self, file: File) -> None:
        self._file = file
        self._unsynced = 0

    def write(self, position: int, data: bytes | ByteArray) -> None:
        """Write bytes at a position."""
        for start in range(0, len(data), SYNC_BYTES):
            piece = data[start : start + SYNC_BYTES]
            self._file.write(position + start, [piece])
            self._unsynced += len(piece)
            if self._unsynced >= SYNC_BYTES:
                self.sync()

    def sync(self) -> None:
        """Make all that was written durable."""
        self._file.sync()
        self._unsynced = 0

    def seal(self, header: bytes | ByteArray) -> None:
        """Write the file's header durably, after all else is durable: a file with a header is whole."""
        self.sync()
        self._file.write(0, [header])
        self.sync()
