"""Calls that wait for alert records: their answers, when they come, and what ends the wait."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tallymark_protocol import limits
from tallymark_protocol.errors import BackpressureError, ErrorCode, InvalidRequestError, UnavailableError
from tallymark_protocol.messages import StoreTail, TailResult
from tallymark_protocol.model import AggType, AlertThreshold, MetricSchema, PeriodType
from tallymark_store.engine import fold_scheduler
from tallymark_store.engine.alert_tail import WAITING_MAX, AlertTail, divide_limit
from tallymark_store.fold.alerts.alert_positions import POSITIONS_PER_S, AlertPositions
from tallymark_store.fold.files.alert_files import AlertFiles
from tallymark_store.partition.account_names import AccountNames

from ..cluster_driver import Cluster
from ..payload_builder import event

EACH = MetricSchema(
    code="sum",
    agg_type=AggType.SUM,
    period_type=PeriodType.LIFETIME,
    thresholds=[AlertThreshold(code="each", value=1, recurring=True)],
)
LONG_MS = 20_000


class Records:
    """A partition with this number of alert records. Numbers stand for the records."""

    files = AlertFiles(0)

    first = 0

    def __init__(self, partition: int, count: int = 0) -> None:
        self.partition = partition
        self.fold = self.alerts = self
        self.count = count
        self.positions = AlertPositions()
        ledger = SimpleNamespace(account_caps=SimpleNamespace(has_labels=False))
        self.judged = SimpleNamespace(names=AccountNames(), ledger=ledger)
        self.looked = 0
        self.may_alert = False

    @property
    def end(self) -> int:
        return self.positions.position(self.count)

    def at(self, numbers: Any) -> list[Any]:
        self.looked += 1
        assert max(numbers) < self.count, "only what is there is asked for"
        return list(numbers)


class World:
    """A store's partitions, and the calls that wait for their alerts."""

    def __init__(self, **counts: int) -> None:
        self.led = {int(name[1:]): Records(int(name[1:]), count) for name, count in counts.items()}
        self.folds: list[int] = []  # partitions that were asked to fold
        self.tail = AlertTail(self.serving, self.fold)  # type: ignore[arg-type]

    def fold(self, partition: Records) -> None:
        if partition.may_alert:
            self.folds.append(partition.partition)

    def serving(self, number: int) -> Records:
        if number not in self.led:
            raise UnavailableError(f"partition {number} is not led here", code=ErrorCode.NOT_LEADER)
        return self.led[number]

    def ask(self, caller: Any = None, *, limit: int = 100, wait_ms: int = LONG_MS, **positions: int) -> Any:
        by_partition = {int(name[1:]): position for name, position in positions.items()}
        return asyncio.ensure_future(self.tail.answer(StoreTail(by_partition, limit, wait_ms), caller))

    def write(self, number: int, count: int = 1) -> None:
        """Write alert records, as the fold does."""
        self.led[number].count += count
        self.tail.wake_after_fold(self.led[number])  # type: ignore[arg-type]

    def depose(self, number: int) -> None:
        """End the leadership."""
        del self.led[number]
        self.tail.wake_partition_calls(number)


def told(result: TailResult) -> dict[int, tuple[list[int], int]]:
    """Return the answer by partition: its records, and the end of all records."""
    return {part.partition: (part.alerts, part.end) for part in result.parts}  # type: ignore[misc]


async def turns(count: int = 5) -> None:
    """Let the event loop run for some turns."""
    for _ in range(count):
        await asyncio.sleep(0)


# ------------------------------------------------------------ answers


async def test_existing_records_are_answered_at_once() -> None:
    """The answer begins at the position that the call names; partitions without new records are left out."""
    world = World(p0=5, p3=2, p4=7)
    assert told(await world.ask(p0=3, p3=2, p4=0)) == {0: ([3, 4], 5), 4: ([0, 1, 2, 3, 4, 5, 6], 7)}


async def test_records_behind_a_restore_are_answered_from_their_own_start_on() -> None:
    """One answer has records of one history; the next answer names the position at which the records go
    on.
    """
    world = World(p0=5)
    world.led[0].positions.begin(7, 99 * 10**9, 5)
    base = 99 * POSITIONS_PER_S
    world.write(0, 2)
    assert told(await world.ask(p0=3)) == {0: ([3, 4], 5)}
    for position in (5, 6, 900, base):  # the new log has no records of the lost history
        (part,) = (await world.ask(p0=position)).parts
        assert (part.alerts, part.end, part.start) == ([5, 6], base + 2, -1 if position == base else base)
    assert told(await world.ask(p0=base + 1)) == {0: ([6], base + 2)}


async def test_a_waiting_call_is_told_that_positions_are_left_out() -> None:
    """The answer comes before there is a record.

    Callers of an earlier version don't get it: they couldn't read it.
    """
    world = World(p0=5)
    before = world.ask(p0=5)
    held = asyncio.ensure_future(world.tail.answer(StoreTail({0: 5}, 100, LONG_MS, skips=True)))
    await turns()
    world.led[0].positions.begin(7, 99 * 10**9, 5)
    world.write(0, 0)
    (part,) = (await held).parts
    assert (part.alerts, part.end, part.start) == ([], 99 * POSITIONS_PER_S, 99 * POSITIONS_PER_S)
    assert not before.done()
    world.write(0)
    (part,) = (await before).parts
    assert part.alerts == [5]


async def test_a_call_waits_until_a_record_is_written() -> None:
    """A record of any of its partitions answers the call, and the store keeps nothing of the call."""
    world = World(p0=5, p1=1)
    call = world.ask(p0=5, p1=1)
    await turns()
    assert not call.done()
    assert world.tail.waiting_count == 1
    world.write(1)
    assert told(await call) == {1: ([1], 2)}
    assert world.tail.waiting_count == 0
    assert not world.tail.watching


async def test_a_new_call_has_committed_records_folded() -> None:
    """The fold of committed records may be put off, but not while a call waits for their alerts."""
    world = World(p0=5, p1=5)
    call = world.ask(p0=5)
    await turns()
    assert world.folds == []
    world.led[1].may_alert = True
    other = world.ask(p1=5)
    await turns()
    assert world.folds == [1]
    world.write(0)
    world.write(1)
    assert [*told(await call), *told(await other)] == [0, 1]


async def test_records_below_the_position_wake_nobody() -> None:
    """A caller that is ahead of this replica waits until the replica has reached its position."""
    world = World(p0=5)
    call = world.ask(p0=8)
    await turns()
    for _ in range(3):
        world.write(0)
        await turns()
        assert not call.done()
    assert world.led[0].looked == 0
    world.write(0, 2)
    assert told(await call) == {0: ([8, 9], 10)}


async def test_records_of_one_step_come_together() -> None:
    """All records that are written before the store looks at the call again are in one answer."""
    world = World(p0=0, p1=0)
    call = world.ask(p0=0, p1=0)
    await turns()
    world.write(0)
    world.write(1)
    world.write(0)
    assert told(await call) == {0: ([0, 1], 2), 1: ([0], 1)}


async def test_a_wait_that_is_over_gets_nothing() -> None:
    """A call whose wait ends, and a call that doesn't wait, get an empty answer."""
    world = World(p0=2)
    for wait_ms in (0, 1):
        assert await world.ask(p0=2, wait_ms=wait_ms) == TailResult([])
    assert world.tail.waiting_count == 0


async def test_a_call_without_partitions_does_not_wait() -> None:
    """No record could wake it."""
    assert await World().ask() == TailResult([])


async def test_many_calls_are_answered_alike() -> None:
    """Each instance of the alerts role gets every record."""
    world = World(p0=0)
    calls = [world.ask(caller, p0=0) for caller in range(3)]
    await turns()
    world.write(0)
    assert [told(await call) for call in calls] == [{0: ([0], 1)}] * 3


# ------------------------------------------------------------ limits


async def test_the_limit_is_of_all_partitions_and_shared() -> None:
    """A partition with many records leaves space for the others; the next call gets the rest and begins at
    another partition.
    """
    world = World(p0=100, p1=2, p2=100)
    positions = {"p0": 0, "p1": 0, "p2": 0}
    seen: dict[int, list[int]] = {0: [], 1: [], 2: []}
    while any(len(seen[k]) < world.led[k].count for k in seen):
        answer = await world.ask(limit=10, **positions)
        assert sum(len(part.alerts) for part in answer.parts) <= 10
        for part in answer.parts:
            assert part.end == world.led[part.partition].count
            seen[part.partition] += part.alerts
            positions[f"p{part.partition}"] = len(seen[part.partition])
    assert seen == {k: list(range(world.led[k].count)) for k in seen}


async def test_a_limit_of_one_starves_no_partition() -> None:
    """The first record comes from another partition each time."""
    world = World(p0=50, p1=50, p2=50)
    first = {next(iter(told(await world.ask(limit=1, p0=0, p1=0, p2=0)))) for _ in range(3)}
    assert first == {0, 1, 2}


@given(st.lists(st.integers(0, 50), max_size=12), st.integers(1, 200))
def test_quotas_are_even_and_waste_nothing(counts: list[int], limit: int) -> None:
    """The quotas sum to the limit or to all records; a partition with a smaller quota than another got all of
    its records.
    """
    quotas = divide_limit(counts, limit)
    assert sum(quotas) == min(limit, sum(counts))
    for quota, count in zip(quotas, counts, strict=True):
        assert 0 <= quota <= count
        assert quota == count or quota >= max(quotas) - 1


async def test_too_many_calls_are_refused() -> None:
    """The bound counts waiting calls; calls that can be answered at once are always taken."""
    world = World(p0=1)
    calls = [world.ask(p0=1) for _ in range(WAITING_MAX)]
    await turns()
    with pytest.raises(BackpressureError):
        await world.ask(p0=1)
    assert told(await world.ask(p0=0)) == {0: ([0], 1)}
    world.tail.close()
    await asyncio.gather(*calls, return_exceptions=True)
    assert world.tail.waiting_count == 0


@pytest.mark.parametrize(
    "call",
    [
        StoreTail({0: 0}, 0),
        StoreTail({0: 0}, limits.PAGE_EVENTS_MAX + 1),
        StoreTail({0: -1}),
        StoreTail({0: 0}, 1, -1),
        StoreTail({0: 0}, 1, limits.ALERTS_WAIT_MS_MAX + 1),
        StoreTail(dict.fromkeys(range(limits.PARTITIONS_MAX + 1), 0)),
    ],
    ids=["no limit", "limit", "position", "negative wait", "wait", "partitions"],
)
async def test_invalid_calls_are_refused(call: StoreTail) -> None:
    """The refusal comes at once, and with a sentence."""
    with pytest.raises(InvalidRequestError):
        await World(p0=1).tail.answer(call)


# ------------------------------------------------------------ ends


async def test_a_partition_that_is_not_led_is_refused_at_once() -> None:
    """The refusal comes beside the records of other partitions, and without a wait if there are none."""
    world = World(p0=1)
    answer = await world.ask(p0=0, p9=0)
    assert told(answer) == {0: ([0], 1)}
    assert {k: error.code for k, error in answer.refused.items()} == {9: ErrorCode.NOT_LEADER}
    assert list((await world.ask(p0=1, p9=0)).refused) == [9]


async def test_a_leadership_that_ends_ends_the_wait() -> None:
    """The caller has to look for the new leader; calls for other partitions go on waiting."""
    world = World(p0=1, p1=1)
    both, other = world.ask(p0=1, p1=1), world.ask(p1=1)
    await turns()
    world.depose(0)
    assert list((await both).refused) == [0]
    assert not other.done()
    world.write(1)
    assert told(await other) == {1: ([1], 2)}


async def test_a_caller_that_asks_anew_ends_its_last_call() -> None:
    """Calls of other callers go on waiting."""
    world = World(p0=0, p1=0)
    first, other = world.ask("a", p0=0), world.ask("b", p0=0)
    await turns()
    second = world.ask("a", p0=0, p1=0)
    assert await first == TailResult([])
    await turns()
    assert world.tail.waiting_count == 2
    world.write(0)
    assert told(await second) == told(await other) == {0: ([0], 1)}
    assert not world.tail._by_caller


async def test_a_caller_that_goes_leaves_nothing_behind() -> None:
    """A lost connection cancels its call."""
    world = World(p0=0)
    call = world.ask("a", p0=0)
    await turns()
    call.cancel()
    await asyncio.gather(call, return_exceptions=True)
    assert world.tail.waiting_count == 0
    assert not world.tail.watching
    assert not world.tail._by_caller


async def test_a_store_that_stops_ends_all_waiting_calls() -> None:
    """Waiting calls and new calls are told that the store stops."""
    world = World(p0=0)
    call = world.ask(p0=0)
    await turns()
    world.tail.close()
    with pytest.raises(UnavailableError, match="stopping"):
        await call
    with pytest.raises(UnavailableError, match="stopping"):
        await world.ask(p0=0)


# ------------------------------------------------------------ real stores


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    """Start three stores with one partition, and a metric for which every event crosses a threshold."""
    cluster = Cluster()
    await cluster.start()
    await cluster.create(EACH)
    yield cluster
    await cluster.close()


def ask(cluster: Cluster, name: str, position: int, wait_ms: int = LONG_MS) -> asyncio.Future[Any]:
    """Ask a store for the partition's alert records."""
    return asyncio.ensure_future(cluster.nodes[name].call(StoreTail({0: position}, wait_ms=wait_ms)))


async def test_the_fold_does_not_delay_a_waiting_call(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Records are folded together some time after their commit, but at once if a call waits for their
    alerts.
    """
    monkeypatch.setattr(fold_scheduler, "FOLD_DELAY_S", 3_600.0)
    leader = await cluster.wait_leader()
    call = ask(cluster, leader, 0)
    await turns()
    await cluster.append_anywhere([event(7, "sum")], (1, 1))
    assert [alert.account_id for part in (await call).parts for alert in part.alerts] == [7]
    # Records that were committed while no call waited are folded at once, too.
    await cluster.append_anywhere([event(8, "sum")], (1, 2))
    (part,) = (await ask(cluster, leader, 1)).parts
    assert [alert.account_id for alert in part.alerts] == [8]


async def test_records_follow_the_leadership(cluster: Cluster) -> None:
    """A waiting call ends with the leadership; the new leader goes on at the next position."""
    leader = await cluster.wait_leader()
    for follower in sorted(cluster.nodes.keys() - {leader}):
        assert list((await ask(cluster, follower, 0)).refused) == [0]
    call = ask(cluster, leader, 0)
    await cluster.append_anywhere([event(7, "sum"), event(8, "sum")], (1, 1))
    (part,) = (await call).parts
    assert [(alert.position, alert.account_id, alert.event_offset) for alert in part.alerts] == [
        (0, 7, part.alerts[0].event_offset),
        (1, 8, part.alerts[0].event_offset + 1),
    ]
    assert part.end == 2
    call = ask(cluster, leader, 2)
    await turns()
    cluster.kill(leader)
    successor = await cluster.wait_leader(other_than=leader)
    await cluster.append_anywhere([event(9, "sum")], (1, 2))
    for position, account in ((1, 8), (2, 9)):  # the second alert may not be there yet when the first is told
        (part,) = (await ask(cluster, successor, position)).parts
        assert (part.alerts[0].position, part.alerts[0].account_id) == (position, account)
    call.cancel()
    await asyncio.gather(call, return_exceptions=True)


async def test_a_deposed_leader_ends_its_waiting_calls(cluster: Cluster) -> None:
    """A leader that is cut off notices it by itself and ends the calls."""
    leader = await cluster.wait_leader()
    await cluster.append_anywhere([event(7, "sum")], (1, 1))
    call = ask(cluster, leader, 1)
    await turns()
    cluster.isolate(leader)
    await cluster.wait_leader(other_than=leader)
    cluster.cut.clear()
    assert list((await call).refused) == [0]


async def test_uncommitted_alerts_are_not_told(cluster: Cluster) -> None:
    """A leader without followers takes an event and can't commit it; no store tells a caller of its alert."""
    leader = await cluster.wait_leader()
    await cluster.append_anywhere([event(7, "sum")], (1, 1))
    call = ask(cluster, leader, 1)
    await turns()
    cluster.isolate(leader)
    request = cluster.send(leader, [event(66, "sum")], (2, 1))
    successor = await cluster.wait_leader(other_than=leader)
    answer = await call
    assert not answer.parts
    assert list(answer.refused) == [0]
    await cluster.append_anywhere([event(8, "sum")], (1, 2))
    for position, account in enumerate(
        (7, 8)
    ):  # the second alert may not be there yet when the first is told
        (part,) = (await ask(cluster, successor, position)).parts
        assert part.alerts[0].account_id == account
    cluster.cut.clear()
    await cluster.until(lambda: cluster.answer(request) is not None)
    await cluster.check_digests()
    assert cluster.nodes[leader].store.partitions[0].fold.alerts.count == 2


async def test_a_store_that_closes_answers_its_waiting_calls(cluster: Cluster) -> None:
    """Their callers are sent to other stores before the process ends."""
    leader = await cluster.wait_leader()
    call = ask(cluster, leader, 0)
    await turns()
    node = cluster.nodes.pop(leader)
    await node.hand_over()
    await node.close()
    result = (await asyncio.gather(call, return_exceptions=True))[0]
    assert isinstance(result, UnavailableError) or list(result.refused) == [0]
