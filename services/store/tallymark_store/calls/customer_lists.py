"""Lists a feature's customers at the partition's leader (ADR 57).

The work runs in short slices, so that it doesn't delay takes on the event loop.
"""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import islice
from typing import Final

import numpy as np

from tallymark_core.library import core
from tallymark_framing.turns import Turns
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, UnavailableError
from tallymark_protocol.messages import StoreCustomers, StoreCustomersResult
from tallymark_protocol.periods.bill_periods import month_bounds
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.rules.customers import REFUSAL_DAYS
from tallymark_store.engine.store import Store
from tallymark_store.ledger.recount.shedding import last_month_to_shed
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.account_slices import Accounts, next_accounts
from tallymark_store.queries.customers import CustomerSelection
from tallymark_store.queries.entitlements import entitlement_result

_STEP_S: Final = 0.5  # after this long, a call returns a partial result with a cursor
_COMPLETED_PER_ITERATION: Final = 8  # entitlements computed in Python; this many take about a millisecond
_ROWS_PER_ITERATION: Final = 256


class CustomerLists:
    """Answers each `StoreCustomers`."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._slice_lock = asyncio.Lock()  # lets only one list run a slice per loop iteration

    async def answer(
        self, partition: Partition, feature_index: int, asked: StoreCustomers
    ) -> StoreCustomersResult:
        """Read the accounts from the call's cursor on. Raises as `EntitlementCalls.answer`."""
        loop, epoch = asyncio.get_running_loop(), partition.epoch
        until_s, cursor = loop.time() + _STEP_S, asked.cursor
        await self._store.wait_applied(partition)  # the counts of refusals come from the fold
        refused = partition.refusals.counts(
            feature_index, max(self._now_ns(partition, epoch) - REFUSAL_DAYS * DAY_NS, 1)
        )
        selection = CustomerSelection(partition, feature_index, asked, refused)
        if not cursor:  # an account whose first take was refused has no row in the ledger
            ledger = partition.judged.ledger
            rowless = [
                one for one in refused if core.first_grant(ledger.tables.native, one, feature_index) < 0
            ]
            for first in range(0, len(rowless), _ROWS_PER_ITERATION):
                await self._add_to_selection(
                    partition,
                    epoch,
                    feature_index,
                    selection,
                    np.array(rowless[first : first + _ROWS_PER_ITERATION], np.uint64),
                )
        while cursor >= 0 and (cursor == asked.cursor or loop.time() < until_s):
            accounts, cursor = next_accounts(partition, feature_index, cursor)
            await self._add_to_selection(partition, epoch, feature_index, selection, accounts)
        # Checked after the reading, because months can be shed between two slices.
        _check_used_since(partition, feature_index, asked, self._now_ns(partition, epoch))
        rows, positions = [], iter(selection.first_positions())
        while some := list(islice(positions, _ROWS_PER_ITERATION)):
            now_ns = self._now_ns(partition, epoch)
            rows += [selection.result_row(one, now_ns) for one in some]
            await self._yield_loop()
        return StoreCustomersResult(rows, selection.total, cursor)

    async def _add_to_selection(
        self,
        partition: Partition,
        epoch: int,
        feature_index: int,
        selection: CustomerSelection,
        accounts: Accounts,
    ) -> None:
        estimates = self._store.estimates
        accounts = selection.prefilter_accounts(accounts, self._now_ns(partition, epoch))
        await self._yield_loop()
        while len(accounts):
            if selection.needs_pace:
                await estimates.wait_readable(partition, feature_index, accounts.tolist())
            now_ns = self._now_ns(partition, epoch)
            rows = estimates.estimator_of(partition, feature_index).rows(
                accounts, now_ns, partial(selection.needs_date, now_ns) if selection.needs_pace else None
            )
            accounts, unknown = accounts[len(rows) :], selection.incomplete_rows(rows, now_ns)
            while unknown := selection.fill_from_cache(rows, unknown):
                await self._yield_loop()
                some, unknown = unknown[:_COMPLETED_PER_ITERATION], unknown[_COMPLETED_PER_ITERATION:]
                await self._store.ledger_keeper.wait_recounted(
                    partition, [(one.account, feature_index) for one in some]
                )
                now_ns = self._now_ns(partition, epoch)
                estimator = estimates.estimator_of(partition, feature_index) if selection.needs_pace else None
                for one in some:
                    found = entitlement_result(partition, one.account, feature_index, now_ns, estimator)
                    selection.fill_from_entitlement(rows, one, found)
            selection.add(rows, now_ns)
            await self._yield_loop()

    async def _yield_loop(self) -> None:
        async with self._slice_lock:
            await Turns().pause()

    def _now_ns(self, partition: Partition, epoch: int) -> int:
        """Return the log's current time. Raises UnavailableError if the leadership of `epoch` has ended."""
        if self._store.serving(partition.partition) is not partition or partition.epoch != epoch:
            raise UnavailableError(
                f"partition {partition.partition} is not led by this store any more",
                code=ErrorCode.NOT_LEADER,
            )
        return partition.judged.stamp(self._store.clock.now_ns())


def _check_used_since(partition: Partition, feature_index: int, asked: StoreCustomers, now_ns: int) -> None:
    """Raise InvalidRequestError if `used_since` asks about shed months, which the accounts' rows lack.

    The error names an instant that every partition accepts.
    """
    since_ns, shed = asked.call.where.used_since_ns, partition.judged.ledger.shed
    if since_ns is None or since_ns >= shed.latest_ns or not shed.accounts(feature_index):
        return
    if since_ns < (earliest_ns := month_bounds(last_month_to_shed(now_ns)).end_ns):
        raise InvalidRequestError(
            f"used_since must be {rfc3339(earliest_ns)} or later: for earlier months, read the bills"
        )
