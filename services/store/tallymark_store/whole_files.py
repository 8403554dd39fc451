"""Reads, writes and checksums whole files through the disk port. Every function raises DiskError."""

from __future__ import annotations

import contextlib
from typing import Final

import google_crc32c

from tallymark_runtime.disk import Disk, File

_READ_BYTES: Final = 1024 * 1024  # the size of each read for a checksum, which holds the GIL


def read_file(disk: Disk, name: str) -> bytes:
    """Return a file's content."""
    with contextlib.closing(disk.open(name)) as file:
        return file.read(0, file.size()).tobytes()


def write_synced(disk: Disk, name: str, data: bytes) -> None:
    """Write and sync a file. Its name is durable once the caller syncs the folder."""
    with contextlib.closing(disk.create(name)) as file:
        file.write(0, [data])
        file.sync()


def replace_file(disk: Disk, name: str, data: bytes) -> None:
    """Create or replace a file atomically and durably, through the temporary file `<name>.new`."""
    write_synced(disk, f"{name}.new", data)
    disk.rename(f"{name}.new", name)
    disk.sync_dir()


def checksum(disk: Disk, name: str) -> tuple[int, int]:
    """Return a file's size and CRC-32C."""
    with contextlib.closing(disk.open(name)) as file:
        return checksum_of(file)


def checksum_of(file: File) -> tuple[int, int]:
    """Return an open file's size and CRC-32C."""
    size, crc = file.size(), 0
    for position in range(0, size, _READ_BYTES):
        crc = google_crc32c.extend(crc, file.read(position, min(_READ_BYTES, size - position)))
    return size, int(crc)
