"""Splits the usage in accounts' ranges, as of one offset of the log.

Day cells answer where they can, and raw events elsewhere. A **lost** day is one that needs raw events which
are dropped or erased.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from itertools import pairwise, product
from typing import Final

import numpy as np

from tallymark_core.layouts import Cost
from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_protocol.messages import StoreSpend
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.calls.spend.events import EventCosts
from tallymark_store.calls.spend.groups import Groups
from tallymark_store.calls.spend.sums import Sums
from tallymark_store.corrections.event_reader import SEPARATE_SCANS_MAX, is_loss_of_events
from tallymark_store.corrections.work import Tools
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold.billing.corrections import are_among
from tallymark_store.fold.reads.account_totals import Ints
from tallymark_store.ledger.features.versions import Versions
from tallymark_store.ledger.storage.tables import Rows
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.daily_costs import DAY_NS_MAX, INEXACT, DailyCosts, days_kept_ns
from tallymark_store.queries.raw_reads import Window

_AHEAD_NS: Final = limits.TIME_FUTURE_NS_MAX
_NO_DAYS: Final[Ints] = np.zeros((0, 2), np.int64)  # days are rows of an account and a day's start
_DAY: Final = [Cost.ACCOUNT, Cost.FIRST_NS]


class _DaySet:
    """Days of accounts, for lookups of many at once."""

    def __init__(self, days: Ints) -> None:
        self._accounts, self._starts = sorted_distinct(days[:, 0]), sorted_distinct(days[:, 1])
        self._keys = sorted_distinct(self._keys_of(days[:, 0], days[:, 1]))

    def _keys_of(self, accounts: Ints, starts: Ints) -> Ints:
        return self._accounts.searchsorted(accounts) * len(self._starts) + self._starts.searchsorted(starts)

    def has(self, accounts: Ints, starts: Ints) -> Rows:
        is_known = are_among(accounts, self._accounts) & are_among(starts, self._starts)
        return is_known & are_among(self._keys_of(accounts, starts), self._keys)


class Split:
    """One reading of a partition. Make it and call `add_cells` while the fold pauses.

    Attributes:
        groups: the groups of the sums.
        deleted: the times of all accounts whose day cells went with retention, or with their metric.
    """

    def __init__(self, tools: Tools, partition: Partition, feature_index: int, call: StoreSpend) -> None:
        ledger, self._schemas, self._fold = partition.judged.ledger, partition.judged.schemas, partition.fold
        self._tools, self._partition, self._accounts = tools, partition, call.accounts
        self._costs = DailyCosts(self._fold, ledger, self._schemas, feature_index)
        self._folded, self._end = partition.applied, partition.log_end
        records = {
            slot: self._schemas.record(self._schemas.slot_of_uid(one.usage.metric_uid))
            for slot, one in self._costs.slots.items()
        }
        self.groups = Groups(call, {slot: one.schema for slot, one in records.items()})
        self._events = EventCosts(tools, partition, feature_index, self._costs.slots, self.groups)
        self._slots = {slot: one for slot, one in self._costs.slots.items() if not records[slot].deleted}
        self._has_grace = any(one.schema.grace_seconds is not None for one in records.values())
        self.deleted = [Period(0, max((days_kept_ns(self._fold, slot) for slot in self._slots), default=0))]
        self.deleted += [
            Period(max(rate.since_ns, 0), following.since_ns)
            for uid in {one.uid for one in records.values() if one.deleted}
            for rate, following in pairwise(ledger.versions.rates[uid])
            if rate.feature_index == feature_index
        ]
        self._erased = partition.judged.erased
        self._versions, self._backdatings = ledger.versions, np.array([*ledger.backdated_rates], np.int64)
        self._sums: Sums
        self._times = Period(0, 0)
        self._void_cells: defaultdict[int, list[Ints]] = defaultdict(list)  # these three are by slot
        self._doubtful: defaultdict[int, list[Ints]] = defaultdict(lambda: [_NO_DAYS])
        self._lost: defaultdict[int, list[Ints]] = defaultdict(lambda: [_NO_DAYS])

    # ------------------------------------------------------------ cells

    def add_cells(self, sums: Sums, times: Period) -> None:
        """Add the day cells of some times to sums, which the later steps complete. Call it in a thread."""
        self._sums, self._times = sums, times
        costs = self._costs
        outdated = list(self._outdated_cells())
        apart = [slot for slot, one in costs.slots.items() if one.voids >= 0 or slot not in self._slots]
        for batch in filter(len, self._day_costs(times.start_ns - DAY_NS_MAX, times.end_ns)):
            for accounts, (start_ns, end_ns) in outdated:
                chosen = _overlap(batch, start_ns, end_ns)
                if accounts is not None:
                    chosen &= np.isin(batch[:, Cost.ACCOUNT], accounts)
                batch[chosen, Cost.FLAGS], batch[chosen, Cost.LAST_NS] = (
                    INEXACT,
                    batch[chosen, Cost.FIRST_NS] + DAY_NS_MAX,
                )
            rows = costs.without_unapplied_loads(batch, self._fold.billings.months_of)
            rows[:, Cost.GROUP] = self.groups.of_cells(self._fold, rows[:, Cost.GROUP].copy())
            for slot in apart:
                if (chosen := rows[:, Cost.SLOT] == slot).any():
                    if slot in self._slots:
                        self._void_cells[slot].append(rows[chosen])
                    rows = rows[~chosen]
            self._add_days(rows)

    def _missed_backdatings(self, accounts: Ints) -> Ints:
        """Return for each account how many backdatings of rates have skipped it, because it was erased."""
        offsets = self._erased.offsets_of(accounts.astype(np.uint64))
        return np.where(offsets < 0, 0, len(self._backdatings) - self._backdatings.searchsorted(offsets))

    def _rates_without(self, missed: int) -> Versions:
        return self._versions.with_first_backdatings(len(self._backdatings) - missed)

    def _day_costs(self, first_ns: int, end_ns: int) -> Iterator[Ints]:
        """Yield the costs of the days that start in a range, each at the rates of its account."""

        def of_accounts(costs: DailyCosts, accounts: list[int]) -> Iterator[Ints]:
            for account, slot in product(accounts, self._slots):
                yield from costs.of_account(account & limits.ACCOUNT_ID_MAX, slot, first_ns, end_ns)

        costs, skipped = self._costs, np.zeros(0, np.int64)
        for rows in of_accounts(costs, self._accounts) if self._accounts else costs.of_all(first_ns, end_ns):
            if self._erased.end and len(self._backdatings):
                has_missed = self._missed_backdatings(rows[:, Cost.ACCOUNT]) > 0
                skipped = sorted_distinct(skipped, rows[has_missed, Cost.ACCOUNT])
                yield rows[~has_missed]
            else:
                yield rows
        missed = self._missed_backdatings(skipped)
        for count in sorted_distinct(missed).tolist():
            yield from of_accounts(
                costs.at_rates(self._rates_without(count)), skipped[missed == count].tolist()
            )

    def _outdated_cells(self) -> Iterator[tuple[Ints | None, tuple[int, int]]]:
        """Yield the accounts and times whose cells differ from the ledger; None is all accounts."""
        if self._costs.legacy_ns:
            yield None, (0, self._costs.legacy_ns + _AHEAD_NS)
        if not self._has_grace:
            return
        # A correction of a sealed period changes the ledger, and no cell.
        corrections = self._events.corrections
        differing = np.setxor1d(self._events.overlay.skipped, corrections.excluded, assume_unique=True)
        uids = {one.usage.metric_uid for one in self._slots.values()}
        for one in corrections:
            if one.times is None or one.uid not in uids:
                continue
            if one.reverted_ns and len(differing):
                yield None, one.times
            elif len(one.values) or are_among(one.covered, differing).any():
                yield np.fromiter(one.accounts, np.uint64).view(np.int64), one.times

    def _add_days(self, rows: Ints) -> None:
        doubtful = self._sums.add(rows)
        for slot in sorted_distinct(doubtful[:, Cost.SLOT]).tolist():
            self._doubtful[slot].append(doubtful[doubtful[:, Cost.SLOT] == slot][:, _DAY])

    # ------------------------------------------------------------ raw events

    async def add_events(self) -> None:
        """Add what the cells lack. The fold must have reached the log as it was at the split's start."""
        for slot, own in self._slots.items():
            if cells := self._void_cells.pop(slot, None):
                # A lost day's voids belong to the part that isn't split.
                rows, lost = np.concatenate(cells), _DaySet(np.concatenate(self._lost[own.voids]))
                self._add_days(rows[~lost.has(*rows[:, _DAY].T)])
            days = np.concatenate(self._doubtful[slot])
            async for rows, starts in self._read_days(slot, days, DAY_NS_MAX, self._folded, self._lost[slot]):
                self._sums.add(_at_times(rows, np.maximum(rows[:, Cost.FIRST_NS], starts)))
            if self._folded < self._end:
                account = self._accounts[0] if len(self._accounts) == 1 else None
                times = self._times.start_ns, min(self._times.end_ns + _AHEAD_NS, TIME_END_NS)
                async for rows, starts in self._read(
                    self._events, slot, Window(account, times, (self._folded, self._end))
                ):
                    self._sums.add(_at_times(rows, np.maximum(rows[:, Cost.FIRST_NS], starts)))

    async def move_early_events(self, ranges: Rows) -> None:
        """Move the events that were timed ahead across an end of some ranges to the time at which they drew.

        An event that is stored at 23:59 on 31 May, and timed 00:01, is in a cell of June and on May's bill.
        """
        accounts = np.tile(ranges["account"].astype(np.int64), 2)
        edges, index = np.unique(np.concatenate([ranges["start_ns"], ranges["end_ns"]]), return_inverse=True)
        for slot, own in self._slots.items():
            starts = self._day_starts(slot, edges + _AHEAD_NS - 1)
            days = np.column_stack([accounts, starts[index]])[(starts >= edges)[index]]
            lost = _DaySet(np.concatenate([*self._lost[slot], *self._lost.get(own.voids, ())]))
            async for rows, cell_starts in self._read_days(
                slot, days[~lost.has(*days.T)], _AHEAD_NS, self._end, []
            ):
                counted = _at_times(rows.copy(), np.maximum(rows[:, Cost.FIRST_NS], cell_starts))
                counted[:, Cost.AMOUNT] *= -1
                has_moved = self._sums.ranges_of(rows) != self._sums.ranges_of(counted)
                self._sums.add(np.concatenate([counted[has_moved], rows[has_moved]]))

    def is_erased(self, account: int) -> bool:
        """Return whether an account was erased."""
        return self._erased.offset_of(account) >= 0

    def lost_days(self) -> dict[int, list[Period]]:
        """Return the lost days by account."""
        found: dict[int, list[Period]] = {}
        for slot, lost in self._lost.items():
            days = np.concatenate(lost)
            periods = {one: Period(*self._schemas.day_of(slot, one)) for one in set(days[:, 1].tolist())}
            for account, start_ns in days.tolist():
                found.setdefault(account & limits.ACCOUNT_ID_MAX, []).append(periods[start_ns])
        return found

    async def _read_days(
        self, slot: int, days: Ints, length_ns: int, end: int, lost: list[Ints]
    ) -> AsyncIterator[tuple[Ints, Ints]]:
        """Yield as `_read` does the events in the first `length_ns` of some days, and append to `lost`."""
        if not len(days):
            return
        is_lost = self._lost_by_erasure(slot, days)
        lost.append(days[is_lost])
        days = days[~is_lost]
        missed = self._missed_backdatings(days[:, 0])
        for count in sorted_distinct(missed).tolist():
            events = self._events.at_rates(self._rates_without(count)) if count else self._events
            wanted = await self._tools.offload(_DaySet, days[missed == count])
            for window in self._windows(slot, days[missed == count], length_ns, end, lost):
                async for rows, starts in self._read(events, slot, window):
                    chosen = await self._tools.offload(wanted.has, rows[:, Cost.ACCOUNT], starts)
                    yield rows[chosen], starts[chosen]

    def _lost_by_erasure(self, slot: int, days: Ints) -> Rows:
        """Return which days need what an erasure has made unreadable: free values, or voided events."""
        is_erased = self._erased.offsets_of(days[:, 0].astype(np.uint64)) >= 0
        if not is_erased.any() or self._slots[slot].voids >= 0 or self._events.needs_free_values(slot):
            return is_erased
        cells = [own for voids, own in self._void_cells.items() if self._slots[voids].voids == slot]
        voided = _DaySet(np.concatenate([_NO_DAYS, *(rows[:, _DAY] for own in cells for rows in own)]))
        return is_erased & voided.has(*days.T)

    def _windows(self, slot: int, days: Ints, length_ns: int, end: int, lost: list[Ints]) -> Iterator[Window]:
        """Yield the windows for `_read_days`, which may have other accounts' events too."""
        accounts = sorted_distinct(days[:, 0]).tolist()
        for account in accounts if len(accounts) <= SEPARATE_SCANS_MAX else [None]:
            own = days if account is None else days[days[:, 0] == account]
            windows: list[Window] = []
            for start_ns in sorted_distinct(own[:, 1]).tolist():
                times = start_ns, min(self._schemas.day_of(slot, start_ns)[1], start_ns + length_ns)
                window = Window(account and account & limits.ACCOUNT_ID_MAX, times, (0, end))
                if not self._is_kept(slot, window):
                    lost.append(own[own[:, 1] == start_ns])
                elif windows and windows[-1].times[1] == start_ns:
                    windows[-1] = window._replace(times=(windows[-1].times[0], times[1]))
                else:
                    windows.append(window)
            yield from windows

    def _is_kept(self, slot: int, window: Window) -> bool:
        try:
            self._tools.reads.of(self._partition).raw.values(slot, window, {})
        except (InvalidRequestError, UnavailableError) as error:
            if not is_loss_of_events(error):
                raise
            return False
        return True

    async def _read(self, events: EventCosts, slot: int, window: Window) -> AsyncIterator[tuple[Ints, Ints]]:
        """Yield the costs of the events that count, at the times when they drew, and their days' starts."""
        async for page in events.read(slot, window):
            page[:, Cost.FLAGS] = self._day_starts(slot, page[:, Cost.LAST_NS])  # kept through the selection
            drawn = _at_times(page, page[:, Cost.FIRST_NS])
            rows = self._costs.without_unapplied_loads(drawn, self._fold.billings.months_of)
            starts, rows[:, Cost.FLAGS] = rows[:, Cost.FLAGS].copy(), 0
            yield rows, starts

    def _day_starts(self, slot: int, times_ns: Ints) -> Ints:
        starts, ascending, at = [], np.sort(times_ns), 0
        while at < len(ascending):
            start_ns, end_ns = self._schemas.day_of(slot, ascending.item(at))
            starts.append(start_ns)
            at = int(ascending.searchsorted(end_ns))
        found = np.array(starts, np.int64)
        return found[found.searchsorted(times_ns, "right") - 1]


def _overlap(rows: Ints, start_ns: int, end_ns: int) -> Rows:
    """Return which costs are of days that may overlap a range."""
    return (rows[:, Cost.FIRST_NS] < end_ns) & (rows[:, Cost.FIRST_NS] > start_ns - DAY_NS_MAX)


def _at_times(rows: Ints, times_ns: Ints) -> Ints:
    rows[:, Cost.FIRST_NS] = rows[:, Cost.LAST_NS] = times_ns
    return rows
