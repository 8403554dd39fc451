"""Determines the ranges of time in which each account's costs count for a query of spend.

A range that is a whole billing month has the ledger's total, against which its split is checked.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from functools import partial
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np

from tallymark_framing.turns import Turns
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import EVERY_DEFAULT
from tallymark_protocol.messages import StoreSpend
from tallymark_protocol.model import PeriodType
from tallymark_protocol.periods.account_months import NO_BILLINGS, AccountMonths
from tallymark_protocol.periods.bill_periods import bill_periods, line_ranges
from tallymark_protocol.periods.boundaries import Period, month_of, resolve
from tallymark_protocol.periods.names import PeriodKind, PeriodSpec
from tallymark_protocol.periods.zones import TIME_END_NS, ZoneTable
from tallymark_store.calls.spend.shed_months import ShedMonths
from tallymark_store.corrections.usage_rows import copy_usage_rows
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.engine.ports import Offload
from tallymark_store.ledger import Ledger
from tallymark_store.ledger.features.versions import OWN_EVENTS, RecountStart
from tallymark_store.ledger.recount.ended_months import EndedMonths
from tallymark_store.ledger.storage.tables import Rows, read_int128
from tallymark_store.ledger.storage.usage_rows import UsageRow, read_usage_row

RANGE: Final = np.dtype(
    [
        ("account", "<u8"),
        ("start_ns", "<i8"),
        ("end_ns", "<i8"),
        ("total", "<u8", 2),  # of 128 bits
        ("has_total", "?"),
        ("payer", "<u8"),
        ("month_ns", "<i8"),  # `start_ns`, even if the feature applied to the account only later
        ("line", "<i8", 2),  # the start and the end of the line on the payer's bill
    ]
)


def line_bounds(months: AccountMonths, spec: PeriodSpec, now_ns: int, zone: ZoneTable) -> list[int]:
    """Return the ascending bounds of a feature's lines on the bills that a period names."""
    base = partial(month_of, zone=zone)
    lines = [months.month_at(now_ns, base)]
    if spec.kind is not PeriodKind.CURRENT_BILLING_PERIOD:
        bills = bill_periods(months, spec, now_ns)
        lines = [line for bill in bills for line in line_ranges(months, bill, base, zone)]
    return [*(line.start_ns for line in lines[:1]), *(line.end_ns for line in lines)]


class _Snapshot(NamedTuple):
    accounts: Rows  # those with a chain
    early: Rows  # the grants that start before the feature applies to all accounts
    months: Rows  # of the ledger's table
    shed: ShedMonths
    stale: list[int]
    with_billings: Rows
    payers_change: dict[int, list[int]]  # by joined account, the starts of the months with another payer
    start: RecountStart
    usages: Rows | None = None  # the usage rows of the accounts whose months are divided by the calendar
    sources: Collection[int] = ()  # of the usage rows that count


class Scope:
    """The accounts and times of one query.

    Attributes:
        period: the calendar range; for bills, a range in which all their lines lie.
    """

    def __init__(self, ledger: Ledger, feature_index: int, call: StoreSpend) -> None:
        self._ledger, self._feature_index, self._call = ledger, feature_index, call
        self._zone = zone = ledger.features[feature_index].zone
        self.period = resolve(call.asked.period, call.now_ns, PeriodType.CALENDAR, 1, zone)
        self._has_whole_months = all(
            not 0 < one < TIME_END_NS or month_of(one, zone).start_ns == one
            for one in (self.period.start_ns, self.period.end_ns)
        )
        self._common_lines: list[int] = []  # of the accounts without a billing day
        self._lines = {one.account_id: one.bounds for one in call.payers}
        self._shed: ShedMonths | None = None

    async def find_lines(self) -> None:
        """Determine the lines of each account's bills."""
        call, billings, turns = self._call, self._ledger.billings, Turns()
        self._common_lines = line_bounds(NO_BILLINGS, call.asked.period, call.now_ns, self._zone)
        for account in call.accounts or sorted_distinct(billings.rows["account"]).tolist():
            months = billings.months_of(account)
            self._lines.setdefault(account, line_bounds(months, call.asked.period, call.now_ns, self._zone))
            await turns.step()
        ends = [one for own in (self._common_lines, *self._lines.values()) for one in own[:1] + own[-1:]]
        self.period = Period(min(ends, default=0), max(ends, default=0))

    def _shed_months(self) -> ShedMonths:
        if self._shed is None:  # the period of bills is known only after `find_lines`
            self._shed = ShedMonths(self._ledger, self._feature_index, self.period, self._call.accounts)
        return self._shed

    def _with_billings(self) -> Rows:
        billings = self._ledger.billings
        if self._call.accounts:
            return np.array(
                [one for one in self._call.accounts if billings.months_of(one).billings], np.uint64
            )
        found: Rows = sorted_distinct(billings.rows["account"])
        return found

    def _divided(self, by_month: Collection[int] | None) -> Rows | None:
        """Return the accounts whose billing months the calendar divides; None if the query divides none."""
        if self._call.asked.is_billed or not (by_month is None or by_month):
            return None
        billed = self._with_billings()
        return billed if by_month is None else billed[_are_in(billed, by_month)]

    async def load_shed_months(
        self, ended: EndedMonths, offload: Offload, by_month: Collection[int] | None
    ) -> None:
        """Read the months that have left the ledger's tables, so that `snapshot` needn't."""
        await self._shed_months().load(ended, offload, self._divided(by_month))

    def stale_accounts(self) -> list[int]:
        """Return the query's accounts whose months wait for a recount."""
        if self._call.accounts:
            return [one for one in self._call.accounts if self._ledger.is_stale(one, self._feature_index)]
        return [account for account, own in self._ledger.stale_chains() if own == self._feature_index]

    def snapshot(self, ended: EndedMonths, by_month: Collection[int] | None) -> Callable[[], Rows]:
        """Copy the ledger's state, and return a function by which a thread gets the sorted `RANGE` rows.

        The accounts `by_month` get their whole billing months, even beyond the period. None stands for all.
        """
        ledger, feature_index, call = self._ledger, self._feature_index, self._call
        tables, start = ledger.tables, ledger.versions.recount_starts[feature_index]
        shed, divided = self._shed_months(), self._divided(by_month)
        shed.catch_up(ended, divided)
        grants, months = tables.grants, tables.months
        if call.accounts:
            chains = [list(tables.chain(one, feature_index)) for one in call.accounts]
            grants = grants.take([row for chain in chains for row in chain])
            months = months.take([row for one in chains if one for row in tables.month_row_numbers(one[0])])
        is_own = grants["feature"] == feature_index
        is_early = is_own & (grants["every"] != EVERY_DEFAULT) & (grants["starts_ns"] < start.applies_ns())
        months = months.compress((months["feature"] == feature_index) & _overlaps(months, self.period))
        changes = {
            account: [
                ledger.month_of(account, feature_index, time_ns).start_ns
                for term in terms
                for time_ns in term[:2]
                if 0 < time_ns < TIME_END_NS
            ]
            for account, terms in call.joins.items()
        }
        found = _Snapshot(
            grants["account"][is_own],
            grants.compress(is_early),
            months,
            shed,
            self.stale_accounts(),
            self._with_billings(),
            changes,
            start,
        )
        if divided is not None:
            usages = copy_usage_rows(tables, sorted_distinct(divided).tolist(), feature_index)
            found = found._replace(usages=usages, sources={OWN_EVENTS, *ledger.loads.applied})
        return partial(self._ranges, found, by_month)

    def _ranges(self, found: _Snapshot, by_month: Collection[int] | None) -> Rows:
        asked, period = self._call.asked, self.period
        ranges = _overlapping(_month_ranges(found), period)
        if not asked.is_billed and by_month is not None:
            # The other accounts get the period as it is: the ends of their months may need raw events.
            others = sorted_distinct(found.accounts)
            if self._has_whole_months:
                others = others[np.isin(others, found.with_billings) | _are_in(others, found.stale)]
            others = others[~_are_in(others, by_month)]
            ranges = np.concatenate(
                [ranges[~np.isin(ranges["account"], others)], self._period_ranges(found, others)]
            )
        ranges["payer"], ranges["month_ns"] = ranges["account"], ranges["start_ns"]
        for row in np.flatnonzero(_are_in(ranges["account"], self._call.joins)).tolist():
            ranges["payer"][row] = self._payer(
                found, ranges["account"].item(row), ranges["end_ns"].item(row) - 1
            )
        ranges["has_total"] &= ~_are_in(ranges["account"], found.stale)
        ranges["start_ns"] = np.maximum(ranges["start_ns"], _applies_ns(found, ranges["account"]))
        parts = ranges["payer"] % asked.parts
        counts = ranges["start_ns"] < ranges["end_ns"]
        counts &= parts == asked.part
        if asked.account_id is not None:
            counts &= ranges["payer"] == np.uint64(asked.account_id)
        ranges = self._on_lines(ranges[counts]) if asked.is_billed else ranges[counts]
        if found.usages is not None:
            ranges = _overlapping(_divided_by_calendar(ranges, found, found.usages, self._zone), period)
        return ranges.take(np.lexsort((ranges["start_ns"], ranges["account"])))

    def _payer(self, found: _Snapshot, account: int, time_ns: int) -> int:
        """Return who pays for an instant: a month counts for the account that has its last instant."""
        starts = iter(found.payers_change[account])
        for *bounds, payer in self._call.joins[account]:
            start_ns, end_ns = (next(starts) if 0 < one < TIME_END_NS else one for one in bounds)
            if start_ns <= time_ns < end_ns:
                return payer
        return account

    def _period_ranges(self, found: _Snapshot, accounts: Rows) -> Rows:
        """Return the period for each account, divided where its payer changes."""
        start_ns, end_ns = self.period.start_ns, self.period.end_ns
        is_joined = _are_in(accounts, found.payers_change)
        plain = np.zeros(len(accounts) - int(is_joined.sum()), RANGE)
        plain["account"], plain["start_ns"], plain["end_ns"] = accounts[~is_joined], start_ns, end_ns
        joined = [
            (account, *bounds, None)
            for account in accounts[is_joined].tolist()
            for bounds in pairwise(
                sorted(
                    {
                        start_ns,
                        end_ns,
                        *(one for one in found.payers_change[account] if start_ns < one < end_ns),
                    }
                )
            )
        ]
        return np.concatenate([plain, _as_ranges(joined)])

    def _on_lines(self, ranges: Rows) -> Rows:
        """Return the months that end within a line of their payer's bills."""
        lines = []
        for payer, end_ns in zip(ranges["payer"].tolist(), ranges["end_ns"].tolist(), strict=True):
            bounds = self._lines.get(payer, self._common_lines)
            at = bisect_left(bounds, end_ns)
            lines.append(bounds[at - 1 : at + 1] if 0 < at < len(bounds) else [0, 0])
        ranges["line"] = np.array(lines, np.int64).reshape(-1, 2)
        return ranges.compress(ranges["line"][:, 1] > 0)


def _are_in(accounts: Rows, some: Iterable[int]) -> Rows:
    return np.isin(accounts, np.fromiter(some, np.uint64))


def _overlaps(rows: Rows, period: Period) -> Rows:
    found: Rows = (rows["start_ns"] < period.end_ns) & (period.start_ns < rows["end_ns"])
    return found


def _overlapping(ranges: Rows, period: Period) -> Rows:
    return ranges.compress(_overlaps(ranges, period))


def _as_ranges(rows: Iterable[tuple[int, int, int, int | None]]) -> Rows:
    """Return `RANGE` rows, given their accounts, starts, ends and totals."""
    found = [
        (*fields, int128.to_words(total or 0), total is not None, 0, 0, (0, 0)) for *fields, total in rows
    ]
    return np.array(found, RANGE)


def _month_ranges(found: _Snapshot) -> Rows:
    """Return the ledger's months, from its table and from its month records."""
    months, earlier = found.months.compress(~found.shed.are_shed(found.months)), found.shed.months()
    ranges = np.zeros(len(months) + len(earlier), RANGE)
    for name in ("account", "start_ns", "end_ns"):
        ranges[name] = np.concatenate([months[name], earlier[name]])
    totals = months["included"] + months["over"]
    totals[:, 1] += totals[:, 0] < months["over"][:, 0]  # the carry
    ranges["total"], ranges["has_total"] = np.concatenate([totals, earlier["total"]]), True
    return ranges


def _divided_by_calendar(ranges: Rows, found: _Snapshot, usages: Rows, zone: ZoneTable) -> Rows:
    """Divide billing months at the start of a calendar month, where their usage rows give both totals."""
    by_account: defaultdict[int, list[UsageRow]] = defaultdict(list)
    for number, account in enumerate(usages["account"].tolist()):
        by_account[account].append(read_usage_row(usages, number))
    later = ranges.copy()
    is_divided = np.zeros(len(ranges), np.bool_)
    for number in np.flatnonzero(
        ranges["has_total"] & np.isin(ranges["account"], found.with_billings)
    ).tolist():
        account, start_ns, end_ns, total, *_ = ranges[number].item()
        rows, (shed_ns, shed_rows) = by_account[account], found.shed.usage_rows.get(account, (0, []))
        if end_ns <= shed_ns:
            rows = shed_rows
        rows = [
            one
            for one in rows
            if one.cost and one.source in found.sources and start_ns <= one.last_ns < end_ns
        ]
        cut_ns = month_of(end_ns - 1, zone).start_ns
        before = sum(one.cost for one in rows if one.last_ns < cut_ns)
        after = sum(one.cost for one in rows if one.start_ns >= cut_ns)
        if start_ns < cut_ns and before + after == read_int128(total):
            ranges["end_ns"][number], ranges["total"][number] = cut_ns, int128.to_words(before)
            later["start_ns"][number], later["total"][number] = cut_ns, int128.to_words(after)
            is_divided[number] = True
    return np.concatenate([ranges, later[is_divided]])


def _applies_ns(found: _Snapshot, accounts: Rows) -> Rows:
    """Return when the feature began to apply to each account. Few have a grant that makes a difference."""
    common_ns, starts = found.start.applies_ns(), defaultdict(list)
    for account, start_ns in found.early[["account", "starts_ns"]].tolist():
        starts[account].append(start_ns)
    times, rows = np.full(len(accounts), common_ns), np.flatnonzero(_are_in(accounts, starts))
    times[rows] = [found.start.applies_ns(starts[account]) for account in accounts[rows].tolist()]
    return times
