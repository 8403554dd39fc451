"""Drives a store's replicas: feeds them messages, time, syncs and key changes, and runs their effects.

Calls into a replica go through `call`, one at a time: a call's effects are executed before the next call. The
messages of one event loop iteration are grouped by peer and sent together at its end (`wire`). A single timer
serves all replicas.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Protocol

import msgspec

from tallymark_protocol.errors import (
    BackpressureError,
    ErrorCode,
    RemoteProtocolError,
    UnavailableError,
    WireError,
)
from tallymark_runtime.disk import DiskError
from tallymark_runtime.system.clock import Clock
from tallymark_store.fold.rules import VERSION as RULES_VERSION
from tallymark_store.partition.partition import Partition
from tallymark_store.replication import wire
from tallymark_store.replication.effects import (
    LEADING,
    AppendMembership,
    BeginEpoch,
    Committed,
    CreateKey,
    DeleteKey,
    Discarded,
    Fault,
    Install,
    OfferSnapshot,
    Persist,
    Role,
    Send,
    Serve,
    StepDown,
    Truncated,
)
from tallymark_store.replication.fitness import Fitness
from tallymark_store.replication.key_requests import KeyRequests
from tallymark_store.replication.messages import AnyMessage, Ask, Offer, Piece, Rebuild
from tallymark_store.replication.ports import DurableState, Membership, ReplicaConfig, Verdict
from tallymark_store.replication.promises import ReplicasFile
from tallymark_store.replication.replica import Replica
from tallymark_store.replication.wal_log import WalLog
from tallymark_store.replication.wire import Outgoing, Transport
from tallymark_store.wal import DamagedError, LogFailedError, Wal

_log = logging.getLogger(__name__)

# The pause between two attempts to reset a log that is too full for the reset record.
RETRY_NS = 1_000_000_000
_TIMER_MIN_S = 0.001
_OUTBOX_MAX = 100_000  # the most messages to one peer in one loop iteration; never reached in practice


class Identity(msgspec.Struct, frozen=True):
    """The identity of a store."""

    node_id: str
    instance: str  # identifies this run of the process
    cluster_id: str


class Leadership(Protocol):
    """What the store does when a leadership begins or ends: `store.Store`."""

    def begin_epoch(self, partition: Partition, epoch: int) -> None:
        """Advance the judge's state to the log's end, then append the epoch start record."""
        ...

    def append_membership(self, partition: Partition, epoch: int, membership: Membership) -> None:
        """Append a membership record. Raises BackpressureError, DamagedError."""
        ...

    def serve(self, partition: Partition, epoch: int) -> None:
        """Begin to accept appends and reads."""
        ...

    def step_down(self, partition: Partition, epoch: int, reason: str) -> None:
        """Stop accepting appends, fail the waiting appends, and roll the judge's state back."""
        ...

    def discarded(self, partition: Partition, copy_id: str) -> None:
        """Forget all state of the partition; its log is empty."""
        ...

    def raise_rules(self, partition: Partition) -> None:
        """As the partition's leader, switch to the newest rules version that all its stores support."""
        ...

    def log_failed(self, error: BaseException) -> None:
        """End the process, because the disk's content is unknown."""
        ...

    def damage_error(self, number: int, error: WireError) -> WireError:
        """Return the error for requests to a damaged replica."""
        ...


class Commits(Protocol):
    """The store's callbacks for syncing and committing the log: `committer.Committer`."""

    def sync_soon(self) -> None:
        """Sync what was written to the log."""
        ...

    def committed(self, partition: Partition, high_watermark: int) -> None:
        """Answer the requests that wait for records below the new high watermark."""
        ...


class SnapshotPort(Protocol):
    """Sends and installs snapshots: `snapshots.Snapshots`. Nothing here waits."""

    def offer(self, number: int, to: str, epoch: int) -> None:
        """Offer a node the newest checkpoint of a partition."""
        ...

    def install(self, number: int, leader: str, offer: Offer) -> None:
        """Fetch a snapshot, and replace the log and state with it. The replica repeats this call."""
        ...

    def take(self, sender: str, message: Ask | Piece) -> None:
        """Handle a request for a piece of a snapshot, or a received piece."""
        ...

    def prepare_rebuild(self, number: int) -> bool:
        """Return whether a damaged replica may be discarded. If not, begin to save its raw events."""
        ...

    def forget(self, number: int) -> None:
        """Stop receiving and sending the snapshots of a discarded replica."""
        ...


class Replicating:
    """Drives all replicas of a process. Part of `store.Store`.

    Attributes:
        replicas: this store's replicas, by partition.
        logs: the replicas' logs, by partition.
        fitness: decides whether this store is fit to lead.
        identity: this store's node id, instance and cluster id.
    """

    def __init__(
        self,
        wal: Wal,
        partitions: dict[int, Partition],
        clock: Clock,
        *,
        identity: Identity,
        config: ReplicaConfig,
        file: ReplicasFile,
        transport: Transport,
        keys: KeyRequests,
        leadership: Leadership,
        commits: Commits,
        snapshots: Callable[[], SnapshotPort],
        new_copy_id: Callable[[], str],
    ) -> None:
        self.replicas: dict[int, Replica] = {}
        self.logs: dict[int, WalLog] = {}
        self.identity = identity
        self.keys = keys
        self.file = file
        self.heard_ns: dict[int, int] = {}  # by partition, when the leader's last message arrived
        self.grown: dict[int, None] = {}  # the partitions with appends since the last `flush`, in order
        self.fitness = Fitness(
            wal, clock, self.replicas, node_id=identity.node_id, lease_ns=config.lease_ns, call=self.call
        )
        self._wal = wal
        self._partitions = partitions
        self._clock = clock
        self._config = config
        self._transport = transport
        self._leadership = leadership
        self._commits = commits
        self._snapshots = snapshots
        self._new_copy_id = new_copy_id
        self._loop = asyncio.get_running_loop()
        self._calls: deque[tuple[int, Callable[..., None], tuple[Any, ...]]] = deque()
        self._calling = False
        self._outbox: dict[str, list[Outgoing]] = {}
        self._outbox_due = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ns = 2**63 - 1  # when the timer fires
        self._silent: set[int] = set()  # partitions whose replicas neither receive nor send messages
        # By partition, the new id of a discarded replica whose log isn't reset yet.
        self._reset_due: dict[int, str] = {}
        # The partitions in `_reset_due` whose state in memory is already dropped.
        self._state_dropped: dict[int, None] = {}
        self._emptying: set[int] = set()  # partitions whose log is reset, but not synced yet
        self._closed = False

    # ------------------------------------------------------------ replicas

    def add(
        self,
        number: int,
        state: DurableState,
        *,
        founding: Membership | None,
        earlier: Sequence[Membership] = (),
        is_damaged: bool,
        is_stopped: bool = False,
    ) -> None:
        """Create the state machine of a replica on disk. `earlier` has its checkpoint's memberships.

        `is_damaged` says that its log is damaged, and `is_stopped` that only its state can't be loaded.
        """
        log = self.logs[number] = WalLog(self._wal, number, self._commits.sync_soon)
        history = [founding] if founding is not None else []
        history += [m for m in earlier if (m.offset >= 0 or not history) and m.offset < log.log_start]
        try:
            history += log.memberships()
        except (DamagedError, RemoteProtocolError) as error:
            _log.error("partition %d: %s", number, error)
            is_damaged = True
        self.replicas[number] = Replica(
            number,
            node_id=self.identity.node_id,
            instance=self.identity.instance,
            log=log,
            state=state,
            config=self._config,
            history=history,
            new_copy_id=self._new_copy_id,
            is_damaged=is_damaged,
            is_stopped=is_stopped,
            now_ns=self._clock.monotonic_ns(),
        )
        self._arm_timer(number)

    def silence(self, number: int) -> None:
        """Isolate a replica until `speak`: it exchanges no messages, and doesn't run for leader."""
        self._silent.add(number)

    def speak(self, number: int) -> None:
        """End a `silence`."""
        self._silent.discard(number)

    def remove(self, number: int) -> bool:
        """Remove a partition's replica, and reset its log. Return False if the log is too full for that.

        The caller drops the partition's other state.
        """
        # The reset may become durable at any moment. If the process then ends, the replica must not vote with
        # an empty log: a member that hasn't heard of the removal would count that vote.
        state = self.file.states[number]
        self._save(number, state.as_damaged())
        try:
            self.logs[number].reset()
        except BackpressureError as error:
            self._save(number, state)
            _log.warning("partition %d: its replica cannot be removed now: %s", number, error.message)
            return False
        self.persist(number, None)
        for where in (
            self.replicas,
            self.logs,
            self.heard_ns,
            self._reset_due,
            self._state_dropped,
            self.grown,
        ):
            where.pop(number, None)
        self._emptying.discard(number)
        return True

    def persist(self, number: int, state: DurableState | None) -> None:
        """Make a replica's state durable. None deletes the state.

        Raises:
            DiskError: the state may or may not be durable, and the process must end.
        """
        known = self.file.states.get(number)
        if state is not None and known is not None:
            if known.copy_id == state.copy_id:
                # The store also saves high watermarks without asking the replica, so keep the higher one.
                state = msgspec.structs.replace(
                    state,
                    high_watermark=max(state.high_watermark, known.high_watermark),
                    is_damaged=state.is_damaged or known.is_damaged,
                    verdict=max(state.verdict, known.verdict),
                )
            else:
                # Until the log's reset is durable, the disk still has the discarded replica's records.
                state = state.as_damaged()
        self._save(number, state)

    def _save(self, number: int, state: DurableState | None) -> None:
        try:
            self.file.save(number, state)
        except DiskError as error:
            self._leadership.log_failed(error)
            raise

    # ------------------------------------------------------------ calls and effects

    def call(self, number: int, method: Callable[..., None], *args: Any) -> None:
        """Call a replica's method with the current time as its last argument, and run its effects."""
        if self._calling:
            self._calls.append((number, method, args))
            return
        if self._closed:
            return
        self._calling = True
        try:
            self._call(number, method, args)
            while self._calls and not self._closed:
                self._call(*self._calls.popleft())
        finally:
            self._calling = False

    def _call(self, number: int, method: Callable[..., None], args: tuple[Any, ...]) -> None:
        try:
            if (
                number in self._reset_due
                and not self._reset_log(number)
                and not _is_coordinator_event(method)
            ):
                return
            method(*args, self._clock.monotonic_ns())
            replica = self.replicas.get(number)
            if replica is None:
                return  # the replica was removed meanwhile
            effects, replica.effects = replica.effects, []
            for effect in effects:
                _HANDLERS[type(effect)](self, number, effect)
        except DamagedError as error:
            self._report_damage(number, error.message)
        except LogFailedError:
            return  # the store already knows of the failure, and exits
        except RemoteProtocolError as error:
            _log.warning("partition %d: a message was dropped: %s", number, error.message)
        except Exception as error:
            self._leadership.log_failed(error)  # after a programming error the state can't be trusted
            raise
        self._arm_timer(number)

    def _report_damage(self, number: int, reason: str) -> None:
        replica = self.replicas[number]
        if replica.role is not Role.DAMAGED:
            self._calls.appendleft((number, replica.damaged, (reason,)))

    def send(self, number: int, to: str, message: AnyMessage) -> None:
        """Queue a message about a partition. It is sent at the end of this loop iteration."""
        self._on_send(number, Send(to, message, []))

    def _on_send(self, number: int, effect: Send) -> None:
        if number in self._silent:
            return
        waiting = self._outbox.get(effect.to)
        if waiting is None:
            waiting = self._outbox[effect.to] = []
        if len(waiting) < _OUTBOX_MAX:
            waiting.append(Outgoing(effect.message, effect.records))
        if not self._outbox_due:
            self._outbox_due = True
            self._loop.call_soon(self.flush_outbox)

    def _on_persist(self, number: int, effect: Persist) -> None:
        self.persist(number, effect.state)

    def _on_create_key(self, number: int, effect: CreateKey) -> None:  # noqa: ARG002
        if number in self._silent or self.fitness.clock_fault(number):
            # The replica would only resign again, so refuse the key as if the coordinator were unreachable.
            self._calls.append((number, self.replicas[number].key_refused, ()))
            return
        self.keys.create(number)

    def _on_delete_key(self, number: int, effect: DeleteKey) -> None:
        self.keys.delete(number, effect.epoch)

    def _on_begin_epoch(self, number: int, effect: BeginEpoch) -> None:
        self._leadership.begin_epoch(self._partitions[number], effect.epoch)

    def _on_serve(self, number: int, effect: Serve) -> None:
        self._leadership.serve(self._partitions[number], effect.epoch)

    def _on_step_down(self, number: int, effect: StepDown) -> None:
        self.grown.pop(number, None)
        self._leadership.step_down(self._partitions[number], effect.epoch, effect.reason)

    def _on_append_membership(self, number: int, effect: AppendMembership) -> None:
        replica = self.replicas[number]
        try:
            self._leadership.append_membership(self._partitions[number], replica.epoch, effect.membership)
            # A membership takes effect when it is appended, so notify the replica at once. By the end of this
            # loop iteration another node may lead, and this replica would never notice the record.
            self._call(number, replica.appended, ())
        except (BackpressureError, UnavailableError) as error:
            # The replica won't find the record in the log, and proposes the change again later.
            _log.warning("partition %d: its members cannot be changed now: %s", number, error.message)
            self.grown[number] = None
            self._commits.sync_soon()

    def _on_truncated(self, number: int, effect: Truncated) -> None:
        # Nothing to undo: at a follower, neither the fold nor the judge's state has records above the high
        # watermark.
        partition = self._partitions[number]
        assert effect.log_end >= partition.high_watermark, "committed records are never cut off"
        assert partition.judged.end <= effect.log_end, "only a leader's judge is ahead of the high watermark"

    def _on_committed(self, number: int, effect: Committed) -> None:
        self._commits.committed(self._partitions[number], effect.high_watermark)

    def _on_fault(self, number: int, effect: Fault) -> None:
        partition = self._partitions[number]
        message = f"partition {number}: this replica cannot be trusted: {effect.reason}"
        _log.error("%s", message)
        if partition.error is None:
            error = WireError(int(ErrorCode.PARTITION_DAMAGED), False, message)
            partition.error = self._leadership.damage_error(number, error)
        self._wal.mark_damaged(number)
        self._commits.sync_soon()
        # Persist the damage here too: the log records it only in its next marker, which waits until the log
        # is idle.
        state = self.file.states.get(number)
        if state is not None and state.copy_id == self.replicas[number].copy_id:
            is_only = self.replicas[number].state.is_only
            verdict = Verdict.FINAL if effect.is_final else Verdict.PROVISIONAL
            self.persist(number, msgspec.structs.replace(state.as_damaged(verdict), is_only=is_only))

    def _on_offer_snapshot(self, number: int, effect: OfferSnapshot) -> None:
        self._snapshots().offer(number, effect.to, effect.epoch)

    def _on_install(self, number: int, effect: Install) -> None:
        self._snapshots().install(number, effect.leader, effect.offer)

    @property
    def discarded(self) -> Collection[int]:
        """The partitions whose replica is discarded, but whose log is too full for the reset record.

        Their records may be deleted.
        """
        return self._reset_due.keys()

    def _on_discarded(self, number: int, effect: Discarded) -> None:
        self._reset_due[number] = effect.copy_id
        self._state_dropped.pop(number, None)
        self._reset_log(number)

    def _reset_log(self, number: int) -> bool:
        """Reset the log of a discarded replica, and return whether that succeeded."""
        try:
            if number not in self._state_dropped:
                self._leadership.discarded(self._partitions[number], self._reset_due[number])
                self._state_dropped[number] = None
            self.logs[number].reset()
        except BackpressureError as error:
            _log.warning(
                "partition %d: the discarded replica cannot be emptied now: %s", number, error.message
            )
            return False
        del self._reset_due[number], self._state_dropped[number]
        self._emptying.add(number)
        return True

    def _on_reset_durable(self, number: int) -> None:
        """Clear the new replica's damage flag, now that the reset of the old log is durable."""
        self._emptying.discard(number)
        state = self.file.states.get(number)
        if state is not None and state.copy_id == self.replicas[number].copy_id:
            self._save(number, state.as_undamaged())

    # ------------------------------------------------------------ the log

    def flush(self) -> None:
        """Send the followers the records that were appended in this loop iteration."""
        grown, self.grown = self.grown, {}
        for number in grown:
            replica = self.replicas.get(number)
            if replica is not None and replica.role in LEADING and replica.has_replication_work:
                self.call(number, replica.appended)
        if self._outbox:
            self.flush_outbox()

    def synced(self, log_ends: Mapping[int, tuple[int, int]]) -> None:
        """Notify the replicas of a sync of the log.

        `log_ends` has, by partition, the last synced group with one of its records, and its log end there.
        """
        for number, (group, end) in log_ends.items():
            if number in self.replicas:
                self.call(number, self._synced, number, group, end)
        if self._outbox:
            self.flush_outbox()

    def _synced(self, number: int, group: int, end: int, now_ns: int) -> None:
        # Read the log's index only now: a discarded replica's log may have been reset just before this call.
        replica = self.replicas.get(number)
        durable_end = self._wal.partitions[number].durable_end(group, end)
        if replica is None or durable_end is None:
            return
        if self._emptying and number in self._emptying and replica.role is not Role.DAMAGED:
            self._on_reset_durable(number)
        replica.synced(durable_end, now_ns)

    # ------------------------------------------------------------ messages

    def on_bundle(self, sender: str, data: bytes) -> None:
        """Handle a bundle of messages from another store.

        Raises:
            RemoteProtocolError: the bundle is malformed, or is not addressed to this store.
        """
        bundle = wire.decode(data)
        identity = self.identity
        if bundle.cluster_id != identity.cluster_id:
            raise RemoteProtocolError("the other store belongs to another cluster")
        if bundle.receiver != identity.node_id:
            raise RemoteProtocolError(f"this is {identity.node_id!r}, not {bundle.receiver!r}")
        if (sender and bundle.sender != sender) or bundle.sender == identity.node_id or not bundle.sender:
            raise RemoteProtocolError(f"{bundle.sender!r} is not a valid sender on this connection")
        known = self.fitness.rules_known
        self.fitness.heard(bundle.sender, bundle.status)
        if self.fitness.rules_known is not known:
            for number in self.replicas:
                self._update_outdated_nodes(number)
        for message, records in bundle.messages:
            replica = self.replicas.get(message.partition)
            if isinstance(message, Ask | Piece):
                if replica is not None:
                    self._snapshots().take(bundle.sender, message)
            elif replica is not None and message.partition not in self._silent:
                if isinstance(message, Rebuild) and self._is_too_early(replica):
                    continue  # the leader repeats the message
                self.call(message.partition, replica.step, bundle.sender, message, records)
                if replica.leader == bundle.sender:
                    self.heard_ns[message.partition] = self._clock.monotonic_ns()

    def _is_too_early(self, replica: Replica) -> bool:
        """Return whether a damaged replica must save its raw events before it is rebuilt."""
        return replica.role is Role.DAMAGED and not self._snapshots().prepare_rebuild(replica.partition)

    def _update_outdated_nodes(self, number: int) -> None:
        """Tell a replica which stores can't read its log, because it has records of newer rules."""
        version = self._partitions[number].judged.rules.version
        self.replicas[number].outdated = self.fitness.outdated(version) if version > 1 else frozenset()

    def flush_outbox(self) -> None:
        """Send the queued messages, as one bundle for each peer."""
        self._outbox_due = False
        if not self._outbox or self._closed:
            return
        outbox, self._outbox = self._outbox, {}
        identity = self.identity
        status = self.fitness.status()
        packed: wire.Packed = {}
        for node_id, outgoing in outbox.items():
            for parts in wire.encode(
                identity.cluster_id, identity.node_id, node_id, outgoing, status, packed
            ):
                if not self._transport.send(node_id, parts):
                    break  # the next bundles would be out of order, and most likely be dropped as well

    # ------------------------------------------------------------ time

    def _arm_timer(self, number: int) -> None:
        """Move the timer forward to this replica's next deadline, if that is earlier."""
        replica = self.replicas.get(number)
        if replica is None or self._closed:
            return
        due_ns = replica.next_deadline()
        if due_ns < self._timer_ns:
            self._set_timer(due_ns)

    def _set_timer(self, due_ns: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._timer_ns = due_ns
        if due_ns < 2**63 - 1:
            delay_s = (due_ns - self._clock.monotonic_ns()) / 1e9
            self._timer = self._loop.call_later(max(delay_s, _TIMER_MIN_S), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_ns = 0  # keeps `_arm_timer` from setting the timer during this method
        now_ns = self._clock.monotonic_ns()
        # Also tick the replicas that are due soon. That aligns all replicas' ticks, so that their heartbeats
        # share bundles.
        soon_ns = now_ns + self._config.heartbeat_ns // 4
        self.fitness.consider(now_ns)
        for number in sorted(self.replicas):
            replica = self.replicas[number]
            self._update_outdated_nodes(number)
            if replica.next_deadline() <= soon_ns or number in self._reset_due:
                self.call(number, replica.tick)
            if replica.role is Role.LEADER and self._partitions[number].judged.rules.version < RULES_VERSION:
                self._leadership.raise_rules(self._partitions[number])
        self.flush_outbox()
        if not self._closed:
            due_ns = min(
                (r.next_deadline() for number, r in self.replicas.items() if number not in self._reset_due),
                default=2**63 - 1,
            )
            if self._reset_due:
                due_ns = min(due_ns, now_ns + RETRY_NS)
            self._set_timer(due_ns)

    def close(self) -> None:
        """Stop all replicas."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._outbox.clear()


_HANDLERS: dict[type, Callable[[Replicating, int, Any], None]] = {
    Send: Replicating._on_send,
    Persist: Replicating._on_persist,
    CreateKey: Replicating._on_create_key,
    DeleteKey: Replicating._on_delete_key,
    BeginEpoch: Replicating._on_begin_epoch,
    Serve: Replicating._on_serve,
    StepDown: Replicating._on_step_down,
    AppendMembership: Replicating._on_append_membership,
    Truncated: Replicating._on_truncated,
    Committed: Replicating._on_committed,
    Discarded: Replicating._on_discarded,
    OfferSnapshot: Replicating._on_offer_snapshot,
    Install: Replicating._on_install,
    Fault: Replicating._on_fault,
}


# The methods that handle coordinator events. They run even while a log's reset is pending, because they don't
# touch the log, and an event isn't repeated.
_COORDINATOR_EVENTS = (
    Replica.key_created,
    Replica.key_refused,
    Replica.key_changed,
    Replica.lease_lost,
    Replica.set_founding,
    Replica.set_registered,
    Replica.set_assignment,
)


def _is_coordinator_event(method: Callable[..., None]) -> bool:
    return getattr(method, "__func__", None) in _COORDINATOR_EVENTS
