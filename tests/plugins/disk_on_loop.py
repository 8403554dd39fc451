"""A test fails if a server calls the disk port on its event loop, outside the places of `ALLOWED` (ADR 14).

The plugin watches both kinds of disk, so it also covers the simulator. A call counts if it comes from a
coroutine or a callback of the product. It doesn't count if the test itself makes it, or a test's stand-in for
a thread.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import sys
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, Final

import pytest

ALLOWED: Final = (
    # A lone caller's events.
    "tallymark_store.wal.threads:WalThreads.wake",
    # Before a store serves, and afterwards.
    "tallymark_node.roles:open_coordinator",
    "tallymark_store.startup:",
    "tallymark_store.node:StoreNode.close",
    # Commands that serve nobody.
    "tallymark_node.backup.",
    "tallymark_node.cli.",
    "tallymark_node.move.",
    "tallymark_store.verify.",
    # A replica's promise is durable before its next step: at elections, and when replicas begin or end.
    "tallymark_store.replication.driver:Replicating._save",
    # A replica's log, files and state are replaced in one step.
    "tallymark_store.checkpoints.checkpoint:discard",
    "tallymark_store.archive.snapshot_archives:SnapshotArchives.log_replaced",
    # The log has outrun the thread that prepares its segments, or a record is larger than a segment.
    "tallymark_store.wal.segments:SegmentStore.take",
    "tallymark_store.wal.segments:SegmentStore.ensure_ready",
    # On a copy-on-write disk, a record is accepted only if the file system has space for it at that moment.
    "tallymark_store.wal.writer:WalWriter._disk_has_space",
    # Month files and alert files, whose blocks a thread has just brought into the page cache.
    "tallymark_store.immutable_files:ImmutableFile.read",
    # No reader may open a damaged file again.
    "tallymark_store.archive.local_files:LocalFiles.discard_damaged_copy",
)
"""Functions as `module:qualified name`, or the beginnings of such names, with all that they call."""

_DISK_METHODS: Final = ("list", "create", "open", "rename", "remove", "sync_dir", "free_bytes")
_FILE_METHODS: Final = ("size", "write", "write_sync", "sync", "truncate", "read", "map", "close")
_WRAPPERS: Final = frozenset({*_DISK_METHODS, *_FILE_METHODS, "watched"})
_LOOPS: Final = ("asyncio.", "uvloop", "tests.sim.world.loop")
_SIMULATED_THREAD: Final = "_executed"  # does the work of `asyncio.to_thread` in the simulator

calls_on_loop: list[str] = []
"""The forbidden calls of the present test."""


def _place_of(frame: FrameType | None) -> str:
    """Return the product's functions that have led to a call of the disk; "" if the call is allowed."""
    names: list[str] = []
    is_on_loop = False
    while frame is not None:
        module, code = frame.f_globals.get("__name__", ""), frame.f_code
        if module == "tallymark_runtime.disk.memory":
            return ""  # its methods call each other
        if module.startswith("tallymark"):
            name = f"{module}:{code.co_qualname}"
            if name.startswith(ALLOWED):
                return ""
            names.append(name)
            is_on_loop |= bool(code.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR))
        elif module.startswith(_LOOPS) and code.co_name != _SIMULATED_THREAD:
            is_on_loop = True
            break
        elif module != "contextlib" and code.co_name not in _WRAPPERS:
            break
        frame = frame.f_back
    return " < ".join(names) if is_on_loop else ""


def _watch(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def watched(*args: Any) -> Any:
        if asyncio._get_running_loop() is not None and (place := _place_of(sys._getframe(1))):
            calls_on_loop.append(f"{method.__name__} < {place}")
        return method(*args)

    return watched


@functools.cache
def _watch_disks() -> None:
    from tallymark_runtime.disk import MemoryDisk, MemoryFile, RealDisk, RealFile

    for kinds, names in (((MemoryDisk, RealDisk), _DISK_METHODS), ((MemoryFile, RealFile), _FILE_METHODS)):
        for kind in kinds:
            for name in names:
                setattr(kind, name, _watch(getattr(kind, name)))


@pytest.fixture(autouse=True)
def _no_disk_on_loop() -> Iterator[None]:
    if "tallymark_runtime.disk" in sys.modules:  # the tests of the SDK run without the servers' packages
        _watch_disks()
    calls_on_loop.clear()
    yield
    if calls_on_loop:
        places = "\n".join(dict.fromkeys(calls_on_loop))
        pytest.fail(f"the disk was called on the event loop; use `offload`:\n{places}", pytrace=False)
