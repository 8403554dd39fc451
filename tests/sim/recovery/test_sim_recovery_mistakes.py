"""An operator's mistakes around a recovery lose nothing, and the errors name the way that loses nothing."""

from __future__ import annotations

import msgspec
import pytest

from tallymark import Event
from tallymark_runtime.cluster.records import CLUSTER, Cluster
from tallymark_runtime.coordinator import KeyValue
from tallymark_runtime.coordinator.state import Image
from tallymark_store.coordinator_copy.file import NAME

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


def _refusal_to_start(case: Case, but: tuple[str, ...] = ()) -> str:
    case.outage.start(but)
    case.wait(1)
    return [line for line in case.trace.text().splitlines() if "cannot start: " in line][-1]


def test_a_store_names_the_recovery_after_a_needless_restore(case: Case) -> None:
    case.do(case.client.ingest(Event("acme", "calls", 5)))
    restored = msgspec.msgpack.encode(Cluster(2, cluster_id="restored from a backup"))
    case.lose(Image(5, 1, [KeyValue(CLUSTER, restored, 5, 5, 1)]))
    said = _refusal_to_start(case)
    assert said.index("empty etcd, and run `tallymark cluster recover") < said.index("one backup")
    case.lose(None)
    assert case.recover() == ""
    assert case.do(case.client.query_realtime("acme", "calls")).total == 5


@pytest.mark.parametrize("case", [3], indirect=True)
def test_a_store_without_a_copy_names_the_copies_of_the_others(case: Case) -> None:
    case.do(case.client.ingest(Event("acme", "calls", 5)))
    case.lose(None)
    case.processes["s1"].disk.remove(NAME)
    said = _refusal_to_start(case, but=("s2", "s3"))
    assert said.index("cluster recover") < said.index("start the other stores") < said.index("restore")
    case.lose(None)
    case.do(case.outage.begin())
    case.outage.start(but=("s1",))
    case.wait(1)
    case.outage.start()
    case._go(case.cluster.is_serving, "recovered")
    assert case.do(case.client.query_realtime("acme", "calls")).total == 5
