"""The common header of cell files, alert files and month files.

It has a magic, a version, the partition, fields specific to the file type, and a CRC-32C of all these.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Any

import google_crc32c
import numpy as np
import numpy.typing as npt

Bytes = npt.NDArray[np.uint8]

ReadBytes = Callable[[int, int], Bytes]  # takes a position and a length

_CRC = struct.Struct("<I")


class SpilledFileError(Exception):
    """The bytes aren't a complete, valid file of the expected type. The message says what is wrong."""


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

    def unpack(self, name: str, data: Bytes, partition: int) -> list[Any]:
        """Validate a file's header, and return its type-specific fields.

        Raises:
            SpilledFileError: the header is damaged, or belongs to another version or partition.
        """
        head, checksum = data[: self._layout.size].tobytes(), data[self._layout.size : self.size].tobytes()
        if checksum != _CRC.pack(google_crc32c.value(head)):
            raise SpilledFileError(f"file {name}: the header is damaged")
        magic, version, number, *fields = self._layout.unpack(head)
        if (magic, version, number) != (self._magic, self._version, partition):
            raise SpilledFileError(
                f"file {name} doesn't belong to partition {partition} in version {self._version}"
            )
        return fields
