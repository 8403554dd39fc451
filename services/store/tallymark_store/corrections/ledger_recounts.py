"""Runs the leader's recounts of the ledger, in the background and on demand for a read (ADR 35), and sheds ended months (ADR 50)."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Container, Mapping, Sequence
from typing import Final

from tallymark_framing.shields import shield
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, TallymarkError, UnavailableError
from tallymark_protocol.periods.bill_periods import FIRST_MONTH
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_runtime.system.loops import shared_task
from tallymark_store.corrections.usage_rows import DraftMeasurement, Measurement
from tallymark_store.corrections.work import Tools
from tallymark_store.engine.ledger_keeper import RECOUNT_INTERVAL_S, Chain, Recounted
from tallymark_store.fold.files.month_files import MonthFileDamagedError
from tallymark_store.fold.rules import V13_TERMS
from tallymark_store.ledger.recount.account_grants import AccountGrants
from tallymark_store.ledger.recount.ended_months import EndedMonths
from tallymark_store.ledger.recount.shedding import NO_MONTH, chains_to_shed, last_month_to_shed
from tallymark_store.ledger.storage.usage_rows import UsageRow
from tallymark_store.partition.partition import Partition
from tallymark_store.replicas.damage import are_raw_events_lost, refusing_damage
from tallymark_store.wal import DamagedError

_log = logging.getLogger(__name__)

_ACCOUNTS_A_TURN: Final = 25  # a few milliseconds of the loop's time
_WORK_A_TURN: Final = 300  # `Replay.work`, for accounts with long histories
# A request takes several turns of the loop. After a recount of so much work, a pause lets requests finish
# before the next recount.
_LONG_WORK: Final = 1_000
_PAUSE_S: Final = 0.05
_SHED_POLL_S: Final = 1.0
_SHED_INTERVAL_NS: Final = (
    3_600 * SECOND_NS
)  # between two searches for months that late events or loads have brought
_SHED_A_TURN: Final = 5  # chains: a few milliseconds of the loop's time
_SHED_A_COMMIT: Final = 500  # chains, after which shedding waits for the fold


class LedgerRecounts:
    """Recounts the accounts that are due, in the partitions that a store leads."""

    def __init__(self, tools: Tools) -> None:
        self.tools = tools
        self._store = tools.store
        self._measuring: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)  # by partition
        self._shedding = asyncio.Lock()
        # By partition, of its last complete shedding: the leadership's generation, the last UTC month, and
        # the time.
        self._shed: dict[int, tuple[int, int, int]] = {}
        self._store.ledger_keeper.catch_up = self.catch_up

    async def run(self) -> None:
        """Make a pass whenever a recount is due, until the store stops."""
        store, loop = self._store, asyncio.get_running_loop()
        while True:
            await store.ledger_keeper.recounts_due.wait()
            store.ledger_keeper.recounts_due.clear()
            began_s = loop.time()
            for number, partition in sorted(store.partitions.items()):
                try:
                    if partition.epoch and partition.error is None:
                        await self._recount_undamaged(
                            partition,
                            store.ledger_keeper.claim_for_background(partition.judged.ledger.stale()),
                        )
                except TallymarkError as error:  # no room, no leadership, or damage
                    _log.info("partition %d: recounts are delayed: %s", number, error)
                    store.ledger_keeper.recounts_due.set()
            await asyncio.sleep(began_s + RECOUNT_INTERVAL_S - loop.time())

    async def _recount_undamaged(self, partition: Partition, chains: Sequence[Chain]) -> None:
        """Recount accounts.

        An only replica serves on with a damaged month file, which must not hold up other accounts.
        """
        try:
            await self._recount(partition, chains)
        except MonthFileDamagedError:
            if len(chains) > 1:
                await self._recount_undamaged(partition, chains[::2])
                await self._recount_undamaged(partition, chains[1::2])

    async def run_shedding(self) -> None:
        """Shed ended months as they come of age, until the store stops."""
        while True:
            await asyncio.sleep(_SHED_POLL_S)
            for number, partition in sorted(self._store.partitions.items()):
                try:
                    with refusing_damage(self._store):
                        await self.shed(partition)
                except TallymarkError as error:  # no room, no leadership, or damage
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
            *shed, shed_ns = self._shed.get(number, (-1, NO_MONTH, 0))
            if last_month < FIRST_MONTH or (
                shed == [generation, last_month] and now_ns < shed_ns + _SHED_INTERVAL_NS
            ):
                return
            chains = chains_to_shed(judged.ledger, last_month)
            for first in range(0, len(chains), _SHED_A_TURN):
                self._check_generation(partition, generation)
                if await self._in_turns(
                    partition, chains[first : first + _SHED_A_TURN], last_month=last_month
                ):
                    store.ledger_keeper.recounts_due.set()
                if not (first + _SHED_A_TURN) % _SHED_A_COMMIT:
                    await self._wait_folded(partition, generation)
            self._shed[number] = generation, last_month, now_ns

    async def catch_up(self, partition: Partition, chains: Sequence[Chain]) -> None:
        """Recount those of some accounts' features that are due.

        The work goes on if the caller gives up. Raises TallymarkError.
        """
        ledger = partition.judged.ledger
        due = [chain for chain in chains if ledger.is_stale(*chain)]
        if len(due) <= _ACCOUNTS_A_TURN:  # most reads are of one account, and wait for nothing
            unmeasured, rest, _, unread = self._write(partition, due)
            due = [*unmeasured, *rest, *unread]
        if due:
            await shield(shared_task(self._recount(partition, due)))

    def _write(
        self,
        partition: Partition,
        chains: Sequence[Chain],
        measured: Mapping[int, list[UsageRow]] = {},
        *,
        skips_measuring: bool = False,
        loaded: Container[Chain] = (),
        last_month: int = NO_MONTH,
    ) -> Recounted:
        if chains:
            self._store.ledger_keeper.check_leading(partition)
        return self._store.ledger_keeper.recount(
            partition,
            chains,
            measured,
            skips_measuring=skips_measuring,
            work=_WORK_A_TURN,
            loaded=loaded,
            last_month=last_month,
        )

    async def _in_turns(
        self,
        partition: Partition,
        chains: Sequence[Chain],
        measured: Mapping[int, list[UsageRow]] = {},
        *,
        skips_measuring: bool = False,
        last_month: int = NO_MONTH,
    ) -> dict[Chain, Period]:
        """Recount accounts while others have their turns. Return those that have to be measured."""
        generation, unmeasured = self._store.generation(partition.partition), dict[Chain, Period]()
        for first in range(0, len(chains), _ACCOUNTS_A_TURN):
            rest, loaded = chains[first : first + _ACCOUNTS_A_TURN], set[Chain]()
            while rest:
                self._check_generation(partition, generation)
                found, rest, work, unread = self._write(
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
                await asyncio.sleep(_PAUSE_S if work >= _LONG_WORK else 0)
        return unmeasured

    def _check_generation(self, partition: Partition, generation: int) -> None:
        if self._store.generation(partition.partition) != generation:
            raise UnavailableError(
                f"the leadership of partition {partition.partition} has changed", code=ErrorCode.NOT_LEADER
            )

    async def _recount(self, partition: Partition, chains: Sequence[Chain]) -> None:
        lock = self._measuring[partition.partition]
        with refusing_damage(self._store):
            unmeasured = await self._in_turns(partition, chains)
            while unmeasured:
                has_waited = lock.locked()
                async with lock:
                    if has_waited:
                        unmeasured = await self._in_turns(partition, list(unmeasured))
                    if unmeasured:
                        unmeasured = await self._measure(partition, unmeasured)

    async def _measure(self, partition: Partition, unmeasured: Mapping[Chain, Period]) -> dict[Chain, Period]:
        """Measure and recount the accounts of one feature.

        Return the accounts that have yet to be measured.
        """
        generation = self._store.generation(partition.partition)
        _, place = next(iter(unmeasured))
        times = {account: period for (account, own), period in unmeasured.items() if own == place}
        others = {chain: period for chain, period in unmeasured.items() if chain[1] != place}
        while partition.judged.taken_out:  # a step of a correction isn't folded yet
            await self._wait_folded(partition, generation)
        erased = [account for account in times if partition.judged.erased.offset_of(account) >= 0]
        # A measurement subtracts only the rows in the tables, and a later recount may have shed some.
        ledger = partition.judged.ledger
        is_shed = any(
            period.start_ns < ledger.shed.of(one, place).point.time_ns for one, period in times.items()
        )
        if erased or is_shed or place not in ledger.versions.recount_starts:
            await self._in_turns(partition, [(account, place) for account in erased], skips_measuring=True)
            return await self._in_turns(partition, list(unmeasured))
        measurement, chains = (
            Measurement(self.tools, partition, place, times),
            [(one, place) for one in times],
        )
        await self._wait_folded(partition, generation)
        try:
            measured = await measurement.run()
        except (InvalidRequestError, UnavailableError) as error:
            if not self._means_lost_events(error):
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
            return others | await self._in_turns(partition, chains, skips_measuring=True)
        self._check_generation(partition, generation)
        return others | await self._in_turns(partition, chains, measured)

    async def measure_draft(
        self, partition: Partition, terms: AccountGrants, times: Period
    ) -> list[UsageRow] | None:
        """Return an account's usage in a range as rows of some other grants' intervals; None if its raw events are gone."""
        generation = self._store.generation(partition.partition)
        while partition.judged.taken_out:  # a step of a correction isn't folded yet
            await self._wait_folded(partition, generation)
        measurement = DraftMeasurement(self.tools, partition, terms, times)
        await self._wait_folded(partition, generation)
        try:
            return (await measurement.run())[terms.account]
        except (InvalidRequestError, UnavailableError) as error:
            if not self._means_lost_events(error):
                raise
            return None

    def _means_lost_events(self, error: TallymarkError) -> bool:
        return not error.retriable and (
            not isinstance(error, DamagedError) or are_raw_events_lost(self._store, error)
        )

    async def _wait_folded(self, partition: Partition, generation: int) -> None:
        await self._store.wait_committed(partition, partition.log_end, generation)
        await self._store.wait_applied(partition)
        self._check_generation(partition, generation)
