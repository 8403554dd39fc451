"""From its first accepted connection on, `tallymark serve` gives strangers only health and static files."""

import asyncio
import contextlib
import itertools
import json
import os
import random
import re
import sys
from pathlib import Path

import aiohttp
import pytest

from tallymark import NotAllowedError
from tallymark_api.requests.route import SIGNED
from tallymark_api.route_table import OTHER_ROUTES, ROUTES
from tallymark_api.server import gate, sockets
from tallymark_protocol.messages import ClusterInfo, ClusterStatus
from tallymark_runtime.network.peer import PeerClient

ADMIN = "a-long-admin-key-for-this-local-test-1234"
SECRET = "the-secret-of-this-tests-cluster"
WEBHOOK = "/v1/stripe/webhook"
GATE = f"{gate.PREFIX}calls"
UPGRADE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
}
STRANGERS = [
    {},
    {"Authorization": "Bearer any text"},  # which an open server takes for no key
    {"Authorization": f"Bearer {SECRET}", "Tallymark-Key": SECRET},
    {"X-Forwarded-For": "127.0.0.1", "Host": "localhost", "Cookie": f"tallymark-key={ADMIN}"},
]
REQUESTS = [
    *((route.method, re.sub(r"{\w+}", "1", route.path)) for route in ROUTES + OTHER_ROUTES),
    *(("GET", path) for path in (*sockets.ROLES, GATE, "/metrics")),
]


def test_only_stripes_webhook_asks_for_no_key():
    assert [route.path for route in ROUTES + OTHER_ROUTES if route.permit is SIGNED] == [WEBHOOK]


@contextlib.asynccontextmanager
async def started(folder, port, processes):
    """Start the server by variables alone, with those of the image and of Kubernetes among them."""
    (folder / "tallymark.toml").write_text("[metrics.calls]")
    settings = {
        "HOST": "127.0.0.2",  # stands for a public address
        "DATA_DIR": folder / "data",
        "DEFINITIONS": folder / "tallymark.toml",
        "ADMIN_KEY": f"{ADMIN}\n",
        "CLUSTER_SECRET": SECRET,
        "PROCESSES": processes,
        "PORT": 0,
        "API_PORT": "tcp://127.0.0.1:80",
        "ROLES_PORT": 7002,
        "TELEMETRY": "127.0.0.2:0",
        "GRPC": "127.0.0.2:0",
    }
    variables = {f"TALLYMARK_{name}": str(value) for name, value in settings.items()} | {"PORT": str(port)}
    with (folder / "log").open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "tallymark_node.main", "serve"),
            env=os.environ | variables,
            stdout=asyncio.subprocess.PIPE,
            stderr=log,
        )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.communicate()
    assert process.returncode == 0


def listening(pid):
    """Return the addresses on which a process and its children listen, with hosts as Linux lists them."""
    files = set()
    for process in (pid, *Path(f"/proc/{pid}/task/{pid}/children").read_text().split()):
        for descriptor in Path(f"/proc/{process}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                files.add(str(descriptor.readlink()))
    rows = [row.split() for table in Path("/proc/net").glob("tcp*") for row in table.read_text().splitlines()]
    return {
        (row[1][:-5], int(row[1][-4:], 16))
        for row in rows
        if row[3] == "0A" and f"socket:[{row[9]}]" in files
    }


async def refusal(http, method, path, headers):
    """Check that a stranger's request is refused, and return its status."""
    headers = headers | (UPGRADE if path in sockets.ROLES else {"Tallymark-Account": "acme"})
    body = {"name": "anyone", "allow": ["admin"]} if method == "POST" else None
    async with http.request(method, path, headers=headers, json=body) as response:
        status, text = response.status, (await response.read()).decode(errors="replace")
    if status == 503:
        assert "the server is starting" in text
    elif path == WEBHOOK:
        assert (status, "doesn't follow Stripe" in text) == (400, True)
    else:
        # A proxy would pass the gate's 401 on to its customer.
        assert (status, "key" in text) == (400 if path == GATE else 401, True), (method, path, text)
    return status


async def hammer(http, requests, ready):
    """Send requests until the server is ready, and return their statuses."""
    statuses = set()
    for method, path in itertools.cycle(requests):
        try:
            statuses.add(await refusal(http, method, path, {}))
        except aiohttp.ClientConnectionError:
            await asyncio.sleep(0.002)
        if ready.done():
            break
    return statuses


async def first_answer(http, ready):
    """Return the first status with which the API answers for a metric of the definitions file."""
    while not ready.done() or ready.result():
        with contextlib.suppress(aiohttp.ClientConnectionError):
            async with http.get("/v1/metrics/calls", headers={"Authorization": f"Bearer {ADMIN}"}) as found:
                if found.status != 503:
                    return found.status
        await asyncio.sleep(0.005)
    return None


@pytest.mark.parametrize(
    "processes", [pytest.param(1, marks=pytest.mark.ci), pytest.param(2, marks=pytest.mark.long)]
)
async def test_no_stranger_is_served(tmp_path, unused_tcp_port, processes):
    url = f"http://127.0.0.2:{unused_tcp_port}"
    async with (
        aiohttp.ClientSession(url, connector=aiohttp.TCPConnector(force_close=True)) as http,
        started(tmp_path, unused_tcp_port, processes) as process,
    ):
        ready = asyncio.ensure_future(process.stdout.readline())
        early, _, first = await asyncio.gather(
            hammer(http, [("POST", "/v1/keys")], ready),
            hammer(http, REQUESTS, ready),
            first_answer(http, ready),
        )
        assert (await ready).decode().startswith(f"ready api={url} "), (tmp_path / "log").read_text()
        assert (503 in early, first) == (True, 200)
        for _ in range(20):  # partitions move to the second process now
            async with http.get("/readyz") as response:
                assert response.status == 200

        for method, path in REQUESTS:
            for headers in STRANGERS:
                assert await refusal(http, method, path, headers) != 503
            for other in ("HEAD", "OPTIONS"):
                async with http.request(other, path) as response:
                    assert 400 <= response.status < 500, (other, path)
        for path in ("/healthz", "/readyz", "/", "/customer", "/docs"):
            async with http.get(path) as response:
                assert (response.status, response.cookies) == (200, {})

        inner = listening(process.pid) - {("0200007F", unused_tcp_port)}
        assert {host for host, _ in inner} == {"0100007F"}
        for _, port in inner:
            peer = PeerClient(f"127.0.0.1:{port}", rng=random.Random(1), software="test")
            with pytest.raises(NotAllowedError):
                await peer.call(ClusterStatus(), ClusterInfo, timeout_s=30)
            await peer.close()

        http.headers["Authorization"] = f"Bearer {ADMIN}"
        async with http.get("/v1/keys") as response:
            assert await response.json() == {"keys": [], "required": True}
        scraped = set()  # each number must reach its own process, whichever process takes the request
        for number in [*range(1, processes + 1)] * 5:
            async with http.get(f"/metrics?process={number}") as response:
                scraped.add((number, re.search(r'node_info{node="(.*?)"', await response.text())[1]))
        assert len(scraped) == len({node for _, node in scraped}) == processes

    log = (tmp_path / "log").read_text()
    assert {json.loads(line)["level"] for line in log.splitlines()} <= {"info", "warning"}
    assert ADMIN not in log
    assert SECRET not in log
