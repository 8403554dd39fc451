"""Finds a cluster's backups in a target, which other clusters may share."""

from __future__ import annotations

from collections.abc import Iterator

from tallymark_node.backup import layout
from tallymark_node.backup.layout import Backup
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.cluster.records import Cluster
from tallymark_runtime.data_format import LaterFormatError
from tallymark_runtime.object_stores.targets import Target


def readable_backups(target: Target) -> Iterator[Backup]:
    """Yield the backups of all clusters, newest first, and skip those whose manifests can't be read.

    Raises:
        OSError: the target can't be listed.
    """
    for number in reversed(layout.numbers(target)):
        try:
            yield layout.load_manifest(target, number)
        except RemoteProtocolError, LaterFormatError, OSError:
            continue


def cluster_backups(target: Target, cluster_id: str) -> Iterator[Backup]:
    """Yield one cluster's `readable_backups`. A restored or moved cluster has an id of its own."""
    return (backup for backup in readable_backups(target) if backup.cluster.cluster_id == cluster_id)


def is_foreign(target: Target, cluster: Cluster) -> bool:
    """Return whether a target has backups, but none of a cluster or its predecessors. Raises OSError."""
    has_backups = False
    for backup in readable_backups(target):
        if backup.cluster.lasting_id == cluster.lasting_id:
            return False
        has_backups = True
    return has_backups
