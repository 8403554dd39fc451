"""Advice to the operator for each cause of a finding, consistent with how startup handles that damage.

A repair mends damaged files. A partition with a damaged log is restored from other replicas or a backup.
"""

from __future__ import annotations

from typing import Final

_RESTORE: Final = (
    "restore the newest backup into a new directory, and keep this one: later events can be resent from "
    "its archive (docs/reference/backups.md)"
)

REPAIR: Final = (
    "run this command again with --repair, followed by the folder or URL of your backups if you have any. "
    "Until then the server refuses the answers that need the damaged files"
)
DIRECTORY: Final = (
    f"no server starts on this directory. Put the named file back if you have it; otherwise {_RESTORE}. In "
    "a cluster on etcd, start the store with an empty directory instead: the other stores refill it"
)
TWO_CLUSTERS: Final = (
    "compare the file CLUSTER with that of another store of the cluster. If they differ, copy the other "
    "store's file; if they are equal, delete the file COORDINATOR, which the store writes again"
)
VERSION: Final = "the log was written by another version of Tallymark: start that version"
MIXED: Final = "no server starts while files of another log are in the log's folder: move them elsewhere"
REPLICAS: Final = "start the server: it repairs REPLICAS automatically"
WAL_START: Final = (
    "start the server: it uses the backup copy of wal-start or reads the whole log; "
    "the next checkpoint rewrites it"
)
TAIL: Final = (
    "start the server, stop it, and verify again: the start drops an incomplete write at the end of the "
    "log, so anything still found is damage"
)
UNNEEDED: Final = (
    "the log has lost no record: the damage is outside the records. You can start the server; the finding "
    "remains until that log segment is dropped"
)
DEFECT: Final = (
    "undamaged files disagree with the events that they were built from: this is a bug in Tallymark. Keep "
    "this directory as it is, and report the findings"
)
OTHER: Final = (
    "keep this directory as it is; if other stores have its partitions, start this store with an empty "
    f"directory; otherwise {_RESTORE}"
)


def for_refused_partition(partition: int) -> str:
    """Return advice for a damaged log."""
    return (
        f"partition {partition} is refused, from the next start on or as soon as the damage is read, and "
        "the others are served. If other stores have replicas of it, just start this store: they restore "
        f"it. If this is the only replica, {_RESTORE}"
    )
