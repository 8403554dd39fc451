"""Sends each append to its partition's leader, and retries it until the leader responds.

**No loss, no duplicates.** An append with an unknown outcome (connection lost, no leader, timeout) is resent
with identical bytes, until a response arrives or all its requests were answered in another way. The leader
recognises retried chunks by their identities.

**Failover.** When a partition gets a new leader, failed appends are sent to it at once. An append that the
old leader does not answer within `recall_ns` is also sent to the new leader. The first response wins: a
leader responds only for committed events, and a retry gets the same response as the first attempt.

**No partition blocks another.** New requests don't wait for a batch that includes a failing or unresponsive
partition, and the appends queued for that partition have a separate limit.

**Takes pass other appends.** An application waits for a take before it serves its own caller, and a resent
batch may wait for the leader's disk. So each partition has two **lanes**, one for takes and one for all other
appends, each with a limit and a queue.

The states of an append::

    QUEUED   behind `appends_in_flight_max` other appends of its lane
    SENT     in flight; ends with `Gateway.answered` or `failed`, or is resent to another leader
    WAITING  failed; is resent at its retry time, or as soon as its partition's leader changes
    DONE     answered, permanently refused, or not awaited by any request
"""

from __future__ import annotations

import enum
import heapq
import itertools
import random
from collections import deque
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_ingest.config import GatewayConfig
from tallymark_ingest.ingestion.counters import IngestCounters
from tallymark_ingest.ingestion.requests import AppendBatch, Request
from tallymark_ingest.ingestion.split import event_indexes
from tallymark_protocol.errors import ErrorCode, WireError
from tallymark_protocol.messages import AppendHeader, FrameType
from tallymark_protocol.wire.codec import encode
from tallymark_runtime.monitoring.instruments import count_in

REQUEST_OVERHEAD_BYTES: Final = 1_024  # what a request costs beside its body, roughly
HEADER_BYTES: Final = 64  # of an append's frame, roughly
_ATTEMPT_NS_MIN: Final = 1_000_000
NEVER: Final = 2**63 - 1
TAKE: Final = int(FrameType.TAKE)

# Codes by which a leader says that it stored nothing. All others leave open whether the append is in its log.
_REFUSALS: Final = frozenset(
    {
        ErrorCode.MALFORMED,
        ErrorCode.INVALID_ARGUMENT,
        ErrorCode.TOO_LARGE,
        ErrorCode.OVERLOADED,
        ErrorCode.DISK_FULL,
    }
)


class AppendState(enum.Enum):
    """The state of an append; see the module's docstring."""

    QUEUED = "queued"
    SENT = "sent"
    WAITING = "waiting"
    DONE = "done"


# An enum takes five times as long to find a member by name as a module does.
QUEUED, SENT, WAITING, DONE = AppendState


class Append(msgspec.Struct, eq=False):
    """One partition's payload on its way to the leader."""

    partition: int
    header: AppendHeader
    payload: npt.NDArray[np.uint8] | bytes
    size: int  # the memory that it takes, roughly
    chunks: list[int]  # numbers of the chunks in the split, in the order of the chunk table
    counts: list[int]  # of their events
    requests: list[Request]  # the requests of these chunks, in the same order
    kind: int  # as of all requests
    batch: AppendBatch
    state: AppendState = QUEUED
    attempts: int = 0
    failures: int = 0  # of attempts since its partition's leader changed
    has_failed: bool = False  # while a partition has such an append, it counts as failing
    is_given_up: bool = False  # its requests were answered for lack of capacity, though it is SENT
    is_counted: bool = False  # whether new requests wait for it
    maybe_stored: bool = False  # an attempt ended, and the leader didn't say that it stored nothing
    # While WAITING: when to send it again; while SENT: when to send it once more, -1 for no such time.
    due_ns: int = -1
    sent_ns: int = 0  # while SENT: since when
    target: str = ""  # while SENT: the leader's address
    timeout_ns: int = 0  # while SENT: for how long to wait for the answer
    _body: bytes = b""

    @property
    def body(self) -> bytes:
        """The body of the frame for a leader elsewhere. A second attempt sends the same bytes."""
        if not self._body:
            header, data = encode(self.header), self.payload
            self._body = b"".join(
                (len(header).to_bytes(2, "little"), header, data if isinstance(data, bytes) else data.data)
            )
            # The same bytes, so that the memory of the split is free.
            self.payload = np.frombuffer(self._body, np.uint8, offset=2 + len(header))
        return self._body

    def positions(self, number: int) -> npt.NDArray[np.int64]:
        """Return the position in its chunk of each event of the payload's chunk `number`."""
        return event_indexes(self.batch.part, self.batch.firsts, self.chunks[number], self.partition)

    def is_wanted(self) -> bool:
        """Return whether a request still waits for this append."""
        partition = self.partition
        return any(partition in request.left for request in self.requests)


class AppendSender:
    """The part of `gateway.Gateway` that sends appends to the leaders of their partitions."""

    def __init__(self, partition_count: int, config: GatewayConfig, rng: random.Random) -> None:
        self.partition_count = partition_count
        self.config = config
        self.counters = IngestCounters()
        self._now_ns = 0  # as the caller of the input in flight says
        self._rng = rng
        # By partition, and by whether the appends are takes.
        self._queues = [(deque[Append](), deque[Append]()) for _ in range(partition_count)]
        self._queued_bytes = 0  # in all queues, by `_weight`
        self._live: list[list[Append]] = [[] for _ in range(partition_count)]  # appends SENT or WAITING
        self._failing = [0] * partition_count  # of them, those that have failed, or are out for too long
        self._failing_bytes = 0  # in all of these, by `_weight`, but for those given up
        self._given_up_bytes = 0  # of appends that nobody waits for any more, but that are still SENT
        self._is_slow = [False] * partition_count  # whether requests don't wait for its appends at present
        self._trouble = [""] * partition_count  # why its last attempt failed; empty after one that didn't
        self._overdue_check_ns = 0  # when to check next for overdue appends
        self.batches = 0  # in flight, and waited for by new requests
        self._batch_requests = 0  # requests in them
        self._take_batches = self._take_requests = 0  # the same two numbers, of takes alone
        self._awaited = 0  # requests that the callers of batches that have ended may still send
        self._linger_ns = 0  # when the wait for these requests ends
        # Heap of (due_ns, tie, append); stale entries are skipped.
        self._retries: list[tuple[int, int, Append]] = []
        self._tie = 0
        self.pending_bytes = 0  # held by requests and appends in flight
        self.appends: list[Append] = []  # see `take_appends`
        # The first moment that a shell with a timer may not know yet; see `next_deadline`.
        self.soonest_ns = NEVER

    # ------------------------------------------------------------ in and out

    def take_appends(self) -> list[Append]:
        """Return the appends to send to their leaders, in order; report each with `answered` or `failed`."""
        appends, self.appends = self.appends, []
        return appends

    def failed(
        self, append: Append, error: WireError, now_ns: int, *, sent: bool, attempt: int | None = None
    ) -> None:
        """Note that an attempt to send an append has failed.

        Args:
            append: of `take_appends`.
            error: the leader's answer, or the error on the way.
            now_ns: the time.
            sent: whether the leader may have received the append.
            attempt: the value of `append.attempts` at that attempt; None for the present one.
        """
        if append.state is not SENT or attempt not in {None, append.attempts}:
            return  # a later attempt is in flight, or the append is done: this attempt makes no difference
        self._now_ns = now_ns
        count_in(self.counters.append_failures, error.code)
        refused = error.code in _REFUSALS
        if sent and not refused:
            append.maybe_stored = True
        is_full = error.code == ErrorCode.DISK_FULL or "retry_after_ms" in (error.details or {})
        if not error.retriable or is_full:
            # The caller waits until the disk or the memory has capacity: it backs off, and no appends pile up
            # here.
            self._fail_all(append, error, not_stored=refused and not append.maybe_stored)
            self._done(append, now_ns)
            return
        self._trouble[append.partition] = error.message
        self._mark_failing(append)
        if not append.is_wanted():
            self._done(append, now_ns)
            return
        config = self.config
        backoff = min(config.retry_ns_min << min(append.failures, 16), config.retry_ns_max)
        append.failures += 1
        append.state = WAITING
        self._schedule(append, now_ns + backoff // 2 + int(self._rng.random() * (backoff // 2)))

    def leader_changed(self, partition: int, now_ns: int, target: str = "") -> None:
        """Send a partition's appends to its new leader: failed ones next tick, others after `recall_ns`.

        Args:
            partition: its leader has changed, or can be reached now.
            now_ns: the time.
            target: the leader's address, as in `Append.target`; appends that were sent there are not sent
                again.
        """
        if not 0 <= partition < self.partition_count:
            return
        for append in self._live[partition]:
            if append.state is WAITING:
                append.failures = 0
                if append.due_ns > now_ns:
                    self._schedule(append, now_ns)
            elif append.state is SENT and append.target != target:
                self._schedule(append, max(now_ns, append.sent_ns + self.config.recall_ns))

    def _fail_all(self, append: Append, error: WireError, *, not_stored: bool) -> None:
        """Answer the requests of an append with an error; `Gateway` does it."""
        raise NotImplementedError

    # ------------------------------------------------------------ batches that requests wait for

    def _uncount(self, append: Append) -> None:
        """Let no request wait for this append any more."""
        if append.is_counted:
            append.is_counted = False
            batch = append.batch
            batch.left -= 1
            if batch.left:
                return
            self.batches -= 1
            self._batch_requests -= batch.requests
            if append.kind == TAKE:
                self._take_batches -= 1
                self._take_requests -= batch.requests
            if batch.linger_ns:
                self._awaited = batch.requests + (self._awaited if self._now_ns < self._linger_ns else 0)
                self._linger_ns = self._now_ns + batch.linger_ns

    # ------------------------------------------------------------ queued

    def _queue(self, append: Append, now_ns: int) -> None:
        """Send a new append, or queue it behind those of its lane."""
        partition = append.partition
        self.pending_bytes += append.size
        live = self._live[partition]
        if len(live) < self.config.appends_in_flight_max or self._has_capacity(append):
            if not self._is_slow[partition]:
                append.is_counted = True
                append.batch.left += 1
            live.append(append)
            self._send(append, now_ns)
            return
        self._queues[partition][append.kind == TAKE].append(append)
        self._queued_bytes += _weight(append)
        if self._failing[partition]:
            self._shed(partition)
        elif not self._is_slow[partition]:
            append.is_counted = True
            append.batch.left += 1

    def _has_capacity(self, append: Append) -> bool:
        """Return whether an append's lane may send another one."""
        is_take = append.kind == TAKE
        count = sum((one.kind == TAKE) == is_take for one in self._live[append.partition])
        return count < self.config.appends_in_flight_max

    def _shed(self, partition: int) -> None:
        """Keep the appends of a failing partition from taking the capacity of all others: drop the newest.

        Queued and failed appends may take a quarter of the bound, or one append if that is larger. Reading
        stops at three quarters and goes on at five eighths, so partitions without a leader never keep the
        gateway from reading.
        """
        for queue in self._queues[partition]:
            while queue and self._is_too_much_stuck():
                append = queue.pop()
                self._queued_bytes -= _weight(append)
                self._give_up(append)
                self._drop(append)
        for append in reversed([*self._live[partition]]):
            weight = _weight(append)
            if not self._is_too_much_stuck() or self._queued_bytes + self._failing_bytes <= weight:
                return
            if not append.has_failed or append.is_given_up:
                continue
            self._give_up(append)
            if append.state is WAITING:
                self._done(append, self._now_ns)
            else:
                # The append may still be on its way, and keeps its place until that attempt ends.
                append.is_given_up = True
                self._failing_bytes -= weight
                self._given_up_bytes += append.size

    def _is_too_much_stuck(self) -> bool:
        return 4 * (self._queued_bytes + self._failing_bytes) > self.config.pending_bytes_max

    def _give_up(self, append: Append) -> None:
        """Fail the requests of an append for which the partition's queue has no room."""
        error = WireError(
            int(ErrorCode.OVERLOADED),
            True,
            f"partition {append.partition} can't be written to, and its queue is full"
            + self._because(append.partition),
            {"retry_after_ms": self.config.retry_after_ms, "is_outage": True},
        )
        self._fail_all(append, error, not_stored=False)

    def _drop(self, append: Append) -> None:
        """Forget a QUEUED append that was taken out of its queue."""
        assert append.state is QUEUED
        append.state = DONE
        self.pending_bytes -= append.size
        self._uncount(append)

    # ------------------------------------------------------------ sent, and sent again

    def _send(self, append: Append, now_ns: int) -> None:
        append.attempts += 1
        append.sent_ns = now_ns
        append.state = SENT
        append.due_ns = -1
        requests = append.requests
        last = requests[0].deadline_ns if len(requests) == 1 else max([r.deadline_ns for r in requests])
        append.timeout_ns = max(min(self.config.append_timeout_ns, last - now_ns), _ATTEMPT_NS_MIN)
        self.appends.append(append)

    def _send_due(self, now_ns: int) -> None:
        """Resend the appends whose retry is due, and check for overdue appends."""
        while self._retries and self._retries[0][0] <= now_ns:
            due, _, append = heapq.heappop(self._retries)
            if append.due_ns != due:
                continue
            if append.state is WAITING:
                self._send_again(append, now_ns)
            elif append.state is SENT:
                self._recall(append, now_ns)
        if now_ns >= self._overdue_check_ns:
            self._check_overdue(now_ns)

    def _send_again(self, append: Append, now_ns: int) -> None:
        if append.is_wanted():
            self._send(append, now_ns)
        else:
            self._done(append, now_ns)

    def _recall(self, append: Append, now_ns: int) -> None:
        """Send an append that the old leader hasn't answered to the new leader as well."""
        append.maybe_stored = True
        self._trouble[append.partition] = "its leader was replaced"
        self._mark_failing(append)
        self._send_again(append, now_ns)

    def _mark_failing(self, append: Append) -> None:
        """Count an append's partition as failing: it must not delay the others."""
        if append.has_failed:
            return
        append.has_failed = True
        self._failing[append.partition] += 1
        self._failing_bytes += _weight(append)
        self._make_slow(append.partition)
        self._shed(append.partition)

    def _make_slow(self, partition: int) -> None:
        """Let no request wait for a partition's appends."""
        self._is_slow[partition] = True
        for append in itertools.chain(self._live[partition], *self._queues[partition]):
            self._uncount(append)

    def _check_overdue(self, now_ns: int) -> None:
        """Check for appends whose response is overdue.

        This visits all partitions, so it runs only periodically.
        """
        config = self.config
        self._overdue_check_ns = now_ns + config.patience_ns // 4
        for partition, live in enumerate(self._live):
            for append in [*live]:  # marking an append as failing may end others
                if append.state is not SENT or now_ns - append.sent_ns < config.patience_ns:
                    continue
                if not self._is_slow[partition]:
                    self._make_slow(partition)
                if now_ns - append.sent_ns >= config.stall_ns:
                    self._mark_failing(append)

    def _because(self, partition: int) -> str:
        """Return why a partition can't be written to, as the end of a sentence."""
        return f": {self._trouble[partition]}" if self._trouble[partition] else ""

    def _schedule(self, append: Append, due_ns: int) -> None:
        append.due_ns = due_ns
        self._tie += 1
        heapq.heappush(self._retries, (due_ns, self._tie, append))
        self.soonest_ns = min(self.soonest_ns, due_ns)

    def _done(self, append: Append, now_ns: int) -> None:
        """Forget an append that was SENT or WAITING, and send the next of its lane."""
        assert append.state is SENT or append.state is WAITING
        partition = append.partition
        self._uncount(append)
        if append.is_given_up:
            self._given_up_bytes -= append.size
        elif append.has_failed:
            self._failing_bytes -= _weight(append)
        if append.has_failed:
            self._failing[partition] -= 1
        append.state = DONE
        self.pending_bytes -= append.size
        self._is_slow[partition] = self._failing[partition] > 0
        live = self._live[partition]
        live.remove(append)
        queue = self._queues[partition][append.kind == TAKE]
        while queue and self._has_capacity(append):
            following = queue.popleft()
            self._queued_bytes -= _weight(following)
            if following.is_wanted():
                live.append(following)
                self._send(following, now_ns)
            else:
                self._drop(following)


def _weight(append: Append) -> int:
    """Return the memory that an append takes, with the requests that wait for it."""
    return append.size + REQUEST_OVERHEAD_BYTES * len(append.requests)
