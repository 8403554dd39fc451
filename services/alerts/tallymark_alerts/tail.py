"""The tail: follows the new alert records of all partitions at their leaders, and adds them to the windows.

The tail keeps a position for every partition, and has one call in flight per leader, which covers all
partitions of that leader. When a partition's leader changes, the tail continues at the new leader from the
same position: all replicas number records identically, so no record is missed or duplicated. A response that
doesn't start exactly at the position is dropped and requested again. Only the leader knows which positions
have no record; it returns the position at which records continue.

    begin   the tail asks the leader where its records end; the window starts shortly before that position
    follow  the leader responds to `StoreTail` when it has new records

Calls to a leader are spaced out, so that under load one response carries many records.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from tallymark_alerts.counters import AlertsCounters
from tallymark_alerts.lost_leaders import LostLeaders
from tallymark_alerts.stores import Stores, read_end
from tallymark_alerts.window import Window
from tallymark_protocol import limits
from tallymark_protocol.errors import ErrorCode, TallymarkError
from tallymark_protocol.messages import AlertRecord, Consistency, StoreTail, TailPart, TailResult
from tallymark_runtime.monitoring.instruments import count_in
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.memory import by_memory
from tallymark_runtime.system.tasks import stop_tasks

_log = logging.getLogger(__name__)

WINDOW_RECORDS: Final = by_memory(8_192, 65_536)  # of all partitions together; each takes about 700 bytes
WINDOW_RECORDS_MIN: Final = 1_024  # of one partition
# How far before the end a window begins, so that readers of other instances find their positions in it.
BEHIND_RECORDS: Final = 512
TAIL_RECORDS: Final = 2_000  # the most records in an answer
WAIT_MS: Final = 10_000  # how long a leader may wait for new records
GRACE_S: Final = 5.0  # how long its answer may take beyond that
SPACING_S: Final = 0.002  # between the starts of two calls to one leader
RETRY_S: Final = 0.02  # pause after a failure; doubled up to ...
RETRY_MAX_S: Final = 0.5
PROBE_MS: Final = 100  # the wait of a call that tests whether a leader answers again
BEGIN_S: Final = 5.0  # how long a leader may take to give the end of its records

_DOUBTS: Final = frozenset({ErrorCode.NOT_LEADER, ErrorCode.PARTITION_UNAVAILABLE, ErrorCode.CLOSED})


class _Leader(msgspec.Struct, eq=False):
    """The calls to one address."""

    asked: frozenset[int] = frozenset()  # the partitions of the running call
    call: asyncio.Task[None] | None = None  # the running call
    timer: asyncio.TimerHandle | None = None  # starts the next call; None unless one is due later
    delay: float = RETRY_S  # the pause before the next call, after a failure


class Tail:
    """The tail of an instance; see the module's docstring. Call `start` first and `close` at the end.

    Args:
        stores: the stores to follow; they call `on_news`.
        windows: gets the partitions' windows, each once the partition's leader has been reached.
        lost: gets the leaders that don't answer.
        on_records: called with a partition and its new records, after they are in the window.
        on_begun: called with a partition that has just got its window.
        partition_count: the cluster's number of partitions.
        clock: tells how old records are.
        rng: for jitter.
        counters: the instance's counters.
        window_records: how many records all windows keep together.
        window_records_min: how many records a window keeps at least.
        behind_records: how far before a partition's end its window begins.

    Attributes:
        windows: by partition.
        lags: by partition: how many records the leader has that are not in the window yet.
    """

    def __init__(
        self,
        stores: Stores,
        windows: dict[int, Window],
        lost: LostLeaders,
        *,
        on_records: Callable[[int, Sequence[AlertRecord]], None],
        on_begun: Callable[[int], None],
        partition_count: int,
        clock: Clock,
        rng: random.Random,
        counters: AlertsCounters,
        window_records: int = WINDOW_RECORDS,
        window_records_min: int = WINDOW_RECORDS_MIN,
        behind_records: int = BEHIND_RECORDS,
    ) -> None:
        self.windows = windows
        self.lags = dict.fromkeys(range(partition_count), 0)
        self._stores = stores
        self._lost = lost
        self._on_records = on_records
        self._on_begun = on_begun
        self._partition_count = partition_count
        self._clock = clock
        self._rng = rng
        self._counters = counters
        self._window_records = max(window_records // partition_count, window_records_min)
        self._behind_records = behind_records
        self._leaders: dict[str, _Leader] = {}
        self._refused: dict[int, float] = {}  # by partition: the pause before the tail asks for it again
        self._refused_timers: dict[int, asyncio.TimerHandle] = {}
        # By partition: the task that asks for the end of its records.
        self._asking: dict[int, asyncio.Task[None]] = {}
        self._is_closed = False

    def start(self) -> None:
        """Start following. `missing` has the partitions that are not reached yet."""
        loop = asyncio.get_running_loop()
        for partition in range(self._partition_count):
            self._lost.add(partition)
            self._asking[partition] = loop.create_task(self._begin(partition))

    async def close(self) -> None:
        """Stop."""
        self._is_closed = True
        for handle in self._refused_timers.values():
            handle.cancel()
        for leader in self._leaders.values():
            if leader.timer is not None:
                leader.timer.cancel()
        await stop_tasks(*self._asking.values(), *(leader.call for leader in self._leaders.values()))

    def missing(self) -> list[int]:
        """Return in order the partitions whose leader has not been reached since the start."""
        return [number for number in range(self._partition_count) if number not in self.windows]

    # ------------------------------------------------------------ begin

    async def _begin(self, partition: int) -> None:
        """Learn the end of a partition's records, as soon as a leader can give it."""
        delay = RETRY_S
        while True:
            try:
                end = await self._ask_end(partition, Consistency.LEADER)
                break
            except TallymarkError as error:
                _log.debug("the end of partition %d is not known: %s", partition, error.message)
                count_in(self._counters.tail_failures, int(error.code))
            await asyncio.sleep(delay * (0.5 + self._rng.random()))
            delay = min(delay * 2, RETRY_MAX_S)
        start = max(end - self._behind_records, 0)
        self.lags[partition] = end - start
        self.windows[partition] = Window(partition, start, self._window_records)
        self._lost.remove(partition)
        self._asking.pop(partition, None)
        self._on_begun(partition)
        self.on_news(partition)

    async def _ask_end(self, partition: int, consistency: Consistency) -> int:
        return await read_end(self._stores, partition, consistency, BEGIN_S)

    async def _check_end(self, partition: int) -> None:
        """Warn if a lost leader is back with fewer records than the tail has: they are other records."""
        taken = self.windows[partition].end
        try:
            end = await self._ask_end(partition, Consistency.LEADER)
            if end < taken:  # a deposed leader that doesn't know it yet may be behind
                end = await self._ask_end(partition, Consistency.QUORUM)
        except TallymarkError as error:
            _log.debug("the end of partition %d is not known: %s", partition, error.message)
        else:
            if end < taken:
                _log.error(
                    "partition %d has %d alerts, and had %d: an earlier state of its store was restored. "
                    "Restart this role, "
                    "or it misses new alerts",
                    partition,
                    end,
                    taken,
                )
        finally:
            self._asking.pop(partition, None)

    # ------------------------------------------------------------ calls to leaders

    def on_news(self, partition: int) -> None:
        """Ask for a partition again: its leader has changed or can be reached, or its pause is over."""
        if self._is_closed:
            return
        timer = self._refused_timers.pop(partition, None)
        if timer is not None:
            timer.cancel()
        address = self._stores.leader(partition)
        if address is None:
            self._lost.add(partition)
        elif partition in self.windows:
            leader = self._leaders.get(address)
            if leader is not None and leader.timer is not None and leader.call is None:
                leader.timer.cancel()
                leader.timer = None
            self._ask(address)

    def _led_by(self, address: str) -> frozenset[int]:
        """Return the partitions to ask an address for."""
        leader = self._stores.leader
        waiting = self._refused_timers
        return frozenset(
            number for number in self.windows if leader(number) == address and number not in waiting
        )

    def _ask(self, address: str) -> None:
        """Start a call to an address that names all partitions it leads, unless such a call is running."""
        if self._is_closed:
            return
        leader = self._leaders.get(address)
        if leader is None:
            leader = self._leaders[address] = _Leader()
        if leader.timer is not None:
            return  # a call is due soon
        wanted = self._led_by(address)
        if leader.call is not None:
            if wanted <= leader.asked:
                return
            # The store ends a call whose caller sends a new one. If it has answered, the records are asked
            # for again.
            leader.call.cancel()
            leader.call = None
        if not wanted:
            del self._leaders[address]
            return
        leader.asked = wanted
        leader.call = asyncio.get_running_loop().create_task(self._call(address, leader, wanted))

    def _ask_later(self, address: str, leader: _Leader, delay: float) -> None:
        assert leader.timer is None, "one timer for each leader"

        def ask() -> None:
            leader.timer = None
            self._ask(address)

        leader.timer = asyncio.get_running_loop().call_later(delay, ask)

    async def _call(self, address: str, leader: _Leader, partitions: frozenset[int]) -> None:
        """Make one call, and take its answer."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        positions = {number: self.windows[number].end for number in sorted(partitions)}
        is_probe = self._lost.has_any(partitions)
        call = StoreTail(positions, TAIL_RECORDS, PROBE_MS if is_probe else WAIT_MS, skips=True)
        try:
            result = await self._stores.tail(address, call, WAIT_MS / 1000 + GRACE_S)
        except TallymarkError as error:
            leader.call = None
            for number in partitions:
                if self._stores.leader(number) == address:
                    self._lost.add(number)
            self._failed(address, leader, error)
            return
        leader.call = None
        leader.delay = RETRY_S
        if self._take(address, positions, result):
            self._ask_later(address, leader, max(SPACING_S - (loop.time() - began), 0.0))
        else:
            self._ask_later(address, leader, RETRY_S)

    def _failed(self, address: str, leader: _Leader, error: TallymarkError) -> None:
        _log.debug("following the alerts of the leader at %s failed: %s", address, error.message)
        count_in(self._counters.tail_failures, int(error.code))
        if error.code in _DOUBTS:
            self._stores.doubt()
        self._ask_later(address, leader, leader.delay * (0.5 + self._rng.random()))
        leader.delay = min(leader.delay * 2, RETRY_MAX_S)

    # ------------------------------------------------------------ answers

    def _take(self, address: str, positions: dict[int, int], result: TailResult) -> bool:
        """Take an answer. Return False if a part of it wasn't asked for or doesn't fit."""
        unsound = {part.partition for part in result.parts if not self._take_part(positions, part)}
        for partition in positions:
            if self._stores.leader(partition) != address:
                continue  # the partition has another leader by now, so this answer doesn't count
            wire = result.refused.get(partition)
            if wire is not None:
                count_in(self._counters.tail_failures, wire.code)
                self._put_off(partition)
            elif partition not in unsound:
                self._refused.pop(partition, None)
                if self._lost.remove(partition) and partition not in self._asking:
                    check = self._check_end(partition)
                    self._asking[partition] = asyncio.get_running_loop().create_task(check)
                continue
            self._lost.add(partition)
        if result.refused:
            self._stores.doubt()
        return not unsound

    def _take_part(self, positions: dict[int, int], part: TailPart) -> bool:
        window = self.windows.get(part.partition)
        if part.partition not in positions or window is None:
            return False
        if part.start > window.end:
            # An earlier state of the partition's log was restored, and its records go on at higher positions.
            window.skip(part.start)
        records = window.missing(part.alerts)
        if records is None:
            self._counters.gaps += 1
            _log.warning("records of partition %d do not continue at position %d", part.partition, window.end)
            return False
        if records:
            window.append(records)
            now_ns = self._clock.now_ns()
            self._counters.tailed += len(records)
            self._counters.age_ns.observe(max(now_ns - records[-1].triggered_at_ns, 0))
            self._on_records(part.partition, records)
        self.lags[part.partition] = max(part.end - window.end, 0)
        return True

    def _put_off(self, partition: int) -> None:
        """Ask for a partition again later, or when its leader changes.

        The holder of the leader key may not lead yet.
        """
        if partition in self._refused_timers:
            return
        delay = self._refused.get(partition, RETRY_S)
        self._refused[partition] = min(delay * 2, RETRY_MAX_S)
        self._refused_timers[partition] = asyncio.get_running_loop().call_later(
            delay * (0.5 + self._rng.random()), self.on_news, partition
        )


assert TAIL_RECORDS <= limits.PAGE_EVENTS_MAX, "a store returns that many"
assert WAIT_MS <= limits.ALERTS_WAIT_MS_MAX, "a store waits that long"
