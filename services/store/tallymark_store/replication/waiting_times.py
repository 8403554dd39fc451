"""Election backoff: how long a deposed or defeated replica waits before it competes again.

The time that other replicas wait for an unresponsive leader is the lease duration, set by
`lease_ttl_seconds`.
"""

from __future__ import annotations

from typing import Final

from tallymark_store.replication.ports import ReplicaConfig

# After the leader lost its key or its lease, or another replica took the lead. The coordinator alone decides
# who gets the key.
DEPOSED_NS: Final = 0
# After the coordinator refused to create the key, or another replica had promised a higher epoch.
KEY_REFUSED_NS: Final = 50_000_000


def resigned_backoff_ns(config: ReplicaConfig) -> int:
    """Return the backoff of a replica that has handed over, or is unfit to lead.

    Other replicas have a whole lease time to take over.
    """
    return config.lease_ns


def unanswered_backoff_ns(config: ReplicaConfig, rank: int) -> int:
    """Return the backoff of a replica that no majority answered. It grows with the replica's rank."""
    return config.lease_ns // 2 * (1 + rank)
