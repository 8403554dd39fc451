"""Runs the leader's recounts of the ledger (ADR 35), and sheds the ledger's ended months (ADR 50).

Recounts run in the background, and on demand before a read. A **chain** is the ledger's rows of one account
and feature; it is **stale** while it needs a recount. If its stored usage rows are too coarse for the
recount, its usage is first **measured** from raw events (`usage_rows`).
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Container, Mapping, Sequence
from typing import Final

from tallymark_framing.shields import shield
from tallymark_framing.turns import Turns, listed
from tallymark_protocol.errors import InvalidRequestError, TallymarkError, UnavailableError
from tallymark_protocol.periods.bill_periods import FIRST_MONTH
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_runtime.system.loops import shared_task
from tallymark_store.corrections.event_reader import is_loss_of_events
from tallymark_store.corrections.leadership import check_generation, wait_folded
from tallymark_store.corrections.usage_rows import DraftMeasurement, Measurement
from tallymark_store.corrections.work import Tools
from tallymark_store.engine.ledger_keeper import RECOUNT_INTERVAL_S, Chain, RecountProgress
from tallymark_store.fold.rules import V13_TERMS
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.ledger.recount.account_grants import AccountGrants
from tallymark_store.ledger.recount.ended_months import EndedMonths
from tallymark_store.ledger.recount.shedding import NO_MONTH, chains_to_shed, last_month_to_shed
from tallymark_store.ledger.storage.usage_rows import UsageRow
from tallymark_store.partition.partition import Partition
from tallymark_store.replicas.damage import refusing_damage

_log = logging.getLogger(__name__)

_BATCH_CHAINS: Final = 25  # the most in one record; a batch ends sooner when its time is over
# Writing a batch's records costs as much as several short recounts, so a batch's first step has this many
# chains, unless their histories are so long that they reach `_BATCH_WORK`.
_STEP_CHAINS: Final = 10
_BATCH_WORK: Final = 300  # in units of `Replay.work`
# A request needs several iterations of the event loop. After a recount of this much work, a pause lets
# requests finish before the next recount.
_LONG_WORK: Final = 1_000
_PAUSE_S: Final = 0.05
_SHED_POLL_S: Final = 1.0
_SHED_INTERVAL_NS: Final = 3_600 * SECOND_NS  # between searches for old months that late events have added
_SHED_PER_COMMIT: Final = 500  # shedding waits for the fold after this many chains


class LedgerRecounts:
    """Recounts the stale chains of the partitions that a store leads."""

    def __init__(self, tools: Tools) -> None:
        self.tools = tools
        self._store = tools.store
        self._measuring: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)  # by partition
        self._shedding = asyncio.Lock()
        # By partition, the last complete shedding: the leadership's generation, the last UTC month that was
        # shed, and the time at which it ran.
        self._last_shedding: dict[int, tuple[int, int, int]] = {}
        self._store.ledger_keeper.catch_up = self.catch_up

    async def run(self) -> None:
        """Recount stale chains in the background whenever there are any, until the store stops."""
        store, loop = self._store, asyncio.get_running_loop()
        while True:
            await store.ledger_keeper.recounts_due.wait()
            store.ledger_keeper.recounts_due.clear()
            began_s = loop.time()
            for number, partition in sorted(store.partitions.items()):
                try:
                    if partition.epoch and partition.error is None:
                        await self._recount_skipping_damage(
                            partition,
                            store.ledger_keeper.claim_for_background(partition.judged.ledger.stale_chains()),
                        )
                except TallymarkError as error:  # a full log, a lost leadership, or damaged data
                    if not store.is_refusing:
                        _log.info("partition %d: recounts are delayed: %s", number, error)
                    store.ledger_keeper.recounts_due.set()
            await asyncio.sleep(began_s + RECOUNT_INTERVAL_S - loop.time())

    async def _recount_skipping_damage(
        self, partition: Partition, chains: Sequence[Chain]
    ) -> dict[int, FileDamagedError]:
        """Recount chains, and return the accounts whose recounts need a damaged file. Bisection finds them.

        A partition's only replica keeps serving despite such a file, which must not block other accounts.
        """
        try:
            await self._recount_chains(partition, chains)
        except FileDamagedError as error:
            if len(chains) == 1:
                return {chains[0][0]: error}
            found = await self._recount_skipping_damage(partition, chains[::2])
            return found | await self._recount_skipping_damage(partition, chains[1::2])
        return {}

    async def catch_up_undamaged(
        self, partition: Partition, chains: Sequence[Chain]
    ) -> dict[int, FileDamagedError]:
        """Do as `catch_up`, but go on without the accounts that need a damaged file, and return those."""
        try:
            await self.catch_up(partition, chains)
        except FileDamagedError:
            if due := [chain for chain in chains if partition.judged.ledger.is_stale(*chain)]:
                return await self._recount_skipping_damage(partition, due)
        return {}

    async def run_shedding(self) -> None:
        """Shed ended months once they are old enough, until the store stops."""
        while True:
            await asyncio.sleep(_SHED_POLL_S)
            for number, partition in sorted(self._store.partitions.items()):
                try:
                    with refusing_damage(self._store):
                        await self.shed(partition)
                except TallymarkError as error:  # a full log, a lost leadership, or damaged data
                    _log.info(
                        "partition %d: shedding the ledger's ended months is delayed: %s", number, error
                    )

    async def shed(self, partition: Partition) -> None:
        """Move a partition's months that are old enough to month records, if this store leads it.

        Raises TallymarkError.
        """
        store, number = self._store, partition.partition
        async with self._shedding:
            judged = partition.judged
            if not partition.epoch or partition.error is not None:
                return
            if judged.rules.version < V13_TERMS or not judged.ledger.versions.recount_starts:
                return
            now_ns = store.wall_ns(number)
            generation, last_month = store.generation(number), last_month_to_shed(now_ns)
            *shed, shed_ns = self._last_shedding.get(number, (-1, NO_MONTH, 0))
            if last_month < FIRST_MONTH or (
                shed == [generation, last_month] and now_ns < shed_ns + _SHED_INTERVAL_NS
            ):
                return
            chains = chains_to_shed(judged.ledger, last_month)
            for first in range(0, len(chains), _BATCH_CHAINS):
                check_generation(self._store, partition, generation)
                if await self._recount_in_batches(
                    partition, chains[first : first + _BATCH_CHAINS], last_month=last_month
                ):
                    store.ledger_keeper.recounts_due.set()
                if not (first + _BATCH_CHAINS) % _SHED_PER_COMMIT:
                    await wait_folded(self._store, partition, generation)
            self._last_shedding[number] = generation, last_month, now_ns

    async def catch_up(self, partition: Partition, chains: Sequence[Chain]) -> None:
        """Recount the stale chains among the given ones.

        The recount continues if the caller is cancelled. Raises TallymarkError.
        """
        ledger = partition.judged.ledger
        due = await listed(chain for chain in chains if ledger.is_stale(*chain))
        if len(due) <= _BATCH_CHAINS:  # fast path without a task: most reads are for one account
            unmeasured, rest, _, unread = self._recount_batch(partition, due)
            due = [*unmeasured, *rest, *unread]
        if due:
            await shield(shared_task(self._recount_chains(partition, due)))

    def _recount_batch(
        self,
        partition: Partition,
        chains: Sequence[Chain],
        measured: Mapping[int, list[UsageRow]] = {},
        *,
        skips_measuring: bool = False,
        loaded: Container[Chain] = (),
        last_month: int = NO_MONTH,
    ) -> RecountProgress:
        if chains:
            self._store.ledger_keeper.check_leading(partition)
        return self._store.ledger_keeper.recount(
            partition,
            chains,
            measured,
            skips_measuring=skips_measuring,
            work=_BATCH_WORK,
            is_over=Turns().is_over,
            least=_STEP_CHAINS,
            loaded=loaded,
            last_month=last_month,
        )

    async def _recount_in_batches(
        self,
        partition: Partition,
        chains: Sequence[Chain],
        measured: Mapping[int, list[UsageRow]] = {},
        *,
        skips_measuring: bool = False,
        last_month: int = NO_MONTH,
    ) -> dict[Chain, Period]:
        """Recount chains in batches, yielding to the event loop between batches.

        Returns the chains whose usage must be measured first, each with the time range to measure.
        """
        generation, unmeasured = self._store.generation(partition.partition), dict[Chain, Period]()
        for first in range(0, len(chains), _BATCH_CHAINS):
            rest, loaded = chains[first : first + _BATCH_CHAINS], set[Chain]()
            while rest:
                check_generation(self._store, partition, generation)
                found, rest, work, unread = self._recount_batch(
                    partition,
                    rest,
                    measured,
                    skips_measuring=skips_measuring,
                    loaded=loaded,
                    last_month=last_month,
                )
                unmeasured |= found
                ended = EndedMonths(partition.judged.ledger, partition.fold.month_records)
                for (account, _), months in unread.items():
                    await ended.load(self.tools.offload, months, account, account)
                loaded.update(unread)
                rest = [*unread, *rest]
                await (asyncio.sleep(_PAUSE_S) if work >= _LONG_WORK else Turns().pause())
        return unmeasured

    async def _recount_chains(self, partition: Partition, chains: Sequence[Chain]) -> None:
        lock = self._measuring[partition.partition]
        with refusing_damage(self._store):
            unmeasured = await self._recount_in_batches(partition, chains)
            while unmeasured:
                has_waited = lock.locked()
                async with lock:
                    if has_waited:
                        unmeasured = await self._recount_in_batches(partition, list(unmeasured))
                    if unmeasured:
                        unmeasured = await self._measure_and_recount(partition, unmeasured)

    async def _measure_and_recount(
        self, partition: Partition, unmeasured: Mapping[Chain, Period]
    ) -> dict[Chain, Period]:
        """Measure and recount the chains of one of the features in `unmeasured`.

        Returns the chains that still have to be measured.
        """
        generation = self._store.generation(partition.partition)
        _, feature_index = next(iter(unmeasured))
        times = {account: period for (account, own), period in unmeasured.items() if own == feature_index}
        others = {chain: period for chain, period in unmeasured.items() if chain[1] != feature_index}
        while partition.judged.taken_out:  # the fold hasn't applied a correction's step yet
            await wait_folded(self._store, partition, generation)
        erased = [account for account in times if partition.judged.erased.offset_of(account) >= 0]
        # A measurement can subtract only the usage rows in memory, and a recount may have shed some of them
        # since the range was determined.
        ledger = partition.judged.ledger
        is_shed = any(
            period.start_ns < ledger.shed.of(one, feature_index).point.time_ns
            for one, period in times.items()
        )
        if erased or is_shed or feature_index not in ledger.versions.recount_starts:
            await self._recount_in_batches(
                partition, [(account, feature_index) for account in erased], skips_measuring=True
            )
            return await self._recount_in_batches(partition, list(unmeasured))
        measurement, chains = (
            Measurement(self.tools, partition, feature_index, times),
            [(one, feature_index) for one in times],
        )
        await wait_folded(self._store, partition, generation)
        try:
            measured = await measurement.run()
        except (InvalidRequestError, UnavailableError) as error:
            if not is_loss_of_events(error):
                raise
            if len(times) > 1:  # bisect: other accounts may still have their raw events
                for half in (chains[::2], chains[1::2]):
                    others |= await self._measure_and_recount(
                        partition, {chain: unmeasured[chain] for chain in half}
                    )
                return others
            _log.warning(
                "partition %d: a backdated grant covers only the usage of whole intervals: %s",
                partition.partition,
                error,
            )
            return others | await self._recount_in_batches(partition, chains, skips_measuring=True)
        check_generation(self._store, partition, generation)
        return others | await self._recount_in_batches(partition, chains, measured)

    async def measure_draft(
        self, partition: Partition, terms: AccountGrants, times: Period
    ) -> list[UsageRow] | None:
        """Measure an account's usage in a time range, split at the intervals of a what-if draft's grants.

        Returns None if the raw events were deleted or lost.
        """
        generation = self._store.generation(partition.partition)
        while partition.judged.taken_out:  # the fold hasn't applied a correction's step yet
            await wait_folded(self._store, partition, generation)
        measurement = DraftMeasurement(self.tools, partition, terms, times)
        await wait_folded(self._store, partition, generation)
        try:
            return (await measurement.run())[terms.account]
        except (InvalidRequestError, UnavailableError) as error:
            if not is_loss_of_events(error):
                raise
            return None
