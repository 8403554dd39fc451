"""Reads during the run and after it, for READ-1.

Every event has its own value, so a total tells which events it has. It must have all events acknowledged
before the read began, and no others than sent ones. At one leader totals never go back. At the end every
total equals the model's.
"""

from __future__ import annotations

import random
from typing import Any

from tallymark_protocol.errors import NotFoundError, TallymarkError, UnavailableError
from tallymark_protocol.messages import RealtimeResult, StoreRealtime

from ..world.loop import MILLISECOND, SimulationError
from ..world.process import Process
from .clients import ACCOUNTS, METRIC_COUNT
from .logbook import SEATS


def _sum(result: RealtimeResult) -> tuple[int, int]:
    """Return a total's number of events, and their sum or the number of distinct values."""
    if result.stats.unique is not None:
        return result.stats.count, result.stats.unique
    return result.stats.count, int.from_bytes(result.stats.sum, "little", signed=True)


class Readers:
    """Reads totals of a `Simulation`."""

    def __init__(self, simulation: Any, rng: random.Random) -> None:
        self._s = simulation
        self._rng = rng
        self._waiting = 0
        self._seen: dict[
            tuple[str, int, int, int, int], int
        ] = {}  # by process life and total: the last seen count
        self.answered = 0

    def plan(self, end_ns: int, count: int) -> None:
        """Draw the times of `count` reads."""
        for _ in range(count):
            self._s.world.at(self._rng.randint(end_ns // 10, end_ns), self._read)

    def is_done(self) -> bool:
        """Return whether every read has its answer."""
        return self._waiting == 0

    def _read(self) -> None:
        """Read from a store that may take itself for the leader."""
        rng = self._rng
        number = rng.randrange(self._s.partition_count)
        process: Process = rng.choice(list(self._s.processes.values()))
        holder = self._s.processes.get(self._s._believed(number))
        if holder is not None and rng.random() < 0.7:
            process = holder
        account, metric = self._key(number)
        uid = self._s.metrics.uid(metric)
        # The answer must have every event of this account and metric that is acknowledged now.
        least = self._acknowledged(number, account, metric, uid)
        life = (process.name, process.life, number, account, uid)
        before = self._seen.get(life, 0)  # the count of the last answer before this read

        def answer(result: Any, error: BaseException | None) -> None:
            if error is not None:
                if isinstance(error, NotFoundError):
                    result = None
                elif isinstance(error, TallymarkError):
                    return
            if uid == 0 or self._s.metrics.uid(metric) != uid:
                return  # the metric was deleted before, or deleted or created again meanwhile
            if result is not None and result.metric_uid != uid:
                # The store hasn't learned yet that the code was created again. A query node would ask again.
                # Such an answer has no event of the new metric, so none may have been acknowledged.
                result = None
            count = 0 if result is None else _sum(result)[0]
            self.answered += 1
            if result is not None and life[1] == process.life and count < before:
                raise_later(
                    SimulationError(f"READ-1: {process} went back from {before} to {count} for {life}")
                )
            self._seen[life] = max(count, self._seen.get(life, 0))
            if count < least:
                raise_later(
                    SimulationError(
                        f"READ-1: {process} counts {count} events of account {account} and {metric} in "
                        "partition "
                        f"{number}, {least} were acknowledged before it was asked"
                    )
                )

        def raise_later(error: SimulationError) -> None:
            self._s.defect = self._s.defect or error

        if process.is_up:
            process.call(StoreRealtime(number, metric, account), answer)

    def _key(self, number: int) -> tuple[int, str]:
        """Return an account and a metric whose events are timed when they are stored."""
        found = self._any_key(number)
        if found[1] in self._s.clients.other_codes:
            return found[0], f"m{self._rng.randrange(METRIC_COUNT)}"
        return found

    def _any_key(self, number: int) -> tuple[int, str]:
        for part in reversed(self._s.clients.acknowledged[-10:]):
            if part.partition == number and self._rng.random() < 0.5:
                event = self._rng.choice(part.events)
                return (
                    event.account,
                    event.metric,
                )  # a store that is behind most likely lacks the latest event
        keys = list(self._s.checkers.models[number].totals)
        if keys and self._rng.random() < 0.9:
            return self._rng.choice(keys)
        return self._rng.randrange(ACCOUNTS), f"m{self._rng.randrange(METRIC_COUNT)}"

    def _acknowledged(self, number: int, account: int, metric: str, uid: int) -> int:
        count = 0
        uid_at = self._s.checkers.models[number].uid_at
        for part in self._s.ledger.parts.values():
            if part.partition == number and part.outcome is not None and not part.is_async:
                others = {index for index, _, _ in part.outcome[1]}
                for i, event in enumerate(part.events):
                    count += (
                        (event.account, event.metric) == (account, metric)
                        and i not in others
                        and uid_at[part.outcome[0] + i] == uid
                    )
        return count

    def check_totals(self) -> None:
        """Read every total from its leader, and compare it."""
        for number in range(self._s.partition_count):
            process = next(iter(self._s.processes.values()))
            model = self._s.checkers.models[number]
            for (account, metric), total in sorted(model.totals.items()):
                if metric in self._s.clients.other_codes:
                    continue
                is_present = model.uids[metric] == self._s.metrics.uid(metric)
                if metric == SEATS:
                    members = self._s.checkers.crossings[number].members(account, model.uids[metric])
                    total = total[0], members
                self._check(process, number, account, metric, total if is_present else (0, 0))

    def _check(
        self, process: Process, number: int, account: int, metric: str, total: tuple[int, int]
    ) -> None:
        self._waiting += 1

        def answer(result: Any, error: BaseException | None) -> None:
            if isinstance(error, UnavailableError) and error.retriable:
                self._s.world.after(50 * MILLISECOND, again)
                return
            self._waiting -= 1
            found = error if error is not None else _sum(result)
            if found != total:
                self._s.defect = self._s.defect or SimulationError(
                    f"FOLD-1: {process} says {found} of account {account} and {metric} in partition "
                    f"{number}, the log "
                    f"counts to {total}"
                )

        def again() -> None:
            holder = self._s.processes.get(self._s._holders[number], process)
            holder.call(StoreRealtime(number, metric, account), answer)

        again()
