"""The ports of a store: everything that differs between a real process and a simulated one."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Protocol

import msgspec

from tallymark_runtime.cluster.move_switch import STAYING, Moving
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.disk import Disk
from tallymark_runtime.object_stores.targets import Target
from tallymark_runtime.object_stores.urls import open_target
from tallymark_runtime.system.clock import Clock
from tallymark_store.engine.histories import Histories
from tallymark_store.replication.wire import Transport
from tallymark_store.wal import Group, Wal, WalThreads
from tallymark_store.wal.pages import PageCheck, check_loaded

Offload = Callable[..., Awaitable[Any]]  # runs a blocking function in a thread, like `asyncio.to_thread`


class Threads(Protocol):
    """The threads that write and sync the log: `WalThreads`, or a simulation of it."""

    def start(self) -> None:
        """Start the threads."""
        ...

    def wake(self, *, is_alone: bool = False) -> None:
        """Sync the log's buffer.

        `is_alone` means that no other caller needs the event loop, so the sync may block the loop.
        """
        ...

    def close(self) -> None:
        """Sync the log's buffer, write a marker, and stop the threads."""
        ...


class ThreadsFactory(Protocol):
    """Creates a log's threads."""

    def __call__(
        self, wal: Wal, *, on_synced: Callable[[Group], None], on_failed: Callable[[BaseException], None]
    ) -> Threads:
        """Create the threads. They may call both callbacks from any thread."""
        ...


class Ports(msgspec.Struct, frozen=True, kw_only=True):
    """The dependencies of a store that a simulation replaces."""

    disk: Disk  # the store's folder
    coordinator: Coordinator
    clock: Clock  # wall time for append times, and monotonic time for deadlines
    rng: random.Random  # for ids and salts
    transport: Transport  # sends messages to other stores
    report: Callable[[str], None]  # shows the operator a message, such as a warning or progress
    threads: ThreadsFactory = WalThreads  # write and sync the log
    offload: Offload = asyncio.to_thread  # runs blocking disk operations
    # Replaces the store's dedicated thread pools: for locked totals (`partition.totals_lock`), long reads and
    # remote storage. With None the store creates these pools.
    dedicated_offload: Offload | None = None
    check_pages: PageCheck = check_loaded  # raises if reading mapped pages would block the event loop
    # Is called with True to pause reading from gateways, and with False to resume it.
    pause_reading: Callable[[bool], None] = lambda _: None
    # Opens a separate connection on which a thread renews the lease. With None the event loop renews it.
    lease_coordinator: Callable[[], Coordinator] | None = None
    mark: str = ""  # a fingerprint that is equal on nodes with the same credentials (`Node.mark`)
    secrets: Callable[[], Sequence[str]] = tuple  # returns the cluster secrets; the first is for encrypting
    open_remote: Callable[[str], Target] = open_target  # reaches the archive's remote storage, by its URL
    histories: Callable[..., Histories] = Histories  # creates the store's `Histories`
    recovery_threads: int = 1  # the number of threads that load partitions at startup
    hosts_coordinator: bool = False  # whether the coordinator's state lies in the same data directory
    # Returns the bytes of memory that the process or its container uses, and the bytes that it has in all; 0
    # if unknown. The function reads files, and may block.
    machine_memory: Callable[[], tuple[int, int]] = lambda: (0, 0)
    # Hears whether much more state is in memory than the budgets allow.
    on_spilling_behind: Callable[[bool], None] = lambda _: None
    on_crowded: Callable[[bool], None] = lambda _: None  # hears when `memory_budget.is_crowded` changes
    moving: Moving = STAYING  # says when the cluster is closed for a move

    def new_id(self) -> str:
        """Return a random id of 128 bits."""
        return f"{self.rng.getrandbits(128):032x}"
