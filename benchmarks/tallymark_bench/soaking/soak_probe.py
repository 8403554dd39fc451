"""The soak's probe: what an application waits for a take and for a running total while the server is loaded.

The probe is a process of its own, so the load's generator doesn't delay it. Each call starts when it is due,
whether or not earlier calls have ended, and is timed from then: a stall counts for every call that it delays.
A server that only echoes is probed in the same way, at the same time.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import sys
import time
from collections.abc import AsyncIterator, Awaitable
from typing import Final

import msgspec

from tallymark import AsyncClient, Draw, Feature, MetricSchema, TallymarkError
from tallymark_bench.harness.closed_loop import run_with_uvloop
from tallymark_bench.soaking import soak_echo
from tallymark_protocol.definitions.features import grant_event

PERIOD_S: Final = 0.005
_ACCOUNTS: Final = 1_000
_FIRST_TAKER: Final = 2**40  # above the accounts of the load, all of whose events are checked
_CODE: Final = "probe"
_LINE_BYTES_MAX: Final = 2**30


class ProbeTimes(msgspec.Struct):
    """The seconds that calls took, and the number of calls that failed."""

    takes: list[float] = []
    totals: list[float] = []
    echoes: list[float] = []
    failures: int = 0


class ProbeProcess:
    """The running probe."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    async def take_times(self) -> ProbeTimes:
        """Return the times since the last call."""
        stdin, stdout = self._process.stdin, self._process.stdout
        assert stdin is not None, "it is a pipe"
        assert stdout is not None, "it is a pipe"
        stdin.write(b"\n")
        return msgspec.json.decode(await stdout.readline(), type=ProbeTimes)


async def prepare_probe(client: AsyncClient) -> None:
    """Create the probe's feature and grants."""
    await client.metrics.create(MetricSchema(code=_CODE))
    await client.features.create(Feature(code=_CODE, draws=[Draw(_CODE)]))
    takers = range(_FIRST_TAKER, _FIRST_TAKER + _ACCOUNTS)
    await client.ingest([grant_event(account, _CODE, 10**12, id="plan") for account in takers])


@contextlib.asynccontextmanager
async def probing(address: str) -> AsyncIterator[ProbeProcess]:
    """Run the probe against the prepared server at an address."""
    async with _running(soak_echo.__name__) as echo:
        assert echo.stdout is not None, "it is a pipe"
        echo_port = int(await echo.stdout.readline())
        async with _running(__name__, address, str(echo_port)) as process:
            probe = ProbeProcess(process)
            await probe.take_times()  # it has connected
            yield probe


@contextlib.asynccontextmanager
async def _running(module: str, *arguments: str) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run a module's `main` in a process of its own."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        f"from {module} import main; main()",
        *arguments,
        stdin=pipe,
        stdout=pipe,
        limit=_LINE_BYTES_MAX,
    )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


class _Probe:
    def __init__(self, client: AsyncClient, echo: soak_echo.EchoClient) -> None:
        self.times = ProbeTimes()
        self._client = client
        self._echo = echo

    async def run(self) -> None:
        due, number = time.perf_counter(), 0
        async with asyncio.TaskGroup() as group:
            while True:
                due, number = due + PERIOD_S, (number + 1) % _ACCOUNTS
                await asyncio.sleep(due - time.perf_counter())
                since = min(due, time.perf_counter())  # the loop's timers may run early
                group.create_task(
                    self._timed(self._client.take(_FIRST_TAKER + number, _CODE), since, "takes")
                )
                group.create_task(self._timed(self._client.query_realtime(number, "used"), since, "totals"))
                group.create_task(self._timed(self._echo.call(), since, "echoes"))

    async def _timed(self, call: Awaitable[object], since: float, kind: str) -> None:
        try:
            await call
        except TallymarkError:
            self.times.failures += 1
        getattr(self.times, kind).append(time.perf_counter() - since)


async def _main(address: str, echo_port: int) -> None:
    _, echo = await asyncio.get_running_loop().create_connection(soak_echo.EchoClient, "127.0.0.1", echo_port)
    async with AsyncClient([address]) as client:
        await client.query_realtime(0, "used")
        gc.freeze()
        probe = _Probe(client, echo)
        running = asyncio.get_running_loop().create_task(probe.run())
        while await asyncio.to_thread(sys.stdin.readline) and not running.done():
            times, probe.times = probe.times, ProbeTimes()
            sys.stdout.buffer.write(msgspec.json.encode(times) + b"\n")
            sys.stdout.flush()
        running.cancel()


def main() -> None:
    """Run the probe against an address and the echo's port, the two arguments.

    Print its times for each line of standard input.
    """
    run_with_uvloop(_main(sys.argv[1], int(sys.argv[2])))
