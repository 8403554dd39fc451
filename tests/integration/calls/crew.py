"""Client processes that make calls when they are told to, and notes of what each call's caller was told.

A call's time is that of this process: it begins before the order is sent, and ends once the answer is read.
So the service has carried the call out within that time, if it was answered.
"""

import asyncio
import contextlib
import itertools
import os
import random
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

import msgspec
from calls.client import DONE, KEPT, NOTHING, OPEN, REFUSED, Answer, Order, is_promise
from ready_made import ReadyMade

START_SECONDS_MAX = 60.0
_LINE_MAX = 4 * 1024 * 1024
_LIVING_MIN = 2  # processes; two of them change a bill at the same time


class Call:
    """What was asked, and what the caller was told.

    Attributes:
        outcome: DONE, NOTHING, REFUSED or OPEN, as `client.py` says.
        value: of the answer.
        error: of a refusal, its class and message.
        began_ns, ended_ns: on the clock that the servers of this machine have; a call without an answer ends
            when its caller gives up.
        is_kept: whether the client has carried out what it had said without the service, or taken back what a
            refused call may have stored.
        by: the process that made the call.
    """

    def __init__(self, name: str, terms: dict[str, Any], timeout: float) -> None:
        self.name = name
        self.terms = terms
        self.timeout = timeout
        self.outcome = OPEN
        self.value: Any = None
        self.error = ""
        self.began_ns = time.time_ns()
        self.ended_ns = 0
        self.is_kept = False
        self.by = 0
        self.was_killed = False

    @property
    def is_done(self) -> bool:
        """Whether the call was answered, and not refused."""
        return self.outcome == DONE

    @property
    def may_have_happened(self) -> bool:
        """Whether the call has happened, or nobody knows."""
        return self.outcome in {DONE, OPEN}

    def __repr__(self) -> str:
        terms = ", ".join(f"{key}={value!r}" for key, value in self.terms.items())
        told = f"{self.outcome} {'' if self.value is None else self.value} {self.error[:200]}".strip()
        more = ", killed" * self.was_killed + ", kept" * self.is_kept
        return (
            f"{self.began_ns / 1e9:.3f}-{self.ended_ns / 1e9:.3f} by {self.by}: "
            f"{self.name}({terms}): {told}{more}"
        )


class Member:
    """One client process."""

    def __init__(
        self, process: ReadyMade, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.process = process
        self.writer = writer
        self.asked: dict[int, tuple[Call, asyncio.Future[None]]] = {}
        self.promised: dict[int, Call] = {}  # calls whose client has yet to carry out what it has said
        self.is_ending = False  # whether somebody ends the process
        self.reading = asyncio.create_task(self._read(reader))

    async def _read(self, reader: asyncio.StreamReader) -> None:
        with contextlib.suppress(OSError):
            while (line := await reader.readline()).endswith(b"\n"):
                self._take(msgspec.json.decode(line, type=Answer))
        now_ns = time.time_ns()
        for call, told in self.asked.values():
            call.ended_ns, call.was_killed = now_ns, True
            if self.is_ending:
                told.set_result(None)
            else:
                told.set_exception(AssertionError("a client process has ended by itself: see clients.log"))
        self.asked.clear()
        self.writer.close()
        with contextlib.suppress(OSError):
            await self.writer.wait_closed()

    def _take(self, answer: Answer) -> None:
        if answer.outcome == KEPT:
            self.promised.pop(answer.number).is_kept = True
            return
        call, told = self.asked.pop(answer.number)
        call.outcome, call.value, call.error = answer.outcome, answer.value, answer.error
        call.ended_ns = time.time_ns()
        if is_promise(call.name, answer):
            self.promised[answer.number] = call
        told.set_result(None)


class Crew:
    """All client processes. A killed one gets a successor.

    Attributes:
        members: the living processes.
        counts: calls by name and outcome, and `killed` processes.
        answered: the number of answered calls.
    """

    def __init__(self, folder: Path, gateways: list[str], api: str, rng: random.Random) -> None:
        self._folder = folder
        self._arguments = [",".join(gateways), api]
        self._rng = rng
        self._numbers = itertools.count()
        self.members: list[Member] = []
        self.counts: Counter[str] = Counter()
        self.answered = 0

    async def hire(self) -> Member:
        """Start a process."""
        name = f"tallymark-calls-{os.getpid()}-{next(self._numbers)}"
        met: asyncio.Future[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = (
            asyncio.get_running_loop().create_future()
        )
        server = await asyncio.start_unix_server(
            lambda reader, writer: met.set_result((reader, writer)), f"\0{name}", limit=_LINE_MAX
        )
        command = [sys.executable, str(Path(__file__).parent / "client.py"), name]
        with (self._folder / "clients.log").open("a") as log:
            process = await asyncio.to_thread(
                ReadyMade, command + self._arguments, env={}, stdout=log.fileno(), stderr=log.fileno()
            )
        async with asyncio.timeout(START_SECONDS_MAX):
            member = Member(process, *await met)
        server.close()  # `wait_closed` would wait for the member's connection
        self.members.append(member)
        return member

    async def kill(self, member: Member) -> None:
        """Kill a process and start another one, unless too few would live during that start."""
        if member in self.members and len(self.members) > _LIVING_MIN:
            self.members.remove(member)
            member.is_ending = True
            member.process.kill()
            self.counts["clients killed"] += 1
            await asyncio.to_thread(member.process.wait)
            await member.reading
            await self.hire()

    def any(self) -> Member:
        """Return some process."""
        return self._rng.choice(self.members)

    async def ask(self, name: str, /, timeout: float = 20.0, by: Member | None = None, **terms: Any) -> Call:
        """Have a process make a call, and wait for what it was told."""
        member = by or self.any()
        call, number = Call(name, terms, timeout), next(self._numbers)
        if member.reading.done():
            call.outcome, call.ended_ns = NOTHING, call.began_ns  # the process was killed before
            return call
        call.by = member.process.pid
        told: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        member.asked[number] = call, told
        member.writer.write(msgspec.json.encode(Order(number, name, terms, timeout)) + b"\n")
        await told
        self.counts[f"{name} {call.outcome}"] += 1
        self.answered += call.outcome in {DONE, REFUSED}
        return call

    async def wait_kept(self, seconds: float) -> None:
        """Wait until the living processes have carried out what they have said."""
        async with asyncio.timeout(seconds):
            # The processes tell it one by one.
            while any(member.promised for member in self.members):  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    async def close(self) -> None:
        """Have all processes end as applications do."""
        for member in self.members:
            member.is_ending = True
            member.writer.write_eof()
        for member in self.members:
            await asyncio.to_thread(member.process.wait, 60)
            await member.reading
        self.members.clear()

    def kill_all(self) -> None:
        """Kill all processes."""
        for member in self.members:
            member.process.kill()
            member.process.wait()
