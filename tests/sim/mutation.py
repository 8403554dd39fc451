"""A deliberate defect, and the proof that the simulator catches it.

A mutation replaces attributes of the real classes within a `with` block, so the product's code needs no
switches. The search for a seed that catches it begins with the seed in `catching_seeds.txt`, and goes on with
the test's other seeds if the history of that seed has changed. `make catching-seeds` brings the file up to
date.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

from .profile import BaseOptions, Failure, Profile

CATCHING_SEEDS = Path(__file__).with_name("catching_seeds.txt")
_IS_RECORDING = "TALLYMARK_RECORD_SEEDS"  # set in the environment by `make catching-seeds`
_passed: set[str] = (
    set()
)  # the commands of the runs that have passed without a defect; many defects share one

Patch = tuple[Any, str, Any]  # an object, the name of its attribute, and the replacement


class Mutation(NamedTuple):
    """A defect that can be switched on."""

    name: str
    what: str  # the broken rule
    options: BaseOptions  # for runs that reveal the defect
    patches: Callable[[], list[Patch]]

    @contextlib.contextmanager
    def applied(self) -> Iterator[None]:
        """Switch the defect on within the block."""
        with contextlib.ExitStack() as stack:
            for target, attribute, replacement in self.patches():
                stack.enter_context(mock.patch.object(target, attribute, replacement))
            yield


def check_caught(mutation: Mutation, profile: Profile, seeds: range, *, rule: str = "") -> Failure:
    """Check that with the defect one of the seeds breaks the rule, and return that failure.

    Any rule will do by default. Each seed that fails has to pass without the defect, so that the defect is
    the cause.
    """
    name = f"{profile.name}.{mutation.name}"  # two profiles may have a defect of one name
    known = _parsed(CATCHING_SEEDS.read_text()).get(name)
    for seed in sorted(seeds, key=lambda seed: seed != known):
        try:
            with mutation.applied():
                profile.run_seed(seed, mutation.options)
        except Failure as failure:
            if (command := profile.command(seed, mutation.options)) not in _passed:
                profile.check([seed], mutation.options)
                _passed.add(command)
            if rule in failure.what:  # a defect may break another rule first
                if _IS_RECORDING in os.environ:
                    _record(name, seed)
                return failure
    raise AssertionError(f"{len(seeds)} seeds did not catch {mutation.name}: {mutation.what}")


def _parsed(text: str) -> dict[str, int]:
    return {name: int(seed) for name, seed in map(str.split, text.splitlines())}


def _record(name: str, seed: int) -> None:
    with CATCHING_SEEDS.open("r+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # against pytest's other workers
        seeds = _parsed(file.read()) | {name: seed}
        file.seek(0)
        file.writelines(f"{name} {seed}\n" for name, seed in sorted(seeds.items()))
        file.truncate()
