"""Starting points: the balances from which recounts go on once a chain's ended months are shed to month records (ADR 50).

Memory keeps one summary for each chain with shed months. Like the rest of the ledger, the summaries are at
the judge's offset.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator
from typing import Final

import msgspec

from tallymark_protocol.arithmetic import int128
from tallymark_store.ledger.rules.rollover import Carried

Wide = int | bytes  # a number of 128 bits, as bytes only where MessagePack has no room for it
# The fields of an `account_grants.Counter`.
SavedCounter = tuple[int, int, Wide, Wide, int | None, bool, Carried, Wide]

_SUMMARY_OVERHEAD: Final = 130  # bytes of the Python objects around an encoded summary


def packed(number: int) -> Wide:
    """Return a number as it is stored."""
    return number if -(2**63) <= number < 2**63 else int128.to_bytes(number)


def unpacked(number: Wide) -> int:
    """Return a stored number."""
    return number if isinstance(number, int) else int128.from_bytes(number)


class StartingPoint(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a replay has found by the end of one of an account's months."""

    time_ns: int  # the end of the account's last month that ends in or before `month`
    month: int  # the UTC month of the record that ends here
    # `AccountGrants.digest_before` of that instant; None: no replay can start here, as a settlement has drawn
    # across it.
    terms: bytes | None
    rule: int = 0  # as in `Source`
    counters: list[tuple[int, list[SavedCounter]]] = []  # after the offset of their source


ORIGIN: Final = StartingPoint(0, -1, b"")  # before all usage, or at the opening balance


class ShedLoad(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A load that has shed usage rows."""

    source: int
    first_ns: int  # the start of its first row
    last_ns: int  # that of its last row
    spans: list[int]  # in which the shed months have counted the load


class ShedSummary(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What memory keeps of a chain's shed months."""

    point: StartingPoint  # the tables have the months from this point on
    first_month: int = 0  # no record has an earlier month
    first_ns: int = 0  # no shed row starts earlier
    last_ns: int = -1  # no shed event is later
    loads: list[ShedLoad] = []
    settled: list[int] = []  # the `used_ns` of the shed `Settled` notes, which bound the rows of late events


NOTHING_SHED: Final = ShedSummary(ORIGIN)

encode_summary: Final = msgspec.msgpack.Encoder().encode
decode_summary: Final = msgspec.msgpack.Decoder(ShedSummary).decode


class ShedSummaries:
    """The summaries of one ledger.

    Attributes:
        latest_ns: no starting point is later.
        unfolded: by month and account, the month records of log records that the fold lacks, the oldest
            first.
        memory_bytes: about the memory of the summaries.
    """

    def __init__(self, encoded: bytes = b"") -> None:
        """Begin with what `encode` has returned. Raises msgspec.DecodeError for other bytes."""
        self.latest_ns = self.memory_bytes = 0
        self.unfolded: dict[tuple[int, int], list[bytes]] = {}
        self._by_place: dict[int, dict[int, bytes]] = {}  # by account
        self._with_loads: set[tuple[int, int]] = set()  # the chains that have had a `ShedLoad`
        self._loads: set[int] = set()  # their sources
        # By uncommitted records: offset, account, place, the former summary, and the months of the new month
        # records.
        self._changes: deque[tuple[int, int, int, bytes | None, list[int]]] = deque()
        stored = msgspec.msgpack.decode(encoded, type=dict[int, dict[int, bytes]]) if encoded else {}
        for place, summaries in stored.items():
            for account, summary in summaries.items():
                self._set(account, place, summary)

    def of(self, account: int, place: int) -> ShedSummary:
        """Return the summary of a chain."""
        found = self._by_place[place].get(account) if place in self._by_place else None
        return NOTHING_SHED if found is None else decode_summary(found)

    def with_loads(self, sources: Collection[int]) -> Iterator[tuple[int, int]]:
        """Yield the chains that have shed rows of some loads."""
        for chain in () if self._loads.isdisjoint(sources) else sorted(self._with_loads):
            if any(load.source in sources for load in self.of(*chain).loads):
                yield chain

    def put(
        self, offset: int, account: int, place: int, summary: bytes, records: list[tuple[int, bytes]]
    ) -> None:
        """Take a chain's summary, and its new month records, from the log record at an offset."""
        former = self._by_place.get(place, {}).get(account)
        self._set(account, place, summary)
        self._changes.append((offset, account, place, former, [month for month, _ in records]))
        for month, record in records:
            self.unfolded.setdefault((month, account), []).append(record)

    def _set(self, account: int, place: int, encoded: bytes | None) -> None:
        summaries = self._by_place.setdefault(place, {})
        if (former := summaries.get(account)) is not None:
            self.memory_bytes -= len(former) + _SUMMARY_OVERHEAD
        if encoded is None:
            del summaries[account]
            return
        summary, summaries[account] = decode_summary(encoded), encoded
        self.memory_bytes += len(encoded) + _SUMMARY_OVERHEAD
        self.latest_ns = max(self.latest_ns, summary.point.time_ns)
        if summary.loads:
            self._with_loads.add((account, place))
            self._loads.update(load.source for load in summary.loads)

    def commit(self, end_offset: int) -> None:
        """Forget the changes of the records below an offset, which are folded."""
        while self._changes and self._changes[0][0] < end_offset:
            _, account, _, _, months = self._changes.popleft()
            self._forget_unfolded(account, months, 0)

    def roll_back(self, applied: int) -> None:
        """Take back the changes of the records from an offset on."""
        while self._changes and self._changes[-1][0] >= applied:
            _, account, place, former, months = self._changes.pop()
            self._set(account, place, former)
            self._forget_unfolded(account, months, -1)

    def _forget_unfolded(self, account: int, months: list[int], position: int) -> None:
        for month in months:
            del self.unfolded[month, account][position]
            if not self.unfolded[month, account]:
                del self.unfolded[month, account]

    def encode(self, applied: int, keeps: Callable[[int], bool] | None = None) -> bytes:
        """Return the summaries as of the folded offset, of all accounts or of some; empty where there are none."""
        by_place = {place: dict(summaries) for place, summaries in sorted(self._by_place.items())}
        for offset, account, place, former, _ in reversed(self._changes):
            if offset < applied:
                break
            if former is None:
                del by_place[place][account]
            else:
                by_place[place][account] = former
        if keeps is not None:
            by_place = {
                place: {account: one for account, one in summaries.items() if keeps(account)}
                for place, summaries in by_place.items()
            }
        by_place = {place: summaries for place, summaries in by_place.items() if summaries}
        return msgspec.msgpack.encode(by_place) if by_place else b""
