"""The log's two threads: one writes and syncs groups, and the other preallocates segments.

The sync thread takes all records that arrived during the previous sync, so groups grow with the load. `wake`
wakes it, and costs almost nothing while the thread is busy. The thread calls `on_synced(group)` for every
group, in order. `on_failed(error)` is called once, after which the log accepts no more records and the
process must exit. Both callbacks usually go through `loop.call_soon_threadsafe`.

The preallocation thread prepares the next segment whenever a group starts a new segment, and every
`ROOM_RETRY_S`, so a full log recovers by itself when space becomes available.

With `syncs_small`, `wake` itself writes and syncs a small group in the caller's thread, as long as the disk
is fast and that thread has nobody else to serve: two handoffs between threads take as long as such a sync.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable

from tallymark_runtime.disk import DiskFullError
from tallymark_runtime.system.clock import Clock, RealClock
from tallymark_store.wal.log import Wal
from tallymark_store.wal.writer import Group

ROOM_RETRY_S = 1.0  # between two attempts to find room for a group or a segment
# The largest group that `wake` syncs itself: a hundred calls with one event each have fewer bytes.
SMALL_BYTES_MAX = 16 * 1024
QUICK_SYNC_NS = 1_000_000  # after a slower sync the next group is the thread's
JOIN_SECONDS_MAX = 30.0  # for a last sync on a slow disk


class WalThreads:
    """Runs a `Wal`; see the module's docstring. `start` it, `wake` it after appends, `close` it."""

    def __init__(
        self,
        wal: Wal,
        *,
        on_synced: Callable[[Group], None],
        on_failed: Callable[[BaseException], None],
        clock: Clock | None = None,  # times the syncs
        syncs_small: bool = False,
    ) -> None:
        self._wal = wal
        self._clock: Clock = RealClock() if clock is None else clock
        wal.failure.add_done_callback(lambda failure: on_failed(failure.result()))
        self._on_synced = on_synced
        self._syncs_small = syncs_small
        self._is_quick = True  # whether the last sync was
        # True: there may be work. False: end. At most one True waits, so the queue is bounded.
        self._sync_calls: queue.SimpleQueue[bool] = queue.SimpleQueue()
        self._closing = threading.Event()
        self._sync_called = False
        # Held from the taking of a group until `on_synced` has returned: groups are reported in order,
        # whichever thread syncs them.
        self._syncing = threading.Lock()
        self._segment = -1  # of the last group
        self._segment_begun = threading.Event()
        self._threads = [
            threading.Thread(target=self._run_sync, name="wal-sync", daemon=True),
            threading.Thread(target=self._run_prepare, name="wal-prepare", daemon=True),
        ]

    def start(self) -> None:
        """Start the threads."""
        for thread in self._threads:
            thread.start()
        self.wake()

    def wake(self, *, is_alone: bool = False) -> None:
        """Sync new records, or a marker.

        Call it once after a row of appends. `is_alone`: the caller's thread may wait.
        """
        if is_alone and self._syncs_small and self._is_quick and self._syncing.acquire(blocking=False):
            try:
                group = self._wal.take_small_group(SMALL_BYTES_MAX)
                if group is not None:
                    self._sync_group(group)
                    return
            except DiskFullError:
                pass  # the log keeps the group, and the thread tries again
            except BaseException as error:
                self._wal.fail(error)
                return
            finally:
                self._syncing.release()
        if not self._sync_called:
            self._sync_called = True
            self._sync_calls.put(True)

    def close(self) -> None:
        """Sync all accepted records, write a marker, end the threads. The log stays open for reading."""
        self._closing.set()
        self._sync_calls.put(False)
        self._segment_begun.set()
        for thread in self._threads:
            if thread.ident is not None:  # it was started
                thread.join(JOIN_SECONDS_MAX)

    def _run_sync(self) -> None:
        try:
            while self._sync_calls.get():
                # Cleared before looking: an append after the look finds it cleared and calls again.
                self._sync_called = False
                self._sync()
            self._sync()
            if self._wal.write_marker():
                self._sync()
        except BaseException as error:  # whatever it is, no thread syncs the log any more
            self._wal.fail(error)  # calls nobody if the log has failed before

    def _sync(self) -> None:
        while True:
            try:
                with self._syncing:
                    group = self._wal.take_group()
                    if group is None:
                        return
                    self._sync_group(group)
            except DiskFullError:
                # No client has a receipt for these records. At the end of the process they are given up.
                if self._closing.wait(ROOM_RETRY_S):
                    return

    def _sync_group(self, group: Group) -> None:
        """Write and sync a taken group. Raises as `Wal.write_group` does."""
        if group.segment != self._segment:
            self._segment = group.segment
            self._segment_begun.set()
        began_ns = self._clock.monotonic_ns()
        self._wal.write_group(group)
        took_ns = self._clock.monotonic_ns() - began_ns
        self._is_quick = took_ns <= QUICK_SYNC_NS
        self._wal.sync_ns.observe(took_ns)
        self._wal.synced_bytes += group.end - group.start
        self._wal.synced(group)
        self._on_synced(group)

    def _run_prepare(self) -> None:
        try:
            while not self._closing.is_set() and not self._wal.failed:
                self._wal.prepare_ahead()
                self._segment_begun.wait(ROOM_RETRY_S)
                self._segment_begun.clear()
        except BaseException as error:  # a lack of room raises nothing
            self._wal.fail(error)
