"""One writer's right to add increments: the writer claims the bucket, and has it until the next claim."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from tallymark_node.backup.continuous import increments
from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.folder_mark import FolderMark
from tallymark_node.backup.continuous.increments import Increment, WriterState
from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.object_stores.targets import write_object
from tallymark_store.engine.ports import Offload

_RACES_MAX: Final = 500

# Gets the newest increment. Returns the state of the claim that follows it, or raises why none may.
ClaimRule = Callable[[Increment | None], WriterState]


class ReplacedError(UnavailableError):
    """Another server writes to the bucket. Clients may retry, and reach that server."""

    def __init__(self, message: str = "another server has taken over the bucket of backup_url") -> None:
        super().__init__(message)


class Lacking(msgspec.Struct, frozen=True):
    """The objects that a start has found damaged or missing."""

    backup: int  # the number of the full backup that it was restoring
    objects: tuple[str, ...]


class Writer:
    """One start of a server, as the bucket knows it.

    Attributes:
        chain: the bucket.
        name: random, and new at each start.
        mark: of the folder whose data the writer copies.
        newest: the writer's last increment that is known to be in the bucket; None before its claim.
        read_newest: returns the increment that a claim must follow.
        lacking: the last report of another server's start.
        has_ended: whether its server will never serve again.
    """

    def __init__(self, chain: Chain, name: str, mark: FolderMark, rule: ClaimRule, offload: Offload) -> None:
        self.chain = chain
        self.name = name
        self.mark = mark
        self.newest: Increment | None = None
        self.read_newest: Callable[[], Awaitable[Increment | None]] = chain.newest
        self.lacking: Lacking | None = None
        self.has_ended = False
        self._rule = rule
        self._offload = offload

    async def claim(self) -> Increment:
        """Take the bucket over, and return the claim. Nothing is written unless the rule allows it.

        Raises:
            OSError, DiskError: call it again.
            TallymarkError: the rule's refusal, or the newest increment can't be read.
        """
        rival = ""  # the writer that has won the last race for a number
        for race in range(_RACES_MAX):
            previous = await self.read_newest()
            # Only this second look confirms a claim. A start that slept for a month may have created a number
            # that had been used and deleted meanwhile.
            if previous is not None and previous.writer == self.name:
                self.newest = previous
                return previous
            state = self._rule(previous)
            if race == 0:
                await self.chain.check_conditions()
            if previous is None:
                claim = Increment(1, self.name, state, 1, 0, None)
            else:
                if previous.writer == rival:
                    await self.chain.request(
                        write_object, self.chain.target, increments.replaced_name(rival), b""
                    )
                rival, number = previous.writer, previous.number + 1
                claim = Increment(
                    number,
                    self.name,
                    state,
                    number,
                    previous.claim,
                    previous.contents,
                    follows_damage=previous.follows_damage,
                )
            await self._offload(self.mark.note, claim, previous)
            await self.chain.add(claim)
        raise OSError(errno.EBUSY, "another server keeps writing to the bucket: stop that server")

    async def add(self, increment: Increment) -> None:
        """Add the next increment. After OSError or DiskError, add the same again. Raises ReplacedError."""
        await self._offload(self.mark.note, increment, self.newest)
        if not await self.chain.add(increment):
            raise ReplacedError
        self.newest = increment

    async def check_next_number(self) -> None:
        """Raise ReplacedError if the next number is taken. No `add` may be unfinished. Raises OSError."""
        assert self.newest is not None, "claimed before"
        if await self.chain.has(increments.name_of(self.newest.number + 1)):
            raise ReplacedError

    async def check_not_asked_to_stop(self) -> None:
        """Raise ReplacedError if a successor keeps losing the race for the next number. Raises OSError."""
        if await self.chain.has(increments.replaced_name(self.name)):
            raise ReplacedError
