"""Runs the leader's recounts of the ledger, in the background and on demand for a read (ADR 35)."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final

from tallymark_framing.shields import shield
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, TallymarkError, UnavailableError
from tallymark_protocol.periods.boundaries import Period
from tallymark_runtime.system.loops import share
from tallymark_store.corrections.usage_rows import Measurement
from tallymark_store.corrections.work import Tools
from tallymark_store.engine.ledger_keeper import RECOUNT_INTERVAL_S, Chain, Recounted
from tallymark_store.ledger.usage_rows import UsageRow
from tallymark_store.partition.partition import Partition

_log = logging.getLogger(__name__)

_ACCOUNTS_A_TURN: Final = 25  # a few milliseconds of the loop's time
_WORK_A_TURN: Final = 300  # `Replay.work`, for accounts with long histories
# A request takes several turns of the loop. After a recount of so much work, a pause lets requests finish before the next recount.
_LONG_WORK: Final = 1_000
_PAUSE_S: Final = 0.05


class LedgerRecounts:
    """Recounts the accounts that are due, in the partitions that a store leads."""

    def __init__(self, tools: Tools) -> None:
        self._tools = tools
        self._store = tools.store
        self._measuring: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)  # by partition
        self._store.bookkeeper.catch_up = self.catch_up

    async def run(self) -> None:
        """Make a pass whenever a recount is due, until the store stops."""
        store, loop = self._store, asyncio.get_running_loop()
        while True:
            await store.bookkeeper.recounts_due.wait()
            store.bookkeeper.recounts_due.clear()
            began_s = loop.time()
            for number, partition in sorted(store.partitions.items()):
                try:
                    if partition.epoch and partition.error is None:
                        await self._recount(
                            partition, store.bookkeeper.not_just_recounted(partition.judged.ledger.stale())
                        )
                except TallymarkError as error:  # no room, no leadership, or damage
                    _log.info("partition %d: recounts are delayed: %s", number, error)
                    store.bookkeeper.recounts_due.set()
            await asyncio.sleep(began_s + RECOUNT_INTERVAL_S - loop.time())

    async def catch_up(self, partition: Partition, chains: Sequence[Chain]) -> None:
        """Recount those of some accounts' features that are due. The work goes on if the caller gives up. Raises TallymarkError."""
        ledger = partition.judged.ledger
        due = [chain for chain in chains if ledger.is_stale(*chain)]
        if len(due) <= _ACCOUNTS_A_TURN:  # most reads are of one account, and wait for nothing
            unmeasured, rest, _ = self._write(partition, due)
            due = [*unmeasured, *rest]
        if due:
            await shield(share(self._recount(partition, due)))

    def _write(
        self,
        partition: Partition,
        chains: Sequence[Chain],
        measured: Mapping[int, list[UsageRow]] = {},
        *,
        gives_up: bool = False,
    ) -> Recounted:
        if chains:
            self._store.bookkeeper.check_leading(partition)
        return self._store.bookkeeper.recount(
            partition, chains, measured, gives_up=gives_up, work=_WORK_A_TURN
        )

    async def _in_turns(
        self,
        partition: Partition,
        chains: Sequence[Chain],
        measured: Mapping[int, list[UsageRow]] = {},
        *,
        gives_up: bool = False,
    ) -> dict[Chain, Period]:
        """Recount accounts while others have their turns. Return those that have to be measured."""
        generation, unmeasured = self._store.generation(partition.partition), dict[Chain, Period]()
        for first in range(0, len(chains), _ACCOUNTS_A_TURN):
            rest = chains[first : first + _ACCOUNTS_A_TURN]
            while rest:
                self._check_generation(partition, generation)
                found, rest, work = self._write(partition, rest, measured, gives_up=gives_up)
                unmeasured |= found
                await asyncio.sleep(_PAUSE_S if work >= _LONG_WORK else 0)
        return unmeasured

    def _check_generation(self, partition: Partition, generation: int) -> None:
        if self._store.generation(partition.partition) != generation:
            raise UnavailableError(
                f"the leadership of partition {partition.partition} has changed", code=ErrorCode.NOT_LEADER
            )

    async def _recount(self, partition: Partition, chains: Sequence[Chain]) -> None:
        lock = self._measuring[partition.partition]
        unmeasured = await self._in_turns(partition, chains)
        while unmeasured:
            has_waited = lock.locked()
            async with lock:
                if has_waited:
                    unmeasured = await self._in_turns(partition, list(unmeasured))
                if unmeasured:
                    unmeasured = await self._measure(partition, unmeasured)

    async def _measure(self, partition: Partition, unmeasured: Mapping[Chain, Period]) -> dict[Chain, Period]:
        """Measure and recount the accounts of one feature. Return the accounts that have yet to be measured."""
        generation = self._store.generation(partition.partition)
        _, place = next(iter(unmeasured))
        times = {account: period for (account, own), period in unmeasured.items() if own == place}
        others = {chain: period for chain, period in unmeasured.items() if chain[1] != place}
        while partition.judged.taken_out:  # a step of a correction isn't folded yet
            await self._wait_folded(partition, generation)
        erased = [account for account in times if partition.judged.erased.offset_of(account) >= 0]
        if erased or place not in partition.judged.ledger.versions.beginnings:
            await self._in_turns(partition, [(account, place) for account in erased], gives_up=True)
            return await self._in_turns(partition, list(unmeasured))
        measurement, chains = (
            Measurement(self._tools, partition, place, times),
            [(one, place) for one in times],
        )
        await self._wait_folded(partition, generation)
        try:
            measured = await measurement.run()
        except (InvalidRequestError, UnavailableError) as error:
            if error.retriable:
                raise
            if len(times) > 1:  # the raw events of some accounts may be there
                for half in (chains[::2], chains[1::2]):
                    others |= await self._measure(partition, {chain: unmeasured[chain] for chain in half})
                return others
            _log.warning(
                "partition %d: a backdated grant covers only the usage of whole intervals: %s",
                partition.partition,
                error,
            )
            return others | await self._in_turns(partition, chains, gives_up=True)
        self._check_generation(partition, generation)
        return others | await self._in_turns(partition, chains, measured)

    async def _wait_folded(self, partition: Partition, generation: int) -> None:
        await self._store.wait_committed(partition, partition.log_end, generation)
        await self._store.wait_applied(partition)
        self._check_generation(partition, generation)
