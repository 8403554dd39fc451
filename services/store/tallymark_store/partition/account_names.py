"""The account names that a partition has registered, and the records that change them.

A partition owns all names whose account numbers fall in it (`tallymark_protocol.values.account_names`). Its
leader registers a name with a NAMES record, so every replica has the same names at the same offset. A number
is never reassigned: a forgotten name leaves a tombstone with its hash, so the name gets the same number if it
returns, and no other name can get that number.

`AccountNames` has two parts. The **table** holds the names as of the folded offset: sorted arrays, which take
about 12 bytes per name plus its text, and a dictionary of the newest names. The **pending changes** come from
records that are not folded yet. A store that stops leading discards them, because those records may never be
committed.
"""

from __future__ import annotations

import hashlib
import heapq
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.messages import ErasureTimes
from tallymark_protocol.values.account_names import numbers_of

Words = npt.NDArray[np.uint64]
Ends = npt.NDArray[np.int64]

_RECENT_MIN: Final = 4_096  # the dictionary is merged into the arrays when its size exceeds both this
_RECENT_DIVISOR: Final = 8  # and the size of the arrays divided by this
_ENTRY_BYTES: Final = 200  # the approximate memory of a name in the dictionary
_DEFERRED_MAX: Final = 1_024
_TOMBSTONE: Final = b"\0"  # the first byte of a tombstone; no name contains this byte
_HASH_PERSONALIZATION: Final = b"tallymark.gone"


class NamesChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The content of a NAMES record."""

    registered: list[tuple[int, bytes]] = []  # number and name
    forgotten: list[int] = []  # the account numbers whose names are removed
    erased: list[int] = []  # the erased accounts, which `forgotten` lists too
    filed: ErasureTimes | None = None  # the times of finished erasures


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(NamesChange).decode


def encode_names(change: NamesChange) -> bytes:
    """Return the payload of a NAMES record."""
    return _encode(change)


def decode_names(payload: bytes) -> NamesChange:
    """Return the change in a NAMES record.

    Raises:
        RemoteProtocolError: a later release has written the record, or its bytes are damaged.
    """
    try:
        return _decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"this software can't read a record of account names: {error}") from error


class Table(NamedTuple):
    """Names sorted by account number. The arrays are immutable, so a thread may read them."""

    numbers: Words
    ends: Ends  # the end of each name in `texts`
    texts: bytes

    def names(self) -> Iterator[tuple[int, bytes]]:
        """Yield each account number with its name or its tombstone."""
        start = 0
        for number, end in zip(self.numbers.tolist(), self.ends.tolist(), strict=True):
            yield number, self.texts[start:end]
            start = end


_EMPTY: Final = Table(np.zeros(0, np.uint64), np.zeros(0, np.int64), b"")


def page_of_names(table: Table, prefix: bytes, after: bytes, limit: int) -> list[tuple[bytes, int]]:
    """Return up to `limit` (name, number) pairs, sorted by name, with `prefix` and above `after`."""
    found = (
        (name, number)
        for number, name in table.names()
        if name > after and name.startswith(prefix) and not name.startswith(_TOMBSTONE)
    )
    return heapq.nsmallest(limit, found)


class AccountNames:
    """The account names of one replica of a partition: the folded table, plus pending changes."""

    def __init__(self, table: Table = _EMPTY) -> None:
        self._table = table
        self._sorted = table.numbers.data  # a memoryview, which `bisect` searches faster than an array
        self._recent: dict[int, bytes] = {}  # folded names that aren't merged into the arrays yet
        self._pending: deque[tuple[int, NamesChange]] = deque()  # unfolded changes, with their offsets
        self._overlay: dict[int, bytes] = {}  # the names and tombstones that the pending changes set
        self._deferred: dict[int, bytes] = {}  # the newest last; only in the memory of the store that led

    @property
    def is_empty(self) -> bool:
        """Whether no account has a name, not even a deferred one."""
        return not len(self) and not self._deferred

    def __len__(self) -> int:
        """Return the number of names and tombstones. A name with a pending change may count twice."""
        return len(self._table.numbers) + len(self._recent) + len(self._overlay)

    @property
    def end(self) -> int:
        """The end offset of the last unfolded NAMES record; 0 if there is none."""
        return self._pending[-1][0] + 1 if self._pending else 0

    @property
    def memory_bytes(self) -> int:
        """Return the bytes of memory that the names take, roughly."""
        table = self._table
        return (
            table.numbers.nbytes
            + table.ends.nbytes
            + len(table.texts)
            + _ENTRY_BYTES * (len(self._recent) + len(self._overlay))
        )

    # ------------------------------------------------------------ reading

    def _name_or_tombstone(self, number: int) -> bytes | None:
        """Return the name or the tombstone of an account number, or None."""
        text = self._overlay.get(number)
        if text is None:
            text = self._recent.get(number)
        if text is None:
            at = bisect_left(self._sorted, number)
            if at < len(self._sorted) and self._sorted[at] == number:
                ends = self._table.ends
                return self._table.texts[int(ends[at - 1]) if at else 0 : int(ends[at])]
        return text

    def name_of(self, number: int) -> str:
        """Return the name of an account number; "" if it has none."""
        text = self._name_or_tombstone(number) or self._deferred.get(number)
        return "" if text is None or text.startswith(_TOMBSTONE) else text.decode()

    def find(
        self, name: bytes, partition_count: int, more: Mapping[int, bytes] = MappingProxyType({})
    ) -> tuple[int, bool]:
        """Return the number that a name has, or would get, and whether the name is registered.

        `more` has further names by number, which the caller is about to register. They count as registered.
        """
        for number in numbers_of(name, partition_count):
            text = more.get(number) or self._name_or_tombstone(number)
            if text is None:
                return number, False
            if text == name:
                return number, True
            if text == _tombstone(name):
                return number, False  # a forgotten name gets its old number back
        raise AssertionError("there are more numbers than names")

    def ever_had_name(self, number: int) -> bool:
        """Return whether an account number has a name, or had a name that was forgotten."""
        return self._name_or_tombstone(number) is not None

    # ------------------------------------------------------------ changes

    def defer(self, number: int, name: bytes) -> bool:
        """Remember an unregistered name for a while, so that its alerts and refusals have the name.

        Return False if the name has to be registered, because another deferred name has the number.
        """
        if self._deferred.pop(number, name) != name:
            return False
        self._deferred[number] = name
        if len(self._deferred) > _DEFERRED_MAX:
            del self._deferred[next(iter(self._deferred))]
        return True

    def drop_deferred(self, number: int) -> None:
        """Forget the deferred name of a number, if it has one."""
        self._deferred.pop(number, None)

    def apply(self, change: NamesChange, offset: int) -> None:
        """Apply the change of the record at `offset` as a pending change. Records come in log order."""
        self._pending.append((offset, change))
        for number in change.forgotten:
            self.drop_deferred(number)
        self._overlay.update(self._entries_set_by(change))

    def advance(self, end_offset: int) -> None:
        """Move the pending changes below `end_offset`, which are now folded, into the table."""
        if not self._pending or self._pending[0][0] >= end_offset:
            return
        changes = []
        while self._pending and self._pending[0][0] < end_offset:
            changes.append(self._pending.popleft()[1])
        self._overlay = {}
        for change in changes:
            self._recent.update(self._entries_set_by(change))
        for _, change in self._pending:
            self._overlay.update(self._entries_set_by(change))
        if len(self._recent) > max(_RECENT_MIN, len(self._table.numbers) // _RECENT_DIVISOR):
            self.table()

    def roll_back(self) -> None:
        """Drop the changes of all records that are not folded."""
        self._pending.clear()
        self._overlay.clear()

    def _entries_set_by(self, change: NamesChange) -> dict[int, bytes]:
        effects = dict(change.registered)
        for number in change.forgotten:
            text = effects.get(number) or self._name_or_tombstone(number)
            if text is not None and not text.startswith(_TOMBSTONE):
                effects[number] = _tombstone(text)
        return effects

    def table(self) -> Table:
        """Return the names as of the folded offset."""
        if self._recent:
            self._table = _merge_recent_names(self._table, self._recent)
            self._sorted = self._table.numbers.data
            self._recent = {}
        return self._table

    # ------------------------------------------------------------ checkpoints and digests

    def parts(self) -> dict[str, npt.NDArray[Any] | bytes]:
        """Return the names as of the folded offset as checkpoint parts; no parts if there is no name."""
        table = self.table()
        if not len(table.numbers):
            return {}
        return {
            "names.numbers": table.numbers,
            "names.ends": table.ends,
            "names.texts": table.texts,
        }

    @classmethod
    def of_parts(cls, parts: Mapping[str, Any]) -> AccountNames:
        """Restore the names from the parts of a checkpoint.

        Raises:
            ValueError: the parts don't fit together.
        """
        if "names.numbers" not in parts:
            return cls()
        numbers: Words = np.asarray(parts["names.numbers"], np.uint64)
        ends: Ends = np.asarray(parts["names.ends"], np.int64)
        texts = bytes(parts["names.texts"])
        is_sound = (
            len(numbers) == len(ends) > 0
            and (np.diff(ends, prepend=0) > 0).all()
            and int(ends[-1]) == len(texts)
            and (numbers[:-1] < numbers[1:]).all()
        )
        if not is_sound:
            raise ValueError("the account names are inconsistent")
        return cls(Table(numbers, ends, texts))

    def digest(self) -> int:
        """Return a 64-bit digest of the names as of the folded offset; 0 where there is no name."""
        table = self.table()
        if not len(table.numbers):
            return 0
        state = hashlib.blake2b(digest_size=8)
        for part in (table.numbers.tobytes(), table.ends.tobytes(), table.texts):
            state.update(part)
        return int.from_bytes(state.digest(), "little")


def _tombstone(name: bytes) -> bytes:
    """Return the tombstone of a forgotten name: a hash that identifies the name if it returns."""
    return _TOMBSTONE + hashlib.blake2b(name, digest_size=16, person=_HASH_PERSONALIZATION).digest()


def _merge_recent_names(table: Table, recent: Mapping[int, bytes]) -> Table:
    """Return a table with the `recent` names added. A recent name replaces the entry with its number."""
    added = sorted(recent.items())
    numbers = np.array([number for number, _ in added], dtype=np.uint64)
    lengths = np.array([len(text) for _, text in added], dtype=np.int64)
    rows = np.searchsorted(table.numbers, numbers)
    starts = np.concatenate([np.zeros(1, np.int64), table.ends])
    replaced = np.zeros(len(table.numbers), dtype=bool)
    pieces: list[bytes | memoryview] = []
    old, done = memoryview(table.texts), 0
    for (number, text), row in zip(added, rows.tolist(), strict=True):
        pieces += (old[done : int(starts[row])], text)
        done = int(starts[row])
        if row < len(table.numbers) and int(table.numbers[row]) == number:
            replaced[row] = True
            done = int(starts[row + 1])
    pieces.append(old[done:])
    kept_numbers, kept_lengths = table.numbers[~replaced], np.diff(starts)[~replaced]
    rows = np.searchsorted(kept_numbers, numbers)
    return Table(
        np.insert(kept_numbers, rows, numbers),
        np.insert(kept_lengths, rows, lengths).cumsum(),
        b"".join(pieces),
    )
