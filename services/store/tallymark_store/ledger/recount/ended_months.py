"""Reads the months of accounts wherever they lie: in the ledger's tables, or shed to month records (ADR 50).

One record has a chain's months that end in one UTC month, and the starting point before them. Reads are right
without `load`, which only keeps them from waiting for the disk.
"""

from __future__ import annotations

import heapq
from collections.abc import Awaitable, Callable, Iterable, Iterator
from itertools import groupby
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.periods.bill_periods import month_number
from tallymark_protocol.periods.boundaries import DAY_NS, Period
from tallymark_store.fold.month_records import MonthRecords, RecordKind
from tallymark_store.ledger.notes import SealedMonth, Settled
from tallymark_store.ledger.storage.starting_points import StartingPoint, Wide, packed, unpacked
from tallymark_store.ledger.storage.tables import number_of
from tallymark_store.ledger.storage.usage_rows import UsageRow, read_usage_row

if TYPE_CHECKING:
    from tallymark_store.ledger.state import Ledger

MONTH_NS_MAX: Final = 35 * DAY_NS  # no month of an account is longer
_KIND: Final = RecordKind.LEDGER_MONTH

SavedRow = tuple[
    int, int, int, int, Wide, Wide, bool
]  # a `UsageRow`, with its other times counted from its start
SavedMonth = tuple[int, int, Wide, Wide, int]  # a `Month`


class Month(NamedTuple):
    """What an account has used of a feature in one of its months."""

    start_ns: int
    end_ns: int
    included: int
    over: int
    hard: int  # the part of `over` that came under a hard limit

    @property
    def figures(self) -> tuple[bytes, bytes, int]:
        """`included`, `over` and `hard`, as messages have them."""
        return int128.to_bytes(self.included), int128.to_bytes(self.over), self.hard


class EndedMonth(msgspec.Struct, frozen=True, array_like=True, gc=False, omit_defaults=True):
    """A month record of the ledger. It has everything from `start` up to the chain's next starting point."""

    place: int  # of the feature
    start: StartingPoint | None = (
        None  # None: the record withdraws earlier ones, whose rows are in the tables again
    )
    saved_rows: list[SavedRow] = []
    saved_months: list[SavedMonth] = []
    notes: list[SealedMonth | Settled] = []

    @classmethod
    def of(
        cls,
        place: int,
        start: StartingPoint,
        rows: Iterable[UsageRow],
        months: Iterable[Month],
        notes: Iterable[SealedMonth | Settled],
    ) -> EndedMonth:
        """Return the record with some contents."""
        saved_rows = [
            (begin, end - begin, last - begin, source, packed(cost), packed(over), bool(withheld))
            for begin, end, last, source, cost, over, withheld in rows
        ]
        saved_months = [(*one[:2], packed(one.included), packed(one.over), one.hard) for one in months]
        return cls(place, start, saved_rows, saved_months, list(notes))

    @property
    def rows(self) -> list[UsageRow]:
        """The usage rows."""
        found = []
        for begin, end, last, source, cost, saved_over, is_withheld in self.saved_rows:
            over = unpacked(saved_over)
            withheld = over if is_withheld else 0
            found.append(UsageRow(begin, begin + end, begin + last, source, unpacked(cost), over, withheld))
        return found

    @property
    def months(self) -> list[Month]:
        """The account's months."""
        return [
            Month(start_ns, end_ns, unpacked(included), unpacked(over), hard)
            for start_ns, end_ns, included, over, hard in self.saved_months
        ]


encode_ended_month: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(EndedMonth).decode


def record_month(end_ns: int) -> int:
    """Return the UTC month of the record that has an account's month with some end."""
    return month_number(end_ns - 1)


def as_sealed(month: Month, notes: Iterable[object]) -> Month:
    """Return a month as it was when a grace period closed it."""
    for note in notes:
        if isinstance(note, SealedMonth) and note.start_ns == month.start_ns:
            return Month(
                *month[:2], int128.from_bytes(note.included), int128.from_bytes(note.over), note.hard
            )
    return month


class EndedMonths(NamedTuple):
    """Reads a ledger with the month records of its partition's fold. Reads raise MonthFileDamagedError."""

    ledger: Ledger
    records: MonthRecords

    def shed_months(self, starts: Period) -> list[int]:
        """Return the UTC months with records that may have the accounts' months which start in a range.

        No file is read.
        """
        shed = self.ledger.shed
        if shed.latest_ns <= starts.start_ns:
            return []
        first, last = month_number(starts.start_ns), month_number(starts.end_ns + MONTH_NS_MAX)
        months = {*self.records.months(_KIND), *(month for month, _ in shed.unfolded)}
        return sorted(month for month in months if first <= month <= last)

    async def load(
        self,
        offload: Callable[..., Awaitable[Any]],
        months: Iterable[int],
        first_account: int,
        last_account: int = limits.ACCOUNT_ID_MAX,
        *,
        count: int | None = None,
    ) -> None:
        """Do `MonthRecords.load` for the ledger's records."""
        await self.records.load(offload, _KIND, months, first_account, last_account, count=count)

    def record(self, account: int, place: int, month: int) -> EndedMonth | None:
        """Return a chain's record of a UTC month."""
        found = [
            *self.records.of(_KIND, month, account),
            *self.ledger.shed.unfolded.get((month, account), ()),
        ]
        latest = next((one for one in map(_decode, reversed(found)) if one.place == place), None)
        return None if latest is None or latest.start is None else latest

    def accounts(self, months: Iterable[int], after: int) -> Iterator[int]:
        """Yield the accounts above one that have a record of any feature in some UTC months, ascending."""
        months = list(months)
        sources: list[Iterable[int]] = [
            (account for account, _ in self.records.scan(_KIND, month, after)) for month in months
        ]
        unfolded = self.ledger.shed.unfolded
        sources.append(sorted(account for month, account in unfolded if account > after and month in months))
        return (account for account, _ in groupby(heapq.merge(*sources)))

    def _record_at(self, account: int, place: int, time_ns: int) -> EndedMonth | None:
        """Return the record of the account's month that has an instant, empty without usage; None if the month isn't shed."""
        ledger = self.ledger
        if ledger.shed.latest_ns <= time_ns or ledger.shed.of(account, place).point.time_ns <= time_ns:
            return None
        month = record_month(ledger.month_of(account, place, max(time_ns, 0)).end_ns)
        return self.record(account, place, month) or EndedMonth(place)

    def month_at(self, account: int, place: int, time_ns: int) -> tuple[Month, Month] | None:
        """Return the account's month that has an instant, and `as_sealed` of it; None if it has had no usage."""
        if (record := self._record_at(account, place, time_ns)) is not None:
            month = next((one for one in record.months if one.start_ns <= time_ns < one.end_ns), None)
            return None if month is None else (month, as_sealed(month, record.notes))
        tables = self.ledger.tables
        first = core.first_grant(tables.native, account, place)
        if first < 0 or (row := core.find_month(tables.native, first, time_ns)) < 0:
            return None
        _, start_ns, end_ns, included, over, hard, *_ = tables.months[row].item()
        month = Month(start_ns, end_ns, number_of(included), number_of(over), hard)
        return month, as_sealed(month, self.ledger.notes.of(account, place, SealedMonth))

    def sealed_months(self, account: int, place: int, shed_months: Iterable[int]) -> list[Month]:
        """Return `as_sealed` of a chain's months that lie in the tables, or in the records of some UTC months."""
        ledger, found = self.ledger, []
        if (first := core.first_grant(ledger.tables.native, account, place)) < 0:
            return []
        for month in shed_months:
            if (record := self.record(account, place, month)) is not None:
                found += [as_sealed(one, record.notes) for one in record.months]
        notes, shed_ns = (
            ledger.notes.of(account, place, SealedMonth),
            ledger.shed.of(account, place).point.time_ns,
        )
        found += [as_sealed(Month(*one), notes) for one in ledger.months_of(first) if one[1] > shed_ns]
        return sorted(found)

    def rows_in(self, account: int, place: int, month: Period) -> list[UsageRow]:
        """Return the usage rows of an account's month. The account has a grant, or usage."""
        if (record := self._record_at(account, place, month.start_ns)) is not None:
            return [row for row in record.rows if month.start_ns <= row.start_ns < month.end_ns]
        tables = self.ledger.tables
        usages = tables.usages
        starts = usages["start_ns"]
        return [
            read_usage_row(usages, row)
            for row in tables.usage_chain(core.first_grant(tables.native, account, place))
            if month.start_ns <= starts.item(row) < month.end_ns
        ]
