"""`Tracker`: queues entries on the callers' threads, and stores them from the client's loop.

A caller never wakes the loop, which would cost more than the rest of its call. The loop polls the queue
instead.

A call that waits for its outcome, such as `settle`, queues its entry first, and then makes its own attempt.
Its **claim** tells the sender whether the entry still has to be sent. So the call waits behind no other
entry, and nothing is lost if it is cancelled.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import itertools
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any, Final

import msgspec

from tallymark import hosts
from tallymark.connections.calls import closed
from tallymark.tracking import file_names, refusals
from tallymark.tracking.batches import AsyncErrandCalls, Batches
from tallymark.tracking.entries import Errand, entry_of, payload_of, payload_of_errand
from tallymark.tracking.outbox import Outbox
from tallymark.tracking.queues import BATCH_EVENTS_MAX, MemoryQueue, OutboxFullError, Queue, held_briefly
from tallymark.tracking.records import PAYLOAD_BYTES_MAX
from tallymark.tracking.refusals import RefusedEvent
from tallymark.tracking.segments import Segment
from tallymark.tracking.share_notes import ShareNotes, are_releasable
from tallymark_framing.system_calls import boot_ns
from tallymark_protocol.errors import ErrorCode, TallymarkError, UnavailableError
from tallymark_protocol.model import Event

_log = logging.getLogger("tallymark")

Claim = Callable[[], Awaitable[bool]]
"""Returns whether a call's own attempt has dealt with its entry.

Raises TallymarkError while that isn't known.
"""

OUTBOX_BYTES: Final = 128 * 2**20
_BUSY_S: Final = 0.05  # between two polls of the queue, if the first one found events
_IDLE_S: Final = 0.25
_TIDY_S: Final = 1.0  # between two polls of the outbox's folder


class TrackOptions(msgspec.Struct, frozen=True):
    """A client's arguments about tracked events, and its clocks."""

    outbox: Path | None = None
    outbox_bytes: int = OUTBOX_BYTES
    on_refused: Callable[[RefusedEvent], object] | None = None
    wall_ns: Callable[[], int] = time.time_ns
    monotonic_ns: Callable[[], int] = boot_ns
    records_refusals: bool = True  # whether the outbox has a file of the refused events that aren't kept


class Signal:
    """Ends the present waits of tasks."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def notify(self) -> None:
        """End the waits."""
        event, self._event = self._event, asyncio.Event()
        event.set()

    async def wait(self, seconds: float | None = None) -> None:
        """Wait for `notify`, or for some time."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._event.wait()


def start_task(work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    """Start a task that works for all callers, so it doesn't inherit the context of the first one."""
    return asyncio.get_running_loop().create_task(work, context=contextvars.Context())


def cancel_all(tasks: list[asyncio.Task[None]]) -> None:
    """Cancel tasks, unless their loop was closed under them."""
    for task in tasks:
        if not task.get_loop().is_closed():
            task.cancel()


class Tracker:
    """The queue of one client, in one process and on one event loop.

    Call `resume` on the loop to start sending.

    Args:
        client: stores the entries.
        options: of the client.
        loop: the client's.
        addresses: of the client's gateways.
        memory: the queue of a client without an outbox, with what an earlier loop has left.

    Attributes:
        lock: guards `append`, and the client's shares.
        is_own: tells whether the running process is the tracker's.
        appended: how many entries were queued.
        finished: how many of them, from the first on, are stored or refused.
        last_refund: how many entries were queued up to the latest refund.
        claims: by payload.
        notes: of the client's shares; None without an outbox.
    """

    def __init__(
        self,
        client: AsyncErrandCalls,
        options: TrackOptions,
        loop: asyncio.AbstractEventLoop,
        addresses: list[str],
        memory: MemoryQueue,
    ) -> None:
        self.lock = hosts.new_lock()
        self.is_own = hosts.new_fork_detector()
        self.loop = loop
        self.appended = memory.count
        self.finished = 0
        self.last_refund = 0
        self.claims: dict[bytes, Claim] = {}
        self.notes: ShareNotes | None = None
        self._client = client
        self._options = options
        self._wall_ns = options.wall_ns
        self._prefix = f"{client._rng.getrandbits(96):024x}"  # of ids and of files
        self._numbers = itertools.count()
        self._is_closed = False
        self._is_ended = False
        self._idle_s = _IDLE_S
        self._batches = Batches(client, options.wall_ns)
        self._addresses = [*map(file_names.address_label, addresses)]
        self._label = self._addresses[0]  # of the cluster that the client is connected to
        self._has_contact = False
        self._strangers: set[str] = set()  # the labels of other clusters' files that are reported
        self._outbox: Outbox | None = None
        if options.outbox is not None:
            self._outbox = Outbox(options.outbox, options.outbox_bytes, self._prefix, self._label, self.lock)
            self._outbox.records_refusals = options.records_refusals
            self.notes = ShareNotes(self._outbox, options.wall_ns)
        self._queue: Queue = self._outbox or memory
        self._due, self._progress, self._orphans_due = Signal(), Signal(), Signal()
        self._polls_begun = self._polls_done = 0  # for orphans; done: all that a poll has found are sent
        self._tasks: list[asyncio.Task[None]] = []

    # ------------------------------------------------------------ on any thread

    def track(self, event: Event) -> None:
        """Queue an event. Raises as `AsyncClient.track`."""
        now_ns = self._wall_ns()
        payload = payload_of(event, now_ns, now_ns, f"{self._prefix}-{next(self._numbers)}")
        with self.lock:
            self._append(payload)

    def append(self, event: Event, time_ns: int | None, *, is_now: bool = False) -> bytes:
        """Queue an event with a time, or with the present one, and return its payload.

        The caller holds the lock. Raises as `track`.
        """
        now_ns = self._wall_ns()
        payload = payload_of(
            event, now_ns, now_ns if is_now else time_ns, f"{self._prefix}-{next(self._numbers)}"
        )
        self._append(payload)
        return payload

    def add(self, errand: Errand) -> bytes:
        """Queue an errand, and return its payload. Raises as `track`.

        The garbage collector may end a reservation's block in the middle of `track`, so the wait for the lock
        is bounded.
        """
        payload = payload_of_errand(errand)
        if len(payload) > PAYLOAD_BYTES_MAX:
            raise OutboxFullError(f"an entry of {len(payload)} bytes is too large for the client's queue")
        with held_briefly(self.lock):
            self._append(payload)
        return payload

    def _append(self, payload: bytes) -> None:
        if self._is_closed:
            raise closed()
        try:
            self._queue.append(payload)
            self.appended += 1
        except BaseException as error:
            # After an interrupt the event may be queued. The sender mends a count that is too high, but none
            # that is too low.
            self.appended += not isinstance(error, OutboxFullError)
            raise

    # ------------------------------------------------------------ on the loop

    def resume(self) -> None:
        """Start sending. Tasks that run already begin again, which ends their attempts."""
        cancel_all(self._tasks)
        if self._is_ended:
            return
        self._tasks = [start_task(self._send())]
        if self._outbox is not None:
            self._tasks += [start_task(self._tidy(self._outbox)), start_task(self._watch(self._outbox))]

    def connected(self, cluster: str) -> None:
        """Learn which cluster answers, before anything is sent to it.

        An attempt for another cluster's files must not go on.
        """
        self._has_contact = True
        if cluster and self._outbox is not None and file_names.cluster_label(cluster) != self._label:
            self._label = file_names.cluster_label(cluster)
            self.resume()
            with contextlib.suppress(OSError, UnavailableError):  # the sender tries again
                self._follow_cluster(self._outbox)

    def _follow_cluster(self, outbox: Outbox) -> None:
        """Name the connected cluster in the client's segments.

        Segments that name another cluster stay for that one.
        """
        with held_briefly(self.lock):
            left = 0
            if outbox.label not in self._addresses:
                outbox.close()
                left, self.finished = self.appended - self.finished, self.appended
            earlier = outbox.label
            outbox.relabel(self._label)
        if left:
            _log.error(
                "another cluster answers now: %d tracked events stay in %s for %s",
                left,
                outbox.folder,
                earlier,
            )

    async def _send(self) -> None:
        pause_s = _BUSY_S
        while True:
            await self._due.wait(pause_s)
            hosts.hook_uvicorn()
            try:
                pause_s = _BUSY_S if await self._send_queued() else self._idle_s
            except (OSError, UnavailableError) as error:
                self._batches.note_failure(error)

    async def _send_queued(self) -> bool:
        """Send the entries that are queued by now, and later ones while they fill batches.

        Return whether there were any.
        """
        if self._outbox is not None and self._outbox.label != self._label:
            self._follow_cluster(self._outbox)
        first, wanted = self.finished, self.appended
        if first == wanted:
            self.claims.clear()  # of calls on other threads, which the sender has overtaken
        while self.finished < wanted or self.appended - self.finished >= BATCH_EVENTS_MAX:
            appended = self.appended
            if (payloads := self._queue.read()) is None:
                # The others were interrupted calls, or damage that the outbox reports.
                self.finished = appended
            else:
                await self._store(await self._unclaimed(payloads) if self.claims else payloads)
                self._queue.finish()
                self.finished += len(payloads)
                for payload in payloads if self.claims else ():
                    self.claims.pop(payload, None)
            self._progress.notify()
        return self.finished > first

    async def _unclaimed(self, payloads: list[bytes]) -> list[bytes]:
        """Return the payloads that their calls' own attempts haven't dealt with."""
        return [
            payload
            for payload in payloads
            if (claim := self.claims.get(payload)) is None or not await self._batches.persist(claim)
        ]

    async def _store(self, payloads: list[bytes]) -> None:
        entries = []
        for payload in payloads:
            try:
                entries.append(entry_of(payload))
            except msgspec.DecodeError as error:
                _log.error(
                    "a tracked event may be lost: the outbox has a damaged or unknown record: %s", error
                )
        if refused := await self._batches.store(entries):
            refusals.report(self._outbox, self._options.on_refused, refused)

    def keep(self, errand: Errand, error: TallymarkError) -> None:
        """Keep an errand whose own call has raised a refusal."""
        refusals.keep(self._outbox, [refusals.refusal_of(errand, error)])

    async def _tidy(self, outbox: Outbox) -> None:
        assert self.notes is not None, "an outbox has notes"
        while True:
            await asyncio.sleep(_TIDY_S)
            for tidy in (self.notes.tidy, outbox.tidy):
                try:
                    tidy()
                except (OSError, UnavailableError) as error:
                    self._batches.note_failure(error)
            _log_drops(outbox)

    # ------------------------------------------------------------ orphans

    async def _watch(self, outbox: Outbox) -> None:
        while True:
            self._polls_begun = poll = self._polls_begun + 1
            try:
                if await self._send_orphans(outbox):
                    self._polls_done = poll
                    self._progress.notify()
                await self._release_shares(outbox)
            except OSError as error:
                self._batches.note_failure(error)
            await self._orphans_due.wait(_TIDY_S)

    async def _send_orphans(self, outbox: Outbox) -> bool:
        """Send and delete what dead processes have left. Return False if some file can't be read."""
        is_done = True
        busy = set[str]()  # writers with an earlier segment that waits: a refund must not overtake its take
        for name in outbox.others(file_names.SEGMENTS):
            if (writer := file_names.writer_of(name)) in busy:
                continue
            try:
                if not await self._send_orphan(outbox, name, lambda _: True):
                    busy.add(writer)
            except OSError as error:
                self._batches.note_failure(error)
                is_done = False
        return is_done

    async def _release_shares(self, outbox: Outbox) -> None:
        for name in outbox.others(file_names.ALL_SHARES):
            await self._send_orphan(
                outbox, name, lambda notes: are_releasable(outbox, notes, self._wall_ns())
            )

    async def _send_orphan(self, outbox: Outbox, name: str, is_due: Callable[[Segment], bool]) -> bool:
        """Send and delete a file if it is an orphan for this cluster. Return whether the file is gone."""
        label = file_names.label_in(name)
        with outbox.adopted(name) as orphan:
            if orphan is None:
                return not (outbox.folder / name).exists()
            if not is_due(orphan):
                return False
            if not orphan.size or label is None or label == self._label or label in self._addresses:
                while (payloads := orphan.read()) is not None:
                    await self._store(payloads)
                    orphan.finish()
                orphan.remove()
                return True
        # The wait holds no lock, which would keep the file from its own cluster's clients. `connected` starts
        # the poll again.
        if not self._has_contact:
            await self._batches.persist(lambda: self._client._topology(None))
        self._report_stranger(outbox, label)
        return False

    def _report_stranger(self, outbox: Outbox, label: str) -> None:
        if label not in self._strangers:
            self._strangers.add(label)
            _log.warning(
                "the outbox %s has events for %s, which this client of %s doesn't send: see `tallymark "
                "outbox show`",
                outbox.folder,
                label,
                self._label,
            )

    # ------------------------------------------------------------ waiting

    def stay_busy(self) -> None:
        """Poll an empty queue as often as a busy queue, from now on."""
        self._idle_s = _BUSY_S

    def hurry(self) -> None:
        """Poll the queue now."""
        self._due.notify()

    @property
    def is_failing(self) -> bool:
        """Whether the last attempt to send has failed."""
        return self._batches.error is not None

    async def wait_finished(self, deadline: float) -> bool:
        """Wait until the entries that are queued by now are stored or refused.

        Return False if the deadline or the end comes first.
        """
        count = self.appended
        return await self._wait(lambda: self.finished >= count, self._due, deadline)

    async def _wait(self, is_done: Callable[[], bool], due: Signal, deadline: float) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                while not is_done() and not self._is_ended:
                    due.notify()
                    await self._progress.wait(_BUSY_S)
        return is_done()

    async def flush(self, deadline: float) -> None:
        """Wait for the entries that are queued by now, and for orphans. Raises as `AsyncClient.flush`."""
        poll = self._polls_begun + 1
        if await self.wait_finished(deadline) and (
            self._outbox is None
            or await self._wait(lambda: self._polls_done >= poll, self._orphans_due, deadline)
        ):
            return
        if self._is_ended:
            raise closed()
        cause = self._batches.error or "the server hasn't answered"
        raise UnavailableError(
            f"tracked events aren't stored yet, and the client keeps trying: {cause}", code=ErrorCode.TIMEOUT
        )

    # ------------------------------------------------------------ the end

    def refuse_more(self) -> None:
        """Accept no more entries."""
        self._is_closed = True
        with contextlib.suppress(UnavailableError), held_briefly(self.lock):
            pass  # a call that has seen the tracker open has ended

    def end(self) -> list[asyncio.Task[None]]:
        """Stop sending, and leave the files to other clients. Return the cancelled tasks."""
        self._is_closed = self._is_ended = True
        tasks, self._tasks = self._tasks, []
        cancel_all(tasks)
        if self._outbox is not None and self.notes is not None:
            # Otherwise an interrupted call still writes to the files, which stay locked until the process
            # ends.
            with contextlib.suppress(UnavailableError), held_briefly(self.lock):
                self._outbox.close()
            self.notes.close()
            _log_drops(self._outbox)
        return tasks

    def report_left(self) -> int:
        """Log and return how many entries aren't known to be stored."""
        left = max(self.appended - self.finished, 0)
        if left and self._outbox is None:
            _log.error(
                "%d tracked events may be lost: they aren't stored, and the client has no outbox", left
            )
        elif left:
            _log.warning("%d tracked events stay in %s for the next client", left, self._options.outbox)
        return left

    def abandon(self) -> None:
        """Leave the entries and the files to the parent, in the child of a fork."""
        self._is_closed = self._is_ended = True
        if self._outbox is not None and self.notes is not None:
            self._outbox.abandon()
            self.notes.abandon()


def _log_drops(outbox: Outbox) -> None:
    while outbox.drops:
        _log.error("%s", outbox.drops.popleft())
