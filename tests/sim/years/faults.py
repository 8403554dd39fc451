"""Faults that hit while months move to files, beside those that come at any time."""

from __future__ import annotations

import errno
import random
from collections import Counter
from typing import Any, Final

from tallymark_store.checkpoints import checkpoint

from ..world.faults import Faults
from ..world.loop import MILLISECOND
from ..world.process import Process

_FILE_KINDS: Final = {
    checkpoint.MONTH: "month_files",
    checkpoint.TEXTS: "text_files",
    checkpoint.CELLS: "cell_files",
    checkpoint.ALERTS: "alert_files",
    checkpoint.INCOMING: "snapshot_files",
}
_STRUCK_WORK: Final = (*_FILE_KINDS.values(), "month_files_installed", "starting_points")
_FAULTS: Final = (
    "power", "kill", "kill_in_write", "kill_all", "stop", "isolate", "end_lease", "sync_error", "full_disk",
)  # fmt: skip
_LOSSES: Final = ("wipe", "rot", "", "")


def draw_kinds(rng: random.Random, *, has_replicas: bool) -> tuple[str, ...]:
    """Return the kinds of a run's faults that come at any time."""
    return (*rng.sample(_FAULTS, 3), *filter(None, rng.sample(_LOSSES, 2) if has_replicas else ()))


class MonthFaults(Faults):
    """Has one more kind, `full_disk`, and strikes stores in the middle of their work on months.

    Attributes:
        strikes: by kind of work, how many more of its steps pass before a fault.
        work: counts the steps of each kind.
    """

    def __init__(
        self, simulation: Any, rng: random.Random, kinds: tuple[str, ...], work: Counter[str]
    ) -> None:
        super().__init__(simulation, rng, kinds=kinds, is_destructive=False)
        self.strikes: dict[str, int] = {}
        self.work = work
        for process in simulation.processes.values():
            process.on_name = self._on_name

    def draw_strikes(self) -> None:
        """Choose the work that faults strike in a round.

        Deletions are rare and take few steps, so they are chosen more often, and struck at their first step.
        They are chosen in every round until one was struck, because some runs have only one.
        """
        fractions = dict.fromkeys(_STRUCK_WORK, 0.12) | {"deletions": 0.5}
        self.strikes = {
            kind: self._rng.randrange(4)
            for kind, fraction in fractions.items()
            if self._rng.random() < fraction
        }
        if "deletions" in self.strikes or not self.work["struck_in_deletions"]:
            self.strikes["deletions"] = 0

    def _on_name(self, process: Process, name: str, former: str) -> None:
        if former.startswith(checkpoint.INCOMING) and name.startswith(checkpoint.MONTH):
            self.on_work("month_files_installed", process)
        for prefix, kind in _FILE_KINDS.items():
            if name.startswith(prefix) and not former:
                self.on_work(kind, process, name)

    def on_work(self, kind: str, process: Process | None = None, name: str = "") -> None:
        """Take notice that a store begins a step, perhaps of writing a file.

        By default it is the store that runs.
        """
        self.work[kind] += 1
        if process is None:
            running = (
                one for one in self._s.processes.values() if one.is_up and one.loop is self._s.world.running
            )
            process = next(running, None)
        if process is not None and kind in self.strikes:
            self.strikes[kind] -= 1
            if self.strikes[kind] < 0:
                del self.strikes[kind]
                self.work[f"struck_in_{kind}"] += 1
                self._strike(process, kind, name)

    def _strike(self, process: Process, work: str, name: str) -> None:
        rng = self._rng
        kind = rng.choice(
            ("power", "power", "kill", "full_disk", "end_lease", *["disk_error"] * 2 * bool(name))
        )
        self._s.trace("faults", "%s strikes %s in %s %s", kind, process, work, name)
        if kind == "power":
            process.gate.changes_left = rng.randint(0, 12)
            self._later(100, 1_500, self._restart_after_power_failure, process)
        elif kind == "kill":
            self._later(0, 3, self._end, process)
        elif kind == "full_disk":
            self._fill(process)
        elif kind == "disk_error":
            operation = rng.choice(("create", "write", "sync", "map"))
            process.disk.fail_next(operation, name=name, number=errno.EIO)
        elif process.coordinator is not None and process.coordinator.leases:
            self._s.etcd.end_lease(process.coordinator.leases[-1])

    def _restart_after_power_failure(self, process: Process) -> None:
        if process.is_up and process.gate.changes_left is not None:  # the failure is still to come
            self._s.world.after(100 * MILLISECOND, self._restart_after_power_failure, process)
        else:
            self._s.restart(process)

    def _end(self, process: Process) -> None:
        process.crash("killed", is_power_lost=False)
        self._later(5, 1_500, self._s.restart, process)

    def _restart_later(self, process: Process) -> None:
        self._later(5, 1_500, self._s.restart, process)  # a longer pause would skip rounds

    def _fill(self, process: Process) -> None:
        disk = process.disk
        disk.capacity = disk._memory.used() + self._rng.choice((0, 300, 3_000))
        self._later(100, 1_500, setattr, disk, "capacity", None)

    def _full_disk(self) -> object:
        process = self._process()
        if process is None:
            return False
        self._s.trace("faults", "the disk of %s is full", process)
        return self._fill(process)
