"""Reconciles `take` calls that got no response with the result that the SDK reported to the caller.

**Reported as allowed**: the event goes into the client's queue, and is stored regardless of what is left.
With an id of the caller, the client first resends the call's original chunk to learn whether the event is
already stored, which works even if the event was voided in the meantime.

**Reported as refused**: the event must not count. No leader stores the chunk after `LATE_S`, because the
chunk carries its own expiry. From then on, the client asks the leader to withdraw whatever the chunk stored,
until it gets a response. Meanwhile the client keeps the chunk's sequence inside the producer window, so that
the partition can still identify the chunk. An outbox also gets the chunk, for the case that the process dies.

Another process may have made an allowed take with the same id, and then the event counts for that caller. The
client retries the withdrawal a few more times, because the other caller may end up refused as well.

**Raised an error, and the caller retries** with the same id: if the retry is refused, the first call must not
count either, even if it arrives late.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import msgspec

from tallymark.answers.failures import IngestError
from tallymark.answers.receipt import Receipt
from tallymark.events.calls import AsyncIngestCalls
from tallymark.events.sender import LATE_S, HeldChunk
from tallymark_protocol.errors import (
    BackpressureError,
    ErrorCode,
    InvalidRequestError,
    NotAllowedError,
    OutcomeUnknownError,
    TallymarkError,
)
from tallymark_protocol.messages import TakeWithdraw, TakeWithdrawOne, Withdrawn

_log = logging.getLogger("tallymark")

TAKES_MAX: Final = 100_000  # that wait to be withdrawn
DOUBTS_MAX: Final = 10_000  # calls whose callers may ask again
_PAUSE_S: Final = 1.0  # between two attempts
_TOGETHER: Final = 64  # chunks that are taken back at the same time


class _Refused(msgspec.Struct, eq=False):
    """A chunk whose take was reported as refused."""

    held: HeldChunk
    due: float  # on the loop's clock: when to ask the leader; not before the chunk is too old to be stored
    pause: float = _PAUSE_S  # until the next time
    is_needed: bool = False  # whether the event counted for another caller when the leader was asked last


async def is_stored(resend: Callable[[], Awaitable[Receipt]]) -> bool:
    """Return whether an unanswered take has stored its event. Raises IngestError while the server is away."""
    try:
        receipt = await resend()
    except IngestError as error:
        if error.retriable and not isinstance(error, OutcomeUnknownError):
            raise
        return False  # no leader has the call's chunk, or will take it any more
    return not receipt.rejected


class UnansweredTakes:
    """Withdraws the events of refused takes as soon as the service responds again, and logs allowed takes.

    Each client has one.
    """

    def __init__(self, client: AsyncIngestCalls) -> None:
        self._client = client
        self._unlogged = Counter[str]()  # the allowed takes since the last warning, by metric
        self._logging: asyncio.TimerHandle | None = None  # holds the next warning back
        self._refused: dict[_Refused, None] = {}
        self._doubts: dict[Any, list[HeldChunk]] = {}  # by the caller's name for the call, the oldest first
        self._task: asyncio.Task[None] | None = None

    def doubt(self, name: Any, chunks: list[HeldChunk]) -> None:
        """Remember the chunks of a call without an answer, whose caller may ask again by the same name."""
        if not chunks:
            return
        known = self._doubts.pop(name, [])
        self._doubts[name] = known + chunks
        now = asyncio.get_running_loop().time()
        while self._doubts:
            oldest = next(iter(self._doubts))
            if len(self._doubts) <= DOUBTS_MAX and all(one.expires > now for one in self._doubts[oldest]):
                return
            self.settled(oldest)

    def settled(self, name: Any) -> None:
        """Forget the earlier chunks of a call that was told yes: its event is stored once."""
        for chunk in self._doubts.pop(name, ()):
            chunk.release()

    def note_allowed(self, metric_code: str) -> None:
        """Log a take that was allowed without the server's answer. Later ones are summed up each second."""
        self._unlogged[metric_code] += 1
        if self._logging is None:
            self._log_allowed()

    def _log_allowed(self) -> None:
        counts, self._unlogged, self._logging = self._unlogged, Counter(), None
        for metric_code, count in counts.items():
            _log.warning(
                "%d takes of %s were allowed unchecked, because the server didn't answer in time",
                count,
                metric_code,
            )
        if counts:
            self._logging = asyncio.get_running_loop().call_later(_PAUSE_S, self._log_allowed)

    def refuse(self, name: Any, chunks: Sequence[HeldChunk] = ()) -> list[HeldChunk]:
        """Have the events of a call not count, as its caller was told no.

        Return the chunks that are withdrawn.

        Args:
            name: of the call. Chunks that were doubted by this name are refused as well.
            chunks: that got no answer.

        Raises:
            BackpressureError: too many wait.
        """
        chunks = [*chunks, *self._doubts.pop(name, ())]
        if chunks:
            if len(self._refused) + len(chunks) > TAKES_MAX:
                raise BackpressureError(f"{TAKES_MAX} unanswered `take` calls wait for the service already")
            due = asyncio.get_running_loop().time() + LATE_S
            self._refused.update(dict.fromkeys(_Refused(chunk, due) for chunk in chunks))
            self._begin()
        return chunks

    def _begin(self) -> None:
        if self._task is None:
            # The task works for all callers, so it doesn't inherit the context of the first one.
            self._task = asyncio.get_running_loop().create_task(self._run(), context=contextvars.Context())

    async def _run(self) -> None:
        while self._refused:
            await asyncio.sleep(_PAUSE_S)
            await self._attempt(None)
        self._task = None

    async def _attempt(self, timeout: float | None) -> None:
        now = asyncio.get_running_loop().time()
        due = [one for one in self._refused if one.due <= now]
        for first in range(0, len(due), _TOGETHER):
            some = due[first : first + _TOGETHER]
            answers = await asyncio.gather(*(self._take_back(one, timeout) for one in some))
            if not any(answers):
                return  # the service is away

    async def _take_back(self, refused: _Refused, timeout: float | None) -> bool:
        """Take the events of a chunk back; return whether an answer came."""
        try:
            chunk, position = refused.held.data, refused.held.position
            call = TakeWithdraw(chunk) if position is None else TakeWithdrawOne(chunk, position)
            answer = await self._client._call(call, Withdrawn, timeout)
            now = asyncio.get_running_loop().time()
            if answer.is_needed and now + refused.pause < refused.held.expires:
                refused.is_needed = True
                refused.due = now + refused.pause
                refused.pause *= 2
                return True
        except TallymarkError as error:
            # During an upgrade, a node may not know the call yet.
            is_too_new = error.code == ErrorCode.MALFORMED and refused.held.position is not None
            is_final = isinstance(error, InvalidRequestError | NotAllowedError) and not is_too_new
            if not is_final and asyncio.get_running_loop().time() < refused.held.expires:
                return False
            _log.warning(
                "an event may count though its `take` call was reported as refused: %s", error.message
            )
        refused.held.release()
        self._refused.pop(refused, None)
        return True

    async def close(self, timeout: float) -> None:
        """Make a last attempt."""
        if self._logging is not None:
            self._logging.cancel()
            self._log_allowed()
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        waiting = [one.due for one in self._refused if not one.is_needed]
        if waiting:
            latest = max(waiting)
            await asyncio.sleep(max(min(latest, deadline) - loop.time(), 0.0))
        if self._refused:
            with contextlib.suppress(TallymarkError):
                await self._attempt(max(deadline - loop.time(), 0.1))
        doubtful = sum(not one.is_needed for one in self._refused)
        if doubtful:
            _log.warning("%d events may count though their `take` calls were reported as refused", doubtful)
