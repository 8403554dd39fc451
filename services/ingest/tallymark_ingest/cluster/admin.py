"""Cluster administration: reports which replicas the stores hold, and changes where replicas are placed.

This module handles the Cluster calls. It plans a change (`tallymark_runtime.cluster.planner`) and writes the
desired placement to `assignments/<partition>`. The partitions' leaders carry it out, one replica at a time,
and `status` shows their progress. If a gateway or its caller dies midway, at worst the desired placement is
partly written, and retrying the call completes it.

Changes are mutually exclusive. Each begins with a transaction that requires the key `placement` to be
unchanged, and rewrites that key. If the change doesn't fit in one transaction, the following transactions
require the new `placement`. A change whose condition fails is planned again from the new state.
"""

from __future__ import annotations

import asyncio
import contextlib
import difflib
import logging
import random
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final

import msgspec

from tallymark_ingest.cluster.filling_limits import FillingLimits
from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError, NotFoundError, TallymarkError, UnavailableError
from tallymark_protocol.messages import (
    ClusterChange,
    ClusterDrain,
    ClusterEndRestore,
    ClusterInfo,
    ClusterRebalance,
    ClusterRecover,
    ClusterReplace,
    ClusterStatus,
    NodeInfo,
    PartitionInfo,
    PartitionStatus,
    StatusResult,
    StoreEndRestore,
    StoreInfo,
    StoreStatus,
    StripeResume,
    StripeResumed,
)
from tallymark_protocol.permissions import near_hint
from tallymark_runtime.cluster.assignments import (
    ASSIGNMENTS,
    NO_LEADER,
    Assignment,
    Draining,
    assignment_key,
    draining_key,
)
from tallymark_runtime.cluster.backup_port import NO_BACKUP, BackupPort
from tallymark_runtime.cluster.backup_schedule import read_schedule
from tallymark_runtime.cluster.backup_status import scheduled_info
from tallymark_runtime.cluster.epochs import read_base
from tallymark_runtime.cluster.placement import PLACEMENT, Placement, store_nodes
from tallymark_runtime.cluster.planner import StoreNode, drained, moves, rebalanced, replaced
from tallymark_runtime.cluster.records import CLUSTER, NODES, Cluster, Node, decode_value
from tallymark_runtime.cluster.separate_copy import STRIPE_PAUSED, stripe_warnings
from tallymark_runtime.coordinator.port import Coordinator, Delete, KeyValue, Operation, Put, unchanged
from tallymark_runtime.network.peer import PeerClient
from tallymark_runtime.recovery.records import HOW_TO_RECOVER, begin_recovery
from tallymark_runtime.server.frame_server import call_deadline
from tallymark_runtime.server.handlers import handles
from tallymark_runtime.system.clock import Clock, machine_clock
from tallymark_runtime.system.tasks import stop_tasks

_log = logging.getLogger(__name__)

_WATCH_S: Final = 1.0  # between two questions whether the coordinator has the cluster
_LOST: Final = f"etcd no longer has this gateway's cluster: stop all roles, and {HOW_TO_RECOVER}"

_ATTEMPTS_MAX: Final = 8  # attempts at a change with which other changes interfere
_NEAR_MAX: Final = 3  # similar names that an error suggests
_ASK_S: Final = 2.0  # how long a store may take to give its status
_DETAILS = ("free_bytes", "queued_bytes", "syncs", "sync_ns")  # of a store's status; an older store has none
# The fraction of a caller's time that is kept for telling it that the coordinator didn't answer.
_SPARE: Final = 0.25
_SPARE_S_MAX: Final = 1.0
# The assignments in one transaction, besides the placement and a draining flag.
_PER_TXN: Final = limits.COORDINATOR_OPERATIONS_MAX - 2

_END_S: Final = 10.0  # how long a leader may take to end a restore


class _Picture(msgspec.Struct, frozen=True):
    """The cluster as the coordinator has it.

    Fields are read in this order, so that older data can't overwrite newer.
    """

    placement_item: KeyValue
    placement: Placement
    current: dict[int, Assignment]
    stores: list[StoreNode]
    nodes: dict[str, Node]  # registered stores

    @property
    def names(self) -> list[str]:
        """Return every store that is registered, has copies, or is draining."""
        assigned = {name for item in self.current.values() for name in item.nodes}
        return sorted(assigned | {store.node_id for store in self.stores})


class _Change(msgspec.Struct, frozen=True):
    """A planned change."""

    wished: dict[int, Assignment]
    draining: Operation | None = None  # marks a store as draining or not
    replication_factor: int = 0  # 0: unchanged


class ClusterAdmin:
    """Answers the Cluster calls.

    Close it at the end. `lasting_id` is the cluster's id that outlasts moves and restores; "" if it is
    unknown.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        clock: Clock,
        rng: random.Random,
        *,
        software: str,
        lasting_id: str = "",
        backup: BackupPort = NO_BACKUP,
    ) -> None:
        self._backup = backup
        self._lasting_id = lasting_id
        self._coordinator = coordinator
        self._clock = clock
        self._limits = FillingLimits(coordinator, clock)
        self._rng = rng
        self._software = software
        self._peers: dict[str, PeerClient] = {}  # by address
        self._is_lost = False  # whether the coordinator lacked the cluster when it last answered
        self._watcher: asyncio.Task[None] | None = None

    def watch(self) -> None:
        """Keep asking whether the coordinator has the cluster: its watches don't report a lost state."""

        async def ask() -> None:
            while True:
                await asyncio.sleep(_WATCH_S)
                with contextlib.suppress(TallymarkError):
                    self._is_lost = await self._has_lost_cluster()

        self._watcher = asyncio.get_running_loop().create_task(ask())

    async def _has_lost_cluster(self) -> bool:
        item = await self._coordinator.get(CLUSTER)
        return bool(self._lasting_id) and (
            item is None or decode_value(Cluster, item).lasting_id != self._lasting_id
        )

    def check_not_lost(self) -> None:
        """Raise UnavailableError while `watch` finds that the coordinator has lost the cluster."""
        if self._is_lost:
            raise UnavailableError(_LOST)

    async def close(self) -> None:
        """Stop watching, and close the connections to stores."""
        await stop_tasks(self._watcher)
        peers, self._peers = list(self._peers.values()), {}
        for peer in peers:
            await peer.close()

    # ------------------------------------------------------------ status

    @handles
    async def status(self, _: ClusterStatus) -> ClusterInfo:
        """Return the stores and partitions, with their actual state and their assignment.

        Raises:
            UnavailableError: the coordinator can't be reached, or the cluster has not been placed yet.
        """
        picture = await self._read()
        async with _coordinating():
            base = (await read_base(self._coordinator)).base
            registered = [decode_value(Node, item) for item in (await self._coordinator.range(NODES)).items]
            schedule = await read_schedule(self._coordinator)
            warnings = [*await self._limits.warnings(), *await stripe_warnings(self._coordinator)]
        backup = (
            self._backup.info()
            if schedule is None
            else scheduled_info(schedule, machine_clock(self._clock).now_ns())
        )
        nodes = [NodeInfo(node.node_id, node.role, node.version) for node in registered]
        answers = await self._ask_stores(picture)
        partitions = [
            _partition(
                p, picture.current[p], {n: a for n, a in answers.items() if isinstance(a, StatusResult)}
            )
            for p in sorted(picture.current)
        ]
        known = {store.node_id: store for store in picture.stores}
        zones = {
            n: z for item in picture.current.values() for n, z in zip(item.nodes, item.zones, strict=False)
        }
        stores = []
        for name in picture.names:
            store = known.get(name, StoreNode(name, is_alive=False))
            answer = answers.get(name)
            told = answer if isinstance(answer, StatusResult) else None
            details = told.details if told else {}
            stores.append(
                StoreInfo(
                    node_id=name,
                    address=picture.nodes[name].address if name in picture.nodes else "",
                    zone=store.zone if store.is_alive else zones.get(name, ""),
                    is_up=store.is_alive,
                    is_draining=store.is_draining,
                    wished=sum(name in item.nodes for item in picture.current.values()),
                    held=sum(name in item.members for item in partitions),
                    led=sum(name == item.leader for item in partitions),
                    error=answer if isinstance(answer, str) else "",
                    log_bytes=told.log_bytes if told else 0,
                    is_full=bool(told and told.log_full),
                    capacity=told.capacity if told else None,
                    **{name: details[name] for name in _DETAILS if name in details},
                )
            )
        return ClusterInfo(
            stores, partitions, picture.placement.replication_factor, base, nodes, backup, warnings
        )

    async def _ask_stores(self, picture: _Picture) -> dict[str, StatusResult | str]:
        """Ask every registered store for its status. Return the status, or the error, by store."""
        addresses = {node.address for node in picture.nodes.values()}
        gone = [address for address in self._peers if address not in addresses]
        # Take out all of them before waiting, because other calls ask stores at the same time.
        await asyncio.gather(*(self._peers.pop(address).close() for address in gone))
        names = sorted(picture.nodes)
        answers = await asyncio.gather(*(self._ask(picture.nodes[name].address) for name in names))
        return dict(zip(names, answers, strict=True))

    async def _ask(self, address: str) -> StatusResult | str:
        try:
            if address not in self._peers:
                self._peers[address] = PeerClient(address, rng=self._rng, software=self._software)
            return await self._peers[address].call(StoreStatus(), StatusResult, timeout_s=_ASK_S)
        except (TallymarkError, ValueError) as error:
            return str(error)

    # ------------------------------------------------------------ changes

    @handles
    async def drain(self, call: ClusterDrain) -> ClusterChange:
        """Move all copies off a store, and place no more on it.

        With `undo`, allow new copies on the store again; the next rebalance places some.

        Raises:
            NotFoundError: no store has this name.
            InvalidRequestError: the other stores are too few for all copies; nothing was changed.
            UnavailableError: the coordinator can't be reached, other administrators keep changing the
                cluster, or it has not been placed yet.
        """
        node_id = call.node_id

        def plan(picture: _Picture) -> _Change:
            _check_known(picture, node_id)
            if call.undo:
                return _Change(picture.current, Delete(draining_key(node_id)))
            draining = Put(draining_key(node_id), msgspec.msgpack.encode(Draining()))
            return _Change(drained(_marked(picture, node_id), picture.current), draining)

        return await self._change(plan)

    @handles
    async def rebalance(self, call: ClusterRebalance) -> ClusterChange:
        """Spread replicas and leaderships evenly, and change the replication factor if one is given.

        Raises as `drain` does.
        """
        if not 0 <= call.replication_factor <= limits.REPLICAS_MAX:
            raise InvalidRequestError(
                f"a partition has 1 to {limits.REPLICAS_MAX} replicas, not {call.replication_factor}"
            )

        def plan(picture: _Picture) -> _Change:
            copies = call.replication_factor or picture.placement.replication_factor
            wished = rebalanced(picture.stores, picture.current, replication_factor=copies)
            return _Change(wished, replication_factor=copies)

        return await self._change(plan)

    @handles
    async def replace(self, call: ClusterReplace) -> ClusterChange:
        """Drain a store, and move its replicas to a successor or to the stores that suit them best.

        The store may be up or gone. Raises as `drain` does; NotFoundError also if the successor isn't up.
        """
        node_id, successor = call.node_id, call.successor

        def plan(picture: _Picture) -> _Change:
            _check_known(picture, node_id)
            draining = Put(draining_key(node_id), msgspec.msgpack.encode(Draining(successor)))
            return _Change(replaced(picture.stores, picture.current, node_id, successor), draining)

        return await self._change(plan)

    @handles
    async def recover(self, _: ClusterRecover) -> ClusterChange:
        """Begin a recovery, after the coordinator was restored from a snapshot; see `begin_recovery`.

        Raises:
            InvalidRequestError: this gateway's clock is wrong, or the coordinator has lost the cluster.
            UnavailableError: the coordinator can't be reached.
        """
        if await self._has_lost_cluster():
            # Such a coordinator has no keys either, by which the gateway could tell an administrator.
            raise InvalidRequestError(_LOST)
        seen = 0
        try:
            answers = await self._ask_stores(await self._read())
        except UnavailableError:
            answers = {}  # the stores' answers only help to check the clock
        for answer in answers.values():
            if isinstance(answer, StatusResult):
                seen = max([seen, *(partition.epoch for partition in answer.partitions)])
        base = await begin_recovery(self._coordinator, self._clock.now_ns(), seen=seen)
        _log.warning("a recovery has begun, with the epoch base %d", base)
        return ClusterChange([], epoch_base=base)

    @handles
    async def end_restore(self, _: ClusterEndRestore) -> ClusterInfo:
        """Let every partition's leader seal periods by log time again, and return the new status.

        If a leader fails to do so, its partition still has its `restored_ns`, and an `error`.

        Raises:
            UnavailableError: as `status`.
        """
        info = await self.status(ClusterStatus())
        addresses = {store.node_id: store.address for store in info.stores}
        partitions = await asyncio.gather(
            *(self._end_restore(item, addresses.get(item.leader, "")) for item in info.partitions)
        )
        return msgspec.structs.replace(info, partitions=list(partitions))

    @handles
    async def resume_stripe(self, _: StripeResume) -> StripeResumed:
        """Let a separate copy follow Stripe. Raises UnavailableError."""
        async with _coordinating():
            if (pause := await self._coordinator.get(STRIPE_PAUSED)) is not None:
                await self._coordinator.txn([unchanged(pause)], [Delete(STRIPE_PAUSED)])
        return StripeResumed()

    async def _end_restore(self, item: PartitionInfo, address: str) -> PartitionInfo:
        if not address:
            # The answer of a follower or a former leader may be outdated.
            return msgspec.structs.replace(
                item, restored_ns=max(item.restored_ns, 0), error=item.error or "no store leads it"
            )
        call = StoreEndRestore(item.partition)
        try:
            status = await self._peers[address].call(call, PartitionStatus, timeout_s=_END_S)
        except (KeyError, TallymarkError) as error:
            reason = str(error) or "no answer"
            return msgspec.structs.replace(item, restored_ns=max(item.restored_ns, 0), error=reason)
        return msgspec.structs.replace(item, restored_ns=status.restored_ns)

    async def _change(self, plan: Callable[[_Picture], _Change]) -> ClusterChange:
        """Plan a change and write it; plan it anew if another change came in between."""
        for _ in range(_ATTEMPTS_MAX):
            picture = await self._read()
            # Planning takes a while in a large cluster, and must not block the event loop.
            change = await asyncio.to_thread(plan, picture)
            if await self._write(picture, change):
                found = moves(picture.current, change.wished)
                leaders = [
                    (p, before.nodes[0], change.wished[p].nodes[0])
                    for p, before in sorted(picture.current.items())
                    if before.nodes[0] != change.wished[p].nodes[0]
                ]
                _log.info("%d replicas and %d leaderships will move", len(found), len(leaders))
                return ClusterChange([(m.partition, m.source, m.target) for m in found], leaders)
        raise UnavailableError("the cluster is being changed by another administrator at the same time")

    async def _write(self, picture: _Picture, change: _Change) -> bool:
        """Write a change. Return False if another change came in between.

        The part written until then is a wish like any other, and the next plan starts from it.
        """
        placement = picture.placement
        if change.replication_factor:
            placement = msgspec.structs.replace(placement, replication_factor=change.replication_factor)
        changed = [p for p in sorted(change.wished) if change.wished[p] != picture.current[p]]
        fence = unchanged(picture.placement_item)
        first: list[Operation] = [Put(PLACEMENT, msgspec.msgpack.encode(placement))]
        if change.draining is not None:
            first.append(change.draining)
        while True:
            group, changed = changed[:_PER_TXN], changed[_PER_TXN:]
            puts = [Put(assignment_key(p), msgspec.msgpack.encode(change.wished[p])) for p in group]
            result = await self._coordinator.txn([fence], [*first, *puts])
            if not result.succeeded:
                return False
            if not changed:
                return True
            if first:
                fence = msgspec.structs.replace(fence, operand=result.revision)
                first = []

    async def _read(self) -> _Picture:
        async with _coordinating():
            # Read the placement first, so that any later change makes the transactions fail.
            item = await self._coordinator.get(PLACEMENT)
            wishes = (await self._coordinator.range(ASSIGNMENTS)).items
            stores, nodes = await store_nodes(self._coordinator)
        if item is None:
            names = ", ".join(sorted(nodes)[:_NEAR_MAX]) or "none"
            raise UnavailableError(
                "the cluster has not been placed yet: it needs as many stores as replicas, and these stores "
                f"are up: {names}"
            )
        placement = decode_value(Placement, item)
        current = {}
        for wish in wishes:
            name = wish.key[len(ASSIGNMENTS) :]
            if name.isdigit():
                current[int(name)] = decode_value(Assignment, wish)
        if len(current) != len(placement.assignments):
            raise UnavailableError("the cluster is being placed: not every partition is assigned yet")
        return _Picture(item, placement, current, stores, nodes)


@contextlib.asynccontextmanager
async def _coordinating() -> AsyncIterator[None]:
    """Read from the coordinator. If it can't be reached, raise an error while the caller still waits.

    Raises:
        UnavailableError: the coordinator can't be reached, or takes nearly all of the caller's time.
    """
    now = asyncio.get_running_loop().time()
    deadline = call_deadline(default=None)
    until = None if deadline is None else deadline - min((deadline - now) * _SPARE, _SPARE_S_MAX)
    try:
        async with asyncio.timeout_at(until):
            yield
    except TimeoutError:
        raise UnavailableError("the coordinator can't be reached: no answer in time") from None
    except UnavailableError as error:
        raise UnavailableError(
            f"the coordinator can't be reached: {error}", code=error.code, retriable=error.retriable
        ) from error


def _marked(picture: _Picture, node_id: str) -> list[StoreNode]:
    """Return the stores with one of them marked as draining, whether it is registered or not."""
    others = [store for store in picture.stores if store.node_id != node_id]
    own = next((store for store in picture.stores if store.node_id == node_id), None)
    return [*others, StoreNode(node_id, own.zone if own else "", True, own is not None and own.is_alive)]


def _check_known(picture: _Picture, node_id: str) -> None:
    names = picture.names
    if node_id not in names:
        near = difflib.get_close_matches(node_id, names, n=_NEAR_MAX)
        raise NotFoundError(f"there is no store {node_id!r:.80}{near_hint(near)}", details={"near": near})


def _partition(number: int, wish: Assignment, answers: dict[str, StatusResult]) -> PartitionInfo:
    """Return a partition as its leader reports it; without a leader, as the most advanced replica does."""
    told: list[tuple[str, PartitionStatus]] = [
        (name, status)
        for name, answer in sorted(answers.items())
        for status in answer.partitions
        if status.partition == number
    ]
    leading = [item for item in told if item[1].role == "leader"]
    best = _most_advanced(leading) or _most_advanced(told)
    if best is None:
        return PartitionInfo(
            number, list(wish.nodes), [], "", error="no store that is up has a replica of it"
        )
    name, status = best
    members = [member for member, _ in status.members]
    down = sorted(member for member in members if member not in answers)
    majority = len(members) // 2 + 1
    lacks_majority = not leading and bool(members) and len(members) - len(down) < majority
    errors = [
        f"{other}: {item.error}"
        for other, item in told
        # Without a majority, leave out the errors of failed elections: they change with every attempt, and
        # the missing majority causes all of them.
        if item.error and not (lacks_majority and item.error.startswith(NO_LEADER))
    ]
    if lacks_majority:
        errors.insert(0, f"{majority} of {len(members)} replicas needed; down: {', '.join(down)}")
    return PartitionInfo(
        partition=number,
        wished=list(wish.nodes),
        members=members,
        leader=name if leading else "",
        epoch=status.epoch,
        log_end=status.log_end,
        high_watermark=status.high_watermark,
        lags=dict(status.lags),
        error="; ".join(errors),
        restored_ns=status.restored_ns,
        data_format=status.data_format,
    )


def _most_advanced(told: Sequence[tuple[str, PartitionStatus]]) -> tuple[str, PartitionStatus] | None:
    """Return the most advanced copy. If two copies say that they lead, the one with the higher epoch does."""
    return max(told, key=lambda item: (item[1].epoch, item[1].high_watermark, item[1].log_end), default=None)
