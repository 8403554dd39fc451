"""The store folders in a data directory: `store`, and with `dev --processes` also `store-2` and so on."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from tallymark_protocol.errors import InvalidRequestError

RESTORING: Final = ".restoring"  # the folder in which a restore works, inside an existing data directory
RECOVERED: Final = ".recovered"  # what a start has restored from its bucket, until that is moved up
RECOVERING: Final = ".recovering"  # the folder in which a start restores from its bucket
DRY_RUN: Final = f"{RECOVERING}/dry-run"  # has what the dry run of a start writes
RESTORED_MOMENT: Final = "restored-moment.json"  # until a start has exported the bucket's later events
BACKUP_LOCK: Final = ".backup.lock"  # locked by a server with `backup_url`, also while it waits
SET_ASIDE: Final = "set-aside"  # has the data that the bucket's history lacks
_MARKER_SUFFIX: Final = ".needed"


def store_folder(data_dir: Path, number: int) -> Path:
    """Return the folder of a process's store; the first process has the number 1."""
    return data_dir / ("store" if number == 1 else f"store-{number}")


def store_folders(data_dir: Path) -> list[Path]:
    """Return the folders of all stores that a data directory has, or should have."""
    return [store_folder(data_dir, number) for number in range(1, store_count(data_dir) + 1)]


def outbox_folder(data_dir: Path) -> Path:
    """Return the folder in which the takes of proxies wait under a single server."""
    return data_dir / "api-outbox"


def holds_store(folder: Path) -> bool:
    """Return whether a folder has a store's log."""
    return (folder / "wal").is_dir()


def enclosing_data_dir(path: Path) -> Path | None:
    """Return the data directory in which a path lies; None if it lies in none."""
    return next((parent for parent in path.parents if holds_store(store_folder(parent, 1))), None)


def enclosed_data_dirs(data_dir: Path) -> list[Path]:
    """Return the data directories directly inside a folder, except those that are still being made."""
    return sorted(wal.parent.parent for wal in data_dir.glob("[!.]*/store/wal"))


def check_not_restoring(data_dir: Path) -> None:
    """Raise InvalidRequestError if a restore into a data directory is running, or was cut off."""
    if (data_dir / RECOVERED).exists():
        raise InvalidRequestError(
            f"a restore into {data_dir} hasn't finished: start the server with its backup_url"
        )
    if (data_dir / RESTORING).exists():
        raise InvalidRequestError(
            f"a restore into {data_dir} hasn't finished: wait for it, or empty the folder, including "
            f"{RESTORING}, and restore again"
        )


def store_count(data_dir: Path) -> int:
    """Return the number of stores that a data directory has, or should have; 1 for a new directory."""
    return max(_highest(wal.parent.name for wal in data_dir.glob("store-*/wal")), _noted_count(data_dir))


def _noted_count(data_dir: Path) -> int:
    return _highest(marker.stem for marker in data_dir.glob(f"coordinator/store-*{_MARKER_SUFFIX}"))


def _highest(names: Iterable[str]) -> int:
    found = (re.fullmatch(r"store-([1-9][0-9]{0,2})", name) for name in names)
    return max((int(name[1]) for name in found if name), default=1)


def missing_stores(data_dir: Path) -> list[Path]:
    """Return the folders that a data directory of several stores has lost.

    An empty folder, such as a mount point, is lost too.
    """
    count = _noted_count(data_dir)  # a start that was cut off may have made only some of its new folders
    folders = (store_folder(data_dir, number) for number in range(1, count + 1))
    return [folder for folder in folders if count > 1 and not holds_store(folder)]


def note_store_count(data_dir: Path, count: int) -> None:
    """Name the last store beside the coordinator's state, so that the loss of its folder is noticed."""
    (data_dir / "coordinator" / f"store-{count}{_MARKER_SUFFIX}").touch()


def check_formats(stores: Iterable[Path]) -> None:
    """Raise LaterFormatError if a later release has marked one of these store folders. Changes nothing."""
    from tallymark_store import cluster_id_file  # here: the command line starts without the store

    for store in stores:
        if (path := store / cluster_id_file.NAME).is_file():
            cluster_id_file.decode_cluster_file(path.read_bytes(), str(store))


def add_backup_lock(data_dir: Path) -> None:
    """Create `BACKUP_LOCK` in a data directory that this release has marked. Raises OSError.

    With `backup_url`, 0.2.0 opens that file before it reads the mark, and would otherwise create it.
    """
    if not (data_dir / BACKUP_LOCK).exists():
        (data_dir / BACKUP_LOCK).touch(0o640)


def is_put_back(data_dir: Path) -> bool:
    """Return whether an operator has declared, by an empty file, that a data directory was rolled back."""
    from tallymark_store.engine import histories  # here: the command line starts without the store

    marker = store_folder(data_dir, 1) / histories.NAME
    return marker.is_file() and not marker.read_bytes().strip()
