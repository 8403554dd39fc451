"""Roles that start on an old snapshot of etcd serve nobody by its keys, until a recovery is done."""

from __future__ import annotations

import msgspec
import pytest

from tallymark_protocol.errors import NotAllowedError, UnavailableError
from tallymark_protocol.messages import ClusterRecover, ClusterStatus
from tallymark_protocol.permissions import EVERYTHING
from tallymark_protocol.values.keys import TokenClaims, digest_of
from tallymark_runtime.auth.access import ANYBODY, OUTDATED, Access, Caller, KeyCatalog, KeyRecord
from tallymark_runtime.cluster.records import CLUSTER, Cluster
from tallymark_runtime.coordinator import KeyValue, MemoryCoordinator
from tallymark_runtime.system.clock import ManualClock
from tallymark_store.coordinator_copy.file import read_copy

from .test_sim_recovery_cases import Case, case, make_team

__all__ = ["case"]


def is_marked(case: Case) -> bool:
    return case.etcd.state.get(OUTDATED) is not None


@pytest.mark.parametrize("is_required", [False, True])
def test_outdated_records_admit_only_nodes_admin_keys_and_a_recovery(is_required: bool) -> None:
    clock = ManualClock()
    catalog = KeyCatalog(MemoryCoordinator(clock), clock)
    catalog.is_required = is_required
    for name, right in (("tm_fired", "admin"), ("tm_reader", "read")):
        catalog.take(KeyRecord(name=name, digest=digest_of(name), rights=[right]))
    access = Access(catalog, clock)
    access.accept(["tm_admin"], ["secret"])
    fired, admin = access.identify("tm_fired"), access.identify("tm_admin")
    token = Caller(digest=admin.digest, claims=TokenClaims(7, 2**62, admin.digest))
    mark = KeyValue(OUTDATED, b"", 5, 5, 1)
    catalog.on_put(mark)
    for caller in (None, ANYBODY, fired, token, access.identify("tm_newer")):
        assert not access.is_open_to(caller)
        assert not access.takes_bundles_of(caller)
        with pytest.raises(UnavailableError, match="cluster recover") as caught:
            access.check(caller, ClusterStatus())
        assert caught.value.retriable
    assert access.permissions(admin) is access.permissions(access.identify("secret")) is EVERYTHING
    access.check(fired if is_required else None, ClusterRecover())
    with pytest.raises(NotAllowedError):
        access.check(access.identify("tm_reader"), ClusterRecover())
    catalog.on_delete(mark)
    access.check(fired, ClusterStatus())


@pytest.mark.ci
@pytest.mark.parametrize("noticed", ["at the start", "while running", "by the log"])
def test_a_store_marks_an_old_snapshot_until_a_recovery(case: Case, noticed: str) -> None:
    snapshot = case.outage.snapshot()
    case.do(make_team(case.client))
    case.do(case.client.subscribe("acme", "team"))
    if noticed == "while running":
        case.etcd.state = type(case.etcd.state).restart(snapshot)
        case.etcd.watches.clear()
    else:
        case.lose(snapshot, has_copies=noticed == "at the start")
        case.outage.start()
    case.wait(2.5)
    assert is_marked(case)
    case.lose(msgspec.structs.replace(case.outage.snapshot(), revision=10**6))
    case.outage.start()
    case.wait(1)
    assert not case.processes["s1"].is_serving
    case.lose(case.outage.snapshot())
    assert ("no store had a copy" in case.recover()) == (noticed == "by the log")
    assert not is_marked(case)
    case.wait(1.5)
    copy = read_copy(case.processes["s1"].disk, pytest.fail)
    assert OUTDATED not in {item.key for item in copy.items}


@pytest.mark.ci
@pytest.mark.parametrize("case", [3], indirect=True)
def test_the_folder_of_another_store_marks_nothing(case: Case) -> None:
    """The folder's copy has a higher number than the store that starts on it has reached."""
    first, second = case.processes["s1"], case.processes["s2"]
    first.crash("it is stopped", is_power_lost=False)
    for name in "abcde":
        case.do(case.client.keys.create(name, ["read"]))
    case.wait(1.5)
    second.crash("it is stopped", is_power_lost=False)
    first.disk = second.disk
    case.cluster.restart(first)
    case.wait(2)
    assert "cannot start" in case.trace.text()
    assert not is_marked(case)


@pytest.mark.ci
@pytest.mark.parametrize("is_empty", [False, True])
def test_an_etcd_without_the_folders_cluster_is_not_marked(case: Case, is_empty: bool) -> None:
    other = KeyValue(CLUSTER, msgspec.msgpack.encode(Cluster(2, cluster_id="another")), 1, 1, 1)
    case.lose(None if is_empty else msgspec.structs.replace(case.outage.snapshot(), items=[other]))
    case.outage.start()
    case.wait(1)
    assert "cannot start" in case.trace.text()
    assert not is_marked(case)
