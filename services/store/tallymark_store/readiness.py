"""Readiness check: describes why a store is not serving its partitions, if it isn't."""

from __future__ import annotations

from collections.abc import Collection

from tallymark_store.engine.store import Store
from tallymark_store.node import StoreNode
from tallymark_store.replication.effects import Role

_NAMED_MAX = 3  # the most partitions that the description names


def readiness_problem(node: StoreNode, *, is_worker: bool = False) -> str:
    """Describe the partitions for which a started store can't stand in yet; "" if there are none.

    A rolling upgrade stops the next store as soon as this store is ready, and from then on each commit needs
    this store's replicas. The assignments say which replicas those are, because an emptied disk has none.

    `is_worker`: the store is one of a server's several processes. Its partitions have one replica each, so
    it follows only while a partition moves between the processes, and the server serves meanwhile.
    """
    if node.parts is None:
        return "is starting"
    store, assigned = node.parts.store, node.parts.coordination.own_assignments()
    problems = [
        f"partition {number} {problem}"
        for number in sorted(store.partitions)
        # For a worker, the gateway's check waits until each partition has a leader.
        if (problem := _damage(store, number) or ("" if is_worker else _lag(store, number, assigned)))
    ]
    more = f", and {len(problems) - _NAMED_MAX} more" if len(problems) > _NAMED_MAX else ""
    return "; ".join(problems[:_NAMED_MAX]) + more


def _damage(store: Store, number: int) -> str:
    error, replica = store.partitions[number].error, store.replicas.get(number)
    if error is not None:
        return f"is refused ({error.message})"
    return f"is damaged ({replica.why})" if replica is not None and replica.role is Role.DAMAGED else ""


def _lag(store: Store, number: int, assigned: Collection[int]) -> str:
    replica = store.replicas.get(number)
    if replica is None:
        return "is assigned to this store, which has no replica of it yet" if number in assigned else ""
    if replica.role is Role.LEADER:
        return ""
    if replica.role is not Role.FOLLOWER or not replica.leader:
        return f"has no leader that this replica follows ({replica.role.value})"
    if not replica.has_caught_up:
        return f"is catching up with {replica.leader}"
    if number in assigned and not replica.is_member:  # a learner counts for no quorum
        return f"waits until {replica.leader} makes this replica a member"
    return ""
