"""The gateway's core: turns callers' chunks into appends, and the leaders' responses into receipts.

Pure: it uses no socket, event loop or clock. Its inputs are frames, responses and `now_ns` (any monotonic
clock). Its output is collected with `take_answers` and `take_appends`, and `next_deadline` returns the latest
time at which to call `tick`. `server` is its shell. Read `Gateway` from top to bottom: `ingest` accepts a
chunk, `tick` splits the waiting chunks into appends, `append_sender` sends the appends to the leaders,
`answered` handles a leader's response, and `_answer` builds the receipt once a request's last partition has
responded.

**Coalescing.** Requests that arrived since the last tick are split together, in one call, into one append per
partition: a **batch**. The cost of a batch, at the gateway and at every replica, hardly depends on how many
requests share it. Under load, new requests therefore wait for others, at most `coalesce_ns_max`, while a
single caller never waits: see `_waits_for_company`. SYNC and ASYNC requests never share an append. Takes wait
for company only because of other takes.

**Lingering.** A batch over many partitions is expensive, and its callers send their next requests one by one.
The next batch therefore waits until it has as many requests as the previous batch, for about the time that a
batch takes. Otherwise the first callers to return would each get a batch of their own.

**Quotas.** Requests wait in the order of their arrival, so one key's backlog would delay every caller. The
shell stops reading from a key whose requests take a quarter of `pending_bytes_max`, and the core refuses
those that would take more than half. While a partition fails, its requests would fill every key's quota, so
only the limits of `append_sender` hold.

**One response.** Every request is answered exactly once. A request that is unresolved at its deadline gets a
receipt that lists the partitions that did not respond, so its caller can resend the same chunk.
"""

from __future__ import annotations

import heapq
import random
from collections import deque
from collections.abc import Hashable
from operator import attrgetter
from typing import Any, Final

import google_crc32c
import numpy as np
from msgspec.structs import replace

from tallymark_ingest.config import GatewayConfig
from tallymark_ingest.ingestion.append_sender import (
    DONE,
    HEADER_BYTES,
    NEVER,
    QUEUED,
    REQUEST_OVERHEAD_BYTES,
    TAKE,
    Append,
    AppendSender,
)
from tallymark_ingest.ingestion.earlier_receipts import exception_of, receipt_as_before
from tallymark_ingest.ingestion.requests import Answer, AppendBatch, Repeatable, Request
from tallymark_ingest.ingestion.split import (
    BATCH_BYTES_MAX,
    BATCH_EVENTS_MAX,
    BATCH_METRICS_MAX,
    Splitter,
    first_sent_ns,
    partitions_of,
    sizes_of,
)
from tallymark_protocol import limits
from tallymark_protocol.chunks import layout as lay
from tallymark_protocol.chunks.payload import OK, explain
from tallymark_protocol.errors import (
    ErrorCode,
    Reason,
    RemoteProtocolError,
    WireError,
    to_wire,
    verdict_for_clients,
)
from tallymark_protocol.input_warnings import Warnings
from tallymark_protocol.messages import (
    Appended,
    AppendHeader,
    ChunkOutcome,
    EventOutcome,
    FrameType,
    PartitionFailure,
    PartitionRun,
    Receipt,
    TakeBalance,
)
from tallymark_protocol.values.partitions import Move, Partitioning
from tallymark_protocol.wire.codec import encode
from tallymark_runtime.monitoring.instruments import count_in

# The index of the queue in which requests wait: SYNC, ASYNC, those that do not plainly store, and those whose
# events stand together.
_TAKES: Final = 2
_QUEUES: Final = {TAKE: _TAKES, int(FrameType.LOOK_UP): 3}
_ASYNC: Final = 1
_TOGETHER: Final = 4
_RENAMED_VERDICTS: Final = frozenset({int(Reason.MEMORY_FULL), int(Reason.MONTH_LOST)})
_LOOK_UP: Final = int(FrameType.LOOK_UP)
# The leader may judge a payload as often as it has chunks whose events stand together.
_TOGETHER_REQUESTS_MAX: Final = 64
_TOGETHER_EVENTS_MAX: Final = 8_192
_BATCHES_PER_TICK: Final = 3  # of each kind; a tick must not hold the loop for long
_EVENTS_PER_TICK: Final = 65_536  # after so many, no further batch begins
_KEY_IS_FULL: Final = "this key has too many pending requests at the gateway"
# An event takes a store's time even if it takes no bytes. A key's default quota is thus full with two of the
# largest chunks.
_QUOTA_BYTES_PER_EVENT: Final = 120
_DEADLINES_MIN: Final = 1_024  # entries below which the heap of deadlines is left alone


class Gateway(AppendSender):
    """The core. Not thread-safe: one loop calls it."""

    def __init__(
        self, partition_count: int, config: GatewayConfig, rng: random.Random, moves: tuple[Move, ...] = ()
    ) -> None:
        super().__init__(partition_count, config, rng)
        self._partitioning = Partitioning(partition_count, moves)
        self.metrics_revision = 0  # of the last change of a metric that was answered here
        self._splitter = Splitter(partition_count, rng.getrandbits(63))
        # Not yet split; see `_QUEUES`.
        self._waiting: tuple[deque[Request], ...] = (deque(), deque(), deque(), deque(), deque())
        self._release_ns = 0  # when the waiting requests are split at the latest, if there are any
        self._waiting_events = 0  # of the waiting requests
        self._waiting_bytes = 0  # of their bodies
        self._spread = 0  # the number of the last batch's partitions
        self._open: dict[Request, None] = {}  # every request that has no answer yet, in order of arrival
        # Heap of (deadline, tie, request) with every open request, and some that have been answered since.
        self._deadlines: list[tuple[int, int, Request]] = []
        self.answers: list[Answer] = []  # see `take_answers`
        self._waiting_count = 0  # requests that wait to be split, those included that have expired
        self._bytes_by_caller: dict[Hashable, int] = {}  # the cost of each caller's open requests

    # ------------------------------------------------------------ for the shell

    @property
    def is_full(self) -> bool:
        """Whether reading from callers should stop for now (three quarters of the bound)."""
        return 4 * (self.pending_bytes - self._given_up_bytes) > 3 * self.config.pending_bytes_max

    @property
    def is_relieved(self) -> bool:
        """Whether reading may go on after `is_full` (five eighths of the bound)."""
        return 8 * (self.pending_bytes - self._given_up_bytes) <= 5 * self.config.pending_bytes_max

    def is_full_for(self, caller: Hashable) -> bool:
        """Return whether reading from one caller should stop for now."""
        own = self._bytes_by_caller.get(caller, 0)
        return 4 * own >= self.config.pending_bytes_max and not self._failing_bytes

    @property
    def has_more(self) -> bool:
        """Whether there is more to do after an answer: requests wait to be split, or appends to be sent."""
        return self._waiting_count > 0 or bool(self.appends)

    @property
    def open_requests(self) -> int:
        """Requests without an answer."""
        return len(self._open)

    def take_answers(self) -> list[Answer]:
        """Return the frames for callers, each to be sent once."""
        answers, self.answers = self.answers, []
        return answers

    def next_deadline(self) -> int | None:
        """Return when `tick` must be called at the latest; None when nothing is in flight.

        A shell that has set a timer need not ask again before `soonest_ns` is earlier than the timer.
        """
        self.soonest_ns = NEVER
        due = self._deadlines[0][0] if self._deadlines else None
        if self._waiting_count:
            due = self._release_ns if due is None or self._release_ns < due else due
            if self.batches and self._overdue_check_ns < due:
                due = self._overdue_check_ns
            if self._awaited and self._linger_ns < due:
                due = self._linger_ns
        if self._retries and (due is None or self._retries[0][0] < due):
            due = self._retries[0][0]
        return due

    # ------------------------------------------------------------ inputs

    def ingest(
        self,
        connection: Any,
        request_id: int,
        body: bytes,
        timeout_ms: int,
        now_ns: int,
        *,
        kind: int = FrameType.INGEST,
        caller: Hashable | None = None,
    ) -> None:
        """Take a frame with a chunk: INGEST, TAKE or LOOK_UP.

        Call `tick` once all frames that came together are taken. A request with a `caller` counts for that
        caller's quota.
        """
        try:
            events, flags, metrics = sizes_of(body)
        except RemoteProtocolError as error:
            self._refuse(connection, request_id, to_wire(error))
            return
        queue = _QUEUES.get(kind, flags & lay.FLAG_ASYNC)
        if flags & lay.FLAG_TOGETHER:
            if queue > _ASYNC:
                self._refuse(connection, request_id, _SPREAD)
                return
            queue = _TOGETHER
        config = self.config
        size = len(body)
        cost = size + 8 * events + REQUEST_OVERHEAD_BYTES
        own = 0 if caller is None else self._bytes_by_caller.get(caller, 0)
        own_cost = cost + _QUOTA_BYTES_PER_EVENT * events
        is_full = self.pending_bytes + cost > config.pending_bytes_max
        if is_full or (own and 2 * (own + own_cost) > config.pending_bytes_max and not self._failing_bytes):
            details = {"retry_after_ms": config.retry_after_ms}
            message = "the gateway's memory for pending requests is full" if is_full else _KEY_IS_FULL
            self._refuse(connection, request_id, WireError(int(ErrorCode.OVERLOADED), True, message, details))
            return
        timeout = timeout_ms * 1_000_000 if timeout_ms else config.request_timeout_ns
        timeout = min(timeout, config.request_timeout_ns_max)
        deadline = now_ns + timeout - min(timeout // 10, config.answer_margin_ns_max)
        request = Request(connection, request_id, kind, body, events, metrics, deadline, now_ns)
        if caller is not None:
            request.caller, request.cost = caller, own_cost
            self._bytes_by_caller[caller] = own + own_cost
        counters = self.counters
        counters.chunks += 1
        counters.events += events
        counters.bytes += size
        self.pending_bytes += cost
        self._open[request] = None
        self._tie += 1
        heapq.heappush(self._deadlines, (deadline, self._tie, request))
        # A request with a short timeout waits less for company.
        release = now_ns + min(config.coalesce_ns_max, timeout // 4)
        if release < self._release_ns or not self._waiting_count:
            self._release_ns = release
        if deadline < self.soonest_ns:
            self.soonest_ns = deadline
        if self._awaited:
            self._awaited -= 1
        self._waiting_count += 1
        self._waiting_events += events
        self._waiting_bytes += size
        self._waiting[queue].append(request)

    def tick(self, now_ns: int) -> None:
        """Do all due work: expire requests, resend appends, and split requests that need not wait longer."""
        self._now_ns = now_ns
        if self._deadlines and self._deadlines[0][0] <= now_ns:
            self._expire(now_ns)
        if now_ns >= self._overdue_check_ns or self._retries:
            self._send_due(now_ns)
        waiting_events = self._waiting_events
        for _ in range(_BATCHES_PER_TICK):
            if not self._waiting_count:
                return
            if waiting_events - self._waiting_events >= _EVENTS_PER_TICK:
                break
            if self._awaited and self._lingers(now_ns):
                self.soonest_ns = min(self.soonest_ns, self._linger_ns)
                break
            if self.batches and self._waits_for_company(now_ns):
                if self._waiting[_TAKES] and not self._takes_wait():
                    self._split_batch(self._waiting[_TAKES], _TAKES, now_ns)
                break
            for queue, requests in enumerate(self._waiting):
                if requests:
                    self._split_batch(requests, queue, now_ns)
        if self._waiting_count:
            self.soonest_ns = min(self.soonest_ns, self._release_ns, self._overdue_check_ns)

    def answered(self, append: Append, appended: Appended, now_ns: int) -> None:
        """Take a leader's answer to an append that was sent, at whichever attempt."""
        if append.state is DONE:
            return  # another attempt was answered before
        assert append.state is not QUEUED
        self._now_ns = now_ns
        self.counters.append_ns.observe(now_ns - append.sent_ns)
        partition = append.partition
        self._trouble[partition] = ""
        outcomes = None
        if appended.chunks is not None or appended.base_offset < 0:
            try:
                outcomes = _checked(append, appended, self._partitioning.moves)
            except RemoteProtocolError as error:
                self._fail_all(
                    append, WireError(int(ErrorCode.INTERNAL), False, error.message), not_stored=False
                )
                self._done(append, now_ns)
                return
        if append.kind == TAKE:
            self._take_balances(append, appended)
        if appended.warnings:
            self._take_warnings(append, appended.warnings)
        if outcomes is None:
            self._take_stored(append, appended.base_offset)
        else:
            for number, request in enumerate(append.requests):
                if partition in request.left:
                    self._take_outcome(append, number, request, outcomes[number])
                    self._resolve(request, partition)
        self._done(append, now_ns)

    # ------------------------------------------------------------ splitting

    def _lingers(self, now_ns: int) -> bool:
        """Return whether waiting requests should keep waiting for the callers of a batch that has ended."""
        if now_ns >= min(self._linger_ns, self._release_ns):
            self._awaited = 0
        return self._awaited > 0

    def _waits_for_company(self, now_ns: int) -> bool:
        """Return whether waiting requests should keep waiting for others, while batches are in flight.

        A batch is worth its cost if it is full, or has as many requests as all batches in flight. So few
        callers don't wait for each other, and many end up in two batches, one of which is in flight while the
        callers of the other take their answers.
        """
        config = self.config
        if now_ns >= self._release_ns:
            return False
        if self.batches >= config.appends_in_flight_max:
            return True
        scale = max(self._spread // config.full_batch_partitions, 1)
        if (
            self._waiting_events >= scale * config.full_batch_events
            or self._waiting_bytes >= scale * config.full_batch_bytes
        ):
            return False
        return self.batches >= config.small_batches_max or self._waiting_count < self._batch_requests

    def _takes_wait(self) -> bool:
        """Return whether the waiting takes would wait for company if only takes were in flight."""
        batches_max = min(self.config.small_batches_max, self.config.appends_in_flight_max)
        return self._take_batches >= batches_max or len(self._waiting[_TAKES]) < self._take_requests

    def _split_batch(self, waiting: deque[Request], queue: int, now_ns: int) -> None:
        """Split as many waiting requests of a queue as go into one call, and hand on the appends."""
        stands_together = queue == _TOGETHER
        # The leader may add one chunk.
        requests_max = _TOGETHER_REQUESTS_MAX if stands_together else limits.APPEND_CHUNKS_MAX - 1
        events_max = _TOGETHER_EVENTS_MAX if stands_together else BATCH_EVENTS_MAX
        requests: list[Request] = []
        bodies: list[bytes] = []
        events = size = metrics = 0
        while waiting and len(requests) < requests_max:
            request = waiting[0]
            body = request.body
            if body is None:  # it has expired
                waiting.popleft()
                self._waiting_count -= 1
                continue
            events += request.events
            size += len(body)
            metrics += request.metrics
            if requests and (events > events_max or size > BATCH_BYTES_MAX or metrics > BATCH_METRICS_MAX):
                break
            requests.append(request)
            bodies.append(body)
            waiting.popleft()
            self._waiting_count -= 1
            self._waiting_events -= request.events
            self._waiting_bytes -= len(body)
        if not requests:
            return
        result = self._splitter.split(bodies)
        if stands_together and (spread := result.spread()):
            for number in reversed(spread):
                self._refuse_whole(requests.pop(number), bodies.pop(number), _SPREAD)
            if not requests:
                return
            result = self._splitter.split(bodies)
        for request, body, status in zip(requests, bodies, result.status, strict=True):
            if status != OK:
                self._refuse_whole(request, body, to_wire(explain(status, "chunk")))
            else:
                request.body = None
                self.pending_bytes -= len(body) + 8 * request.events
        batch = AppendBatch(result.part, result.firsts)
        if self._partitioning.moves:
            for chunk, (request, body) in enumerate(zip(requests, bodies, strict=True)):
                request.repeatable = Repeatable(first_sent_ns(body), batch, chunk)
        appends = []
        for payload in result.payloads:
            partition, data, chunks, counts = payload.partition, payload.data, payload.chunks, payload.counts
            members = [requests[chunk] for chunk in chunks]
            for request, count in zip(members, counts, strict=True):
                request.left[partition] = count
            header = AppendHeader(
                partition, google_crc32c.value(data), queue == _ASYNC, self.metrics_revision
            )
            size = len(data) + HEADER_BYTES
            appends.append(
                Append(partition, header, data, size, chunks, counts, members, members[0].kind, batch)
            )
        self._spread = len(appends)
        if self._spread >= self.config.linger_partitions_min:
            batch.linger_ns = self._spread * self.config.linger_ns_per_partition
        # Only now: queueing can fail an append at once, and a request must know by then what else it waits
        # for.
        for append in appends:
            self._queue(append, now_ns)
        if batch.left:
            batch.requests = len(requests)
            self.batches += 1
            self._batch_requests += len(requests)
            if queue == _TAKES:
                self._take_batches += 1
                self._take_requests += len(requests)

    # ------------------------------------------------------------ a request's end

    def _take_stored(self, append: Append, base: int) -> None:
        """Add the offsets of an append whose events are all stored to the receipts.

        The loop runs for each request and partition.
        """
        partition = append.partition
        for request, count in zip(append.requests, append.counts, strict=True):
            left = request.left
            if left.pop(partition, 0):
                request.runs.append(PartitionRun(partition, base, count))
                if not left:
                    self._answer(request)
            base += count

    def _take_outcome(self, append: Append, number: int, request: Request, outcome: ChunkOutcome) -> None:
        """Add the leader's outcome of one chunk to its request's receipt."""
        partition = append.partition
        count = append.counts[number]
        error = outcome.error
        if error is not None:
            # With these two errors, the chunk is certainly not stored: either the leader has other content
            # under its producer and sequence number, or the leader has found the chunk new and refused it.
            not_stored = error.code in {ErrorCode.SEQUENCE_REUSED, ErrorCode.PARTITION_DAMAGED}
            request.failures.append(PartitionFailure(partition, count, error, not_stored))
            return
        repeatable, partitioning = request.repeatable, self._partitioning
        if repeatable is not None and not partitioning.moves[-1].precedes(partition, outcome.base_offset):
            repeatable.inherited[partition] = outcome
            return
        request.runs.append(PartitionRun(partition, outcome.base_offset, count))
        if not outcome.exceptions:
            return
        indexes = append.positions(number)
        for position, reason, offset in outcome.exceptions:
            index = int(indexes[position])
            request.outcomes.append(
                EventOutcome(index, reason, partition, offset)
                if repeatable is None
                else exception_of(partitioning, index, reason, partition, offset)
            )

    def _take_balances(self, append: Append, appended: Appended) -> None:
        """Add the balance after each take to the receipt of the take's request."""
        start = 0
        for number, (request, count) in enumerate(zip(append.requests, append.counts, strict=True)):
            if append.partition in request.left:
                # Looking up positions is the slowest step. Most chunks lie in one partition, and need no
                # lookup.
                indexes = range(count) if request.events == count else append.positions(number).tolist()
                found = enumerate(zip(indexes, appended.balances[start : start + count], strict=False), start)
                request.balances += [
                    TakeBalance(
                        index,
                        *balance,
                        appended.overs.get(at, 0),
                        appended.caps.get(at),
                        appended.nearest_caps.get(at),
                        appended.decimals[at] if at < len(appended.decimals) else None,
                        appended.refusals.get(at),
                    )
                    for at, (index, balance) in found
                ]
            start += count

    def _take_warnings(self, append: Append, warnings: Warnings) -> None:
        """Give each request the warnings about its own events."""
        ends = np.cumsum(append.counts)
        for one in warnings:
            rows = np.sort(np.array(one.indexes, np.int64))
            cuts = rows.searchsorted([0, *ends])
            for number in np.flatnonzero(np.diff(cuts)).tolist():
                request, count = append.requests[number], append.counts[number]
                own = rows[cuts[number] : cuts[number + 1]] - (ends[number] - count)
                indexes = own if request.events == count else append.positions(number)[own]
                request.warnings += (replace(one, indexes=tuple(indexes.tolist())),)

    def _fail_all(self, append: Append, error: WireError, *, not_stored: bool) -> None:
        partition = append.partition
        for request, count in zip(append.requests, append.counts, strict=True):
            if partition in request.left:
                request.failures.append(PartitionFailure(partition, count, error, not_stored))
                self._resolve(request, partition)

    def _resolve(self, request: Request, partition: int) -> None:
        """Settle a partition's part of a request; with the last part the receipt goes out."""
        del request.left[partition]
        if not request.left:
            self._answer(request)

    def _answer(self, request: Request) -> None:
        """Send a request's receipt, and count the request."""
        self._close(request)
        runs, outcomes, failures = request.runs, request.outcomes, request.failures
        if len(runs) > 1:
            runs.sort(key=_partition_of_run)
        if outcomes:
            outcomes.sort(key=_index_of_outcome)
        receipt = Receipt(self.partition_count, runs, outcomes, failures, request.balances, request.warnings)
        if request.repeatable is not None:
            receipt = self._as_first_sent(request.repeatable, receipt)
        if receipt.outcomes:
            receipt = _for_clients(receipt)
        # The type of an answer follows that of its request.
        self.answers.append(Answer(request.connection, request.request_id, request.kind + 1, encode(receipt)))
        if request.kind != _LOOK_UP:
            counters = self.counters
            counters.receipts += 1
            counters.receipt_ns.observe(self._now_ns - request.arrived_ns)
            counters.stored += request.events
            if outcomes or failures:
                self._count_refused(request)

    def _as_first_sent(self, chunk: Repeatable, receipt: Receipt) -> Receipt:
        """Return a receipt by the number of partitions that the cluster had at the chunk's first sending."""
        if not chunk.inherited and chunk.first_sent_ns >= self._partitioning.moves[-1].moved_ns:
            return receipt
        partitions = partitions_of(chunk.batch.part, chunk.batch.firsts, chunk.chunk)
        return receipt_as_before(
            self._partitioning, chunk.first_sent_ns, partitions, receipt, chunk.inherited
        )

    def _count_refused(self, request: Request) -> None:
        """Count the events of a request that weren't stored, by reason."""
        counters = self.counters
        counters.stored -= len(request.outcomes)
        for outcome in request.outcomes:
            count_in(counters.outcomes, outcome.reason)
        for failure in request.failures:
            counters.stored -= failure.count
            count_in(counters.failures, failure.error.code, failure.count)

    def _close(self, request: Request) -> None:
        """Forget a request that is being answered."""
        del self._open[request]
        self.pending_bytes -= REQUEST_OVERHEAD_BYTES
        if request.cost and (left := self._bytes_by_caller.pop(request.caller) - request.cost):
            self._bytes_by_caller[request.caller] = left
        deadlines = self._deadlines
        while deadlines and deadlines[0][2] not in self._open:  # requests are mostly answered in order
            heapq.heappop(deadlines)
        if len(deadlines) > 2 * len(self._open) + _DEADLINES_MIN:
            # Most entries are of answered requests. Dropping these costs a constant for each request.
            self._deadlines = [(r.deadline_ns, tie, r) for tie, r in enumerate(self._open)]
            heapq.heapify(self._deadlines)
            self._tie = max(self._tie, len(self._deadlines))

    def _refuse(self, connection: Any, request_id: int, error: WireError) -> None:
        count_in(self.counters.refusals, error.code)
        self.answers.append(Answer(connection, request_id, FrameType.ERROR, encode(error)))

    def _refuse_whole(self, request: Request, body: bytes, error: WireError) -> None:
        """Refuse a request none of whose events goes to a leader."""
        request.body = None
        self.pending_bytes -= len(body) + 8 * request.events
        self._close(request)
        self._refuse(request.connection, request.request_id, error)

    def _expire(self, now_ns: int) -> None:
        """Answer every request whose deadline has passed."""
        while self._deadlines and self._deadlines[0][0] <= now_ns:
            _, _, request = heapq.heappop(self._deadlines)
            if request not in self._open:
                continue
            if request.body is not None:
                self.pending_bytes -= len(request.body) + 8 * request.events
                self._waiting_events -= request.events
                self._waiting_bytes -= len(request.body)
                request.body = None
                self._close(request)
                error = WireError(
                    int(ErrorCode.TIMEOUT), True, "the request timed out in the gateway's queue"
                )
                self._refuse(request.connection, request.request_id, error)
                continue
            for partition, count in sorted(request.left.items()):
                error = WireError(
                    int(ErrorCode.TIMEOUT),
                    True,
                    f"partition {partition} did not answer in time" + self._because(partition),
                )
                request.failures.append(PartitionFailure(partition, count, error))
            request.left.clear()
            self._answer(request)


_partition_of_run: Final = attrgetter("partition")
_index_of_outcome: Final = attrgetter("index")

# Leaders decide alone, so no event may wait for the verdict of another partition.
_SPREAD: Final = WireError(
    int(ErrorCode.INVALID_ARGUMENT),
    False,
    "events that are stored together or not at all have to be plain events of one account",
)


def _checked(append: Append, appended: Appended, moves: tuple[Move, ...]) -> list[ChunkOutcome]:
    """Return a leader's outcomes by chunk. All are checked against the append before any counts.

    Raises:
        RemoteProtocolError: the answer doesn't fit.
    """
    outcomes = appended.chunks
    if outcomes is None:
        raise RemoteProtocolError("malformed answer to an append: stored, but without an offset")
    if len(outcomes) != len(append.counts):
        raise RemoteProtocolError(
            f"malformed answer to an append: {len(outcomes)} outcomes for {len(append.counts)} chunks"
        )
    for count, outcome in zip(append.counts, outcomes, strict=True):
        if outcome.error is None and outcome.base_offset < 0:
            raise RemoteProtocolError("malformed answer to an append: stored, but without an offset")
        before, end = -1, count
        if outcome.is_shared and moves and not moves[-1].precedes(append.partition, outcome.base_offset):
            end = limits.REQUEST_EVENTS_MAX
        for position, reason, _ in outcome.exceptions:
            if not before < position < end or reason == Reason.ACCEPTED:
                raise RemoteProtocolError("malformed answer to an append: an outcome for an unknown event")
            before = position
    return outcomes


def _for_clients(receipt: Receipt) -> Receipt:
    """Return a receipt with verdicts that all SDKs know."""
    outcomes = [
        replace(one, reason=verdict_for_clients(one.reason), is_lost=one.reason == Reason.MONTH_LOST)
        if one.reason in _RENAMED_VERDICTS
        else one
        for one in receipt.outcomes
    ]
    return replace(receipt, outcomes=outcomes)
