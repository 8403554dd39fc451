"""Tracks which of a partition's bills are closed, so that checking a bill never reads a file.

The bills themselves are month records. A **closing** is one run that closes a month for all accounts. Its
final record (`ClosingEnd`) proves that all bills it covers are closed, so bills without lines or adjustments
aren't stored at all. Stored bills that no closing covers are tracked as **spans** of time. An account's
adjacent spans are merged, so closing single accounts month after month takes no more memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_protocol.messages import ClosingEnd
from tallymark_protocol.periods.account_months import MARGIN_NS, AccountMonths
from tallymark_protocol.periods.bill_periods import (
    FIRST_MONTH,
    BillPeriod,
    bill_periods,
    month_bounds,
    month_number,
    month_spec,
)
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold.billing.bill_pages import EncodedBill, Page, encoded_bills, filter_page_texts
from tallymark_store.fold.billing.legacy_pages import NO_ENTRIES, LegacyPages, Rows, account_slice
from tallymark_store.fold.month_records import MonthRecords, RecordKind
from tallymark_store.fold.tables.account_maps import AccountMap

Mask = npt.NDArray[np.bool_]

_SPAN: Final = np.dtype([("account", "<u8"), ("start_ns", "<i8"), ("end_ns", "<i8"), ("month", "<i8")])
_SEVERAL_MONTHS: Final = -1  # the month of a span that covers more than one month


class Closing(msgspec.Struct, frozen=True, array_like=True):
    """A completed closing of a month."""

    end: ClosingEnd
    closed_ns: int

    def covers(self, account: int, bill: BillPeriod) -> bool:
        """Return whether this closing closed the given bill, which must belong to the closing's month."""
        has_ended = bill.end_ns <= self.end.ended_ns if bill.is_bounded else self.end.has_calendar
        return has_ended and account not in self.end.skipped

    def includes(self, other: ClosingEnd) -> bool:
        """Return whether this closing already covers every bill that `other` would close."""
        end = self.end
        is_over = end.ended_ns >= min(other.ended_ns, month_bounds(end.month).end_ns + MARGIN_NS)
        has_calendar = end.has_calendar or not other.has_calendar
        return is_over and has_calendar and set(end.skipped) <= set(other.skipped)


class ClosedBills(LegacyPages):
    """A fold's index of closed bills. Arrays and pages are replaced, never modified in place."""

    closings: dict[int, list[Closing]] = msgspec.field(default_factory=dict)  # by month
    # The following fields are used from rules version 13 on.
    spans: bytes = b""  # rows of `_SPAN`: the bills in month records that no closing covers
    # By account: the latest end of any of its bills or adjusted lines in month records.
    ends: AccountMap = msgspec.field(default_factory=lambda: AccountMap(compresses=True))

    # ------------------------------------------------------------ changes

    def add(self, month: int, bills: Sequence[EncodedBill], records: MonthRecords) -> None:
        """Store bills as month records."""
        named = [bill for bill in bills if bill.texts]
        records.add_many(
            RecordKind.BILL, month, [one.account for one in bills], [one.record for one in bills]
        )
        records.add_many(
            RecordKind.BILL_TEXTS, month, [one.account for one in named], [one.texts for one in named]
        )
        for bill in bills:
            self.note_end(bill.account, bill.end_ns)
        new = np.array([(bill.account, bill.start_ns, bill.end_ns, month) for bill in bills], _SPAN)
        for closing in self.closings.get(month, ()):
            new = _spans_outside_closing(new, closing.end)
        if len(new):
            spans = np.frombuffer(self.spans, _SPAN)
            near = account_slice(spans, int(new["account"].min()), int(new["account"].max()))
            merged = _merge_adjacent_spans(np.concatenate((spans[near], new)))
            self.spans = b"".join((spans[: near.start].data, merged.data, spans[near.stop :].data))

    def note_end(self, account: int, end_ns: int) -> None:
        """Record that the account has a bill or an adjusted line ending at `end_ns` in month records."""
        self.ends.put(account, msgspec.msgpack.encode(max(end_ns, self._end_of(account))))

    def _end_of(self, account: int) -> int:
        encoded = self.ends.get(account)
        return 0 if encoded is None else msgspec.msgpack.decode(encoded, type=int)

    def add_closing(self, end: ClosingEnd, append_ns: int) -> None:
        """Apply the final record of a closing."""
        self.closings[end.month] = [*self.closings.get(end.month, ()), Closing(end, append_ns)]
        self.spans = _spans_outside_closing(np.frombuffer(self.spans, _SPAN), end).tobytes()

    def subset(self, is_own: Callable[[npt.NDArray[np.uint64]], Mask]) -> ClosedBills:
        """Return the index for a subset of the accounts, for a move to more partitions.

        `is_own` selects the accounts.
        """
        entries = {month: own[is_own(own["account"].copy())] for month, own in self.entries.items()}
        everything = np.concatenate([NO_ENTRIES, *entries.values()])
        accounts, used = set(everything["account"].tolist()), set(everything["page"].tolist())
        pages = [
            filter_page_texts(page, accounts.__contains__) if number in used else Page(b"", b"")
            for number, page in enumerate(self.pages)
        ]
        spans = np.frombuffer(self.spans, _SPAN)
        spans = spans[is_own(spans["account"].copy())]
        return ClosedBills(pages, entries, dict(self.closings), spans.tobytes(), self.ends.subset(is_own))

    # ------------------------------------------------------------ which bills are closed

    def months(self, records: MonthRecords) -> list[int]:
        """Return the months with closed bills, ascending."""
        return sorted({*self.entries, *self.closings, *records.months(RecordKind.BILL)})

    def covered_at_ns(self, account: int, bill: BillPeriod) -> int:
        """Return the time at which a closing covered the bill, or 0 if no closing has."""
        closings = self.closings.get(bill.month, ())
        return next((one.closed_ns for one in closings if one.covers(account, bill)), 0)

    def is_closed(self, account: int, bill: BillPeriod) -> bool:
        """Return whether a bill is closed."""
        is_covered = bill.month in self.closings and bool(self.covered_at_ns(account, bill))
        return is_covered or self.is_listed(account, bill.month, bill.end_ns)

    def is_listed(self, account: int, month: int, end_ns: int) -> bool:
        """Return whether the bill that ends at `end_ns` is recorded as closed in `spans` or `entries`.

        Other bills are closed only if a closing covers them.
        """
        if end_ns <= self._end_of(account) and any(
            start < end_ns <= end for _, start, end, _ in self._account_spans(account)
        ):
            return True
        return month in self.entries and end_ns in self.between(month, account, account)["end_ns"].tolist()

    def _account_spans(self, account: int) -> list[tuple[int, int, int, int]]:
        spans = np.frombuffer(self.spans, _SPAN)
        found: list[tuple[int, int, int, int]] = spans[account_slice(spans, account, account)].tolist()
        return found

    def periods(self, account: int, months: AccountMonths) -> Iterator[BillPeriod]:
        """Yield an account's closed bills, the latest first."""
        named = {
            *self.closings,
            *(month for month in self.entries if len(self.between(month, account, account))),
        }
        for _, start_ns, end_ns, _ in self._account_spans(account):
            first = max(month_number(start_ns - MARGIN_NS), FIRST_MONTH)
            named.update(range(first, month_number(end_ns + MARGIN_NS) + 1))
        for month in sorted(named, reverse=True):
            for bill in reversed(bill_periods(months, month_spec(month), TIME_END_NS - 1)):
                if self.is_closed(account, bill):
                    yield bill

    def latest_stored_end(self, account: int) -> int:
        """Return the latest end of an account's stored bills and adjusted lines, or 0 if it has none."""
        in_pages = (self.between(month, account, account)["end_ns"].tolist() for month in self.entries)
        return max([self._end_of(account), *(end_ns for ends in in_pages for end_ns in map(int, ends))])

    def shed(self, count: int, records: MonthRecords) -> None:
        """Move the bills of the last `count` pages to month records."""
        kept = max(len(self.pages) - count, 0)
        for month, entries in list(self.entries.items()):
            is_shed = entries["page"] >= kept
            if is_shed.any():
                shed, self.entries[month] = entries[is_shed], entries[~is_shed]
                pages = {
                    one: encoded_bills(self.pages[one]) for one in sorted_distinct(shed["page"]).tolist()
                }
                self.add(month, [pages[page][position] for *_, page, position in shed.tolist()], records)
            if not len(self.entries[month]):
                del self.entries[month]
        del self.pages[kept:]


def _spans_outside_closing(spans: Rows, end: ClosingEnd) -> Rows:
    """Return the spans without those that this closing is certain to cover, whatever the billing day."""
    is_covered = (spans["month"] == end.month) & (spans["end_ns"] <= end.ended_ns) & end.has_calendar
    is_covered &= ~np.isin(spans["account"], np.array(end.skipped, np.uint64))
    found: Rows = spans[~is_covered]
    return found


def _merge_adjacent_spans(spans: Rows) -> Rows:
    """Sort spans, and merge each account's adjacent spans."""
    spans = spans[np.lexsort((spans["start_ns"], spans["account"]))]
    follows = (spans["account"][1:] == spans["account"][:-1]) & (
        spans["start_ns"][1:] == spans["end_ns"][:-1]
    )
    found: Rows = spans[np.concatenate(([True], ~follows))]
    lasts = spans[np.concatenate((~follows, [True]))]
    found["end_ns"] = lasts["end_ns"]
    found["month"][found["month"] != lasts["month"]] = _SEVERAL_MONTHS
    return found
