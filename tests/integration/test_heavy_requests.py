"""What one caller asks for costs the others nothing: heavy requests, with the server's memory bounded, while
another program goes on.
"""

import contextlib
import gzip
import io
import json
import socket
import subprocess
import sys
import threading
import time
from http.client import HTTPConnection
from pathlib import Path

import openpyxl
import pytest
from capped_server import ADMIN, MEMORY_MAX, Capped
from tests.plugins.tiers import rest_for_release

from tallymark import Client, DimensionFilter, Event, MetricSchema

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

SECONDS_MAX = 0.5  # for another program's request, all the while, by `ReferenceClock`
VALUES = 300_000  # of a dimension
HOUR_NS = 3_600 * 10**9
ROWS = b"acme,2026-11-01,5\n"
SLOW_READERS = 60
SLOW_SECONDS = 12.0


def workbook() -> bytes:
    """Return a small workbook with a cell far away."""
    book = openpyxl.Workbook()
    book.active["XFD5000"] = 1
    data = io.BytesIO()
    book.save(data)
    return data.getvalue()


def documents() -> dict[str, bytes]:
    """Return files and events that are small, or said to be one, and would become large."""
    text = "x" * (16 * 2**20 - 200)
    return {
        "nested JSON": b'{"a":' * 40_000 + b"1" + b"}" * 40_000,
        "one text": json.dumps({"account": "acme", "metric": "wide", "properties": {"k": text}}).encode(),
        "a workbook": workbook(),
        "commas": gzip.compress(b"," * 50 * 2**20, 1),
        "empty lists": b'{"customer":"acme","gb":[' + b"[]," * (5 * 2**20) + b"1]}",
        "a million rows": gzip.compress(b"customer,at,gb\n" + ROWS * 990_000, 1),
    }


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """Return a server with a metric of many values, and one with a usage of years."""
    server = Capped(tmp_path_factory.mktemp("capped"))
    try:
        with Client(server.address, key=ADMIN, timeout=120) as client:
            client.metrics.create(MetricSchema(code="steady"))
            client.metrics.create(MetricSchema(code="hours"))
            client.metrics.create(MetricSchema(code="wide", filters=[DimensionFilter(key="k", values=[])]))
            now = time.time_ns()
            assert client.ingest(
                [Event("acme", "hours", timestamp=now - n * HOUR_NS) for n in range(49_000)]
            ).ok
            for first in range(0, VALUES, 50_000):
                numbers = range(first, first + 50_000)
                events = [Event("acme", "wide", properties={"k": f"value {n} of many"}) for n in numbers]
                assert client.ingest(events).ok
            client.keys.require()
        yield server
    finally:
        server.close()


def ask(server: Capped, key: str, method: str, path: str, body: bytes | None = None) -> int:
    """Send a request, and read the whole answer; return its status."""
    connection = HTTPConnection(server.api, timeout=120)
    connection.request(method, path, body, {"Authorization": f"Bearer {key}"})
    answer = connection.getresponse()
    while answer.read(1024 * 1024):
        pass
    connection.close()
    return answer.status


def begin(server: Capped, key: str, method: str, path: str, body: bytes = b"") -> socket.socket:
    """Send a request, and return the connection, from which nothing is read."""
    host, _, port = server.api.rpartition(":")
    connection = socket.socket()
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    connection.connect((host, int(port)))
    head = (
        f"{method} {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {key}\r\n"
        f"Content-Length: {len(body)}\r\n\r\n"
    )
    with contextlib.suppress(ConnectionError):  # refused before its body has come
        connection.sendall(head.encode() + body)
    return connection


def ask_for_much(server: Capped, key: str) -> None:
    """Send all that is heavy, one after the other, and at last many requests that nobody waits for."""
    for path in ("/v1/files/preview?name=usage", "/v1/files?name=usage&metric=wide", "/v1/events"):
        for body in documents().values():
            with contextlib.suppress(ConnectionError):  # refused before the body has come
                ask(server, key, "POST", path, body)
    wide = "/v1/usage?account=acme&metric=wide&period=all&group_by=k"
    hours = "/v1/usage?account=acme&metric=hours&by=hour&from=2021-06-01T00:00:00Z&to=2027-01-01T00:00:00Z"
    for path in (wide, hours, "/v1/usage?metric=wide&period=all&group_by=k"):
        ask(server, key, "GET", path)
    file = gzip.compress(b"customer,at,gb\n" + ROWS * 900_000, 1)
    for connection in [begin(server, key, "POST", "/v1/files", file) for _ in range(8)]:
        connection.close()
    slow = [begin(server, key, "GET", hours) for _ in range(SLOW_READERS)]
    threading.Event().wait(SLOW_SECONDS)  # they read nothing for so long
    for connection in slow:
        connection.close()


@pytest.mark.parametrize("kind", rest_for_release(["a customer's token", "an ordinary key"], 1))
def test_others_go_on_while_one_caller_asks_for_much(server, kind):
    """Their events and totals are answered within half a second, and the server keeps its memory."""
    with Client(server.address, key=ADMIN) as client:
        key = client.keys.create(kind, ["ingest", "read", "manage"]).secret
    if kind == "a customer's token":
        with Client(server.address, key=key) as client:
            key = client.keys.token("acme")
    program = Path(__file__).parent / "steady_user.py"
    command = [sys.executable, str(program), server.api, ADMIN, str(server.pid), str(server.folder)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as user:
        try:
            assert user.stdout is not None
            assert user.stdout.readline() == "ready\n"
            ask_for_much(server, key)
            found = json.loads(user.communicate()[0])
        finally:
            user.kill()
    print(kind, found, f"{server.peak / 2**20:.0f} MiB")
    assert server.peak < MEMORY_MAX
    assert found["wrong"] == []
    assert found["requests"] > 100
    assert found["slowest"][0][0] < SECONDS_MAX
