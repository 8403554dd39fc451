"""A store on a disk and a coordinator in memory: the order of commits, answers and metrics, and how it
ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from typing import Any

import google_crc32c
import msgspec
import pytest

from tallymark_protocol.definitions.metrics import MetricRecord, encode_record, make_record
from tallymark_protocol.errors import ErrorCode, Reason, TallymarkError, UnavailableError, to_wire
from tallymark_protocol.messages import (
    AlertsResult,
    Appended,
    AppendHeader,
    FrameType,
    PartitionStatus,
    RealtimeResult,
    StoreAlerts,
    StoreDigest,
    StoreRealtime,
    StoreStatus,
)
from tallymark_protocol.model import AggType, AlertThreshold, MetricSchema
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_protocol.wire.codec import decode, encode
from tallymark_protocol.wire.frames import Frame
from tallymark_runtime.cluster.records import metric_key, node_key
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.disk import MemoryDisk
from tallymark_runtime.system.clock import ManualClock, RealClock
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.checkpoint_contents import judge_parts
from tallymark_store.partition.partition import Partition
from tallymark_store.replication.promises import NAME as REPLICAS
from tallymark_store.service import StoreConfig, StoreService, serve
from tallymark_store.wal import LogBusyError, LogFullError, WalConfig

from .payload_builder import event
from .store_driver import BASE, payload_of

pytestmark = pytest.mark.ci

MINUTE = 60 * 10**9
HOUR = 60 * MINUTE
CONFIG = StoreConfig(node_id="s", partition_count=2, wal=WalConfig(segment_bytes=64 * 1024))
SUM = MetricSchema(code="sum", agg_type=AggType.SUM)


class Connection:
    """A gateway's connection: it keeps the store's answers."""

    def __init__(self) -> None:
        self.answers: dict[int, Appended | TallymarkError | Any] = {}
        self._came = asyncio.Event()

    def respond(self, request_id: int, kind: int, body: bytes) -> None:
        assert kind == FrameType.APPENDED
        assert request_id not in self.answers, "answered once"
        self.answers[request_id] = decode(Appended, body)
        self._came.set()

    def respond_error(self, request_id: int, error: Any) -> None:
        assert request_id not in self.answers, "answered once"
        self.answers[request_id] = to_wire(error) if isinstance(error, BaseException) else error
        self._came.set()

    async def wait_answer(self, request_id: int) -> Any:
        async with asyncio.timeout(20):
            while request_id not in self.answers:
                self._came.clear()
                await self._came.wait()
        return self.answers[request_id]


class Life:
    """A running store and what a test does with it."""

    def __init__(self, world: World, service: StoreService) -> None:
        self.world = world
        self.service = service
        assert service.node.parts is not None
        self.store = service.node.parts.store
        self.catalog = service.node.catalog
        self.connection = Connection()
        self._next = 0

    def send(
        self,
        events: list[dict[str, Any]],
        chunk: tuple[int, int],
        *,
        partition: int = 0,
        first_sent_ns: int | None = None,
        **header: Any,
    ) -> int:
        """Hand a payload of one chunk over; returns the number of the request."""
        producer, sequence = chunk
        sent = self.world.clock.now_ns() if first_sent_ns is None else first_sent_ns
        data = payload_of(events, [(producer, sequence, sent, len(events), producer * 1_000 + sequence)])
        head = encode(AppendHeader(partition, google_crc32c.value(data), **header))
        return self.send_body(len(head).to_bytes(2, "little") + head + data)

    def send_body(self, body: bytes) -> int:
        self._next += 1
        frame = Frame(int(FrameType.APPEND), 0, self._next, 0, body)
        self.service.on_frames(self.connection, [frame])  # type: ignore[arg-type]
        return self._next

    async def checkpoint(self) -> None:
        await self.service.node.parts.checkpointer.take()  # type: ignore[union-attr]

    async def append(self, events: list[dict[str, Any]], chunk: tuple[int, int], **header: Any) -> Any:
        return await self.connection.wait_answer(self.send(events, chunk, **header))

    async def count(self, account: int, code: str = "sum") -> int:
        call = StoreRealtime(partition=0, metric_code=code, account_id=account)
        answer = await self.service.on_call(self.connection, call)  # type: ignore[arg-type]
        assert isinstance(answer, RealtimeResult)
        return answer.stats.count

    async def digests(self, partition: int = 0) -> tuple[str, str]:
        found = []
        for recount in (False, True):
            call = StoreDigest(partition=partition, recount=recount)
            answer = await self.service.on_call(self.connection, call)  # type: ignore[arg-type]
            assert isinstance(answer, PartitionStatus)
            found.append(answer.digest)
        return found[0], found[1]


class World:
    """The surroundings of a store, over its restarts: disk, coordinator, clock."""

    def __init__(self) -> None:
        self.disk = MemoryDisk()
        self.clock = ManualClock(BASE)
        self.coordinator = MemoryCoordinator(self.clock)
        self.rng = random.Random(1)
        self.reports: list[str] = []

    @contextlib.asynccontextmanager
    async def life(self, **changes: Any) -> AsyncIterator[Life]:
        service = await serve(
            msgspec.structs.replace(CONFIG, **changes),
            self.disk,
            self.coordinator,
            self.clock,
            self.rng,
            report=self.reports.append,
        )
        try:
            yield Life(self, service)
        finally:
            await service.close()

    async def create(self, schema: MetricSchema = SUM) -> int:
        return await self.coordinator.put(metric_key(schema.code), encode_record(make_record(0, schema)))

    async def delete(self, code: str = "sum") -> None:
        assert await self.coordinator.delete(metric_key(code))


@pytest.fixture
async def world() -> AsyncIterator[World]:
    world = World()
    yield world
    await world.coordinator.close()


async def settle(life: Life) -> None:
    """Wait until the store knows all metrics that the coordinator knows."""
    await life.catalog.wait_revision(life.world.coordinator.revision)


def ids(n: int, first: int = 0) -> list[dict[str, Any]]:
    return [event(1, "sum", value=i, id=encode_event_id(first + i)) for i in range(n)]


# ---------------------------------------------------------------- appends


async def test_an_answer_comes_after_the_commit(world: World) -> None:
    """The answer never comes in the same turn of the loop, and its events are readable at once."""
    await world.create()
    async with world.life() as life:
        await life.append([event(2, "sum")], (9, 0))
        request = life.send(ids(3), (1, 0))
        assert request not in life.connection.answers
        partition = life.store.partitions[0]
        base = partition.log_end - 3
        answer = await life.connection.wait_answer(request)
        assert answer == Appended(None, base)
        assert partition.high_watermark == base + 3
        assert await life.count(1) == 3


async def test_a_log_that_is_ahead_of_the_clock_takes_new_events(world: World) -> None:
    """The append times of a wrong clock stay.

    A chunk that is sent for the first time is not taken for an old repeat.
    """
    await world.create()
    world.clock.wall_ns += HOUR
    async with world.life() as life:
        first = await life.append(ids(2), (1, 0))
        dated = world.clock.now_ns()
    world.clock.wall_ns -= HOUR  # the clock is corrected, and the server restarted
    async with world.life() as life:
        before = await life.append(ids(1, 50), (1, 1), first_sent_ns=world.clock.now_ns() - 1)
        assert before.chunks is None, "the life before never had it"
        old = world.clock.now_ns() - 16 * MINUTE
        late = await life.append(ids(1, 60), (1, 3), first_sent_ns=old)
        assert late.chunks[0].error.code == ErrorCode.OUTCOME_UNKNOWN
        world.clock.advance(10**9)
        answer = await life.append(ids(3, 100), (1, 2))
        assert answer.chunks is None
        again = await life.append(ids(2), (1, 0), first_sent_ns=dated)
        assert again.chunks[0].base_offset == first.base_offset
        repeat = await life.append(ids(3, 100), (1, 2), first_sent_ns=world.clock.now_ns())
        assert repeat.chunks[0].base_offset == answer.base_offset
        assert await life.count(1) == 6


@pytest.mark.parametrize("checkpoints", [True, False])
async def test_a_chunk_counts_once_although_clocks_are_wrong(world: World, checkpoints: bool) -> None:
    """The client's clock is fast.

    The chunk comes again after two restarts, and the server's clock was a day ahead in between.
    """
    await world.create()
    usage = [event(1, "sum", value=5)]  # without an id: only the chunk's identity protects it
    dated = world.clock.now_ns() + MINUTE
    async with world.life() as life:
        first = await life.append(usage, (1, 0), first_sent_ns=dated)
        if checkpoints:
            await life.checkpoint()
    world.clock.wall_ns += 24 * HOUR
    async with world.life() as life:
        await life.append(usage, (2, 0))
        if checkpoints:
            await life.checkpoint()
    world.clock.wall_ns -= 24 * HOUR - 5 * 10**9
    async with world.life() as life:
        again = await life.append(usage, (1, 0), first_sent_ns=dated)
        assert again.chunks[0].base_offset == first.base_offset
        assert again.chunks[0].error is None
        assert (await life.append(usage, (1, 1), first_sent_ns=dated)).chunks is None
        assert await life.count(1) == 3


async def test_a_chunk_that_a_checkpoint_lacks_is_not_taken_for_new(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A checkpoint of an older release may lack chunks.

    Their outcome is unknown until no client may retry them.
    """

    def forgetful(partition: Partition, *args: Any, **named: Any) -> Any:
        manifest, state = judge_parts(partition, *args, **named)
        del state["keeps-chunks"]
        state["windows"] = partition.judged.windows.entries(manifest.offset, manifest.last_append_ns)
        return manifest, state

    await world.create()
    usage = [event(1, "sum", value=5)]
    dated = world.clock.now_ns() + MINUTE
    async with world.life() as life:
        await life.append(usage, (1, 0), first_sent_ns=dated)
    world.clock.wall_ns += 24 * HOUR
    monkeypatch.setattr("tallymark_store.checkpoints.partition_checkpoint.judge_parts", forgetful)
    async with world.life() as life:
        await life.append(usage, (2, 0))
        await life.checkpoint()
    world.clock.wall_ns -= 24 * HOUR - 5 * 10**9
    async with world.life() as life:
        for chunk in ((1, 0), (1, 1)):
            answer = await life.append(usage, chunk, first_sent_ns=dated)
            assert answer.chunks[0].error.code == ErrorCode.OUTCOME_UNKNOWN
        world.clock.wall_ns += 21 * MINUTE
        assert (await life.append(usage, (1, 2))).chunks is None
        assert await life.count(1) == 3


async def test_an_async_append_is_answered_at_once_unless_it_relies_on_another(world: World) -> None:
    """Answers to a duplicate, a repeat and a reused sequence wait for the commit of the earlier event."""
    await world.create()
    async with world.life() as life:
        await life.append([event(2, "sum")], (9, 0))
        first = life.send(ids(1), (1, 0), is_async=True)
        duplicate = life.send(ids(1), (1, 1), is_async=True)
        repeat = life.send(ids(1), (1, 0), is_async=True)
        assert list(life.connection.answers) == [1, first]
        await life.connection.wait_answer(duplicate)
        await life.connection.wait_answer(repeat)
        answers = life.connection.answers
        assert answers[repeat].chunks[0].base_offset == answers[first].base_offset
        assert answers[duplicate].chunks[0].exceptions == [
            (0, int(Reason.DUPLICATE), answers[first].base_offset)
        ]


async def test_a_repeat_gets_the_same_answer_after_a_restart(world: World) -> None:
    """With and without a checkpoint, the store knows chunks and ids before it takes the first append."""
    await world.create()
    events = [*ids(2), event(1, "nothing"), *ids(1)]
    async with world.life() as life:
        answer = await life.append(events, (1, 0))
        assert [x[1] for x in answer.chunks[0].exceptions] == [
            int(Reason.UNKNOWN_METRIC),
            int(Reason.DUPLICATE),
        ]
    for take in (True, False, False):
        async with world.life() as life:
            assert (await life.append(events, (1, 0))).chunks == answer.chunks
            again = await life.append(ids(2), (2, int(take)))
            if again.chunks[0].exceptions:
                assert [x[1] for x in again.chunks[0].exceptions] == [int(Reason.DUPLICATE)] * 2
            if take:
                await life.checkpoint()
            assert await life.count(1) == 2
            first, second = await life.digests()
            assert first == second
    assert world.reports == []


@pytest.mark.parametrize("error", [LogFullError, LogBusyError])
async def test_a_refused_batch_can_be_sent_again(
    world: World, error: type[TallymarkError], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The refused batch leaves no ids and no sequence behind."""
    await world.create()
    async with world.life() as life:
        await life.append([event(2, "sum")], (9, 0))

        def refuse(*_: Any) -> None:
            raise error("no space")

        with monkeypatch.context() as patched:
            patched.setattr(life.store.wal, "append", refuse)
            answer = await life.append(ids(5), (1, 0))
            assert answer.retriable
        await life.append(ids(2, 100), (3, 0))
        assert (await life.append(ids(5), (1, 0))).chunks is None
        assert await life.count(1) == 7
        first, second = await life.digests()
        assert first == second


@pytest.mark.parametrize(
    "spoil",
    [
        lambda body: b"",
        lambda body: body[:1],
        lambda body: body[:2],
        lambda body: body[:12],
        lambda body: body[: 2 + int.from_bytes(body[:2], "little")],
        lambda body: body[:-1],
        lambda body: body[:-1] + bytes([body[-1] ^ 1]),
        lambda body: b"\xff\xff" + body[2:],
    ],
)
async def test_only_the_malformed_request_is_refused(world: World, spoil: Any) -> None:
    """The store serves the next request."""
    await world.create()
    async with world.life() as life:
        data = payload_of(ids(2), [(1, 0, BASE, 2, 1)])
        head = encode(AppendHeader(0, google_crc32c.value(data)))
        body = len(head).to_bytes(2, "little") + head + data
        answer = await life.connection.wait_answer(life.send_body(spoil(body)))
        assert answer.code == ErrorCode.MALFORMED
        assert not answer.retriable
        assert (await life.append(ids(2), (1, 0))).chunks is None


async def test_a_partition_that_does_not_exist_is_refused(world: World) -> None:
    """The error has the code by which gateways look for another leader."""
    async with world.life() as life:
        answer = await life.append(ids(1), (1, 0), partition=2)
        assert answer.code == ErrorCode.NOT_LEADER
        assert answer.retriable


# ---------------------------------------------------------------- metrics


async def test_a_new_metric_is_known_at_once(world: World) -> None:
    """The store asks the coordinator before it calls a metric unknown."""
    async with world.life() as life:
        revision = await world.create()
        answer = await life.append([event(1, "sum"), event(1, "other")], (1, 0))
        assert answer.chunks[0].exceptions == [(1, int(Reason.UNKNOWN_METRIC), -1)]
        schemas = life.store.partitions[0].judged.schemas
        assert schemas.record(schemas.slot_of("sum")).uid == revision


async def test_an_append_waits_for_the_metrics_that_its_gateway_knew(world: World) -> None:
    """An event for a metric that was deleted and created again is judged by the new metric, once the gateway
    has seen it.
    """
    old = await world.create()
    async with world.life() as life:
        await life.append(ids(1), (1, 0))
        await world.delete()
        new = await world.create(MetricSchema(code="sum"))
        assert (await life.append(ids(1), (1, 1), metrics_revision=new)).chunks is None
        schemas = life.store.partitions[0].judged.schemas
        assert schemas.record(schemas.slot_of("sum")).uid == new
        assert schemas.record(schemas.slot_of_uid(old)).deleted
        answer = await life.append(ids(1), (1, 2), metrics_revision=10**6)
        assert answer.retriable
        assert answer.code == ErrorCode.PARTITION_UNAVAILABLE


async def test_metrics_that_changed_while_the_store_was_down_are_in_force(world: World) -> None:
    """A metric is deleted and created again: events never fold under the uid of the other one."""
    await world.create()
    async with world.life() as life:
        await life.append(ids(3), (1, 0))
    await world.delete()
    async with world.life() as life:
        answer = await life.append(ids(1), (1, 1))
        assert answer.chunks[0].exceptions == [(0, int(Reason.UNKNOWN_METRIC), -1)]
    await world.create()
    async with world.life() as life:
        assert (await life.append(ids(2), (1, 2))).chunks is None
        assert await life.count(1) == 2
        first, second = await life.digests()
        assert first == second


@pytest.mark.parametrize("error", [LogFullError, LogBusyError])
async def test_a_metric_change_that_found_no_space_is_written_before_the_next_event(
    world: World, error: type[TallymarkError], monkeypatch: pytest.MonkeyPatch
) -> None:
    """In every partition, no event is stored under a deleted metric."""
    await world.create()
    async with world.life() as life:
        for partition in (0, 1):
            await life.append(ids(1), (partition, 0), partition=partition)

        def refuse(*_: Any) -> None:
            raise error("no space")

        with monkeypatch.context() as patched:
            patched.setattr(life.store.wal, "append", refuse)
            await world.delete()
            await settle(life)
            assert all(partition.schemas_stale for partition in life.store.partitions.values())
            answer = await life.append(ids(1), (5, 0))
            assert answer.retriable
        for partition in (0, 1):
            answer = await life.append(ids(1, 50), (partition, 1), partition=partition)
            assert answer.chunks[0].exceptions == [(0, int(Reason.UNKNOWN_METRIC), -1)]
            first, second = await life.digests(partition)
            assert first == second
        new = await world.create()
        assert (await life.append(ids(1), (7, 0), metrics_revision=new)).chunks is None


async def test_a_metric_that_the_catalog_does_not_know_yet_is_not_taken_for_deleted(world: World) -> None:
    """The catalog knows all metrics up to its revision. A newer metric in the log stays."""
    async with world.life() as life:
        revision = await world.create()
        await life.append(ids(1), (1, 0))
        life.catalog._records.clear()
        life.catalog.revision = revision - 1
        life.store.control_records.refresh_schemas(life.store.partitions[0])
        schemas = life.store.partitions[0].judged.schemas
        assert schemas.slot_of("sum") >= 0


# ---------------------------------------------------------------- reads and ends


async def test_a_digest_under_load_is_of_one_offset(world: World) -> None:
    """Commits go on while the digest is computed."""
    await world.create()
    async with world.life() as life:
        for i in range(30):
            newest = life.send(ids(20, 20 * i), (1, i))
            first, second = await life.digests()
            assert isinstance(first, str)
            assert isinstance(second, str)
        await life.connection.wait_answer(newest)
        first, second = await life.digests()
        assert first == second


async def test_a_fold_that_fails_ends_the_process(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """No answer has a total that lacks a record."""
    await world.create()
    loop = asyncio.get_running_loop()
    seen: list[Any] = []
    async with world.life() as life:
        await life.append(ids(1), (1, 0))

        def fail(*_: Any) -> None:
            raise MemoryError

        with monkeypatch.context() as patched:
            patched.setattr(life.store.partitions[0].fold, "apply", fail)
            patched.setattr(life.store.partitions[0].fold, "apply_run", fail)
            loop.set_exception_handler(lambda _, context: seen.append(context))
            life.send(ids(1, 5), (1, 1))
            async with asyncio.timeout(20):
                await life.service.failed.wait()
            with pytest.raises(UnavailableError):
                await life.count(1)
    loop.set_exception_handler(None)
    assert seen


async def test_a_log_that_fails_ends_the_process(world: World) -> None:
    """Unsynced events get no receipt, and no caller waits for ever."""
    await world.create()
    async with world.life() as life:
        await life.append(ids(1), (1, 0))
        waiting = asyncio.ensure_future(life.store.wait_committed(life.store.partitions[0], 10**9))
        await asyncio.sleep(0)
        world.disk.fail_next("sync")
        world.disk.fail_next("write")
        request = life.send(ids(1, 5), (1, 1))
        async with asyncio.timeout(20):
            await life.service.failed.wait()
            with pytest.raises(UnavailableError):
                await waiting
        assert request not in life.connection.answers
        answer = await life.append(ids(1), (1, 2))
        assert answer.retriable


async def test_a_damaged_record_has_the_partition_refused(world: World) -> None:
    """The answer to a repeat reads the damaged record. New events in the same payload leave no trace."""
    await world.create()
    async with world.life() as life:
        await life.append([*ids(3), event(1, "nothing")], (1, 0))
        partition = life.store.partitions[0]
        row = partition.index.row(partition.index.find(partition.log_end - 1))
        name = next(name for name in world.disk.at("wal").list() if name.startswith("wal-") or "0" in name)
        world.disk.at("wal").flip_bit(name, row.position + 90)
        answer = await life.append([*ids(3), event(1, "nothing")], (1, 0))
        assert answer.code == ErrorCode.PARTITION_DAMAGED
        assert (await life.append(ids(1), (1, 1))).code == ErrorCode.PARTITION_DAMAGED
        assert (await life.append(ids(1), (1, 1), partition=1)).chunks is None
        status = await life.service.on_call(life.connection, StoreStatus())  # type: ignore[arg-type]
        assert [bool(p.error) for p in status.partitions] == [True, False]  # type: ignore[attr-defined]


async def test_a_damaged_id_file_does_not_end_checkpoints(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Memory still has the ids of the damaged file, and the next checkpoint writes them anew."""
    monkeypatch.setattr(checkpoint, "ID_FILES_MAX", 2)
    await world.create()
    disk = world.disk.at("checkpoints").at("p-0000")
    async with world.life() as life:
        for i in range(2):
            await life.append(ids(10, 10 * i), (1, i))
            await life.count(1)
            await life.checkpoint()
        name = next(name for name in disk.list() if name.startswith("ids-"))
        disk.flip_bit(name, 100)
        await life.append(ids(10, 20), (1, 2))
        await life.count(1)
        await life.checkpoint()
        assert [x for x in disk.list() if x.startswith("ids-")] != [name]
    async with world.life() as life:
        answer = await life.append(ids(30), (2, 0))
        assert len(answer.chunks[0].exceptions) == 30
        assert await life.count(1) == 30
    assert world.reports == []


async def test_an_empty_store_does_not_take_the_name_of_a_running_one(world: World) -> None:
    """The running store keeps its partitions, and the other one doesn't start."""
    async with world.life():
        other = World()
        other.coordinator = world.coordinator
        with pytest.raises(UnavailableError, match="led by another"):
            async with other.life():
                pass


async def test_a_coordinator_of_another_cluster_is_refused(world: World) -> None:
    """Under its revisions, the uids in the log would stand for other metrics."""
    await world.create()
    for i in range(5):
        async with world.life() as life:
            await life.append(ids(1, i), (1, i))
    fresh = MemoryCoordinator(world.clock)
    kept, world.coordinator = world.coordinator, fresh
    for _ in range(8):  # a supervisor restarts the store, and each start raises the revision
        with pytest.raises(UnavailableError, match="belong to different clusters"):
            async with world.life():
                pass
    await fresh.close()
    world.coordinator = kept
    async with world.life() as life:
        assert await life.count(1) == 5


async def test_a_store_that_has_lost_its_replicas_file_leaves_the_log_alone(world: World) -> None:
    """Without the file, records look like those of a removed replica; no start may drop them."""
    await world.create()
    async with world.life() as life:
        await life.append(ids(3), (1, 0))
    kept = world.disk.open(REPLICAS)
    data = kept.read(0, kept.size())
    world.disk.remove(REPLICAS)
    for _ in range(3):
        with pytest.raises(UnavailableError, match="no file REPLICAS"):
            async with world.life():
                pass
    assert REPLICAS not in world.disk.list()
    world.disk.create(REPLICAS).write_sync(0, [data])
    async with world.life() as life:
        assert await life.count(1) == 3


async def test_an_updated_metric_is_a_new_version_in_the_log(world: World) -> None:
    """The version reaches the partition's log before the next batch."""
    await world.create()
    async with world.life() as life:
        await life.append(ids(1), (1, 0))
        item = await world.coordinator.get(metric_key("sum"))
        assert item is not None
        changed: MetricRecord = msgspec.structs.replace(
            make_record(0, msgspec.structs.replace(SUM, description="new")), version=2
        )
        revision = await world.coordinator.put(metric_key("sum"), encode_record(changed))
        await life.append(ids(1, 5), (1, 1), metrics_revision=revision)
        schemas = life.store.partitions[0].judged.schemas
        assert schemas.record(schemas.slot_of("sum")).version == 2
        assert schemas.record(schemas.slot_of("sum")).uid == item.create_revision


async def test_a_page_of_alerts_skips_no_alert_of_a_new_metric(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An alert that is raised while the store asks the coordinator for the metric is on the next page."""
    await world.create(msgspec.structs.replace(SUM, thresholds=[AlertThreshold(code="t", value=10)]))
    async with world.life() as life:
        catalog = life.catalog
        fetch, asked, go_on = catalog.fetch, asyncio.Event(), asyncio.Event()

        async def slow(code: str) -> MetricRecord | None:
            record = await fetch(code)
            if not asked.is_set():
                asked.set()
                await go_on.wait()
            return record

        async def page(position: int) -> AlertsResult:
            call = StoreAlerts(partition=0, metric_code="sum", from_position=position)
            answer = await life.service.on_call(life.connection, call)  # type: ignore[arg-type]
            assert isinstance(answer, AlertsResult)
            return answer

        monkeypatch.setattr(catalog, "fetch", slow)
        first = asyncio.create_task(page(0))
        await asked.wait()
        await life.append([event(1, "sum", value=50)], (1, 0))
        assert await life.count(1) == 1
        go_on.set()
        assert [alert.account_id for alert in (await page((await first).next_position)).alerts] == [1]


async def test_only_constants_that_were_set_are_reported_as_ignored(world: World) -> None:
    """A constant at its default is ignored without a report."""
    async with world.life():
        pass
    async with world.life(partition_count=5, is_partition_count_set=False):
        assert world.reports == []
    async with world.life(partition_count=5):
        assert [report for report in world.reports if "the setting of 5 is ignored" in report]


async def test_a_second_store_of_the_same_name_is_refused_for_good(world: World) -> None:
    """The error is not retriable: the node_id in the settings is a mistake."""
    world.coordinator = MemoryCoordinator(RealClock())
    await world.coordinator.put(node_key("store", CONFIG.node_id), b"")
    with pytest.raises(UnavailableError, match="a different node_id") as caught:
        async with world.life(lease_ttl_s=0.1):
            pass
    assert not caught.value.retriable
