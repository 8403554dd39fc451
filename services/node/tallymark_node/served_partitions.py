"""The last check before a single server prints `ready`: the gateway reaches a leader of every partition.

A damaged partition is the exception. Its store has reported the damage, and the other partitions keep
serving.
"""

from __future__ import annotations

import asyncio
from typing import Final

from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.messages import ClusterInfo, ClusterStatus
from tallymark_runtime.network.peer import PeerClient
from tallymark_runtime.system.randomness import new_random
from tallymark_store.engine.damage import DAMAGE_ADVICE

_WAIT_S: Final = 30.0
_CALL_S: Final = 60.0
_POLL_S: Final = 0.02
_COUNTED_S_MAX: Final = 5.0  # of one attempt: the process may have been paused during a longer attempt


async def wait_served(address: str) -> None:
    """Wait until the gateway at "host:port" reaches a leader of each partition that isn't damaged.

    Raises:
        UnavailableError: a partition has no leader in time; the message says why.
    """
    loop, waited_s = asyncio.get_running_loop(), 0.0
    gateway = PeerClient(address, rng=new_random(), software="tallymark-dev")
    try:
        while True:
            began_s = loop.time()
            if not (problem := await _problem(gateway)):
                return
            if waited_s >= _WAIT_S:
                raise UnavailableError(problem, retriable=False)
            await asyncio.sleep(_POLL_S)
            waited_s += min(loop.time() - began_s, _COUNTED_S_MAX)
    finally:
        await gateway.close()


async def _problem(gateway: PeerClient) -> str:
    """Return why a partition isn't served; "" if all are."""
    try:
        info = await gateway.call(ClusterStatus(), ClusterInfo, timeout_s=_CALL_S)
    except UnavailableError as error:
        if not error.retriable:
            raise
        return error.message
    for one in info.partitions:
        if not one.leader and DAMAGE_ADVICE not in one.error:
            return (
                f"partition {one.partition}, assigned to {', '.join(one.wished)}, has no leader: "
                f"{one.error or 'its replicas have not elected one'}"
            )
    return ""
