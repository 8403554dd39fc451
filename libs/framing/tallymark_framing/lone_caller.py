"""Tells whether a server's event loop has a lone caller, for whom it may wait for the disk (ADR 14).

A lone caller waits for each answer, and has one connection to each of at most two ports: the SDK sends events
and reads to different roles. Any sign of other callers makes the loop **shared** for `SHARED_S`.
"""

from __future__ import annotations

from typing import Final, Protocol

SHARED_S: Final = 0.25


class Reader(Protocol):
    """A connection that a server has accepted."""

    @property
    def port(self) -> object:
        """The same object for all connections to one port."""
        ...

    def has_input(self) -> bool:
        """Return whether bytes wait in the socket."""
        ...


class LoneCaller:
    """The connections that were read last.

    Times are on the loop's clock. Attributes are public to spare each request a call.

    Attributes:
        reader: the connection that was read last, while it is open. Call `switch_to` before reading from
            another one.
        read_s: when it was read; the connection sets it.
        shared_until_s: the caller is alone if `read_s` is at least this.
        paired_until_s: the caller has used two connections if `read_s` is below this.
    """

    __slots__ = ("_earlier", "paired_until_s", "read_s", "reader", "shared_until_s")

    def __init__(self) -> None:
        self.reader: Reader | None = None
        self.read_s = self.shared_until_s = self.paired_until_s = 0.0
        self._earlier: Reader | None = None  # was read before `reader`

    def switch_to(self, reader: Reader) -> None:
        """Note that another connection than `reader` is read."""
        before = self.reader
        if self._earlier is not None and self._earlier is not reader:
            self.shared_until_s = max(self.shared_until_s, self.paired_until_s)  # a third connection
        if before is not None and before.port is reader.port:
            self.note_other_caller()
        self.paired_until_s = 0.0 if before is None else self.read_s + SHARED_S
        self._earlier, self.reader = before, reader

    def forget(self, reader: Reader) -> None:
        """Note that a connection has ended: some callers open one for each request."""
        if self.reader is reader:
            self.reader = None
        elif self._earlier is reader:
            self._earlier = None

    def look_for_input(self) -> None:
        """Find out whether two connections are two callers.

        Call it while one of them waits for its answer.
        """
        if any(one is not None and one.has_input() for one in (self._earlier, self.reader)):
            self.note_other_caller()

    def note_other_caller(self) -> None:
        """Count the loop as shared, from the last read on."""
        self.shared_until_s = self.read_s + SHARED_S
