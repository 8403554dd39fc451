"""Reads and adds the increments of a bucket, from the event loop. Every call raises OSError."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import re
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from typing import Any, Final

from tallymark_node.backup import layout
from tallymark_node.backup.continuous import increments
from tallymark_node.backup.continuous.increments import PER_FOLDER, Increment, Part
from tallymark_node.backup.format_marks import INCREMENTS, MARK_MILLION
from tallymark_protocol.errors import InvalidRequestError
from tallymark_runtime.object_stores.targets import (
    MARKER,
    MARKER_TEXT,
    ColdStorageError,
    ConditionalTarget,
    NoConditionsError,
)
from tallymark_runtime.system.tasks import stop_tasks
from tallymark_store.engine.ports import Offload

TIMEOUT_S: Final = 30.0  # above the time for which the bucket's client retries, so that its error is seen
_TIMEOUT_S_MAX: Final = 300.0


class Chain:
    """The increments in a bucket. `offload` runs the bucket's calls in threads."""

    def __init__(self, target: ConditionalTarget, offload: Offload) -> None:
        self.target = target
        self.offload = offload
        self._timeout_s = TIMEOUT_S

    async def request[T](self, call: Callable[..., T], *args: object) -> T:
        """Make one request of the bucket. After a timeout, the request may still take effect."""
        timeout_s = self._timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                result: T = await self.offload(call, *args)
        except TimeoutError:
            self._timeout_s = min(2 * timeout_s, _TIMEOUT_S_MAX)  # the line may only be slow
            raise OSError(errno.EIO, f"the bucket didn't answer within {timeout_s:.0f} s") from None
        self._timeout_s = TIMEOUT_S
        return result

    async def newest_number(self) -> int:
        """Return the number of the newest increment, even if it is in cold storage; 0 if there is none."""
        for million in await self._descending(self.target.folders, INCREMENTS, 6):
            if million >= MARK_MILLION:
                continue
            outer = f"{INCREMENTS}/{million:06d}"
            for thousand in await self._descending(self.target.folders, outer, 3):
                if found := await self._descending(self.target.names, f"{outer}/{thousand:03d}", 3):
                    return (million * PER_FOLDER + thousand) * PER_FOLDER + found[0]
        return 0

    async def folders_up_to(self, number: int) -> list[int]:
        """Return the first number of each folder of increments up to a number, in ascending order."""
        found = []
        for million in await self._descending(self.target.folders, INCREMENTS, 6):
            if million * PER_FOLDER**2 <= number:
                thousands = await self._descending(self.target.folders, f"{INCREMENTS}/{million:06d}", 3)
                found += [(million * PER_FOLDER + thousand) * PER_FOLDER for thousand in thousands]
        return sorted(first for first in found if first <= number)

    async def _descending(self, listing: Callable[[str], list[str]], folder: str, digits: int) -> list[int]:
        names = await self.request(listing, folder)
        return sorted((int(name) for name in names if re.fullmatch("[0-9]" * digits, name)), reverse=True)

    async def newest(self) -> Increment | None:
        """Return the newest increment. Raises as `read`."""
        number = await self.newest_number()
        return await self.read(number) if number else None

    async def read(self, number: int) -> Increment:
        """Return an increment. Raises DamagedObjectError (also if it is missing) and LaterFormatError."""
        data = await self.request(b"".join, layout.read_pieces(self.target, increments.name_of(number)))
        return increments.decode(data, number)

    async def read_if_intact(self, number: int) -> Increment | None:
        """Return an increment; None if it is damaged or missing. Raises LaterFormatError."""
        try:
            return await self.read(number)
        except layout.DamagedObjectError:
            return None

    async def read_part(self, increment: Increment, part: Part) -> bytes:
        """Return a part's records. Raises DamagedObjectError."""
        name = increments.part_name(increment.number, increment.writer, part.serial)
        return await self.request(b"".join, layout.read_object(self.target, name, part.bytes, part.crc32c))

    async def has(self, name: str) -> bool:
        """Return whether an object exists, be it in cold storage."""
        return await self.request(self.target.size, name) is not None

    async def add(self, increment: Increment) -> bool:
        """Write an increment; return False if another has its number. After an error, call it again."""
        name, data = increments.name_of(increment.number), increments.encode(increment)
        if await self.request(self.target.add_exclusively, name, data):
            return True
        # An earlier attempt may have arrived, and only its answer was lost.
        try:
            return await self.request(lambda: b"".join(self.target.read(name))) == data
        except ColdStorageError:
            return False  # too old to be that attempt
        except FileNotFoundError:
            raise OSError(
                errno.EAGAIN, f"the bucket has refused {name} as taken, but hasn't got it"
            ) from None

    async def check_conditions(self) -> None:
        """Raise InvalidRequestError if the bucket ignores or refuses conditional writes."""
        try:
            for _ in range(2):
                if not await self.request(self.target.add_exclusively, MARKER, MARKER_TEXT):
                    return
        except NoConditionsError as error:
            raise InvalidRequestError(
                "the bucket of backup_url refuses conditional writes (If-None-Match), which keep two servers "
                f"from overwriting each other's data: choose another service. Its answer: {error}"
            ) from None
        raise InvalidRequestError(
            "the bucket of backup_url ignores conditional writes (If-None-Match), so two servers could "
            "overwrite each other's data: upgrade its server, or choose another service"
        )


@contextlib.asynccontextmanager
async def in_order[T](calls: Iterable[Coroutine[Any, Any, T]], width: int) -> AsyncIterator[AsyncIterator[T]]:
    """Run up to `width` calls at a time, and iterate over their results in the calls' order."""
    running: deque[asyncio.Task[T]] = deque()

    async def results() -> AsyncIterator[T]:
        for call in calls:
            running.append(asyncio.create_task(call))
            if len(running) >= width:
                yield await running.popleft()
        while running:
            yield await running.popleft()

    try:
        yield results()
    finally:
        await stop_tasks(*running)
