"""Refusals near the limit of memory are the leader's verdicts."""

import pytest

from tallymark_protocol.errors import Reason

from ..cluster_driver import Cluster
from ..payload_builder import event


@pytest.mark.ci
async def test_replicas_agree_whatever_their_own_memory():
    """The next leader has room, and accepts the account."""
    cluster = Cluster(memory_bytes=2**30)
    await cluster.create()
    await cluster.start()
    try:
        await cluster.append_anywhere([event(1, "sum", value=1)], (1, 1))
        leader = await cluster.wait_leader()
        watch, partition = cluster.nodes[leader].capacity, cluster.nodes[leader].store.partitions[0]
        watch.check_memory()
        watch.limit_bytes = 1
        await cluster.until(lambda: partition.restrictions and partition.restrictions.knows_accounts)
        both = [event(1, "sum", value=1), event(2, "sum", value=1)]
        (outcome,) = (await cluster.append_anywhere(both, (1, 2))).chunks
        assert outcome.exceptions == [(1, Reason.MEMORY_FULL, -1)]
        await cluster.check_digests()
        cluster.kill(leader)
        assert (await cluster.append_anywhere(both, (1, 3))).chunks is None
        leader = await cluster.wait_leader()
        assert [await cluster.count(leader, account) for account in (1, 2)] == [3, 1]
    finally:
        await cluster.close()
