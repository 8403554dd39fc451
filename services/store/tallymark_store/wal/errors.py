"""Errors of the write-ahead log."""

from __future__ import annotations

from collections.abc import Callable

from tallymark_protocol.errors import BackpressureError, ErrorCode, ServerError, UnavailableError


class LogFullError(BackpressureError):
    """The log has no space for the record. Nothing was written, and earlier records are safe.

    Appends succeed again once space is free and `Wal.prepare_ahead` has used it.
    """

    default_code = ErrorCode.DISK_FULL


class LogBusyError(BackpressureError):
    """Too many bytes are waiting for the disk. Nothing was written; append again after the next sync."""


class DamagedError(UnavailableError):
    """Stored bytes of a partition can't be trusted. The replica is unusable until `reset` discards it.

    Attributes:
        partition: the partition with the damaged bytes.
        segment: the segment that holds them, -1 if that isn't known.
        position: of the damaged bytes in the segment.
    """

    default_code = ErrorCode.PARTITION_DAMAGED
    default_retriable = False

    def __init__(self, message: str, *, partition: int, segment: int = -1, position: int = 0) -> None:
        super().__init__(message, details={"partition": partition, "segment": segment, "position": position})
        self.partition = partition
        self.segment = segment
        self.position = position


class LogFailedError(ServerError):
    """A write or sync of the log failed: the disk's content is unknown until the process has restarted.

    A caller may retry the request: this process exits, and it or another replica then takes over.
    """

    default_code = ErrorCode.PARTITION_UNAVAILABLE
    default_retriable = True


class LogVersionError(ServerError):
    """The log was written by another version, which this one can't read."""


class WouldWaitError(Exception):
    """Work on the event loop would have to wait for the disk, and has changed nothing.

    Attributes:
        wait: performs the blocking I/O. The caller runs it in a thread, and then repeats the work.
    """

    def __init__(self, wait: Callable[[], None]) -> None:
        super().__init__("a thread has to wait for the disk first")
        self.wait = wait
