"""The proof that the simulator notices a deliberate defect.

The search for a seed that notices a defect begins with the seed in `catching_seeds.txt`, and goes on with the test's other
seeds if the history of that seed has changed. `make catching-seeds` brings the file up to date.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from .mutations import Mutation
from .simulation import Failure

KNOWN_SEEDS = Path(__file__).with_name("catching_seeds.txt")
_IS_RECORDING = "TALLYMARK_RECORD_SEEDS"  # set in the environment by `make catching-seeds`

RunSeed = Callable[[int, Any], object]


def check_caught(mutation: Mutation, run_seed: RunSeed, seeds: range, *, rule: str = "") -> Failure:
    """Check that with the defect one of the seeds breaks the rule, and return that failure. Any rule will do by default.

    Each seed that fails has to pass without the defect, so that the defect is the cause.
    """
    name = f"{run_seed.__module__.rpartition('.')[2]}.{mutation.name}"  # two profiles may have a defect of one name
    known = _parsed(KNOWN_SEEDS.read_text()).get(name)
    for seed in sorted(seeds, key=lambda seed: seed != known):
        try:
            with mutation.applied():
                run_seed(seed, mutation.options)
        except Failure as failure:
            run_seed(seed, mutation.options)
            if rule in failure.what:  # a defect may break another rule first
                if _IS_RECORDING in os.environ:
                    _record(name, seed)
                return failure
    raise AssertionError(f"{len(seeds)} seeds did not notice {mutation.name}: {mutation.what}")


def _parsed(text: str) -> dict[str, int]:
    return {name: int(seed) for name, seed in map(str.split, text.splitlines())}


def _record(name: str, seed: int) -> None:
    with KNOWN_SEEDS.open("r+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # against pytest's other workers
        seeds = _parsed(file.read()) | {name: seed}
        file.seek(0)
        file.writelines(f"{name} {seed}\n" for name, seed in sorted(seeds.items()))
        file.truncate()
