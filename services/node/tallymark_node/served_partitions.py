"""The last check before `tallymark dev` prints `ready`: the gateway reaches a leader of every partition.

A damaged partition is the exception. Its store has reported the damage, and the other partitions keep
serving.
"""

from __future__ import annotations

import asyncio
from typing import Final

from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.messages import ClusterInfo, ClusterStatus, PartitionInfo
from tallymark_runtime.network.peer import PeerClient
from tallymark_runtime.system.randomness import new_random
from tallymark_store.engine.damage import DAMAGE_ADVICE

_WAIT_S: Final = 30.0
_CALL_S: Final = 60.0
_POLL_S: Final = 0.02


async def wait_served(address: str) -> None:
    """Wait until the gateway at "host:port" reaches a leader of each partition that isn't damaged.

    Raises:
        UnavailableError: a partition has no leader in time; the message says why.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + _WAIT_S
    gateway = PeerClient(address, rng=new_random(), software="tallymark-dev")
    try:
        while missing := _unserved(await gateway.call(ClusterStatus(), ClusterInfo, timeout_s=_CALL_S)):
            if loop.time() >= deadline:
                first = missing[0]
                raise UnavailableError(
                    f"partition {first.partition}, assigned to {', '.join(first.wished)}, has no leader: "
                    f"{first.error or 'its replicas have not elected one'}",
                    retriable=False,
                )
            await asyncio.sleep(_POLL_S)
    finally:
        await gateway.close()


def _unserved(info: ClusterInfo) -> list[PartitionInfo]:
    return [one for one in info.partitions if not one.leader and DAMAGE_ADVICE not in one.error]
