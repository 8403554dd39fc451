"""A caller's way through one call: it waits, gives up, turns to something else, asks again, or dies.

All attempts of a process at a call are one deed. A refusal counts for every earlier attempt: whoever was told
no must not be charged later. The request of a dead process is a separate deed.
"""

from __future__ import annotations

import asyncio
import random
from typing import Any, NamedTuple

from tallymark import (
    BackpressureError,
    IngestError,
    OutcomeUnknownError,
    ServerError,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.errors import ErrorCode

from ..world.loop import MILLISECOND, SECOND, World
from ..world.trace import Trace
from .orders import DOUBTFUL, NOTHING, PROMISED, UNANSWERED, WITHDRAWN, Deed
from .roles import Caller, Report
from .usage_calls import Call

# Within this time nobody on the way has sent the call twice: the answer to a repeat tells what is left by
# then.
PROMPT_NS = 10 * MILLISECOND
LATE_S = 1.5  # for which a brief call may take effect after its timeout, as clocks differ
_OPEN = (BackpressureError, OutcomeUnknownError, UnavailableError)


class Patience(NamedTuple):
    """How a caller makes one attempt."""

    timeout_s: float
    cancel_s: float | None  # after which the caller cancels the call; None: never
    pause_s: float  # before the next attempt


class Errand:
    """One call of a script, over all attempts.

    Args:
        attempts: each attempt's patience. Without an answer to the last one the caller gives up.

    Attributes:
        call: the call.
        caller: who makes it now.
        deeds: what became of it.
        is_over: whether nobody makes further attempts.
    """

    def __init__(
        self,
        world: World,
        trace: Trace,
        on_defect: Report,
        call: Call,
        caller: Caller,
        attempts: list[Patience],
    ) -> None:
        self.call = call
        self.caller = caller
        self.deeds: list[Deed] = []
        self.is_over = False
        self._world = world
        self._trace = trace
        self._on_defect = on_defect
        # Without an identity the next attempt would be another call.
        self._attempts = attempts if call.has_identity or call.resumes else attempts[:1]
        self._made = 0  # attempts at the present deed

    def start(self) -> None:
        """Have the caller begin, once it is there."""
        caller = self.caller
        if caller.loop is None or not caller.is_serving:
            self._world.after(20 * MILLISECOND, self.start)
            return
        self._made = 0
        caller.errands.append(self)
        loop = caller.loop
        loop.post(lambda: loop.create_task(self._go(caller)))

    def orphaned(self, heir: Caller | None) -> None:
        """Take notice that the caller has died. Another process, if given, repeats the call."""
        if self.is_over:
            for deed in self.deeds:  # nobody sees to it any more
                deed.answer = {PROMISED: UNANSWERED, WITHDRAWN: DOUBTFUL}.get(deed.answer, deed.answer)
            return
        self._trace(self.caller.name, "leaves %s without an answer", self.call)
        if self.deeds:
            self.deeds[-1].given_up_ns = self._world.now_ns
        if heir is None or not self._attempts:
            self.is_over = True
        else:
            self.caller = heir
            self.start()

    @property
    def _is_certain(self) -> bool:
        """Whether an answer to the present attempt is about all attempts."""
        return self._made == 1 or self.call.resumes

    async def _go(self, caller: Caller) -> None:
        while self._attempts:
            patience = self._attempts.pop(0)
            asked_ns = self._world.now_ns
            if not self._made or self.call.has_own_attempts:
                self.deeds.append(Deed(self.call, asked_ns))
                self._made = 0
            self._made += 1
            if self.call.is_brief:
                self.deeds[-1].latest_ns = asked_ns + round((patience.timeout_s + LATE_S) * SECOND)
            self._trace(caller.name, "asks: %s", self.call)
            answer = await self._attempt(caller, patience)
            self._trace(caller.name, "is told %s about %s", answer, self.call)
            if answer is not None:
                self._end(self.deeds[-1], answer, asked_ns)
                break
            self.deeds[-1].given_up_ns = self._world.now_ns
            if self.call.is_queued:
                self.deeds.append(Deed(self.call, self._world.now_ns))
            await asyncio.sleep(patience.pause_s)
        self.is_over = True

    async def _attempt(self, caller: Caller, patience: Patience) -> Any:
        """Make the call once; return the answer, or None."""
        loop = asyncio.get_running_loop()
        attempt = loop.create_task(self.call.make(caller.client, patience.timeout_s))
        if patience.cancel_s is not None:
            loop.call_later(patience.cancel_s, attempt.cancel)
        try:
            return await attempt
        except asyncio.CancelledError:
            return None
        except ServerError as error:
            if error.code == ErrorCode.INTERNAL:
                self._on_defect(f"{self.call} failed", error)
            return None
        except IngestError as error:
            if self._is_certain and len(error.receipt.not_stored) == error.receipt.n_events:
                return NOTHING
            return self._refusal(error)
        except TallymarkError as error:
            return self._refusal(error)

    def _refusal(self, error: TallymarkError) -> Any:
        """Return what an error says; None if it leaves open whether something has happened."""
        if isinstance(error, _OPEN):
            return None
        # The public class of the error, not one that only says which call has failed.
        kinds = [
            kind.__name__ for kind in type(error).__mro__ if kind.__module__ == TallymarkError.__module__
        ]
        return NOTHING if kinds[0] in self.call.excuses else kinds[0]

    def _end(self, deed: Deed, answer: Any, asked_ns: int) -> None:
        """Note the answer to the last attempt."""
        deed.answer = answer
        if answer is PROMISED:
            deed.call = self.call.promised()
        if answer in (PROMISED, WITHDRAWN):
            return
        deed.ended_ns = self._world.now_ns
        is_prompt = deed.ended_ns - asked_ns < PROMPT_NS
        if answer is not NOTHING and not (self._is_certain and (is_prompt or self.call.resumes)):
            deed.answer = self.call.repeated(answer)
        if self.call.is_read or deed.is_refused:
            deed.began_ns = asked_ns


def draw_attempts(rng: random.Random) -> list[Patience]:
    """Draw how patient a caller is: most wait for long, some ask again and again."""
    attempts = []
    for _ in range(rng.choice((1, 1, 2, 4))):
        timeout_s = rng.choice((0.03, 0.3, 1.0, 30.0))
        cancel_s = rng.choice((0.001, 0.01, 0.2)) if rng.random() < 0.2 else None
        attempts.append(Patience(timeout_s, cancel_s, rng.choice((0.0, 0.01, 0.3))))
    return attempts
