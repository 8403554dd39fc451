"""Measures requests a second over HTTP with wrk, with keys required, beside an empty aiohttp handler."""

from __future__ import annotations

import asyncio
import json
import re
import shutil
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import click
import msgspec

from tallymark import AsyncClient, Draw, Event, Feature, MetricSchema
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.server_readings import free_port
from tallymark_bench.peers.private_server import private_folder, private_server
from tallymark_protocol.definitions.features import grant_event

CONNECTIONS: Final = 64
_ROUNDS: Final = 3
ACCOUNTS: Final = 1_000
_SCRIPT: Final = """
local requests, count = {{}}, 0
function init()
  wrk.headers["Authorization"] = "Bearer {key}"
  wrk.headers["Content-Type"] = "application/json"
  for account = 1, {accounts} do
    local body = {body}
    wrk.headers["Tallymark-Account"] = {account}
    local path = string.format("{path}", account)
    requests[account] = wrk.format("{method}", path, nil, body and string.format(body, account))
  end
end
function request()
  count = count + 1
  return requests[count % {accounts} + 1]
end
"""


class HttpLoad(NamedTuple):
    """One kind of request. In the path and the body, `%d` stands for the account."""

    name: str
    path: str
    body: str = ""
    connections: int = CONNECTIONS
    keeps_alive: bool = True
    accounts: int = ACCOUNTS
    names_account: bool = False  # in a header, as a proxy does


EVENTS: Final = HttpLoad("events", "/v1/events", '{"account": %d, "metric": "plain"}')
LOADS: Final = (
    EVENTS,
    HttpLoad("takes", "/v1/take", '{"account": %d, "metric": "calls"}'),
    HttpLoad("gate", "/v1/gate/calls", names_account=True, accounts=100),
    HttpLoad("gate-1000", "/v1/gate/calls", names_account=True),
    HttpLoad("totals", "/v1/usage?metric=plain&account=%d"),
    HttpLoad("entitlements", "/v1/entitlements?feature=calls&account=%d"),
)


class HttpRate(msgspec.Struct, frozen=True):
    """Requests a second under one load and with the empty handler, and their ratio: medians of all rounds."""

    name: str
    per_second: float
    empty_per_second: float
    ratio: float


def rate_in(report: str) -> float:
    """Return the requests a second in a report of wrk.

    Raises:
        click.ClickException: some requests failed, so that the rate means nothing.
    """
    found = re.search(r"^Requests/sec: +([\d.]+)$", report, re.MULTILINE)
    if found is None or "Non-2xx" in report or "Socket errors" in report:
        raise click.ClickException(f"not all requests of wrk succeeded:\n{report}")
    return float(found[1])


async def drive(address: str, load: HttpLoad, key: str, seconds: float, folder: Path) -> float:
    """Run wrk, and return the requests a second."""
    script = folder / "requests.lua"
    script.write_text(
        _SCRIPT.format(
            key=key,
            accounts=load.accounts,
            method="POST" if load.body else "GET",
            path=load.path,
            account="tostring(account)" if load.names_account else "nil",
            body=json.dumps(load.body) if load.body else "nil",
        )
    )
    options = ["-t1", f"-c{load.connections}", f"-d{max(round(seconds), 1)}s", "--timeout=30s", f"-s{script}"]
    if not load.keeps_alive:
        options.append("-HConnection: close")
    process = await asyncio.create_subprocess_exec(
        "wrk", *options, f"http://{address}", stdout=asyncio.subprocess.PIPE
    )
    report, _ = await process.communicate()
    return rate_in(report.decode())


async def prepare(address: str, grants: Sequence[Event] = ()) -> str:
    """Create the loads' metrics and grants, and further `grants`. Require keys, and return one."""
    async with AsyncClient([address]) as client:
        for code in ("plain", "calls"):
            await client.metrics.create(MetricSchema(code=code))
        await client.features.create(Feature(code="calls", draws=[Draw("calls")]))
        accounts = range(1, ACCOUNTS + 1)
        await client.ingest([grant_event(account, "calls", 10**12, id="plan") for account in accounts])
        await client.ingest(grants)
        admin = (await client.keys.create("admin", ["admin"])).secret
    async with AsyncClient([address], key=admin) as client:
        key = (await client.keys.create("bench", ["ingest", "read"])).secret
        await client.keys.require()
    assert key is not None, "a new key has its secret"
    return key


async def measure(seconds: float) -> list[HttpRate]:
    """Run each load, and the empty handler's, in several rounds."""
    if shutil.which("wrk") is None:
        raise click.ClickException("wrk is missing: `make bench-peers` installs it")
    port = free_port()
    command = [sys.executable, "-m", "tallymark_bench.peers.empty_handler", str(port)]
    rates: dict[str, list[tuple[float, float]]] = {load.name: [] for load in LOADS}
    with (
        private_folder() as folder,
        private_server(command, folder) as empty,
        measured_server.fresh() as ours,
    ):
        _, writer = await empty.wait_connected(lambda: asyncio.open_connection("127.0.0.1", port), (OSError,))
        writer.close()
        key = await prepare(ours.address)
        for _ in range(_ROUNDS):
            baseline = await drive(f"127.0.0.1:{port}", EVENTS, key, seconds, folder)
            for load in LOADS:
                rates[load.name].append((await drive(ours.api, load, key, seconds, folder), baseline))
    return [
        HttpRate(
            name,
            statistics.median(rate for rate, _ in pairs),
            statistics.median(baseline for _, baseline in pairs),
            statistics.median(rate / baseline for rate, baseline in pairs),
        )
        for name, pairs in rates.items()
    ]


def table(rates: Sequence[HttpRate]) -> tuple[tuple[str, ...], list[tuple[str, ...]]]:
    """Return the titles and rows that people read."""
    titles = (f"HTTP, {CONNECTIONS} connections", "a second", "empty aiohttp handler", "ratio", "wanted")
    return titles, [
        (one.name, f"{one.per_second:,.0f}", f"{one.empty_per_second:,.0f}", f"{one.ratio:.2f}", ">= 1")
        for one in rates
    ]
