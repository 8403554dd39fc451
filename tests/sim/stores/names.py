"""Accounts get names while everything fails, for NAME-1.

Callers ask for the numbers of a few names, again and again, at the home's leader or at a store that takes
itself for it. Hashes are so short that names share them. Whatever number was answered once must be answered
for ever, and to no other name.
"""

from __future__ import annotations

import random
from typing import Any
from unittest import mock

from tallymark_protocol.errors import TallymarkError
from tallymark_protocol.messages import NamesResult, StoreNames
from tallymark_protocol.values import account_names
from tallymark_protocol.values.identifiers import partition_of

from ..world.loop import SimulationError
from ..world.process import Process

NAMES = tuple(f"customer {number}" for number in range(12))
_HASHES = 4  # so many names have a hash of their own at most


def short_hashes() -> Any:
    """Return a context in which many names share a hash."""

    def first_number(name: bytes) -> int:
        return account_names.NAMED_MIN | (sum(name) % _HASHES) * 1_000

    return mock.patch.object(account_names, "first_number", first_number)


class Names:
    """Asks for numbers of names in a `Simulation`."""

    def __init__(self, simulation: Any, rng: random.Random) -> None:
        self._s = simulation
        self._rng = rng
        self.numbers: dict[str, int] = {}  # as they were answered first
        self.answers = 0

    def plan(self, end_ns: int, count: int) -> None:
        """Draw the times of `count` questions."""
        for _ in range(count):
            self._s.world.at(self._rng.randint(end_ns // 10, end_ns), self._ask)

    def _ask(self) -> None:
        rng = self._rng
        wanted = rng.sample(NAMES, rng.choice((1, 1, 3)))
        home = self._home(wanted[0])
        names = [name for name in wanted if self._home(name) == home]
        process: Process = rng.choice(list(self._s.processes.values()))
        holder = self._s.processes.get(self._s._believed(home))
        if holder is not None and rng.random() < 0.8:
            process = holder
        registers = rng.random() < 0.7

        def answer(result: Any, error: BaseException | None) -> None:
            if isinstance(error, TallymarkError):
                return
            self._take(names, result, str(process))

        if process.is_up:
            process.call(StoreNames(home, names, registers), answer)

    def _home(self, name: str) -> int:
        return partition_of(account_names.first_number(name.encode()), self._s.partition_count)

    def _take(self, names: list[str], result: NamesResult, where: str) -> None:
        for position, (name, number) in enumerate(zip(names, result.numbers, strict=True)):
            known = self.numbers.get(name)
            if position in result.unregistered:
                if known is not None:
                    self._found(f"{where} has forgotten {name!r}, which has the number {known}")
                continue
            self.answers += 1
            if known not in {None, number}:
                self._found(f"{where} says {number} of {name!r}, which has the number {known}")
            others = [other for other, taken in self.numbers.items() if taken == number and other != name]
            if others:
                self._found(f"{where} says {number} of {name!r}, and {others[0]!r} has it")
            self.numbers[name] = number

    def _found(self, text: str) -> None:
        self._s.defect = self._s.defect or SimulationError(f"NAME-1: {text}")
