"""The server that lives through the years, and readings of its process."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final

from tallymark import AsyncClient
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.server_readings import process_figure

# Polling would count as work, and the machine may be too busy to renew a short lease.
_SETTINGS: Final = {"poll_us": 0, "lease_ttl_seconds": 30, "api_port": 0}
_CALL_S: Final = 1_800.0
_QUIET_S: Final = 1.5  # longer than the intervals at which a store looks for due work
_QUIET_CORES: Final = 0.03
_STEP_S: Final = 0.25


class Server:
    """A running `tallymark dev`, and a client of it."""

    def __init__(self, target: measured_server.Target, client: AsyncClient) -> None:
        self.target = target
        self.client = client

    def processor_s(self) -> float:
        """Return the processor time of all its threads so far, more exactly than /proc has it."""
        return time.clock_gettime(~self.target.process.pid << 3 | 2)  # as `clock_getcpuclockid` gives it

    def reading(self, file: str, field: str) -> int:
        """Return a number from one of the process's files in /proc, with sizes in bytes."""
        return process_figure(self.target.process.pid, file, field)

    async def advance_clock(self, to_ns: int) -> None:
        """Move the test clock.

        Shedding a month of 100,000 accounts can take longer than the call's default timeout.
        """
        await self.client.advance_clock(to=to_ns, timeout=_CALL_S)

    async def wait_quiet(self) -> None:
        """Wait until the work in the background has ended."""
        quiet_s = 0.0
        while quiet_s < _QUIET_S:
            began_s = self.processor_s()
            await asyncio.sleep(_STEP_S)
            quiet_s = quiet_s + _STEP_S if self.processor_s() - began_s < _QUIET_CORES * _STEP_S else 0.0

    async def cost_s(self, call: Callable[[int], Awaitable[object]], numbers: Sequence[int]) -> float:
        """Make a call for each number, one after the other. Return the server's mean processor time."""
        began_s = self.processor_s()
        for number in numbers:
            await call(number)
        return (self.processor_s() - began_s) / len(numbers)

    def state_files(self) -> set[Path]:
        """Return the state files of the partitions' checkpoints."""
        return set(self.target.data_dir.glob("store/checkpoints/*/state-*"))


@contextlib.asynccontextmanager
async def running(data: Path, **settings: object) -> AsyncIterator[Server]:
    """Run a server on a data folder, and stop it cleanly."""
    target = measured_server.Target(data, _SETTINGS | settings)
    await asyncio.to_thread(target.start)
    try:
        async with AsyncClient([target.address], timeout=_CALL_S) as client:
            yield Server(target, client)
    finally:
        await asyncio.to_thread(target.stop)
