"""The life cycle of immutable files: a checkpoint's state, ids, cells, alerts and months, and the archive.

    written    a writer syncs the file, and `ImmutableFile.verify` returns its `FileEntry`
    listed     a manifest has the entry: the file's size, its checksum and its header
    read       the header in the entry vouches for each block, so a stale file fails like a corrupt one
    damaged    a read raises `FileDamagedError`. The object stays listed, and knows from the entry which
               answers it would hold, so only those are refused
    lost       the operator has accepted that it stays damaged, so nothing waits for it any more (ADR 59)
    restored   the right bytes are back: `verify` passes, and `open` makes the file readable again
    removed    no manifest lists the file, and no pin keeps it

This module has the code that all kinds share. A subclass parses its header, and checks its own blocks.
`engine.damage` has a store's reaction to damage.
"""

from __future__ import annotations

import contextlib
import enum
from collections.abc import Iterator
from typing import ClassVar, Final, Self

import msgspec

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.disk import ByteArray, Disk, DiskError, File, FileMissingError
from tallymark_store.wal.errors import DamagedError
from tallymark_store.whole_files import checksum_of

REPAIR_ADVICE: Final = (
    "put the file back, or stop the server and run `tallymark check data --repair` with the folder or URL of "
    "your backups. If no copy is left, add --accept-loss"
)


class FileEntry(msgspec.Struct, frozen=True, array_like=True):
    """What a manifest knows about one of its files."""

    size: int  # bytes
    crc32c: int  # of the whole file
    head: bytes = b""  # the file's header


class Fault(enum.Enum):
    """The ways in which a file is damaged."""

    MISSING = enum.auto()
    UNREADABLE = enum.auto()  # it has another length or a bad sector, so a mapping of it may end the process
    FOREIGN = enum.auto()  # it may be another file
    CORRUPT = enum.auto()  # a block fails its checksum


class FileDamagedError(DamagedError):
    """An immutable file is missing, or differs from what was written. The log isn't affected.

    Attributes:
        file_name: the file's name.
        reason: what is wrong with the file, as a sentence without the file's name.
        position: of the damaged bytes; -1 if that isn't known.
        is_lost: as in `ImmutableFile`.
    """

    def __init__(self, file: ImmutableFile, reason: str, position: int, fault: Fault) -> None:
        told = f"{reason}, and its loss was accepted" if file.is_lost else reason
        super().__init__(
            f"partition {file.partition}: the file {file.name}, with {file.contents}, is damaged: {told}",
            partition=file.partition,
            position=position,
        )
        self.file_name = file.name
        self.reason = reason
        self.fault = fault
        self.is_lost = file.is_lost


class ImmutableFile:
    """One file of a partition, whether or not its bytes are on the disk. Any thread may use it.

    Args:
        folder: the file's folder.
        partition: the partition's number.
        name: the file's name.
        entry: the manifest's entry. Without it, the constructor reads the header from the file. New files
            have no entry, and neither do the files of a checkpoint before format 14.

    Attributes:
        size: the length of the undamaged file.
        head: the header of the undamaged file.
        staged_name: the name under which the file arrived with a snapshot, or "". It may not be renamed yet.
        is_lost: whether `check data --repair --accept-loss` has given the file up, and it hasn't come back.

    Raises:
        FileDamagedError: there is no entry, and the file has no valid header.
        DiskError: the disk can't be read.
    """

    HEAD_BYTES: ClassVar[int] = 0
    is_lost = False

    def __init__(self, folder: Disk, partition: int, name: str, entry: FileEntry | None = None) -> None:
        self.folder = folder
        self.partition = partition
        self.name = name
        self.entry = entry
        self.staged_name = ""
        if entry is None:
            self._identify()
        else:
            self.size, self.head = entry.size, entry.head
            if self._parse_head(entry.head) not in (0, entry.size):
                raise self.damage("its entry in the manifest contradicts itself")

    @classmethod
    def written(cls, folder: Disk, partition: int, name: str) -> Self:
        """Open a file that was just written and synced, and give it its entry. Raises as `verify`."""
        file = cls(folder, partition, name)
        file.verify()
        file.open()
        return file

    def _identify(self) -> None:
        with self.reading() as file:
            size, head = file.size(), file.read(0, self.HEAD_BYTES).tobytes()
        self.size, self.head = self._parse_head(head) or size, head

    # ------------------------------------------------------------ what each kind defines

    @property
    def contents(self) -> str:
        """What the file holds, for messages."""
        return "raw events"

    def _parse_head(self, head: bytes) -> int:  # noqa: ARG002
        """Take over a header's fields. Return the file's length, or 0 if the header doesn't give it.

        Raises FileDamagedError.
        """
        return 0

    def _attach(self, file: File, *, has_head: bool) -> None:
        """Map the file, if its kind is read in place. `has_head`: the header on the disk is right.

        Raises FileDamagedError.
        """

    def is_readable_despite(self, error: FileDamagedError) -> bool:
        """Return whether each read of the damaged file is right, or raises. If not, `close` the file."""
        return error.fault is not Fault.UNREADABLE

    def close(self) -> None:
        """Stop using the file's mapping, if it has one, until the next `open`."""

    def _check_blocks(self) -> None:
        """Verify all bytes after the header against the file's own checksums. Raises FileDamagedError."""

    # ------------------------------------------------------------ reading

    def damage(
        self, reason: str = "a checksum doesn't match", position: int = -1, fault: Fault = Fault.CORRUPT
    ) -> FileDamagedError:
        """Return the error for damage in this file."""
        return FileDamagedError(self, reason, position, fault)

    @contextlib.contextmanager
    def reading(self) -> Iterator[File]:
        """Open the file for a `with` block, in which a missing file or a bad sector is a FileDamagedError.

        The file is opened by its name each time, so a file that was put back is read at once.
        """
        try:
            with contextlib.closing(self._open_by_name()) as file:
                yield file
        except FileMissingError:
            raise self.damage("it is missing", fault=Fault.MISSING) from None
        except DiskError as error:
            if not error.is_bad_sector:
                raise
            raise self.damage(f"it can't be read: {error}", fault=Fault.UNREADABLE) from error

    def _open_by_name(self) -> File:
        if self.staged_name:
            with contextlib.suppress(FileMissingError):
                return self.folder.open(self.staged_name)
            self.staged_name = ""
        return self.folder.open(self.name)

    def read(self, position: int, length: int) -> ByteArray:
        """Read bytes with `pread`. The caller verifies them.

        The event loop reads only bytes that a thread has just brought into the page cache.

        Raises:
            FileDamagedError: the bytes are missing.
            UnavailableError: the disk failed otherwise.
        """
        try:
            with self.reading() as file:
                data = file.read(position, length)
                if len(data) != length:
                    raise self._wrong_size(file.size())
        except DiskError as error:
            raise UnavailableError(f"partition {self.partition}: {error}") from error
        return data

    def _wrong_size(self, size: int) -> FileDamagedError:
        return self.damage(f"it has {size} bytes instead of {self.size}", fault=Fault.UNREADABLE)

    def open(self) -> None:
        """Make the file readable, and check its length and its header.

        Raises:
            FileDamagedError: the file is damaged. Its intact blocks stay readable where that is safe.
            DiskError: the disk can't be read.
        """
        with self.reading() as file:
            if file.size() != self.size:
                raise self._wrong_size(file.size())
            has_head = file.read(0, len(self.head)).tobytes() == self.head
            self._attach(file, has_head=has_head)
        if not has_head:
            raise self.damage("its header is corrupt, or it is another file", 0, Fault.FOREIGN)

    def verify(self) -> FileEntry:
        """Read the whole file, and return its entry. A file gains an entry only if it passes its own checks.

        Raises as `open`.
        """
        with self.reading() as file:
            # A bad sector would end the process if the first read went through a mapping.
            size, crc = checksum_of(file)
            head = file.read(0, len(self.head)).tobytes()
        if size != self.size:
            raise self._wrong_size(size)
        if head != self.head:
            raise self.damage("its header is corrupt, or it is another file", 0, Fault.FOREIGN)
        if self.entry is None or crc != self.entry.crc32c:
            self._check_blocks()  # finds the position
            if self.entry is not None:
                raise self.damage("its checksum differs from the manifest's", fault=Fault.FOREIGN)
            self.entry = FileEntry(size, crc, head)
        self.is_lost = False
        return self.entry
