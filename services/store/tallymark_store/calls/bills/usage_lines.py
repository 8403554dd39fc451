"""Computes the current usage lines of accounts.

A line comes from cells if possible, else from an all-accounts query, else from a query of its own.
"""

from __future__ import annotations

import asyncio
import contextlib
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec

from tallymark_framing.turns import Turns
from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import BillsRead, Row, StoreTotals, TotalsResult, UsageLine, View
from tallymark_protocol.totals.bill_lines import has_usage, keys_for, total_of_groups
from tallymark_runtime.system.memory import size_by_memory
from tallymark_store.calls.bills.cell_lines import LineCells
from tallymark_store.calls.bills.layouts import LineSpec, Subject
from tallymark_store.calls.partition_reads import PartitionReads
from tallymark_store.fold.files.wanted_groups import groups_between
from tallymark_store.fold.rules import NEVER
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.reads import Reads
from tallymark_store.queries.stepped_reads import SteppedRead, empty_stats

ROWS_MAX: Final = limits.QUERY_ROWS_MAX // 2  # a soft limit per page, checked between accounts
_LOADED_MAX: Final = 128  # the most accounts whose spilled cells are loaded together
_PREPARE_S: Final = 1.0  # a soft limit on the planning in `prefetch_raw_events`
# Queries of one page. Each has some hundred Python objects, whose memory a process doesn't get back.
_PREPARED_MAX: Final = size_by_memory(1_000, 20_000)


class UsageLines:
    """Reads usage lines for one call. Methods raise as `PartitionReads.compute` does."""

    def __init__(
        self, reads: PartitionReads, partition: Partition, read: BillsRead, subjects: Sequence[Subject]
    ) -> None:
        self._reads = reads
        self._partition = partition
        self._fold = partition.fold
        self._read = read
        rules = self._fold.rules
        self._ordered = None if rules.ordered_from == NEVER else (rules.ordered_from, rules.ordered_since)
        self._metrics = [one.number for one in subjects if one.number >= 0 and not one.source.is_feature]
        group_by = None if read.view else read.asked.group_by
        self._keys_of = {one.source.uid: keys_for(one.source, group_by) for one in subjects}
        self._dimensions = {
            one.source.uid: [one.source.keys.index(key) for key in self._keys_of[one.source.uid]]
            for one in subjects
        }
        # For each set of spilled ranges: the last account that was loaded, and how many to load next.
        self._loaded: dict[object, tuple[int, int]] = {}
        self._active: dict[tuple[int, int], list[int]] = {}  # by time range; at most page size + 1
        # The results of `list_accounts`, by `id(spec)` and account. None: the account needs a query of its
        # own.
        self._listed: dict[int, dict[int, UsageLine | None]] = {}
        # The queries from `prefetch_raw_events`, by account, `id(spec)`, and whether they are grouped.
        self._prepared: dict[tuple[int, int, bool], SteppedRead[TotalsResult]] = {}

    def _group_by(self, spec: LineSpec) -> list[str]:
        return self._keys_of[spec.subject.source.uid]

    # ------------------------------------------------------------ all accounts

    async def active_accounts(self, start_ns: int, end_ns: int) -> tuple[list[int], bool]:
        """Return the page's accounts that may have usage in a range, and whether more follow."""
        after, limit = self._read.after, self._read.asked.limit
        found = next(
            (own for (low, high), own in self._active.items() if low <= start_ns and end_ns <= high), None
        )
        if found is None:
            accounts = await self._reads.active_accounts(
                self._partition, self._metrics, start_ns, end_ns, after, limit + 1
            )
            found = self._active[start_ns, end_ns] = accounts.tolist()
        return found[:limit], len(found) > limit

    async def list_accounts(self, spec: LineSpec) -> tuple[list[int], bool]:
        """Return the page's accounts that may have this line, and whether more follow. Ignores billing days.

        If the line needs raw events, one query reads it for all these accounts, and the results are cached.
        """
        keys, bounds = self._group_by(spec), (spec.start_ns, spec.end_ns)
        if spec.subject.number < 0 or spec.start_ns >= spec.end_ns:
            return [], False
        if spec.cells is not None and spec.cells.can_answer(keys):
            return await self.active_accounts(*bounds)
        lines = self._listed[id(spec)] = {}
        try:
            is_set = spec.subject.record.schema.aggregation.counts_distinct
            rows, has_more = await self._query_rows_by_account(spec, bounds, keys)
            for account, own in rows.items():
                lines[account] = None if keys and is_set else self._line_from_rows(spec, own, keys)
        except InvalidRequestError:  # the raw events of some account were deleted
            accounts, has_more = await self.active_accounts(*bounds)
            lines |= dict.fromkeys(accounts)
        return list(lines), has_more

    async def _query_rows_by_account(
        self, spec: LineSpec, bounds: tuple[int, int], keys: list[str]
    ) -> tuple[dict[int, list[Row]], bool]:
        found: defaultdict[int, list[Row]] = defaultdict(list)
        after, count, limit = self._read.after, 0, self._read.asked.limit
        while len(found) < limit and count < ROWS_MAX:
            call = StoreTotals(
                self._partition.partition,
                spec.subject.record.schema.code,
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
                found[row.account_id].append(Row(row.stats, 0, row.group))
            after, count = rows[-1].account_id, count + len(rows)
        return found, True

    # ------------------------------------------------------------ many accounts with billing days

    async def prefetch_raw_events(
        self,
        accounts: Sequence[int],
        specs_of: Callable[[int], Sequence[LineSpec]],
        is_full: Callable[[], bool],
    ) -> int:
        """Read the raw events that the accounts' lines need, in one shared scan per metric.

        Returns how many of the accounts were handled: at least one, and no more once `is_full`. If a scan
        fails, `query_line` reads each line separately.
        """
        partition, loop, turns = self._partition, asyncio.get_running_loop(), Turns()
        reads, shared = self._reads.of(partition).with_shared_scans()
        count, size, until_s = 0, 0, loop.time() + _PREPARE_S
        for count, account in enumerate(accounts, 1):
            for spec in self.lines_without_queries(specs_of(account), account):
                if isinstance(spec, LineSpec):
                    size += self._plan_line_queries(reads, spec, account)
            await turns.step()
            if partition.fold is not self._fold:
                return count
            if (
                size > ROWS_MAX
                or len(self._prepared) >= _PREPARED_MAX
                or (self._prepared and loop.time() > until_s)
                or not shared.is_current
                or is_full()
            ):
                break
        with contextlib.suppress(InvalidRequestError):  # too many groups, or raw events were just deleted
            await self._reads.run(partition, shared.read)
        return count

    def _plan_line_queries(self, reads: Reads, spec: LineSpec, account: int) -> int:
        """Plan the queries that `query_line` needs for a line, and return their number of rows so far."""
        keys, size = self._group_by(spec), 0
        is_set = spec.subject.record.schema.aggregation.counts_distinct
        for own in [keys, []] if keys and is_set else [keys]:
            # `query_line` meets the same error, and only if a bill needs the line.
            with contextlib.suppress(InvalidRequestError, FileDamagedError):
                read = reads.plan_totals(
                    self._totals_call(spec, account, own), self._reads.now_ns(self._partition)
                )
                self._prepared[account, id(spec), bool(own)] = read
                size += read.size
        return size

    # ------------------------------------------------------------ one account

    def lines_without_queries(
        self, specs: Sequence[LineSpec], account: int
    ) -> Iterator[UsageLine | LineSpec]:
        """Yield an account's non-empty lines; for a line that needs a query, its `LineSpec`."""
        for spec in specs:
            if spec.subject.number < 0:
                continue
            if self._listed and (lines := self._listed.get(id(spec))) is not None:
                line = lines[account] or spec if account in lines else None
            else:
                line = self._line_from_cells(spec, account)
            if line is not None:
                yield line

    def _line_from_cells(self, spec: LineSpec, account: int) -> UsageLine | LineSpec | None:
        """Return a line from cells, its `LineSpec` if it needs a query, or None if it has no usage."""
        if spec.cells is None:
            return spec
        uid = spec.subject.source.uid
        found = spec.cells.read(self._fold, account, self._dimensions[uid])
        if found is None or len(found[1]) > limits.QUERY_ROWS_MAX:
            return spec
        stats, rows = found
        if not rows:
            is_used = stats is not None and (stats.count or stats.held or any(stats.sum))
            return (
                UsageLine(uid, spec.start_ns, spec.end_ns, stats, spec.is_sealed)
                if stats and is_used
                else None
            )
        if stats is None or stats.alert_flags or len(rows) > limits.BILL_GROUPS_MAX:
            return line if has_usage(line := self._line_from_rows(spec, rows, self._group_by(spec))) else None
        return UsageLine(uid, spec.start_ns, spec.end_ns, stats, spec.is_sealed, rows)

    async def load_spilled(self, lines: Sequence[LineCells], accounts: Sequence[int], account: int) -> None:
        """Load the spilled cells that an account's lines need, in a thread, unless they are in memory.

        Reads ahead for the following `accounts`, which must be ascending. The read-ahead doubles each time.
        """
        starts = tuple(sorted({one for cells in lines for one in cells.spilled_ranges}))
        last, count = self._loaded.get(starts, (-1, 1))
        if account > last:
            first = bisect_left(accounts, account)
            some, numbers = (
                accounts[first : first + count],
                {slot for cells in lines for slot, _ in cells.slots},
            )
            self._loaded[starts] = some[-1], min(2 * count, _LOADED_MAX)
            groups = groups_between(self._fold.state.spilled, numbers, some, starts)
            if not groups.are_loaded():
                await self._reads.offload(groups.load)

    async def query_line(self, spec: LineSpec, account: int) -> UsageLine:
        """Read a line by a query.

        The line may be empty, and has no groups if they need deleted raw events.
        """
        keys = self._group_by(spec)
        if spec.start_ns >= spec.end_ns:
            return self.empty_line(spec)
        try:
            groups = await self._query_rows(spec, account, keys) if keys else None
        except InvalidRequestError:
            groups = None
        if groups is not None and not spec.subject.record.schema.aggregation.counts_distinct:
            return self._line_from_rows(spec, groups, keys)
        return msgspec.structs.replace(
            self._line_from_rows(spec, await self._query_rows(spec, account, []), []), groups=groups
        )

    def _totals_call(self, spec: LineSpec, account: int, keys: list[str]) -> StoreTotals:
        return StoreTotals(
            self._partition.partition,
            spec.subject.record.schema.code,
            account,
            [(spec.start_ns, spec.end_ns)],
            group_by=keys,
        )

    async def _query_rows(self, spec: LineSpec, account: int, keys: list[str]) -> list[Row]:
        prepared = self._prepared.pop((account, id(spec), bool(keys)), None)
        if prepared is not None and prepared.done:
            return (await self._reads.run(self._partition, lambda: prepared)).rows
        reads, partition, call = self._reads, self._partition, self._totals_call(spec, account, keys)
        found = await reads.run(
            partition, lambda: reads.of(partition).plan_totals(call, reads.now_ns(partition))
        )
        return found.rows

    def _line_from_rows(self, spec: LineSpec, rows: list[Row], keys: list[str]) -> UsageLine:
        uid = spec.subject.source.uid
        if not keys:
            return UsageLine(uid, spec.start_ns, spec.end_ns, rows[0].stats, spec.is_sealed)
        groups = [row for row in rows if row.stats.count or row.stats.held or any(row.stats.sum)]
        is_kept = self._read.view is View.SHOWN or len(groups) <= limits.BILL_GROUPS_MAX
        stats = total_of_groups(groups, self._ordered)
        return UsageLine(uid, spec.start_ns, spec.end_ns, stats, spec.is_sealed, groups if is_kept else None)

    @staticmethod
    def empty_line(spec: LineSpec) -> UsageLine:
        """Return a line without usage."""
        stats = empty_stats(spec.subject.record.schema.aggregation)
        return UsageLine(spec.subject.source.uid, spec.start_ns, spec.end_ns, stats, spec.is_sealed)
