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
NO_TESTS = 5  # pytest's exit status if it has selected none

Command = list[str]


class Search(NamedTuple):
    """A way to search for defects with new seeds."""

    folder: Path  # of the tests that it belongs to
    command: Callable[[int, float], Command]  # from the first seed, and the seconds that it may take


def _simulator(profile: str, *options: str) -> Search:
    return Search(
        ROOT / "tests" / "sim" / profile,
        lambda seed, seconds: [
            *(sys.executable, "-m", "tests.sim.run", f"--profile={profile}", *options),
            *(
                f"--start={seed}",
                "--seeds=1000000",
                f"--seconds={seconds:.0f}",
                f"--workers={os.cpu_count()}",
            ),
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


class Plan(NamedTuple):
    """The commands of a run."""

    tests: list[Command]
    idle_tests: Command | None  # runs beside the other tests, on processors that they leave idle
    property_tests: list[str] | None  # their paths, to be run once with a new seed
    searches: list[Search]


def plan_of(only: str | None) -> Plan:
    """Return the plan for all tests, or for a part.

    Raises:
        ValueError: no part has that name.
    """
    if only is None:
        tests = ["make", "--keep-going", "check", "test", "test-ci", "test-slow", "integration"]
        return Plan([tests], ["make", "test-sim", "TIER=long"], [], SEARCHES)
    if only == "seeds":
        return Plan([], None, [], SEARCHES)
    paths = [base / only for base in (ROOT / "tests" / "sim", ROOT / "tests", ROOT)]
    path = next((path.resolve() for path in paths if path.exists()), None)
    if path is None or ROOT not in path.parents:
        raise ValueError(
            f"no part is named {only!r}. A part is `seeds`, a profile of the simulator ({', '.join(NAMES)}), "
            "a folder of tests/, or the path of any folder or file of tests"
        )
    part = str(path.relative_to(ROOT))
    if path.is_relative_to(ROOT / "tests" / "containers"):
        return Plan([["make", "integration", f"TESTS={part}"]], None, None, [])
    searches = [search for search in SEARCHES if search.folder.is_relative_to(path)]
    if path.is_relative_to(ROOT / "tests" / "sim"):
        return Plan([["make", "test-sim", "TIER=quick,ci,long", f"TESTS={part}"]], None, None, searches)
    return Plan([["make", "test-part", f"TESTS={part}"]], None, [part], searches)


def run(command: Command, *, passing: tuple[int, ...] = (0,)) -> list[str]:
    """Run a command, show its output, and return the commands that repeat its failures."""
    print(f"\n$ {_shown(command)}", flush=True)
    with subprocess.Popen(
        command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace"
    ) as process:
        repeats = _echo(process.stdout)
    return [] if process.returncode in passing else repeats or [_shown(command)]


def run_beside(commands: list[Command], idle_command: Command) -> list[str]:
    """Run commands, and one more on idle processors. Its output is shown after theirs."""
    with (
        tempfile.NamedTemporaryFile("w+", errors="replace") as log,
        subprocess.Popen([".ci/when-idle", *idle_command], cwd=ROOT, stdout=log, stderr=log) as idle,
    ):
        try:
            failures = [failure for command in commands for failure in run(command)]
            print(
                f"\n$ {_shown(idle_command)}  # has run beside those; its output is in {log.name}", flush=True
            )
            idle.wait()
        finally:
            if idle.poll() is None:
                os.killpg(idle.pid, signal.SIGTERM)  # Ctrl-C doesn't reach its session
        log.seek(0)
        repeats = _echo(log)
    return failures + ([] if idle.returncode == 0 else repeats or [_shown(idle_command)])


def _echo(lines: Iterable[str]) -> list[str]:
    """Print the lines, and return the commands that they name to repeat a failure."""
    repeats = []
    for line in lines:
        print(line, end="", flush=True)
        if line.startswith(REPEAT):
            repeats.append(line.removeprefix(REPEAT).strip())
    return repeats


def _shown(command: Command) -> str:
    return shlex.join(word.removeprefix(f"{ROOT}/") for word in command)


def _new_seed() -> int:
    return random.SystemRandom().randrange(FIRST_NEW_SEED, 2**31)


def search(
    searches: list[Search], deadline: float, clock: Callable[[], float] = time.perf_counter
) -> list[str]:
    """Give each search a slice of the time in turn, at least once, and return the commands that repeat the failures.

    A search that has failed gets no further slice.
    """
    failures: list[str] = []
    for cycle in itertools.count():
        if not searches or (cycle and deadline - clock() < SLICE_MIN_S):
            break
        seconds = min(max((deadline - clock()) / len(searches), SLICE_MIN_S), SLICE_MAX_S)
        passed = []
        for each in searches:
            if cycle and clock() >= deadline:
                break
            found = run(each.command(_new_seed(), seconds))
            failures += found
            if not found:
                passed.append(each)
        searches = passed
    return failures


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
    began = time.perf_counter()
    if plan.idle_tests is None:
        failures = [failure for command in plan.tests for failure in run(command)]
    else:
        failures = run(["make", "test-tools"]) or run_beside(plan.tests, plan.idle_tests)
    if plan.property_tests is not None:
        pytest = [sys.executable, "-m", "pytest", "-q", "-n", "2", "-m", "hypothesis", *plan.property_tests]
        failures += run([*pytest, f"--hypothesis-seed={_new_seed()}"], passing=(0, NO_TESTS))
    failures += search(plan.searches, began + 60 * minutes)
    print(
        f"\nThe long run has {'FAILED' if failures else 'passed'} after {(time.perf_counter() - began) / 60:.0f} min."
    )
    for command in dict.fromkeys(failures):
        print(f"{REPEAT}{command}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
