"""Reservations: amounts of features that are held for an account until they are settled, released or expired.

Like the rest of the ledger, reservations are at the judge's offset, and the changes of uncommitted records
can be rolled back. Expiry is passive: a reservation no longer counts for records appended at or after its
expiry time, and nothing runs at that time. A chain's reservations are sorted by expiry, so a take reads only
the open ones.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter, deque
from typing import Final, NamedTuple

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.chunks.sections import property_set
from tallymark_protocol.definitions.features import SHARE_PROPERTIES
from tallymark_protocol.periods.boundaries import DAY_NS

_OF_SHARE: Final = property_set(SHARE_PROPERTIES.items())
_LATE_NS: Final = 7 * DAY_NS
RESERVATION_BYTES: Final = 380  # without its properties
_BLOCK_BYTES: Final = 400
_CHAIN_BYTES: Final = 600
# `commit` drops expired reservations this often, and when their memory has doubled to at least this size.
_SWEEP_NS: Final = DAY_NS // 24
_SWEEP_BYTES_MIN: Final = 400_000


class Reservation(NamedTuple):
    """An amount of a feature that is held for an account."""

    amount: int
    expires_ns: int
    properties: bytes = b""  # the encoded properties by which caps count the reserved usage
    made_ns: int = 0  # when it was made; 0 before rules version 13, or if the feature isn't recounted
    outlasts_ns: int = 0  # when the account's grants first change before the reservation expires; 0: never
    block: bytes = b""  # the `block_digest` of its attempt; empty unless another block may take it over

    @property
    def is_share(self) -> bool:
        """Whether a client answers local takes from the reservation."""
        return self.properties == _OF_SHARE

    @property
    def retained_until_ns(self) -> int:
        """Until when the ledger remembers the reservation.

        A reservation that outlasts a change of grants is remembered past its expiry, because a client's queue
        may deliver the settlement late. So is a block's, because its job may be delivered again late.
        """
        return self.expires_ns + _LATE_NS if self.outlasts_ns or self.block else self.expires_ns

    @property
    def memory_bytes(self) -> int:
        """The approximate memory use, with a block's digest and last sign of life."""
        return RESERVATION_BYTES + len(self.properties) + (_BLOCK_BYTES if self.block else 0)


class ReservationRow(NamedTuple):
    """A reservation with its account, feature and key."""

    account: int
    feature_index: int
    key: bytes  # the hash of the reservation's id, from `key_of`
    held: Reservation


class _StoredReservation(msgspec.Struct, array_like=True):
    account: int
    feature_index: int
    key: bytes
    amount: int
    expires_ns: int
    properties: bytes = b""
    made_ns: int = 0
    outlasts_ns: int = 0
    block: bytes = b""


def _stored_fields(held: Reservation) -> tuple[object, ...]:
    """Return a reservation's fields without the unset ones at the end, as earlier releases store them."""
    if held.block:
        return held
    if held.made_ns:
        return held[:5]
    return held[:3] if held.properties else held[:2]


_ByExpiry = list[tuple[int, bytes, Reservation]]  # the expiry time, the key and the reservation; sorted


class _Chain(NamedTuple):
    """An account's reservations of a feature. Each is in `by_key` and in one of the lists."""

    by_key: dict[bytes, Reservation]
    blocks: _ByExpiry
    others: _ByExpiry

    def list_for(self, held: Reservation) -> _ByExpiry:
        return self.blocks if held.block else self.others


def _expired_count(entries: _ByExpiry, now_ns: int) -> int:
    return bisect_left(entries, (now_ns + 1,))


class Reservations:
    """The reservations of one replica of a partition."""

    def __init__(self) -> None:
        self._chains: dict[tuple[int, int], _Chain] = {}  # by account and feature index
        self._open_until_ns = 0  # no reservation expires later
        self._bytes = 0  # of the reservations, without their chains
        self._swept_ns = 0
        self._sweep_bytes = _SWEEP_BYTES_MIN  # the `_bytes` at which expired reservations are dropped
        # The undo log: offset, account, feature index, key, and the former reservation or None.
        self._undo_log: deque[tuple[int, int, int, bytes, Reservation | None]] = deque()

    def __bool__(self) -> bool:
        return self._bytes > 0

    @property
    def memory_bytes(self) -> int:
        """The approximate memory use of the reservations."""
        return _CHAIN_BYTES * len(self._chains) + self._bytes

    def largest(self, count: int) -> list[tuple[int, int]]:
        """Return the accounts whose reservations take the most memory, each with those bytes."""
        found = Counter[int]()
        for (account, _), chain in self._chains.items():
            found[account] += sum(one.memory_bytes for one in chain.by_key.values())
        return found.most_common(count)

    def may_have_open(self, now_ns: int) -> bool:
        """Return False if it is certain that no account has an open reservation."""
        return self._bytes > 0 and now_ns < self._open_until_ns

    def total(self, account: int, feature_index: int, now_ns: int) -> int:
        """Return how much an account has reserved of a feature."""
        if (account, feature_index) not in self._chains:
            return 0
        return sum([one.amount for one in self.open(account, feature_index, now_ns)])

    def open(self, account: int, feature_index: int, now_ns: int) -> list[Reservation]:
        """Return an account's reservations of a feature that haven't expired."""
        if (chain := self._chains.get((account, feature_index))) is None:
            return []
        return [
            held
            for entries in (chain.blocks, chain.others)
            if entries
            for _, _, held in entries[_expired_count(entries, now_ns) :]
        ]

    def of(self, account: int, feature_index: int) -> dict[bytes, Reservation]:
        """Return an account's reservations of a feature by key, including expired ones."""
        chain = self._chains.get((account, feature_index))
        return {} if chain is None else chain.by_key

    def find(self, account: int, feature_index: int, key: bytes, now_ns: int) -> Reservation | None:
        """Return a reservation; None if it doesn't exist or has expired."""
        found = self.of(account, feature_index).get(key)
        return found if found is not None and found.expires_ns > now_ns else None

    def remembered(self, account: int, feature_index: int, key: bytes, now_ns: int) -> Reservation | None:
        """Do as `find` does, but also return an expired reservation that the ledger still remembers."""
        found = self.of(account, feature_index).get(key)
        return found if found is not None and found.retained_until_ns > now_ns else None

    def make_room_for_block(self, offset: int, account: int, feature_index: int, now_ns: int) -> None:
        """Forget the oldest of an account's expired blocks if it has too many, for the record at `offset`.

        Blocks past their 7 days don't count, because replicas drop them at different times.
        """
        if (chain := self._chains.get((account, feature_index))) is not None:
            oldest = _expired_count(chain.blocks, now_ns - _LATE_NS)
            if _expired_count(chain.blocks, now_ns) - oldest >= limits.EXPIRED_BLOCKS_MAX:
                self.put(offset, account, feature_index, chain.blocks[oldest][1], None)

    def put(
        self, offset: int, account: int, feature_index: int, key: bytes, held: Reservation | None
    ) -> None:
        """Store a reservation for the record at `offset`, or remove it if `held` is None."""
        self._undo_log.append((offset, account, feature_index, key, self.of(account, feature_index).get(key)))
        self._set_or_remove(account, feature_index, key, held)

    def _set_or_remove(self, account: int, feature_index: int, key: bytes, held: Reservation | None) -> None:
        if (chain := self._chains.get((account, feature_index))) is None:
            chain = self._chains[account, feature_index] = _Chain({}, [], [])
        if (former := chain.by_key.pop(key, None)) is not None:
            entries = chain.list_for(former)
            del entries[bisect_left(entries, (former.expires_ns, key))]
            self._bytes -= former.memory_bytes
        if held is not None:
            chain.by_key[key] = held
            insort(chain.list_for(held), (held.expires_ns, key, held))
            self._bytes += held.memory_bytes
            self._open_until_ns = max(self._open_until_ns, held.expires_ns)
        elif not chain.by_key:
            del self._chains[account, feature_index]

    def commit(self, end_offset: int, append_ns: int) -> None:
        """Trim the undo log below `end_offset`, and occasionally drop expired reservations."""
        while self._undo_log and self._undo_log[0][0] < end_offset:
            self._undo_log.popleft()
        if self._bytes >= self._sweep_bytes or append_ns - self._swept_ns >= _SWEEP_NS:
            for (account, feature_index), (_, blocks, others) in list(self._chains.items()):
                expired = blocks[: _expired_count(blocks, append_ns - _LATE_NS)]
                for _, key, held in expired + others[: _expired_count(others, append_ns)]:
                    if held.retained_until_ns <= append_ns:
                        self._set_or_remove(account, feature_index, key, None)
            self._swept_ns, self._sweep_bytes = append_ns, max(2 * self._bytes, _SWEEP_BYTES_MIN)

    def roll_back(self, folded_offset: int) -> None:
        """Undo the changes of the records from an offset on."""
        while self._undo_log and self._undo_log[-1][0] >= folded_offset:
            self._set_or_remove(*self._undo_log.pop()[1:])

    def _all_rows(self) -> list[ReservationRow]:
        return [
            ReservationRow(account, feature_index, key, held)
            for (account, feature_index), chain in self._chains.items()
            for key, held in chain.by_key.items()
        ]

    def encode(self, folded_offset: int, last_ns: int) -> bytes:
        """Serialise the reservations as of the folded offset; b"" if there are none.

        `last_ns` is the append time of the last folded record.
        """
        known: dict[tuple[int, int, bytes], Reservation | None] = {
            entry[:3]: entry.held for entry in self._all_rows()
        }
        for offset, account, feature_index, key, before in reversed(self._undo_log):
            if offset >= folded_offset:
                known[account, feature_index, key] = before
        listed = sorted(
            (*name, *_stored_fields(held))
            for name, held in known.items()
            if held is not None and held.retained_until_ns > last_ns
        )
        return msgspec.msgpack.encode(listed) if listed else b""

    def load(self, data: bytes) -> None:
        """Load the output of `encode`. Raises msgspec.DecodeError for other bytes."""
        for one in msgspec.msgpack.decode(data, type=list[_StoredReservation]) if data else ():
            account, feature_index, key, *held = msgspec.structs.astuple(one)
            self._set_or_remove(account, feature_index, key, Reservation(*held))
