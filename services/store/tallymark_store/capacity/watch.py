"""Measures a store's memory and disk periodically, and applies the warnings and refusals of `rules`."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Final

import msgspec

from tallymark_framing.shields import shield
from tallymark_protocol import limits as protocol_limits
from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.messages import Capacity, ResourceUse
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.rules.filling_limits import WARNING_FRACTION, Filling
from tallymark_runtime.disk import Disk, DiskError
from tallymark_runtime.system.clock import TestClock
from tallymark_store import memory_budget
from tallymark_store.capacity import disk_use, forecast, rules
from tallymark_store.capacity.known_accounts import find_accounts
from tallymark_store.capacity.largest_accounts import largest_accounts
from tallymark_store.capacity.memory_use import MemoryUse, count_memory
from tallymark_store.capacity.samples import Sample, Samples, load_samples, save_samples
from tallymark_store.checkpoints.store_files import StoreFiles
from tallymark_store.engine.poll_interval import PollInterval, idle_factor
from tallymark_store.engine.ports import Ports
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.rations.new_values import NewValues
from tallymark_store.partition.rations.restrictions import NOTHING, Refused, Restrictions
from tallymark_store.partition.rations.value_room import ValueRoom
from tallymark_store.partition.unreadable_months import ASSUMPTION, lost_months_needed

_log = logging.getLogger(__name__)

MEMORY_POLL_S: Final = 0.25
DISK_POLL_S: Final = 60.0
_MEASURE_TIMEOUT_S: Final = 0.5
_COUNT_INTERVAL_NS: Final = 5 * 10**9  # the longest time between two counts of a busy store's memory
_KEPT_ACCOUNTS: Final = 32  # of those that hold the most; more than can be large
_NAMED_ACCOUNTS: Final = 3  # in a warning
# They are searched again when the state has changed, or one account has added, this part of the limit.
_SEARCH_DIVISOR: Final = 50
_EVENT_BYTES_MAX: Final = 4_096  # the most unspillable memory that one event can add


class CapacityWatch:
    """Measures one store's memory and disk, and applies the restrictions.

    Args:
        files: the store to measure, with its checkpoints and archives.
        ports: the store's I/O and clock.
        disk: the store's folder.
        memory_bytes: the setting of that name.
        names_max: the most account names of one partition.
        set_spillable_bytes: receives the memory that is left for spillable state, and the size of the cells.
        spawn: runs a coroutine until the store stops.

    Attributes:
        limit_bytes: the configured limit for unspillable state, or None. A simulation may change it.
        refused: what the partitions that this store leads currently refuse.
    """

    def __init__(
        self,
        files: StoreFiles,
        ports: Ports,
        disk: Disk,
        *,
        memory_bytes: int,
        names_max: int,
        set_spillable_bytes: Callable[[int, int], None],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        self.limit_bytes = memory_budget.unspillable_limit(memory_bytes)
        self.refused = NOTHING
        self._room = ValueRoom()
        self._free_memory_bytes = 0  # the headroom below the warning threshold, at the last count
        self._store = files.store
        self._ports = ports
        self._disk = disk
        self._manifests = files.manifests
        self._archiving = files.archiving
        self._memory_bytes = memory_budget.limit_bytes_of(memory_bytes)
        self._spillable_max = memory_budget.spillable_max(memory_bytes)
        self._set_spillable_bytes = set_spillable_bytes
        self._spawn = spawn
        self._names_max = names_max
        self._is_spilling_behind = self._is_crowded = False  # at the last count
        self._samples = self._saved = Samples()
        self._disk_lock = asyncio.Lock()
        self._measuring: asyncio.Future[None] | None = None  # shared by concurrent status calls
        # The results of the last measurement of the disk and the machine. An unknown size is 0.
        self._files = dict.fromkeys(disk_use.KINDS, 0)
        self.free_bytes = -1
        self._process_bytes = self._machine_bytes = 0
        self._largest: list[tuple[int, int, int]] = []  # partition, account and bytes; the largest first
        self._searched_at_bytes = 0  # the unspillable state at that search
        self._reported: set[str] = set()  # the `rules.CAUSES` of the warnings since the last sample

    async def start(self) -> None:
        """Read the saved samples, and the machine's memory size."""
        self._process_bytes, self._machine_bytes = await self._ports.offload(self._ports.machine_memory)
        try:
            self._samples = self._saved = await self._ports.offload(load_samples, self._disk)
        except DiskError as error:
            _log.warning("the samples of memory and disk can't be read: %s", error)
        if self._samples == Samples() and any(one.log_end for one in self._store.partitions.values()):
            self._samples = Samples(sets_day=self._today() + rules.SETS_DAYS)

    def _today(self) -> int:
        return self._store.clock.now_ns() // DAY_NS

    async def watch_memory(self) -> None:
        """Keep the spilling budgets and the restrictions up to date, until cancelled."""
        store, pace = self._store, PollInterval(self._store)
        counted_ns, counted_end, counted_with = 0, 0, None
        while True:
            await pace.pause(MEMORY_POLL_S, 0)
            partitions, now_ns = store.partitions.values(), store.clock.monotonic_ns()
            end = sum(one.applied for one in partitions)
            inputs = self.limit_bytes, [one.epoch for one in partitions]
            # Count when enough events have arrived to fill the headroom, and also periodically, because
            # spilling frees memory without any event.
            is_late = now_ns - counted_ns >= _COUNT_INTERVAL_NS * idle_factor(len(partitions))
            if (
                is_late
                or self._is_spilling_behind
                or inputs != counted_with
                or (end - counted_end) * _EVENT_BYTES_MAX > self._free_memory_bytes
            ):
                counted_ns, counted_end, counted_with = now_ns, end, inputs
                self.check_memory()

    async def watch_disk(self) -> None:
        """Take the daily samples and report warnings, until cancelled."""
        while True:
            await self.check()
            await asyncio.sleep(DISK_POLL_S)

    # ------------------------------------------------------------ memory

    def _count_memory(self) -> MemoryUse:
        archiving = self._archiving
        return count_memory(
            self._store.partitions.values(), archiving.archiver, keeps_log=not archiving.drops_log
        )

    def _memory_limits(self) -> rules.Limits:
        samples = self._samples
        return rules.Limits(
            self.limit_bytes,
            self._machine_bytes or None,
            samples.has_fitted,
            self._today() >= samples.sets_day,
        )

    def check_memory(self) -> None:
        """Count the memory, update the spilling budgets, and set or lift the partitions' restrictions."""
        if self.limit_bytes is None and not self.refused:
            return
        use, before = self._count_memory(), (self.refused, self._samples.has_fitted)
        leading = [one for one in self._store.partitions.values() if one.epoch and one.error is None]
        self._free_memory_bytes = max(
            int(WARNING_FRACTION * (self.limit_bytes or 0)) - use.unspillable_bytes, 0
        )
        # A store that leads no partition may be new and still waiting for its data, so its small size
        # proves nothing.
        if leading and use.unspillable_bytes < WARNING_FRACTION * (self.limit_bytes or 0):
            self._samples = msgspec.structs.replace(self._samples, has_fitted=True)
        if not self._free_memory_bytes and self._today() < self._samples.sets_day:
            self._samples = msgspec.structs.replace(self._samples, sets_day=self._today() + rules.SETS_DAYS)
        if self._spillable_max is not None:
            limit = self._memory_bytes if self._samples.has_fitted else self._memory_limits().in_force
            spillable = memory_budget.spillable_bytes(self._spillable_max, limit, use.unbudgeted_bytes)
            self._set_spillable_bytes(spillable, use.kinds["cells"])
            self._is_spilling_behind = memory_budget.is_spilling_behind(
                spillable, cell_bytes=use.kinds["cells"], id_bytes=use.kinds["event_ids"]
            )
            self._ports.on_spilling_behind(self._is_spilling_behind)
        if self._is_crowded != memory_budget.is_crowded(self._memory_bytes, sum(use.kinds.values())):
            self._is_crowded = not self._is_crowded
            self._ports.on_crowded(self._is_crowded)
        self.refused = rules.decide_refusals(use, self._memory_limits(), self.refused)
        if self.refused & ~before[0]:
            self._reported.discard("memory_full")  # the warning says what is refused
        if before != (self.refused, self._samples.has_fitted):
            self._spawn(self.check())  # reports the refusal, and saves `has_fitted`
        elif self.refused and not self._disk_lock.locked() and self._is_search_due(use):
            self._spawn(self.check())
        free, rationed = rules.room_for_values(use, self._memory_limits())
        self._room.update(
            self.refused,
            free_bytes=free,
            rationed_bytes=rationed,
            reserve_bytes=rules.reserve_bytes(use, self._memory_limits()),
            large_bytes=rules.large_bytes(self._memory_limits()),
        )
        for partition in leading:
            partition.new_values = partition.new_values or NewValues(self._room, self._store.catalog)
            partition.new_values.follow_count(partition.fold, partition.judged)
            if not self.refused:
                partition.restrictions = None
            elif partition.restrictions is None:
                partition.restrictions = Restrictions(partition.log_end)
                self._spawn(self._load_known_accounts(partition, partition.restrictions))
            if partition.restrictions is not None:
                partition.restrictions.has_reserve = Refused.PAYERS not in self.refused

    async def _load_known_accounts(self, partition: Partition, restrictions: Restrictions) -> None:
        try:
            restrictions.use_accounts(await find_accounts(self._store, partition, self._ports.offload))
        except UnavailableError as error:
            _log.info("partition %d: its accounts weren't found: %s", partition.partition, error)
            if partition.restrictions is restrictions:
                partition.restrictions = None  # the next check retries

    # ------------------------------------------------------------ the disk, and the samples

    async def check(self) -> None:
        """Measure everything, take the day's sample if it is due, and report new warnings."""
        async with self._disk_lock:
            await self._measure_disk()
            self.check_memory()
            await self._find_largest_accounts()
            now_ns = self._store.clock.now_ns()
            if self._samples.is_due(now_ns):
                use = self._count_memory()
                lasting = sum(size for kind, size in self._files.items() if kind != "log" or use.keeps_log)
                sample = Sample(now_ns, use.unspillable_bytes, use.monthly_bytes, lasting)
                self._samples = self._samples.plus(sample)
                self._reported.clear()
            for cause, text in self.capacity().warnings.items():
                if cause not in self._reported:
                    self._reported.add(cause)
                    self._ports.report(f"warning: {text}")
            if (samples := self._samples) != self._saved:
                try:
                    await self._ports.offload(save_samples, self._disk, samples)
                    self._saved = samples
                except DiskError as error:
                    _log.info("the samples of memory and disk aren't saved: %s", error)

    async def _find_largest_accounts(self) -> None:
        """Search for the accounts that hold the most, if memory is nearly full and has changed."""
        use = self._count_memory()
        size, limit, holdings = use.unspillable_bytes, self._memory_limits().in_force, self._room.holdings
        if limit is None or (size < WARNING_FRACTION * limit and not self.refused):
            self._largest, self._searched_at_bytes = [], 0
            holdings.begin_search()
        elif self._is_search_due(use):
            holdings.begin_search()
            found = Counter[tuple[int, int]]()
            for number, partition in list(self._store.partitions.items()):
                with contextlib.suppress(UnavailableError):
                    if partition.error is None:
                        own = await largest_accounts(self._store, partition, self._ports.offload)
                        found.update({(number, account): held for account, held in own.items()})
            self._largest = [(*key, held) for key, held in found.most_common(_KEPT_ACCOUNTS)]
            self._searched_at_bytes = size
        holdings.end_search({account: held for _, account, held in self._largest})

    def _is_search_due(self, use: MemoryUse) -> bool:
        limit = self._memory_limits().in_force
        change = abs(use.unspillable_bytes - self._searched_at_bytes)
        change = max(change, *self._room.holdings.added.values(), 0)
        return limit is not None and change >= limit // _SEARCH_DIVISOR

    def _largest_accounts(self, *, with_names: bool) -> list[tuple[str, int]]:
        found = [
            (self._label(number, one, with_names=with_names), size) for number, one, size in self._largest
        ]
        return [(label, size) for label, size in found if label][:_NAMED_ACCOUNTS]

    def _rationed_accounts(self, *, with_names: bool) -> list[str]:
        """Return some accounts that were refused a value in the last 24 hours."""
        found, since_ns = [], self._store.clock.now_ns() - DAY_NS
        for number, partition in self._store.partitions.items():
            refusal = partition.new_values and partition.new_values.last_refusal
            if refusal and refusal[1] > since_ns:
                found.append(self._label(number, refusal[0], with_names=with_names))
        return [*filter(None, found)][:_NAMED_ACCOUNTS]

    def _label(self, number: int, account: int, *, with_names: bool) -> str:
        """Return how a warning names an account; "" if it is erased, or its partition has gone."""
        partition = self._store.partitions.get(number)
        if partition is None or partition.judged.erased.offset_of(account) >= 0:
            return ""
        name = partition.judged.names.name_of(account) if with_names else ""
        return repr(name) if name else str(account)

    async def check_if_due(self) -> None:
        """Run `check` if today has no sample yet."""
        if self._samples.is_due(self._store.clock.now_ns()):
            await self.check()

    async def measure_capacity(self) -> Capacity:
        """Return `capacity` after measuring the disk again. If that is slow, use the previous figures."""
        if self._measuring is None or self._measuring.done():
            self._measuring = asyncio.ensure_future(self._measure_disk())
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_MEASURE_TIMEOUT_S):
                await shield(self._measuring)
        return self.capacity(with_names=True)

    async def _measure_disk(self) -> None:
        """Measure the files, the free space and the process."""
        await self._ports.offload(self._measure_machine)
        await self._manifests.measure()
        self._files |= disk_use.checkpoint_bytes(self._manifests)
        self._files["log"] = self._store.wal.total_bytes
        self._files["archive"] = disk_use.archive_bytes(self._archiving.archiver)

    def _measure_machine(self) -> None:
        self._process_bytes, self._machine_bytes = self._ports.machine_memory()
        try:
            self.free_bytes = self._disk.free_bytes()
        except DiskError:
            self.free_bytes = -1

    # ------------------------------------------------------------ the figures

    def capacity(self, *, with_names: bool = False) -> Capacity:
        """Return the memory as it is now, the disk as it was last measured, and the warnings.

        Without `with_names` the warnings have accounts' numbers, as the process's log must.
        """
        use, limits = self._count_memory(), self._memory_limits()
        found = Capacity(
            memory=self._memory_use(use, limits.in_force or self._machine_bytes),
            disk=self._disk_use(),
            is_refusing=bool(self.refused),
            largest_kind=max(use.unspillable_kinds, key=use.kinds.__getitem__),
            process_bytes=self._process_bytes,
            machine_bytes=self._machine_bytes,
        )
        partitions = self._store.partitions.values()
        damage = [text for one in partitions for text in one.damaged_files.values()]
        if damage and (
            assumed := [text for one in partitions for text in lost_months_needed(one, with_names=with_names)]
        ):
            damage[0] = f"{'; '.join(assumed)}: {ASSUMPTION}; {damage[0]}"
        return msgspec.structs.replace(
            found,
            warnings=rules.capacity_warnings(
                found,
                limits,
                self.refused,
                damage,
                self._largest_accounts(with_names=with_names),
                self._fillings(),
                rationed=self._rationed_accounts(with_names=with_names),
            ),
        )

    def _fillings(self) -> Iterator[Filling]:
        for number, partition in self._store.partitions.items():
            corrections, where = partition.fold.corrections, f"in partition {number}"
            yield Filling(
                f"account names {where}",
                len(partition.judged.names),
                self._names_max,
                "raise account_names_max",
            )
            yield Filling(f"corrections {where}", len(corrections.by_name), protocol_limits.CORRECTIONS_MAX)
            yield Filling(
                f"corrected events {where}", len(corrections.excluded), protocol_limits.CORRECTED_EVENTS_MAX
            )

    def _memory_use(self, use: MemoryUse, limit: int) -> ResourceUse:
        days, monthly = self._samples.days, use.monthly_bytes
        # Sets and files' indexes fill and empty every month. Exclude them from the growth until there are two
        # months of samples, and count them at their monthly peak.
        growth = forecast.daily_growth(
            [(one.time_ns / DAY_NS, one.memory_bytes - one.monthly_bytes) for one in days]
        )
        if days and days[-1].time_ns - days[0].time_ns >= 2 * forecast.MONTH_DAYS * DAY_NS:
            growth = forecast.daily_growth([(one.time_ns / DAY_NS, one.memory_bytes) for one in days])
        month_ns = self._store.clock.now_ns() - forecast.MONTH_DAYS * DAY_NS
        peak = max([monthly, *(one.monthly_bytes for one in days if one.time_ns >= month_ns)])
        headroom = int(rules.REFUSAL_FRACTION * limit) - (use.unspillable_bytes - monthly + peak)
        days_left = forecast.days_until(headroom, growth) if limit else None
        return ResourceUse(use.unspillable_bytes, limit, use.kinds, _round_growth(growth), days_left)

    def _disk_use(self) -> ResourceUse:
        used = sum(self._files.values())
        growth = forecast.daily_growth([(one.time_ns / DAY_NS, one.disk_bytes) for one in self._samples.days])
        if isinstance(self._ports.clock, TestClock):
            growth = None  # the samples use the test clock's days, but files grow in real time
        if self.free_bytes < 0:
            return ResourceUse(used, 0, dict(self._files), _round_growth(growth))
        days_left = forecast.days_until(self.free_bytes, growth)
        return ResourceUse(used, used + self.free_bytes, dict(self._files), _round_growth(growth), days_left)


def _round_growth(growth: float | None) -> int | None:
    return None if growth is None else round(growth)
