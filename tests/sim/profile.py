"""A profile of the simulator, and the one way to run its seeds.

Each folder beside this file that has a `simulation.py` is a profile, and that module names it `PROFILE`. A
seed and the profile's options determine a run.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import importlib
import itertools
import logging
import os
import shlex
import sys
import traceback
import warnings
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock
from weakref import WeakKeyDictionary

import msgspec

from tallymark import hosts
from tallymark_framing import turns, write_turns
from tallymark_store.corrections import ledger_recounts
from tallymark_store.engine import appends
from tallymark_store.ledger.reads import renewals

from .world.loop import ProcessLoop, SimulationError, World

ROOT = Path(__file__).resolve().parents[2]
NAMES = sorted(path.parent.name for path in Path(__file__).parent.glob("*/simulation.py"))
TRACE_LINES = 300  # in the report of a failure
_COLLECTIONS_MAX = 8  # of the garbage, after a run
_STEPS_PER_TURN = (2, 1, 20)  # of long work; the seed chooses
IS_SANITIZED = "TALLYMARK_SANITIZED"  # set in the environment of a process that has the sanitized native core


class BaseOptions(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """The options of a run. Everything else is drawn from the seed."""


class Failure(SimulationError):
    """A run that violated an invariant: the seed, the error, its traceback, and the trace of the run."""

    def __init__(self, seed: int, what: str, where: str, trace: str) -> None:
        super().__init__(f"seed {seed}: {what}")
        self.seed = seed
        self.what = what
        self.where = where  # the traceback
        self.trace = trace

    def __reduce__(self) -> tuple[Any, ...]:
        return Failure, (self.seed, self.what, self.where, self.trace)


class Profile(NamedTuple):
    """A kind of simulation.

    Attributes:
        name: the name of its folder.
        simulation: makes a run from a seed and options. The run has a `trace`, and its method `run` returns a
            `Counter` of what has happened.
        options: the type of its options.
    """

    name: str
    simulation: Callable[[int, Any], Any]
    options: type[BaseOptions]

    def run_seed(self, seed: int, options: BaseOptions | None = None) -> Counter[str]:
        """Run one seed, clean up after it, and return what has happened.

        Raises:
            Failure: an invariant was violated.
        """
        with undisturbed(), _timed_steps(_STEPS_PER_TURN[seed % len(_STEPS_PER_TURN)]):
            try:
                return self.simulation(seed, options or self.options()).run()
            except Failure as failure:
                # Raise a new exception, without the frames that hold the whole simulation.
                found = Failure(failure.seed, failure.what, failure.where, failure.trace)
        raise found

    def check(self, seeds: Iterable[int], options: BaseOptions | None = None) -> Counter[str]:
        """Run seeds for a test, and return what has happened in all of them.

        The first failure ends it, with its report.
        """
        try:
            return sum((self.run_seed(seed, options) for seed in seeds), Counter[str]())
        except Failure as failure:
            raise AssertionError(self.report(failure, options)) from None

    def report(self, failure: Failure, options: BaseOptions | None, lines: int = TRACE_LINES) -> str:
        """Return the end of a failed run's trace, its error, and the command that repeats the run."""
        trace = "\n".join(failure.trace.splitlines()[-lines:])
        return f"{trace}\n\n{failure.where}\n{failure}\nrepeat: {self.command(failure.seed, options)}"

    def command(self, seed: int, options: BaseOptions | None = None) -> str:
        """Return the command that runs one seed."""
        words = ["make", "sim", f"PROFILE={self.name}", f"SEED={seed}"]
        if options is not None and options != self.options():
            words.append(f"OPTIONS={shlex.quote(msgspec.json.encode(options).decode())}")
        if IS_SANITIZED in os.environ:
            words.append("SANITIZED=1")
        return " ".join(words)


def profile_named(name: str) -> Profile:
    """Return the profile of one of `NAMES`."""
    return importlib.import_module(f"{__package__}.{name}.simulation").PROFILE


@contextlib.contextmanager
def reported(simulation: Any) -> Iterator[None]:
    """Turn an error of a run into a `Failure`.

    The run's `defect`, found where nobody could raise it, comes first.
    """
    try:
        yield
    except BaseException as error:
        cause = simulation.defect or error
        if isinstance(cause, KeyboardInterrupt):
            raise
        where = "".join(traceback.format_exception(cause))
        raise Failure(simulation.seed, str(cause) or repr(cause), where, simulation.trace.text()) from None


@contextlib.contextmanager
def _timed_steps(per_turn: int) -> Iterator[None]:
    """Have long work yield after so many steps, and a record renew so many accounts.

    Virtual time stands still while a process computes, and a run has few accounts.
    """
    times = itertools.count(step=turns.TURN_SECONDS / (per_turn - 0.5))

    def clock_of(_: asyncio.AbstractEventLoop) -> Callable[[], float]:  # a mock would keep every loop
        return times.__next__

    with (
        mock.patch.object(turns, "clock_of", clock_of),
        mock.patch.object(ledger_recounts, "_STEP_CHAINS", 1),
        mock.patch.object(renewals, "RENEWED_PER_RECORD", per_turn),
        mock.patch.object(appends, "RENEWED_PER_RECORD", per_turn),
    ):
        yield


@contextlib.contextmanager
def undisturbed() -> Iterator[None]:
    """Silence the log of processes that are meant to fail, and collect their garbage only between runs.

    The tasks of a killed process stop in the middle. Collecting them closes unfinished coroutines, about
    which Python prints warnings.
    """
    was_enabled = gc.isenabled()
    hook, at_exit = sys.unraisablehook, hosts._process.at_exit
    hosts._process.at_exit = {}  # the handler of a killed client would keep its whole run in memory
    asyncio.set_event_loop(None)  # or a coroutine that is closed may create a real loop, which nobody closes
    gc.disable()
    gc.freeze()  # older objects are not this run's garbage, and take long to scan
    sys.unraisablehook = lambda _: None
    logging.disable(logging.CRITICAL)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            try:
                yield
            finally:
                hosts._process.at_exit = {}
                _collect_the_run()
    finally:
        logging.disable(logging.NOTSET)
        gc.unfreeze()
        sys.unraisablehook, hosts._process.at_exit = hook, at_exit
        if was_enabled:
            gc.enable()


def _collect_the_run() -> None:
    """Free the processes of a run.

    Each reserves terabytes of addresses, so a few dozen runs that stay would use up all.
    """
    # Unfinished coroutines run more code when they are closed, which takes further rounds.
    for _ in range(_COLLECTIONS_MAX):
        # A killed server closes no connection, and its loop's turn names the connections that were read last.
        write_turns._turns = WeakKeyDictionary(
            {loop: turn for loop, turn in write_turns._turns.items() if not isinstance(loop, ProcessLoop)}
        )
        gc.collect()
        if not any(type(one) is World for one in gc.get_objects()):
            return
