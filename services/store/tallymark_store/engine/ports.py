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

Offload = Callable[..., Awaitable[Any]]  # runs a function that waits for the disk; `asyncio.to_thread`


class Threads(Protocol):
    """The threads that write and sync the log: `WalThreads`, or a simulation of it."""

    def start(self) -> None:
        """Begin."""
        ...

    def wake(self, *, is_alone: bool = False) -> None:
        """Sync what was appended.

        `is_alone`: the loop has nobody else to serve, so it may wait for the disk.
        """
        ...

    def close(self) -> None:
        """Sync what was accepted, mark the log, end."""
        ...


class ThreadsFactory(Protocol):
    """Makes a log's threads."""

    def __call__(
        self, wal: Wal, *, on_synced: Callable[[Group], None], on_failed: Callable[[BaseException], None]
    ) -> Threads:
        """Both callbacks may be called in any thread."""
        ...


class Ports(msgspec.Struct, frozen=True, kw_only=True):
    """What a store is given by its surroundings."""

    disk: Disk  # the store's folder
    coordinator: Coordinator  # of the cluster
    clock: Clock  # stamps events; deadlines are of its monotonic time
    rng: random.Random  # for ids and salts
    transport: Transport  # to other stores
    report: Callable[[str], None]  # takes sentences for the operator: what lasts long, or needs attention
    threads: ThreadsFactory = WalThreads  # write and sync the log
    offload: Offload = asyncio.to_thread  # runs functions that wait for the disk
    # Runs functions that read totals while the fold waits for them (`partition.freezing`), or that wait for
    # the archive's remote storage; None: in threads of their own.
    dedicated_offload: Offload | None = None
    check_pages: PageCheck = check_loaded  # decides whether the loop may read pages of mapped files
    pause_reading: Callable[[bool], None] = lambda _: None  # True: clients must wait; False: no longer
    # Makes a connection for the lease alone, which a thread then renews; None: the event loop renews the
    # lease.
    lease_coordinator: Callable[[], Coordinator] | None = None
    mark: str = ""  # this node's; see `catalog.Node`
    secrets: Callable[[], Sequence[str]] = tuple  # returns the cluster secrets, the one that encrypts first
    open_remote: Callable[[str], Target] = open_target  # reaches the archive's remote storage, by its URL
    histories: Callable[..., Histories] = Histories  # makes the object that tells where a history begins
    recovery_threads: int = 1  # load partitions side by side
    hosts_coordinator: bool = False  # whether the coordinator's state lies in the same data directory
    # Returns the memory that the process or its container uses, and the memory that there is; 0: not known.
    # It reads files.
    machine_memory: Callable[[], tuple[int, int]] = lambda: (0, 0)
    moving: Moving = STAYING  # says when the cluster is closed for a move

    def new_id(self) -> str:
        """Return a random id of 128 bits."""
        return f"{self.rng.getrandbits(128):032x}"
