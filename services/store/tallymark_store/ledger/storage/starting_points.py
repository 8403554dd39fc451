"""Starting points: the balances from which a recount continues after earlier months were shed (ADR 50).

Memory keeps one summary for each chain with shed months. Like the rest of the ledger, the summaries are at
the judge's offset.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final
from weakref import WeakSet

import msgspec

from tallymark_protocol.arithmetic import int128
from tallymark_store.fold.tables.account_maps import AccountMap
from tallymark_store.ledger.rules.rollover import Carried

PackedInt128 = int | bytes  # a 128-bit number, as bytes only if it doesn't fit in 64 bits
# The fields of a `WindowCounter`, in their order.
SavedCounter = tuple[int, int, PackedInt128, PackedInt128, int | None, bool, Carried, PackedInt128]


def pack_int128(number: int) -> PackedInt128:
    """Return a 128-bit number in a form that MessagePack can encode."""
    return number if -(2**63) <= number < 2**63 else int128.to_bytes(number)


def unpack_int128(number: PackedInt128) -> int:
    """Return the number that `pack_int128` has encoded."""
    return number if isinstance(number, int) else int128.from_bytes(number)


class SavedDebt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of a `DebtReplay`, which describes the fields."""

    owed: list[tuple[str, PackedInt128]] = []
    payments: list[tuple[tuple[int, str], int]] = []
    in_windows: list[tuple[tuple[int, int], PackedInt128]] = []


class StartingPoint(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of a replay at the end of one of an account's billing months."""

    time_ns: int  # the end of the last billing month that ends in or before `month`
    month: int  # the UTC month of the month record that ends at this point
    # `AccountGrants.digest_before(time_ns)`. None: no replay can start here, because later usage was settled
    # against an earlier window, or because earlier rows have yet to be measured.
    terms: bytes | None
    rule: int = 0  # `DefaultAllowance.rule` of the default allowance's counters
    counters: list[tuple[int, list[SavedCounter]]] = []  # pairs of a grant's offset and its counters
    debt: SavedDebt | None = None  # None: nothing is owed, and no grant has paid debt


ORIGIN: Final = StartingPoint(0, -1, b"")  # the start of a chain without shed months


class ShedLoad(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A load that has usage rows in shed months."""

    source: int
    first_ns: int  # the start of its first shed row
    last_ns: int  # the start of its last shed row
    spans: list[int]  # the ranges of event time in which the load counted when it was shed


class ShedSummary(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What memory keeps of a chain's shed months."""

    point: StartingPoint  # the months from this point on are in the tables
    first_month: int = 0  # a lower bound on the UTC months of the chain's month records
    first_ns: int = 0  # a lower bound on the starts of the shed usage rows
    last_ns: int = -1  # an upper bound on the event times of the shed usage
    loads: list[ShedLoad] = []
    # The `used_ns` of the shed `LateSettlement` notes. The usage rows of late events must end at these
    # instants.
    settled: list[int] = []


NOTHING_SHED: Final = ShedSummary(ORIGIN)

encode_summary: Final = msgspec.msgpack.Encoder().encode
decode_summary: Final = msgspec.msgpack.Decoder(ShedSummary).decode
_encode_bytes: Final = msgspec.msgpack.encode
_decode_bytes: Final = msgspec.msgpack.Decoder(bytes).decode


class ShedChanges:
    """Collects the accounts whose shed months of a feature change, for as long as somebody keeps it."""

    def __init__(self, feature_index: int) -> None:
        self.feature_index = feature_index
        self.accounts: set[int] = set()


class ShedSummaries:
    """The `ShedSummary` of each chain of one ledger.

    Attributes:
        latest_ns: an upper bound on the times of all starting points.
        unfolded: by UTC month and account, the month records that are in the log but not yet in the fold, the
            oldest first.
        debtors: by feature index, the accounts whose starting points have had open debt.
    """

    def __init__(self, encoded: bytes = b"") -> None:
        """Start empty, or from the output of `encode`. Raises msgspec.DecodeError for other bytes."""
        self.latest_ns = 0
        self.unfolded: dict[tuple[int, int], list[bytes]] = {}
        self.debtors: dict[int, set[int]] = {}
        self._by_feature: dict[int, AccountMap] = {}  # each value is an encoded summary, encoded as bytes
        self._watchers: WeakSet[ShedChanges] = WeakSet()
        self._with_loads: set[tuple[int, int]] = set()  # the chains that have had a `ShedLoad`
        self._loads: set[int] = set()  # the sources of those loads
        # The undo log: offset, account, feature index, the former summary, and the months of new month
        # records.
        self._undo_log: deque[tuple[int, int, int, bytes | None, list[int]]] = deque()
        stored = msgspec.msgpack.decode(encoded, type=dict[int, dict[int, bytes]]) if encoded else {}
        for feature_index, summaries in stored.items():
            for account, summary in summaries.items():
                self._set_summary(account, feature_index, summary)

    @property
    def memory_bytes(self) -> int:
        """The approximate memory use of the summaries."""
        return sum(one.memory_bytes for one in self._by_feature.values())

    def _encoded(self, account: int, feature_index: int) -> bytes | None:
        found = self._by_feature[feature_index].get(account) if feature_index in self._by_feature else None
        return None if found is None else _decode_bytes(found)

    def of(self, account: int, feature_index: int) -> ShedSummary:
        """Return the summary of a chain."""
        found = self._encoded(account, feature_index)
        return NOTHING_SHED if found is None else decode_summary(found)

    def accounts(self, feature_index: int) -> Sequence[int]:
        """Return the accounts that have shed months of a feature."""
        return self._by_feature[feature_index].accounts if feature_index in self._by_feature else ()

    def watch(self, feature_index: int) -> ShedChanges:
        """Return an object that collects the accounts whose summaries or month records change from now on."""
        self._watchers.add(changes := ShedChanges(feature_index))
        return changes

    def chains_with_loads(self, sources: Collection[int]) -> Iterator[tuple[int, int]]:
        """Yield the chains that have shed usage rows of any of the given loads."""
        for chain in () if self._loads.isdisjoint(sources) else sorted(self._with_loads):
            if any(load.source in sources for load in self.of(*chain).loads):
                yield chain

    def put(
        self, offset: int, account: int, feature_index: int, summary: bytes, records: list[tuple[int, bytes]]
    ) -> None:
        """Store a chain's summary and its new month records, for the log record at `offset`."""
        former = self._encoded(account, feature_index)
        self._set_summary(account, feature_index, summary)
        self._undo_log.append((offset, account, feature_index, former, [month for month, _ in records]))
        for month, record in records:
            self.unfolded.setdefault((month, account), []).append(record)

    def _set_summary(self, account: int, feature_index: int, encoded: bytes | None) -> None:
        if feature_index not in self._by_feature:
            self._by_feature[feature_index] = AccountMap(compresses=True)
        self._by_feature[feature_index].put(account, None if encoded is None else _encode_bytes(encoded))
        for watcher in self._watchers or ():
            if watcher.feature_index == feature_index:
                watcher.accounts.add(account)
        if encoded is None:
            return
        summary = decode_summary(encoded)
        self.latest_ns = max(self.latest_ns, summary.point.time_ns)
        if summary.point.debt is not None and summary.point.debt.owed:
            self.debtors.setdefault(feature_index, set()).add(account)
        if summary.loads:
            self._with_loads.add((account, feature_index))
            self._loads.update(load.source for load in summary.loads)

    def commit(self, end_offset: int) -> None:
        """Trim the undo log below `end_offset`. The fold has the month records of those log records now."""
        while self._undo_log and self._undo_log[0][0] < end_offset:
            _, account, _, _, months = self._undo_log.popleft()
            self._drop_unfolded_records(account, months, 0)

    def roll_back(self, folded_offset: int) -> None:
        """Undo the changes of the records from an offset on."""
        while self._undo_log and self._undo_log[-1][0] >= folded_offset:
            _, account, feature_index, former, months = self._undo_log.pop()
            self._set_summary(account, feature_index, former)
            self._drop_unfolded_records(account, months, -1)

    def _drop_unfolded_records(self, account: int, months: list[int], position: int) -> None:
        for month in months:
            del self.unfolded[month, account][position]
            if not self.unfolded[month, account]:
                del self.unfolded[month, account]

    def encode(self, folded_offset: int, keeps: Callable[[int], bool] | None = None) -> bytes:
        """Serialise the summaries as of the folded offset; b"" if there are none.

        `keeps` filters accounts.
        """
        former: dict[int, dict[int, bytes | None]] = {feature_index: {} for feature_index in self._by_feature}
        for offset, account, feature_index, summary, _ in reversed(self._undo_log):
            if offset < folded_offset:
                break
            former[feature_index][account] = None if summary is None else _encode_bytes(summary)
        by_feature = {
            feature_index: msgspec.Raw(encoded)
            for feature_index, summaries in sorted(self._by_feature.items())
            if (encoded := summaries.encode(former[feature_index], keeps))
        }
        return msgspec.msgpack.encode(by_feature) if by_feature else b""
