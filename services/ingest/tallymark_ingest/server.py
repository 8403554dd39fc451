"""The gateway's I/O shell: connects the core to callers and leaders, and serves the gateway's calls.

The flow of an event: `on_frames` passes all chunks of one read to the core. Then `_run` ticks the core, and
sends the appends and receipts that the core produced. `_run` is called at once while nothing is in flight, so
a single caller never waits. Otherwise it is called in the next event loop iteration, so that chunks from
other connections join the batch. A leader's response arrives through `on_appended`. No request has its own
task or future, and one timer serves all deadlines.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from functools import partial
from typing import Final

from tallymark import AsyncClient, internal
from tallymark_framing.identity import identity_of
from tallymark_framing.link import Link
from tallymark_framing.write_turns import turn_of
from tallymark_ingest.audit.chunks import AuditedChunks, may_have_changes
from tallymark_ingest.billing.bill_schedule import BillSchedule
from tallymark_ingest.calls import GatewayCalls
from tallymark_ingest.changing_chunks import ChangingChunks, changed_grants_in
from tallymark_ingest.config import ServerConfig
from tallymark_ingest.ingestion.append_sender import NEVER, Append
from tallymark_ingest.ingestion.gateway import Gateway
from tallymark_ingest.ingestion.own_chunks import Answer, OwnChunks
from tallymark_ingest.operations.run import STEP_S
from tallymark_ingest.unimeter.calls import UnimeterCalls
from tallymark_ingest.unimeter.layout import FIRST_BYTES as UNIMETER
from tallymark_protocol import limits
from tallymark_protocol.errors import (
    BackpressureError,
    ErrorCode,
    InvalidRequestError,
    RemoteProtocolError,
    ServerError,
    TallymarkError,
    UnavailableError,
    WireError,
    error_from_wire,
    to_wire,
)
from tallymark_protocol.messages import (
    PROTOCOL_VERSION,
    Appended,
    Call,
    FrameType,
    GetTopology,
    LevelSet,
    Message,
    Topology,
    Welcome,
)
from tallymark_protocol.rules.audit import OPERATION
from tallymark_protocol.wire.codec import decode_appended
from tallymark_protocol.wire.frames import Frame
from tallymark_runtime.admission.callers import CallerId, CallerKind
from tallymark_runtime.auth.access import OPEN, Guard
from tallymark_runtime.auth.delegation import CallersRights
from tallymark_runtime.cluster.move_switch import STAYING, Moving
from tallymark_runtime.coordinator.port import Coordinator
from tallymark_runtime.server import http_hint
from tallymark_runtime.server.frame_server import FrameServer, HandlerBase, ServerConnection
from tallymark_runtime.server.http_hint import HttpGuide
from tallymark_runtime.stores.connections import StoreConnections
from tallymark_runtime.system.clock import Clock, SteadyClock
from tallymark_runtime.system.memory import IS_SMALL
from tallymark_runtime.system.memory_guard import BATCH_BYTES_MIN, GUARD

_KEY: Final = CallerKind.KEY
# Charged to a caller for each event of a large read. A store in this process takes that time in later
# iterations of the loop.
_EVENT_S: Final = 2e-6
_CHARGED_EVENTS_MIN: Final = 16_384
# By the type of a caller's frame that of its appends.
_APPENDS: Final = {
    int(FrameType.INGEST): int(FrameType.APPEND),
    int(FrameType.TAKE): int(FrameType.APPEND_TAKES),
    int(FrameType.LOOK_UP): int(FrameType.APPEND_LOOK_UPS),
}


class GatewayServer(HandlerBase):
    """A running gateway. Made by `serve`.

    Attributes:
        address: "host:port" it listens on.
        core: holds the requests and appends in flight; telemetry and tests read it.
        cluster: administration of the cluster's stores.
        bills: the scheduled jobs about bills.
        test_clock: moves the test clock; None without one.
    """

    def __init__(
        self,
        config: ServerConfig,
        coordinator: Coordinator,
        clock: Clock,
        rng: random.Random,
        guard: Guard = OPEN,
        moving: Moving = STAYING,
    ) -> None:
        self.address = ""
        self.core = Gateway(config.partition_count, config.core, rng, config.moves)
        self._moving = moving
        self._config = config
        self.api_port = 0  # as in `Topology`; a single server sets it when its API listens
        self._clock = clock
        self._rng = rng
        self._stores = StoreConnections(
            coordinator,
            software=config.node_id,
            rng=rng,
            options=config.peer,
            on_leader=self._on_leader,
            on_connected=self._on_connected,
            on_disconnected=self._on_disconnected,
        )
        self._identity = identity_of(asyncio.get_running_loop())._replace(acts_for=OPERATION)
        own = OwnChunks(rng, self._now_ns, self._ingest_own)
        self._calls = GatewayCalls(
            config, coordinator, clock, rng, guard, self._stores, self.core, own.store, self._new_client
        )
        self._audited = AuditedChunks(self._calls.audit_log, coordinator, clock)
        self._changing = ChangingChunks(self._calls.moved_credits)
        self.cluster = self._calls.cluster
        self.test_clock = self._calls.test_clock
        self.retention = self._calls.retention
        self.moved_credits = self._calls.moved_credits
        self.bills = BillSchedule(clock, coordinator, self._calls.runner.connected, config.close_after_days)
        self._unimeter = UnimeterCalls(
            config.unimeter, guard.access, lambda: self.address, self._stores.nodes.inside
        )
        self._server = FrameServer(
            self,
            self._welcome,
            limits=config.server,
            guard=guard,
            others={UNIMETER: self._unimeter.accept, **dict.fromkeys(http_hint.FIRST_BYTES, HttpGuide)},
        )
        if isinstance(clock, SteadyClock):  # a test clock announces its moves
            self._server.shared_clock = clock.now_ns
        self._leader_links: dict[int, Link] = {}  # by partition, the link to its leader, while connected
        self._stores_ahead_ns: dict[str, int] = {}  # by address, a store's time minus our monotonic clock
        self._loop = asyncio.get_running_loop()
        self._turn = turn_of(self._loop)
        self._is_scheduled = False
        self._turn_ns = 0  # the time, read once for this turn of the loop; 0 between turns
        self._is_paused = False
        # The callers whose requests aren't read, because they have too many bytes in flight. Each has its
        # connection, and the unprocessed frames of its last read.
        self._suspended: dict[CallerId, tuple[ServerConnection, list[Frame]]] = {}
        # From this many bytes in flight on, the gateway asks the core whether it is full.
        self._much_bytes = config.core.pending_bytes_max // 2
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ns = NEVER  # when the timer goes off, on the clock's monotonic time
        self._is_closed = False

    async def start(self) -> None:
        """Learn of the cluster, then listen."""
        with contextlib.suppress(UnavailableError):  # the gateway learns of the cluster later
            await self._stores.start()
        self.address = await self._server.start(self._config.listen)
        with contextlib.suppress(UnavailableError):
            await self._calls.runner.start()
        await self._calls.erasure_keeper.start()
        if self._config.watches_cluster:
            self.cluster.watch()
        self.bills.start()
        self.retention.start()
        self.moved_credits.start()

    async def close(self, *, deadline_s: float = 10.0) -> None:
        """Refuse new requests, answer those in flight until the deadline, then stop. Call it once."""
        if self.test_clock is not None:
            await self.test_clock.close()
        await self.bills.close()
        await self.retention.close()
        await self.moved_credits.close()
        await self._calls.runner.close()
        await self._calls.audit_log.close()
        await self._server.close(deadline_s=deadline_s)
        await self._changing.close()
        await self._audited.close()
        await self._calls.erasures.close()
        await self._calls.erasure_keeper.close()
        await self._unimeter.close()
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        await self._stores.close()
        await self.cluster.close()

    @property
    def connection_count(self) -> int:
        """The number of callers' connections."""
        return len(self._server.connections)

    def leaderless(self) -> list[int]:
        """Return the partitions whose leader isn't known here, in order."""
        address = self._stores.leaders.address
        return [number for number in range(self._config.partition_count) if address(number) is None]

    # ------------------------------------------------------------ requests

    def on_frames(self, connection: ServerConnection, frames: list[Frame]) -> None:
        """Pass chunks to the core. `_run` sends the answers."""
        if self._moving.is_draining:
            for frame in frames:
                connection.respond_error(frame.request_id, self._moving.refusal())
            return
        if self.test_clock is not None and self.test_clock.watchers.step_ns:
            frames = self.test_clock.watchers.hold_early(frames, partial(self.on_frames, connection))
        now = self._clock.monotonic_ns()
        ingest = self.core.ingest
        caller = connection.caller_id if connection.caller_id.kind is _KEY else None
        events_before = self.core.counters.events
        for done, frame in enumerate(frames, 1):
            if frame.type not in _APPENDS:
                connection.respond_error(
                    frame.request_id,
                    InvalidRequestError("a gateway doesn't accept appends: send them to the leader"),
                )
            elif IS_SMALL and len(frame.body) >= BATCH_BYTES_MIN and (error := _memory_refusal(frame)):
                connection.respond_error(frame.request_id, error)
            elif not may_have_changes(frame.body) or frame.type == FrameType.LOOK_UP:
                ingest(
                    connection,
                    frame.request_id,
                    frame.body,
                    frame.timeout_ms,
                    now,
                    kind=frame.type,
                    caller=caller,
                )
            else:
                self._ingest_audited(connection, frame, now, caller)
            if caller is not None and self.core.is_full_for(caller) and caller not in self._suspended:
                self._suspended[caller] = connection, frames[done:]
                self._server.admission.suspend(caller)
                break
        if (events := self.core.counters.events - events_before) >= _CHARGED_EVENTS_MIN:
            connection.charge(events * _EVENT_S)
        if not self._is_scheduled:
            if self.core.batches:  # other requests may join the next batch
                self._is_scheduled = True
                self._loop.call_soon(self._run)
            else:
                self._turn_ns = now
                self._run()

    def _ingest_audited(
        self, connection: ServerConnection, frame: Frame, now_ns: int, caller: CallerId | None
    ) -> None:
        """Pass on a chunk that may have grants, or other changes that the audit log lists."""

        def ingest(answer: ServerConnection | Answer) -> None:
            receiver = self._audited.receiver_for(answer, frame.body, actor)
            self.core.ingest(
                receiver,
                frame.request_id,
                frame.body,
                frame.timeout_ms,
                now_ns,
                kind=frame.type,
                caller=caller,
            )

        def ingest_later(answer: Answer) -> None:
            if self._moving.is_draining:
                raise self._moving.refusal()
            ingest(answer)
            self._schedule()

        try:
            actor = self._calls.actor_of(connection)
            if not actor.is_operation and (changes := changed_grants_in(frame.body)):
                self._changing.start(connection, frame.request_id, changes, ingest_later)
            else:
                ingest(connection)
        except TallymarkError as error:
            connection.respond_error(frame.request_id, error)

    def _ingest_own(self, answer: Answer, chunk: bytes, timeout_ms: int) -> None:
        if self._moving.is_closed:
            raise self._moving.refusal()
        self.core.ingest(answer, 0, chunk, timeout_ms, self._clock.monotonic_ns())
        self._schedule()

    def _new_client(self) -> AsyncClient:
        """Return a client for the steps of operations, which begins with this gateway."""
        return internal.node_client(
            self._config.advertise or self.address,
            self._identity,
            self._stores.nodes.inside,
            timeout=STEP_S,
            delegation=CallersRights(),
            rng=self._rng,
        )

    def on_call_now(self, connection: ServerConnection, request_id: int, call: Call, deadline: float) -> bool:
        """Pass a level on without a task, because levels come as often as events."""
        return type(call) is LevelSet and self._calls.pass_level_on(connection, request_id, call, deadline)

    async def on_call(self, connection: ServerConnection, call: Call) -> Message:
        """Answer all calls but those with events."""
        if isinstance(call, GetTopology):
            return self._topology()
        answer = await self._calls.answer(connection, call)
        return await super().on_call(connection, call) if answer is None else answer

    def on_disconnect(self, connection: ServerConnection) -> None:
        """Stop telling a client the time of the test clock."""
        if self.test_clock is not None:
            self.test_clock.watchers.forget(connection)

    # ------------------------------------------------------------ driving the core

    def _schedule(self, now_ns: int = 0) -> None:
        """Have `_run` called at this turn's end; `now_ns` is the time, if the caller has just read it."""
        if not self._is_scheduled:
            self._is_scheduled = True
            if self._turn.depth:
                self._turn_ns = now_ns
            self._turn.defer(self._run)

    def _run(self) -> None:
        """Let the core do what is due, and send its appends and answers."""
        self._is_scheduled = False
        now = self._turn_ns or self._clock.monotonic_ns()
        self._turn_ns = 0
        if self._is_closed:
            return
        core = self.core
        core.tick(now)
        while core.appends:  # an append that can't be sent may make others
            for append in core.take_appends():
                self._send(append, now)
        if core.answers:
            self._answer()
        elif self._suspended:  # a partition may have begun to fail
            self._resume_callers()
        if self._is_paused or core.pending_bytes > self._much_bytes:
            self._pause()
        if core.soonest_ns < self._timer_ns:
            self._arm(now)

    def _answer(self) -> None:
        answers = self.core.take_answers()
        if self._suspended:
            self._resume_callers()
        if len(answers) == 1:
            (answer,) = answers
            answer.connection.respond(answer.request_id, answer.kind, answer.body)
            return
        by_connection: dict[ServerConnection, list[tuple[int, int, bytes]]] = {}
        for answer in answers:
            by_connection.setdefault(answer.connection, []).append(
                (answer.request_id, answer.kind, answer.body)
            )
        for connection, found in by_connection.items():
            connection.respond_all(found)

    def _resume_callers(self) -> None:
        for caller in [one for one in self._suspended if not self.core.is_full_for(one)]:
            connection, frames = self._suspended.pop(caller)
            self._server.admission.resume(caller)
            if frames:
                self._schedule()  # so that `on_frames` doesn't run the core within its caller
                self.on_frames(connection, frames)

    def _pause(self) -> None:
        """Read nothing more from callers while too much is in flight; read on once enough is done."""
        if not self._is_paused:
            self._is_paused = self.core.is_full
            if self._is_paused:
                self._server.pause()
        elif self.core.is_relieved:
            self._is_paused = False
            self._server.resume()

    def _arm(self, now_ns: int) -> None:
        """Have `_run` called at the core's next deadline."""
        due = self.core.next_deadline()
        if due is None or self._timer_ns <= due:
            return  # a timer that goes off too early does no harm
        if self._timer is not None:
            self._timer.cancel()
        self._timer_ns = due
        self._timer = self._loop.call_later(max(due - now_ns, 0) / 1e9, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_ns = NEVER
        self.core.soonest_ns = 0  # the next run sets the timer again
        self._schedule()

    # ------------------------------------------------------------ appends

    def _send(self, append: Append, now_ns: int) -> None:
        """Send an append to its partition's leader."""
        link = self._leader_links.get(append.partition)
        try:
            if link is None:
                raise self._unreached(append)
            append.target = link.address
            attempt = _Attempt(self, append)
            if link.hand_over(attempt):
                return
            if not link.has_capacity(append.size):
                raise BackpressureError(f"too much is in flight to {link.address}")
            link.request(
                attempt,
                attempt.kind,
                append.body,
                timeout_s=append.timeout_ns / 1_000_000_000,
            )
        except TallymarkError as error:
            self.core.failed(append, _as_wire(error), now_ns, sent=False)
            if error.code == ErrorCode.CLOSED:
                self._stores.doubt()

    def _unreached(self, append: Append) -> UnavailableError:
        """Make the error for an append whose partition has no leader, or none that is connected to."""
        partition = append.partition
        address = self._stores.leaders.address(partition)
        if address is None:
            return UnavailableError(f"partition {partition} has no leader")
        append.target = address
        return UnavailableError(
            f"partition {partition} has its leader at {address!r:.60}, to which the gateway has no "
            "connection",
            code=ErrorCode.CLOSED,
        )

    def on_appended(self, append: Append, answer: Appended) -> None:
        """Take the leader's answer to an append."""
        core = self.core
        core.answered(append, answer, self._clock.monotonic_ns())
        if core.answers:
            self._answer()
            # These are the last answers of this turn, and the store has more to do in it.
            if not core.batches:
                self._turn.flush()
        if core.has_more or self._is_paused:
            self._schedule()

    def on_append_failed(self, append: Append, attempt: int, error: TallymarkError) -> None:
        """Take notice that an attempt was refused, or that its answer won't come."""
        self._stores.doubt(error)
        now = self._clock.monotonic_ns()
        self.core.failed(append, _as_wire(error), now, sent=True, attempt=attempt)
        self._schedule(now)

    # ------------------------------------------------------------ leaders

    def _on_leader(self, partition: int) -> None:
        """Send a partition's appends to its new leader from now on."""
        address = self._stores.leaders.address(partition)
        self._leader_links.pop(partition, None)
        if address is not None:
            self._use_link(partition, address)
            self.core.leader_changed(partition, self._clock.monotonic_ns(), address)
            self._schedule()

    def _on_connected(self, address: str) -> None:
        """Send at once what failed for lack of a connection: it need not wait its backoff out."""
        now = self._clock.monotonic_ns()
        peer = self._stores.get(address)
        if peer is not None and peer.welcome is not None:
            self._stores_ahead_ns[address] = peer.welcome.now_ns - now
            for gone in self._stores_ahead_ns.keys() - set(self._stores.addresses()):
                del self._stores_ahead_ns[gone]
        for partition in self._stores.leaders.led_by(address):
            self._use_link(partition, address)
            self.core.leader_changed(partition, now, address)
        self._schedule()

    def _on_disconnected(self, address: str) -> None:
        for partition in self._stores.leaders.led_by(address):
            self._leader_links.pop(partition, None)

    def _use_link(self, partition: int, address: str) -> None:
        """Remember the link to a partition's leader, if it stands."""
        peer = self._stores.get(address)
        if peer is not None and peer.link is not None:
            self._leader_links[partition] = peer.link

    # ------------------------------------------------------------ what clients are told

    def _now_ns(self) -> int:
        """Return the time by which clients date their chunks.

        It is never behind a store's time: the store would take new chunks for old ones.
        """
        now = self._clock.monotonic_ns()
        known = self._stores_ahead_ns
        ahead = [known[address] for address in self._stores.addresses() if address in known]
        return max([self._clock.now_ns(), *(now + ahead_ns for ahead_ns in ahead)])

    def _announced_ns(self) -> int:
        """Return the time that clients are told. They hear of a test clock's step before it is taken."""
        return self._now_ns() + (0 if self.test_clock is None else self.test_clock.watchers.step_ns)

    def _topology(self) -> Topology:
        config = self._config
        own = config.advertise or self.address

        def merged(configured: list[str], role: str) -> list[str]:
            return list(dict.fromkeys([*configured, *self._stores.nodes.addresses(role)]))

        return Topology(
            partition_count=config.partition_count,
            gateways=list(dict.fromkeys([own, *merged(config.gateways, "ingest")])),
            query=merged(config.query, "query"),
            alerts=merged(config.alerts, "alerts"),
            refresh_seconds=config.topology_refresh_s,
            now_ns=self._announced_ns(),
            dedup_window_ns=config.dedup_window_ns,
            cluster=config.lasting_id,
            has_test_clock=self.test_clock is not None,
            api_port=self.api_port,
        )

    def _welcome(self) -> Welcome:
        return Welcome(
            version=PROTOCOL_VERSION,
            node_id=self._config.node_id,
            role="ingest",
            now_ns=self._announced_ns(),
            topology=self._topology(),
            request_events_max=limits.REQUEST_EVENTS_MAX,
            request_bytes_max=limits.REQUEST_BYTES_MAX,
        )


class _Attempt:
    """One attempt to send an append: an `AppendRequest` for a leader in this process, else a `Waiter`."""

    __slots__ = ("_append", "_attempt", "_server", "header", "kind", "payload")

    def __init__(self, server: GatewayServer, append: Append) -> None:
        self.kind = _APPENDS[append.kind]
        self.header = append.header
        self.payload = append.payload
        self._server = server
        self._append = append
        self._attempt = append.attempts

    def appended(self, answer: Appended) -> None:
        """Take what became of the events."""
        self._server.on_appended(self._append, answer)

    def refused(self, error: BaseException | WireError) -> None:
        """Take notice that the leader refused."""
        wire = error if isinstance(error, WireError) else to_wire(error)
        self.lost(error_from_wire(wire.code, wire.retriable, wire.message, wire.details))

    def answered(self, frame: Frame) -> None:
        """Take the frame with the leader's answer."""
        try:
            answer = decode_appended(frame.body)
        except RemoteProtocolError as fault:
            self.lost(ServerError(fault.message))
        else:
            self._server.on_appended(self._append, answer)

    def lost(self, error: TallymarkError) -> None:
        """Take notice that no answer will come."""
        self._server.on_append_failed(self._append, self._attempt, error)


def _as_wire(error: TallymarkError) -> WireError:
    """Make the error that the core takes of an append's failure.

    A connection that ended says nothing about the append, which may be sent again. Bytes from a leader that
    make no sense are no verdict of MALFORMED about the append.
    """
    if isinstance(error, RemoteProtocolError):
        return WireError(int(ErrorCode.CLOSED), True, f"a leader broke the protocol: {error.message}")
    retriable = error.retriable or error.code in {ErrorCode.CLOSED, ErrorCode.TIMEOUT}
    return WireError(int(error.code), retriable, error.message, error.details or None)


def _memory_refusal(frame: Frame) -> BackpressureError | None:
    try:
        GUARD.check_batch(len(frame.body))
    except BackpressureError as error:
        return error.with_traceback(None)  # the traceback would keep the chunk in memory
    return None


async def serve(
    config: ServerConfig,
    coordinator: Coordinator,
    clock: Clock,
    rng: random.Random,
    guard: Guard = OPEN,
    moving: Moving = STAYING,
) -> GatewayServer:
    """Start a gateway on the running loop; close the gateway at the end.

    Raises:
        OSError: the gateway can't listen on the address.
    """
    server = GatewayServer(config, coordinator, clock, rng, guard, moving)
    try:
        await server.start()
    except BaseException:
        await server.close(deadline_s=0.0)
        raise
    return server
