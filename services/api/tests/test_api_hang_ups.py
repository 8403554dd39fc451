"""Clients that hang up before they have an answer: what they leave behind, and what the log says of them."""

import asyncio
import gzip
import json
import logging
import socket
import threading

import pytest

from tallymark_api.requests.route import Reading
from tallymark_api.routes.metering.events import SentEvents
from tallymark_api.server.executor import Executor
from tallymark_runtime.http.connection import HttpConnection

pytestmark = pytest.mark.ci

SECONDS = 30  # the longest wait for another thread


class Held:
    """A step of a request that waits until the test lets it go on."""

    def __init__(self, answer=None):
        self.answer = answer
        self.began = threading.Event()
        self.ended = threading.Event()
        self.outcome = ""

    async def __call__(self, *_, **__):
        self._loop, self._release = asyncio.get_running_loop(), asyncio.Event()
        self.began.set()
        try:
            await self._release.wait()
            self.outcome = "finished"
        except asyncio.CancelledError:
            self.outcome = "cancelled"
            raise
        finally:
            self.ended.set()
        return self.answer

    def release(self):
        self._loop.call_soon_threadsafe(self._release.set)


@pytest.fixture
def lost(monkeypatch):
    """Return an event that is set once the server has noticed that a client has hung up within a request."""
    found, noticed = HttpConnection.connection_lost, threading.Event()

    def notice(self, exc):
        is_within_request = self.task is not None  # an earlier test's connection may end only now
        found(self, exc)
        if is_within_request:
            noticed.set()

    monkeypatch.setattr(HttpConnection, "connection_lost", notice)
    return noticed


def send(api, path, body, length=None, headers=""):
    """Send a request, or the beginning of one; return its connection."""
    host, _, port = api.address.rpartition(":")
    connection = socket.create_connection((host, int(port)))
    head = (
        f"POST {path} HTTP/1.1\r\nHost: localhost\r\n{headers}Content-Length: {length or len(body)}\r\n\r\n"
    )
    connection.sendall(head.encode() + body)
    return connection


@pytest.mark.parametrize(
    ("path", "step", "outcome"),
    [
        ("/v1/files", "tallymark_api.uploads.worker_pool.FileReader.ask", "cancelled"),
        ("/v1/metrics/x/loads/y/apply", "tallymark.loads.AsyncLoads.get", "cancelled"),
        ("/v1/events", "tallymark_api.routes.metering.events._read", "finished"),
    ],
)
def test_a_request_ends_with_its_client_unless_its_events_would_be_lost(
    api, lost, monkeypatch, caplog, path, step, outcome
):
    """Some programs send events, and don't wait for an answer."""
    held = Held(Reading(SentEvents([], [], [], "", can_repeat=True), []))
    monkeypatch.setattr(step, held)
    connection = send(api, path, b"{}")
    assert held.began.wait(SECONDS)
    connection.close()
    assert lost.wait(SECONDS)
    if outcome == "finished":
        held.release()
    assert held.ended.wait(SECONDS)
    assert held.outcome == outcome
    assert api("GET", "/v1/metrics")[0] == 200
    assert [record for record in caplog.records if record.levelno > logging.INFO] == []


def test_a_body_that_is_unpacked_after_its_client_has_gone_counts_for_the_quota(api, lost, monkeypatch):
    """Otherwise a client could fill the memory, by sending compressed batches and hanging up."""
    held, ended, sizes, read_body = Held(), threading.Event(), [], Executor._body

    async def watched(executor, *arguments):
        async def step(_):
            if not held.outcome:
                await held()
            sizes.append(executor.requests.size)

        monkeypatch.setattr("tallymark_runtime.http.request.Turns", type("Turns", (), {"step": step}))
        try:
            return await read_body(executor, *arguments)
        finally:
            sizes.append(executor.requests.size)
            ended.set()

    monkeypatch.setattr(Executor, "_body", watched)
    body = gzip.compress(b"[]".ljust(2**20), mtime=0)
    connection = send(api, "/v1/events", body, headers="Content-Encoding: gzip\r\n")
    assert held.began.wait(SECONDS)
    connection.close()
    assert lost.wait(SECONDS)
    held.release()
    assert ended.wait(SECONDS)
    assert (max(sizes) >= 2**20, sizes[-1]) == (True, 0)


def test_a_client_that_hangs_up_within_a_body_leaves_nothing_in_the_log(api, lost, caplog):
    """The server goes on."""
    send(api, "/v1/events", b"[", length=1000).close()
    assert lost.wait(SECONDS)
    assert api("GET", "/v1/metrics")[0] == 200
    assert [record for record in caplog.records if record.levelno > logging.INFO] == []


def test_an_abandoned_file_takes_no_load_over(api, lost, monkeypatch):
    """All its events are stored, but it isn't complete.

    Its client repeats the request, and applies what that has stored.
    """
    assert api("POST", "/v1/metrics", {"code": "bill", "aggregation": "sum", "period": "calendar"})[0] == 201
    path = "/v1/files?metric=bill&value=cost&load=aws&replace=true"
    held = Held()
    with monkeypatch.context() as patched:
        patched.setattr("tallymark_files.ingestion.load_codes.LoadCodes.complete", held)
        connection = send(api, path, b"customer,at,cost\nacme,2026-11-01,5\n")
        assert held.began.wait(SECONDS)
        connection.close()
        assert lost.wait(SECONDS)
        assert held.ended.wait(SECONDS)
    body = b"customer,at,cost\nacme,2026-11-01,7\n"
    assert api("POST", path, body=body)[0] == 200
    (load,) = api("GET", "/v1/metrics/bill/loads")[1]["loads"]
    assert [version["is_complete"] for version in load["versions"]] == [False, True]
    status, load, _ = api("POST", "/v1/metrics/bill/loads/aws/apply", body=json.dumps({}))
    assert (status, load["versions"]) == (200, [])
    assert api("GET", "/v1/usage?account=acme&metric=bill&period=2026-11")[1]["total"] == "7"


@pytest.mark.parametrize(("path", "status"), [("/v1/events", 400), ("/v1/files", 400), ("/v1/nowhere", 404)])
def test_a_body_that_cannot_be_unpacked_leaves_nothing_in_the_log(api, lost, caplog, path, status):
    """It is the client's fault, which the answer says."""
    host, _, port = api.address.rpartition(":")
    head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n"
    head += "Content-Encoding: gzip\r\nContent-Length: 4\r\n\r\n"
    with socket.create_connection((host, int(port)), timeout=SECONDS) as connection:
        connection.sendall(head.encode() + b"text")
        answer = b"".join(iter(lambda: connection.recv(65_536), b""))
    assert int(answer.split()[1]) == status
    assert json.loads(answer.partition(b"\r\n\r\n")[2])["status"] == status
    assert lost.wait(SECONDS)
    assert [record for record in caplog.records if record.levelno > logging.INFO] == []
