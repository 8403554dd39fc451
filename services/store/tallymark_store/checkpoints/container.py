"""The file format of checkpoints: named arrays and byte strings, each with its own checksum.

Little-endian::

    0   8 bytes  magic "TMKFILE1"
    8   u32      header length
    12  u32      CRC-32C of the header
    16  header   MessagePack list of [name, dtype description or None, shape, length, CRC-32C]
        data     the parts, one after another, in the header's order

A part with dtype None is a byte string. Reading verifies every checksum. Parts are read in pieces, so that
each piece is still in the CPU cache when it is verified and copied. Reading a large array may be deferred
(`StoredArray`); it is then read directly into its destination.
"""

from __future__ import annotations

import functools
import math
import struct
from collections.abc import Callable, Collection
from typing import Any

import google_crc32c
import msgspec
import numpy as np
import numpy.typing as npt

Section = npt.NDArray[Any] | bytes
# Takes a position and a length, and returns those bytes; fewer only at the end of the file.
Read = Callable[[int, int], npt.NDArray[np.uint8]]

_MAGIC = b"TMKFILE1"
_HEAD = struct.Struct("<8sII")
HEAD_BYTES = _HEAD.size
_PIECE_BYTES = 1024 * 1024
_SMALL_BYTES = 16 * 1024  # up to this size, copying a part is cheaper than a separate write


class ContainerError(Exception):
    """The bytes are not a whole, undamaged container; the message says what is wrong."""


class _SectionHeader(msgspec.Struct, array_like=True):
    name: str
    dtype: Any
    shape: list[int]
    length: int
    checksum: int


class StoredArray:
    """An array of a container that has not been read yet."""

    def __init__(self, read: Read, position: int, entry: _SectionHeader) -> None:
        self.shape = tuple(entry.shape)
        self.dtype = _parse_dtype(entry.dtype)
        if min(self.shape, default=0) < 0 or math.prod(self.shape) * self.dtype.itemsize != entry.length:
            raise ValueError(f"{entry.length} bytes don't match an array of shape {entry.shape}")
        self._read = read
        self._position = position
        self._entry = entry

    def read_to(self, out: npt.NDArray[Any]) -> None:
        """Read the array into `out`, which must be contiguous and have the same shape and dtype.

        Raises:
            ContainerError: the stored array is damaged. The contents of `out` are then undefined.
        """
        assert out.shape == self.shape
        assert out.dtype == self.dtype
        _read_and_verify_part(self._read, self._position, self._entry, _as_byte_array(out))


def _as_byte_array(part: Section) -> npt.NDArray[np.uint8]:
    if isinstance(part, bytes):
        return np.frombuffer(part, dtype=np.uint8)
    return np.ascontiguousarray(part).reshape(-1).view(np.uint8)


def crc32c(raw: bytes | npt.NDArray[np.uint8], crc: int = 0) -> int:
    """Return the CRC-32C of bytes, continued from `crc`.

    The bytes are processed in pieces, because each call holds the GIL.
    """
    for start in range(0, len(raw), _PIECE_BYTES):
        crc = google_crc32c.extend(crc, raw[start : start + _PIECE_BYTES])
    return int(crc)


def encode(parts: dict[str, Section]) -> list[bytes | npt.NDArray[np.uint8]]:
    """Return the file's content as buffers to be written in order.

    Small parts are joined; large contiguous arrays are not copied.
    """
    entries = []
    buffers: list[bytes | npt.NDArray[np.uint8]] = []
    for name, part in parts.items():
        if isinstance(part, bytes):
            described, shape, raw = None, [], part if len(part) <= _SMALL_BYTES else _as_byte_array(part)
        else:
            described, shape = _describe_dtype(part.dtype), list(part.shape)
            raw = part.tobytes() if part.nbytes <= _SMALL_BYTES else _as_byte_array(part)
        entries.append(_SectionHeader(name, described, shape, len(raw), crc32c(raw)))
        buffers.append(raw)
    header = msgspec.msgpack.encode(entries)
    head = _HEAD.pack(_MAGIC, len(header), google_crc32c.value(header))
    joined: list[bytes | npt.NDArray[np.uint8]] = []
    small = [head, header]
    for raw in buffers:
        if isinstance(raw, bytes):
            small.append(raw)
        else:
            joined += [b"".join(small), raw]
            small = []
    return [*joined, b"".join(small)]


@functools.lru_cache(maxsize=256)
def _describe_dtype(dtype: np.dtype[Any]) -> Any:
    assert not any(dtype[name].names for name in dtype.names or ()), "`_parse_dtype` reads no nested fields"
    return np.lib.format.dtype_to_descr(dtype)


def _parse_dtype(described: Any) -> np.dtype[Any]:
    if isinstance(described, list):
        described = [tuple(tuple(x) if isinstance(x, list) else x for x in field) for field in described]
    dtype: np.dtype[Any] = np.dtype(described)
    return dtype


def read_parts(
    read: Read, size: int, later: Collection[str] = ()
) -> tuple[dict[str, Section], dict[str, StoredArray]]:
    """Read a container of `size` bytes.

    Return the parts that were read, and separately the unread arrays named in `later`.

    Raises:
        ContainerError: a part that is read is missing or damaged.
    """
    entries, position = _read_header(read, size)
    try:
        return _read_listed_parts(entries, read, size, position, later)
    except (ValueError, TypeError) as error:
        raise ContainerError(f"the file's header is invalid: {error}") from None


def check(read: Read, size: int) -> None:
    """Verify a container of `size` bytes without keeping its contents.

    Raises:
        ContainerError: a part is missing or damaged.
    """
    entries, position = _read_header(read, size)
    for entry in entries:
        _read_and_verify_part(read, position, entry, None)
        position += entry.length


def _read_header(read: Read, size: int) -> tuple[list[_SectionHeader], int]:
    """Return the header's entry for each part, and the file position of the first part."""
    if size < _HEAD.size:
        raise ContainerError("the file is shorter than its header")
    magic, header_length, checksum = _HEAD.unpack(read(0, _HEAD.size).tobytes())
    header = read(_HEAD.size, header_length).tobytes()
    if magic != _MAGIC or len(header) != header_length or google_crc32c.value(header) != checksum:
        raise ContainerError("the file's header is damaged")
    try:
        return msgspec.msgpack.decode(header, type=list[_SectionHeader]), _HEAD.size + header_length
    except msgspec.DecodeError as error:
        raise ContainerError(f"the file's header is invalid: {error}") from None


def _read_listed_parts(
    entries: list[_SectionHeader], read: Read, size: int, position: int, later: Collection[str]
) -> tuple[dict[str, Section], dict[str, StoredArray]]:
    parts: dict[str, Section] = {}
    left: dict[str, StoredArray] = {}
    for entry in entries:
        if not 0 <= entry.length <= size - position:
            raise ContainerError(f"part {entry.name!r} of the file is damaged")
        if entry.dtype is None:
            raw = np.empty(entry.length, dtype=np.uint8)
            _read_and_verify_part(read, position, entry, raw)
            parts[entry.name] = raw.tobytes()
        else:
            stored = StoredArray(read, position, entry)
            if entry.name in later:
                left[entry.name] = stored
            else:
                array = np.empty(stored.shape, dtype=stored.dtype)
                stored.read_to(array)
                parts[entry.name] = array
        position += entry.length
    return parts, left


def _read_and_verify_part(
    read: Read, position: int, entry: _SectionHeader, raw: npt.NDArray[np.uint8] | None
) -> None:
    crc = 0
    for start in range(0, entry.length, _PIECE_BYTES):
        wanted = min(_PIECE_BYTES, entry.length - start)
        piece = read(position + start, wanted)
        if len(piece) != wanted:
            break
        crc = google_crc32c.extend(crc, piece)
        if raw is not None:
            raw[start : start + wanted] = piece
    else:
        if crc == entry.checksum:
            return
    raise ContainerError(f"part {entry.name!r} of the file is damaged")
