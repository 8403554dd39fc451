"""Reads the months of accounts, and how much of a feature the accounts used in each month."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import numpy as np

from tallymark_core.library import core
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.messages import MonthRow, MonthsPage
from tallymark_protocol.periods.account_months import MARGIN_NS, NO_BILLINGS, AccountMonths
from tallymark_protocol.periods.boundaries import DAY_NS, Period, PeriodSpec
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.ledger.notes import SealedMonth
from tallymark_store.ledger.state import Ledger
from tallymark_store.ledger.tables import Row, number_of

Naming = Callable[[AccountMonths], list[Period]]  # returns the months of an account that a question is about

_PAGE_ROWS: Final = 256  # for which months are worked out: a few milliseconds of the loop's time
_SCANNED_ROWS: Final = 1 << 18  # that one page looks at
_APART_NS: Final = (
    35 * DAY_NS + MARGIN_NS
)  # an account's current or last month ends no further from the calendar's


def months_of_account(ledger: Ledger, account: int, place: int, spec: PeriodSpec, now_ns: int) -> MonthsPage:
    """Return what an account has used of a feature in the months that a period stands for."""
    first = next(ledger.tables.chain(account, place), -1)
    rows = []
    for month in ledger.billings.months_of(account).named(spec, now_ns, ledger.features[place].zone):
        row = -1 if first < 0 else core.find_month(ledger.tables.native, first, month.start_ns)
        nothing = MonthRow(account, month.start_ns, month.end_ns, int128.to_bytes(0), int128.to_bytes(0))
        rows.append(nothing if row < 0 else _row_of(ledger, ledger.tables.months[row]))
    return MonthsPage(rows)


def months_with_usage(ledger: Ledger, place: int, spec: PeriodSpec, now_ns: int, cursor: int) -> MonthsPage:
    """Return a page of the months that a period stands for, in which accounts have used a feature. The cursor is a row's number."""
    zone = ledger.features[place].zone
    common = NO_BILLINGS.named(spec, now_ns, zone)
    starts = {month.start_ns for month in common}
    low = common[0].start_ns - _APART_NS if common else 0
    high = min(common[-1].end_ns + _APART_NS, TIME_END_NS) if common else TIME_END_NS
    scanned = ledger.tables.months[cursor : cursor + _SCANNED_ROWS]
    near = np.flatnonzero(
        (scanned["feature"] == place) & (scanned["end_ns"] > low) & (scanned["end_ns"] <= high)
    )
    rows = []
    for month in scanned[near[:_PAGE_ROWS]]:
        own = ledger.billings.months_of(int(month["account"]))
        period = Period(int(month["start_ns"]), int(month["end_ns"]))
        if (
            period in own.named(spec, now_ns, zone, near=period)
            if own.billings
            else period.start_ns in starts
        ):
            rows.append(_row_of(ledger, month))
    cursor += int(near[_PAGE_ROWS]) if len(near) > _PAGE_ROWS else len(scanned)
    return MonthsPage(rows, cursor if cursor < len(ledger.tables.months) else -1)


def billed_months(ledger: Ledger, naming: Naming, cursor: int, only: int | None = None) -> MonthsPage:
    """Return a page of the accounts with a billing day, each with some of its months. The cursor is a row's number."""
    billings = ledger.billings

    def rows_of(account: int) -> list[MonthRow]:
        months = naming(billings.months_of(account)) or [Period(0, 0)]
        return [MonthRow(account, month.start_ns, month.end_ns) for month in months]

    if only is not None:
        return MonthsPage(rows_of(only) if billings.months_of(only).billings else [])
    rows = []
    for row, account in enumerate(billings.rows["account"][cursor : cursor + _PAGE_ROWS].tolist(), cursor):
        if billings.rows_of(account)[0] == row:
            rows += rows_of(account)
    return MonthsPage(rows, cursor + _PAGE_ROWS if cursor + _PAGE_ROWS < billings.count else -1)


def _row_of(ledger: Ledger, month: Row) -> MonthRow:
    """Return a month; one that a grace time has closed, as it was then."""
    account, start_ns = int(month["account"]), int(month["start_ns"])
    included, over = (int128.to_bytes(number_of(month[name])) for name in ("included", "over"))
    for note in ledger.notes.of(account, int(month["feature"]), SealedMonth):
        if note.start_ns == start_ns:
            included, over = note.included, note.over
    return MonthRow(account, start_ns, int(month["end_ns"]), included, over)
