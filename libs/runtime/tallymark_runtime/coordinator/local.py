"""In-process coordinators: `MemoryCoordinator`, and `FileCoordinator`, which persists to a synced file.

This module drives the pure objects of `state`. Mutations are queued, applied together to a clone of the
state, and written. Only then are they acknowledged and visible to readers and watchers. Mutations that arrive
during a write go into the next write. Leases use the monotonic clock and end with the process.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from tallymark_framing.shields import shield
from tallymark_protocol import limits
from tallymark_protocol.errors import ErrorCode, ServerError, TallymarkError, UnavailableError
from tallymark_runtime.coordinator.port import (
    Compare,
    Coordinator,
    Delete,
    KeyValue,
    Operation,
    RangeResult,
    Size,
    TxnResult,
    WatchEvent,
)
from tallymark_runtime.coordinator.state import CoordinatorState, Image, Leases
from tallymark_runtime.coordinator.state_file import (
    DamagedStateError,
    NotStoredError,
    StateFile,
    read_image,
    write_image,
)
from tallymark_runtime.system.clock import Clock

__all__ = ["DamagedStateError", "FileCoordinator", "MemoryCoordinator", "read_image", "write_image"]

_log = logging.getLogger(__name__)

_QUEUE_MAX: Final = 10_000  # mutations waiting for the write before them


class _Mutation[T]:
    """A mutation in the queue."""

    __slots__ = ("apply", "future", "result")

    def __init__(self, apply: Callable[[CoordinatorState], T], future: asyncio.Future[T]) -> None:
        self.apply = apply
        self.future = future
        self.result: T | None = None  # set when the mutation is applied, returned when it is written


class MemoryCoordinator(Coordinator):
    """A coordinator in memory, which ends with its process. Use it on one event loop.

    Args:
        clock: the clock of the leases.

    Attributes:
        failed: set when the coordinator has failed for good, and the process must end.
        before_visible: if set, gets each written state before anybody sees it. Its error fails the mutations,
            which come back with the next start, and all later mutations.
    """

    def __init__(self, clock: Clock) -> None:
        self.failed = asyncio.Event()
        self.before_visible: Callable[[Image], Awaitable[None]] | None = None
        self._clock = clock
        self._start(CoordinatorState())

    def _start(self, state: CoordinatorState) -> None:
        self._state = state  # the state that readers see; all of it is written
        self._leases = Leases(state.incarnation)
        self._queue: list[_Mutation[TxnResult]] = []
        self._writer: asyncio.Task[None] | None = None  # runs while the queue is not empty
        self._changed = asyncio.Event()  # set and replaced whenever the state changes
        self._timer: asyncio.TimerHandle | None = None
        self._expiring: set[asyncio.Task[None]] = set()  # deletions of the keys of ended leases
        self._fault: TallymarkError | None = None  # why the coordinator has failed
        self._refusal: TallymarkError | None = None  # the error of `before_visible`

    # ------------------------------------------------------------ reading

    @property
    def revision(self) -> int:
        """The revision of the last written change."""
        return self._state.revision

    def image(self) -> Image:
        """Return the state that readers see."""
        return self._state.image()

    async def get(self, key: bytes) -> KeyValue | None:
        """Read one key; see the port."""
        self._check_usable()
        return self._state.get(key)

    async def range(self, prefix: bytes) -> RangeResult:
        """Read a prefix; see the port."""
        self._check_usable()
        return self._state.range(prefix)

    async def size(self) -> Size:
        """Return how much the coordinator holds, without the history, which has its own limit."""
        self._check_usable()
        return Size(self._state.size_bytes, limits.COORDINATOR_STATE_BYTES_MAX)

    async def watch(self, prefix: bytes, from_revision: int = 0) -> AsyncIterator[list[WatchEvent]]:
        """Iterate over changes; see the port.

        Events are read from the history: a slow reader costs nothing.
        """
        self._check_usable()
        following = from_revision if from_revision > 0 else self._state.revision + 1
        while True:
            events, following = await self.poll(prefix, following, None)
            if events:
                yield events

    async def poll(
        self, prefix: bytes, from_revision: int, timeout_s: float | None
    ) -> tuple[list[WatchEvent], int]:
        """Wait for changes of `prefix` from `from_revision` on. Return them with the revision to go on from.

        The list is empty if none came in time. Raises CompactedError.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while True:
                    self._check_usable()
                    state = self._state
                    if state.revision >= from_revision:
                        events = state.events(prefix, from_revision)
                        from_revision = state.revision + 1
                        if events:
                            return events, from_revision
                    await self._changed.wait()
        return [], from_revision

    # ------------------------------------------------------------ mutations

    async def txn(
        self, compares: Sequence[Compare], success: Sequence[Operation], failure: Sequence[Operation] = ()
    ) -> TxnResult:
        """Execute a transaction; see the port."""
        compares, success, failure = list(compares), list(success), list(failure)
        leases = self._leases
        return await self._mutate(lambda state: state.txn(compares, success, failure, leases=leases))

    async def _mutate(self, apply: Callable[[CoordinatorState], TxnResult]) -> TxnResult:
        self._check_usable()
        if len(self._queue) >= _QUEUE_MAX:
            raise UnavailableError("too many changes are waiting to be written", code=ErrorCode.OVERLOADED)
        loop = asyncio.get_running_loop()
        future: asyncio.Future[TxnResult] = loop.create_future()
        self._queue.append(_Mutation(apply, future))
        if self._writer is None:
            self._writer = loop.create_task(self._write_queue())
        # Cancelling the caller cancels the future, but not the mutation.
        return await future

    async def _write_queue(self) -> None:
        group: list[_Mutation[TxnResult]] = []
        try:
            while self._queue and self._fault is None:
                group, self._queue = self._queue, []
                work = self._state.clone()
                for mutation in group:
                    try:
                        mutation.result = mutation.apply(work)
                    except TallymarkError as error:
                        # The mutation was refused before it changed anything, but perhaps because of another
                        # one in this group.
                        _fail(mutation.future, error)
                if work.revision != self._state.revision:
                    try:
                        await self._write(work.image())
                    except TallymarkError as error:
                        for mutation in group:
                            _fail(mutation.future, error)
                        if not error.retriable:
                            self._give_up(error)
                        continue
                    self._state = work
                    self._wake()
                for mutation in group:
                    if not mutation.future.done():
                        assert mutation.result is not None, "applied above"
                        mutation.future.set_result(mutation.result)
        except BaseException as error:
            self._give_up(ServerError(f"the coordinator failed: {error}"))
            raise
        finally:
            self._writer = None
            if self._fault is not None:
                for mutation in (*group, *self._queue):
                    _fail(mutation.future, self._fault)
                self._queue = []
                self._wake()

    async def _write(self, image: Image) -> None:
        if self._refusal is not None:
            # A backup may have the written state. This one lacks its changes, and must not replace it.
            raise self._refusal.with_traceback(None)
        await self._persist(image)
        if self.before_visible is not None:
            try:
                await self.before_visible(image)
            except TallymarkError as error:
                self._refusal = error
                raise

    def _give_up(self, fault: TallymarkError) -> None:
        _log.critical("%s", fault.message)
        self._fault = fault
        self.failed.set()

    async def _persist(self, image: Image) -> None:
        """Make a state durable.

        After a retriable error none of it is durable; any other error ends the coordinator.
        """

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def _check_usable(self) -> None:
        if self._fault is not None:
            fault = self._fault
            raise type(fault)(fault.message, code=fault.code, retriable=fault.retriable)

    # ------------------------------------------------------------ leases

    async def lease_grant(self, ttl_s: float) -> int:
        """Make a lease; see the port."""
        self._check_usable()
        if ttl_s == math.inf:
            return self._leases.grant_endless()
        lease = self._leases.grant(int(ttl_s * 1e9), self._clock.monotonic_ns())
        self._arm()
        return lease

    async def lease_keepalive(self, lease: int) -> float:
        """Renew a lease; see the port."""
        self._check_usable()
        return self._leases.keepalive(lease, self._clock.monotonic_ns()) / 1e9

    async def lease_revoke(self, lease: int) -> None:
        """End a lease; see the port.

        If a full disk keeps the lease's keys from being deleted, the call fails at once, because a stopping
        node can't wait for space.
        """
        self._check_usable()
        self._leases.remove(lease)
        try:
            await self._mutate(_deletion([lease]))
        except UnavailableError, asyncio.CancelledError:
            # The lease has ended, so its keys must be deleted, even if the caller has gone.
            self._spawn(self._delete_bound([lease]))
            raise

    async def expire(self) -> None:
        """End the leases that have run out. A timer does that; call it if a test moves the clock."""
        expired = self._leases.take_expired(self._clock.monotonic_ns())
        if expired:
            await self._delete_bound(expired)

    async def _delete_bound(self, leases: list[int]) -> None:
        while True:
            try:
                await self._mutate(_deletion(leases))
            except UnavailableError as error:
                # The leases have ended, so their keys must be deleted as soon as there is space to write.
                if not error.retriable or self._fault is not None:
                    raise
                await asyncio.sleep(_RETRY_S)
            else:
                return

    def _arm(self) -> None:
        """Set the timer for the lease that runs out first.

        It checks again then, as leases may have been renewed.
        """
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        deadline_ns = self._leases.next_deadline()
        if deadline_ns is not None and self._fault is None:
            delay_s = max(0.0, (deadline_ns - self._clock.monotonic_ns()) / 1e9)
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._spawn(self.expire())

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._expiring.add(task)
        task.add_done_callback(self._expired)

    def _expired(self, task: asyncio.Task[None]) -> None:
        self._expiring.discard(task)
        if not task.cancelled():
            task.exception()  # `_fault` has the error for all callers
        self._arm()

    # ------------------------------------------------------------ closing

    async def close(self) -> None:
        """Finish the running writes, then refuse all calls; see the port."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._writer is not None:
            await shield(self._writer)
        if self._fault is None:
            self._fault = UnavailableError(
                "the coordinator is closed", code=ErrorCode.CLOSED, retriable=False
            )
        self._wake()


_RETRY_S: Final = 1.0


def _deletion(leases: list[int]) -> Callable[[CoordinatorState], TxnResult]:
    """Return the mutation that deletes the keys of ended leases."""

    def apply(state: CoordinatorState) -> TxnResult:
        deletes = [Delete(key) for lease in leases for key in state.bound_to(lease)]
        return state.txn([], deletes, [], leases=None, unbounded=True)

    return apply


def _fail(future: asyncio.Future[TxnResult], error: TallymarkError) -> None:
    if not future.done():
        future.set_exception(error)


class FileCoordinator(MemoryCoordinator):
    """A coordinator with its state in a file: every change is on disk before it is answered or seen.

    Args:
        folder: the folder of the state; created if it is missing. Only one coordinator may have it open.
        clock: the clock of the leases.

    Raises:
        DamagedStateError: the file is damaged.
        UnavailableError: another process has the folder open.
        OSError: the folder can't be read or written.
    """

    def __init__(self, folder: Path, clock: Clock) -> None:
        super().__init__(clock)
        # Leases and leadership wait for it, so nothing else may take its place.
        self._thread = ThreadPoolExecutor(1, "coordinator")
        self._file = StateFile(folder)
        try:
            image = self._file.image
            state = CoordinatorState() if image is None else CoordinatorState.restart(image)
            # The new incarnation is on disk before a lease is granted under it.
            self._file.store(state.image())
        except BaseException:
            self._file.close()
            raise
        self._start(state)

    @property
    def is_in_process(self) -> bool:
        """True: other processes use a `RemoteCoordinator`, and a lock keeps a second server out."""
        return True

    async def _persist(self, image: Image) -> None:
        try:
            await asyncio.get_running_loop().run_in_executor(self._thread, self._file.store, image)
        except NotStoredError as error:
            code = ErrorCode.DISK_FULL if error.is_full else None
            raise UnavailableError(f"the coordinator's state can't be written: {error}", code=code) from error
        except OSError as error:
            raise ServerError(f"the coordinator's state may or may not be on disk: {error}") from error

    async def close(self) -> None:
        """Finish the running writes, refuse all calls, and unlock the folder; see the port."""
        await super().close()
        self._thread.shutdown(wait=False)
        self._file.close()
