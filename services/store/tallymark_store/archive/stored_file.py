"""An archive file as an immutable file: the manifest's entry vouches for every byte that is read.

The entry has the checksum of the file's tail, and the footer in that tail has the checksum of each block
before it. Parquet's own page checksums aren't enough, because the pages of any other file pass them too.
A file of a release that wrote no block checksums is verified whole, which gives them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import google_crc32c
import numpy as np

from tallymark_runtime.disk import ByteArray, Disk, File
from tallymark_store.archive.lazy_arrow import pa, pq
from tallymark_store.archive.parquet_files import BLOCK_BYTES, BLOCKS_KEY, BlockChecksums, arrow_source
from tallymark_store.immutable_files import Fault, FileEntry, ImmutableFile
from tallymark_store.queries.scan.archived_files import ArchiveFile
from tallymark_store.queries.scan.archived_rows import ArchiveDamagedError


class StoredFile(ImmutableFile):
    """One listed file of an archive. Any thread may use it. Methods raise as `ImmutableFile.read`.

    Args:
        folder: the archive's folder.
        partition: the partition's number.
        listed: the manifest's entry.
        local_name: the file's name on the disk, if it isn't the entry's.
    """

    def __init__(self, folder: Disk, partition: int, listed: ArchiveFile, local_name: str = "") -> None:
        super().__init__(folder, partition, listed.name, FileEntry(listed.bytes, listed.crc32c))
        self.listed = listed
        self._local_name = local_name or listed.local_name
        self._pages_end = listed.bytes - listed.tail_bytes

    def _open_by_name(self) -> File:
        return self.folder.open(self._local_name)

    def damage(
        self, reason: str = "a checksum doesn't match", position: int = -1, fault: Fault = Fault.CORRUPT
    ) -> ArchiveDamagedError:
        """Return the error for damage in this file."""
        return ArchiveDamagedError(self, reason, position, fault, listed=self.listed)

    @contextlib.contextmanager
    def decoding(self) -> Iterator[None]:
        """Treat bytes that Arrow can't decode in a `with` block as damage. A lack of memory isn't damage."""
        try:
            yield
        except MemoryError, pa.ArrowCapacityError:
            raise
        except (pa.ArrowException, OSError, ValueError, KeyError) as error:
            raise self.damage(f"it can't be decoded: {error}") from error

    def _tail(self) -> ByteArray:
        """Return the verified tail; the whole file if the entry has no checksum of the tail."""
        listed = self.listed
        size, crc = (
            (listed.tail_bytes, listed.tail_crc32c) if listed.tail_bytes else (self.size, listed.crc32c)
        )
        data = self.read(self.size - size, size)
        if google_crc32c.value(data) != crc:
            raise self.damage("its footer is corrupt, or it is another file", self.size - size, Fault.FOREIGN)
        return data

    def footer(self) -> pq.FileMetaData:
        """Return the footer, verified and parsed."""
        tail = self._tail()
        with self.decoding():
            return pq.read_metadata(pa.BufferReader(pa.py_buffer(tail)))

    def block_checksums(self, footer: pq.FileMetaData) -> list[int]:
        """Return the checksum of each block before the tail."""
        text = (footer.metadata or {}).get(BLOCKS_KEY.encode())
        if text is not None and self.listed.tail_bytes:
            return [int(text[at : at + 8], 16) for at in range(0, len(text), 8)]
        blocks, crc = BlockChecksums(), 0
        for position in range(0, self.size, 16 * BLOCK_BYTES):
            data = self.read(position, min(16 * BLOCK_BYTES, self.size - position))
            crc = google_crc32c.extend(crc, data)
            blocks.add(data[: max(self._pages_end - position, 0)])
        if crc != self.listed.crc32c:
            raise self.damage("its checksum differs from the manifest's")
        return blocks.checksums

    def read_verified(self, position: int, length: int, checksums: Sequence[int]) -> ByteArray:
        """Return bytes of the file. `checksums` are the `block_checksums`."""
        first = min(position, self._pages_end) // BLOCK_BYTES
        start, end = first * BLOCK_BYTES, position + length
        data = self.read(start, min(-(-end // BLOCK_BYTES) * BLOCK_BYTES, self._pages_end) - start)
        for block, at in enumerate(range(0, len(data), BLOCK_BYTES), first):
            if google_crc32c.value(data[at : at + BLOCK_BYTES]) != checksums[block]:
                raise self.damage(position=start + at)
        if end > self._pages_end and self.listed.tail_bytes:
            data = np.concatenate([data, self._tail()])
        return data[position - start : end - start]

    def parquet_file(self, footer: pq.FileMetaData, checksums: Sequence[int]) -> pq.ParquetFile:
        """Open the file for reading row groups in one thread at a time, with `read_verified`."""
        source = arrow_source(self.size, lambda at, length: self.read_verified(at, length, checksums))
        return pq.ParquetFile(source, metadata=footer, pre_buffer=False)

    def verified(self) -> pq.ParquetFile:
        """Verify the whole file, and open it for a rewrite. Raises as `verify`."""
        self.verify()
        footer = self.footer()
        return self.parquet_file(footer, self.block_checksums(footer))
