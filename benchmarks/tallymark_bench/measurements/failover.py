"""Measures how long writes are unavailable after a leader stops, and the CPU time of an idle cluster.

One writer per partition starts calls at a steady rate, regardless of the outcome of earlier calls: 480 per
second in total. A store that leads partitions is stopped, abruptly (`kill -9`) or gracefully (SIGTERM), and
each writer starts a call at that moment. A partition of that store counts as writable again when the first
call started after the signal succeeds. For the other partitions, the benchmark reports the slowest call
during that time.
"""

from __future__ import annotations

import asyncio
import signal
import statistics
import time

import msgspec

from tallymark import AsyncClient, Event, MetricSchema, TallymarkError
from tallymark_bench.harness import measured_cluster
from tallymark_bench.harness.figures import Figure
from tallymark_protocol.messages import StatusResult, StoreStatus
from tallymark_protocol.values.identifiers import partition_of
from tallymark_runtime.cluster.records import LEADERS, Leader
from tallymark_runtime.coordinator import open_remote
from tallymark_runtime.network.peer import PeerClient
from tallymark_runtime.system.randomness import new_random

_CALLS_A_SECOND = 480
_REST_S = 5.0
_BEFORE_S = 1.0  # measured before a leader is ended
_AFTER_S = 0.5  # measured after the last partition is back
_GIVE_UP_S = 60.0
_POLL_S = 0.05
_KINDS = ((signal.SIGKILL, "kill -9", "<= 4 s"), (signal.SIGTERM, "a graceful stop", "<= 1 s"))


class _Call(msgspec.Struct):
    """One write."""

    begun: float
    ended: float = 0.0  # 0: not yet, or never
    failed: bool = False


class _Writers:
    """One writer per partition."""

    def __init__(self, client: AsyncClient, partitions: int) -> None:
        self._client = client
        self.accounts: dict[int, int] = {}
        account = 0
        while len(self.accounts) < partitions:
            self.accounts.setdefault(partition_of(account, partitions), account)
            account += 1
        self.calls: dict[int, list[_Call]] = {partition: [] for partition in self.accounts}
        self.flowing = asyncio.Event()
        self._under_way: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """Write while `flowing` is set, until cancelled."""
        while True:
            await self.flowing.wait()
            self.start_calls()
            await asyncio.sleep(len(self.accounts) / _CALLS_A_SECOND)

    def start_calls(self) -> None:
        """Start a call for each partition."""
        for partition, account in self.accounts.items():
            task = asyncio.get_running_loop().create_task(self._write(partition, account))
            self._under_way.add(task)
            task.add_done_callback(self._under_way.discard)

    async def _write(self, partition: int, account: int) -> None:
        call = _Call(time.perf_counter())
        self.calls[partition].append(call)
        try:
            await self._client.ingest(
                [Event(account_id=account, metric_code="api_calls")], timeout=_GIVE_UP_S
            )
        except TallymarkError:
            call.failed = True
            return
        call.ended = time.perf_counter()

    async def pause(self) -> None:
        """Start no more calls, and wait for the running ones."""
        self.flowing.clear()
        await asyncio.gather(*self._under_way)

    def forget(self) -> None:
        """Forget all calls, for a new trial."""
        for calls in self.calls.values():
            calls.clear()

    def back_after(self, partition: int, moment: float) -> float | None:
        """Return the time from `moment` until a call started since then succeeded; None if none has."""
        ends = [call.ended for call in self.calls[partition] if call.begun >= moment and call.ended]
        return min(ends) - moment if ends else None


class _Trial(msgspec.Struct):
    """The result of one trial, in seconds."""

    standstill: float  # until the last affected partition was back
    others_longest: float  # the longest call of the other partitions
    usual_longest: float  # the longest call of any partition in the second before
    failed: int  # the number of failed calls, of all partitions


async def measure(trials: int, settings: dict[str, str]) -> list[Figure]:
    """Run `trials` trials of each kind against one cluster, whose processes have some further settings.

    Raises:
        RuntimeError: the cluster does not start, or does not recover.
    """
    with measured_cluster.fresh(settings) as target:
        await _wait_equal(target)
        figures = [await _at_rest(target)]
        async with AsyncClient([target.address]) as client:
            await client.metrics.create(MetricSchema(code="api_calls"))
            writers = _Writers(client, target.partition_count)
            task = asyncio.get_running_loop().create_task(writers.run())
            try:
                for number, name, wanted in _KINDS:
                    found = [await _trial(target, writers, number, turn) for turn in range(trials)]
                    figures += _figures(name, wanted, found)
            finally:
                task.cancel()
                await writers.pause()
    return figures


async def _at_rest(target: measured_cluster.ClusterTarget) -> Figure:
    await asyncio.sleep(_REST_S)  # leaderships move to the stores that shall have them
    before = [member.processor_seconds() for member in (target.etcd, *target.stores)]
    await asyncio.sleep(_REST_S)
    etcd, *stores = (
        (member.processor_seconds() - spent) / _REST_S
        for member, spent in zip((target.etcd, *target.stores), before, strict=True)
    )
    return Figure(
        name=f"a store at rest, {target.partition_count} partitions",
        figure=f"{100 * max(stores):.1f} % of a core",
        p50=f"{100 * statistics.median(stores):.1f} %",
        note=f"etcd {100 * etcd:.1f} %",
    )


def _figures(name: str, wanted: str, trials: list[_Trial]) -> list[Figure]:
    still = [trial.standstill for trial in trials]
    others = [trial.others_longest for trial in trials]
    usual = statistics.median(trial.usual_longest for trial in trials)
    failed = sum(trial.failed for trial in trials)
    return [
        Figure(
            name=f"writes succeed again after {name} of a leader",
            figure=f"{max(still):.2f} s",
            wanted=wanted,
            p50=f"{statistics.median(still):.2f} s",
            note=f"{failed} calls failed",
        ),
        Figure(
            name="  the other partitions' longest call meanwhile",
            figure=f"{max(others) * 1e3:.0f} ms",
            p50=f"{statistics.median(others) * 1e3:.0f} ms",
            note=f"{usual * 1e3:.0f} ms in the second before",
        ),
    ]


async def _trial(target: measured_cluster.ClusterTarget, writers: _Writers, number: int, turn: int) -> _Trial:
    await _wait_equal(target)
    writers.forget()
    writers.flowing.set()
    await asyncio.sleep(_BEFORE_S)
    leaders = await _leaders(target)
    victim = target.stores[turn % len(target.stores)]
    affected = [partition for partition, leader in leaders.items() if leader == victim.name]
    moment = time.perf_counter()
    victim.end(number)
    writers.start_calls()
    while any(writers.back_after(partition, moment) is None for partition in affected):
        if time.perf_counter() - moment > _GIVE_UP_S:
            raise RuntimeError(f"after the end of {victim.name} writes don't succeed again")
        await asyncio.sleep(_POLL_S)
    standstill = max(writers.back_after(partition, moment) or 0.0 for partition in affected)
    await asyncio.sleep(_AFTER_S)
    await writers.pause()
    every = [(partition, call) for partition, calls in writers.calls.items() for call in calls]
    usual = [call.ended - call.begun for _, call in every if call.ended and call.ended < moment]
    others = [
        call.ended - call.begun
        for partition, call in every
        if partition not in affected and call.ended > moment and call.begun < moment + standstill
    ]
    victim.stop()
    victim.spawn()
    await asyncio.to_thread(victim.wait_ready)
    return _Trial(
        standstill=standstill,
        others_longest=max(others, default=0.0),
        usual_longest=max(usual, default=0.0),
        failed=sum(call.failed for _, call in every),
    )


async def _leaders(target: measured_cluster.ClusterTarget) -> dict[int, str]:
    """Return by partition the node that leads it."""
    coordinator = open_remote(target.coordinator, new_random())
    try:
        items = (await coordinator.range(LEADERS)).items
    finally:
        await coordinator.close()
    return {
        int(item.key.removeprefix(LEADERS)): msgspec.msgpack.decode(item.value, type=Leader).node_id
        for item in items
    }


async def _wait_equal(target: measured_cluster.ClusterTarget) -> None:
    """Wait until every store has all records and leads its partitions. The caller stops writing before."""
    begun = time.perf_counter()
    peers = [PeerClient(store.address, rng=new_random()) for store in target.stores]
    try:
        while not (
            await _equal(peers, target.partition_count)
            and len(set((await _leaders(target)).values())) == len(peers)
        ):
            if time.perf_counter() - begun > _GIVE_UP_S:
                raise RuntimeError("the stores don't become equal again")
            await asyncio.sleep(_POLL_S)
    finally:
        for peer in peers:
            await peer.close()


async def _equal(peers: list[PeerClient], partitions: int) -> bool:
    try:
        statuses = [await peer.call(StoreStatus(), StatusResult, timeout_s=5.0) for peer in peers]
    except TallymarkError:
        return False
    for number in range(partitions):
        parts = [part for status in statuses for part in status.partitions if part.partition == number]
        if len(parts) != len(peers) or any(part.error for part in parts):
            return False
        if len({end for part in parts for end in (part.log_end, part.high_watermark)}) != 1:
            return False
    return True
