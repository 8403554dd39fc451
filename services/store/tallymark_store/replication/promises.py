"""The REPLICAS file: the state of a store's replicas that must survive every crash, apart from their logs.

For each local replica, the file holds the `DurableState` (replica id, highest promise, a known high
watermark) and the id of the log that contains the replica's records. A log that was lost and recreated has a
different id, which shows that the replicas of the lost log are gone. `save` returns once the state is
durable, and is called before sending any message that relies on it. The file also has the **disk version**, a
counter that the coordinator records too: a disk that was restored from a backup has a lower version.

The file is created once, with space for all partitions of a cluster, and has two slots of `SLOT_BYTES`. A
save writes the first slot, syncs, and writes the second. A replica can therefore make a promise on a full
disk, and one slot is always intact. The layout of a slot, little-endian::

    0   8s   magic "TMREPLC1"       16  u32  length of the body
    8   u64  sequence of the save   20  u32  CRC-32C of [0, 20) and the body
    24       the body, MessagePack: (log id, disk version, list of (partition, state, log id of this replica))

The magic is "TMREPLC2" once any local log uses newer rules (`fold.rules`). A release that knows only the
first rules would read such a log and keep counting by the first rules. The changed magic makes that release
treat this file as damaged, and refuse to start.

Reading uses the intact slot with the higher sequence. No message relied on a torn first slot, because the
second slot was not yet written; and if one slot is damaged later, the other holds the same state. If neither
is intact, the promises are unknown, and every local replica counts as damaged.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial

import google_crc32c
import msgspec

from tallymark_runtime.disk import Disk, File, FileMissingError
from tallymark_store.replication.ports import DurableState

NAME = "REPLICAS"
SLOT_BYTES = 128 * 1024  # twice the size of the states of 256 partitions
_MAGIC = b"TMREPLC1"
_RULES_MAGIC = b"TMREPLC2"
_HEAD = struct.Struct("<8sQII")


class ReplicasFileError(Exception):
    """The file is damaged: neither slot is intact."""


class _ReplicaPromise(msgspec.Struct, frozen=True, array_like=True):
    partition: int
    state: DurableState
    log_id: bytes


class _Body(msgspec.Struct, frozen=True, array_like=True):
    log_id: bytes
    disk_version: int
    entries: list[_ReplicaPromise]


class ReplicasFile:
    """The REPLICAS file and its content.

    Attributes:
        states: each partition's state on disk. Its high watermark may still be being written.
        log_id: the id of the log to which new replicas write; empty before `use_log`.
        disk_version: the disk version, which rises with each start and each save of the high watermarks.
        is_new: the file didn't exist.
        has_newer_rules: whether any local log has ever used a rules version above 1.
    """

    def __init__(self, disk: Disk, lock: AbstractContextManager[object] | None = None) -> None:
        """Open the file. If it doesn't exist, the first `save` creates it.

        Other threads may write only if a `lock` is given.

        Raises:
            ReplicasFileError: the file is damaged.
            DiskError: the file can't be read.
        """
        self._disk = disk
        self._file: File | None = None
        self._sequence = 0
        self._writing = lock or nullcontext()
        self._written = 0  # the sequence of the last successful write
        self.states: dict[int, DurableState] = {}
        self.log_id = b""
        self.disk_version = 0
        self.has_newer_rules = False
        # By partition, the id of the log in which the replica was created.
        self._log_ids: dict[int, bytes] = {}
        try:
            self._file = disk.open(NAME)
        except FileMissingError:
            self.is_new = True
            return
        self.is_new = False
        slots = [self._file.read(slot * SLOT_BYTES, SLOT_BYTES).tobytes() for slot in (0, 1)]
        whole = [item for slot in slots if (item := _parse(slot)) is not None]
        if not whole:
            raise ReplicasFileError(
                f"{NAME} is damaged: the epochs that this store's replicas promised are not known"
            )
        self._sequence, body = max(whole, key=lambda item: item[0])
        self.log_id = body.log_id
        self.disk_version = body.disk_version
        self.has_newer_rules = any(_parse(slot) and slot.startswith(_RULES_MAGIC) for slot in slots)
        self.states = {entry.partition: entry.state for entry in body.entries}
        self._log_ids = {entry.partition: entry.log_id for entry in body.entries}
        if self._file.size() < 2 * SLOT_BYTES:
            # Recreate the file at its full size, so that a save succeeds even on a full disk.
            self._file.close()
            self._file = None
            self._write()
        elif len(whole) < 2 or whole[0][0] != whole[1][0]:
            self._write()  # repair the bad slot while the other slot is intact

    def is_lost(self, partition: int) -> bool:
        """Return whether a replica's records are lost, because they were in a log that was replaced."""
        return partition in self.states and self._log_ids[partition] != self.log_id

    def use_log(self, log_id: bytes) -> None:
        """Save the id of the log for new replicas. Existing replicas keep their log ids. See `save`."""
        if log_id != self.log_id:
            self._replace(self.states, log_id)

    def begin_disk_version(self, disk_version: int, states: dict[int, DurableState]) -> None:
        """Save the disk version of this start and the replicas' states, in one write. See `save`."""
        before, self.disk_version = self.disk_version, disk_version
        try:
            self.save_all(states)
        except BaseException:
            self.disk_version = before
            raise

    def raise_watermarks(
        self, states: dict[int, DurableState], *, has_newer_rules: bool
    ) -> Callable[[], None]:
        """Adopt states that differ only in their high watermarks, and raise the disk version.

        Returns the function that saves both, which any thread may call. That function raises DiskError, after
        which the process must end.
        """
        self.disk_version += 1
        self.has_newer_rules |= has_newer_rules
        self.states = states
        return self._prepare_write()

    def save(self, partition: int, state: DurableState | None) -> None:
        """Make a partition's state durable. None deletes it.

        A state with a different replica id is that of a new replica.

        Raises:
            DiskError: the disk has either the previous state or this one.
        """
        states = dict(self.states)
        if state is None:
            states.pop(partition, None)
        else:
            states[partition] = state
        self._replace(states, self.log_id)

    def save_all(self, states: dict[int, DurableState]) -> None:
        """Make the states of all partitions durable in one write; see `save`."""
        self._replace(dict(states), self.log_id)

    def _replace(self, states: dict[int, DurableState], log_id: bytes) -> None:
        before = self.states, self.log_id, self._log_ids
        self._log_ids = {
            partition: self._log_ids[partition]
            if partition in self.states and self.states[partition].copy_id == state.copy_id
            else log_id
            for partition, state in states.items()
        }
        self.states, self.log_id = states, log_id
        try:
            self._write()
        except BaseException:
            self.states, self.log_id, self._log_ids = before
            raise

    def _write(self) -> None:
        self._prepare_write()()

    def _prepare_write(self) -> Callable[[], None]:
        self._sequence += 1
        entries = [
            _ReplicaPromise(partition, self.states[partition], self._log_ids[partition])
            for partition in sorted(self.states)
        ]
        body = msgspec.msgpack.encode(_Body(self.log_id, self.disk_version, entries))
        assert _HEAD.size + len(body) <= SLOT_BYTES, "there is room for every partition of a cluster"
        slot = _pack(_RULES_MAGIC if self.has_newer_rules else _MAGIC, self._sequence, body)
        return partial(self._write_slots, self._sequence, slot)

    def _write_slots(self, sequence: int, slot: bytes) -> None:
        with self._writing:
            if sequence <= self._written:
                return  # a later write has superseded this one, or the file is closed
            if self._file is None:
                self._create_file(slot)
            else:
                self._file.write_sync(0, [slot])
                self._file.write_sync(SLOT_BYTES, [slot])
            self._written = sequence

    def _create_file(self, slot: bytes) -> None:
        temporary = NAME + ".new"
        file = self._disk.create(temporary)
        padded = slot + bytes(SLOT_BYTES - len(slot))
        file.write(0, [padded, padded])
        file.sync()
        self._disk.rename(temporary, NAME)
        self._disk.sync_dir()
        self._file = file

    def close(self) -> None:
        """Close the file."""
        with self._writing:
            self._written = self._sequence
            if self._file is not None:
                self._file.close()
                self._file = None


def _pack(magic: bytes, sequence: int, body: bytes) -> bytes:
    head = _HEAD.pack(magic, sequence, len(body), 0)[:20]
    checksum = int(google_crc32c.extend(google_crc32c.value(head), body))
    return head + checksum.to_bytes(4, "little") + body


def _parse(slot: bytes) -> tuple[int, _Body] | None:
    """Return a slot's sequence and body, or None if the slot isn't intact."""
    if len(slot) < _HEAD.size:
        return None
    magic, sequence, length, checksum = _HEAD.unpack_from(slot)
    body = slot[_HEAD.size : _HEAD.size + length]
    if magic not in (_MAGIC, _RULES_MAGIC) or len(body) != length:
        return None
    if google_crc32c.extend(google_crc32c.value(slot[:20]), body) != checksum:
        return None
    try:
        return sequence, msgspec.msgpack.decode(body, type=_Body)
    except msgspec.DecodeError:
        return None
