"""Stores in one process: real nodes, logs and replicas on disks in memory, with calls instead of sockets."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from typing import Any

import google_crc32c
import msgspec

from tallymark_protocol.definitions.metrics import encode_record, make_record
from tallymark_protocol.errors import to_wire
from tallymark_protocol.messages import (
    Appended,
    AppendHeader,
    FrameType,
    PartitionStatus,
    RealtimeResult,
    StatusResult,
    StoreDigest,
    StoreRealtime,
    StoreStatus,
)
from tallymark_protocol.model import AggType, MetricSchema
from tallymark_protocol.wire.codec import decode, encode
from tallymark_protocol.wire.frames import Frame
from tallymark_runtime.cluster.assignments import COPIES, Assignment, assignment_key
from tallymark_runtime.cluster.records import metric_key
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.disk import BytesLike, Disk, MemoryDisk
from tallymark_runtime.system.clock import Clock
from tallymark_store.config import StoreConfig
from tallymark_store.engine.ports import Ports
from tallymark_store.node import StoreNode
from tallymark_store.replication.effects import Role
from tallymark_store.wal import WalConfig
from tallymark_store.wal.pages import PageCheck, check_loaded

from .patient_clock import PatientClock
from .store_driver import payload_of

WAIT_S = 20.0
SUM = MetricSchema(code="sum", agg_type=AggType.SUM)


class Answers:
    """The connection that gets a store's answers."""

    def __init__(self) -> None:
        self.answers: dict[int, Any] = {}

    def respond(self, request_id: int, kind: int, body: bytes) -> None:
        assert kind == FrameType.APPENDED
        assert request_id not in self.answers, "answered once"
        self.answers[request_id] = decode(Appended, body)

    def respond_error(self, request_id: int, error: Any) -> None:
        assert request_id not in self.answers, "answered once"
        self.answers[request_id] = to_wire(error) if isinstance(error, BaseException) else error


class SetClock:
    """A machine's clock that a test can set."""

    def __init__(self, clock: Clock) -> None:
        self.ahead_ns = 0
        self._clock = clock

    def now_ns(self) -> int:
        return self._clock.now_ns() + self.ahead_ns

    def monotonic_ns(self) -> int:
        return self._clock.monotonic_ns()


class Wire:
    """The transport of one node. A message arrives in the next turn of the loop, unless its link is cut."""

    def __init__(self, cluster: Cluster, node_id: str) -> None:
        self._cluster = cluster
        self._node_id = node_id

    def send(self, node_id: str, parts: Sequence[BytesLike]) -> bool:
        data = b"".join(bytes(part) for part in parts)
        asyncio.get_running_loop().call_soon(self._cluster.deliver, self._node_id, node_id, data)
        return True


class Node(StoreNode):
    """A store whose parts tests reach by name: `node.checkpointer` is `node.parts.checkpointer`."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or self.parts is None:
            raise AttributeError(name)
        return getattr(self.parts, name)

    @property
    def disk(self) -> Disk:
        assert self._opened is not None
        return self._opened.disk

    def crash(self) -> None:
        """Stop at once, without writing, sending or answering anything more."""
        assert self.parts is not None
        self._background.cancel()
        self.parts.snapshots.halt()
        self.parts.store.halt()
        self.parts.leased_keys._background.cancel()
        self.parts.coordination._background.cancel()
        for followed in (
            self.catalog,
            self.sources,
            self._erasures.catalog,
            *self.parts.coordination._watches,
        ):
            followed.halt()
        self.parts.lease.lease = 0
        self.parts.lease.close()
        self.parts.store.committer.threads.close()  # type: ignore[attr-defined]


class Cluster:
    """Three stores, or the named ones."""

    def __init__(self, names: Sequence[str] = ("a", "b", "c"), **changes: Any) -> None:
        self._patient_clock = PatientClock()
        self.clock: Clock = self._patient_clock
        self.coordinator = MemoryCoordinator(self.clock)
        self.disks = {name: MemoryDisk() for name in names}
        self.clocks = {name: SetClock(self.clock) for name in names}
        self.nodes: dict[str, Node] = {}
        self.reports: list[str] = []
        self.cut: set[tuple[str, str]] = set()  # (from, to)
        self.config = StoreConfig(
            node_id="",
            partition_count=1,
            replication_factor=3,
            wal=WalConfig(segment_bytes=256 * 1024),
            lease_ttl_s=0.5,
        )
        self.config = msgspec.structs.replace(self.config, **changes)
        self._answers = Answers()
        self._next = 0
        self._seed = 0
        self.check_pages: PageCheck = check_loaded

    # ------------------------------------------------------------ nodes

    async def start(self, *names: str) -> None:
        self._patient_clock.start()
        for name in names or sorted(self.disks):
            self._seed += 1
            ports = Ports(
                disk=self.disks[name],
                coordinator=self.coordinator,
                clock=self.clocks[name],
                rng=random.Random(self._seed),
                transport=Wire(self, name),
                report=self.reports.append,
                check_pages=self.check_pages,
            )
            node = self.nodes[name] = Node(msgspec.structs.replace(self.config, node_id=name), ports)
            await node.start(f"{name}:1")

    def deliver(self, sender: str, receiver: str, data: bytes) -> None:
        node = self.nodes.get(receiver)
        if node is not None and sender in self.nodes and (sender, receiver) not in self.cut:
            node.on_bundle(sender, data)

    def isolate(self, name: str) -> None:
        for other in self.disks:
            self.cut |= {(name, other), (other, name)}

    def kill(self, name: str) -> None:
        """Kill a store as by kill -9: its unsynced bytes are lost."""
        self.nodes.pop(name).crash()
        self.disks[name].crash(random.Random(1), lose_all=True)

    def wipe(self, name: str) -> None:
        self.disks[name] = MemoryDisk()

    async def close(self) -> None:
        for name in sorted(self.nodes):
            await self.nodes.pop(name).close()
        await self.coordinator.close()
        self._patient_clock.stop()

    async def assign(self, partition: int, *names: str) -> None:
        value = msgspec.msgpack.encode(Assignment(names))
        await self.coordinator.put(assignment_key(partition), value)

    def registered(self, partition: int) -> list[str]:
        prefix = COPIES + b"%d/" % partition
        return [item.key[len(prefix) :].decode() for item in self.coordinator._state.range(prefix).items]

    async def statuses(self, name: str) -> list[PartitionStatus]:
        answer = await self.nodes[name].call(StoreStatus())
        assert isinstance(answer, StatusResult)
        return answer.partitions

    # ------------------------------------------------------------ waiting

    async def until(self, condition: Callable[[], Any]) -> Any:
        async with asyncio.timeout(WAIT_S):
            while not (found := condition()):  # noqa: ASYNC110 - several stores set no event
                await asyncio.sleep(0.005)
        return found

    def leads(self, name: str, partition: int = 0) -> bool:
        replica = self.nodes[name].store.replicas.get(partition)
        return replica is not None and replica.role is Role.LEADER

    def leader(self, partition: int = 0) -> str:
        """Return the leader, or "" while there is none or two nodes believe that they lead."""
        leading = [
            name
            for name, node in sorted(self.nodes.items())
            if partition in node.store.replicas and node.store.replicas[partition].role is Role.LEADER
        ]
        return leading[0] if len(leading) == 1 else ""

    async def wait_leader(self, partition: int = 0, *, other_than: str = "") -> str:
        found = await self.until(
            lambda: self.leader(partition) if self.leader(partition) != other_than else ""
        )
        assert isinstance(found, str)
        return found

    # ------------------------------------------------------------ use

    async def create(self, schema: MetricSchema = SUM) -> int:
        return await self.coordinator.put(metric_key(schema.code), encode_record(make_record(0, schema)))

    def send(
        self, name: str, events: list[dict[str, Any]], chunk: tuple[int, int], *, partition: int = 0
    ) -> int:
        producer, sequence = chunk
        now = self.clock.now_ns()
        data = payload_of(events, [(producer, sequence, now, len(events), producer * 1_000 + sequence)])
        return self.send_payload(name, data, partition=partition)

    def send_payload(self, name: str, data: bytes, *, partition: int = 0, is_async: bool = False) -> int:
        self._next += 1
        head = encode(AppendHeader(partition, google_crc32c.value(data), is_async=is_async))
        body = len(head).to_bytes(2, "little") + head + data
        self.nodes[name].store.appends.on_append(
            self._answers, Frame(int(FrameType.APPEND), 0, self._next, 0, body)
        )
        return self._next

    def answer(self, request: int) -> Any:
        return self._answers.answers.get(request)

    async def append(
        self, name: str, events: list[dict[str, Any]], chunk: tuple[int, int], *, partition: int = 0
    ) -> Any:
        request = self.send(name, events, chunk, partition=partition)
        return await self.until(lambda: self.answer(request))

    async def append_anywhere(
        self, events: list[dict[str, Any]], chunk: tuple[int, int], *, partition: int = 0
    ) -> Appended:
        """Send the same bytes to the present leader until it stores them, as a gateway does."""
        producer, sequence = chunk
        now = self.clock.now_ns()
        data = payload_of(events, [(producer, sequence, now, len(events), producer * 1_000 + sequence)])
        while True:
            request = self.send_payload(await self.wait_leader(partition), data, partition=partition)
            try:
                answer = await self.until(lambda request=request: self.answer(request))
            except TimeoutError:
                continue
            if isinstance(answer, Appended):
                return answer
            assert answer.retriable, answer
            await asyncio.sleep(0.005)

    async def count(self, name: str, account: int, **fields: Any) -> int:
        call = StoreRealtime(partition=0, metric_code="sum", account_id=account, **fields)
        answer = await self.nodes[name].call(call)
        assert isinstance(answer, RealtimeResult)
        return answer.stats.count

    async def check_digests(self, partition: int = 0) -> PartitionStatus:
        """Check that all replicas of the partition have the same state, and that it equals a count of their
        logs.
        """
        found = await self._digests(partition)
        async with asyncio.timeout(WAIT_S):
            while len({status.applied for status in found}) > 1:  # the leader wrote newer rules meanwhile
                found = await self._digests(partition)
        assert len({(status.applied, status.digest) for status in found}) == 1, found
        return found[0]

    async def _digests(self, partition: int) -> list[PartitionStatus]:
        leader = await self.wait_leader(partition)
        end = self.nodes[leader].store.partitions[partition].log_end
        await self.until(
            lambda: all(
                partition not in node.store.replicas or node.store.partitions[partition].high_watermark >= end
                for node in self.nodes.values()
            )
        )
        found = []
        for name in sorted(self.nodes):
            if partition not in self.nodes[name].store.replicas:
                continue
            for recount in (False, True):
                status = await self.nodes[name].call(StoreDigest(partition=partition, recount=recount))
                assert isinstance(status, PartitionStatus)
                found.append(status)
        return found
