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

ROOM_RETRY_S = 1.0  # seconds between two attempts to find disk space for a group or a segment
# The largest group that `wake` syncs itself: a hundred calls with one event each have fewer bytes.
SMALL_BYTES_MAX = 16 * 1024
QUICK_SYNC_NS = 1_000_000  # after a slower sync, the sync thread writes the next group
JOIN_SECONDS_MAX = 30.0  # how long `close` waits for the last sync on a slow disk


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
        self._is_quick = True  # whether the last sync took at most QUICK_SYNC_NS
        # Wakes the sync thread: True means that there may be work, and False means stop. At most one True is
        # queued, so the queue is bounded.
        self._sync_calls: queue.SimpleQueue[bool] = queue.SimpleQueue()
        self._closing = threading.Event()
        self._sync_called = False
        # Held from `take_group` until `on_synced` returns, so that groups are reported in order whichever
        # thread syncs them.
        self._syncing = threading.Lock()
        self._segment = -1  # the segment of the last synced group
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

        Call it once after a series of appends. With `is_alone`, the caller's thread has no other work, and
        may do a small sync itself.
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
        """Sync all records, write a marker, and stop the threads. The log stays open for reading."""
        self._closing.set()
        self._sync_calls.put(False)
        self._segment_begun.set()
        for thread in self._threads:
            if thread.ident is not None:  # it was started
                thread.join(JOIN_SECONDS_MAX)

    def _run_sync(self) -> None:
        try:
            while self._sync_calls.get():
                # Clear the flag before looking for work, so that a later append wakes this thread again.
                self._sync_called = False
                self._sync()
            self._sync()
            if self._wal.write_marker():
                self._sync()
        except BaseException as error:  # after any error, no thread syncs the log
            self._wal.fail(error)  # does nothing if the log has already failed

    def _sync(self) -> None:
        while True:
            try:
                with self._syncing:
                    group = self._wal.take_group()
                    if group is None:
                        return
                    self._sync_group(group)
            except DiskFullError:
                # Retry until there is space. At shutdown these records are dropped: no client has a receipt
                # for them.
                if self._closing.wait(ROOM_RETRY_S):
                    return

    def _sync_group(self, group: Group) -> None:
        """Write and sync a group from `take_group`. Raises as `Wal.write_group` does."""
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
        except BaseException as error:  # a full disk raises nothing, so this is a real failure
            self._wal.fail(error)
