"""The HTTP endpoint of telemetry: its three pages, and its answers to malformed, slow and long requests."""

from __future__ import annotations

import asyncio
import contextlib
import random

import pytest
import uvloop

from tallymark_runtime.admission.connections import Admission, Limit
from tallymark_runtime.http.probe_connection import REQUEST_BYTES_MAX
from tallymark_runtime.monitoring.endpoint import Endpoint
from tallymark_runtime.monitoring.readiness import Readiness
from tallymark_runtime.monitoring.telemetry import Family, Telemetry
from tallymark_runtime.system.clock import ManualClock

WAIT_S = 20.0  # longest wait for any condition
DEPTH = Family("tallymark_test_depth", "gauge", "Depth.")


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def run(request):
    """Return a function that runs a coroutine function on each kind of loop, within a time limit."""

    def run_on(main, *args):
        with asyncio.Runner(loop_factory=request.param) as runner:
            return runner.run(asyncio.wait_for(main(*args), 3 * WAIT_S))

    return run_on


@contextlib.asynccontextmanager
async def _serving(**options):
    telemetry = Telemetry(ManualClock(), node_id="n", version="v")
    telemetry.add("store", lambda scrape: scrape.add(DEPTH, 7))
    readiness = Readiness()
    readiness.add("store", lambda: "")
    endpoint = Endpoint(telemetry, readiness, **options)
    await endpoint.start("127.0.0.1:0")
    try:
        yield endpoint, readiness
    finally:
        await endpoint.close()


async def _open(endpoint):
    host, _, port = endpoint.address.rpartition(":")
    return await asyncio.open_connection(host, int(port))


async def _ask(endpoint, request, *, eof=False):
    """Send bytes and read to the end; return status, headers and body."""
    reader, writer = await _open(endpoint)
    try:
        writer.write(request)
        if eof:
            writer.write_eof()
        answer = await asyncio.wait_for(reader.read(), WAIT_S)
    finally:
        writer.close()
    head, _, body = answer.partition(b"\r\n\r\n")
    lines = head.decode().split("\r\n")
    assert lines[0].startswith("HTTP/1.1 ")
    headers = dict(line.lower().split(": ", 1) for line in lines[1:])
    assert headers["connection"] == "close"
    assert headers["content-length"].isdigit()
    return int(lines[0].split()[1]), headers, body


def _get(path):
    return f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode()


async def _is_well(endpoint):
    status, _, body = await _ask(endpoint, _get("/healthz"))
    return (status, body) == (200, b"alive\n")


async def _until(condition):
    async with asyncio.timeout(WAIT_S):
        while not condition():  # noqa: ASYNC110 - sockets end when they end
            await asyncio.sleep(0.005)


def test_the_endpoint_serves_telemetry_health_and_readiness(run):
    """Health and readiness have a status and the reasons for it."""

    async def main():
        async with _serving() as (endpoint, readiness):
            status, headers, body = await _ask(endpoint, _get("/metrics"))
            assert status == 200
            assert headers["content-type"].startswith("text/plain; version=0.0.4")
            assert int(headers["content-length"]) == len(body)
            assert b"\ntallymark_test_depth 7.0\n" in body
            assert (await _ask(endpoint, _get("/metrics?x=1")))[0] == 200
            assert (await _ask(endpoint, _get("/readyz")))[::2] == (200, b"ready\n")
            readiness.add("query", lambda: "no leader\nat all")
            assert (await _ask(endpoint, _get("/readyz")))[::2] == (503, b"query: no leader at all\n")
            assert await _is_well(endpoint)
            readiness.add_fatal("store", lambda: "the log failed")
            assert (await _ask(endpoint, _get("/healthz")))[::2] == (503, b"store: the log failed\n")

    run(main)


def test_the_endpoint_answers_head_and_older_clients(run):
    """HEAD gets the head alone. A client may speak HTTP/1.0 or half-close its connection."""

    async def main():
        async with _serving() as (endpoint, _):
            full = await _ask(endpoint, _get("/metrics"))
            status, headers, body = await _ask(endpoint, b"HEAD /metrics HTTP/1.1\r\nHost: x\r\n\r\n")
            assert (status, body) == (200, b"")
            assert headers["content-length"] == full[1]["content-length"]
            assert (await _ask(endpoint, b"GET /readyz HTTP/1.0\r\n\r\n"))[::2] == (200, b"ready\n")
            assert (await _ask(endpoint, _get("/readyz"), eof=True))[::2] == (200, b"ready\n")
            assert (await _ask(endpoint, b"GET /readyz HTTP/1.0\n\n"))[::2] == (200, b"ready\n")

    run(main)


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (b"POST /metrics HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\n\r\nabc", 405),
        (b"GET /metrics HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n", 200),
        (b"GET /nothing HTTP/1.1\r\nHost: x\r\n\r\n", 404),
        (b"GET /%2e%2e/etc/passwd HTTP/1.1\r\nHost: x\r\n\r\n", 404),
        (b"GET /metrics HTTP/1.1\r\n\r\n", 400),  # without Host
        (b"GET /metrics HTTP/1.1\r\nHost: x\r\nContent-Length: -1\r\n\r\n", 400),
        (b"GET /metrics HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n", 400),
        (b"GET /metrics\r\n\r\n", 400),
        (b"PRI * HTTP/2.0\r\nHost: x\r\n\r\nSM\r\n\r\n", 405),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + b"\x00\r\n\r\n", 400),  # TLS
        (b"\r\n\x00\xff garbage \r\n\r\n", 400),
        (b"TMK1" + bytes(64) + b"\n\r\n", 400),
    ],
    ids=[
        "post",
        "body",
        "unknown",
        "escaped",
        "no-host",
        "negative",
        "two-lengths",
        "http09",
        "http2",
        "tls",
        "noise",
        "frames",
    ],
)
def test_a_malformed_request_gets_one_answer(run, request_bytes, status):
    """The answer's status names the mistake, and the next caller is served."""

    async def main():
        async with _serving() as (endpoint, _):
            assert (await _ask(endpoint, request_bytes, eof=True))[0] == status
            assert await _is_well(endpoint)
            await _until(lambda: not endpoint.connections)

    run(main)


def test_half_a_request_gets_no_answer(run):
    """The endpoint closes the connection when the caller has closed its half."""

    async def main():
        async with _serving() as (endpoint, _):
            reader, writer = await _open(endpoint)
            writer.write(b"GET /metrics HTT")
            writer.write_eof()
            assert await asyncio.wait_for(reader.read(), WAIT_S) == b""
            writer.close()
            await _until(lambda: not endpoint.connections)

    run(main)


def test_random_bytes_get_an_answer_or_the_end_of_the_connection(run):
    """The endpoint never stays silent."""

    async def main():
        rng = random.Random(7)
        async with _serving(deadline_s=WAIT_S) as (endpoint, _):
            for number in range(60):
                noise = bytearray(_get("/metrics") if number % 2 else rng.randbytes(rng.randrange(1, 400)))
                for _ in range(rng.randrange(1, 6)):
                    noise[rng.randrange(len(noise))] = rng.randrange(256)
                reader, writer = await _open(endpoint)
                writer.write(bytes(noise))
                writer.write_eof()
                answer = await asyncio.wait_for(reader.read(), WAIT_S)
                assert answer == b"" or answer.startswith(b"HTTP/1.1 ")
                writer.close()
            assert await _is_well(endpoint)
            await _until(lambda: not endpoint.connections)

    run(main)


@pytest.mark.parametrize("size", [REQUEST_BYTES_MAX + 1, 200_000])
@pytest.mark.parametrize("shape", [b"GET /%b HTTP/1.1\r\nHost: x\r\n\r\n", b"GET / HTTP/1.1\r\nX: %b", b"%b"])
def test_a_long_request_is_refused(run, size, shape):
    """The caller gets the answer although the endpoint hasn't read the whole request."""

    async def main():
        async with _serving() as (endpoint, _):
            assert (await _ask(endpoint, shape % (b"a" * size)))[0] == 431
            assert await _is_well(endpoint)

    run(main)


def test_an_endless_request_is_ended(run):
    """The endpoint reads on for a while after its answer, so that the caller can receive it."""

    async def main():
        async with _serving() as (endpoint, _):
            _, writer = await _open(endpoint)

            async def send():
                for _ in range(10_000):
                    writer.write(b"a" * 65_536)
                    await asyncio.wait_for(writer.drain(), WAIT_S)

            with pytest.raises(OSError):
                await send()
            writer.close()
            await _until(lambda: not endpoint.connections)

    run(main)


def test_a_slow_caller_is_disconnected_at_the_deadline(run):
    """The caller sends nothing or half a request, or doesn't read the answer."""

    async def main():
        async with _serving(deadline_s=0.2) as (endpoint, _):
            silent = await _open(endpoint)
            half = await _open(endpoint)
            half[1].write(b"GET /metrics HTTP/1.1\r\nHos")
            lingering = await _open(endpoint)
            lingering[1].write(_get("/metrics"))
            for reader, _ in (silent, half):
                with contextlib.suppress(ConnectionError):
                    assert await asyncio.wait_for(reader.read(), WAIT_S) == b""
            await _until(lambda: not endpoint.connections)
            for _, writer in (silent, half, lingering):
                writer.close()
            assert await _is_well(endpoint)

    run(main)


def test_a_request_may_come_byte_by_byte(run):
    """The endpoint answers once, when the request is whole."""

    async def main():
        async with _serving() as (endpoint, _):
            reader, writer = await _open(endpoint)
            for byte in _get("/readyz"):
                writer.write(bytes([byte]))
                await writer.drain()
            assert (await asyncio.wait_for(reader.read(), WAIT_S)).endswith(b"\r\n\r\nready\n")
            writer.close()

    run(main)


def test_a_connection_gets_one_answer(run):
    """The endpoint drops further requests, so answers can't queue up."""

    async def main():
        async with _serving() as (endpoint, _):
            status, _, body = await _ask(endpoint, _get("/healthz") * 50, eof=True)
            assert (status, body) == (200, b"alive\n")

    run(main)


def test_the_endpoints_connections_are_bounded(run):
    """A probe is answered however many connections are idle: the oldest of them is closed."""

    async def main():
        async with _serving(admission=Admission(Limit(10, 3, 3, 3))) as (endpoint, _):
            held = [await _open(endpoint) for _ in range(3)]
            await _until(lambda: len(endpoint.connections) == 3)
            assert await _is_well(endpoint)
            with contextlib.suppress(ConnectionError):
                assert await asyncio.wait_for(held[0][0].read(), WAIT_S) == b""
            await _until(lambda: len(endpoint.connections) == 2)
            for _, other in held:
                other.close()

    run(main)


def test_a_failing_check_gets_status_500(run, caplog):
    """The defect is logged."""

    async def main():
        async with _serving() as (endpoint, readiness):
            readiness.add("store", lambda: 1 / 0)
            assert (await _ask(endpoint, _get("/readyz")))[0] == 500
            assert await _is_well(endpoint)

    run(main)
    assert "could not be answered" in caplog.text


def test_closing_the_endpoint_ends_its_connections(run):
    """It waits for no caller, and accepts none afterwards."""

    async def main():
        async with _serving() as (endpoint, _):
            reader, writer = await _open(endpoint)
            await _until(lambda: len(endpoint.connections) == 1)
        with contextlib.suppress(ConnectionError):
            assert await asyncio.wait_for(reader.read(), WAIT_S) == b""
        writer.close()
        with pytest.raises(OSError):
            await _open(endpoint)

    run(main)
