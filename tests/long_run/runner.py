"""Runs the parts of a plan that have no result yet. A failure stops no other part."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shlex
import signal
import time

import pytest

from ..sim.profile import ROOT
from .plans import Part, Plan
from .records import Record, Result, shown

REPEAT = "repeat: "  # begins the line with which pytest and the simulator name a failure's command
FAILED_LINES = 400  # of a failed part's output, which are printed
STOP_S = 15  # for an interrupted part to stop its servers
_COUNTS = re.compile(r"\d+ (?:seeds )?(?:passed|failed)(?:, \d+ (?:passed|failed|skipped|errors?))*")


async def run(plan: Plan, record: Record) -> None:
    """Run the parts, and record each result at once. A part that is interrupted gets no result."""
    began = time.perf_counter() - record.seconds

    async def run_in_turn(part: Part, turns: asyncio.Semaphore) -> None:
        async with turns:
            record.results[part.name] = result = await _result_of(part, record)
            record.save(time.perf_counter() - began)
            print(
                f"{len(record.results)}/{len(record.names)} {part.name}: {shown(result).strip()}", flush=True
            )

    try:
        for stage in plan.stages:
            turns = {is_idle: asyncio.Semaphore(stage.at_once) for is_idle in (False, True)}
            async with asyncio.TaskGroup() as tasks:
                for part in stage.parts:
                    if part.name not in record.results:
                        tasks.create_task(run_in_turn(part, turns[part.is_idle]))
    finally:
        record.save(time.perf_counter() - began)


async def _result_of(part: Part, record: Record) -> Result:
    began, log = time.perf_counter(), record.log_of(part.name)
    command = shlex.join(word.removeprefix(f"{ROOT}/") for word in part.command)
    with log.open("w") as output:
        print(f"$ {command}", file=output, flush=True)
        # Each part leads a session; `when-idle` makes its own. Linux can share the processors among sessions
        # first, so that a part with twenty busy processes doesn't starve a part with one.
        process = await asyncio.create_subprocess_exec(
            *([".ci/when-idle"] if part.is_idle else []),
            *part.command,
            cwd=ROOT,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=not part.is_idle,
        )
    try:
        status = await process.wait()
    except asyncio.CancelledError:
        await stop(process)
        raise
    lines = log.read_text(errors="replace").splitlines()
    failures = []
    if status and not (status == pytest.ExitCode.NO_TESTS_COLLECTED and "pytest" in part.command):
        print(*lines[-FAILED_LINES:], sep="\n")
        failures = [line.removeprefix(REPEAT) for line in lines if line.startswith(REPEAT)] or [command]
    counts = [found[0] for found in map(_COUNTS.search, lines) if found]
    return Result(round(time.perf_counter() - began, 1), counts[-1] if counts else "", failures)


def stop_on_signals() -> None:
    """Treat SIGTERM and SIGHUP as Ctrl-C, so that no part outlives the run."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job would ignore it
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: signal.raise_signal(signal.SIGINT))


async def stop(process: asyncio.subprocess.Process) -> None:
    """Interrupt a part as Ctrl-C would, and then kill the rest of its process group."""
    with contextlib.suppress(ProcessLookupError, TimeoutError):
        os.killpg(process.pid, signal.SIGINT)
        await asyncio.wait_for(process.wait(), STOP_S)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    await process.wait()
