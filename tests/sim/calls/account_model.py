"""What the service has to say of an account: plain Python, to which calls are applied one after the other.

The model knows no time, no process and no log. A call either happens as a whole or not at all.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any, Final, NamedTuple


class _Any:
    """Equals everything: for the parts of an answer that a repeated call can't foretell."""

    def __eq__(self, other: object) -> bool:
        return True

    def __hash__(self) -> int:
        return 0

    def __repr__(self) -> str:
        return "?"


ANY: Final = _Any()


class Stored(NamedTuple):
    """An event that the service has."""

    metric: str
    value: int
    cost: int  # what it took of the feature when it came
    reach: int  # how many grants had begun at the event's time
    amended: int = -1  # the place of the event that was stored in place of this one
    counts: bool = True  # False: it was voided


class Grant(NamedTuple):
    """A grant that is there once."""

    name: str
    terms: int  # the amount with which it was made
    amount: int
    used: int = 0
    beyond: int = 0  # usage for which no grant had anything left

    @property
    def left(self) -> int:
        return max(self.amount - self.used, 0)


class Account:
    """An account of one script.

    Args:
        rates: how much an event of a COUNT metric, or each 1 of another one's values, takes of the feature.
        allowance: what the account may use beside its grants.

    Attributes:
        events: in the order of their storing.
        known: by metric and id the place in `events` of what has the id.
        grants: in the order in which they are used up, the allowance first.
        reserved: by name the amounts of all reservations that were ever made.
        held: those that haven't ended.
        settled: by reservation what was used.
        loads: by metric the values of the load that counts.
    """

    def __init__(self, rates: dict[str, int], allowance: int) -> None:
        self.rates = rates
        self.events: list[Stored] = []
        self.known: dict[tuple[str, str], int] = {}
        self.grants = [Grant("", allowance, allowance)]
        self.reserved: dict[str, int] = {}
        self.held: dict[str, int] = {}
        self.settled: dict[str, dict[str, int]] = {}
        self.loads: dict[str, tuple[int, ...]] = {}

    def copy(self) -> Account:
        """Return an account that changes by itself."""
        other = Account.__new__(Account)
        other.rates = self.rates
        other.events = list(self.events)
        other.known = dict(self.known)
        other.grants = list(self.grants)
        other.reserved = dict(self.reserved)
        other.held = dict(self.held)
        other.settled = dict(self.settled)
        other.loads = dict(self.loads)
        return other

    def key(self) -> Hashable:
        """Return a value that equal accounts have in common."""
        return (
            tuple(self.events),
            tuple(self.grants),
            *(tuple(one.items()) for one in (self.known, self.reserved, self.held, self.loads, self.rates)),
            tuple((name, tuple(used.items())) for name, used in self.settled.items()),
        )

    @property
    def left(self) -> int:
        """What the account may still take."""
        return max(sum(grant.left for grant in self.grants) - sum(self.held.values()), 0)

    def cost(self, metric: str, value: int) -> int:
        """Return what an event takes of the feature."""
        return self.rates[metric] * (1 if is_count(metric) else value)

    def find(self, metric: str, name: str | None) -> Stored | None:
        """Return the event that has an id."""
        place = None if name is None else self.known.get((metric, name))
        return None if place is None else self.events[place]

    def store(
        self, metric: str, value: int, name: str | None = None, reach: int | None = None, kept: int = 0
    ) -> None:
        """Store an event. It uses the grants up, whatever is left, but those that began after its time; `kept` is used already."""
        if name is not None:
            self.known[metric, name] = len(self.events)
        cost = self.cost(metric, value)
        event = Stored(metric, value, cost, len(self.grants) if reach is None else reach)
        self.events.append(event)
        cost -= kept
        for place, grant in enumerate(self.grants[: event.reach]):
            part = min(cost, grant.left)
            self.grants[place] = grant._replace(used=grant.used + part)
            cost -= part
        first = self.grants[0]
        self.grants[0] = first._replace(beyond=first.beyond + cost)

    def void(self, place: int, kept: int = 0) -> None:
        """Have an event count no more. Its account gets back what it has used, but for `kept`: first what was beyond the grants."""
        event = self.events[place]
        self.events[place] = event._replace(counts=False)
        first = self.grants[0]
        cost = event.cost - kept
        left = cost - min(cost, first.beyond)
        self.grants[0] = first._replace(beyond=first.beyond - (cost - left))
        for number in reversed(range(event.reach)):
            grant = self.grants[number]
            part = min(left, grant.used)
            self.grants[number] = grant._replace(used=grant.used - part)
            left -= part

    def amend(self, place: int, value: int) -> None:
        """Void an event, and store one with another value in its place, at the same time. Only the difference is given back or used."""
        kept = min(self.events[place].cost, self.cost(self.events[place].metric, value))
        self.void(place, kept)
        self.events[place] = self.events[place]._replace(amended=len(self.events))
        self.store(self.events[place].metric, value, reach=self.events[place].reach, kept=kept)

    def totals(self, metric: str) -> tuple[int, int]:
        """Return the number of events, and the sum of their values, which a COUNT metric ignores."""
        values = [event.value for event in self.events if event.metric == metric and event.counts]
        values += self.loads.get(metric, ())
        return len(values), 0 if is_count(metric) else sum(values)

    def entitlement(self) -> tuple[int, int, int, int]:
        """Return what is left, used, held, and used beyond the grants."""
        used = sum(grant.used for grant in self.grants)
        return self.left, used, sum(self.held.values()), self.grants[0].beyond

    def seen(self) -> dict[str, Any]:
        """Return all that the service says of the account at rest."""
        return {metric: self.totals(metric) for metric in self.rates} | {"entitlement": self.entitlement()}


def is_count(metric: str) -> bool:
    """Return whether a metric counts events, whatever their values."""
    return metric.startswith("calls")
