"""Operations in real processes: each caller is killed right after submitting, and a gateway before each
change.

The jobs and the readers are those of the simulator's profile `operations`.
"""

import asyncio
import contextlib
import random
import signal
import sys
import time
from pathlib import Path

import pytest
from cluster import Cluster
from tests.sim.operations import jobs, readers

from tallymark import AsyncClient, TallymarkError
from tallymark_protocol.messages import AccountErase, EraseRequest, OperationSubmit
from tallymark_protocol.wire.codec import encode
from tallymark_runtime.system.clock import RealClock

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

_CALLER = """
import os, signal, sys
from tallymark import Client
from tallymark_protocol.wire.codec import decode_call
with Client(sys.argv[2:], timeout=120) as client:
    client._wait(client._async._call(decode_call(bytes.fromhex(sys.argv[1])), object, None))
    os.kill(os.getpid(), signal.SIGKILL)
"""


async def run_job(job: jobs.Job, client: AsyncClient, addresses: list[str]) -> None:
    for request in job.requests:
        name = f"job-{random.getrandbits(64):016x}"
        call = (
            AccountErase(str(request.account_id))
            if isinstance(request, EraseRequest)
            else OperationSubmit(name, request)
        )
        caller = await asyncio.create_subprocess_exec(
            sys.executable, "-c", _CALLER, encode(call).hex(), *addresses
        )
        assert await caller.wait() == -signal.SIGKILL
        is_running = True
        while is_running:
            await asyncio.sleep(0.1)
            is_running = bool([one async for one in client.operations.list(running=True)])
        job.ended += 1
        assert await job.problem(client, job.ended) == ""
        assert not job.codes or await readers.exported(client, job.codes) == job.states[job.ended]


async def keep_exporting(job: jobs.Job, client: AsyncClient) -> None:
    while job.codes:
        with contextlib.suppress(TallymarkError):
            assert await readers.exported(client, job.codes) in job.states
        await asyncio.sleep(0.02)


async def keep_reporting(reporting: readers.Reporting) -> None:
    while True:
        await reporting.report()
        await asyncio.sleep(0.02)


async def keep_restarting(gateway) -> None:
    while True:
        await asyncio.sleep(0.05)
        if not gateway.alive:
            assert gateway.status == -signal.SIGKILL, gateway.output()[-2_000:]
            gateway.spawn()


@pytest.mark.parametrize(
    ("kind", "steps"),
    [
        (jobs.Replacing, "correction_apply correction_revert load_apply load_revert"),
        pytest.param(jobs.Loading, "load_apply", marks=pytest.mark.release),
        (jobs.Voiding, "event_void correction_apply"),
        pytest.param(jobs.Backfilling, "load_create events load_apply", marks=pytest.mark.release),
        (jobs.Joining, "account_join account_separate events join_settle"),
        (jobs.Settling, "adjustment_settle"),
        (jobs.Erasing, "account_erase"),
    ],
)
async def test_each_operation_ends_by_itself(kind, steps, tmp_path):
    cluster, deaths, job = Cluster(tmp_path), tmp_path / "deaths", kind(time.time_ns())
    for gateway in cluster.gateways:
        gateway.command[1:3] = [str(Path(__file__).with_name("dying_at_steps.py")), str(deaths)]
    try:
        await cluster.start()
        async with AsyncClient(cluster.addresses, timeout=60) as client, asyncio.TaskGroup() as group:
            await job.prepare(client)
            deaths.touch()
            beside = [*map(keep_restarting, cluster.gateways), keep_exporting(job, client)]
            if kind is jobs.Replacing:
                reporting = readers.Reporting(job)
                await reporting.prepare(client, RealClock(), random.Random(1))
                beside.append(keep_reporting(reporting))
            tasks = [group.create_task(one) for one in beside]
            await run_job(job, client, cluster.addresses)
            while kind is jobs.Replacing and not reporting.is_complete():  # noqa: ASYNC110 - the sender polls
                await asyncio.sleep(0.1)
            for task in tasks:
                task.cancel()
        assert {line.split()[0] for line in deaths.read_text().splitlines()} == {*steps.split(), "end"}
    finally:
        cluster.close()
