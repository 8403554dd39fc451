"""Creates a data directory from a backup, for a single server or for the first store of a cluster.

The restored cluster has a new identity (`new_cluster`). Each partition gets the backup's log, checkpoint and
archive, the archive under the new replica id. Normal startup recovery does the rest, and the file RESTORED
tells the server to begin a new history for each partition.

A new data directory is written under another name, and renamed last. An existing directory may be a mount
point, which can't be replaced. Its files are written to the folder `.restoring` inside it, and then moved up.
No server starts while that folder exists.

The coordinator's keys go into a file in the directory, or to a running coordinator (`keys`).
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from tallymark_node.backup import layout, new_cluster
from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.moments import Moment
from tallymark_node.backup.continuous.replay import Replay
from tallymark_node.backup.erasures import erasures_in, without_filed
from tallymark_node.backup.keys import check_free, write_keys
from tallymark_node.backup.layout import (
    Backup,
)
from tallymark_node.backup.new_cluster import NewCluster
from tallymark_node.backup.revocations import LaterState, with_revocations
from tallymark_node.backup.separation import separated
from tallymark_node.backup.store_restore import DOWNLOADS_MAX, StoreRestorer
from tallymark_node.data_folder import BACKUP_LOCK, RECOVERING, RESTORED_MOMENT, RESTORING, SET_ASIDE
from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError
from tallymark_runtime.auth.access import KEYS, REQUIRED, KeyRecord
from tallymark_runtime.catalogs.erasures import PACKED
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Coordinator, KeyValue
from tallymark_runtime.coordinator.local import read_image
from tallymark_runtime.coordinator.state import Image
from tallymark_runtime.disk import Disk, DiskError, RealDisk
from tallymark_runtime.object_stores.targets import Target
from tallymark_runtime.recovery import encryption
from tallymark_runtime.recovery.erased import has_filed, requested_in, with_erasures
from tallymark_store.engine import histories
from tallymark_store.wal import Wal
from tallymark_store.whole_files import replace_file

_IGNORED: Final = (RESTORING, "lost+found")
# What a start with `backup_url` leaves in a folder for which it has restored nothing.
_OF_A_START: Final = (BACKUP_LOCK, RECOVERING, SET_ASIDE, "coordinator", "api-outbox")
_PACKED_BYTES_MAX: Final = limits.COORDINATOR_STATE_BYTES_MAX * 3 // 4  # the rest is for the other records


class Increments(NamedTuple):
    """The increments from a full backup up to a moment."""

    chain: Chain
    last: Moment
    keys: list[KeyValue]  # of that moment, still encrypted


class Restorer:
    """Restores one backup.

    Args:
        target: holds the backup's objects.
        backup: the backup's manifest.
        data_dir: the folder to create, which must be missing or empty.
        node_id: the id of the restored cluster's only node.
        rng: generates ids.
        segment_bytes: the size of the log's segments.
        secrets: cluster secrets to try. One must be the secret with which the backup's secrets were
            encrypted.
        drops_secrets: whether to leave out webhooks, senders and the secrets of customer tokens.
        is_separate: as in `NewCluster`. Such a copy also acts on nobody (`separation`).
        skips_damaged: whether to go on without a dispensable file whose object is damaged or missing.
        erased: accounts to erase at the first start, in addition to those that the backup has as erased.
        increments: to replay after the backup.
        later: a later state, whose erasures and revocations hold.
        progress: called with a description of the current step.

    Attributes:
        digests, lacking: as in `StoreRestorer`.
        key_names: the names of the access keys that are valid again after the restore.
        revocations: a sentence for each revocation that `later` has.
        erased: all accounts that the restored cluster erases.
        erasures_problem: why `erased` may lack filed erasures. The restored partitions still have them.
    """

    def __init__(
        self,
        target: Target,
        backup: Backup,
        data_dir: Path,
        *,
        node_id: str,
        rng: random.Random,
        segment_bytes: int,
        secrets: Sequence[str] = (),
        drops_secrets: bool = False,
        is_separate: bool = False,
        skips_damaged: bool = False,
        erased: Collection[int] = (),
        increments: Increments | None = None,
        later: LaterState | None = None,
        progress: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._target = target
        self._backup = backup
        self._increments = increments
        self._later = later
        self._revision = backup.revision if increments is None else increments.last.contents.revision
        self._data_dir = data_dir
        self._work = (
            data_dir / RESTORING if data_dir.is_dir() else data_dir.with_name(f".{data_dir.name}{RESTORING}")
        )
        self._segment_bytes = segment_bytes
        self._secrets = secrets
        self._drops_secrets = drops_secrets
        self._is_separate = is_separate
        self._new = NewCluster(backup.cluster, node_id, rng, is_separate=is_separate)
        self._store = StoreRestorer(
            target,
            backup,
            self._new.copy_ids,
            skips_damaged=skips_damaged,
            downloads_max=DOWNLOADS_MAX,
            progress=progress,
        )
        self.digests = self._store.digests
        self.lacking = self._store.lacking
        self.key_names: list[str] = []
        self.revocations: list[str] = []
        self.erased = set(erased)
        self.erasures_problem = ""

    def restore(self) -> None:
        """Create the data directory, with the coordinator's keys in a file.

        Raises:
            InvalidRequestError: the data directory is in use, or no secret decrypts the backup's secrets.
            RemoteProtocolError: the backup is damaged. No data directory is created.
            DiskError, OSError: a disk operation failed. No data directory is created.
        """
        stored = self._stored_keys()  # fail early: creating the store may take hours
        with self._making_store() as wal:
            if self._increments is not None:
                asyncio.run(self._replay(wal))
        revision, items = self._keys(self._with_erasures(stored))
        if sum(len(item.value) for item in items if item.key.startswith(PACKED)) > _PACKED_BYTES_MAX:
            raise InvalidRequestError(
                "more accounts were erased after this state than an embedded coordinator can erase again at "
                "once: restore a later state, or give --coordinator"
            )
        new_cluster.write_coordinator(self._work, Image(revision, 1, items))
        if self._increments is not None and not self._is_separate:  # a separate copy replaces nothing
            moment = msgspec.json.encode(self._increments.last.contents)
            replace_file(RealDisk(self._work), RESTORED_MOMENT, moment)
        self._publish()

    async def restore_into(self, coordinator: Coordinator, now_ns: int) -> None:
        """Create the data directory, and write the keys to an empty coordinator.

        `now_ns` is the current Unix time. Raises as `restore` and `keys.write_keys`.
        """
        stored = self._stored_keys()
        await check_free(coordinator, self._keys(stored)[1])  # fail early: creating the store may take hours
        with self._making_store() as wal:
            await self._replay(wal)
        _, items = self._keys(self._with_erasures(stored))
        await write_keys(coordinator, items, seen=self._new.seen, now_ns=now_ns)
        self._publish()

    async def _replay(self, wal: Wal) -> None:
        if self._increments is not None:
            chain, last, _ = self._increments
            await Replay(chain, last.contents, wal, asyncio.to_thread).up_to(last.increment)

    def _clear_folder(self) -> None:
        """Remove what a start without data has left. Raises InvalidRequestError if the folder is in use."""
        folder, ignored = self._data_dir, _IGNORED
        if not (folder / BACKUP_LOCK).exists():
            new_cluster.check_unused(folder, "restore", ignored)
            return
        disk = RealDisk(folder)
        try:
            disk.lock(BACKUP_LOCK)
        except DiskError:
            raise InvalidRequestError(f"a server is running or waiting on {folder}: stop it first") from None
        try:
            image = read_image(folder / "coordinator")
            has_data = image is not None and any(item.key != REQUIRED for item in image.items)
            new_cluster.check_unused(folder, "restore", ignored if has_data else ignored + _OF_A_START)
            for name in (RECOVERING, "coordinator"):
                if (folder / name).exists():
                    shutil.rmtree(folder / name)
        finally:
            disk.unlock()

    @contextlib.contextmanager
    def _making_store(self) -> Iterator[Wal]:
        """Make the store's folder, under a temporary name. The block may append to the backup's log."""
        self._clear_folder()
        if self._work.exists():
            shutil.rmtree(self._work)  # left by an interrupted restore
        disk = RealDisk(self._work / "store")
        wal = self._new.open_log(disk, self._segment_bytes)
        try:
            self._store.restore(disk, wal)
            yield wal
            self._new.end_log(disk, wal)
            self._write_restored(disk, wal)
        finally:
            wal.close()

    def _publish(self) -> None:
        if self._work.parent == self._data_dir:
            new_cluster.move_up(self._work)
        else:
            new_cluster.publish(self._work, self._data_dir)

    # ------------------------------------------------------------ the marker file and the keys

    def _write_restored(self, disk: Disk, wal: Wal) -> None:
        """Write the file RESTORED, which makes the first start begin a new history of each partition.

        Periods aren't sealed from then on, until the operator ends the restore.
        """
        ends = {}
        for number in self._new.copy_ids:
            index = wal.partitions.get(number)
            ends[number] = 0 if index is None else index.last_append_ns()
        # The histories get their random names at the start, not here: the directory may be copied first, and
        # each copy needs its own names.
        histories.write_restored_file(disk, histories.Restored(ends=ends))

    def _stored_keys(self) -> list[KeyValue]:
        """Return the backup's coordinator keys, with their secrets decrypted or dropped."""
        items = self._increments.keys if self._increments else layout.load_items(self._target, self._backup)
        if self._drops_secrets:
            items = encryption.without(items)
        else:
            items = encryption.unseal(items, self._secrets, self._backup.cluster.cluster_id)
        if self._later is not None:
            items, self.revocations = with_revocations(items, self._later, self._revision)
        return items

    def _with_erasures(self, items: list[KeyValue]) -> list[KeyValue]:
        """Return the keys with the erasures to repeat, and without their accounts in other records.

        The store must exist: only the erasures that its checkpoints have as filed aren't repeated.
        """
        requested = dict.fromkeys(self.erased, self._backup.taken_ns)
        if has_filed(items):
            own, self.erasures_problem = erasures_in(self._target, self._backup)
            requested |= own
        if self._later is not None:
            requested |= self._later.erased
        recorded, count = requested_in(items), self._backup.cluster.partition_count
        self.erased = requested.keys() | recorded.keys()
        for account in recorded:
            requested.pop(account, None)
        requested = without_filed(requested, RealDisk(self._work / "store"), count) | recorded
        return with_erasures(items, requested, self._revision, count)

    def _keys(self, stored: list[KeyValue]) -> tuple[int, list[KeyValue]]:
        """Return the new cluster's revision and keys, as `NewCluster.keys` does."""
        self.key_names = [decode_value(KeyRecord, key).name for key in stored if key.key.startswith(KEYS)]
        if self._is_separate:
            stored = separated(stored, self._new.cluster.lasting_id, self._revision)
        return self._new.keys(stored, self._revision)
