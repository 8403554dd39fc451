"""Long polling for alert records: a waiting call gets new records as soon as the fold writes them.

A call waits until there is something to return. `AlertTail` rechecks a waiting call only when one of the
call's partitions has records that the call hasn't seen, or when this store stops leading that partition.
There is no periodic check. Waiting calls cost the fold time only in the partitions that they name, once per
log record.

Every alert record in a response is committed, because only committed records are folded. That also holds at a
deposed leader that doesn't yet know it is deposed. Its response may lack the newest records; the caller then
continues at the new leader from the position that it reached.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from typing import Final, NamedTuple

from tallymark_protocol import limits
from tallymark_protocol.errors import (
    BackpressureError,
    ErrorCode,
    InvalidRequestError,
    TallymarkError,
    UnavailableError,
    WireError,
    to_wire,
)
from tallymark_protocol.messages import StoreTail, TailPart, TailResult
from tallymark_store.engine.ports import Offload
from tallymark_store.partition.named_records import alerts_with_names
from tallymark_store.partition.partition import Partition

WAITING_MAX: Final = 64  # the most waiting calls: one per instance of the alerts role, plus abandoned calls


class _WaitingCall:
    """A `StoreTail` call that is waiting for alert records.

    Attributes:
        positions: by partition, the position of the first record that the caller lacks.
        woken: completes when the call has to be checked again.
        is_superseded: whether the same caller has made a newer call, which ends this call.
    """

    __slots__ = ("is_superseded", "positions", "woken")

    def __init__(self, positions: dict[int, int], woken: asyncio.Future[None]) -> None:
        self.positions = positions
        self.woken = woken
        self.is_superseded = False

    def wake(self) -> None:
        """Make the call check its partitions again."""
        if not self.woken.done():
            self.woken.set_result(None)


class AlertTail:
    """Answers a store's `StoreTail` calls. Use it on one event loop, and close it at the end.

    Args:
        serving: returns a partition that this store leads, and raises an error for any other partition.
        fold_soon: schedules an immediate fold of a partition, if its committed records may raise an alert.
        offload: runs a blocking disk read in a thread.

    Attributes:
        waiting_count: the number of waiting calls.
        watching: the waiting calls by partition, in order of arrival. Other classes only read it.
    """

    def __init__(
        self,
        serving: Callable[[int], Partition],
        fold_soon: Callable[[Partition], None],
        offload: Offload = asyncio.to_thread,
    ) -> None:
        self.waiting_count = 0
        self.watching: dict[int, dict[_WaitingCall, None]] = {}
        self._serving = serving
        self._fold_soon = fold_soon
        self._offload = offload
        self._by_caller: dict[Hashable, _WaitingCall] = {}
        self._rotation = 0  # rotates the partition that comes first in a response, for fairness
        self._is_closed = False

    # ------------------------------------------------------------ waking calls

    def wake_after_fold(self, partition: Partition) -> None:
        """Wake the calls for which a partition has new alert records. Call it after each fold."""
        watching = self.watching.get(partition.partition)
        if watching:
            end = partition.fold.alerts.end
            for waiting in watching:
                if end > waiting.positions[partition.partition]:
                    waiting.wake()

    def wake_partition_calls(self, number: int) -> None:
        """Wake all calls that wait for a partition, because its leadership or its replica has changed."""
        for waiting in self.watching.get(number, ()):
            waiting.wake()

    def close(self) -> None:
        """Fail the waiting calls, and all later calls."""
        self._is_closed = True
        for number in self.watching:
            self.wake_partition_calls(number)

    # ------------------------------------------------------------ calls

    async def answer(self, call: StoreTail, caller: Hashable = None) -> TailResult:
        """Respond once there is an alert record, a partition has an error, or `call.wait_ms` has passed.

        A new call of the same `caller` ends that caller's waiting call.

        Raises:
            InvalidRequestError: the limit, the wait or a position is out of range.
            BackpressureError: too many calls are waiting.
            UnavailableError: the store is stopping.
        """
        _validate_tail_call(call)
        before = None if caller is None else self._by_caller.get(caller)
        if before is not None:
            before.is_superseded = True
            before.wake()
        for load in self._spilled_alert_loaders(call):
            await self._offload(load)
        result = self._collect_new_alerts(call)
        if result.parts or result.refused or not call.wait_ms or not call.positions:
            return result
        if self.waiting_count >= WAITING_MAX:
            raise BackpressureError("too many calls are waiting for alert records")
        loop = asyncio.get_running_loop()
        waiting = _WaitingCall(call.positions, loop.create_future())
        self._add_waiting_call(waiting, caller)
        try:
            async with asyncio.timeout(call.wait_ms / 1000):
                while not (result.parts or result.refused or waiting.is_superseded):
                    await waiting.woken
                    waiting.woken = loop.create_future()
                    if not waiting.is_superseded:
                        result = self._collect_new_alerts(call)
        except TimeoutError:
            pass
        finally:
            self._remove_waiting_call(waiting, caller)
        return result

    def _spilled_alert_loaders(self, call: StoreTail) -> list[Callable[[], None]]:
        """Return blocking functions that load the requested alert records that were spilled to files."""
        found = []
        for number, position in call.positions.items():
            try:
                alerts = self._serving(number).fold.alerts
            except TallymarkError:
                continue
            if alerts.files.files:
                found.append(
                    alerts.files.loader(max(alerts.positions.number(position), alerts.first), call.limit)
                )
        return [load for load in found if load is not None]

    def _add_waiting_call(self, waiting: _WaitingCall, caller: Hashable) -> None:
        self.waiting_count += 1
        for number in waiting.positions:
            self.watching.setdefault(number, {})[waiting] = None
        if caller is not None:
            self._by_caller[caller] = waiting

    def _remove_waiting_call(self, waiting: _WaitingCall, caller: Hashable) -> None:
        self.waiting_count -= 1
        for number in waiting.positions:
            watching = self.watching[number]
            del watching[waiting]
            if not watching:
                del self.watching[number]
        if caller is not None and self._by_caller.get(caller) is waiting:
            del self._by_caller[caller]

    def _collect_new_alerts(self, call: StoreTail) -> TailResult:
        """Return the alert records and errors that are available now, without waiting."""
        if self._is_closed:
            raise UnavailableError("the store is stopping", code=ErrorCode.CLOSED)
        refused: dict[int, WireError] = {}
        led: list[_NewAlerts] = []
        parts = []
        for number, position in call.positions.items():
            try:
                partition = self._serving(number)
            except TallymarkError as error:
                refused[number] = to_wire(error)
                continue
            self._fold_soon(partition)  # records may have been committed while no call was waiting
            alerts = _new_alerts(partition, position)
            if alerts.length > 0:
                led.append(alerts)
            elif call.skips and alerts.start > position:
                parts.append(TailPart(number, [], alerts.start, alerts.start))
        if led:
            self._rotation += 1
            first = self._rotation % len(led)
            led = led[first:] + led[:first]
            quotas = divide_limit([alerts.length for alerts in led], call.limit)
            parts += [alerts.part(count) for alerts, count in zip(led, quotas, strict=True) if count]
        return TailResult(parts, refused)


class _NewAlerts(NamedTuple):
    """The consecutive alert records of a partition that a caller hasn't seen yet.

    Attributes:
        asked: the position that the caller asked for.
        start: the position of the first record; if there is none, the position of the next alert.
        number: the index of that record among the fold's alert records.
        length: the number of records.
    """

    partition: Partition
    asked: int
    start: int
    number: int
    length: int

    def part(self, count: int) -> TailPart:
        """Return this partition's part of a response, with the first `count` records."""
        alerts = self.partition.fold.alerts.at(range(self.number, self.number + count))
        alerts = alerts_with_names(self.partition.judged, alerts)
        start = self.start if self.start > self.asked else -1
        return TailPart(self.partition.partition, alerts, self.start + self.length, start)


def _new_alerts(partition: Partition, position: int) -> _NewAlerts:
    fold = partition.fold
    positions, count = fold.alerts.positions, fold.alerts.count
    number = max(positions.number(position), fold.alerts.first)
    if number > count:  # the caller has seen more records than this replica has folded
        return _NewAlerts(partition, position, position, number, 0)
    end = positions.history_end(number, count)
    return _NewAlerts(partition, position, positions.position(number), number, end - number)


def divide_limit(counts: list[int], limit: int) -> list[int]:
    """Divide a response's record limit evenly among partitions, which have `counts` records available.

    No partition gets more than its count. The results sum to the limit, or to the sum of the counts if that
    is less. The first partitions get the remainder of the division.
    """
    quotas = [0] * len(counts)
    left = limit
    unfilled = [k for k, count in enumerate(counts) if count]
    while left and unfilled:
        each = left // len(unfilled)
        for k in unfilled if each else unfilled[:left]:
            added = min(max(each, 1), counts[k] - quotas[k])
            quotas[k] += added
            left -= added
        unfilled = [k for k in unfilled if quotas[k] < counts[k]]
    return quotas


def _validate_tail_call(call: StoreTail) -> None:
    if not 1 <= call.limit <= limits.PAGE_EVENTS_MAX:
        raise InvalidRequestError(f"limit must be 1 to {limits.PAGE_EVENTS_MAX}, not {call.limit}")
    if not 0 <= call.wait_ms <= limits.ALERTS_WAIT_MS_MAX:
        raise InvalidRequestError(f"wait_ms must be 0 to {limits.ALERTS_WAIT_MS_MAX}, not {call.wait_ms}")
    if len(call.positions) > limits.PARTITIONS_MAX:
        raise InvalidRequestError(f"positions names more than {limits.PARTITIONS_MAX} partitions")
    for partition, position in call.positions.items():
        if position < 0:
            raise InvalidRequestError(f"there is no position {position} in partition {partition}")
