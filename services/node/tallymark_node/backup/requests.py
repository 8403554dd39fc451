"""Makes a target's blocking calls from the event loop, several at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable
from typing import Final

from tallymark_node.backup import layout
from tallymark_runtime.object_stores.targets import Target
from tallymark_runtime.system.tasks import stop_tasks
from tallymark_store.engine.ports import Offload

REQUESTS_MAX: Final = 8  # at a time, so that a server has threads left for its increments


async def for_each[T, R](
    work: Callable[[T], Awaitable[R]], items: Iterable[T], width: int = REQUESTS_MAX
) -> list[R]:
    """Work on up to `width` items at a time, and return the results in order. An error ends all work."""
    waiting = list(items)
    if width == 1 or len(waiting) <= 1:
        return [await work(item) for item in waiting]
    results: dict[int, R] = {}
    queue = enumerate(waiting)

    async def work_off() -> None:
        for index, item in queue:
            results[index] = await work(item)

    tasks = [asyncio.create_task(work_off()) for _ in waiting[:width]]
    try:
        await asyncio.gather(*tasks)
    finally:
        await stop_tasks(*tasks)
    return [results[index] for index in range(len(waiting))]


async def list_objects(
    target: Target, folders: Iterable[str], offload: Offload, among: Collection[str] | None = None
) -> set[str]:
    """Return the objects in these folders that can be read, as `layout.list_objects`. Raises OSError."""
    found = await for_each(lambda one: offload(layout.list_objects, target, [one], among), sorted(folders))
    return {name for names in found for name in names}


async def list_stored(target: Target, folders: Iterable[str], offload: Offload) -> set[str]:
    """Return the objects in these folders, including those in cold storage. Raises OSError."""
    found = await for_each(lambda folder: offload(layout.list_stored, target, folder), sorted(folders))
    return {name for names in found for name in names}


async def verify_object(target: Target, name: str, size: int, crc32c: int, offload: Offload) -> None:
    """Read an object piece by piece, so that a cancellation needn't wait. Raises as `layout.read_object`."""
    pieces = layout.read_object(target, name, size, crc32c)
    while await offload(next, pieces, None) is not None:
        pass
