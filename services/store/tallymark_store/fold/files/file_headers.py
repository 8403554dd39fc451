"""The header of a file of cells or alert records: magic, version, partition, fields specific to the file type, and a CRC-32C of them."""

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
    """The bytes are not a whole file of their kind; the message says what is wrong."""


class Header:
    """The header of one kind of file. `fields` is the format of the kind's own fields, as `struct` has it.

    Attributes:
        size: of the header, in bytes.
    """

    def __init__(self, magic: bytes, version: int, fields: str) -> None:
        self._magic = magic
        self._version = version
        self._layout = struct.Struct("<8sII" + fields)
        self.size = self._layout.size + _CRC.size

    def pack(self, partition: int, *fields: int) -> bytes:
        """Return the header of a partition's file."""
        head = self._layout.pack(self._magic, self._version, partition, *fields)
        return head + _CRC.pack(google_crc32c.value(head))

    def unpack(self, name: str, data: Bytes, partition: int) -> list[Any]:
        """Return the own fields of the header with which a file begins.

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
