"""Fetches the files of a snapshot from the store that offered it.

Like all messages between stores, these are one-way: the fetcher requests pieces, writes them as they arrive,
and requests missing pieces again (`transfers`). If both stores have an archive, it also fetches the archive
files below the snapshot's offset that this store doesn't already have.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping
from typing import Final

import google_crc32c

from tallymark_runtime.disk import Disk, DiskFullError, File
from tallymark_runtime.system.tasks import wait_event
from tallymark_store.archive import incoming_archive
from tallymark_store.archive import manifest as archives
from tallymark_store.checkpoints.incoming_checkpoint import incoming_name
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.engine.disk_reserve import DiskReserve
from tallymark_store.replicas.snapshot_sender import PIECE_BYTES, PIN_LIMITS
from tallymark_store.replicas.transfers import Transfer, TransferAbandonedError, piece_count
from tallymark_store.replication.messages import Ask
from tallymark_store.replication.ports import ReplicaConfig

_SYNC_PIECES: Final = 8  # pieces between two syncs; small syncs don't starve the log's syncs
_ARCHIVE_MANIFEST: Final = incoming_archive.staged_name("offered")


class Fetcher:
    """Fetches the files of snapshots."""

    def __init__(self, files: StoreFiles, config: ReplicaConfig) -> None:
        self._store = files.store
        self._archiving = files.archiving
        self._clock = files.store.clock
        self._config = config
        self._offload = files.store.offload
        # The transfers that passed the check for disk space. Each event is set when a piece arrives or the
        # transfer is dropped.
        self._running: dict[Transfer, asyncio.Event] = {}

    def wake(self, transfer: Transfer) -> None:
        """Wake `fetch`, because a piece has arrived or the transfer was dropped."""
        if transfer in self._running:
            self._running[transfer].set()

    async def fetch_checkpoint(self, transfer: Transfer, disk: Disk) -> None:
        """Fetch the checkpoint's files into the partition's folder, and sync them. Raises as `fetch`."""
        sizes = enumerate(size for _, size, _ in transfer.offer.files)
        await self.fetch(transfer, disk, {index: (incoming_name(index), size) for index, size in sizes})

    async def fetch_archive(self, transfer: Transfer) -> archives.Manifest | None:
        """Fetch the snapshot's archive files, and return their manifest; None if this store doesn't archive.

        Raises:
            ArchiveError: the manifest is damaged or inconsistent.
            DiskError, TransferAbandonedError: as `fetch`.
        """
        archiver, offer, number = self._archiving.archiver, transfer.offer, transfer.number
        if archiver is None:
            return None
        disk = archiver.archives.folder(number)
        first = len(offer.files)  # the index of the archive's manifest; the archive's files follow
        if offer.archive is None:
            manifest = archives.Manifest(number, "", end_offset=offer.offset, start_offset=offer.offset)
        else:
            size, crc = offer.archive
            await self.fetch(transfer, disk, {first: (_ARCHIVE_MANIFEST, size)})
            manifest = await self._offload(_read_offered_manifest, disk, size, crc, number, offer.offset)
        missing = await archiver.snapshots.files_to_fetch(number, manifest, offer.offset)
        transfer.check()
        files = {first + 1 + index: manifest.files[index] for index in missing}
        wanted = {
            index: (incoming_archive.staged_name(file.name), file.bytes) for index, file in files.items()
        }
        try:
            await self.fetch(transfer, disk, wanted)
        except DiskFullError:
            await archiver.snapshots.make_room(number, manifest, offer.offset)  # for the next attempt
            raise
        transfer.check()
        return manifest

    async def fetch(self, transfer: Transfer, disk: Disk, wanted: Mapping[int, tuple[str, int]]) -> None:
        """Fetch some files of a snapshot, and sync them.

        Args:
            transfer: the snapshot's download.
            disk: the folder that receives the files.
            wanted: each file's local name and size, by its index in the offer.

        Raises:
            DiskFullError: the files don't fit beside the log and other incoming snapshots.
            DiskError: a write has failed.
            TransferAbandonedError: the snapshot isn't needed any more, or the sender has stopped sending.
        """
        if wanted:
            free_bytes = await self._offload(disk.free_bytes)
            others = sum(other.left for other in self._running) * PIECE_BYTES
            size = sum(size for _, size in wanted.values())
            DiskReserve(self._store.wal.segment_bytes).check_free(free_bytes, "snapshot", size + others)
        transfer.expect({index: size for index, (_, size) in wanted.items()}, self._clock.monotonic_ns())
        self._running[transfer] = asyncio.Event()
        try:
            await self._write_pieces(transfer, disk, wanted)
        finally:
            del self._running[transfer]
        await self._offload(disk.sync_dir)

    async def _write_pieces(
        self, transfer: Transfer, disk: Disk, wanted: Mapping[int, tuple[str, int]]
    ) -> None:
        left = {index: piece_count(size) for index, (_, size) in wanted.items()}  # missing pieces, by file
        files: dict[int, File] = {}  # the partly written files; the request window bounds their number
        try:
            while transfer.left:
                await self._wait_pieces(transfer)
                while transfer.arrived:
                    piece = transfer.arrived.popleft()
                    if piece.file not in files:
                        files[piece.file] = await self._offload(disk.create, wanted[piece.file][0])
                    file = files[piece.file]
                    await self._offload(file.write, piece.position, [piece.data])
                    transfer.left -= 1
                    left[piece.file] -= 1
                    if left[piece.file] % _SYNC_PIECES == 0:
                        await self._offload(file.sync)
                    if not left[piece.file]:
                        await self._offload(files.pop(piece.file).close)
        finally:
            for file in files.values():
                await self._offload(file.close)

    async def _wait_pieces(self, transfer: Transfer) -> None:
        """Request pieces, and wait briefly for one to arrive."""
        for piece_id in transfer.pieces_to_request(self._clock.monotonic_ns()):
            self._request_piece(transfer, piece_id.file, piece_id.position)
        if not transfer.arrived and not transfer.is_dropped:
            news = self._running[transfer]
            news.clear()
            has_news = await wait_event(news, self._config.resend_ns / 4e9)
            if not has_news and transfer.is_silent(self._clock.monotonic_ns()):
                raise TransferAbandonedError(f"{transfer.leader} stopped sending the snapshot")
        transfer.check()

    def _request_piece(self, transfer: Transfer, file: int, position: int) -> None:
        ask = Ask(transfer.number, transfer.offer.snapshot, file, position)
        self._store.replicating.send(transfer.number, transfer.leader, ask)

    @contextlib.asynccontextmanager
    async def keeping_alive(self, transfer: Transfer) -> AsyncIterator[None]:
        """Send keep-alives during the block, so that the sender keeps its files and log pinned."""

        async def keep() -> None:
            while True:
                self._request_piece(transfer, -1, 0)
                await asyncio.sleep(PIN_LIMITS.idle_ns / 4e9)

        task = asyncio.get_running_loop().create_task(keep())
        try:
            yield
        finally:
            task.cancel()


def _read_offered_manifest(disk: Disk, size: int, crc: int, number: int, offset: int) -> archives.Manifest:
    """Read and verify the fetched manifest of the archive."""
    with contextlib.closing(disk.open(_ARCHIVE_MANIFEST)) as file:
        data = file.read(0, size).tobytes()
    if google_crc32c.value(data) != crc:
        raise archives.ArchiveError("the archive's manifest doesn't match the offer")
    return incoming_archive.decode_offered_manifest(data, number, offset)
