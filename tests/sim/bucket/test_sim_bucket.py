"""Single servers that share a bucket keep the laws BUCKET-*, and a start survives any bytes in it."""

from __future__ import annotations

import pytest

from ..mutation import Mutation, check_caught
from ..seeds import check_reproducible, further_batches
from .deployments import FATES
from .fuzzing import Fuzzer
from .mutations import ALL
from .simulation import PROFILE, Options


@pytest.mark.ci
def test_sim_a_short_history_with_a_bucket() -> None:
    options = Options(count=1, episodes=("lost_disk",), waits="never", expiry=True, sender=True, restores=1)
    assert PROFILE.check([0], options).keys() >= {"takeovers", "reports", "expired"}


@pytest.mark.parametrize("seeds", further_batches(range(100, 200), size=10))
def test_sim_bucket(seeds: range) -> None:
    """No seed breaks a rule."""
    assert PROFILE.check(seeds).keys() >= {"takeovers", "overlaps", "refused", "parts"}


@pytest.mark.long
@pytest.mark.parametrize("fate", FATES)
def test_sim_the_service_survives_a_failed_deployment(fate: str) -> None:
    options = Options(count=3, episodes=("failed_deployment",), fates=(fate,), pause_s=0.5, restores=1)
    assert PROFILE.check(range(3), options)["failed_deployments"] == 9


@pytest.mark.long
def test_sim_every_increment_restores_to_a_consistent_state() -> None:
    options = Options(
        count=1, episodes=("long_outage",), waits="never", gaps=True, parts=True, pause_s=0.1, restores=10**6
    )
    assert PROFILE.check(range(3), options).keys() >= {"gaps", "parts"}


@pytest.mark.long
def test_sim_bucket_is_reproducible() -> None:
    check_reproducible(PROFILE, range(2))


@pytest.mark.ci
@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_sim_bucket_mutation_is_caught(mutation: Mutation) -> None:
    check_caught(mutation, PROFILE, range(10_000, 10_040), rule=mutation.what)


@pytest.mark.long
def test_a_start_survives_damaged_and_forged_objects() -> None:
    outcomes = set(map(Fuzzer().run_case, range(600)))
    assert outcomes >= {
        "damage refused",
        "damage warned",
        "increment restored",
        "backup refused",
        "mark refused",
    }
