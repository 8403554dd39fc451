"""Every invariant of the stores holds under faults of all kinds, and the cluster recovers."""

from __future__ import annotations

import subprocess
import sys

import pytest

from ..profile import ROOT
from ..seeds import batches, check_reproducible, further_batches
from .simulation import PROFILE, Options


@pytest.mark.parametrize(
    "seeds",
    [
        *batches(range(2)),
        *batches(range(2, 8), pytest.mark.ci),
        *further_batches(range(8, 100), long=8),
        *batches(range(500, 600), pytest.mark.release),
        *batches(range(1_000, 2_000), pytest.mark.release),
    ],
)
def test_sim_stores(seeds: range) -> None:
    """No seed finds a lost, doubled or miscounted event, nor a cluster that doesn't come back."""
    PROFILE.check(seeds)


@pytest.mark.parametrize(
    "seeds",
    [
        *batches(range(100, 103), pytest.mark.ci),
        *batches(range(103, 113), pytest.mark.long),
        *batches(range(113, 500), pytest.mark.release, size=100),  # a process takes some seconds to start
        *batches(range(600, 1_000), pytest.mark.release, size=100),
    ],
)
def test_sim_sanitized(seeds: range) -> None:
    """No seed finds a broken invariant, nor an access to memory that isn't an array's own."""
    arguments = ["--sanitized", f"--start={seeds.start}", f"--seeds={len(seeds)}"]
    command = [sys.executable, "-m", "tests.sim.run", *arguments]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{done.stderr[-10_000:]}\n{done.stdout[-30_000:]}"
    assert f"{len(seeds)} seeds passed" in done.stdout


@pytest.mark.ci
def test_sim_seed_is_reproducible() -> None:
    check_reproducible(PROFILE, range(11, 14))


@pytest.mark.ci
def test_sim_nothing_goes_wrong() -> None:
    """Without faults every partition gets one leader, and keeps it unless another one is preferred."""
    for seed in range(20_000, 20_005):
        happened = PROFILE.check([seed], Options(kinds=(), nodes=3, partitions=2))
        assert happened["epochs"] == 2
        assert happened["acknowledged"] > 50


@pytest.mark.parametrize("seeds", further_batches(range(30_000, 30_040), long=8))
def test_sim_unavailable_is_right(seeds: range) -> None:
    """If a majority of copies is lost, a partition may stay unavailable, but never goes on with less than it
    had.
    """
    options = Options(
        is_destructive=True, kinds=("wipe", "rot", "power", "kill_all", "isolate", "storm"), mean_ms=250
    )
    PROFILE.check(seeds, options)


@pytest.mark.ci
def test_sim_new_histories() -> None:
    """New histories skip positions of alerts again and again.

    Every copy agrees, and no subscriber misses a record.
    """
    PROFILE.check(range(50_000, 50_002), Options(histories=True))


@pytest.mark.long
def test_sim_lost_raw_events() -> None:
    """A store keeps the raw events that all others have given up, whichever part of it is damaged."""
    options = Options(kinds=(), nodes=3, partitions=1, recycle=True, spills=False, chunks=60, loses=True)
    happened = PROFILE.check(range(13_006, 13_011), options)
    assert happened["files_given_up"]
    assert all(happened[f"holder_with_damaged_{part}"] for part in ("log", "file", "manifest"))
