"""The simulator notices each deliberate defect of the native core within a bounded number of seeds."""

from __future__ import annotations

import faulthandler
import os

import pytest

from .catching import check_caught
from .mutations import Mutation
from .native_mutations import ALL
from .simulation import Failure, Options, run_seed

SEEDS = range(9_800, 9_830)

pytestmark = [pytest.mark.exhaustive, pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")]


def _run_in_a_child(seed: int, options: Options) -> None:
    """Run a seed in a process of its own, which a defect of the native core may end.

    Raises:
        Failure: the seed has failed, or a signal has ended its process.
    """
    child = os.fork()
    if child == 0:
        faulthandler.disable()
        status = 2
        try:
            run_seed(seed, options)
            status = 0
        except Failure:
            status = 1
        finally:
            os._exit(status)
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert status != 2, f"seed {seed} ended with an error that is no failure"
    if status:
        raise Failure(seed, f"the seed's process ended with status {status}", "", "")


@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_native_mutation_is_caught(mutation: Mutation) -> None:
    """With the defect some seed fails; without it the same seed passes, so the defect was the cause."""
    check_caught(mutation, _run_in_a_child, SEEDS)
