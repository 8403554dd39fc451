"""Lists a metric's adjustments, and finds them by id.

Open adjustments are in memory. Settled adjustments are in the month records of the month of their creation.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import msgspec

from tallymark_framing.turns import Turns
from tallymark_protocol.messages import AdjustmentLine, AdjustmentList
from tallymark_protocol.periods.bill_periods import FIRST_MONTH, month_bounds, month_number
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.corrections.month_accounts import accounts_with_records
from tallymark_store.engine.ports import Offload
from tallymark_store.fold.billing.adjustments import ADJUSTMENT_KINDS, id_order
from tallymark_store.fold.month_records import RecordKind
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.named_records import records_with_names
from tallymark_store.partition.partition import Partition

PAGE_ADJUSTMENTS: Final = 2_000  # a soft limit: a page never splits a log record
_ACCOUNTS_AT_ONCE: Final = 1_000
# A cursor is a month (counted from 1) times this number, plus a log offset. A smaller cursor is the number of
# adjustments to skip, which is the only form that a store of an older release understands.
_CURSOR_MONTH: Final = 1 << 51


def adjustment_for_response(partition: Partition, line: AdjustmentLine, due_ns: int = 0) -> AdjustmentLine:
    """Return an adjustment with the fields that a response adds, such as the account's name."""
    (change,) = records_with_names(partition.judged.names, [line.change])
    is_after_terms = change.end_ns > partition.fold.rules.terms_ns
    return msgspec.structs.replace(line, change=change, due_ns=due_ns, is_after_terms=is_after_terms)


class AdjustmentLists:
    """Reads the adjustments of one metric, for one account or for all accounts.

    Methods raise FileDamagedError.
    """

    def __init__(self, partition: Partition, offload: Offload, uid: int, account: int | None) -> None:
        self._partition = partition
        self._fold = partition.fold
        self._adjustments = partition.fold.adjustments
        self._offload = offload
        self._uid = uid
        self._account = account
        self._turns = Turns()

    async def page(self, call: AdjustmentList) -> tuple[list[AdjustmentLine], int]:
        """Return a page of adjustments, oldest first, and the next page's cursor, or 0 at the end."""
        cursor, end = max(call.cursor, 0), self._fold.applied
        is_counted = not self._adjustments.has_records or 0 < cursor < _CURSOR_MONTH
        skipped, (first_month, offset) = (
            (cursor, (0, 0)) if is_counted else (0, divmod(cursor, _CURSOR_MONTH))
        )
        count = skipped + PAGE_ADJUSTMENTS
        # Read memory before files. An adjustment that is settled in between moves to a month record, and is
        # then found twice instead of never.
        found, recorded = self._adjustments_in_memory(offset, count), 0
        for month in self._adjustment_months() if is_counted or not call.only_open else ():
            if month >= FIRST_MONTH + first_month - 1 and recorded <= count:
                made = await self._made_in(month, call.needed_since_ns)
                lines = [one for one in made if offset <= id_order(one.id)[0] < end]
                found |= {one.id: one for one in lines}
                recorded += len(lines)
        lines = [found[name] for name in sorted(found, key=id_order)]
        if len(lines) <= count:
            lines, cursor = lines[skipped:], 0
        elif is_counted:
            lines, cursor = lines[skipped:count], count
        else:
            last, month = id_order(lines[count - 1].id)[0], month_number(lines[count - 1].created_ns)
            lines = [one for one in lines if id_order(one.id)[0] <= last]
            cursor = (month - FIRST_MONTH + 1) * _CURSOR_MONTH + last + 1
        return [adjustment_for_response(self._partition, one) for one in lines], cursor

    async def by_id(self, ids: Collection[str]) -> dict[str, AdjustmentLine]:
        """Return the adjustments with the given ids, omitting unknown ids. Searches newest months first."""
        found = {name: line for name in ids if (line := self._adjustments.in_memory(name)) is not None}
        missing = set(ids).difference(found)
        for month in reversed(self._adjustment_months()):
            if missing:
                found |= {one.id: one for one in await self._made_in(month, TIME_END_NS) if one.id in missing}
                missing.difference_update(found)
        return {
            name: adjustment_for_response(self._partition, one)
            for name, one in found.items()
            if self._is_wanted(one)
        }

    def _adjustment_months(self) -> list[int]:
        return list(self._fold.month_records.months(RecordKind.ADJUSTMENT))

    def _is_wanted(self, line: AdjustmentLine) -> bool:
        return line.uid == self._uid and self._account in {None, line.change.account_id}

    def _adjustments_in_memory(self, offset: int, count: int) -> dict[str, AdjustmentLine]:
        """Return the adjustments in memory whose log records are at `offset` or later.

        Stops at the end of the first log record that brings their number above `count`.
        """
        known, last = self._fold.corrections.adjustments, -1
        found: dict[str, AdjustmentLine] = {}
        for name in known if self._account is None else self._adjustments.by_account.get(self._account, ()):
            if known[name][0] == self._uid and (own := id_order(name)[0]) >= offset:
                if len(found) > count and own != last:
                    break
                line, last = self._adjustments.in_memory(name), own
                assert line is not None, "memory has the id"
                found[name] = line
        return found

    async def _made_in(self, month: int, needed_since_ns: int) -> list[AdjustmentLine]:
        """Return the settled adjustments that were created in a month, or those that outlast its loss.

        The months of an adjustment's line and of the bill that has settled it have copies.
        """
        try:
            return await self._read_month(month, month)
        except FileDamagedError as error:
            if not error.is_lost or needed_since_ns < month_bounds(month).end_ns + DAY_NS:
                raise
        lost = {file.month for file in self._fold.month_records.files if file.is_lost}
        others = [one for one in self._adjustment_months() if one not in lost]
        copies = [line for other in others for line in await self._read_month(other, month)]
        return sorted(copies, key=lambda one: one.settled_ns)

    async def _read_month(self, month: int, made_in: int) -> list[AdjustmentLine]:
        """Return the settled adjustments in a month's records that were created in the month `made_in`."""
        records, after = self._fold.month_records, -1
        found: list[AdjustmentLine] = []
        while True:
            if self._account is None:
                accounts = await accounts_with_records(
                    records, self._offload, RecordKind.ADJUSTMENT, month, after=after, count=_ACCOUNTS_AT_ONCE
                )
            else:
                accounts = [self._account]
            if accounts:
                await records.load(self._offload, ADJUSTMENT_KINDS, [month], accounts[0], accounts[-1])
            for account in accounts:
                found += [
                    one
                    for one in self._adjustments.settled_in_month(month, account)
                    if one.uid == self._uid and month_number(one.created_ns) == made_in
                ]
                await self._turns.step()
            if len(accounts) < _ACCOUNTS_AT_ONCE:
                return found
            after = accounts[-1]
