"""What follows from the events of an account: its totals and credits.

Plain Python, which knows of the service only what its answers say. The events come in the order in which the
service has stored them. So the simulator's model of an account says exactly what the account has left after
each of them, whichever calls met.
"""

import itertools
from collections import Counter, defaultdict
from dataclasses import dataclass
from typing import NamedTuple

from tests.sim.calls import account_model

RATES = {"calls": 1, "tokens": 2}  # what an event of the one, or each 1 of the other, takes of `credits`
ALLOWANCE = 12
SUMS = {"tokens", "hours"}
GRANTS = "tallymark.grants.credits"
REASON = "tallymark.reason"  # the property that says why an event was voided

Place = tuple[int, int]  # partition and offset
Key = tuple[str, object]  # metric, and what identifies an event: its id, or else its tag


class Step(NamedTuple):
    """An event as the service lists it."""

    metric: str
    value: int
    id: object
    properties: dict[str, str]
    place: Place
    stored_ns: int
    time_ns: int
    voids: Place | None = None  # the event that it voids

    @property
    def key(self) -> Key:
        """The identity of the event.

        An amended event has the tag of the one before it, but an id of its own.
        """
        is_amended = str(self.id).startswith("amends ")
        return self.metric, self.id if is_amended else self.properties.get("tag", self.id)

    @property
    def follows(self) -> Place | None:
        """The place of the voided event whose id came again, if the event is new usage under that id."""
        if not str(self.id).startswith("again "):
            return None
        partition, _, offset = str(self.id).removeprefix("again ").partition(":")
        return int(partition), int(offset)

    @property
    def is_taken_back(self) -> bool:
        """Whether it voids an event because a caller was told no."""
        return self.voids is not None and self.properties[REASON].startswith("the caller was told no")


class State(NamedTuple):
    """What the service says of an account's credits."""

    left: int
    used: int
    held: int
    overage: int


class Account:
    """An account after its steps.

    Attributes:
        states: the credits before the first record and after each one.
        totals: by metric, the count and the sum before the first record and after each one.
        times: when each record was stored; that of the first state is 0.
        left_before: what was left when an event came, by its place.
        voided: the places of events that don't count.
        holds: the amounts of reservations that haven't ended, by their names.
    """

    def __init__(self, steps: list[Step]) -> None:
        self.steps = sorted(steps, key=lambda step: step.place)
        self._model = account_model.Account(defaultdict(int, RATES), ALLOWANCE)
        self._starts_ns = [0]  # of the model's eras
        self._indexes: dict[Place, int] = {}  # of events in the model
        self.holds = self._model.held
        self.voided: set[Place] = set()
        self.left_before: dict[Place, int] = {}
        self.record_of: dict[Place, int] = {}
        self._now: dict[str, list[int]] = defaultdict(lambda: [0, 0])
        self.times = [0]
        self.states = [self.state]
        self.totals: list[dict[str, tuple[int, int]]] = [{}]
        for stored_ns, record in itertools.groupby(self.steps, key=lambda step: step.stored_ns):
            # A record's voids come first: an amended event may use what the one before it gives back.
            for step in sorted(record, key=lambda step: (step.voids is None, step.place)):
                self.left_before[step.place] = self.state.left
                self._take(step)
                self.record_of[step.place] = len(self.times)
            self.times.append(stored_ns)
            self.states.append(self.state)
            self.totals.append({metric: (count, total) for metric, (count, total) in self._now.items()})

    @property
    def state(self) -> State:
        """The credits now."""
        return State(*self._model.entitlement())

    def total(self, metric: str) -> tuple[int, int]:
        """Return the count and the sum of a metric's events that count."""
        return self.totals[-1].get(metric, (0, 0))

    def _take(self, step: Step) -> None:
        if step.voids is not None:
            self._void(step)
        elif step.metric == GRANTS:
            self._grant(step)
        else:
            self._count(step.metric, step.value, 1)
            self._indexes[step.place] = len(self._model.events)
            era = sum(start_ns <= min(step.time_ns, step.stored_ns) for start_ns in self._starts_ns) - 1
            self._model.store(step.metric, step.value, era=era)

    def _count(self, metric: str, value: int, sign: int) -> None:
        now = self._now[metric]
        now[0] += sign
        now[1] += sign * value * (metric in SUMS)

    def _void(self, step: Step) -> None:
        index = self._indexes.get(step.voids)
        if index is None or step.voids in self.voided:
            raise AssertionError(f"{step} voids nothing, or the same again")
        self.voided.add(step.voids)
        event = self._model.events[index]
        self._count(event.metric, event.value, -1)
        self._model.void(index)

    def _grant(self, step: Step) -> None:
        terms = step.properties
        if "ends" in terms:
            self.holds.pop(name_of(terms["ends"]), None)
        elif "holds" in terms:
            self.holds[step.id] = int(terms["holds"])
        elif "changes" in terms:
            assert self._model.change(name_of(terms["changes"]), int(terms["amount"]))
            self._starts_ns.append(step.stored_ns)
        else:
            self._model.grant(step.id, step.value)
            self._starts_ns.append(step.stored_ns)


def by_key(steps: list[Step]) -> dict[Key, list[Step]]:
    """Return the events by their identity, the oldest first.

    New usage has that of the voided event whose id it came with.
    """
    found: dict[Key, list[Step]] = defaultdict(list)
    keys: dict[Place, Key] = {}
    for step in sorted(steps, key=lambda step: step.place):
        if step.voids is None:
            keys[step.place] = step.key if step.follows is None else keys[step.follows]
            found[keys[step.place]].append(step)
    return found


def cost_of(metric: str, value: int) -> int:
    """Return what an event takes of `credits`."""
    return RATES.get(metric, 0) * (value if metric in SUMS else 1)


def name_of(text: str) -> str:
    """Return the text of an id that a property names: its type, then its bytes, in hexadecimal digits."""
    return bytes.fromhex(text)[1:].decode()


@dataclass(frozen=True)
class Write:
    """A change of something that has one value at a time."""

    value: object
    began_ns: int
    ended_ns: int  # when it was answered, or its caller gave up
    is_done: bool  # False: nobody knows


class Register:
    """Something that callers change, while others read it.

    A change without an answer may come late, but not after one that began once its caller had given up.
    """

    def __init__(self, first: object) -> None:
        self._writes = [Write(first, 0, 0, is_done=True)]

    def write(self, value: object, began_ns: int, ended_ns: int, *, is_done: bool) -> None:
        """Note a change that was answered, or may have happened."""
        self._writes.append(Write(value, began_ns, ended_ns, is_done))

    def possible(self, began_ns: int, ended_ns: int) -> set[object]:
        """Return what somebody may see who reads within this time."""
        over = [write for write in self._writes if write.is_done and write.ended_ns < began_ns]
        newest_ns = max((write.began_ns for write in over), default=-1)
        return {
            write.value
            for write in self._writes
            if write.began_ns <= ended_ns and write.ended_ns >= newest_ns
        }


def crossings(steps: list[Step], once: int, again: int) -> Counter[tuple[Place, str]]:
    """Return the alerts that an account's events of `tokens` raise: where, and at which threshold."""
    found: Counter[tuple[Place, str]] = Counter()
    total = 0
    for step in sorted(steps, key=lambda step: step.place):
        if step.metric == "tokens" and step.voids is None:
            before, total = total, total + step.value
            found[step.place, "once"] += before < once <= total
            found[step.place, "again"] += before // again < total // again
    return +found
