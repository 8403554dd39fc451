"""Runs of special kinds: repeated seeds, quiet clusters, and damage to a majority."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tallymark_store.replication.leased_keys import CREATING_MAX

from .many_partitions import costs_of
from .seeds import check
from .simulation import Options, run_seed

ROOT = Path(__file__).resolve().parents[2]
_PRINT_TRACE = """
import hashlib
from tests.sim.simulation import Simulation, undisturbed
for seed in (11, 12, 13):
    with undisturbed():
        simulation = Simulation(seed)
        simulation.run()
        print(hashlib.sha256(simulation.trace.text().encode()).hexdigest())
"""


def test_sim_many_partitions() -> None:
    """Heartbeats share bundles, and a failover creates each leader key once, a bounded number at a time."""
    few, many = costs_of(6), costs_of(64)
    assert many.bundles <= 1.5 * few.bundles
    assert many.attempts == many.orphaned > CREATING_MAX
    assert many.attempts_at_once == CREATING_MAX


@pytest.mark.exhaustive
def test_sim_seed_is_reproducible() -> None:
    """One seed gives the same history, event by event, in another process with another hash seed."""
    found = [
        subprocess.run(
            [sys.executable, "-c", _PRINT_TRACE],
            cwd=ROOT,
            env={"PYTHONHASHSEED": seed, "PATH": ""},
            capture_output=True,
            text=True,
            check=True,
        ).stdout.split()
        for seed in ("1", "2")
    ]
    assert len(found[0]) == 3
    assert found[0] == found[1]


@pytest.mark.exhaustive
def test_sim_nothing_goes_wrong() -> None:
    """Without faults every partition gets one leader, and keeps it unless another one is preferred."""
    for seed in range(20_000, 20_005):
        result = run_seed(seed, Options(kinds=(), nodes=3, partitions=2))
        assert result.epochs == 2
        assert result.acknowledged > 50


@pytest.mark.exhaustive
@pytest.mark.parametrize("start", [30_000, 30_020])
def test_sim_unavailable_is_right(start: int) -> None:
    """If a majority of copies is lost, a partition may stay unavailable, but never goes on with less than it had."""
    options = Options(
        is_destructive=True, kinds=("wipe", "rot", "power", "kill_all", "isolate", "storm"), mean_ms=250
    )
    check(start, options)


@pytest.mark.exhaustive
def test_sim_new_histories() -> None:
    """New histories skip positions of alerts again and again. Every copy agrees, and no subscriber misses a record."""
    check(50_000, Options(histories=True), count=2)


@pytest.mark.exhaustive
def test_sim_an_early_offer() -> None:
    """A store that led again while it was still starting offered a snapshot without its archive."""
    check(2_023, count=1)
