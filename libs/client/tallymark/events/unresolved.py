"""Tracks the events of failed ingest calls, so that passing them again resumes their chunks.

When an ingest call fails, callers naturally retry it with the same events. This table looks an event up by
object identity, and keeps the object alive so that no other object can reuse its identity. The lookup returns
the event's flight, which is resumed instead of counting the event twice. The call's finished flights are also
in the table, because their outcome is known. An event that has no flight yet is found through its
`Newcomers`.

One object may stand for several events: each occurrence is a separate entry, and is claimed once. The table
is limited in chunks, bytes and age, and evicts the oldest entries first.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Mapping
from typing import Final, NamedTuple

from tallymark.events.new_accounts import Newcomers
from tallymark.events.sender import FAILED, Flight
from tallymark_protocol import limits
from tallymark_protocol.model import Event

FLIGHTS_MAX: Final = 4_096
BYTES_MAX: Final = 8 * limits.REQUEST_BYTES_MAX
# Twice the time for which a chunk may be retried: asking for an event of an expired chunk must still fail.
SECONDS_MAX: Final = 2 * limits.CHUNK_RETRY_NS_MAX / 1e9

Carrier = Flight | Newcomers


class Claim(NamedTuple):
    """An event's position in a flight's chunk, or among newcomers."""

    flight: Carrier
    position: int


class _UnresolvedCall(NamedTuple):
    events: dict[int, Event]  # the events not claimed yet, by position
    since: float  # on the loop's clock: when a call last left it


class UnresolvedEvents:
    """The table; see the module's docstring.

    Attributes:
        entries: by flight its events, the oldest first. Others may look whether there are any.
    """

    def __init__(self, *, flights_max: int = FLIGHTS_MAX, bytes_max: int = BYTES_MAX) -> None:
        self._flights_max = flights_max
        self._bytes_max = bytes_max
        self.entries: OrderedDict[Carrier, _UnresolvedCall] = OrderedDict()  # oldest first
        self._claims: dict[int, deque[Claim]] = {}  # by id() of the event, oldest first
        self._bytes = 0

    def __len__(self) -> int:
        return len(self.entries)

    def add(self, flight: Carrier, events: Mapping[int, Event], now: float) -> None:
        """Remember events of a flight, given by their positions in its chunk."""
        if isinstance(flight, Flight) and flight.state is FAILED and not flight.chunk.sent:
            return
        entry = self.entries.get(flight)
        if entry is None:
            self._bytes += _size(flight)
        entry = self.entries[flight] = _UnresolvedCall({} if entry is None else entry.events, now)
        self.entries.move_to_end(flight)
        for position, event in events.items():
            if position not in entry.events:
                entry.events[position] = event
                self._claims.setdefault(id(event), deque()).append(Claim(flight, position))
        while len(self.entries) > 1 and (
            len(self.entries) > self._flights_max or self._bytes > self._bytes_max
        ):
            self._forget(next(iter(self.entries)))

    def claim(self, event: Event) -> Claim | None:
        """Take an event's oldest entry, if it has one.

        The entry of a failed flight stays, so that asking again fails again instead of counting twice.
        """
        claims = self._claims.get(id(event))
        if claims is None:
            return None
        claim = claims[0]
        if not isinstance(claim.flight, Flight) or claim.flight.state is not FAILED:
            self.release(claim.flight, [claim.position])
        elif len(claims) > 1:
            claims.rotate(-1)  # each occurrence of the object gets its own position
        return claim

    def release(self, flight: Carrier, positions: list[int]) -> None:
        """Forget entries of a flight whose caller has asked for them."""
        entry = self.entries.get(flight)
        if entry is None:
            return
        for position in positions:
            event = entry.events.pop(position, None)
            if event is not None:
                self._unlink(event, flight, position)
        if not entry.events:
            self._drop(flight)

    def rebuild(self) -> None:
        """Rebuild the claims in the child of a fork: another thread may have been changing them."""
        self._claims = {}
        self._bytes = 0
        for flight, entry in self.entries.items():
            self._bytes += _size(flight)
            for position, event in entry.events.items():
                self._claims.setdefault(id(event), deque()).append(Claim(flight, position))

    def expire(self, now: float) -> None:
        """Forget entries that are too old."""
        while self.entries:
            flight, entry = next(iter(self.entries.items()))
            if now - entry.since < SECONDS_MAX:
                return
            self._forget(flight)

    def _forget(self, flight: Carrier) -> None:
        for position, event in self.entries[flight].events.items():
            self._unlink(event, flight, position)
        self._drop(flight)

    def _drop(self, flight: Carrier) -> None:
        del self.entries[flight]
        self._bytes -= _size(flight)

    def _unlink(self, event: Event, flight: Carrier, position: int) -> None:
        claims = self._claims[id(event)]
        claims.remove(Claim(flight, position))
        if not claims:
            del self._claims[id(event)]


def _size(carrier: Carrier) -> int:
    return carrier.chunk.body.chunk_bytes if isinstance(carrier, Flight) else carrier.size
