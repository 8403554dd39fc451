"""Hands a store's leaderships over to other members before the store stops."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from tallymark_protocol.errors import UnavailableError
from tallymark_store.engine.store import Store
from tallymark_store.replication.effects import Role
from tallymark_store.replication.replica import Replica

_log = logging.getLogger(__name__)

WAIT_S: Final = 1.0  # the longest wait for other members to take over


async def hand_over(store: Store) -> None:
    """Transfer this store's leaderships to other members, waiting for at most WAIT_S."""
    own_node = store.replicating.identity.node_id
    try:
        async with asyncio.timeout(WAIT_S):
            while True:
                leading = [
                    (number, replica)
                    for number, replica in sorted(store.replicas.items())
                    if replica.role is Role.LEADER and len(replica.membership.members) > 1
                ]
                if not leading:
                    return
                for number, replica in leading:
                    target = _best_next_leader(replica, own_node)
                    if replica.accepts_appends and target:
                        store.replicating.call(number, replica.hand_over, target)
                await store.progress.wait()
    except (TimeoutError, UnavailableError) as error:
        _log.warning("not every leadership was handed over: %s", str(error) or "timed out")


def _best_next_leader(replica: Replica, own_node: str) -> str:
    """Return the best member to lead next; "" if no member is available.

    A member whose clock and disk are healthy comes first, then the member with the longest log, then the
    lowest node id.
    """
    best, best_rank = "", (False, -1)
    for node_id, progress in sorted(replica.followers.items()):
        if node_id == own_node or progress.is_damaged or not progress.heard_ns:
            continue
        rank = (node_id not in replica.unfit, progress.match_end)
        if replica.membership.has(node_id, progress.copy_id) and rank > best_rank:
            best, best_rank = node_id, rank
    return best
