"""Compares `tallymark ingest` with the SDK: the same events from a CSV file, and as columns with ids."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

import numpy as np

from tallymark import AggType, AsyncClient, MetricSchema
from tallymark_bench.harness.closed_loop import closed_loop
from tallymark_bench.harness.figures import Figure, Options, rate
from tallymark_bench.harness.measured_server import TALLYMARK

ROWS: Final = 3_000_000
_CALL_EVENTS: Final = 10_000
_START_S: Final = 1_767_225_600  # 2026-01-01
_ACCOUNTS: Final = 10_000


async def files(options: Options) -> AsyncIterator[Figure]:
    """Measure columns with ids, and loads of a file with and without them."""
    rng = np.random.default_rng(3)
    with tempfile.TemporaryDirectory() as folder, options.fresh() as server:
        path = Path(folder) / "usage.csv"
        await asyncio.to_thread(_write, path, rng)
        async with AsyncClient([server.address]) as client:
            for code in ("columns", "with_ids", "without_ids"):
                await client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM))
            accounts = rng.integers(0, _ACCOUNTS, _CALL_EVENTS, dtype=np.uint64)
            values = rng.integers(1, 100, _CALL_EVENTS, dtype=np.int64)

            async def call(number: int) -> int:
                ids = [f"{number}-{index}" for index in range(_CALL_EVENTS)]
                receipt = await client.ingest_columns("columns", account_ids=accounts, values=values, ids=ids)
                return receipt.n_stored

            load = await closed_loop(call, callers=4, seconds=options.seconds)
        sent = load.events_per_second
        yield Figure(name="columns with ids, 10,000 a call", figure=rate(sent, "events"), in_flight="4")
        for code, extra in (("with_ids", ["--id", "id"]), ("without_ids", [])):
            report, memory = await asyncio.to_thread(_load, path, server.address, code, extra)
            assert report["stored"] == ROWS, f"the load has stored {report['stored']} of {ROWS} events"
            loaded = ROWS / report["seconds"]
            yield Figure(
                name=f"a file of {ROWS / 1e6:g} M rows, {code.replace('_', ' ')}",
                figure=f"{rate(loaded, 'events')}, {loaded / sent:.2f} of the SDK's",
                wanted=">= 0.5, <= 400 MB",
                memory=f"{memory / 2**20:.0f} MiB",
            )


def _write(path: Path, rng: np.random.Generator) -> None:
    accounts = rng.integers(0, _ACCOUNTS, ROWS).tolist()
    values = rng.integers(1, 100, ROWS).tolist()
    with path.open("w") as file:
        file.write("id,customer,minutes,at\n")
        file.writelines(
            f"row-{number},{account},{value},{_START_S + number}\n"
            for number, (account, value) in enumerate(zip(accounts, values, strict=True))
        )


def _load(path: Path, address: str, code: str, extra: list[str]) -> tuple[dict[str, Any], int]:
    """Run the command; return its report, and its peak of memory in bytes."""
    command = [*TALLYMARK, "ingest", str(path), "--server", address, "--json"]
    columns = ["--metric", code, "--account", "customer", "--value", "minutes", "--time", "at"]
    process = subprocess.Popen(
        [*command, *columns, *extra], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    )
    assert process.stdout is not None, "the output is a pipe"
    report = process.stdout.read()
    process.stdout.close()
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise RuntimeError(f"the load ended with {process.returncode}: {report[:500]!r}")
    return json.loads(report), usage.ru_maxrss * 1024
