"""The common header of cell files, alert files and month files.

It has a magic, a version, the partition, fields specific to the file type, and a CRC-32C of all these.
"""

from __future__ import annotations

import struct
from typing import Any

import google_crc32c

from tallymark_store.immutable_files import ImmutableFile

_CRC = struct.Struct("<I")


class Header:
    """The header of one file type. `fields` is the `struct` format of the type-specific fields."""

    def __init__(self, magic: bytes, version: int, fields: str) -> None:
        self._magic = magic
        self._version = version
        self._layout = struct.Struct("<8sII" + fields)
        self.size = self._layout.size + _CRC.size  # in bytes

    def pack(self, partition: int, *fields: int) -> bytes:
        """Return the header of a partition's file."""
        head = self._layout.pack(self._magic, self._version, partition, *fields)
        return head + _CRC.pack(google_crc32c.value(head))

    def unpack(self, file: ImmutableFile, head: bytes) -> list[Any]:
        """Validate the first bytes of a file, and return its type-specific fields.

        Raises:
            FileDamagedError: the header is damaged, or belongs to another version or partition.
        """
        packed, checksum = head[: self._layout.size], head[self._layout.size : self.size]
        if checksum != _CRC.pack(google_crc32c.value(packed)):
            raise file.damage("its header is corrupt", 0)
        magic, version, number, *fields = self._layout.unpack(packed)
        if (magic, version, number) != (self._magic, self._version, file.partition):
            raise file.damage("it is of another partition, kind or version", 0)
        return fields
