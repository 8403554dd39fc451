"""Lets a server ask through the bucket whether the bucket's writer lives (ADR 84).

    question          random bytes, which an asking server rewrites every few seconds
    answer            the last question that the newest writer has seen
    lacking.json      the objects that a start has found damaged or missing (`Lacking`)

An answer is a sign of life for every asking server, whoever has asked. So is a new increment. Silence is
measured by the asking server's own clock, and only while the bucket answers that server.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from tallymark_node.backup import layout
from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.claims import Lacking, Writer
from tallymark_node.backup.continuous.increments import Base, WriterState
from tallymark_protocol.errors import TallymarkError
from tallymark_runtime.object_stores.targets import Target, write_object

QUESTION: Final = "question"
ANSWER: Final = "answer"
LACKING: Final = "lacking.json"
SILENCE_S: Final = 60.0  # after this time without a sign of life, the writer counts as dead
ASK_S: Final = 10.0  # between two questions, and between a writer's polls for one
_AHEAD_LOOKS: Final = 3  # a writer that no server replaces unasked skips all but one of so many polls
_QUESTION_BYTES: Final = 16
_LACKING_MAX: Final = 10_000


async def wait_silent(
    chain: Chain, rng: random.Random, is_settled: Callable[[], Awaitable[bool]] | None = None
) -> bool:
    """Ask until the writer has been silent for `SILENCE_S`. Return False if `is_settled` ends the wait."""
    loop, silent_s, seen = asyncio.get_running_loop(), 0.0, None
    while silent_s < SILENCE_S:
        began_s = loop.time()
        try:
            await chain.request(write_object, chain.target, QUESTION, rng.randbytes(_QUESTION_BYTES))
            await asyncio.sleep(ASK_S)
            sign = await chain.newest_number(), await chain.request(_read, chain.target, ANSWER)
            if is_settled is not None and await is_settled():
                return False
        except OSError:
            await asyncio.sleep(ASK_S)
            continue
        # A long round says that this process was paused, or that the bucket was slow for the writer too.
        silent_s = silent_s + min(loop.time() - began_s, 2 * ASK_S) if sign == seen else 0.0
        seen = sign
    return True


async def report_lacking(chain: Chain, base: Base, objects: Iterable[str], rng: random.Random) -> None:
    """Ask the writer to replace a full backup, or its increments, because of some objects. Raises OSError."""
    lacking = Lacking(base.backup, tuple(sorted(objects)[:_LACKING_MAX]))
    await chain.request(write_object, chain.target, LACKING, layout.encode_checked(lacking))
    await chain.request(write_object, chain.target, QUESTION, rng.randbytes(_QUESTION_BYTES))


class Answerer:
    """Answers for the writer that `get_writer` returns. Call `look` every `ASK_S`, from any one thread.

    A recovery blocks the server's event loop for minutes. If that silenced it, the replaced server would
    restart and take the bucket back, and so on for ever.
    """

    def __init__(self, chain: Chain, get_writer: Callable[[], Writer | None]) -> None:
        self._chain = chain
        self._get_writer = get_writer
        self._answered = b""
        self._looks = 0

    async def look(self) -> None:
        """Answer a new question, and give the writer what a start has reported."""
        writer, self._looks = self._get_writer(), self._looks + 1
        if writer is None or writer.newest is None or writer.has_ended:
            return
        if writer.newest.state is not WriterState.AHEAD or self._looks % _AHEAD_LOOKS == 0:
            with contextlib.suppress(OSError, TallymarkError):  # the next poll tries again
                await self._answer(writer)

    async def _answer(self, writer: Writer) -> None:
        chain = self._chain
        question = await chain.request(_read, chain.target, QUESTION)
        if question == self._answered:
            return
        # A starting server doesn't notice that it is replaced, and must not answer for a dead successor.
        newest = await chain.read_if_intact(await chain.newest_number())
        if newest is None or newest.writer == writer.name:
            await chain.request(write_object, chain.target, ANSWER, question)
            writer.lacking = await chain.request(layout.load_checked, chain.target, LACKING, Lacking)
        self._answered = question


def _read(target: Target, name: str) -> bytes:
    """Return the start of an object; nothing if it is missing."""
    with contextlib.suppress(FileNotFoundError):
        return next(iter(target.read(name)), b"")[:_QUESTION_BYTES]
    return b""
