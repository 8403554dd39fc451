"""Computes the current usage lines of accounts: from single cells where possible, from all-accounts listings, or by one query each."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import BillsRead, Row, Stats, StoreTotals, TotalsResult, UsageLine, View
from tallymark_protocol.totals.bill_lines import GROUPS_MAX, keys_for, total_of_groups
from tallymark_store.calls.bills.layouts import Slot
from tallymark_store.calls.partition_reads import PartitionReads
from tallymark_store.fold.account_totals import period_cell_stats
from tallymark_store.fold.rules import NEVER
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.answers import Reads
from tallymark_store.queries.counted_parts import CountedTotals
from tallymark_store.queries.stepped_reads import SteppedRead, empty_stats

ROWS_MAX: Final = limits.QUERY_ROWS_MAX // 2  # after which a page takes no further account
_ACCOUNTS_A_TURN: Final = 25  # a few milliseconds of the loop's time
_PREPARE_S: Final = 1.0  # after which no further account is prepared


class UsageLines:
    """Reads usage lines for one call. Methods raise as `PartitionReads.compute` does."""

    def __init__(self, reads: PartitionReads, partition: Partition, read: BillsRead) -> None:
        self._reads = reads
        self._partition = partition
        self._fold = partition.fold
        self._read = read
        rules = self._fold.rules
        self._ordered = None if rules.ordered_from == NEVER else (rules.ordered_from, rules.ordered_since)
        # By the id of a slot that was listed: the lines of accounts; None for an account that has to be read by itself.
        self._listed: dict[int, dict[int, UsageLine | None]] = {}
        # The queries of `prepare`, by account, the id of the slot, and whether they have groups.
        self._prepared: dict[tuple[int, int, bool], SteppedRead[TotalsResult]] = {}

    def _keys(self, slot: Slot) -> list[str]:
        return keys_for(slot.subject.source, None if self._read.view else self._read.asked.group_by)

    # ------------------------------------------------------------ all accounts

    async def list_accounts(self, slot: Slot) -> tuple[list[int], bool]:
        """Read a line of the page's accounts without a billing day. Return these accounts, and whether further ones may follow."""
        keys, bounds = self._keys(slot), (slot.start_ns, slot.end_ns)
        lines = self._listed[id(slot)] = {}
        if slot.subject.number < 0 or slot.start_ns >= slot.end_ns:
            return [], False
        try:
            is_set = slot.subject.record.schema.aggregation.counts_distinct
            rows, has_more = await self._list(slot, bounds, keys)
            for account, own in rows.items():
                lines[account] = None if keys and is_set else self._line(slot, own, keys)
        except InvalidRequestError:  # some account lacks raw events
            has_more = await self._list_candidates(slot, lines)
        return list(lines), has_more

    async def _list_candidates(self, slot: Slot, lines: dict[int, UsageLine | None]) -> bool:
        """Find the accounts with events in the metric's periods around a line, which need no raw event."""
        found: set[int] = set()
        last, time_ns = limits.ACCOUNT_ID_MAX, max(slot.start_ns, 0)
        while time_ns < slot.end_ns:
            bounds = self._fold.schemas.billing_period_of(slot.subject.number, time_ns)
            rows, has_more = await self._list(slot, bounds, [])
            found, last, time_ns = found | rows.keys(), min(last, max(rows)) if has_more else last, bounds[1]
        lines |= dict.fromkeys(sorted(account for account in found if account <= last))
        return last < limits.ACCOUNT_ID_MAX

    async def _list(
        self, slot: Slot, bounds: tuple[int, int], keys: list[str]
    ) -> tuple[dict[int, list[Row]], bool]:
        found: defaultdict[int, list[Row]] = defaultdict(list)
        after, count, limit = self._read.after, 0, self._read.asked.limit
        while len(found) < limit and count < ROWS_MAX:
            call = StoreTotals(
                self._partition.partition,
                slot.subject.record.schema.code,
                None,
                [bounds],
                group_by=keys,
                top=limit - len(found),
                after=after,
            )
            rows = await self._reads.list_accounts(self._partition, call)
            if not rows:
                return found, False
            for row in rows:
                found[row.account_id].append(row)
            after, count = rows[-1].account_id, count + len(rows)
        return found, True

    # ------------------------------------------------------------ many accounts with billing days

    async def prepare(self, accounts: Sequence[int], slots_of: Callable[[int], Sequence[Slot]]) -> int:
        """Read the raw events that some accounts' lines need, in one scan for each metric.

        Returns for how many of the accounts: at least one. Where a scan fails, `queried` reads each line.
        """
        partition, loop = self._partition, asyncio.get_running_loop()
        reads, shared = self._reads.of(partition).sharing()
        count, size, until_s = 0, 0, loop.time() + _PREPARE_S
        for count, account in enumerate(accounts, 1):
            for slot in self.at_once([one for one in slots_of(account) if one.has_edges], account):
                if isinstance(slot, Slot):
                    size += self._plan(reads, slot, account)
            if not count % _ACCOUNTS_A_TURN:
                await asyncio.sleep(0)
                if partition.fold is not self._fold:
                    return count
            if size > ROWS_MAX or (self._prepared and loop.time() > until_s) or not shared.is_current:
                break
        with contextlib.suppress(
            InvalidRequestError
        ):  # too many groups, or raw events that were just dropped
            await self._reads.run(partition, shared.read)
        return count

    def _plan(self, reads: Reads, slot: Slot, account: int) -> int:
        """Prepare the queries that `queried` makes. Return how many rows they have so far."""
        keys, size = self._keys(slot), 0
        is_set = slot.subject.record.schema.aggregation.counts_distinct
        for own in [keys, []] if keys and is_set else [keys]:
            with contextlib.suppress(InvalidRequestError):
                read = reads.plan_totals(self._call(slot, account, own), self._reads.now_ns(self._partition))
                self._prepared[account, id(slot), bool(own)] = read
                size += read.size
        return size

    # ------------------------------------------------------------ one account

    def at_once(self, slots: Sequence[Slot], account: int) -> list[UsageLine | Slot]:
        """Return an account's lines with usage. A slot stands for a line that `queried` has to read."""
        found: list[UsageLine | Slot] = []
        fold, listed = self._fold, self._listed
        for slot in slots:
            if listed and (lines := listed.get(id(slot))) is not None:
                if account in lines:
                    found.append(lines[account] or slot)
            elif slot.cells is None:
                found.append(slot)
            elif (
                stats := self._stats(slot, account)
                if len(slot.cells) != 1
                else period_cell_stats(fold, account, *slot.cells[0][:2])
            ) and (stats.count or any(stats.sum)):
                needs_groups = slot.subject.source.keys and self._keys(slot)
                found.append(
                    slot
                    if needs_groups
                    else UsageLine(slot.subject.source.uid, slot.start_ns, slot.end_ns, stats, slot.is_sealed)
                )
        return found

    def _stats(self, slot: Slot, account: int) -> Stats:
        total = CountedTotals(self._fold.rules)
        for number, start_ns, subtracts in sorted(slot.cells or (), key=lambda cell: cell[2]):
            if (
                stats := period_cell_stats(self._fold, account, number, start_ns)
            ) is not None and stats.count:
                total.take(stats, subtracts=subtracts)
        return total.stats()

    async def queried(self, slot: Slot, account: int) -> UsageLine:
        """Return a line, which may be empty. It has no groups where these need raw events that are gone."""
        keys = self._keys(slot)
        if slot.start_ns >= slot.end_ns:
            return self.empty(slot)
        try:
            groups = await self._rows(slot, account, keys) if keys else None
        except InvalidRequestError:
            groups = None
        if groups is not None and not slot.subject.record.schema.aggregation.counts_distinct:
            return self._line(slot, groups, keys)
        return msgspec.structs.replace(
            self._line(slot, await self._rows(slot, account, []), []), groups=groups
        )

    def _call(self, slot: Slot, account: int, keys: list[str]) -> StoreTotals:
        return StoreTotals(
            self._partition.partition,
            slot.subject.record.schema.code,
            account,
            [(slot.start_ns, slot.end_ns)],
            group_by=keys,
        )

    async def _rows(self, slot: Slot, account: int, keys: list[str]) -> list[Row]:
        prepared = self._prepared.pop((account, id(slot), bool(keys)), None)
        if prepared is not None and prepared.done:
            return (await self._reads.run(self._partition, lambda: prepared)).rows
        reads, partition, call = self._reads, self._partition, self._call(slot, account, keys)
        found = await reads.run(
            partition, lambda: reads.of(partition).plan_totals(call, reads.now_ns(partition))
        )
        return found.rows

    def _line(self, slot: Slot, rows: list[Row], keys: list[str]) -> UsageLine:
        uid = slot.subject.source.uid
        if not keys:
            return UsageLine(uid, slot.start_ns, slot.end_ns, rows[0].stats, slot.is_sealed)
        groups = [Row(row.stats, 0, row.group) for row in rows if row.stats.has_usage or any(row.stats.sum)]
        is_kept = self._read.view is View.SHOWN or len(groups) <= GROUPS_MAX
        stats = total_of_groups(groups, self._ordered)
        return UsageLine(uid, slot.start_ns, slot.end_ns, stats, slot.is_sealed, groups if is_kept else None)

    @staticmethod
    def empty(slot: Slot) -> UsageLine:
        """Return a line without usage."""
        stats = empty_stats(slot.subject.record.schema.aggregation)
        return UsageLine(slot.subject.source.uid, slot.start_ns, slot.end_ns, stats, slot.is_sealed)
