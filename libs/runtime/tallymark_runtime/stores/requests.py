"""Routes requests to stores, and retries them.

A request for a partition goes to its leader. With `Consistency.STALE` it may go to any replica, preferably a
follower, to take load off the leader.

Reads are idempotent, so transient failures are retried until the caller's deadline: the leader was lost, was
replaced during the request, or responded that it isn't the leader. A retry waits until the partition has a
new leader or the leader is reconnected, but no longer than an increasing backoff.

An alert tail, which calls leaders directly, shares the connections and the leader notifications: `call`,
`doubt`, `on_news`.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any, Final

from tallymark_framing.long_results import decode_in_turns
from tallymark_protocol.errors import ErrorCode, TallymarkError, UnavailableError
from tallymark_protocol.messages import (
    Call,
    Consistency,
    FrameType,
    Message,
    StoreAlerts,
    StoreBills,
    StoreEvents,
    StoreNameList,
    StoreRealtime,
    StoreSpend,
    StoreTotals,
)
from tallymark_protocol.wire.codec import decode, encode
from tallymark_protocol.wire.frames import Frame
from tallymark_runtime.cluster.catalog import AssignmentCatalog
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.server.frame_server import call_deadline
from tallymark_runtime.stores.connections import StoreConnections

Question = StoreTotals | StoreRealtime | StoreEvents | StoreAlerts | StoreNameList | StoreBills | StoreSpend

RETRY_S: Final = 0.02  # between attempts to reach a partition's leader; doubled up to ...
RETRY_MAX_S: Final = 0.5
STALE_ATTEMPT_S: Final = 2.0  # for one copy to answer before the next is asked
MARGIN_S = 0.25  # an answer leaves this long before its caller gives up, or ...
MARGIN_FRACTION = 0.1  # ... this fraction of the caller's time, if that is less
# Codes of errors after which the question is asked again although they aren't retriable. With True, for stale
# reads: another copy may be undamaged.
_MAY_PASS: Final = {
    False: frozenset({ErrorCode.CLOSED}),
    True: frozenset({ErrorCode.CLOSED, ErrorCode.PARTITION_DAMAGED}),
}


def less_margin(left_s: float) -> float:
    """Return how much of a caller's time may be spent, if the answer is to arrive before its timeout."""
    return left_s - min(MARGIN_S, left_s * MARGIN_FRACTION)


class DirectQuestion:
    """A request to a leader whose response goes to a callback.

    Like a future, it has methods that end it early.
    """

    __slots__ = ("_end", "_is_done", "_on_answer", "_on_failure")

    def __init__(
        self,
        on_answer: Callable[[bytes], None],
        on_failure: Callable[[], None],
        end: Callable[[DirectQuestion], None],
    ) -> None:
        self._on_answer = on_answer
        self._on_failure = on_failure
        self._end = end
        self._is_done = False

    def answered(self, frame: Frame) -> None:
        """Take the store's answer."""
        if not self._is_done:
            self._is_done = True
            self._end(self)
            self._on_answer(frame.body)

    def refused(self, error: TallymarkError) -> None:  # noqa: ARG002 - the next attempt meets it again
        """Take notice that the store gave no answer to use."""
        if not self._is_done:
            self._is_done = True
            self._end(self)
            self._on_failure()

    lost = refused

    def done(self) -> bool:
        """Return whether the outcome is known."""
        return self._is_done

    def set_exception(self, error: TallymarkError) -> None:
        """End the question without an answer."""
        self.refused(error)


class Asking:
    """Sends requests to stores; see the module docstring.

    Use it on one event loop, and close it when done.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        node_id: str,
        rng: random.Random,
        on_news: Callable[[int], None] = lambda _: None,
    ) -> None:
        self._on_news = on_news
        self._rng = rng
        self._stores = StoreConnections(
            coordinator,
            software=node_id,
            rng=rng,
            on_leader=self._on_leader,
            on_connected=self._on_connected,
        )
        self.leaders = self._stores.leaders
        self.ask_leader_once = self._stores.ask_leader
        self._assignments = AssignmentCatalog(coordinator)
        # By partition: questions under way to its leader, with the leader's address; and retries that wait
        # for news.
        self._out: dict[int, dict[asyncio.Future[Any] | DirectQuestion, str]] = {}
        self._waiting: dict[int, dict[asyncio.Future[None], None]] = {}
        self._turn = 0  # chooses the copy that the next stale read asks first

    async def start(self) -> None:
        """Learn the leaders, and the nodes that hold copies."""
        await self._stores.start()
        await self._assignments.start()

    async def close(self) -> None:
        """Stop following, and close the connections."""
        await self._assignments.close()
        await self._stores.close()

    def peers(self) -> list[str]:
        """Return the addresses of the stores that connections are kept to."""
        return self._stores.addresses()

    # ------------------------------------------------------------ questions

    async def ask[T](
        self, partition: int, question: Question, kind: type[T], *, deadline: float | None = None
    ) -> T:
        """Ask about a partition, again after a failure that may pass, until the caller's time is nearly up.

        `deadline` is when the caller gives up, on the loop's clock; None: the deadline of the present call.

        Raises:
            UnavailableError: no store answered in time. The message has the last failure.
            TallymarkError: a store's answer, which it would repeat.
        """
        loop = asyncio.get_running_loop()
        if deadline is None:
            deadline = call_deadline()
        deadline = loop.time() + less_margin(deadline - loop.time())
        body = encode(question)
        is_stale = question.consistency is Consistency.STALE
        delay = RETRY_S
        error: TallymarkError = UnavailableError("no time was left", code=ErrorCode.TIMEOUT)
        while True:
            left = deadline - loop.time()
            for address in self._copies(partition) if is_stale else [self.leaders.address(partition)]:
                if left <= 0:
                    break
                try:
                    return await decode_in_turns(
                        kind, await self._attempt(partition, address, body, left, is_stale=is_stale)
                    )
                except TallymarkError as failure:
                    may_pass = failure.retriable or failure.code in _MAY_PASS[is_stale]
                    if not may_pass:
                        raise
                    error = failure.with_traceback(None)  # which would keep this function's values in a cycle
                left = deadline - loop.time()
            self._stores.doubt(error)
            wait = min(delay * (0.5 + self._rng.random()), left)
            if wait <= 0:
                raise UnavailableError(
                    f"partition {partition} could not be read in time: {error.message}",
                    code=error.code,
                    details=error.details,
                ) from error
            await self._wait_news(partition, wait)
            delay = min(delay * 2, RETRY_MAX_S)

    async def ask_once[T](self, partition: int, question: Call, kind: type[T]) -> T:
        """Ask a partition's leader once, within the time of the present call. Raises TallymarkError."""
        if isinstance(near := self.answer_now(partition, question), kind):
            return near
        left = less_margin(call_deadline() - asyncio.get_running_loop().time())
        address = self.leaders.address(partition)
        return decode(kind, await self._attempt(partition, address, encode(question), left, is_stale=False))

    def answer_now(self, partition: int, question: Call) -> Message | None:
        """Return the answer of an in-process leader that waits for nothing; None: send the request."""
        peer = self._stores.get(self.leaders.address(partition))
        if peer is None or peer.link is None:
            return None
        try:
            return peer.link.ask_now(question)
        except TallymarkError:
            return None  # the next attempt meets it again

    def ask_now(
        self,
        partition: int,
        question: Question,
        deadline: float,
        *,
        on_answer: Callable[[bytes], None],
        on_failure: Callable[[], None],
    ) -> bool:
        """Ask a partition's leader once, without waiting; return False where the leader can't be asked now.

        `on_answer` is called later with the answer's bytes; or `on_failure` is called, and the caller is to
        use `ask`.
        """
        if question.consistency is Consistency.STALE:
            return False
        address = self.leaders.address(partition)
        peer = self._stores.get(address)
        left = deadline - asyncio.get_running_loop().time()
        left = less_margin(left)
        if peer is None or address is None or left <= 0:
            return False
        out = self._out.setdefault(partition, {})
        direct = DirectQuestion(on_answer, on_failure, out.__delitem__)
        out[direct] = address
        try:
            peer.send(FrameType.CALL, encode(question), timeout_s=left, waiter=direct)
        except TallymarkError:
            del out[direct]
            return False
        return True

    async def call[T](self, address: str, call: Call, kind: type[T], timeout_s: float) -> T:
        """Make a call to the store at an address, once.

        Raises:
            UnavailableError: there is no connection to the store, or the store did not answer in time.
            TallymarkError: the store's answer.
        """
        peer = self._stores.get(address)
        if peer is None:
            raise UnavailableError(f"there is no store at {address!r:.60}", code=ErrorCode.CLOSED)
        return decode(kind, (await peer.submit(FrameType.CALL, encode(call), timeout_s=timeout_s)).body)

    def _copies(self, partition: int) -> list[str | None]:
        """Return the addresses of a partition's copies in the order in which to ask them: the leader last."""
        leader = self.leaders.address(partition)
        known = [self._stores.nodes.address("store", node) for node in self._assignments.nodes(partition)]
        followers = [address for address in known if address is not None and address != leader]
        self._turn += 1
        first = self._turn % len(followers) if followers else 0
        return [*followers[first:], *followers[:first], leader]

    async def _attempt(
        self, partition: int, address: str | None, body: bytes, left: float, *, is_stale: bool
    ) -> bytes:
        if address is None:
            raise UnavailableError(
                f"partition {partition} has no leader", code=ErrorCode.PARTITION_UNAVAILABLE
            )
        peer = self._stores.get(address)
        if peer is None:
            raise UnavailableError(f"there is no store at {address!r:.60}", code=ErrorCode.CLOSED)
        timeout_s = min(left, STALE_ATTEMPT_S) if is_stale else left
        future = peer.submit(FrameType.CALL, body, timeout_s=timeout_s)
        out = {} if is_stale else self._out.setdefault(partition, {})  # a new leader ends no stale read
        out[future] = address
        try:
            return (await future).body
        finally:
            del out[future], future  # its error's traceback leads back here, and would keep the question

    async def _wait_news(self, partition: int, seconds: float) -> None:
        """Wait for news of a partition, at most for `seconds`."""
        news: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiting = self._waiting.setdefault(partition, {})  # retries wake in the order in which they came
        waiting[news] = None
        try:
            async with asyncio.timeout(seconds):
                await news
        except TimeoutError:
            pass
        finally:
            del waiting[news]

    # ------------------------------------------------------------ news

    def _on_leader(self, partition: int) -> None:
        address = self.leaders.address(partition)
        self._on_news(partition)
        if address is None:
            return
        for future, asked in list(self._out.get(partition, {}).items()):
            if asked != address and not future.done():
                future.set_exception(
                    UnavailableError("its leader was replaced during the request", code=ErrorCode.NOT_LEADER)
                )
        self._tell(partition)

    def _on_connected(self, address: str) -> None:
        for partition in self.leaders.led_by(address):
            self._tell(partition)
            self._on_news(partition)

    def _tell(self, partition: int) -> None:
        for news in self._waiting.get(partition, ()):
            if not news.done():
                news.set_result(None)

    def doubt(self) -> None:
        """Ask the coordinator for the leaders: the watch may be behind."""
        self._stores.doubt()
