"""Supervises one worker of `processes`: starts its process, restarts it, and stops it."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sys
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from tallymark_node.config import Settings
from tallymark_node.dev import ProcessSlot
from tallymark_protocol.errors import UnavailableError

_PAUSE_FIRST_S: Final = 0.1  # before the next start; doubles while starts fail
_PAUSE_MAX_S: Final = 10.0


class Worker:
    """Starts a worker's process, and starts it again whenever it ends.

    Args:
        plan: for the process.
        descriptors: the process inherits these.
        report: takes sentences for the operator.

    Attributes:
        ready: gets the addresses of the first process that serves; an error, if the first process ends before
            that.
    """

    def __init__(self, plan: WorkerSpec, descriptors: Sequence[int], report: Callable[[str], None]) -> None:
        loop = asyncio.get_running_loop()
        self.ready: asyncio.Future[str] = loop.create_future()
        self._plan = plan
        self._descriptors = descriptors
        self._report = report
        self._process: asyncio.subprocess.Process | None = None
        self._stopping = asyncio.Event()
        self._drained = asyncio.Event()
        self._pause_s = _PAUSE_FIRST_S
        self._task = loop.create_task(self._keep_running())

    async def drain(self) -> None:
        """Begin the stop, and wait until the worker has answered its callers."""
        self._stopping.set()
        self._terminate()
        await self._drained.wait()

    async def end(self) -> None:
        """Let a drained worker stop its store, and wait for the end of its process."""
        self._let_go()
        await self._task

    async def _keep_running(self) -> None:
        name = f"process {self._plan.slot.number}"
        try:
            while not self._stopping.is_set():
                status = await self._live()
                if self._stopping.is_set():
                    return
                if not self.ready.done():
                    self.ready.set_exception(
                        UnavailableError(f"{name} can't start: see above", retriable=False)
                    )
                    return
                how = f"with status {status}" if status >= 0 else f"by signal {-status}"
                self._report(f"{name} exited {how}; restarting it")
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._stopping.wait(), self._pause_s)
                self._pause_s = min(2 * self._pause_s, _PAUSE_MAX_S)
        finally:
            self._drained.set()

    async def _live(self) -> int:
        """Run one process to its end; return its exit status."""
        try:
            process = self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", "tallymark_node.worker"),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                pass_fds=self._descriptors,
                start_new_session=True,  # Ctrl-C is for the parent, which stops the workers in order
            )
        except OSError as error:
            self._report(f"can't start a process: {error}")
            return 1
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(msgspec.json.encode(self._plan) + b"\n")
        if self._stopping.is_set():
            self._terminate()
        async for line in process.stdout:
            self._hear(line.decode().strip())
        return await process.wait()

    def _hear(self, line: str) -> None:
        if line.startswith(READY):
            self._pause_s = _PAUSE_FIRST_S
            if not self.ready.done():
                self.ready.set_result(line.removeprefix(READY))
        elif line == DRAINED and self._stopping.is_set():
            self._drained.set()
        elif line == DRAINED:
            self._let_go()  # only this worker ends

    def _terminate(self) -> None:
        if self._process is not None:
            with contextlib.suppress(ProcessLookupError):
                self._process.send_signal(signal.SIGTERM)

    def _let_go(self) -> None:
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.close()


READY: Final = "ready "
DRAINED: Final = "drained"


class WorkerSpec(msgspec.Struct, frozen=True):
    """What a worker is to run."""

    settings: Settings
    slot: ProcessSlot
    lifeline: int  # the descriptor of a pipe whose other end only the parent has
    opening: int  # of a pipe that the parent closes once the API of `tallymark serve` may take connections
    telemetry_folder: str  # see `worker_telemetry`; "" under `tallymark dev`
