"""Stores whose logs are all full: partitions have leaders, reads go on, and writes go on once there is
space.
"""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from tallymark_protocol.errors import ErrorCode
from tallymark_protocol.messages import Appended
from tallymark_store.wal import WalConfig

from ..cluster_driver import Cluster
from ..payload_builder import event

SEGMENT = 32 * 1024
FULL = WalConfig(segment_bytes=SEGMENT, log_bytes_max=2 * SEGMENT)


async def send(cluster: Cluster, size: int, chunk: tuple[int, int]) -> bool:
    """Send this number of events to the leader; return whether there was space for them."""
    while True:
        answer: Any = await cluster.append(
            await cluster.wait_leader(), [event(1, "sum", value=1)] * size, chunk
        )
        if isinstance(answer, Appended):
            return True
        if answer.code != ErrorCode.NOT_LEADER:  # another store with more space may have become the leader
            assert answer.code == ErrorCode.DISK_FULL
            return False


async def fill(cluster: Cluster) -> int:
    """Send ever smaller batches until no event is taken; return the number of stored events."""
    stored = sequence = 0
    for size in (300, 30, 1):
        while await send(cluster, size, (1, sequence)):
            stored += size
            sequence += 1
    return stored


@pytest.mark.long
@pytest.mark.parametrize("names", ["a", "abc"])
async def test_a_partition_with_full_logs_has_a_leader(names: str) -> None:
    """Full stores restart; totals can be read before an operator makes space."""
    cluster = Cluster(tuple(names), replication_factor=len(names), wal=FULL)
    try:
        await cluster.create()
        await cluster.start()
        stored = await fill(cluster)
        cluster.kill(await cluster.wait_leader())
        await cluster.start(*(set(names) - set(cluster.nodes)))
        assert await cluster.count(await cluster.wait_leader(), 1) == stored
        assert not await send(cluster, 1, (2, 0))
        for name in names:
            cluster.kill(name)
        cluster.config = msgspec.structs.replace(cluster.config, wal=WalConfig(segment_bytes=SEGMENT))
        await cluster.start()
        await cluster.append_anywhere([event(1, "sum", value=1)], (2, 0))
        assert await cluster.count(await cluster.wait_leader(), 1) == stored + 1
    finally:
        await cluster.close()
