"""Readiness check: describes why a store is not serving its partitions, if it isn't."""

from __future__ import annotations

from tallymark_store.engine.store import Store
from tallymark_store.replication.effects import Role

_NAMED_MAX = 3  # the most partitions that the description names


def readiness_problem(store: Store | None, *, is_worker: bool = False) -> str:
    """Describe the replicas that neither lead nor have caught up with a leader; "" if there are none.

    A rolling upgrade stops the next store as soon as this store is ready, and from then on each commit needs
    this store's replicas.

    `is_worker`: the store is one of a server's several processes. Its partitions have one replica each, so
    it follows only while a partition moves between the processes, and the server serves meanwhile.
    """
    if store is None:
        return "is starting"
    problems = []
    for number, partition in sorted(store.partitions.items()):
        replica = store.replicas.get(number)
        if partition.error is not None:
            problems.append(f"partition {number} is refused ({partition.error.message})")
        elif replica is None:
            continue  # this store has no replica of the partition
        elif replica.role is Role.DAMAGED:
            problems.append(f"partition {number} is damaged ({replica.why})")
        elif is_worker:
            continue  # the gateway's check waits until each partition has a leader
        elif replica.role is not Role.LEADER and not (replica.role is Role.FOLLOWER and replica.leader):
            problems.append(
                f"partition {number} has no leader that this replica follows ({replica.role.value})"
            )
        elif replica.role is Role.FOLLOWER and not replica.has_caught_up:
            problems.append(f"partition {number} is catching up with {replica.leader}")
    if not problems:
        return ""
    more = f", and {len(problems) - _NAMED_MAX} more" if len(problems) > _NAMED_MAX else ""
    return "; ".join(problems[:_NAMED_MAX]) + more
