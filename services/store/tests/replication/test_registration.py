"""Registering copies and stores with a coordinator whose answers get lost."""

from __future__ import annotations

from typing import Any

import pytest

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.cluster.assignments import copy_key, founding_key
from tallymark_runtime.cluster.records import leader_key, node_key
from tallymark_runtime.coordinator import Put
from tallymark_store.replication.coordination import Coordination

from ..cluster_driver import Cluster
from ..payload_builder import event


async def test_a_registration_whose_answer_was_lost_is_no_lost_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    """The store doesn't learn that its copy is registered, takes part with it, and doesn't miss its files."""
    cluster = Cluster()
    lost: list[Any] = []
    execute, ask = cluster.coordinator.txn, Coordination.registration

    async def txn(compares: Any, success: Any, failure: Any = ()) -> Any:
        result = await execute(compares, success, failure)
        keys = [operation.key for operation in success if isinstance(operation, Put)]
        if result.succeeded and copy_key(0, "c") in keys and not lost:
            lost.append(result)
            raise UnavailableError("the coordinator does not answer")
        return result

    async def registration(self: Coordination, partition: int) -> Any:
        # The call is silent until the others have founded the partition with all registered copies.
        is_silent = self._node_id == "c" and lost
        if is_silent and await cluster.coordinator.get(founding_key(0)) is None:
            raise UnavailableError("the coordinator does not answer")
        return await ask(self, partition)

    monkeypatch.setattr(cluster.coordinator, "txn", txn)
    monkeypatch.setattr(Coordination, "registration", registration)
    try:
        await cluster.create()
        await cluster.start()
        await cluster.append_anywhere([event(1, "sum")], (1, 0))
        await cluster.check_digests()
        assert lost
        assert sorted(cluster.registered(0)) == ["a", "b", "c"]
        assert not [report for report in cluster.reports if "gone" in report]
    finally:
        await cluster.close()


async def test_leaders_keep_a_new_lease_though_the_first_registration_under_it_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The store renews this lease and registers under it later, so its leaders don't lose the lead again."""
    cluster = Cluster(("a",), replication_factor=1, lease_ttl_s=2.0)
    own, put = node_key("store", "a"), cluster.coordinator.put
    failed: list[int] = []

    def lease_of(key: bytes) -> int:
        item = cluster.coordinator._state.get(key)
        return 0 if item is None else item.lease

    async def fail_once(key: bytes, value: bytes, *, lease: int = 0) -> int:
        if key == own and not failed:
            failed.append(lease)
            await cluster.until(lambda: lease_of(leader_key(0)) == lease)
            raise UnavailableError("the coordinator does not answer")
        return await put(key, value, lease=lease)

    try:
        await cluster.create()
        await cluster.start()
        monkeypatch.setattr(cluster.coordinator, "put", fail_once)
        await cluster.coordinator.lease_revoke(lease_of(own))
        await cluster.until(lambda: lease_of(own))
        assert [lease_of(own)] == [lease_of(leader_key(0))] == failed
        assert cluster.nodes["a"].lease.lease == lease_of(own)
    finally:
        await cluster.close()
