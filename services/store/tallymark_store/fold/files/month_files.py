"""The format of month files: immutable files of one month's records, sorted by kind and account.

After the header come compressed blocks, and then the index, which has a row for each block. A block holds
records of one kind. An account's records of that kind are never split across blocks.

The header::

    0   8 bytes  magic "TMKMONTH"        40  u64  bytes of the records
    8   u32      version                 48  u64  digest of the records
    12  u32      partition               56  u32  month
    16  u64      a bit for each kind     60  u32  CRC-32C of the index
    24  u64      blocks                  64  u32  CRC-32C of the header so far
    32  u64      position of the index

Files are read with `pread`, and each block is verified at every read. The index is read when it is first
needed, so a month that is never read uses no memory.
"""

from __future__ import annotations

import hashlib
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Final

import google_crc32c
import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_protocol.errors import LOST_MONTH
from tallymark_protocol.periods.bill_periods import month_name
from tallymark_runtime.disk import Disk
from tallymark_store.fold.files.file_headers import Header
from tallymark_store.immutable_files import Fault, FileDamagedError, FileEntry, ImmutableFile

Block = dict[int, list[bytes]]  # records by account, in the order of the accounts

BLOCK_BYTES: Final = 16 * 1024  # the size of a block's records, before compression
_HEADER: Final = Header(b"TMKMONTH", 1, "QQQQQII")
# The index is stored column by column, so that a search touches few pages.
_KIND, _LAST_ACCOUNT, _ACCOUNT_COUNT, _START, _END, _CRC = range(6)
_COLUMNS: Final = 6
_LOADED_BYTES: Final = 1024 * 1024  # the size of each read of `load`
_KEY: Final = struct.Struct("<IIQ")
_encode_block = msgspec.msgpack.Encoder().encode
_decode_block = msgspec.msgpack.Decoder(Block).decode


def digest_of_records(kind: int, month: int, account: int, records: Iterable[bytes]) -> int:
    """Return the sum of the records' hashes. A sum doesn't depend on how records are spread over files."""
    salt = _KEY.pack(kind, month, account)
    return sum(
        int.from_bytes(hashlib.blake2b(record, digest_size=8, salt=salt).digest(), "little")
        for record in records
    )


class MonthFile(ImmutableFile):
    """A month file. Reads raise FileDamagedError.

    Attributes:
        month: the file's month, as numbered by `month_number`; -1 until the header is read.
        kinds: the `RecordKind`s in the file, ascending.
        record_bytes: the uncompressed size of its records.
        digest: the sum of `digest_of_records`.
    """

    HEAD_BYTES = _HEADER.size

    def __init__(self, folder: Disk, partition: int, name: str, entry: FileEntry | None = None) -> None:
        self.month = -1
        self._index: npt.NDArray[np.uint64] | None = None
        super().__init__(folder, partition, name, entry)

    @property
    def contents(self) -> str:
        """What the file holds, for messages."""
        return "bills and balances" + (f" of {month_name(self.month)}" if self.month >= 0 else "")

    @property
    def memory_bytes(self) -> int:
        """The memory that the index takes."""
        return 0 if self._index is None else self._index.nbytes

    def damage(
        self, reason: str = "a checksum doesn't match", position: int = -1, fault: Fault = Fault.CORRUPT
    ) -> FileDamagedError:
        """Return the error for damage in this file. It tells other nodes if the month is lost."""
        error = super().damage(reason, position, fault)
        if self.is_lost:
            error.details[LOST_MONTH] = self.month
        return error

    def entry_of_lost_part(self, partition: int) -> FileEntry:
        """Return an entry for a successor's part of this lost file. No file matches it."""
        kinds = sum(1 << kind for kind in self.kinds)
        head = _HEADER.pack(partition, kinds, 1, _HEADER.size, 0, 0, self.month, 0)
        return FileEntry(_HEADER.size + 8 * _COLUMNS, 0, head)

    def _parse_head(self, head: bytes) -> int:
        kinds, blocks, index_at, record_bytes, digest, month, index_crc = _HEADER.unpack(self, head)
        if not blocks or not kinds or self.month not in (-1, month):
            raise self.damage("it is of another month, or has no records", 0)
        self.month = month
        self.kinds = tuple(kind for kind in range(kinds.bit_length()) if kinds >> kind & 1)
        self.record_bytes: int = record_bytes
        self.digest: int = digest
        self._index_at: int = index_at
        self._index_crc: int = index_crc
        return int(index_at + 8 * _COLUMNS * blocks)

    def _read_index(self) -> npt.NDArray[np.uint64]:
        raw = self.read(self._index_at, self.size - self._index_at)
        if google_crc32c.value(raw) != self._index_crc:
            raise self.damage(position=self._index_at)
        return raw.view("<u8").reshape(_COLUMNS, -1)

    def _verified_index(self) -> npt.NDArray[np.uint64]:
        if self._index is None:
            self._index = self._read_index()
        return self._index

    def blocks(self, kind: int, first_account: int = 0, last_account: int | None = None) -> range:
        """Return the blocks that may have records of the accounts in an inclusive range."""
        index = self._verified_index()
        start, end = index[_KIND].searchsorted(np.array([kind, kind + 1], np.uint64)).tolist()
        lasts = index[_LAST_ACCOUNT, start:end]
        if last_account is not None:
            end = min(start + int(lasts.searchsorted(np.uint64(last_account))) + 1, end)
        return range(start + int(lasts.searchsorted(np.uint64(first_account))), end)

    def load(self, kind: int, first_account: int, last_account: int, count: int | None = None) -> None:
        """Load the blocks of an inclusive range of accounts into the page cache.

        With `count`, load only enough for that many accounts. Call it in a thread.
        """
        blocks = self.blocks(kind, first_account, last_account)
        rows = self._verified_index()[:, blocks.start : blocks.stop]
        if count is not None:
            # Allow two extra blocks: the first block may contain only one wanted account, and a scan reads
            # one account ahead.
            rows = rows[:, : 2 + int(rows[_ACCOUNT_COUNT, 1:].cumsum().searchsorted(np.uint64(count)))]
        if rows.size:
            end = int(rows[_END, -1])
            for start in range(int(rows[_START, 0]), end, _LOADED_BYTES):
                self.read(start, min(_LOADED_BYTES, end - start))

    def _read_compressed(self, start: int, end: int, checksum: int) -> bytes:
        data = self.read(start, end - start).tobytes()
        if google_crc32c.value(data) != checksum:
            raise self.damage(position=start)
        return data

    def records(self, block: int) -> Block:
        """Return the records of a block."""
        start, end, checksum = self._verified_index()[_START:, block].tolist()
        try:
            found: Block = _decode_block(zlib.decompress(self._read_compressed(start, end, checksum)))
        except zlib.error, msgspec.DecodeError:
            raise self.damage("a block can't be decoded", start) from None
        return found

    def entries(self) -> Iterator[tuple[int, int, list[bytes]]]:
        """Yield every kind and account with its records, in the file's order. Call it in a thread."""
        for kind in self.kinds:
            yield from ((kind, *entry) for entry in self.entries_of(kind))

    def entries_of(self, kind: int) -> Iterator[tuple[int, list[bytes]]]:
        """Yield all accounts with their records of a kind. Call it in a thread."""
        for block in self.blocks(kind):
            yield from self.records(block).items()

    def _check_blocks(self) -> None:
        end = 0
        for start, end, checksum in self._read_index()[_START:].T.tolist():
            self._read_compressed(start, end, checksum)
        if self.read(end, self._index_at - end).any():
            raise self.damage(position=end)


class UnidentifiedMonthFile(MonthFile):
    """A month file without an entry whose header is damaged: it may have any kind of record that fits it.

    `month` and `kinds` follow from the file's name. Once the header is back, it is an ordinary month file.
    """

    def __init__(self, folder: Disk, partition: int, name: str, month: int, kinds: Iterable[int]) -> None:
        self.folder, self.partition, self.name, self.entry = folder, partition, name, None
        self.staged_name = ""
        self.month, self.kinds, self._index = month, tuple(sorted(kinds)), None
        self.size, self.head, self.record_bytes, self.digest = 0, b"", 0, 0

    def _identify_once(self) -> None:
        if not self.head:
            self._identify()

    def _read_index(self) -> npt.NDArray[np.uint64]:
        self._identify_once()
        return super()._read_index()

    def open(self) -> None:
        """Read the header, and check the file's length. Raises as `ImmutableFile.open`."""
        self._identify_once()
        super().open()

    def verify(self) -> FileEntry:
        """Read the header, and verify the file. Raises as `ImmutableFile.verify`."""
        self._identify_once()
        return super().verify()


class MonthFileEncoder:
    """Encodes a new month file.

    `write` is called with a file position and the bytes to write there, for everything but the header.
    """

    def __init__(self, partition: int, month: int, write: Callable[[int, bytes], None]) -> None:
        self._partition, self._month, self._write = partition, month, write
        self._position = _HEADER.size
        self._rows: list[tuple[int, ...]] = []  # the rows of the file's index
        self._block: Block = {}
        self._block_bytes = self._record_bytes = self._digest = 0
        self._last = (-1, -1)  # the kind and account added last

    def add(self, kind: int, account: int, records: list[bytes]) -> None:
        """Add an account's records of one kind. Call it in order of kind and account."""
        assert (kind, account) > self._last, "records come in the file's order"
        if kind != self._last[0] or self._block_bytes >= BLOCK_BYTES:
            self._flush_block()
        size = sum(map(len, records)) + 8 * len(records)
        self._block[account], self._last = records, (kind, account)
        self._block_bytes += size
        self._record_bytes += size
        self._digest += digest_of_records(kind, self._month, account, records)

    def _flush_block(self) -> None:
        if not self._block:
            return
        data, start = zlib.compress(_encode_block(self._block), 3), self._position
        self._write(start, data)
        self._position += len(data)
        self._rows.append((*self._last, len(self._block), start, self._position, google_crc32c.value(data)))
        self._block, self._block_bytes = {}, 0

    def finish(self) -> bytes:
        """Write the last block and the index, and return the header.

        The caller writes the header last, so a file without a header is incomplete.
        """
        self._flush_block()
        assert self._rows, "a file has records"
        index, padding = np.array(self._rows, "<u8").T.tobytes(), -self._position % 8
        self._write(self._position, bytes(padding) + index)
        kinds = sum(1 << kind for kind in {row[_KIND] for row in self._rows})
        figures = len(self._rows), self._position + padding, self._record_bytes, self._digest % 2**64
        return _HEADER.pack(self._partition, kinds, *figures, self._month, google_crc32c.value(index))
