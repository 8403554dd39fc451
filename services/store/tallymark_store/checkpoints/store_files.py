"""The objects shared by all work on a running store's files: checkpoints, snapshots and backups."""

from __future__ import annotations

from typing import NamedTuple

from tallymark_runtime.disk import Disk
from tallymark_store.archive.switch import Archiving
from tallymark_store.checkpoints.manifests import Manifests
from tallymark_store.engine.store import Store
from tallymark_store.pins import Pins


class StoreFiles(NamedTuple):
    """A running store, and the objects that decide which of its files are kept."""

    store: Store
    checkpoints: Disk  # holds the log's saved state, and a folder for each partition's checkpoint
    manifests: Manifests  # publishes each partition's newest checkpoint
    pins: Pins  # protect parts of the log, and files that no manifest lists, from removal
    archiving: Archiving  # holds the archiver, if there is one, and says whether the log may be dropped
