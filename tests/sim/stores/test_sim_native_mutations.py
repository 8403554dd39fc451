"""The simulator notices each deliberate defect of the native core within a bounded number of seeds."""

from __future__ import annotations

import faulthandler
import os
from collections import Counter

import pytest

from ..mutation import Mutation, check_caught
from ..profile import Failure, Profile
from .native_mutations import ALL
from .simulation import PROFILE, Options

SEEDS = range(9_800, 9_830)

pytestmark = [pytest.mark.ci, pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")]


class _InChildProcesses(Profile):
    """Runs each seed in a process of its own, which a defect of the native core may end."""

    def run_seed(self, seed: int, options: Options) -> Counter[str]:
        """Run a seed, and raise `Failure` if it fails or a signal ends its process."""
        child = os.fork()
        if child == 0:
            faulthandler.disable()
            status = 2
            try:
                super().run_seed(seed, options)
                status = 0
            except Failure:
                status = 1
            finally:
                os._exit(status)
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        assert status != 2, f"seed {seed} ended with an error that is no failure"
        if status:
            raise Failure(seed, f"the seed's process ended with status {status}", "", "")
        return Counter()


@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_native_mutation_is_caught(mutation: Mutation) -> None:
    """With the defect some seed fails; without it the same seed passes, so the defect was the cause."""
    check_caught(mutation, _InChildProcesses(*PROFILE), SEEDS)
