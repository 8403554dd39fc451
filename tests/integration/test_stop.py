"""A single process stops with status 0 within the 5 seconds that some hosts allow, and outlasts a pause."""

import asyncio
import contextlib
import gzip
import os
import signal
import subprocess
import sys
import time

import psutil
import pytest
from reference_clock import ReferenceClock
from server import wait_until

from tallymark import AlertThreshold, AsyncClient, Event, MetricSchema
from tallymark_framing.addresses import split_address
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_runtime.system.tasks import stop_tasks

SECONDS_MAX = 5.0
BATCH = 2_000
# Programs that signal themselves at a bad moment, and then run the command.
BAD_MOMENTS = {
    "the image's entry point": """
import runpy
sys.addaudithook(lambda event, _: event == "os.exec" and stop())
runpy.run_module("tallymark_node.container", run_name="__main__")
""",
    "an import": """
sys.addaudithook(lambda event, what: event == "import" and what[0] == "click" and stop())
""",
    "a recovery that blocks the event loop": """
from tallymark_store.checkpoints import recovery
recovery.recover = lambda *_, **__: (stop(), time.sleep(600))
""",
    "a checkpoint whose thread doesn't end": """
from tallymark_node.cli import launcher
from tallymark_store.checkpoints.checkpointer import Checkpointer
until, launcher.until = launcher.until, lambda *given, **named: (stop(), until(*given, **named))[1]
Checkpointer.take_at_stop = lambda _: asyncio.to_thread(time.sleep, 600)
""",
}


@pytest.mark.long
@pytest.mark.parametrize("moment", BAD_MOMENTS)
def test_a_signal_at_a_bad_moment_ends_the_process(tmp_path, moment):
    program = f"""
import asyncio, os, signal, sys, time
def stop():
    print("signalled", flush=True)
    os.kill(os.getpid(), signal.SIGINT)
{BAD_MOMENTS[moment]}
from tallymark_node.main import main
main()
"""
    command = [sys.executable, "-c", program, "dev", "--port", "0", "--data-dir", tmp_path / "data"]
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process,
        contextlib.closing(ReferenceClock(process.pid, tmp_path)) as clock,
    ):
        try:
            assert "signalled\n" in process.stdout
            elapsed = clock.start()
            assert process.wait(60) == 0
            assert elapsed() < SECONDS_MAX
        finally:
            process.kill()


@contextlib.asynccontextmanager
async def exact_load(server):
    """Send batches during a block, and check afterwards that each event counts once."""
    receipts, is_over = [], False

    async def send():
        while not is_over:
            receipts.append(await client.ingest_columns("load", account_ids=range(BATCH)))

    async with AsyncClient(server.address, timeout=240) as client:
        await client.metrics.create(MetricSchema(code="load"))
        async with asyncio.TaskGroup() as group:
            group.create_task(send())
            assert await wait_until(lambda: len(receipts) > 20)
            yield
            is_over = True
        assert all(receipt.ok for receipt in receipts)
        assert (await client.query(None, "load", ALL_TIME)).count == len(receipts) * BATCH


async def begin_endless_work(server, stack):
    """Make a webhook and a sender hang, a subscriber wait, clients stall on each port, and an upload run."""
    paths = set()

    async def hang(reader, writer):
        stack.callback(writer.close)
        paths.add((await reader.readline()).split()[1])

    async def send(address, data):
        _, writer = await asyncio.open_connection(*split_address(address))
        stack.callback(writer.close)  # keeps the writer, which would close its connection when dropped
        stack.callback(writer.transport.abort)
        writer.write(data)

    receiver = await asyncio.start_server(hang, "127.0.0.1", 0)
    stack.callback(receiver.close)
    url = f"http://127.0.0.1:{receiver.sockets[0].getsockname()[1]}"
    client = await stack.enter_async_context(AsyncClient(server.address))
    await client.metrics.create(
        MetricSchema(code="calls", thresholds=[AlertThreshold(code="first", value=1)])
    )
    await client.webhooks.create(f"{url}/alerts")
    yesterday_ns = time.time_ns() - 86_400 * 10**9
    await client.ingest([Event("acme", "calls"), Event("acme", "calls", timestamp=yesterday_ns)])
    await client.senders.create("calls", url=f"{url}/usage", start=yesterday_ns - 86_400 * 10**9)
    assert await wait_until(lambda: len(paths) == 2)
    alerts = await stack.enter_async_context(client.alerts.subscribe(since={}))
    await anext(alerts)
    stack.push_async_callback(stop_tasks, asyncio.ensure_future(anext(alerts)))
    head = b"POST /v1/%s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n"
    file = gzip.compress(b"customer,at,gb\n" + b"acme,2026-11-01,5\n" * 900_000, 1)
    await send(server.api_address, head % (b"events", 100))
    await send(server.api_address, head % (b"files?name=usage", len(file)) + file)
    await send(server.address, b"\x10")
    assert await wait_until(psutil.Process(server.pid).children)


@pytest.mark.parametrize(
    "number",
    [pytest.param(signal.SIGINT, marks=pytest.mark.ci), pytest.param(signal.SIGTERM, marks=pytest.mark.long)],
)
async def test_a_stop_waits_for_nobody_and_loses_nothing(server, tmp_path, number):
    """Checkpoints and archive runs follow each other meanwhile."""
    server.environment |= {
        "TALLYMARK_WEBHOOK_ALLOW_PRIVATE": "true",
        "TALLYMARK_SENDER_INTERVAL_S": "0.05",
        "TALLYMARK_ARCHIVE": "on",
        "TALLYMARK_ARCHIVE_EVENTS": "5000",
    }
    await server.start()
    async with contextlib.AsyncExitStack() as stack:
        await begin_endless_work(server, stack)
        clock = stack.enter_context(contextlib.closing(ReferenceClock(server.pid, tmp_path)))
        async with exact_load(server):
            elapsed = clock.start()
            os.kill(server.pid, number)
            assert await server.ended() == 0
            assert elapsed() < SECONDS_MAX
            assert "Traceback" not in server.output()
            await server.start()


@pytest.mark.release
async def test_a_frozen_process_goes_on(server):
    await server.start()
    async with exact_load(server):
        os.kill(server.pid, signal.SIGSTOP)
        await asyncio.sleep(80)  # longer than each lease, and than an idle HTTP connection lasts
        os.kill(server.pid, signal.SIGCONT)
    assert server.output() == "--- start 0\n"
