"""Decides which of the objects that it reuses a backup reads back, and reads them.

An ended month is stored once, so one flipped bit would spoil every later backup. A backup reads an object if

- the object's turn has come. Its name gives it one of seven turns, and a cluster's backups count their turns
  in their manifests. Backup numbers wouldn't do, because other clusters take some of them.
- the cluster's previous backup doesn't list it. Such an object may have missed its turn, for example while
  another replica was the leader.
- the backup has so far read less than `READ_BYTES_MIN`, or less than a seventh of the reused bytes.

Of the other objects, a backup checks only that they are there, and not in cold storage.

A server verifies its objects apart from its backups. Its backups reuse `trusted` objects without a request.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection
from typing import Final

from tallymark_node.backup import layout, requests
from tallymark_node.backup.layout import Backup
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.object_stores.targets import Target
from tallymark_store.engine.ports import Offload

TURNS: Final = 7
READ_BYTES_MIN: Final = 1024**3


class ReuseCheck:
    """Checks the objects that one backup wants to reuse.

    Args:
        target: holds the objects.
        previous: the cluster's newest backup, if it has one.
        reads_all: whether to read every object.
        offload: runs the target's calls.
        trusted: objects that are known to be intact.

    Attributes:
        turn: this backup's turn, in `[0, TURNS)`.
        read: the names of the objects that were read.
        damaged: the names of the objects that were damaged or unreadable, or missing although the previous
            backup lists them.
    """

    def __init__(
        self,
        target: Target,
        previous: Backup | None,
        *,
        reads_all: bool,
        offload: Offload,
        trusted: Collection[str] = (),
    ) -> None:
        self._target = target
        self._offload = offload
        self._trusted = trusted
        self._listed = {} if previous is None else previous.objects
        self._reads_all = reads_all
        self._intact: set[str] = set()  # read or written by this backup: a new cut doesn't read them again
        self._readable: dict[str, set[str]] = {}  # by folder: of the objects in `_listed`
        self._reused_bytes = 0
        self._read_bytes = 0
        self.turn = 0 if previous is None else (previous.turn + 1) % TURNS
        self.read: set[str] = set()
        self.damaged: set[str] = set()

    async def check(self, name: str, size: int, crc32c: int, *, must_read: bool = False) -> bool:
        """Return whether the backup may reuse an object. Otherwise the caller must store it.

        Raises OSError if the target can't be asked whether it has the object.
        """
        if name in self._trusted and not must_read:
            return True
        found = await self._offload(self._target.size, name)
        if found != size:
            if found is not None or name in self._listed:
                self.damaged.add(name)
            return False
        if name in self._intact:
            return True
        self._reused_bytes += size
        if not (must_read or self._is_due(name)) and await self._is_readable(name):
            return True
        self._read_bytes += size
        self.read.add(name)
        try:
            await requests.verify_object(self._target, name, size, crc32c, self._offload)
        except RemoteProtocolError, OSError:
            self.damaged.add(name)
            return False
        self._intact.add(name)
        return True

    def note_written(self, name: str) -> None:
        """Record that this backup has stored an object."""
        self._intact.add(name)

    async def _is_readable(self, name: str) -> bool:
        folder = layout.folder_of(name)
        if folder not in self._readable:
            found = await requests.list_objects(self._target, [folder], self._offload, self._listed)
            self._readable[folder] = found
        return name in self._readable[folder]

    def _is_due(self, name: str) -> bool:
        return (
            self._reads_all
            or _turn_of(name) == self.turn
            or name not in self._listed
            or name in self.damaged
            or self._read_bytes < READ_BYTES_MIN
            or self._read_bytes * TURNS < self._reused_bytes
        )


def _turn_of(name: str) -> int:
    return int.from_bytes(hashlib.blake2b(name.encode(), digest_size=8).digest()) % TURNS
