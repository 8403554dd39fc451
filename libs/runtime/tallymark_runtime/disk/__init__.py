"""The disk port (`port`), with its real (`real`) and in-memory (`memory`) implementations."""

from tallymark_runtime.disk.memory import MemoryDisk, MemoryFile
from tallymark_runtime.disk.port import (
    ByteArray,
    BytesLike,
    Disk,
    DiskError,
    DiskFullError,
    File,
    FileMissingError,
)
from tallymark_runtime.disk.real import RealDisk, RealFile

__all__ = [
    "ByteArray",
    "BytesLike",
    "Disk",
    "DiskError",
    "DiskFullError",
    "File",
    "FileMissingError",
    "MemoryDisk",
    "MemoryFile",
    "RealDisk",
    "RealFile",
]
