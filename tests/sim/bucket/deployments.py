"""A host without an operator, whose deployments fail: BUCKET-9 and BUCKET-10.

It keeps its traffic on the old instance until the new one is ready, and restarts an instance only if that has
exited or fails `/healthz`.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from tallymark_node.backup import layout
from tallymark_node.backup.continuous import increments

from ..world.loop import SECOND, SimulationError
from .servers import Server, Volume

FATES = ("mistake", "lacking", "slow", "at_a_request", "at_a_write", "at_the_claim", "when_ready", "stopped")
_BACK_S = 120 + 15  # two minutes, and the time of a restore
_SLOW_START_S = 80.0


def needed_objects(objects: dict[str, bytes], newest: increments.Increment) -> list[str]:
    """Return the names that a restore of an increment reads, as far as `objects` tells."""
    base = newest.contents.base
    names = [layout.manifest_name(base.backup)]
    if names[0] in objects:
        names += sorted(layout.decode_manifest(objects[names[0]]).objects)
    for number in range(base.after + 1, newest.number + 1):
        names.append(increments.name_of(number))
        if names[-1] in objects:
            one = increments.decode(objects[names[-1]], number)
            names += [increments.part_name(number, one.writer, part.serial) for part in one.parts]
    return names


class Deployment:
    """One deployment beside `old`, which has `backup_wait` and the bucket. Each fate is a method."""

    def __init__(self, run: Any, old: Server, host: str, rng: random.Random) -> None:
        self._run = run
        self._old = old
        self._host = host
        self._rng = rng

    def _launch(self, **variables: Any) -> Server:
        return self._run.hosts.start(self._host, Volume(), waits=True, replaces="", **variables)

    def _wait(self, new: Server, condition: Callable[[], bool] = bool) -> None:
        if not self._run.wait(300, lambda: condition() or new.is_serving or not new.is_up):
            raise SimulationError(f"BUCKET-10: {new} neither serves nor exits: {new.reports[-1:]}")

    # ------------------------------------------------------------ the old instance must go on

    def mistake(self) -> None:
        self._wait(self._launch(has_mistake=True))
        self._run.wait(3)
        if self._run.laws.owner is not self._old or not _is_ready(self._old):
            raise SimulationError(f"BUCKET-9: a start that is refused has replaced {self._old}")

    def lacking(self) -> None:
        """The bucket loses an object, whose data only the old instance still has."""
        bucket = self._run.bucket
        names = needed_objects(bucket.target.objects, bucket.versions[-1].increment)
        files = [name for name in names if name.startswith(("objects/archive", "objects/checkpoint"))]
        with bucket.without(self._rng.choice(self._rng.choice((files or names, names[:-1])))):
            for _attempt in range(2):
                self._wait(new := self._launch())
                if new.is_serving:
                    break
                self._run.wait(20)
        if not new.is_serving or any(" lacks the file " in report for report in new.reports):
            raise SimulationError(f"BUCKET-9: {self._old} had all files, but {new} says: {new.reports[-2:]}")
        self._run.counts["stored_again"] += any("asking the previous" in report for report in new.reports)
        self._old.stop()

    def slow(self) -> None:
        self._wait(new := self._launch(recovery_s=_SLOW_START_S), lambda: not _is_alive(self._old))
        if not new.is_serving:
            raise SimulationError(f"BUCKET-10: {self._old} gives up, although {new} lives")
        self._old.stop()

    # ------------------------------------------------------------ the new instance dies

    def at_a_request(self) -> None:
        new, count = self._launch(), self._rng.randrange(self._rng.choice((30, 100, 300)))
        self._wait(new, lambda: new.line.requests > count)
        self._end(new)

    def at_a_write(self) -> None:
        new = self._launch()
        new.gate.changes_left = self._rng.randrange(self._rng.choice((30, 150)))
        self._wait(new)
        self._end(new)

    def at_the_claim(self) -> None:
        new = self._launch()
        self._wait(new, lambda: self._run.laws.owner is new or self._run.laws.is_owner_asked_to_stop)
        self._run.wait(self._rng.choice((0, 0.1, 0.5)) * self._rng.random())
        self._end(new)

    def when_ready(self) -> None:
        self._wait(new := self._launch())
        self._run.wait(self._rng.choice((0.1, 3, 20)) * self._rng.random())
        self._end(new)

    def stopped(self) -> None:
        self._wait(new := self._launch())
        new.stop()
        self._run.wait(20, lambda: not new.is_up)
        self._end(new)

    def _end(self, new: Server) -> None:
        """Kill the new instance, and keep the old one running until it serves."""
        run, old = self._run, self._old
        new.crash("its deployment has failed", is_power_lost=False)
        end_ns = run.world.now_ns + _BACK_S * SECOND
        pause_s, run.pause_s = run.pause_s, 3.0
        run.wait(3)  # until a claim or a request to stop has arrived, and is noticed
        while not (run.laws.owner is old and _is_ready(old)):
            if run.world.now_ns >= end_ns:
                raise SimulationError(
                    f"BUCKET-10: no server serves after the end of {new}: {old.reports[-1:]}"
                )
            if not _is_alive(old):
                run.counts["restarts"] += 1
                old = run.hosts.start(
                    old.name, self._rng.choice((old.volume, Volume())), waits=True, replaces=""
                )
            run.wait(1)
        run.pause_s = pause_s


def _is_alive(server: Server) -> bool:
    """Return whether `/healthz` answers 200."""
    return server.is_up and not (server.is_serving and server.backup.failure())


def _is_ready(server: Server) -> bool:
    return server.is_up and server.is_serving and not server.backup.port.refusal
