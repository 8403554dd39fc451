"""An operator's mistakes around a recovery lose nothing, and the errors name the way that loses nothing."""

from __future__ import annotations

import msgspec
import pytest

from tallymark import Event
from tallymark_protocol.errors import NotAllowedError, TallymarkError
from tallymark_protocol.messages import ClusterInfo, ClusterStatus
from tallymark_runtime.auth.access import ANYBODY, REQUIRED, Access, KeyCatalog, Required
from tallymark_runtime.cluster.records import CLUSTER, Cluster, decode_value
from tallymark_runtime.coordinator import KeyValue
from tallymark_runtime.coordinator.state import CoordinatorState, Image
from tallymark_store.coordinator_copy.file import NAME

from ..world.coordination import SimCoordinator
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


def test_a_gateway_refuses_calls_while_etcd_is_empty(case: Case) -> None:
    """It must not answer that there are no metrics, or that no keys are required."""
    client, lasting_id = case.client, decode_value(Cluster, case.etcd.state.get(CLUSTER)).lasting_id
    for gateway in case.cluster.gateways:  # as `tallymark run` does
        gateway.server.cluster._lasting_id = lasting_id
        gateway.loop.call_soon(gateway.server.cluster.watch)
    case.wait(1.5)
    assert case.do(client.metrics.list())
    case.etcd.state = CoordinatorState()
    case.etcd.watches.clear()
    case.wait(1.5)
    for call in (
        lambda: client.metrics.list(timeout=1),
        lambda: client.keys.list(timeout=1),
        lambda: client._call(ClusterStatus(), ClusterInfo, 1),
    ):
        with pytest.raises(TallymarkError, match="cluster recover --coordinator"):
            case.do(call())


@pytest.mark.parametrize(("revision", "has_old_switch"), [(1, False), (10**6, False), (10**6, True)])
def test_a_role_that_reads_a_lost_etcd_again_still_requires_keys(
    case: Case, revision: int, has_old_switch: bool
) -> None:
    """The revision of an emptied or restored etcd passes the role's sooner or later."""
    auditor, off = case.cluster.auditor, msgspec.msgpack.encode(Required(False))
    case.put(REQUIRED, off)
    old = [case.etcd.state.get(REQUIRED)] if has_old_switch else []
    case.put(REQUIRED, msgspec.msgpack.encode(Required(True)))
    catalog = KeyCatalog(SimCoordinator(case.etcd, auditor.name, auditor.loop), auditor._clock)
    case.do(catalog.start())
    case.lose(Image(revision, 1, old))
    case.do(catalog.renew())
    with pytest.raises(NotAllowedError, match="requires a key"):
        Access(catalog, auditor._clock).permissions(ANYBODY)
    case.do(catalog.close())
