"""A partition's adjustments: open ones in memory, and settled ones as month records (ADR 36).

A settled adjustment never changes. It has a record in each month under which a reader looks for it: that of
its creation for lists, that of its line for reviews, and that of the bill that has settled it.

A log of rules 12 has no month records. Its settled adjustments stay in memory, until the leader has them
shed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final, Protocol

import msgspec

from tallymark_protocol.messages import (
    AdjustmentDetails,
    AdjustmentInfo,
    AdjustmentLine,
    GroupChange,
    PlanLine,
    Settlement,
)
from tallymark_protocol.periods.bill_periods import month_number
from tallymark_store.fold.billing.bill_pages import with_values
from tallymark_store.fold.billing.closed_bills import ClosedBills
from tallymark_store.fold.billing.corrections import Corrections
from tallymark_store.fold.erased_accounts import ERASED_TEXT
from tallymark_store.fold.month_records import MonthRecords, RecordKind

ADJUSTMENT_KINDS: Final = (RecordKind.ADJUSTMENT, RecordKind.ADJUSTMENT_TEXTS)


class _Bills(Protocol):
    """The fields of `bills.Bills` that concern adjustments."""

    closed: ClosedBills
    details: dict[str, AdjustmentDetails]
    settled: dict[str, tuple[int, int]]
    differences: dict[str, list[PlanLine]]


class _Record(msgspec.Struct, array_like=True, gc=False):
    """A settled adjustment, as it is once its account is erased."""

    line: AdjustmentLine
    # When the correction was created that is its cause, if that was made for this account; the line then
    # lacks its name.
    correction_ns: int | None


class _Texts(msgspec.Struct, array_like=True, gc=False):
    """What an erasure removes from a settled adjustment."""

    id: str
    correction: str
    groups: list[GroupChange] | None


_encode = msgspec.msgpack.Encoder().encode
_decode_record = msgspec.msgpack.Decoder(_Record).decode
_decode_texts = msgspec.msgpack.Decoder(_Texts).decode


class Adjustments:
    """Changes and reads the adjustments of one fold. It has no state of its own: see `Fold.adjustments`.

    Attributes:
        has_records: whether the log's rules know month records.
        by_account: the ids of the adjustments in memory, the oldest first.
    """

    def __init__(
        self, corrections: Corrections, bills: _Bills, records: MonthRecords, *, has_records: bool
    ) -> None:
        self.has_records = has_records
        self.by_account = corrections.adjustment_ids
        self._corrections = corrections
        self._bills = bills
        self._records = records

    # ------------------------------------------------------------ changes by the log

    def add(self, lines: Iterable[AdjustmentLine], place: tuple[int, int], append_ns: int) -> None:
        """Add the adjustments of a record, and give them ids.

        `place` is the record's partition and offset.
        """
        settled = []
        for number, line in enumerate(lines):
            name, settled_ns = f"{place[0]}-{place[1]}-{number}", append_ns if line.settlement else 0
            made = AdjustmentInfo(
                name, line.change, line.correction, line.is_revert, append_ns, line.settlement, settled_ns
            )
            self._corrections.adjustments[name] = line.uid, made
            self.by_account.setdefault(line.change.account_id, []).append(name)
            if line.details is not None:
                self._bills.details[name] = line.details
            if line.plans:
                self._bills.differences[name] = line.plans
            if line.settlement:
                settled.append(name)
        self._store(settled)

    def settle(
        self, bills: Mapping[str, tuple[int, int] | None], settlement: Settlement, append_ns: int
    ) -> None:
        """Settle those of some adjustments that are open.

        `bills` has by id the account and the end of the settling bill, if any.
        """
        ids = []
        for name, bill in bills.items():
            uid, known = self._corrections.adjustments.get(name, (0, None))
            if known is not None and known.settlement is None:
                settled = msgspec.structs.replace(known, settlement=settlement, settled_ns=append_ns)
                self._corrections.adjustments[name] = uid, settled
                if bill is not None:
                    self._bills.settled[name] = bill
                ids.append(name)
        self._store(ids)

    def _store(self, ids: Iterable[str]) -> None:
        """Turn settled adjustments into month records, if the log's rules know these."""
        lines = [self._take_out(name) for name in ids] if self.has_records else []
        causes = self._own_corrections({line.change.account_id for line in lines if line.correction})
        for line in lines:
            account, details = line.change.account_id, line.details
            correction_ns = causes.get((account, line.correction))
            bare = msgspec.structs.replace(
                line,
                correction=line.correction if correction_ns is None else "",
                details=details and without_free_values(details),
            )
            record = _encode(_Record(bare, correction_ns))
            texts = _encode(_Texts(line.id, line.correction, None if details is None else details.groups))
            for month in _months_of(line):
                self._records.add(RecordKind.ADJUSTMENT, month, account, record)
                if bare != line:
                    self._records.add(RecordKind.ADJUSTMENT_TEXTS, month, account, texts)
            if details is not None:
                self._bills.closed.note_end(account, line.change.end_ns)

    def _take_out(self, name: str) -> AdjustmentLine:
        line, bills = self.in_memory(name), self._bills
        assert line is not None, "the adjustment was just settled"
        own = self.by_account[line.change.account_id]
        own.remove(name)
        if not own:
            del self.by_account[line.change.account_id]
        for by_id in (self._corrections.adjustments, bills.details, bills.settled, bills.differences):
            by_id.pop(name, None)
        return line

    def _own_corrections(self, accounts: Collection[int]) -> dict[tuple[int | None, str], int]:
        """Return by account and name when the corrections were created that were made for one of some accounts."""
        return {
            (one.terms.choice.account_id, one.terms.name): one.created_ns
            for one in (self._corrections if accounts else ())
            if one.terms.choice.account_id in accounts
        }

    def settled_in_memory(self) -> Iterator[str]:
        """Yield the ids of the settled adjustments that rules 12 have left in memory."""
        return (name for name, (_, one) in self._corrections.adjustments.items() if one.settlement)

    def shed(self, count: int) -> None:
        """Turn some of `settled_in_memory` into month records."""
        self._store(list(islice(self.settled_in_memory(), count)))

    def erase(self, accounts: Iterable[int]) -> None:
        """Replace the values of free dimensions in the adjustments that memory has of some accounts."""
        details = self._bills.details
        for name in (name for account in accounts for name in self.by_account.get(account, ())):
            if name in details:
                details[name] = without_free_values(details[name])

    # ------------------------------------------------------------ reads

    def in_memory(self, name: str) -> AdjustmentLine | None:
        """Return an adjustment; None where it is a month record, or unknown."""
        uid, one = self._corrections.adjustments.get(name, (0, None))
        if one is None:
            return None
        bills = self._bills
        return AdjustmentLine(
            name, one.change, one.correction, one.is_revert, one.created_ns, one.settlement, one.settled_ns, uid,
            bills.details.get(name), bill=bills.settled.get(name), plans=bills.differences.get(name, []),
        )  # fmt: skip

    def of(self, account: int, months: Iterable[int] = ()) -> list[AdjustmentLine]:
        """Return an account's adjustments that memory or the records of some months have, the oldest first.

        Load these first.
        """
        found = {name: self.in_memory(name) for name in self.by_account.get(account, ())}
        for month in months:
            found |= {line.id: line for line in self.recorded(month, account)}
        return sorted(filter(None, found.values()), key=lambda line: place_of(line.id))

    def recorded(self, month: int, account: int) -> list[AdjustmentLine]:
        """Return the settled adjustments of an account that a month's records have. Load these first."""
        records = [*map(_decode_record, self._records.of(RecordKind.ADJUSTMENT, month, account))]
        if not records:
            return []
        texts = map(_decode_texts, self._records.of(RecordKind.ADJUSTMENT_TEXTS, month, account))
        by_id = {one.id: one for one in texts}
        return [self._with_texts(record, by_id.get(record.line.id)) for record in records]

    def _with_texts(self, record: _Record, texts: _Texts | None) -> AdjustmentLine:
        line = record.line
        if texts is not None:
            details = line.details and msgspec.structs.replace(line.details, groups=texts.groups)
            return msgspec.structs.replace(line, correction=texts.correction, details=details)
        if record.correction_ns is None:
            return line
        # The erasure has given the correction another name.
        causes = self._own_corrections({line.change.account_id})
        names = (name for (_, name), created_ns in causes.items() if created_ns == record.correction_ns)
        return msgspec.structs.replace(line, correction=next(names, ""))


def place_of(name: str) -> tuple[int, int]:
    """Return the offset of the record that has made the adjustment with some id, and the adjustment's number in that record."""
    _, offset, number = name.split("-")
    return int(offset), int(number)


def _months_of(line: AdjustmentLine) -> list[int]:
    """Return the months that have a record of a settled adjustment."""
    months = {month_number(line.created_ns), month_number(line.change.end_ns - 1)}
    if line.bill is not None and line.settlement is not None:
        year, month = map(int, line.settlement.reference.split("-"))
        months.add(12 * year + month - 1)
    return sorted(months)


def without_free_values(details: AdjustmentDetails) -> AdjustmentDetails:
    """Return the details of an erased account's adjustment."""
    if not details.groups:
        return details
    texts: dict[str, str] = {}
    groups = with_values(
        details.groups,
        details.source.free,
        lambda text: texts.setdefault(text, f"{ERASED_TEXT}.{len(texts)}"),
    )
    return msgspec.structs.replace(details, groups=groups)
