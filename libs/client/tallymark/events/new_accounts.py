"""Holds events whose account numbers the client has not resolved yet.

Such an event is not in a chunk yet, but several calls may refer to it: a failed call's `retry()`, and a call
that was passed the same event again. These calls share one `Newcomers` object, as they would share a flight.
The event therefore gets exactly one flight, whichever call resolves the account number.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from tallymark.connections.account_numbers import Refusal
from tallymark.events.sender import Flight
from tallymark_protocol.chunks.events import Body, prepare_events
from tallymark_protocol.chunks.invalid_events import BadEvent, at_index
from tallymark_protocol.model import Event

_EVENT_BYTES: Final = 32  # of an event in a chunk, roughly


class Newcomers:
    """The events of one call whose account numbers are unknown.

    An event's **position** is its index in that call.
    """

    __slots__ = ("_waiting", "bad", "flights", "size")

    def __init__(self, events: Mapping[int, Event]) -> None:
        self.size = _EVENT_BYTES * len(events)
        self.flights: list[tuple[Flight, list[int]]] = []
        self.bad: dict[int, BadEvent] = {}
        self._waiting = dict(events)  # without a flight, by position

    def assign_flights(
        self,
        positions: Iterable[int],
        numbers: Mapping[str, int],
        refused: Mapping[str, Refusal],
        flight_of: Callable[[Body], Flight],
    ) -> None:
        """Give flights to the events at some positions that have none, and whose account numbers are known.

        Args:
            positions: of the caller's events.
            numbers: of accounts, by name.
            refused: the names that get no number.
            flight_of: makes the flight of a chunk.
        """
        waiting, chosen = self._waiting, []
        for position in sorted(waiting.keys() & positions):
            refusal = refused.get(str(waiting[position].account_id))
            if refusal is None:
                chosen.append(position)
            else:
                self.bad[position] = BadEvent(
                    position, refusal.reason, f"event {position}: {refusal.message}"
                )
                del waiting[position]
        prepared = prepare_events([waiting[position] for position in chosen], numbers)
        self.bad.update((chosen[bad.index], at_index(bad, chosen[bad.index])) for bad in prepared.bad)
        self.flights += [
            (flight_of(body), [chosen[index] for index in body.indices]) for body in prepared.bodies
        ]
        for index, position in enumerate(chosen):
            if index not in prepared.unnamed:
                del waiting[position]
