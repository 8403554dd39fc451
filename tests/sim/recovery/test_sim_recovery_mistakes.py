"""An operator's mistakes around a recovery lose nothing, and the errors name the way that loses nothing."""

from __future__ import annotations

import pytest

from .outage import SECRET
from .test_sim_recovery_cases import WEBHOOK, WITH_SECRET, Case, case

__all__ = ["case"]

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("mistaken", [[], ["another secret"]])
def test_a_recovery_waits_for_the_cluster_secret(case: Case, mistaken: list[str]) -> None:
    """It goes on without another command once the store has started with the secret."""
    case.put(WEBHOOK, WITH_SECRET)
    case.lose(None)
    case.outage.secrets = mistaken
    waits = case.refusal()
    assert waits.index("TALLYMARK_CLUSTER_SECRET_FILE") < waits.index("--without-secrets")
    case.processes["s1"].crash("it is stopped", is_power_lost=False)
    case.outage.secrets = [SECRET]
    case.outage.start()
    case._go(case.cluster.is_serving, "recovered")
    assert case.outage.recovery.notes == ()
    assert case.etcd.state.get(WEBHOOK).value == WITH_SECRET


def test_an_etcd_that_has_lost_nothing_needs_no_secret(case: Case) -> None:
    case.put(WEBHOOK, WITH_SECRET)
    case.lose(case.outage.snapshot())
    case.outage.secrets = []
    assert case.recover() == ""
    assert case.etcd.state.get(WEBHOOK).value == WITH_SECRET
