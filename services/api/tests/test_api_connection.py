"""HTTP as clients really send it: pipelined, chunked, compressed, in small pieces, and malformed."""

import asyncio
import gzip
import tracemalloc
import zlib
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tallymark_api.server.handlers import describe_fault
from tallymark_protocol.errors import BackpressureError
from tallymark_runtime.admission.callers import OPEN_CALLERS
from tallymark_runtime.admission.connections import Admission, AdmittedConnection, Limit
from tallymark_runtime.http import limits
from tallymark_runtime.http.connection import DateHeader, Handlers, HttpConnection
from tallymark_runtime.http.request import BodyError
from tallymark_runtime.http.request_parser import RequestParser

GET = b"GET /a?b=c+d&e=%C3%BC&&f HTTP/1.1\r\nHost: localhost\r\n\r\n"
POST = b"POST /b HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\r\nhello"
CHUNKED_HEAD = b"POST /c HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
CHUNKED = CHUNKED_HEAD + b"2;x=y\r\nhe\r\n3\r\nllo\r\n0\r\nAuthorization: late\r\n\r\n"
JAVA = (
    b"POST /d HTTP/1.1\r\nConnection: Upgrade, HTTP2-Settings\r\nContent-Length: 5\r\nHost: localhost\r\n"
    b"HTTP2-Settings: AAEAAEAA\r\nUpgrade: h2c\r\n\r\nhello"
)
PROXIED = b"GET http://localhost/e?f=g#h HTTP/1.1\r\nHost: other \r\n\r\n"


class Transport(asyncio.Transport):
    """A socket in memory."""

    def __init__(self):
        super().__init__()
        self.sent = b""
        self.reads = True
        self.is_closed = False

    def write(self, data):
        self.sent += data

    def writelines(self, parts):
        self.write(b"".join(parts))

    def pause_reading(self):
        self.reads = False

    def resume_reading(self):
        self.reads = True

    def get_write_buffer_size(self):
        return 0

    def is_closing(self):
        return self.is_closed

    def close(self):
        self.is_closed = True

    abort = close


async def echo(connection, request):
    """Respond with the body."""
    try:
        body = await connection.read_body(request, lambda _: None)
    except BodyError as error:
        connection.respond(request, 400, b"", str(error).encode())
    except BackpressureError:
        connection.respond(request, 429, b"")
    else:
        connection.respond(request, 200, b"", body)


def connect(handle=echo, admission=None):
    connection = HttpConnection(
        Handlers(handle, describe_fault=describe_fault, date=DateHeader(lambda: 0).line), set()
    )
    admitted, transport = (
        AdmittedConnection(admission or Admission(), lambda: connection, OPEN_CALLERS),
        Transport(),
    )
    admitted.admit()
    admitted.connection_made(transport)
    return connection, transport


async def exchange(data, handle=echo):
    """Send bytes, and return the transport once all their requests are answered."""
    connection, transport = connect(handle)
    connection.data_received(data)
    while connection.task is not None and not connection.task.done():
        await connection.task
    return transport


@given(st.integers(1, 80))
def test_requests_are_the_same_however_their_bytes_are_cut(size):
    data, parser = GET + POST + CHUNKED + JAVA + PROXIED, RequestParser()
    for at in range(0, len(data), size):
        parser.feed(data[at : at + size])
    assert parser.fault == ""
    assert [(one.method, one.raw_path, one.query(), one.unread) for one in parser.requests] == [
        ("GET", "/a", [("b", "c d"), ("e", "ü"), ("f", "")], b""),
        ("POST", "/b", [], b"hello"),
        ("POST", "/c", [], b"hello"),
        ("POST", "/d", [], b"hello"),
        ("GET", "/e", [("f", "g")], b""),
    ]
    for one in parser.requests:
        assert (one.is_complete, one.keeps_alive, one.headers["host"]) == (True, True, "localhost")
        assert "Authorization" not in one.headers


async def test_pipelined_requests_are_answered_in_order_and_few_wait_parsed():
    waiting = []

    async def handle(connection, request):
        waiting.append(len(connection._parser.requests))
        connection.respond(request, 200, b"", request.raw_path.encode() + b"|")

    transport = await exchange(
        b"".join(b"GET /%d HTTP/1.1\r\nHost: a\r\n\r\n" % n for n in range(3_000)), handle
    )
    paths = [part.rpartition(b"\r\n")[2] for part in transport.sent.split(b"|")[:-1]]
    assert paths == [b"/%d" % n for n in range(3_000)]
    assert max(waiting) < 25
    assert (transport.reads, transport.is_closed) == (True, False)


@pytest.mark.parametrize(
    ("data", "status", "cause"),
    [
        (b"\x16\x03\x01\x02\x00", 400, "method"),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 400, "HTTP"),
        (b"CONNECT localhost:1 HTTP/1.1\r\n\r\n", 400, "isn't supported"),
        ("GET /?a=ü HTTP/1.1\r\n\r\n".encode(), 400, "percent-encode"),
        (b"GET /" + b"a" * 9_000, 414, "the URL has over"),
        (b"GET / HTTP/1.1\r\nA: " + b"a" * 66_000 + b"\r\n\r\n", 431, "the headers have over"),
        (b"GET / HTTP/1.1\r\nA: " + b"a" * 90_000, 431, "the headers have over"),
        (b"GET / HTTP/1.1\r\n" + b"A: a\r\n" * 129 + b"\r\n", 431, "over 128 headers"),
        (b"GET / HTTP/1.1\r\n" + (b"B: " + b"a" * 8_000 + b"\r\n") * 10, 431, "the headers have over"),
        (b"GET / HTTP/1.1\r\nHost: a\r\nhost: b\r\n\r\n", 400, "two Host"),
        (b"GET / HTTP/1.1\r\n\r\n", 400, "needs a Host"),
        (b"POST / HTTP/1.1\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n", 400, "Content-Length"),
        (
            b"POST / HTTP/1.1\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
            400,
            "Content-Length",
        ),
        (CHUNKED_HEAD.replace(b"chunked", b"gzip, chunked"), 501, "Transfer-Encoding"),
        (CHUNKED_HEAD.replace(b"Host", b"Transfer-Encoding: x\r\nHost"), 501, "Transfer-Encoding"),
        (CHUNKED_HEAD + b"xyz\r\n", 400, "chunk size"),
        (CHUNKED_HEAD + b"1;" + b"a" * 60_000, 400, "a line has over"),
        (CHUNKED_HEAD + b"0\r\n" + b"A: a\r\n" * 10_000, 400, "a line has over"),
    ],
    ids=lambda value: repr(value)[:40],
)
async def test_malformed_bytes_are_refused_after_earlier_requests_are_answered(data, status, cause):
    transport = await exchange(POST + data)
    first, _, second = transport.sent.partition(b"hello")
    assert first.startswith(b"HTTP/1.1 200 OK\r\n")
    assert second.startswith(b"HTTP/1.1 %d " % status)
    assert b"Connection: close" in second
    assert cause.encode() in second.partition(b"\r\n\r\n")[2]
    assert transport.is_closed


def raw_deflate(data):
    stream = zlib.compressobj(wbits=-15)
    return stream.compress(data) + stream.flush()


def encoded(encoding, body):
    return b"POST / HTTP/1.1\r\nHost: a\r\nContent-Encoding: %b\r\nContent-Length: %d\r\n\r\n%b" % (
        encoding,
        len(body),
        body,
    )


@pytest.mark.parametrize("size", [0, 1, 256 * 1024, 1_000_001])
@pytest.mark.parametrize(
    ("encoding", "compress"),
    [
        (b"gzip", gzip.compress),
        (b"GZIP", lambda data: gzip.compress(data[:7]) + gzip.compress(data[7:])),
        (b"deflate", zlib.compress),
        (b"deflate", raw_deflate),
        (b"identity", bytes),
    ],
)
async def test_a_compressed_body_is_whole(encoding, compress, size):
    body = (b"0123456789" * size)[:size]
    transport = await exchange(encoded(encoding, compress(body)))
    assert transport.sent.startswith(b"HTTP/1.1 200 ")
    assert transport.sent.partition(b"\r\n\r\n")[2] == body


@pytest.mark.parametrize(
    ("encoding", "body", "cause"),
    [
        (b"gzip", gzip.compress(b"a\nb\n", mtime=0)[:-4], b"ends early"),
        (b"gzip", gzip.compress(b"a\n", mtime=0) + b"text", b"isn't valid gzip"),
        (b"zstd", b"text", b"use gzip"),
    ],
)
async def test_a_damaged_body_is_refused_as_a_whole(encoding, body, cause):
    transport = await exchange(encoded(encoding, body))
    assert transport.sent.startswith(b"HTTP/1.1 400 ")
    assert cause in transport.sent


async def test_a_body_that_nobody_reads_pauses_the_socket():
    may_read = asyncio.Event()

    async def handle(connection, request):
        await may_read.wait()
        await echo(connection, request)

    connection, transport = connect(handle)
    data = encoded(b"identity", bytes(200_000))
    connection.data_received(data[:100_000])
    assert not transport.reads
    may_read.set()
    await asyncio.sleep(0)
    assert transport.reads
    connection.data_received(data[100_000:])
    await connection.task
    assert transport.sent.endswith(b"\r\n\r\n" + bytes(200_000))


@pytest.mark.parametrize(("rest", "is_closed"), [(b"lo", False), (b"", True)])
async def test_the_rest_of_a_refused_body_is_discarded_for_a_while(monkeypatch, rest, is_closed):
    async def refuse(connection, request):
        connection.respond(request, 413, b"")

    monkeypatch.setattr(limits, "LINGER_SECONDS", 30 if rest else 0)
    connection, transport = connect(refuse)
    connection.data_received(POST[:-2])
    task = connection.task
    await asyncio.sleep(0)
    assert transport.sent.startswith(b"HTTP/1.1 413 ")
    connection.data_received(rest)
    await task
    assert transport.is_closed == is_closed


async def test_a_client_that_reads_no_responses_is_disconnected(monkeypatch):
    monkeypatch.setattr(limits, "STALL_SECONDS", 0)
    connection, transport = connect()
    connection.pause_writing()
    connection.data_received(POST * 3)
    await connection.task
    assert (transport.sent.count(b"hello"), transport.is_closed) == (1, True)


@pytest.mark.parametrize(
    ("first_line", "header", "said", "is_closed"),
    [
        (b"POST / HTTP/1.0", b"A: a", b"Connection: close", True),
        (b"POST / HTTP/1.0", b"Connection: keep-alive", b"Connection: keep-alive", False),
        (b"POST / HTTP/1.1", b"Connection: close", b"Connection: close", True),
        (b"HEAD / HTTP/1.1", b"A: a", b"Content-Length: 5\r\nDate: Thu, 01 Jan 1970 00:00:00 GMT", False),
    ],
)
async def test_a_response_says_whether_the_connection_stays(first_line, header, said, is_closed):
    transport = await exchange(
        b"%b\r\nHost: a\r\n%b\r\nContent-Length: 5\r\n\r\nhello" % (first_line, header)
    )
    assert said in transport.sent
    assert transport.sent.endswith(b"\r\n\r\n" if first_line.startswith(b"HEAD") else b"hello")
    assert transport.is_closed == is_closed


async def test_a_chunked_request_of_http_1_0_is_the_connections_last():
    old = CHUNKED.replace(b"HTTP/1.1", b"HTTP/1.0\r\nConnection: keep-alive")
    transport = await exchange(old + POST)
    assert (transport.sent.count(b"hello"), transport.is_closed) == (1, True)


async def test_requests_are_answered_after_the_client_has_shut_down_its_sending_side():
    connection, transport = connect()
    connection.data_received(POST * 2)
    assert connection.eof_received()
    assert transport.sent == b"H"  # a client that has gone answers this with a reset
    while connection.task is not None:
        await connection.task
    assert transport.sent == (await exchange(POST)).sent * 2
    assert transport.is_closed


@pytest.mark.parametrize("data", [b"", POST[:20], POST[:-1]])
async def test_a_connection_without_a_whole_request_ends_with_its_input(data):
    connection, _ = connect()
    connection.data_received(data)
    assert not connection.eof_received()


STALLED = {
    "a body": encoded(b"identity", bytes(160_001))[:-1],
    "a compressed body": encoded(b"gzip", gzip.compress(bytes(60_000)))[:-1],
    "a head": b"GET / HTTP/1.1\r\n" + b"A: %b\r\n" % ("😀" + "a" * 7_000).encode() * 6,
}


@pytest.mark.parametrize("stalled", STALLED)
async def test_a_stalled_request_makes_room_for_one_that_arrives(stalled):
    admission = Admission(buffer_bytes=Limit(200_000, 0, 0, 0))
    (first, refused), (second, served) = connect(admission=admission), connect(admission=admission)
    first.data_received(STALLED[stalled])
    await asyncio.sleep(0)  # the handler reads what has arrived
    data = encoded(b"identity", bytes(70_000))
    second.data_received(data[:-1])
    await asyncio.sleep(0)
    second.data_received(data[-1:])
    await second.task
    while not (refused.is_closed or refused.sent):  # noqa: ASYNC110
        await asyncio.sleep(0)
    assert served.sent.startswith(b"HTTP/1.1 200 ")
    assert refused.is_closed if stalled == "a head" else refused.sent.startswith(b"HTTP/1.1 429 ")
    assert admission.buffer_bytes < 1_000


async def test_an_evicted_request_frees_its_memory_before_its_reader_has_a_turn():
    """A thousand readers may wait for a greedy caller's turn, each with the state of zlib."""
    parser, sizes = RequestParser(), []
    parser.feed(encoded(b"gzip", gzip.compress(bytes(1_000_000))))
    (request,) = parser.requests

    def evict(_):
        sizes.append(tracemalloc.get_traced_memory()[0])
        request.evict("too many bytes")
        sizes.append(tracemalloc.get_traced_memory()[0])

    tracemalloc.start()
    try:
        with pytest.raises(BackpressureError):
            await request.read(evict)
    finally:
        tracemalloc.stop()
    before, after = sizes
    assert after < 10_000 < 100_000 < before


async def test_the_date_follows_the_clock(monkeypatch):
    seconds = [0.0]
    monkeypatch.setattr(asyncio, "get_running_loop", lambda: SimpleNamespace(time=lambda: seconds[0]))
    date = DateHeader(lambda: int(seconds[0] * 10**9))
    monkeypatch.undo()
    assert date.line() == b"Date: Thu, 01 Jan 1970 00:00:00 GMT\r\n"
    seconds[0] = 1.25
    assert date.line() == b"Date: Thu, 01 Jan 1970 00:00:01 GMT\r\n"
