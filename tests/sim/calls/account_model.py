"""What the service has to say of an account: plain Python, to which calls are applied one after the other.

The model knows no process and no log, and of time only its **eras**: each change of a grant or of rates
begins one. A call either happens as a whole or not at all.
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
    cost: int  # what it takes of the feature
    era: int  # of the event's time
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
        eras: the rates and the amounts of the grants in each.
        reserved: by name the amounts of all reservations that were ever made.
        held: those that haven't ended.
        settled: by reservation what was used.
        loads: by metric the values of the load that counts, whose events are timed in the first era.
    """

    def __init__(self, rates: dict[str, int], allowance: int) -> None:
        self.rates = rates
        self.events: list[Stored] = []
        self.known: dict[tuple[str, str], int] = {}
        self.grants = [Grant("", allowance, allowance)]
        self.eras = [(rates, (allowance,))]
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
        other.eras = list(self.eras)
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
            tuple((tuple(rates.items()), amounts) for rates, amounts in self.eras),
            *(tuple(one.items()) for one in (self.known, self.reserved, self.held, self.loads, self.rates)),
            tuple((name, tuple(used.items())) for name, used in self.settled.items()),
        )

    @property
    def left(self) -> int:
        """What the account may still take."""
        return max(sum(grant.left for grant in self.grants) - sum(self.held.values()), 0)

    def cost(self, metric: str, value: int, era: int = -1) -> int:
        """Return what an event takes of the feature."""
        return self.eras[era][0][metric] * (1 if is_count(metric) else value)

    def find(self, metric: str, name: str | None) -> Stored | None:
        """Return the event that has an id."""
        place = None if name is None else self.known.get((metric, name))
        return None if place is None else self.events[place]

    def grant(self, name: str, amount: int) -> None:
        """Make a grant."""
        self.grants.append(Grant(name, amount, amount))
        self._begin_era()

    def change(self, name: str, amount: int) -> bool:
        """Change a grant's amount. Return False where there is no such grant."""
        if all(grant.name != name for grant in self.grants):
            return False
        self.grants = [
            grant._replace(amount=amount) if grant.name == name else grant for grant in self.grants
        ]
        self._begin_era()
        return True

    def set_rates(self, rates: dict[str, int]) -> None:
        """Change the rates."""
        self.rates = rates
        self._begin_era()

    def _begin_era(self) -> None:
        self.eras.append((self.rates, tuple(grant.amount for grant in self.grants)))

    def store(self, metric: str, value: int, name: str | None = None, era: int | None = None) -> None:
        """Store an event. It uses the grants of its era up, whatever is left."""
        if name is not None:
            self.known[metric, name] = len(self.events)
        era = len(self.eras) - 1 if era is None else era
        self.events.append(Stored(metric, value, self.cost(metric, value, era), era))
        if era == len(self.eras) - 1:
            self._draw(self.events[-1].cost, era)
        else:
            self.recount()

    def _draw(self, cost: int, era: int) -> None:
        for place, amount in enumerate(self.eras[era][1]):
            grant = self.grants[place]
            part = min(cost, max(amount - grant.used, 0))
            self.grants[place] = grant._replace(used=grant.used + part)
            cost -= part
        self.grants[0] = self.grants[0]._replace(beyond=self.grants[0].beyond + cost)

    def recount(self) -> None:
        """Have the events that count use the grants up, era by era."""
        self.grants = [grant._replace(used=0, beyond=0) for grant in self.grants]
        costs = [0] * len(self.eras)
        costs[0] = sum(
            self.cost(metric, value, 0) for metric, values in self.loads.items() for value in values
        )
        for event in self.events:
            costs[event.era] += event.cost * event.counts
        for era, cost in enumerate(costs):
            self._draw(cost, era)

    def void(self, place: int) -> None:
        """Have an event count no more."""
        self.events[place] = self.events[place]._replace(counts=False)
        self.recount()

    def amend(self, place: int, value: int) -> None:
        """Void an event, and store one with another value in its place, at the same time."""
        self.void(place)
        self.events[place] = self.events[place]._replace(amended=len(self.events))
        self.store(self.events[place].metric, value, era=self.events[place].era)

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
