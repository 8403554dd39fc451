"""The file `store/BACKUP`, which says which increments a data directory contains.

A writer notes an increment's number after its contents are on disk, and before the upload. A snapshot of the
disk that has the number therefore has the contents.

The file has two slots that are overwritten in turn, so that neither a crash nor a full disk loses the note.
A slot is a u32 CRC-32C of the rest, a u32 length, and `_Slot` as JSON.
"""

from __future__ import annotations

import contextlib
import struct
from typing import Final

import google_crc32c
import msgspec

from tallymark_node.backup.continuous.increments import Increment
from tallymark_node.backup.layout import DECODE_ERRORS
from tallymark_runtime.disk import Disk
from tallymark_store.whole_files import read_file, replace_file

NAME: Final = "BACKUP"
_SLOT_BYTES: Final = 4096
_WRITERS_MAX: Final = 16  # the claims of several failed starts may still arrive
_HEAD: Final = struct.Struct("<II")


class _Slot(msgspec.Struct, frozen=True):
    sequence: int
    numbers: dict[str, int]


class FolderMark:
    """The file in a store's folder. All calls block, and raise DiskError.

    Attributes:
        exists: whether the folder has ever written to a bucket, or tried to.
        is_damaged: whether a slot was missing or unreadable when the file was opened.
        numbers: the highest increment that the folder contains of each recent writer, the latest writer last.
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self.exists = NAME in disk.list()
        data = read_file(disk, NAME) if self.exists else b""
        slots = data[:_SLOT_BYTES], data[_SLOT_BYTES:]
        self.is_damaged = any(slot != bytes(_SLOT_BYTES) and not _decode(slot).sequence for slot in slots)
        newest = max(map(_decode, slots), key=lambda slot: slot.sequence)
        self._sequence = newest.sequence
        self.numbers = newest.numbers

    def contains(self, increment: Increment) -> bool:
        """Return whether the folder has everything up to an increment."""
        return self.numbers.get(increment.writer, 0) >= increment.number

    def note(self, increment: Increment, previous: Increment | None) -> None:
        """Durably note that the folder contains an increment, which is to follow `previous`."""
        numbers = dict(self.numbers)
        if previous is not None and previous.writer in numbers:
            numbers[previous.writer] = numbers.pop(previous.writer)  # it must outlast failed claims
        numbers.pop(increment.writer, None)
        numbers[increment.writer] = increment.number
        self._save(dict(list(numbers.items())[-_WRITERS_MAX:]))

    def clear(self) -> None:
        """Durably note that the folder lacks data which the bucket has."""
        self._save({})

    def _save(self, numbers: dict[str, int]) -> None:
        if not self.exists:
            replace_file(self._disk, NAME, bytes(2 * _SLOT_BYTES))
            self.exists = True
        sequence = self._sequence + 1
        text = msgspec.json.encode(_Slot(sequence, numbers))
        with contextlib.closing(self._disk.open(NAME)) as file:
            file.write_sync(
                sequence % 2 * _SLOT_BYTES, [_HEAD.pack(google_crc32c.value(text), len(text)), text]
            )
        self._sequence, self.numbers = sequence, numbers


def _decode(data: bytes) -> _Slot:
    with contextlib.suppress(struct.error, *DECODE_ERRORS):
        crc, length = _HEAD.unpack_from(data)
        text = data[_HEAD.size : _HEAD.size + length]
        if google_crc32c.value(text) == crc:
            return msgspec.json.decode(text, type=_Slot)
    return _Slot(0, {})
