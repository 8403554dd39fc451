"""Advice to the operator for each cause of a finding, consistent with how startup handles that damage.

If the log is complete, startup rebuilds damaged state from it. Otherwise the partition is restored from other
replicas or a backup.
"""

from __future__ import annotations

from typing import Final

_RESTORE: Final = (
    "restore the newest backup into a new directory, and keep this one: later events can be resent from "
    "its archive (docs/guides/back-up-and-restore.md)"
)

DIRECTORY: Final = (
    f"no server starts on this directory. Put the named file back if you have it; otherwise {_RESTORE}. In "
    "a cluster on etcd, start the store with an empty directory instead: the other stores refill it"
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


def for_damaged_cluster_file(path: str, cluster_id: str) -> str:
    """Return advice for a damaged CLUSTER file. It needs only the cluster id, which the coordinator has."""
    return (
        f"no server starts without {path}: write {cluster_id} into it, without a trailing newline; "
        "nothing is lost"
    )


def for_refused_partition(partition: int) -> str:
    """Return advice for a damaged log, or for a damaged checkpoint whose earlier log was dropped."""
    return (
        f"partition {partition} is refused, from the next start on or as soon as the damage is read, and "
        "the others are served. If other stores have replicas of it, just start this store: they restore "
        f"it. If this is the only replica, {_RESTORE}"
    )


def for_rebuildable_checkpoint(partition: int) -> str:
    """Return advice for a damaged checkpoint when the log is complete."""
    return (
        f"partition {partition}: nothing is lost, as its log is complete. Move its folder "
        f"checkpoints/p-{partition:04d} out of this directory, and start the server: it recounts everything "
        "from the log"
    )


def for_lost_checkpoint_file(partition: int) -> str:
    """Return advice for a damaged month, cell or alert file when the start of the log was dropped."""
    return (
        f"partition {partition}: a backup may have each damaged file, as "
        f"objects/checkpoint-{partition:04d}/<checksum>-<length>-<name>: copy it here under its name while "
        "the server is stopped, and verify again. Then nothing is lost. If other stores have replicas, "
        f"just start this store: they restore it. If no backup has the file, {_RESTORE}"
    )


def for_rebuildable_archive(partition: int) -> str:
    """Return advice for a damaged archive when the log is complete."""
    return (
        f"partition {partition}: nothing is lost, as its log is complete. Move its folder "
        f"archive/p-{partition:04d} out of this directory, and start the server: it rebuilds the archive "
        "from the log"
    )


def _how_to_abandon_archive(partition: int) -> str:
    return (
        f"move the folder archive/p-{partition:04d} out of this directory, and keep it: any Parquet reader "
        "can read what is left. The next start creates a new archive from the start of the log. If "
        "`archive_url` is set, copy the remote files first: the server removes files that its manifest "
        "doesn't list"
    )


def for_lost_archive_file(partition: int) -> str:
    """Return advice for a damaged archive file that is the only copy of its raw events."""
    return (
        f"partition {partition}: its totals are correct, but old raw events can't be read. A backup may "
        f"have the file, as objects/archive-{partition:04d}/<checksum>-<length>-<name>: copy it here under "
        "its name while the server is stopped, and verify again. Without a backup, "
        f"{_how_to_abandon_archive(partition)}"
    )


def for_lost_archive(partition: int) -> str:
    """Return advice for an archive without a readable manifest."""
    return (
        f"partition {partition}: its totals are correct, but old raw events can't be read: "
        f"{_how_to_abandon_archive(partition)}"
    )
