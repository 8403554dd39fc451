"""A partition's adjustments: open ones in memory, and settled ones as month records (ADR 36).

A settled adjustment is stored under each month in which a reader looks for it: the month of its creation (for
lists), of the line that it adjusts (for reviews), and of the bill that settled it.

An adjustment that a sender has settled can be reopened (ADR 82). Its records stay, and readers ignore them:
memory has precedence over records, and a later settlement over an earlier one.

Before rules version 13 there are no month records. Settled adjustments then stay in memory until the leader
writes a `ShedBills` record.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Iterator, Mapping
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
from tallymark_protocol.messages.line_fields import stored_form
from tallymark_protocol.periods.bill_periods import month_number
from tallymark_store.fold.billing.bill_pages import replace_free_values
from tallymark_store.fold.billing.closed_bills import ClosedBills
from tallymark_store.fold.billing.corrections import Corrections
from tallymark_store.fold.erased_accounts import ERASED_TEXT
from tallymark_store.fold.month_records import EARLIER_KINDS, MonthRecords, RecordKind

ADJUSTMENT_KINDS: Final = (RecordKind.ADJUSTMENT, RecordKind.ADJUSTMENT_TEXTS)


class _AdjustmentFields(Protocol):
    """The fields of `bills.Bills` that hold data of adjustments."""

    closed: ClosedBills
    details: dict[str, AdjustmentDetails]
    settled: dict[str, tuple[int, int]]
    differences: dict[str, list[PlanLine]]
    changed: dict[str, tuple[int, int]]


class _AdjustmentRecord(msgspec.Struct, array_like=True, gc=False):
    """The month record of a settled adjustment, without the texts that an erasure removes."""

    line: AdjustmentLine
    # The creation time of the correction that caused the adjustment, if the correction was limited to this
    # account. The correction's name is then stored in `_AdjustmentTexts`, not in `line`.
    correction_ns: int | None


class _AdjustmentTexts(msgspec.Struct, array_like=True, gc=False):
    """The texts of a settled adjustment that an erasure removes."""

    id: str
    correction: str
    groups: list[GroupChange] | None


_encode = msgspec.msgpack.Encoder().encode
_decode_record = msgspec.msgpack.Decoder(_AdjustmentRecord).decode
_decode_texts = msgspec.msgpack.Decoder(_AdjustmentTexts).decode


class Adjustments:
    """Changes and reads a fold's adjustments.

    This object has no state: `Fold.adjustments` creates it on each use.

    Attributes:
        has_records: whether the log's rules version has month records.
        by_account: the ids of each account's adjustments in memory, oldest first.
    """

    def __init__(
        self, corrections: Corrections, bills: _AdjustmentFields, records: MonthRecords, *, has_records: bool
    ) -> None:
        self.has_records = has_records
        self.by_account = corrections.adjustment_ids
        self._corrections = corrections
        self._bills = bills
        self._records = records

    # ------------------------------------------------------------ changes by the log

    def add(self, lines: Iterable[AdjustmentLine], place: tuple[int, int], append_ns: int) -> None:
        """Add the adjustments of a log record. One with an id replaces that adjustment; others get their ids.

        `place` is the record's partition and offset.
        """
        known, settled, is_reopened = self._corrections.adjustments, [], False
        for number, given in enumerate(lines):
            # A part that stays settled keeps its time, but for a nanosecond that outdates its earlier record.
            settled_ns = given.settled_ns + 1 if given.settled_ns else append_ns
            line = msgspec.structs.replace(
                given,
                id=given.id or f"{place[0]}-{place[1]}-{number}",
                created_ns=given.created_ns if given.id else append_ns,
                settled_ns=settled_ns if given.settlement else 0,
            )
            if line.id not in known:
                self.by_account.setdefault(line.change.account_id, []).append(line.id)
                if given.id:
                    self.by_account[line.change.account_id].sort(key=id_order)
                    is_reopened = True
            self._put(line)
            if line.settlement:
                settled.append(line)
        for line in settled:
            self._move_to_month_records([line.id], is_claim=line.is_claim)
        if is_reopened:  # lists rely on the order
            for name in sorted(known, key=id_order):
                known[name] = known.pop(name)

    def _put(self, line: AdjustmentLine) -> None:
        name, bills = line.id, self._bills
        info = AdjustmentInfo(*msgspec.structs.astuple(line)[: len(AdjustmentInfo.__struct_fields__)])
        self._corrections.adjustments[name] = line.uid, info
        if line.details is not None:
            bills.details[name] = line.details
        bills.differences.pop(name, None)
        if line.plans:
            bills.differences[name] = line.plans
        bills.changed.pop(name, None)
        if line.changed:
            bills.changed[name] = line.changed

    def settle(
        self, bills: Mapping[str, tuple[int, int] | None], settlement: Settlement, append_ns: int
    ) -> None:
        """Settle adjustments. Unknown and already settled adjustments are skipped.

        `bills` maps each adjustment's id to the account and end of the bill that settles it, or to None if no
        bill does.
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
        self._move_to_month_records(ids)

    def _move_to_month_records(self, ids: Iterable[str], *, is_claim: bool | None = None) -> None:
        """Move settled adjustments to month records, if the log's rules version has month records."""
        lines = [self._pop_adjustment(name) for name in ids] if self.has_records else []
        causes = self._account_correction_times({line.change.account_id for line in lines if line.correction})
        for line in lines:
            account, details = line.change.account_id, line.details
            correction_ns = causes.get((account, line.correction))
            bare = msgspec.structs.replace(
                line,
                correction=line.correction if correction_ns is None else "",
                details=details and without_free_values(details),
            )
            stored = stored_form(msgspec.structs.replace(bare, is_claim=is_claim))
            record = _encode(_AdjustmentRecord(stored, correction_ns))
            texts = _encode(
                _AdjustmentTexts(line.id, line.correction, None if details is None else details.groups)
            )
            for month in _storage_months(line):
                self._records.add(RecordKind.ADJUSTMENT, month, account, record)
                if bare != line:
                    self._records.add(RecordKind.ADJUSTMENT_TEXTS, month, account, texts)
            if details is not None:
                self._bills.closed.note_end(account, line.change.end_ns)

    def _pop_adjustment(self, name: str) -> AdjustmentLine:
        line, bills = self.in_memory(name), self._bills
        assert line is not None, "the adjustment was just settled"
        own = self.by_account[line.change.account_id]
        own.remove(name)
        if not own:
            del self.by_account[line.change.account_id]
        for by_id in (
            self._corrections.adjustments,
            bills.details,
            bills.settled,
            bills.differences,
            bills.changed,
        ):
            by_id.pop(name, None)
        return line

    def _account_correction_times(self, accounts: Collection[int]) -> dict[tuple[int | None, str], int]:
        """Return the creation time of each correction limited to one of `accounts`, by account and name."""
        return {
            (one.terms.choice.account_id, one.terms.name): one.created_ns
            for one in (self._corrections if accounts else ())
            if one.terms.choice.account_id in accounts
        }

    def settled_in_memory(self) -> Iterator[str]:
        """Yield the ids of adjustments that were settled before rules version 13 and are still in memory."""
        return (name for name, (_, one) in self._corrections.adjustments.items() if one.settlement)

    def shed(self, count: int) -> None:
        """Move up to `count` settled adjustments from memory to month records."""
        self._move_to_month_records(list(islice(self.settled_in_memory(), count)))

    def erase(self, accounts: Iterable[int]) -> None:
        """Replace the values of free dimensions in these accounts' in-memory adjustments."""
        details = self._bills.details
        for name in (name for account in accounts for name in self.by_account.get(account, ())):
            if name in details:
                details[name] = without_free_values(details[name])

    # ------------------------------------------------------------ reads

    def in_memory(self, name: str) -> AdjustmentLine | None:
        """Return the adjustment with this id, or None if it is unknown or has moved to month records."""
        uid, one = self._corrections.adjustments.get(name, (0, None))
        if one is None:
            return None
        bills = self._bills
        return AdjustmentLine(
            name, one.change, one.correction, one.is_revert, one.created_ns, one.settlement,
            one.settled_ns, uid,
            bills.details.get(name), bill=bills.settled.get(name), plans=bills.differences.get(name, []),
            changed=bills.changed.get(name),
        )  # fmt: skip

    def of(
        self, account: int, months: Iterable[int] = (), earlier: Container[int] = ()
    ) -> list[AdjustmentLine]:
        """Return an account's adjustments from memory and from the records of `months`, oldest first.

        For the months in `earlier`, read the records that stand in for a lost file. Call `MonthRecords.load`
        for these months first.
        """
        found = {name: self.in_memory(name) for name in self.by_account.get(account, ())}
        for month in months:
            found |= {
                line.id: line for line in self.settled_in_month(month, account, is_earlier=month in earlier)
            }
        return sorted(filter(None, found.values()), key=lambda line: id_order(line.id))

    def settled_in_month(self, month: int, account: int, *, is_earlier: bool = False) -> list[AdjustmentLine]:
        """Return an account's settled adjustments of one month. Call `MonthRecords.load` first."""
        kind, texts_kind = (EARLIER_KINDS[one] if is_earlier else one for one in ADJUSTMENT_KINDS)
        records = [*map(_decode_record, self._records.of(kind, month, account))]
        if not records:
            return []
        texts = map(_decode_texts, self._records.of(texts_kind, month, account))
        by_id = {one.id: one for one in texts}
        last = {one.line.id: one for one in sorted(records, key=lambda one: one.line.settled_ns)}
        known = self._corrections.adjustments
        return [self._restore_texts(one, by_id.get(name)) for name, one in last.items() if name not in known]

    def _restore_texts(self, record: _AdjustmentRecord, texts: _AdjustmentTexts | None) -> AdjustmentLine:
        line = record.line
        if texts is not None:
            details = line.details
            if details is not None and details.groups:  # the texts may be from before a division
                details = msgspec.structs.replace(details, groups=texts.groups)
            return msgspec.structs.replace(line, correction=texts.correction, details=details)
        if record.correction_ns is None:
            return line
        # The account was erased, which renamed the correction. Find the new name by the creation time.
        causes = self._account_correction_times({line.change.account_id})
        names = (name for (_, name), created_ns in causes.items() if created_ns == record.correction_ns)
        return msgspec.structs.replace(line, correction=next(names, ""))


def id_order(name: str) -> tuple[int, int]:
    """Return the sort key of an adjustment's id: its log record's offset, and its index in that record."""
    _, offset, number = name.split("-")
    return int(offset), int(number)


def _storage_months(line: AdjustmentLine) -> list[int]:
    """Return the months under which a settled adjustment is stored."""
    months = {month_number(line.created_ns), month_number(line.change.end_ns - 1)}
    if line.bill is not None and line.settlement is not None:
        year, month = map(int, line.settlement.reference.split("-"))
        months.add(12 * year + month - 1)
    return sorted(months)


def without_free_values(details: AdjustmentDetails) -> AdjustmentDetails:
    """Return an adjustment's details with placeholders for the values of free dimensions."""
    if not details.groups:
        return details
    texts: dict[str, str] = {}
    groups = replace_free_values(
        details.groups,
        details.source.free,
        lambda text: texts.setdefault(text, f"{ERASED_TEXT}.{len(texts)}"),
    )
    return msgspec.structs.replace(details, groups=groups)
