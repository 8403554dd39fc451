"""Answers a `WhatIfStep` at the partition's leader: selects accounts, and replays them in time slices."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

import numpy as np

from tallymark_framing.turns import Turns
from tallymark_protocol.definitions.plans import PlanRecord
from tallymark_protocol.limits import MONTH_NS_MAX
from tallymark_protocol.messages import GapKind, WhatIfGap, WhatIfPage, WhatIfRow, WhatIfStep
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.calls.partition_reads import PartitionReads
from tallymark_store.calls.what_if.accounts import AccountComparison
from tallymark_store.calls.what_if.drafts import Draft
from tallymark_store.corrections.leadership import check_generation
from tallymark_store.corrections.ledger_recounts import LedgerRecounts
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.ledger.recount.account_grants import AccountGrants
from tallymark_store.ledger.recount.ended_months import EndedMonths
from tallymark_store.partition.named_records import records_with_names
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.daily_costs import DailyCosts

_STEP_S: Final = 0.5  # after this long, a step returns with a cursor
_ACCOUNTS_PER_STEP: Final = 2_000
_ROWS_PER_STEP: Final = 2_000
_ACCOUNTS_PER_LOAD: Final = 100  # accounts whose spilled data is loaded together


class WhatIfCalls:
    """Serves one what-if call at a time, so that many callers delay other requests no more than one does."""

    def __init__(self, recounts: LedgerRecounts, reads: PartitionReads) -> None:
        self._recounts, self._reads = recounts, reads
        self._lock = asyncio.Lock()

    async def answer(
        self, partition: Partition, step: WhatIfStep, record: PlanRecord, now: Callable[[], int]
    ) -> WhatIfPage:
        """Replay accounts from the step's cursor on, until a limit is reached. Raises TallymarkError."""
        async with self._lock:
            return await _PageReplay(self._recounts, partition, step, record, now).run(self._reads)


class _PageReplay:
    def __init__(
        self,
        recounts: LedgerRecounts,
        partition: Partition,
        step: WhatIfStep,
        record: PlanRecord,
        now: Callable[[], int],
    ) -> None:
        self._recounts, self._store, self._offload = recounts, recounts.tools.store, recounts.tools.offload
        self._partition, self._step, self._record, self._now = partition, step, record, now
        self._generation = self._store.generation(partition.partition)
        self._ledger = partition.judged.ledger
        self._built_from: object = None  # the definitions behind `_draft` and `_costs`
        self._draft: Draft
        self._costs: dict[int, DailyCosts] = {}  # by feature index
        self._rows: list[WhatIfRow] = []
        self._gaps = Counter[tuple[GapKind, str, str]]()

    async def run(self, reads: PartitionReads) -> WhatIfPage:
        if not self._ledger.versions.recount_starts:
            return WhatIfPage([], [])
        loop = asyncio.get_running_loop()
        self._refresh_draft()
        accounts, cursor = await self._candidate_accounts(reads), -1
        until_s, turns = loop.time() + _STEP_S, Turns()
        for done, account in enumerate(accounts):
            if done and (
                done == _ACCOUNTS_PER_STEP or len(self._rows) >= _ROWS_PER_STEP or loop.time() > until_s
            ):
                cursor = account
                break
            if not done % _ACCOUNTS_PER_LOAD:
                await self._load_spilled_data(accounts[done : done + _ACCOUNTS_PER_LOAD])
            await turns.step()
            self._refresh_draft()
            for feature_index in self._affected_features(account):
                await self._compare_account(account, feature_index)
                await turns.step()
                self._refresh_draft()
        gaps = [WhatIfGap(*key, count) for key, count in self._gaps.items()]
        return WhatIfPage(records_with_names(self._partition.judged.names, self._rows), gaps, cursor)

    def _refresh_draft(self) -> None:
        """Check the leadership, and rebuild the draft if definitions changed. Call it after each `await`."""
        judged = self._partition.judged
        check_generation(
            self._store, self._partition, self._generation, is_same=judged.ledger is self._ledger
        )
        plans = len(self._ledger.subscriptions.plans)
        known = self._ledger.versions, plans, judged.schemas.changes, self._partition.fold.schemas.count
        if known != self._built_from:
            self._ledger.sync_metrics(judged.schemas)
            self._built_from, self._draft, self._costs = (
                known,
                Draft(self._ledger, self._step, self._record),
                {},
            )

    def _daily_costs(self, feature_index: int) -> DailyCosts:
        if feature_index not in self._costs:
            partition = self._partition
            self._costs[feature_index] = DailyCosts(
                partition.fold, self._ledger, partition.judged.schemas, feature_index
            )
        return self._costs[feature_index]

    def _replay_range(self) -> Period:
        """Return a range that contains the replayed months of all accounts."""
        now_ns = self._now()
        return Period(max(now_ns - (self._step.months + 1) * MONTH_NS_MAX, 0), now_ns + 1)

    async def _candidate_accounts(self, reads: PartitionReads) -> list[int]:
        """Return the next accounts that the draft may affect, in ascending order."""
        ledger, partition, times = self._ledger, self._partition, self._replay_range()
        grants = ledger.tables.grants
        sources = [
            np.array(ledger.subscriptions.accounts, np.uint64),
            grants["account"][np.isin(grants["feature"], list(self._draft.defaults))],
        ]
        # The ledger has no rows for accounts whose usage is all older than the feature, so search the cells.
        newer = [
            feature_index
            for feature_index in self._draft.defaults
            if ledger.unmeasured_ns(feature_index) > times.start_ns
        ]
        slots = [
            slot
            for feature_index in newer
            for slot in ledger.usage_slots(partition.judged.schemas, feature_index)
        ]
        if slots:
            await self._store.wait_applied(partition)
            folded = [slot for slot in slots if slot < partition.fold.schemas.count]
            after = self._step.cursor - 1
            sources.append(
                await reads.active_accounts(
                    partition, folded, times.start_ns, times.end_ns, after, _ACCOUNTS_PER_STEP + 1
                )
            )
        accounts = np.concatenate(sources)
        found: list[int] = sorted_distinct(accounts[accounts >= np.uint64(self._step.cursor)]).tolist()
        return found[: _ACCOUNTS_PER_STEP + 1]

    def _affected_features(self, account: int) -> list[int]:
        """Return the indexes of the features whose allowance the draft may change for an account."""
        if self._partition.judged.erased.offset_of(account) >= 0:
            return []
        found = self._draft.subscription(account, self._now())
        return sorted({*self._draft.defaults, *(self._draft.changed_features(found[1]) if found else ())})

    async def _load_spilled_data(self, accounts: Sequence[int]) -> None:
        """Load the accounts' month records and spilled cells in a thread, and let the fold catch up."""
        partition, times = self._partition, self._replay_range()
        ended = EndedMonths(self._ledger, partition.fold.month_records)
        await ended.load(self._offload, ended.shed_months(times), accounts[0], accounts[-1])
        for costs in list(self._costs.values()):
            if not (groups := costs.wanted_groups(accounts, times)).are_loaded():
                await self._offload(groups.load)
        await self._store.wait_applied(partition)

    async def _compare_account(self, account: int, feature_index: int) -> None:
        partition, ledger = self._partition, self._ledger
        if ledger.is_stale(account, feature_index):
            await self._store.ledger_keeper.wait_recounted(partition, [(account, feature_index)])
            self._refresh_draft()
        if feature_index not in ledger.versions.recount_starts:
            return
        comparison = AccountComparison(
            partition, self._draft, account, feature_index, months=self._step.months, now_ns=self._now()
        )
        rows = comparison.rows(self._daily_costs(feature_index))
        if rows is None:
            terms = AccountGrants(comparison.draft_ledger(), account, feature_index)
            measured = await self._recounts.measure_draft(partition, terms, comparison.times)
            self._refresh_draft()
            if measured is None:
                comparison.gaps = {("events", "")}
            elif feature_index in ledger.versions.recount_starts:
                rows = comparison.rows(self._daily_costs(feature_index), measured)
        self._rows += rows or []
        self._gaps.update(
            (kind, ledger.features[feature_index].feature.code, cap) for kind, cap in comparison.gaps
        )
