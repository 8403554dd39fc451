"""The fixed seeds of tests: their batches, and the check that a seed determines its run."""

from __future__ import annotations

import subprocess
import sys

import pytest

from .profile import ROOT, Profile

_PRINT_DIGESTS = """
import hashlib
from tests.sim.profile import profile_named, undisturbed
profile = profile_named({name!r})
for seed in {seeds!r}:
    with undisturbed():
        simulation = profile.simulation(seed, profile.options())
        simulation.run()
        print(hashlib.sha256(simulation.trace.text().encode()).hexdigest())
"""


def batches(seeds: range, *marks: pytest.MarkDecorator, size: int = 20) -> list[object]:
    """Return parameters of a test, each a range of at most `size` seeds, so that workers share the seeds."""
    parts = [seeds[start : start + size] for start in range(0, len(seeds), size)]
    return [pytest.param(part, marks=marks, id=f"{part[0]}-{part[-1]}") for part in parts]


def further_batches(seeds: range, size: int = 20, long: int | None = None) -> list[object]:
    """Return batches of which the long tier has the first, and the release tier the others.

    With `long`, the long tier has only that many seeds, and the release tier has all batches.
    """
    return [
        *batches(seeds[: long or size], pytest.mark.long, size=size),
        *batches(seeds if long else seeds[size:], pytest.mark.release, size=size),
    ]


def check_reproducible(profile: Profile, seeds: range) -> None:
    """Check that each seed gives the same history, event by event, in two processes with different hash
    seeds.
    """
    first, second = (
        subprocess.run(
            [sys.executable, "-c", _PRINT_DIGESTS.format(name=profile.name, seeds=seeds)],
            cwd=ROOT,
            env={"PYTHONHASHSEED": hash_seed, "PATH": ""},
            capture_output=True,
            text=True,
            check=True,
        ).stdout.split()
        for hash_seed in ("1", "2")
    )
    assert len(first) == len(seeds)
    assert first == second
