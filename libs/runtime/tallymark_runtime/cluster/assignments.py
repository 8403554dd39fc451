"""The coordinator's replica records: the nodes assigned to each partition, and the replica ids.

    assignments/<partition>      `Assignment`: the desired nodes
    copies/<partition>/<node>    `ReplicaRecord`: the replica id of the node's replica
    founding/<partition>         `Founding`: the initial members of the empty log; written once
    draining/<node>              `Draining`: the node should hold no replicas
    lives/<node>                 `DiskVersion`: a counter that is lower on an outdated disk

These records are the desired state. The actual members of a partition's quorum are recorded in its log. See
docs/internals/replication.md.
"""

from __future__ import annotations

import msgspec

ASSIGNMENTS = b"assignments/"
COPIES = b"copies/"
FOUNDING = b"founding/"
DRAINING = b"draining/"
LIVES = b"lives/"

NO_LEADER = "no leader is known"  # the start of a copy's status while the copy waits for a leader


class Assignment(msgspec.Struct, frozen=True):
    """The nodes that shall hold a partition, the preferred leader first."""

    nodes: tuple[str, ...]
    # Of the nodes when they were assigned, in case a node is gone later; may be shorter.
    zones: tuple[str, ...] = ()


class ReplicaRecord(msgspec.Struct, frozen=True):
    """A node's replica of a partition."""

    copy_id: str  # random; renewed whenever the copy is discarded
    is_removed: bool = False  # set by the leader: no member any more, and its node is to discard it
    removed_at: int = 0  # that leader's epoch; a copy that has followed a later leader since is not meant


class Founding(msgspec.Struct, frozen=True):
    """The members of a partition's empty log: (node id, copy id)."""

    members: tuple[tuple[str, str], ...]


class Draining(msgspec.Struct, frozen=True):
    """A node that shall hold nothing."""

    successor: str = ""  # the node that was chosen to take its copies; "" for any


class DiskVersion(msgspec.Struct, frozen=True):
    """A number that rises with each start of a store, and from time to time while the store takes events.

    The store's disk has the number as well. A disk with a lower number was restored from a backup.
    """

    number: int


def assignment_key(partition: int) -> bytes:
    """Return the key of a partition's assignment."""
    return ASSIGNMENTS + str(partition).encode()


def copy_key(partition: int, node_id: str) -> bytes:
    """Return the key of a node's copy of a partition."""
    return COPIES + f"{partition}/{node_id}".encode()


def founding_key(partition: int) -> bytes:
    """Return the key of a partition's founding members."""
    return FOUNDING + str(partition).encode()


def draining_key(node_id: str) -> bytes:
    """Return the key that marks a node as draining."""
    return DRAINING + node_id.encode()


def disk_version_key(node_id: str) -> bytes:
    """Return the key of a node's `DiskVersion`."""
    return LIVES + node_id.encode()
