"""Fetches a running server's damaged files from its bucket, and keeps damage out of the bucket.

An object's name has its file's checksum, so no manifest is read. A file that is newer than the last full
backup has no object. The next start rebuilds it from that backup and the increments (`folder_repair`), so
that backup must stay the base until then.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from tallymark_node.backup import layout
from tallymark_node.backup.continuous.chain import Chain, in_order
from tallymark_node.backup.continuous.increments import Contents
from tallymark_node.backup.continuous.replay import load_base
from tallymark_node.backup.layout import Backup
from tallymark_protocol.errors import RemoteProtocolError, UnavailableError
from tallymark_runtime.disk import DiskError
from tallymark_store.archive.manifest import NAME as ARCHIVE_MANIFEST
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.damaged_files import DamagedFiles, WantedFile
from tallymark_store.repair.context import BackedUpFile, download
from tallymark_store.whole_files import replace_file

_log = logging.getLogger(__name__)

NOTE: Final = "DAMAGED"  # an empty file in the store's folder, which makes the next start verify every byte
_RESTART: Final = "restart the server, and it repairs its folder from the bucket of backup_url"
LOOK_S: Final = 1.0
_RETRY_S: Final = 5.0  # while the bucket doesn't answer
_PAUSE_S_MAX: Final = 3_600.0  # between two looks for a file that the bucket lacks
_DOWNLOADS_MAX: Final = 2  # they share asyncio's threads with full backups


class Mender:
    """Mends the files of one store. `get_contents` returns the bucket's state.

    Attributes:
        needs_restart: whether there is damage that a start would repair.
    """

    def __init__(
        self, chain: Chain, damage: DamagedFiles, get_contents: Callable[[], Contents | None]
    ) -> None:
        self.needs_restart = False
        self._get_contents = get_contents
        self._judged: set[tuple[int, str]] = set()  # the damaged files for which `needs_restart` holds
        self._chain = chain
        self._damage = damage
        self._loop = asyncio.get_running_loop()
        # By partition and file: the loop's time of the next attempt, and the pause before it.
        self._retries: dict[tuple[int, str], tuple[float, float]] = {}
        self._has_note = self._has_ended = False

    async def run(self) -> None:
        """Mend files until the task is cancelled."""
        try:
            while True:
                with contextlib.suppress(DiskError):  # the next round writes the note
                    await self._mend_all()
                await asyncio.sleep(LOOK_S)
        finally:
            self._has_ended = True

    async def _mend_all(self) -> None:
        names, now_s = self._damage.names(), self._loop.time()
        self._retries = {name: self._retries.get(name, (now_s, LOOK_S)) for name in sorted(names)}
        due = [name for name, (due_s, _) in self._retries.items() if due_s <= now_s]
        async with in_order((self._mend(*name) for name in due), _DOWNLOADS_MAX) as done:
            async for _ in done:
                pass
        remains = bool(names & self._damage.names() or self._damage.unserved_partitions())
        if remains and not self._has_note:
            await asyncio.to_thread(replace_file, self._damage.disk, NOTE, b"")
            _log.error("the running server couldn't mend all damage: %s", _RESTART)
        elif self._has_note and not remains:
            await asyncio.to_thread(checkpoint.remove, self._damage.disk, [NOTE])
        self._has_note = remains
        with contextlib.suppress(OSError):  # the next round asks again
            await self._judge(names & self._damage.names())

    async def _judge(self, names: set[tuple[int, str]]) -> None:
        if self._damage.unserved_partitions():
            self.needs_restart = True
        elif names != self._judged and (contents := self._get_contents()) is not None:
            self.needs_restart = bool(await _rebuildable(self._chain, contents, names))
            self._judged = names

    async def _mend(self, partition: int, name: str) -> None:
        file, pause_s = self._damage.wanted(partition, name), self._retries[partition, name][1]
        pause_s = min(2 * pause_s, _PAUSE_S_MAX)
        try:
            if file is not None and await self._fetch(file):
                _log.warning("partition %d: fetched %s from the bucket of backup_url", partition, name)
                await self._damage.replace(file)
        except DiskError as error:
            _log.warning("partition %d: the bucket's copy of %s can't be written: %s", partition, name, error)
        except OSError:
            pause_s = _RETRY_S  # the copier reports the outage
        self._retries[partition, name] = (self._loop.time() + pause_s, pause_s)

    async def _fetch(self, file: WantedFile) -> bool:
        """Download a file's copy, and return whether the bucket has it intact. Raises OSError, DiskError."""
        chain, size, crc32c = self._chain, file.entry.size, file.entry.crc32c
        name = layout.object_name(f"{file.kind}-{file.partition:04d}", file.name, crc32c, size)
        names = {name}
        if not await chain.has(name):  # alert files and objects that were stored again have a suffix
            names = await chain.request(layout.list_objects, chain.target, [layout.folder_of(name)])
        for found in sorted(one for one in names if one.startswith(name)):
            copy = BackedUpFile(size, crc32c, partial(self._pieces, found))
            try:
                if await asyncio.to_thread(download, copy, file.folder, file.staged_name):
                    return True
            except DiskError:
                await asyncio.to_thread(checkpoint.remove, file.folder, [file.staged_name])
                raise
        return False

    def _pieces(self, name: str) -> Iterator[bytes]:
        for piece in layout.read_pieces(self._chain.target, name):
            if self._has_ended:
                return
            yield piece


async def check_new_base(chain: Chain, contents: Contents, lacking: set[tuple[int, str]]) -> None:
    """Refuse a full backup that lacks files which the present base and its increments can rebuild.

    `lacking` has partitions and names. Raises UnavailableError, OSError.
    """
    if lost := await _rebuildable(chain, contents, lacking):
        partition, name = min(lost)
        raise UnavailableError(
            f"it would lack the damaged file {name} of partition {partition}, so the increments go on from "
            f"the last full backup: {_RESTART}"
        )


async def _rebuildable(chain: Chain, contents: Contents, files: set[tuple[int, str]]) -> set[tuple[int, str]]:
    """Return those of some files that are newer than the base, so that only a start can bring them back."""
    if not files:
        return set()
    try:
        base = await load_base(chain, contents)
    except RemoteProtocolError:
        return set()  # any backup is better than a damaged base
    listed = {
        (part.partition, file.name)
        for part in base.partitions
        for file in (*part.checkpoint_files, *part.archive_files)
    }
    return files - listed - lacking_in(base)


def lacking_in(backup: Backup) -> set[tuple[int, str]]:
    """Return the partition and the name of each file that a backup lacks."""
    archives = {(part.partition, ARCHIVE_MANIFEST) for part in backup.incomplete}
    return archives | {(file.partition, file.name) for file in backup.lacking}
