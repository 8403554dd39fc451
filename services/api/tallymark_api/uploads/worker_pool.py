"""A bounded pool of processes that read files, so that no file blocks the server.

The processes run the program `worker`. A process is killed when its request ends, even if it is too busy to
notice.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from typing import Any, Final

from tallymark_api import limits
from tallymark_api.uploads.messages import LENGTH, Failed, Message, decoded, encoded
from tallymark_documents.problems import ProblemError, problem
from tallymark_protocol.errors import BackpressureError, UnavailableError
from tallymark_runtime.admission.callers import CallerId, CallerKind
from tallymark_runtime.admission.fair_semaphore import FairSemaphore
from tallymark_runtime.admission.quotas import Quota
from tallymark_runtime.system.memory import IS_SMALL, MIB
from tallymark_runtime.system.memory_guard import GUARD
from tallymark_runtime.system.system_calls import CAN_FORK_WORKERS

_log = logging.getLogger(__name__)

_CLOSE_SECONDS: Final = 5.0
_UNTOUCHED_BYTES: Final = 56 * MIB  # of a process's limit: stacks and buffers that its libraries only map
_WORKBOOKS: Final = (b"PK", b"\xd0\xcf")  # how they begin
# One process reads one file: threads of libraries, and pools of memory for many, would only cost.
_SETTINGS: Final = {
    "OPENBLAS_NUM_THREADS": "1",
    "OMP_NUM_THREADS": "1",
    "ARROW_DEFAULT_MEMORY_POOL": "system",
    "JE_ARROW_MALLOC_CONF": "background_thread:false",
    "MALLOC_ARENA_MAX": "2",
}


class FileReader:
    """A process that reads one file."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, memory_bytes: int) -> None:
        self._reader = reader
        self._writer = writer
        self._memory_bytes = memory_bytes

    async def ask(self, message: Message, more: bytes = b"", *, seconds: float) -> Any:
        """Send a message, and bytes that belong to it; return the answer.

        Raises:
            ProblemError: the file can't be read or stored, or not within the limits.
        """
        try:
            async with asyncio.timeout(seconds):
                self._writer.write(encoded(message))
                self._writer.write(more)
                await self._writer.drain()
                (size,) = LENGTH.unpack(await self._reader.readexactly(LENGTH.size))
                if size > limits.FILE_ANSWER_BYTES_MAX:
                    raise _beyond("produces too large a response")
                answer = decoded(await self._reader.readexactly(size))
        except TimeoutError:
            raise _beyond(f"takes over {seconds:.0f} s") from None
        except asyncio.IncompleteReadError, ConnectionError:
            # The system has ended the process, which had too little memory, or too little time on the
            # processor.
            raise _beyond(f"takes over {self._memory_bytes // 2**20} MiB of memory") from None
        if isinstance(answer, Failed):
            if answer.trace:
                _log.error("a file could not be read: %s", answer.trace)
            raise ProblemError(answer.problem)
        return answer


def _beyond(what: str) -> ProblemError:
    return problem(413, "too_large", f"reading the file {what}: load it with `tallymark ingest`")


def _start(numbers: list[int], descriptors: list[int]) -> subprocess.Popen[bytes]:
    """Start the program `worker`, with numbers and then descriptors as its arguments."""
    return subprocess.Popen(
        # Without -P a file of the working directory could take a module's place.
        [sys.executable, "-P", "-m", "tallymark_api.uploads.worker", *map(str, numbers + descriptors)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        pass_fds=descriptors,
        env={**os.environ, **_SETTINGS},
    )


def _kill(program: subprocess.Popen[bytes]) -> None:
    program.kill()
    program.wait(_CLOSE_SECONDS)


class FileReaders:
    """Starts processes that read files, a few at a time.

    Use it on one event loop, and close it at the end.
    """

    def __init__(self) -> None:
        # A key has one file read at a time. Where no key is required, all callers are one, and have all
        # slots.
        self._slots: FairSemaphore[CallerId] = FairSemaphore(
            limits.FILE_SLOTS, lambda caller, held: not held or caller.kind is not CallerKind.KEY
        )
        self._waiting = Quota("files waiting to be read", count_max=limits.FILES_WAITING_MAX, size_max=0)
        self._program: subprocess.Popen[bytes] | None = None  # forks for each file
        self._control: socket.socket | None = None

    @contextlib.asynccontextmanager
    async def reader(self, file: bytes, caller: CallerId) -> AsyncIterator[FileReader]:
        """Return a process for a file, which ends with the block.

        Raises:
            BackpressureError: others have too many files read, or memory is short.
        """
        is_large = len(file) > limits.WORKBOOK_BYTES and file.startswith(_WORKBOOKS)
        slots = limits.FILE_SLOTS if is_large else 1
        self._waiting.take(caller, 0)
        try:
            async with asyncio.timeout(limits.FILE_WAIT_SECONDS):
                await self._slots.acquire(caller, slots)
        except TimeoutError:
            raise BackpressureError("other files take too long to be read") from None
        finally:
            self._waiting.release(caller, 0)
        try:
            with (
                GUARD.reserved(slots * limits.FILE_MEMORY_BYTES - _UNTOUCHED_BYTES),
                self._process(slots) as talk,
            ):
                reader, writer = await asyncio.open_connection(sock=talk)
                try:
                    yield FileReader(reader, writer, slots * limits.FILE_MEMORY_BYTES)
                finally:
                    writer.transport.abort()
        finally:
            self._slots.release(caller, slots)

    @contextlib.contextmanager
    def _process(self, slots: int) -> Iterator[socket.socket]:
        """Return the socket for the messages of a new process, which ends with the block."""
        talk, theirs = socket.socketpair()
        end, life = os.pipe()
        with contextlib.ExitStack() as ends:
            ends.callback(os.close, life)
            try:
                if CAN_FORK_WORKERS and not IS_SMALL:  # the program that forks would keep 40 MB
                    self._fork(slots, theirs.fileno(), end)
                else:
                    ends.callback(_kill, _start([slots], [theirs.fileno(), end]))
            finally:
                theirs.close()
                os.close(end)
            talk.setblocking(False)
            yield talk

    def _fork(self, slots: int, *descriptors: int) -> None:
        """Have the program fork, and start it first if it isn't running."""
        for _ in range(2):
            if self._control is None:
                control, theirs = socket.socketpair()
                with theirs:
                    self._program = _start([], [theirs.fileno()])
                self._control = control
            try:
                socket.send_fds(self._control, [bytes([slots])], descriptors)
            except OSError:  # the program has ended
                self._end()
            else:
                return
        raise UnavailableError("the worker that reads files failed to start: the server's log says why")

    def _end(self) -> None:
        """End the program. Its processes end with their requests."""
        if self._control is not None:
            self._control.close()
            self._control = None
        if self._program is not None:
            _kill(self._program)
            self._program = None

    def close(self) -> None:
        """End all processes. Call it once, when no request is in progress."""
        self._end()
