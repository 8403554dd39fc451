"""Month records: a partition's data of ended months other than cells (ADR 49).

Examples are closed bills, settled adjustments and the ledger's past months.

A record is a byte string that belongs to a kind, a month and an account. The fold only appends records, and
never reads them, so it never waits for a disk. New records stay in memory until the next checkpoint writes
them to month files (`month_files`).

Each replica writes its own files. Reads and the digest don't depend on whether a record is in memory or in a
file.
"""

from __future__ import annotations

import bisect
import contextlib
import enum
import heapq
import itertools
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from operator import itemgetter
from typing import Any, Final, NamedTuple

from tallymark_protocol import limits
from tallymark_protocol.errors import UnavailableError
from tallymark_store.fold.erased_accounts import NOBODY, Erased
from tallymark_store.fold.files.month_files import BLOCK_BYTES, Block, MonthFile, digest_of_records
from tallymark_store.immutable_files import FileDamagedError

Entry = tuple[int, list[bytes]]  # an account and its records

_CACHED_BLOCKS: Final = 32
_RECORD_OVERHEAD: Final = 200  # bytes of the Python objects around a record in memory
_FILE_OVERHEAD: Final = 1_000  # bytes of a file's objects, without its index


class RecordKind(enum.IntEnum):
    """The kinds of month records. Files store the numbers, which are below 64."""

    BILL = 0
    BILL_TEXTS = 1
    ADJUSTMENT = 2  # a settled adjustment
    ADJUSTMENT_TEXTS = 3
    FROZEN_PLANS = 4
    ROLL_FORWARD = 5
    LEDGER_MONTH = 8
    # Copies of the first four kinds from an earlier file of the month, which stand in for a lost file.
    EARLIER_BILL = 32
    EARLIER_BILL_TEXTS = 33
    EARLIER_ADJUSTMENT = 34
    EARLIER_ADJUSTMENT_TEXTS = 35


EARLIER_KINDS: Final = {
    RecordKind.BILL: RecordKind.EARLIER_BILL,
    RecordKind.BILL_TEXTS: RecordKind.EARLIER_BILL_TEXTS,
    RecordKind.ADJUSTMENT: RecordKind.EARLIER_ADJUSTMENT,
    RecordKind.ADJUSTMENT_TEXTS: RecordKind.EARLIER_ADJUSTMENT_TEXTS,
}


# These records hold texts that could identify an account. They go to separate files, so that an erasure never
# rewrites a file with quantities.
TEXT_KINDS: Final = frozenset(
    {
        RecordKind.BILL_TEXTS,
        RecordKind.ADJUSTMENT_TEXTS,
        RecordKind.EARLIER_BILL_TEXTS,
        RecordKind.EARLIER_ADJUSTMENT_TEXTS,
    }
)


class FileGroup(NamedTuple):
    """The key of a set of month files that may be merged with each other."""

    month: int
    has_texts: bool


def group_of(file: MonthFile) -> FileGroup:
    """Return the key of the month files with which this file may be merged."""
    return FileGroup(file.month, file.kinds[0] in TEXT_KINDS)


class _UnwrittenRecords:
    """The records of one kind and month that aren't in a file yet."""

    def __init__(self) -> None:
        self.by_account: Block = {}
        self.size = 0  # bytes of memory
        self._sorted: list[int] = []

    def entries(self, after: int = -1) -> Iterator[Entry]:
        """Yield the accounts greater than `after` in ascending order, with their records."""
        if len(self._sorted) != len(self.by_account):
            self._sorted = sorted(self.by_account)
        accounts = self._sorted
        for position in range(bisect.bisect_right(accounts, after), len(accounts)):
            yield accounts[position], self.by_account[accounts[position]]


# The records added between two flushes, by kind and month.
_Generation = dict[tuple[int, int], _UnwrittenRecords]


class Flush(NamedTuple):
    """A fixed view of the month records, for the thread that writes the new records to files."""

    files: Mapping[FileGroup, Sequence[MonthFile]]  # the oldest first
    generations: Sequence[_Generation]  # the unwritten records, the oldest generation first
    erased: Erased
    purged_end: int  # the texts of accounts that were erased below this offset are gone from the files

    def changed_groups(self) -> dict[FileGroup, int]:
        """Return the approximate bytes of new records, by file group."""
        found: dict[FileGroup, int] = {}
        for generation in self.generations:
            for (kind, month), new in generation.items():
                group = FileGroup(month, kind in TEXT_KINDS)
                found[group] = found.get(group, 0) + new.size - _RECORD_OVERHEAD * len(new.by_account)
        return found

    def has_erased_texts(self, file: MonthFile) -> bool:
        """Return whether a file has texts of an erased account. Raises FileDamagedError."""
        if self.erased.end <= self.purged_end or not group_of(file).has_texts:
            return False
        accounts = self.erased.accounts[self.erased.offsets >= self.purged_end].tolist()
        return any(
            account in file.records(block)
            for kind, account in itertools.product(file.kinds, accounts)
            for block in file.blocks(kind, account, account)
        )

    def entries(self, group: FileGroup, files: Sequence[MonthFile]) -> Iterator[tuple[int, int, list[bytes]]]:
        """Yield the kind, account and records of each entry of a new month file.

        The new file combines `files`, which are the newest of the `FileGroup`, with its unwritten records.
        """
        erased = self.erased if group.has_texts else NOBODY
        kinds = {kind for file in files for kind in file.kinds} | {
            kind
            for generation in self.generations
            for kind, month in generation
            if group == (month, kind in TEXT_KINDS)
        }
        for kind in sorted(kinds):
            key = kind, group.month
            sources = [file.entries_of(kind) for file in files]
            sources += [generation[key].entries() for generation in self.generations if key in generation]
            entries = _merge_by_account(sources)
            yield from ((kind, *entry) for entry in entries if erased.offset_of(entry[0]) < 0)


class Flushed(NamedTuple):
    """The result of a flush."""

    files: Mapping[FileGroup, Sequence[MonthFile]]  # of all months, the oldest first
    purged_end: int  # as in `Flush`. A damaged file of texts keeps it from rising.
    damage: Sequence[FileDamagedError] = ()  # the damaged files that the flush has met, and left as they are


class MonthRecords:
    """The month records of one fold. Reads raise FileDamagedError.

    Args:
        files: a checkpoint's month files, the oldest of each group first.
        erased: the erased accounts as of that checkpoint.
        purged_end: as in `Flush`; -1 if no file has texts of these accounts.

    Attributes:
        erased: the accounts whose texts are gone.
        pending_bytes: the memory used by records that aren't in a file yet.
    """

    def __init__(
        self, files: Iterable[MonthFile] = (), erased: Erased = NOBODY, purged_end: int = -1
    ) -> None:
        self.erased = erased
        self.purged_end = erased.end if purged_end < 0 else purged_end
        self.pending_bytes = 0
        self._files: dict[FileGroup, list[MonthFile]] = {}
        for file in files:
            self._files.setdefault(group_of(file), []).append(file)
        self._generations: list[_Generation] = [{}]  # new records go to the last generation
        self._dropped_before = 0  # the highest month passed to `drop_before` since the flush began
        self._cache: OrderedDict[tuple[MonthFile, int], Block] = OrderedDict()
        self._months: dict[int, list[int]] = {}  # the cache of `months`, by kind

    # ------------------------------------------------------------ changes by the log

    def add(self, kind: RecordKind, month: int, account: int, record: bytes) -> None:
        """Append a record."""
        self.add_many(kind, month, (account,), (record,))

    def add_many(
        self, kind: RecordKind, month: int, accounts: Sequence[int], records: Sequence[bytes]
    ) -> None:
        """Append one record for each account."""
        if not records:
            return
        new = self._generations[-1].get((kind, month))
        if new is None:
            new = self._generations[-1][kind, month] = _UnwrittenRecords()
            self._months.pop(kind, None)
        for account, record in zip(accounts, records, strict=True):
            new.by_account[account] = [*new.by_account.get(account, ()), record]
        size = sum(map(len, records)) + _RECORD_OVERHEAD * len(records)
        new.size += size
        self.pending_bytes += size

    def drop_before(self, month: int) -> None:
        """Delete the records of all earlier months. The next checkpoint removes their files."""
        self._dropped_before = max(self._dropped_before, month)
        self._set_contents(
            {group: files for group, files in self._files.items() if group.month >= month},
            [{key: new for key, new in one.items() if key[1] >= month} for one in self._generations],
        )

    def _set_contents(self, files: dict[FileGroup, list[MonthFile]], generations: list[_Generation]) -> None:
        self._files, self._generations = files, generations
        self.pending_bytes = sum(new.size for generation in generations for new in generation.values())
        self._cache.clear()
        self._months.clear()

    # ------------------------------------------------------------ reads

    def months(self, kind: RecordKind) -> list[int]:
        """Return the months with records of a kind, ascending. No file is read. Don't change the list."""
        if kind not in self._months:
            found = {month for generation in self._generations for own, month in generation if own == kind}
            self._months[kind] = sorted(found.union(file.month for file in self.files if kind in file.kinds))
        return self._months[kind]

    def of(self, kind: RecordKind, month: int, account: int) -> list[bytes]:
        """Return an account's records, the oldest first. On the event loop, call `load` first."""
        if kind in TEXT_KINDS and self.erased.offset_of(account) >= 0:
            return []
        blocks = [
            self._read_cached_block(file, block)
            for file in self._files_with_kind(kind, month)
            for block in file.blocks(kind, account, account)
        ]
        blocks += [new.by_account for new in self._unwritten_records(kind, month)]
        return [record for block in blocks for record in block.get(account, ())]

    def newest_first(self, kind: RecordKind, month: int, account: int) -> Iterator[bytes]:
        """Yield an account's records of a kind without texts. A file is read only when it is reached."""
        for new in reversed(self._unwritten_records(kind, month)):
            yield from reversed(new.by_account.get(account, ()))
        for file in reversed(self._files_with_kind(kind, month)):
            for block in file.blocks(kind, account, account):
                yield from reversed(self._read_cached_block(file, block).get(account, ()))

    def scan(self, kind: RecordKind, month: int, after: int = -1) -> Iterator[Entry]:
        """Yield the accounts greater than `after` in ascending order, each with its records.

        On the event loop, call `load` first.
        """
        sources = [self._scan_file(file, kind, after) for file in self._files_with_kind(kind, month)]
        entries = _merge_by_account(
            [*sources, *(new.entries(after) for new in self._unwritten_records(kind, month))]
        )
        if kind in TEXT_KINDS and self.erased.end:
            return (entry for entry in entries if self.erased.offset_of(entry[0]) < 0)
        return entries

    async def load(
        self,
        offload: Callable[..., Awaitable[Any]],
        kind: RecordKind | Iterable[RecordKind],
        months: Iterable[int],
        first_account: int = 0,
        last_account: int = limits.ACCOUNT_ID_MAX,
        *,
        count: int | None = None,
    ) -> None:
        """Load a range of accounts' records into the page cache in a thread, so that reads don't block.

        The range is inclusive. With `count`, only that many accounts of each kind and month are loaded. If
        these months have no files, the call doesn't yield to the event loop.
        """
        kinds = [kind] if isinstance(kind, RecordKind) else list(kind)
        wanted = [
            (file, one) for month in months for one in kinds for file in self._files_with_kind(one, month)
        ]
        if wanted and first_account <= last_account:
            await offload(_prefetch_blocks, wanted, max(first_account, 0), last_account, count)

    def _files_with_kind(self, kind: RecordKind, month: int) -> list[MonthFile]:
        files = self._files.get(FileGroup(month, kind in TEXT_KINDS), ())
        return [file for file in files if kind in file.kinds]

    def _unwritten_records(self, kind: RecordKind, month: int) -> list[_UnwrittenRecords]:
        return [generation[kind, month] for generation in self._generations if (kind, month) in generation]

    def _scan_file(self, file: MonthFile, kind: int, after: int) -> Iterator[Entry]:
        for block in file.blocks(kind, after + 1) if after < limits.ACCOUNT_ID_MAX else ():
            yield from (entry for entry in self._read_cached_block(file, block).items() if entry[0] > after)

    def _read_cached_block(self, file: MonthFile, block: int) -> Block:
        # Pop and reinsert are each atomic, which matters because a thread may read the records too.
        found = self._cache.pop((file, block), None) or file.records(block)
        self._cache[file, block] = found
        if len(self._cache) > _CACHED_BLOCKS:
            self._cache.popitem(last=False)
        return found

    # ------------------------------------------------------------ files

    @property
    def files(self) -> list[MonthFile]:
        """The files by month, the oldest of each group first."""
        return files_in_manifest_order(self._files)

    @property
    def names(self) -> list[str]:
        """The names of `files`."""
        return [file.name for file in self.files]

    def begin_flush(self) -> Flush:
        """Start a flush, and return a fixed view of the current records.

        Later records don't belong to the flush. One flush runs at a time.
        """
        generations = [generation for generation in self._generations if generation]
        self._generations, self._dropped_before = [*generations, {}], 0
        return Flush(dict(self._files), generations, self.erased, self.purged_end)

    def end_flush(self, flush: Flush, flushed: Flushed) -> None:
        """Switch to the files that a flush wrote, and free the flushed records. Call it only on success."""
        files, self.purged_end = flushed.files, flushed.purged_end
        if flush.generations or files != flush.files:
            kept = {group: list(own) for group, own in files.items() if group.month >= self._dropped_before}
            self._set_contents(kept, self._generations[-1:])

    def memory_bytes(self) -> int:
        """Return the approximate memory used by new records, cached blocks and open files."""
        of_files = sum(_FILE_OVERHEAD + file.memory_bytes for own in self._files.values() for file in own)
        return self.pending_bytes + 2 * BLOCK_BYTES * len(self._cache) + of_files

    def digest(self) -> int:
        """Return a digest of all records except texts.

        Texts are left out because each replica removes erased texts from its files at a different time.
        """
        for file in self.files:
            if not file.head:
                raise file.damage("its header is corrupt", 0)
        in_files = sum(file.digest for file in self.files if not group_of(file).has_texts)
        return in_files + sum(
            digest_of_records(kind, month, account, records)
            for generation in self._generations
            for (kind, month), new in generation.items()
            if kind not in TEXT_KINDS
            for account, records in new.by_account.items()
        )


def files_in_manifest_order(files: Mapping[FileGroup, Sequence[MonthFile]]) -> list[MonthFile]:
    """Return the month files in the order in which a manifest lists them."""
    return [file for group in sorted(files) for file in files[group]]


def _merge_by_account(sources: Sequence[Iterator[Entry]]) -> Iterator[Entry]:
    """Merge sorted sources by account, concatenating each account's records in source order."""
    if len(sources) == 1:
        yield from sources[0]
        return
    for account, entries in itertools.groupby(heapq.merge(*sources, key=itemgetter(0)), itemgetter(0)):
        yield account, [record for _, records in entries for record in records]


def _prefetch_blocks(
    wanted: Sequence[tuple[MonthFile, int]], first: int, last: int, count: int | None
) -> None:
    for file, kind in wanted:
        # The file may have been merged and removed meanwhile. A read that needs damaged bytes reports them.
        with contextlib.suppress(UnavailableError):
            file.load(kind, first, last, count)
