"""`make test-long`: every test, and then new seeds until the time is over.

The run goes on after a failure. At its end it prints the command that repeats each one.
"""

from __future__ import annotations

import argparse
import itertools
import os
import random
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from .sim.profile import NAMES, ROOT

MINUTES = 90.0  # of a whole run
PART_MINUTES = 5.0
SLICE_MIN_S, SLICE_MAX_S = 10.0, 120.0  # the time for which one search has the processors
FIRST_NEW_SEED = 1_000_000  # all fixed seeds are lower
REPEAT = "repeat: "  # begins the line with which pytest and the simulator name a failure's command
SIM, CONTAINERS, POSIX = (ROOT / "tests" / name for name in ("sim", "containers", "posix"))
# By folder, the targets of make that install what its tests need besides etcd.
TOOLS = {
    "benchmarks": ["peers"],
    "libs/core": ["compiler", "aarch64"],
    "services/node": ["systemd"],
    "tests/clients": ["node", "clients", "otel", "pythons", "aarch64"],
    "tests/hosts": ["hosts"],
    "tests/integration": ["network"],
    "tests/models": ["node", "clients"],
    "tests/scenarios": ["node", "proxies"],
    "tests/screens": ["browser"],
    "tests/sim": ["compiler"],
}

Command = list[str]


class Search(NamedTuple):
    """A way to search for defects with new seeds."""

    folder: Path  # of the tests that it belongs to
    command: Callable[[int, float], Command]  # from the first seed, and the seconds that it may take


def _simulator(profile: str, *options: str) -> Search:
    program = [sys.executable, "-m", "tests.sim.run", f"--profile={profile}", *options, "--seeds=1000000"]
    return Search(
        SIM / profile,
        lambda seed, seconds: [
            *program,
            f"--workers={os.cpu_count()}",
            f"--start={seed}",
            f"--seconds={seconds:.0f}",
        ],
    )


def _calls_at_once(seed: int, seconds: float) -> Command:
    program = [sys.executable, "-m", "calls.at_once", f"--seed={seed}", f"--seconds={seconds:.0f}"]
    return ["env", "PYTHONPATH=tests/integration", *program]


SEARCHES = [
    *map(_simulator, NAMES),
    _simulator("stores", "--sanitized"),
    Search(ROOT / "tests" / "integration" / "calls", _calls_at_once),
]


def _property_tests(*paths: Path) -> list[Search]:
    """Return the search that runs the property tests below the paths once, if there are any."""
    modules = [module for path in paths for module in _modules(path)]
    found = [str(module) for module in modules if "\nfrom hypothesis import" in module.read_text("utf-8")]
    pytest = [sys.executable, "-m", "pytest", "-q", "-n", "2", "-m", "hypothesis", *found]
    return [Search(paths[0], lambda seed, _: [*pytest, f"--hypothesis-seed={seed}"])] if found else []


def _modules(path: Path) -> list[Path]:
    return [path] if path.match("test_*.py") else sorted(path.rglob("test_*.py"))


def _overlap(one: Path, other: Path) -> bool:
    return one.is_relative_to(other) or other.is_relative_to(one)


class Plan(NamedTuple):
    """The commands of a run."""

    tests: list[Command]
    idle_tests: Command | None  # runs beside the other tests, on processors that they leave idle
    searches: list[Search]


def plan_of(only: str | None) -> Plan:
    """Return the plan for all tests, or for a part.

    Raises:
        ValueError: no part has that name.
    """
    if only in {None, "seeds"}:
        searches = [*SEARCHES, *_property_tests(ROOT / "libs", ROOT / "services", ROOT / "tests")]
        tests = ["make", "--keep-going", "check", "test", "test-ci", "test-slow", "test-posix", "integration"]
        return (
            Plan([], None, searches) if only else Plan([tests], ["make", "test-sim", "TIER=long"], searches)
        )
    paths = [(base / only).resolve() for base in (SIM, ROOT / "tests", ROOT)]
    path = next((path for path in paths if ROOT in path.parents and path.exists() and _modules(path)), None)
    if path is None:
        raise ValueError(
            f"no part with tests is named {only!r}. A part is `seeds`, a profile of the simulator "
            f"({', '.join(NAMES)}), "
            "a folder of tests/, a package such as libs/protocol, or a file of tests"
        )
    tests = f"TESTS={path.relative_to(ROOT)}"
    searches = [search for search in SEARCHES if _overlap(search.folder, path)] + _property_tests(path)
    if path.is_relative_to(CONTAINERS):
        return Plan([["make", "integration", tests]], None, searches)
    if path == POSIX:
        return Plan([["make", "test-posix", "test-part", tests]], None, searches)
    if path.is_relative_to(SIM):
        return Plan([["make", "test-sim", "TIER=quick,ci,long", tests]], None, searches)
    tools = [tool for folder, some in TOOLS.items() if _overlap(ROOT / folder, path) for tool in some]
    return Plan([["make", *tools, "test-part", tests]], None, searches)


class Run:
    """Runs commands, and shows their output.

    Attributes:
        failures: the command that repeats each failure so far.
    """

    def __init__(self, clock: Callable[[], float] = time.perf_counter) -> None:
        self.failures: list[str] = []
        self._clock = clock

    def passes(self, command: Command) -> bool:
        """Run a command, and return whether it has passed."""
        print(f"\n$ {_shown(command)}", flush=True)
        with subprocess.Popen(
            command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace"
        ) as process:
            return self._report(command, process, process.stdout)

    def beside(self, commands: list[Command], idle_command: Command) -> None:
        """Run commands, and one more on idle processors. Its output is shown after theirs."""
        with (
            tempfile.NamedTemporaryFile("w+", errors="replace") as log,
            subprocess.Popen([".ci/when-idle", *idle_command], cwd=ROOT, stdout=log, stderr=log) as idle,
        ):
            try:
                for command in commands:
                    self.passes(command)
                print(f"\n$ {_shown(idle_command)}  # has run beside those, into {log.name}", flush=True)
                idle.wait()
            finally:
                if idle.poll() is None:
                    os.killpg(idle.pid, signal.SIGTERM)  # Ctrl-C doesn't reach its session
            log.seek(0)
            self._report(idle_command, idle, log)

    def search(self, searches: list[Search], deadline: float) -> None:
        """Give each search a slice of the time in turn, at least once.

        A search that has failed gets no further slice.
        """
        for cycle in itertools.count():
            left = deadline - self._clock()
            if not searches or (cycle and left < SLICE_MIN_S):
                return
            seconds = min(max(left / len(searches), SLICE_MIN_S), SLICE_MAX_S)
            searches = [
                search
                for search in searches
                if (not cycle or self._clock() < deadline)
                and self.passes(search.command(_new_seed(), seconds))
            ]

    def _report(self, command: Command, process: subprocess.Popen, lines: Iterable[str]) -> bool:
        """Print a command's output, and note its failures. Return whether it has passed."""
        known = len(self.failures)
        for line in lines:
            print(line, end="", flush=True)
            if line.startswith(REPEAT):
                self.failures.append(line.removeprefix(REPEAT).strip())
        if process.wait() and len(self.failures) == known:
            self.failures.append(_shown(command))
        return len(self.failures) == known


def _shown(command: Command) -> str:
    return shlex.join(word.removeprefix(f"{ROOT}/") for word in command)


def _new_seed() -> int:
    return random.SystemRandom().randrange(FIRST_NEW_SEED, 2**31)


def main() -> int:
    """Run the plan, and return the exit status."""
    parser = argparse.ArgumentParser(prog="make test-long", usage="%(prog)s [MINUTES=…] [ONLY=…]")
    parser.add_argument("--minutes", type=float)
    parser.add_argument("--only")
    args = parser.parse_args()
    try:
        plan = plan_of(args.only)
    except ValueError as error:
        parser.error(str(error))
    minutes = (PART_MINUTES if args.only else MINUTES) if args.minutes is None else args.minutes
    if not minutes >= 0:
        parser.error("MINUTES is a number from 0")
    run, began, outcome = Run(), time.perf_counter(), "has passed"
    try:
        if plan.idle_tests is None:
            for command in plan.tests:
                run.passes(command)
        elif run.passes(["make", "test-tools"]):
            run.passes(["make", "test-timed"])
            run.beside(plan.tests, plan.idle_tests)
        if not plan.searches:
            print("\nThis part has no seeds to search, so it ends with its tests.")
        run.search(plan.searches, began + 60 * minutes)
    except KeyboardInterrupt:
        outcome = "was interrupted"
    if run.failures:
        outcome = "has FAILED"
    print(f"\nThe long run {outcome} after {(time.perf_counter() - began) / 60:.0f} min.")
    for command in dict.fromkeys(run.failures):
        print(f"{REPEAT}{command}")
    return 0 if outcome == "has passed" else 1


if __name__ == "__main__":
    sys.exit(main())
