"""Stores a partition's closed bills in compressed, immutable pages.

A bill without lines or adjustments isn't stored: the end of a closing represents all such bills. The values of free dimensions are
stored separately from their page, so that an erasure can replace them without touching any quantity.
"""

from __future__ import annotations

import bisect
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_protocol.messages import BillInfo, ClosingEnd, GroupValue, LineSource, Row, UsageLine
from tallymark_protocol.periods.account_months import MARGIN_NS, AccountMonths
from tallymark_protocol.periods.bill_periods import BillPeriod, bill_periods, month_bounds, month_spec
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold.erased import ERASED_TEXT

Entries = npt.NDArray[Any]
Texts = dict[int, list[str]]  # by account

ENTRY: Final = np.dtype([("account", "<u8"), ("end_ns", "<i8"), ("page", "<u4"), ("position", "<u4")])
_NO_ENTRIES: Final[Entries] = np.zeros(0, ENTRY)
_encode = msgspec.msgpack.Encoder().encode
_decode_page = msgspec.msgpack.Decoder(tuple[list[LineSource], list[msgspec.Raw]]).decode
_decode_bill = msgspec.msgpack.Decoder(BillInfo).decode
_decode_texts = msgspec.msgpack.Decoder(Texts).decode


class Page(msgspec.Struct, frozen=True, array_like=True):
    """Some closed bills of one month."""

    data: bytes  # their sources, and the bills
    texts: bytes  # `Texts`; in `data`, a free value is its place among its account's texts
    closed_ns: int = 0


class Closing(msgspec.Struct, frozen=True, array_like=True):
    """A closing that has come to its end."""

    end: ClosingEnd
    closed_ns: int

    def covers(self, account: int, bill: BillPeriod) -> bool:
        """Return whether the closing has closed a bill of its month."""
        has_ended = bill.end_ns <= self.end.ended_ns if bill.is_bounded else self.end.has_calendar
        return has_ended and account not in self.end.skipped

    def includes(self, other: ClosingEnd) -> bool:
        """Return whether another closing of the month would close no further bill."""
        end = self.end
        is_over = end.ended_ns >= min(other.ended_ns, month_bounds(end.month).end_ns + MARGIN_NS)
        return is_over and end.has_calendar >= other.has_calendar and set(end.skipped) <= set(other.skipped)


def page_of(sources: list[LineSource], bills: Sequence[BillInfo], is_erased: Callable[[int], bool]) -> Page:
    """Return bills as they are stored: without names and adjustments."""
    free = {source.uid: source.free for source in sources if any(source.free)}
    texts: Texts = {}
    stored = []
    for bill in bills:
        usage, features = bill.usage, bill.features
        if free or any(line.shares for line in usage):
            own = texts.setdefault(bill.account_id, [])
            places = {text: str(place) for place, text in enumerate(own)}
            usage = [_stored_line(line, free.get(line.uid), places) for line in usage]
            own[:] = places
        if any(line.shares for line in features):
            features = [_without_names(line) for line in features]
        plans = bill.plans if bill.keeps_plans else []
        if any(line.account for line in plans):
            plans = [msgspec.structs.replace(line, account="") for line in plans]
        period = bill.month, bill.start_ns, bill.end_ns
        stored.append(
            BillInfo(
                bill.account_id, *period, "closed", usage, features, plans=plans, keeps_plans=bill.keeps_plans
            )
        )
    texts = {account: own for account, own in texts.items() if own and not is_erased(account)}
    return Page(zlib.compress(_encode((sources, stored)), 1), _packed(texts))


def _stored_line(line: UsageLine, free: list[bool] | None, places: dict[str, str]) -> UsageLine:
    if free and line.groups:
        groups = with_values(line.groups, free, lambda text: places.setdefault(text, str(len(places))))
        line = msgspec.structs.replace(line, groups=groups)
    named: UsageLine = _without_names(line)
    return named


def _without_names(line: Any) -> Any:
    if not line.shares:
        return line
    return msgspec.structs.replace(
        line, shares=[msgspec.structs.replace(one, account="") for one in line.shares]
    )


def with_values(rows: Iterable[Any], free: list[bool], replace: Callable[[str], str]) -> list[Any]:
    """Return rows with a `group`, in which the values of free dimensions have other texts."""
    return [
        msgspec.structs.replace(
            row,
            group=[
                GroupValue(0, replace(value.value)) if is_free and not value.kind else value
                for value, is_free in zip(row.group, free, strict=True)
            ],
        )
        for row in rows
    ]


def _packed(texts: Texts) -> bytes:
    return zlib.compress(_encode(texts), 1) if texts else b""


def _texts_of(page: Page) -> Texts:
    found: Texts = _decode_texts(zlib.decompress(page.texts)) if page.texts else {}
    return found


class ClosedBills(msgspec.Struct):
    """The closed bills of a fold. Arrays and pages are replaced, and never changed."""

    pages: list[Page] = []
    entries: dict[int, Entries] = {}  # ENTRY, by month; in the order of the accounts
    closings: dict[int, list[Closing]] = {}  # by month

    @property
    def months(self) -> list[int]:
        """The months with closed bills, ascending."""
        return sorted({*self.entries, *self.closings})

    def add(self, month: int, bills: Sequence[tuple[int, int]], page: Page) -> None:
        """Take a page. `bills` has the account and the end of each of its bills."""
        new = np.array([(*bill, len(self.pages), place) for place, bill in enumerate(bills)], ENTRY)
        new, known = new[new["account"].argsort(kind="stable")], self.entries.get(month, _NO_ENTRIES)
        self.entries[month] = np.insert(
            known, known["account"].searchsorted(new["account"], side="right"), new
        )
        self.pages.append(page)

    def between(self, month: int, first: int, last: int) -> Entries:
        """Return the entries of the accounts from one to another, both included."""
        entries = self.entries.get(month, _NO_ENTRIES)
        # `searchsorted` would copy a column of the table.
        key = entries["account"].item
        low = bisect.bisect_left(range(len(entries)), first, key=key)
        return entries[low : bisect.bisect_right(range(len(entries)), last, low, key=key)]

    def empty_since(self, account: int, bill: BillPeriod) -> int:
        """Return when a bill that isn't stored was closed; 0: it is open."""
        closings = self.closings.get(bill.month, ())
        return next((one.closed_ns for one in closings if one.covers(account, bill)), 0)

    def is_stored(self, account: int, bill: BillPeriod) -> bool:
        """Return whether a page has a bill."""
        return bill.end_ns in self.between(bill.month, account, account)["end_ns"].tolist()

    def is_closed(self, account: int, bill: BillPeriod) -> bool:
        """Return whether a bill is closed."""
        return bool(self.empty_since(account, bill)) or self.is_stored(account, bill)

    def periods(self, account: int, months: AccountMonths) -> Iterator[BillPeriod]:
        """Yield an account's closed bills, the latest first."""
        for month in reversed(self.months):
            if month in self.closings or len(self.between(month, account, account)):
                for bill in reversed(bill_periods(months, month_spec(month), TIME_END_NS - 1)):
                    if self.is_closed(account, bill):
                        yield bill

    def read(self, entries: Entries, sources: dict[int, LineSource]) -> dict[tuple[int, int], BillInfo]:
        """Return bills by account and end, and add the sources of their lines to `sources`."""
        found = {}
        for number in np.unique(entries["page"]).tolist():
            page = self.pages[number]
            own, bills = _decode_page(zlib.decompress(page.data))
            free, texts = {one.uid: one.free for one in own if any(one.free)}, _texts_of(page)
            for source in own:
                sources.setdefault(source.uid, source)
            for account, end_ns, _, position in entries[entries["page"] == number].tolist():
                bill = _decode_bill(bills[position])
                usage = _with_texts(bill.usage, free, texts.get(account)) if free else bill.usage
                found[account, end_ns] = msgspec.structs.replace(bill, usage=usage, closed_ns=page.closed_ns)
        return found

    def erase(self, accounts: Collection[int]) -> None:
        """Forget the values of free dimensions in the bills of some accounts."""
        numbers = {
            number
            for month in self.entries
            for account in accounts
            for number in self.between(month, account, account)["page"].tolist()
        }
        for number in numbers:
            self.pages[number] = _with_texts_of(self.pages[number], lambda account: account not in accounts)

    def share(self, places: Callable[[npt.NDArray[np.uint64]], npt.NDArray[np.bool_]]) -> ClosedBills:
        """Return the bills of some accounts. `places` says of each account whether it is one of them."""
        entries = {month: own[places(own["account"].copy())] for month, own in self.entries.items()}
        everything = np.concatenate([_NO_ENTRIES, *entries.values()])
        accounts, used = set(everything["account"].tolist()), set(everything["page"].tolist())
        pages = [
            _with_texts_of(page, accounts.__contains__) if number in used else Page(b"", b"")
            for number, page in enumerate(self.pages)
        ]
        return ClosedBills(pages, entries, dict(self.closings))


def _with_texts_of(page: Page, keeps: Callable[[int], bool]) -> Page:
    texts = {account: own for account, own in _texts_of(page).items() if keeps(account)}
    return msgspec.structs.replace(page, texts=_packed(texts))


def _with_texts(
    lines: list[UsageLine], free: Mapping[int, list[bool]], texts: list[str] | None
) -> list[UsageLine]:
    def text_of(place: str) -> str:
        return f"{ERASED_TEXT}.{place}" if texts is None else texts[int(place)]

    def groups_of(line: UsageLine) -> list[Row]:
        return with_values(line.groups or (), free[line.uid], text_of)

    return [
        msgspec.structs.replace(line, groups=groups_of(line)) if line.groups and line.uid in free else line
        for line in lines
    ]
