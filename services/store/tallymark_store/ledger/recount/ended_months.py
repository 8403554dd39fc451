"""Reads the billing months of accounts, from the ledger's tables or from shed month records (ADR 50).

One month record has those of a chain's billing months that end in one UTC month, and the starting point
before them. Calling `load` first is optional: it only keeps a read from blocking on the disk.
"""

from __future__ import annotations

import heapq
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import chain, groupby
from typing import Any, Final, NamedTuple

import msgspec

from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.periods.bill_periods import month_number
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.fold.month_records import MonthRecords, RecordKind
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.ledger.notes import MonthNote, SealedMonth, SealedMonthWithDebt
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.starting_points import (
    PackedInt128,
    StartingPoint,
    pack_int128,
    unpack_int128,
)
from tallymark_store.ledger.storage.tables import read_month
from tallymark_store.ledger.storage.usage_rows import UsageRow, read_usage_row

_RECORD_KIND: Final = RecordKind.LEDGER_MONTH

# A `UsageRow`, with `end_ns` and `last_ns` relative to `start_ns`.
SavedRow = tuple[int, int, int, int, PackedInt128, PackedInt128, bool]
SavedMonth = tuple[int, int, PackedInt128, PackedInt128, int]  # the fields of a `Month` up to `hard`


class Month(NamedTuple):
    """An account's usage of a feature in one billing month."""

    start_ns: int
    end_ns: int
    included: int
    over: int
    hard: int  # the part of `over` that arose under a hard limit
    debt_incurred: int = 0  # the part of `hard` that became debt
    debt_paid: int = 0  # by one-time grants, less the debt that refunds have reopened

    @property
    def figures(self) -> tuple[bytes, bytes, int]:
        """`included`, `over` and `hard`, encoded as in messages and records."""
        return int128.to_bytes(self.included), int128.to_bytes(self.over), self.hard

    @property
    def debt(self) -> tuple[int, int]:
        """`debt_incurred` and `debt_paid`."""
        return self.debt_incurred, self.debt_paid

    def sealed_note(self, offset: int, account: int, feature_index: int) -> SealedMonth:
        """Return the note that keeps these figures as the sealed ones."""
        fields = offset, account, feature_index, self.start_ns, *self.figures
        return SealedMonthWithDebt(*fields, *self.debt) if any(self.debt) else SealedMonth(*fields)


class EndedMonth(msgspec.Struct, frozen=True, array_like=True, gc=False, omit_defaults=True):
    """A month record of the ledger: a chain's data from the starting point `start` up to the next one."""

    feature_index: int
    # None: a tombstone for the earlier records of this month, whose rows are back in the tables.
    start: StartingPoint | None = None
    saved_rows: list[SavedRow] = []
    saved_months: list[SavedMonth] = []
    notes: list[MonthNote] = []
    debts: dict[int, tuple[int, int]] = {}  # `Month.debt` by the month's start, unless it is zero

    @classmethod
    def of(
        cls,
        feature_index: int,
        start: StartingPoint,
        rows: Iterable[UsageRow],
        months: Sequence[Month],
        notes: Iterable[MonthNote],
    ) -> EndedMonth:
        """Build a month record from decoded rows, months and notes."""
        saved_rows = [
            (begin, end - begin, last - begin, source, pack_int128(cost), pack_int128(over), bool(withheld))
            for begin, end, last, source, cost, over, withheld in rows
        ]
        saved_months = [
            (*one[:2], pack_int128(one.included), pack_int128(one.over), one.hard) for one in months
        ]
        debts = {one.start_ns: one.debt for one in months if any(one.debt)}
        return cls(feature_index, start, saved_rows, saved_months, list(notes), debts)

    @property
    def rows(self) -> list[UsageRow]:
        """The usage rows."""
        found = []
        for begin, end, last, source, cost, saved_over, is_withheld in self.saved_rows:
            over = unpack_int128(saved_over)
            withheld = over if is_withheld else 0
            found.append(
                UsageRow(begin, begin + end, begin + last, source, unpack_int128(cost), over, withheld)
            )
        return found

    @property
    def months(self) -> list[Month]:
        """The billing months."""
        return [
            Month(
                start_ns,
                end_ns,
                unpack_int128(included),
                unpack_int128(over),
                hard,
                *self.debts.get(start_ns, (0, 0)),
            )
            for start_ns, end_ns, included, over, hard in self.saved_months
        ]


encode_ended_month: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(EndedMonth).decode


def shed_record_month(end_ns: int) -> int:
    """Return the UTC month whose month record holds a billing month that ends at `end_ns`."""
    return month_number(end_ns - 1)


def as_sealed(month: Month, notes: Iterable[object]) -> Month:
    """Return a month's usage at the time of sealing: from its `SealedMonth` note, or else `month` itself."""
    for note in notes:
        if isinstance(note, SealedMonth) and note.start_ns == month.start_ns:
            debt = (note.debt_incurred, note.debt_paid) if isinstance(note, SealedMonthWithDebt) else (0, 0)
            return Month(
                *month[:2], int128.from_bytes(note.included), int128.from_bytes(note.over), note.hard, *debt
            )
    return month


class EndedMonths(NamedTuple):
    """Reads a ledger together with its partition's month records. Reads may raise FileDamagedError."""

    ledger: LedgerState
    records: MonthRecords

    def shed_months(self, starts: Period) -> list[int]:
        """Return the UTC months whose records may have billing months that start in `starts`.

        Reads no file.
        """
        shed = self.ledger.shed
        if shed.latest_ns <= starts.start_ns:
            return []
        first, last = month_number(starts.start_ns), month_number(starts.end_ns + limits.MONTH_NS_MAX)
        months = {*self.records.months(_RECORD_KIND), *(month for month, _ in shed.unfolded)}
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
        """Load the ledger's month records of some months and accounts into memory."""
        await self.records.load(offload, _RECORD_KIND, months, first_account, last_account, count=count)

    def record(self, account: int, feature_index: int, month: int) -> EndedMonth | None:
        """Return a chain's month record for a UTC month; None if it has none."""
        found = chain(
            reversed(self.ledger.shed.unfolded.get((month, account), ())),
            self.records.newest_first(_RECORD_KIND, month, account),
        )
        try:
            latest = next((one for one in map(_decode, found) if one.feature_index == feature_index), None)
        except FileDamagedError:
            if self._has_record(account, feature_index, month):
                raise
            return None
        return None if latest is None or latest.start is None else latest

    def _has_record(self, account: int, feature_index: int, month: int) -> bool:
        """Return whether a chain has a record in a month, by the starting points of its later records."""
        point = self.ledger.shed.of(account, feature_index).point
        while point.month > month:
            later = self.record(account, feature_index, point.month)
            if later is None or later.start is None:
                return True
            point = later.start
        return point.month == month

    def accounts(self, months: Iterable[int], after: int) -> Iterator[int]:
        """Yield in order the accounts above `after` with a month record of any feature in some months."""
        months = list(months)
        sources: list[Iterable[int]] = [
            (account for account, _ in self.records.scan(_RECORD_KIND, month, after)) for month in months
        ]
        unfolded = self.ledger.shed.unfolded
        sources.append(sorted(account for month, account in unfolded if account > after and month in months))
        return (account for account, _ in groupby(heapq.merge(*sources)))

    def _shed_record_at(self, account: int, feature_index: int, time_ns: int) -> EndedMonth | None:
        """Return the month record with the billing month that contains `time_ns`; None if it isn't shed.

        A shed month without usage gives an empty record.
        """
        ledger = self.ledger
        if (
            ledger.shed.latest_ns <= time_ns
            or ledger.shed.of(account, feature_index).point.time_ns <= time_ns
        ):
            return None
        month = shed_record_month(ledger.month_of(account, feature_index, max(time_ns, 0)).end_ns)
        return self.record(account, feature_index, month) or EndedMonth(feature_index)

    def month_at(self, account: int, feature_index: int, time_ns: int) -> tuple[Month, Month] | None:
        """Return the current and the sealed usage of the billing month at `time_ns`; None without usage."""
        if (record := self._shed_record_at(account, feature_index, time_ns)) is not None:
            month = next((one for one in record.months if one.start_ns <= time_ns < one.end_ns), None)
            return None if month is None else (month, as_sealed(month, record.notes))
        tables = self.ledger.tables
        first = core.first_grant(tables.native, account, feature_index)
        if first < 0 or (row := core.find_month(tables.native, first, time_ns)) < 0:
            return None
        month = Month(*read_month(tables.months[row]))
        return month, as_sealed(month, self.ledger.notes.of(account, feature_index, SealedMonth))

    def sealed_months(self, account: int, feature_index: int, shed_months: Iterable[int]) -> list[Month]:
        """Return a chain's `months` as sealed."""
        return [sealed for _, sealed in self.months(account, feature_index, shed_months)]

    def months(
        self, account: int, feature_index: int, shed_months: Iterable[int]
    ) -> list[tuple[Month, Month]]:
        """Return a chain's months as `month_at` does, from the tables and the records of `shed_months`."""
        ledger, found = self.ledger, []
        if (first := core.first_grant(ledger.tables.native, account, feature_index)) < 0:
            return []
        for month in shed_months:
            if (record := self.record(account, feature_index, month)) is not None:
                found += [(one, as_sealed(one, record.notes)) for one in record.months]
        notes = ledger.notes.of(account, feature_index, SealedMonth)
        shed_ns = ledger.shed.of(account, feature_index).point.time_ns
        kept = (Month(*one) for one in ledger.months_of(first) if one[1] > shed_ns)
        found += [(one, as_sealed(one, notes)) for one in kept]
        return sorted(found)

    def usage_rows_in_month(self, account: int, feature_index: int, month: Period) -> list[UsageRow]:
        """Return the usage rows of a billing month. The account must have a chain for the feature."""
        if (record := self._shed_record_at(account, feature_index, month.start_ns)) is not None:
            return [row for row in record.rows if month.start_ns <= row.start_ns < month.end_ns]
        tables = self.ledger.tables
        usages = tables.usages
        starts = usages["start_ns"]
        return [
            read_usage_row(usages, row)
            for row in tables.usage_row_numbers(core.first_grant(tables.native, account, feature_index))
            if month.start_ns <= starts.item(row) < month.end_ns
        ]
