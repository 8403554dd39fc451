"""The runner of seeds: a failure, a dead worker, and the command that repeats a run."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
from collections import Counter
from types import SimpleNamespace

import pytest

from .profile import ROOT, BaseOptions, Failure, Profile
from .run import outcomes
from .stores import simulation as stores

pytestmark = [pytest.mark.ci, pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")]


def _run(seed: int) -> Counter[str]:
    if seed == 2:
        raise Failure(seed, "LOG-1: an event is lost", "", "")
    if seed == 5:
        os._exit(3)
    if seed == 9:
        signal.pause()
    return Counter({f"seed {seed}": 1})


FAKE = Profile("fake", lambda seed, _: SimpleNamespace(run=lambda: _run(seed)), BaseOptions)


def test_each_seed_has_its_outcome_and_a_dead_worker_names_its_seed() -> None:
    found = list(outcomes(FAKE, BaseOptions(), range(7), workers=2))
    assert sorted(str(each) for each in found if isinstance(each, Failure)) == [
        "seed 2: LOG-1: an event is lost",
        "seed 5: the process ended with status 3",
    ]
    passed = [name for each in found if isinstance(each, Counter) for name in each]
    assert sorted(passed) == [f"seed {seed}" for seed in (0, 1, 3, 4, 6)]


def test_a_seed_that_hangs_fails_with_its_stack(monkeypatch, capfd) -> None:
    monkeypatch.setattr("tests.sim.run.SEED_TIMEOUT_S", 1)
    [failure] = outcomes(FAKE, BaseOptions(), range(9, 10), workers=1)
    assert failure.seed == 9
    assert "in _run" in capfd.readouterr().err


def test_no_second_seed_starts_after_the_time() -> None:
    assert list(outcomes(FAKE, BaseOptions(), range(7), workers=1, seconds=0)) == [Counter({"seed 0": 1})]


def test_the_printed_command_repeats_a_run() -> None:
    options = stores.Options(kinds=("power",), nodes=3, partitions=1)
    happened = stores.PROFILE.run_seed(4, options)
    command = shlex.split(stores.PROFILE.command(4, options))
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    assert ", ".join(f"{name} {count}" for name, count in sorted(happened.items())) in done.stdout
