"""The file COORDINATOR of a store's folder: a copy of the coordinator's records as of one revision.

    "TMCOORD1" | CRC-32C of the body, 4 bytes, little-endian | body: `Copy` in MessagePack

A new file replaces the old one atomically. Records with secrets are encrypted or withheld
(`recovery.encryption`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import google_crc32c
import msgspec

from tallymark_runtime.cluster.records import CLUSTER, Cluster, decode_value
from tallymark_runtime.coordinator import KeyValue
from tallymark_runtime.disk import Disk, DiskError, FileMissingError
from tallymark_runtime.recovery import encryption

NAME: Final = "COORDINATOR"
TEMPORARY: Final = NAME + ".new"
_MAGIC: Final = b"TMCOORD1"


class Copy(msgspec.Struct, frozen=True, kw_only=True):
    """The coordinator's records that stores copy (`recovery.kinds`)."""

    items: list[KeyValue]
    generation: int
    revision: int  # 0 if a recovery created the records; it may not have written them back yet
    newest_uid: int  # `items` has every metric and feature up to this uid that isn't deleted
    number: int = 0  # the `Saved.number` of this save
    node_id: str = ""  # the store whose `Saved` record had that number
    notes: tuple[str, ...] = ()  # the notes of the recovery that created the records

    @property
    def cluster(self) -> Cluster:
        """The constants of the cluster."""
        return decode_value(Cluster, next(item for item in self.items if item.key == CLUSTER))

    def is_ahead_of(self, generation: int, number: int) -> bool:
        """Return whether a coordinator with this generation and `Saved.number` is older than this copy."""
        return (generation, number) < (self.generation, self.number)


def write_copy(disk: Disk, copy: Copy, secrets: Sequence[str]) -> None:
    """Replace the file, durably. `secrets` are the cluster secrets. Raises DiskError."""
    cluster_id = copy.cluster.cluster_id
    items = (
        encryption.seal(copy.items, secrets[0], cluster_id) if secrets else encryption.withhold(copy.items)
    )
    body = msgspec.msgpack.encode(msgspec.structs.replace(copy, items=items))
    file = disk.create(TEMPORARY)
    try:
        file.write_sync(0, [_header(body), body])
    finally:
        file.close()
    disk.rename(TEMPORARY, NAME)
    disk.sync_dir()


def read_copy(disk: Disk, on_damage: Callable[[str], None]) -> Copy | None:
    """Return the copy, with its secrets as stored; None if it is missing or damaged. Raises DiskError."""
    try:
        file = disk.open(NAME)
    except FileMissingError:
        return None
    try:
        data = file.read(0, file.size()).tobytes()
    except DiskError as error:
        if not error.is_bad_sector:
            raise
        data = b""
    finally:
        file.close()
    body = data[len(_header(b"")) :]
    if not data.startswith(_header(body)):
        on_damage(f"the file {NAME} is damaged: the store copies the coordinator's records again")
        return None
    return msgspec.msgpack.decode(body, type=Copy)


def _header(body: bytes) -> bytes:
    return _MAGIC + int(google_crc32c.value(body)).to_bytes(4, "little")
