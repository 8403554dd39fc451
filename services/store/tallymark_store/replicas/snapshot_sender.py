"""Sends snapshots: a leader offers its newest checkpoint to a replica that its log no longer reaches.

The files stay pinned (`pin_sets`) while the receiver requests them, and the receiver sets the rate. If there
is an archive, its files below the checkpoint's offset are sent too, and events that the archive still lacks
are archived first.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final

import google_crc32c
from msgspec.structs import astuple, replace

from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.limits import TIME_FUTURE_NS_MAX
from tallymark_protocol.release import FIRST_MARKED_FORMAT
from tallymark_runtime.disk import DiskError
from tallymark_store.archive import manifest as archives
from tallymark_store.archive.incoming_archive import placeholder, without_damaged_files
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.replicas.pin_sets import PinLimits, PinnedFile, PinSet, PinSets, in_memory_file
from tallymark_store.replication.messages import Ask, Offer, Piece
from tallymark_store.whole_files import checksum

_log = logging.getLogger(__name__)

PIECE_BYTES: Final = 512 * 1024
PIN_LIMITS: Final = PinLimits(count_max=8, idle_ns=30_000_000_000)
_READS_MAX: Final = 16  # the most concurrent reads of pieces


class SnapshotSender:
    """Offers snapshots, and sends their pieces. `spawn` runs a coroutine as a background task.

    Attributes:
        sent: the number of snapshots whose checkpoint was sent completely.
        sent_bytes: the total size of all sent pieces.
    """

    def __init__(
        self, files: StoreFiles, pin_sets: PinSets, spawn: Callable[[Coroutine[Any, Any, None]], None]
    ) -> None:
        self.sent = self.sent_bytes = 0
        self._store = files.store
        self._manifests = files.manifests
        self._pin_sets = pin_sets
        self._archiving = files.archiving
        self._spawn = spawn
        # By partition and node: the name of the offered snapshot.
        self._offered: dict[tuple[int, str], str] = {}
        self._reads = 0
        self._rechecking: set[PinSet] = set()

    def offer(self, number: int, to: str, epoch: int) -> None:
        """Offer a node the snapshot that it is already fetching, or else the newest checkpoint.

        Never waits: the first call only starts preparing the snapshot. The leader repeats the call until the
        node has installed a snapshot.
        """
        replica = self._store.replicas.get(number)
        if replica is None or replica.epoch != epoch:
            return
        self._pin_sets.expire()
        pin_set = self._pin_sets.get(self._offered.get((number, to), "")) or self._pin_checkpoint(
            number, replica.copy_id
        )
        if pin_set is None or not pin_set.is_ready or pin_set.manifest is None:
            return
        if _has_repaired_file(pin_set):
            self._pin_sets.end(pin_set)  # the next call lists the files again
            return
        self._offered[number, to] = pin_set.name
        manifest = pin_set.manifest
        members_offset, members = manifest.memberships[-1] if manifest.memberships else (-1, [])
        files, archive = _checkpoint_and_archive_files(pin_set)
        offer = Offer(
            partition=number,
            epoch=epoch,
            instance=replica.instance,
            snapshot=pin_set.name,
            offset=manifest.offset,
            last_epoch=manifest.epoch,
            append_ns=manifest.last_append_ns,
            members=members,
            members_offset=members_offset,
            files=[(file.name, file.size, file.crc32c) for file in files],
            archive=(archive[0].size, archive[0].crc32c) if archive else None,
            has_erasure=self._archiving.has_erasure,
            damaged={file.name: astuple(manifest.entries[file.name]) for file in files if file.damage},
            purged_end=manifest.purged_end,
        )
        self._store.replicating.send(number, to, offer)

    def _pin_checkpoint(self, number: int, copy_id: str) -> PinSet | None:
        """Return the pin set of the newest checkpoint, which may not be ready yet."""
        partition = self._store.partitions[number]
        manifest = self._manifests.get(number)
        if manifest is None:
            return None
        name = f"{copy_id}-{manifest.offset}"
        pin_set = self._pin_sets.get(name)
        if pin_set is None:
            pin_set = self._pin_sets.begin(name, partition, PIN_LIMITS, log_start=manifest.offset)
            if pin_set is not None:
                self._spawn(self._prepare(pin_set, manifest.offset))
        return pin_set

    async def _prepare(self, pin_set: PinSet, offset: int) -> None:
        try:
            await self._pin_sets.check(pin_set)
            for index, file in enumerate(pin_set.files):
                if file.damage:
                    pin_set.files[index] = await self._as_it_is(pin_set, file)
            pin_set.files += await self._archive_files(pin_set, offset)
            self._pin_sets.open(pin_set)
        except (DiskError, UnavailableError) as error:
            _log.warning("partition %d: its checkpoint cannot be sent: %s", pin_set.number, error)
            self._pin_sets.end(pin_set)
        except BaseException:
            self._pin_sets.end(pin_set)  # otherwise the log would stay pinned for ever
            raise

    async def _archive_files(self, pin_set: PinSet, offset: int) -> list[PinnedFile]:
        """Pin and verify the archive below `offset`. Return its manifest and its files, or [] without one.

        If no other member can take over, the manifest marks the damaged files, and they aren't requested. In
        place of a damaged manifest, the receiver gets one that lists a placeholder for all offsets.

        Raises DiskError, UnavailableError.
        """
        if self._archiving.archiver is None:
            return []
        manifest = await self._archiving.archiver.snapshots.pin_up_to(pin_set, pin_set.number, offset)
        is_mark_known = pin_set.partition.fold.rules.version >= FIRST_MARKED_FORMAT  # to the receiver
        if manifest is None:
            damage = pin_set.partition.damaged_files.get(archives.NAME)
            if damage and self._store.damage.can_fail_over(pin_set.number):
                raise UnavailableError(damage)
            return [_manifest_with_placeholder(pin_set, damage)] if damage and is_mark_known else []
        below = [file for file in manifest.files if file.start_offset < offset]
        files = await self._pin_sets.check_archived(pin_set, below)
        damaged = {file.name for file in files if file.damage}
        marked = (replace(file, is_damaged=True) if file.name in damaged else file for file in manifest.files)
        manifest = replace(manifest, files=tuple(marked))
        if not is_mark_known:
            manifest, files = without_damaged_files(manifest), [file for file in files if not file.damage]
        return [in_memory_file(archives.NAME, archives.encode(archives.as_all_local(manifest))), *files]

    async def _as_it_is(self, pin_set: PinSet, file: PinnedFile) -> PinnedFile:
        """Return a damaged file with the length and the checksum that it has on the disk.

        No member has the file intact, and a new replica with a damaged file is better than none.

        Raises:
            UnavailableError: the receiver couldn't tell that the file is damaged.
        """
        if not file.size or pin_set.partition.fold.rules.version < FIRST_MARKED_FORMAT:
            raise UnavailableError(file.damage)
        return await self._as_on_disk(pin_set, file)

    async def _as_on_disk(self, pin_set: PinSet, file: PinnedFile) -> PinnedFile:
        size, crc32c = 0, 0
        with contextlib.suppress(DiskError):
            size, crc32c = await self._store.offload(
                checksum, self._manifests.folder(pin_set.number), file.name
            )
        return file._replace(size=size, crc32c=crc32c)

    def on_ask(self, sender: str, message: Ask) -> None:
        """Send the requested piece of a pinned snapshot. Never waits."""
        pin_set = self._pin_sets.touch(message.snapshot, PIN_LIMITS)
        if pin_set is None or pin_set.number != message.partition or self._reads >= _READS_MAX:
            return
        if not 0 <= message.file < len(pin_set.files):  # the index -1 is a keep-alive
            return
        file = pin_set.files[message.file]
        if message.position % PIECE_BYTES or not 0 <= message.position < file.size:
            return
        self._reads += 1
        self._spawn(self._send_piece(sender, pin_set, message, file))

    async def _send_piece(self, to: str, pin_set: PinSet, ask: Ask, file: PinnedFile) -> None:
        length = min(PIECE_BYTES, file.size - ask.position)
        try:
            data = await self._pin_sets.read(pin_set, file, ask.position, length)
        except UnavailableError as error:
            _log.warning("partition %d: a piece of its archive cannot be sent now: %s", pin_set.number, error)
            return  # the receiver repeats its request
        except DiskError as error:
            _log.warning("partition %d: its checkpoint cannot be sent: %s", pin_set.number, error)
            self._pin_sets.end(pin_set)
            return
        finally:
            self._reads -= 1
        if len(data) != length:
            self._pin_sets.end(pin_set)  # the file has shrunk, so the next offer verifies it again
            return
        if pin_set.number not in self._store.replicas:
            return
        piece = Piece(pin_set.number, pin_set.name, ask.file, ask.position, data, google_crc32c.value(data))
        self._store.replicating.send(pin_set.number, to, piece)
        self.sent_bytes += length
        if file is _checkpoint_and_archive_files(pin_set)[0][-1] and ask.position + length == file.size:
            self.sent += 1
            pin_set.times_sent += 1
            if pin_set.times_sent > 1 and pin_set not in self._rechecking:
                await self._end_if_changed(pin_set)

    async def _end_if_changed(self, pin_set: PinSet) -> None:
        """End a snapshot whose files differ from its offer. A receiver can only reject it, and ask again."""
        self._rechecking.add(pin_set)
        try:
            for file in _checkpoint_and_archive_files(pin_set)[0]:
                if await self._as_on_disk(pin_set, file) != file:
                    self._pin_sets.end(pin_set)
                    return
        finally:
            self._rechecking.remove(pin_set)


def _manifest_with_placeholder(pin_set: PinSet, damage: str) -> PinnedFile:
    """Return the manifest of an archive that can't be read at all."""
    assert pin_set.manifest is not None, "a snapshot has a checkpoint"
    offset, max_time_ns = pin_set.manifest.offset, pin_set.manifest.last_append_ns + TIME_FUTURE_NS_MAX
    files = (placeholder(0, offset, (0, max_time_ns), offset),)
    manifest = archives.Manifest(pin_set.number, "", offset, files)
    return in_memory_file(archives.NAME, archives.encode(manifest))._replace(damage=damage)


def _has_repaired_file(pin_set: PinSet) -> bool:
    """Return whether a snapshot would pass on the damage of a file that is intact again."""
    damaged = pin_set.partition.damaged_files
    return any(file.damage and file.name not in damaged for file in pin_set.files)


def _checkpoint_and_archive_files(pin_set: PinSet) -> tuple[list[PinnedFile], list[PinnedFile]]:
    """Return a snapshot's checkpoint files, and its archive files with the archive's manifest first."""
    for index, file in enumerate(pin_set.files):
        if file.content is not None:
            return pin_set.files[:index], pin_set.files[index:]
    return pin_set.files, []
