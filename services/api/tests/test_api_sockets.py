"""The SDK's WebSockets. aiohttp, whose WebSockets share no code with the server's, is the other client."""

import asyncio
import contextlib
import logging
import random

import aiohttp
import pytest

from tallymark import (
    AlertThreshold,
    AsyncClient,
    Draw,
    Event,
    Feature,
    MetricSchema,
    NotAllowedError,
)
from tallymark.connections.gateways import Gateways
from tallymark_framing.addresses import split_address
from tallymark_framing.identity import Identity
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol.errors import ErrorCode
from tallymark_protocol.messages import PROTOCOL_VERSION, FrameType, Hello, MetricList
from tallymark_protocol.wire.codec import decode_error, encode
from tallymark_protocol.wire.frames import HEADER, HEADER_BYTES

from .socket_ways import WAYS, url_of

pytestmark = pytest.mark.ci

ADMIN = "an administrator's key for tests"
SECRET = "the secret of this test's cluster"
GATEWAY = "/v1/socket/gateway"


@pytest.fixture
async def node(tmp_path):
    (tmp_path / "secret").write_text(SECRET)
    settings = Settings(
        port=0, data_dir=str(tmp_path / "data"), admin_key=ADMIN, cluster_secret_file=str(tmp_path / "secret")
    )
    async with dev.running(settings) as running:
        async with AsyncClient(running.address, key=ADMIN) as client:
            await client.metrics.create(MetricSchema(code="calls"))
            await client.features.create(Feature("api", draws=[Draw("calls")]))
            await client.grant("acme", "api", 10**6, id="plan")
            await client.keys.require()
        yield running


@pytest.fixture(params=WAYS)
def url(request, node, monkeypatch):
    return url_of(node, request.param, monkeypatch)


@pytest.fixture
async def http():
    async with aiohttp.ClientSession() as session:
        yield session


class Proxy:
    """Passes bytes on. `is_cut` is asked before each piece, and ends the connection instead."""

    def __init__(self, node):
        self._target = split_address(node.api_address)
        self.is_cut = lambda: False
        self.response = b""  # for new connections, in place of the server's
        self.responded = asyncio.Event()
        self.writers = []

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.url = f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_):
        self._server.close()
        self.cut()

    def cut(self):
        for writer in self.writers:
            writer.transport.abort()

    async def _serve(self, reader, writer):
        self.writers.append(writer)
        if response := self.response:
            if b"/query" in await reader.readuntil(b"\r\n\r\n"):
                self.responded.set()
            writer.write(response)
            writer.close()
            return
        far_reader, far_writer = await asyncio.open_connection(*self._target)
        await asyncio.gather(self._copy(reader, far_writer), self._copy(far_reader, writer))

    async def _copy(self, reader, writer):
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while (data := await reader.read(2**16)) and not self.is_cut():
                writer.write(data)


def bearer(credential):
    return {"Authorization": f"Bearer {credential}"}


def frame(kind, body, request_id=1):
    return HEADER.pack(len(body), kind, 0, 0, request_id, 0) + body


async def received(socket):
    data = await socket.receive_bytes(timeout=30)
    return HEADER.unpack_from(data)[1], data[HEADER_BYTES:]


async def greeted(http, url, credential=ADMIN):
    socket = await http.ws_connect(url + GATEWAY, headers=bearer(ADMIN), autoping=False)
    await socket.send_bytes(frame(FrameType.HELLO, encode(Hello(1, PROTOCOL_VERSION, "", [], credential)), 0))
    assert (await received(socket))[0] == FrameType.WELCOME
    return socket


async def test_large_requests_and_answers_pass_and_the_key_is_not_logged(url, caplog):
    caplog.set_level(logging.DEBUG)
    async with AsyncClient(url + "/", key=ADMIN) as client:
        ids = [f"{number:0100}" for number in range(20_000)]
        assert (await client.ingest_columns("calls", account_ids=[7] * len(ids), ids=ids)).ok
        assert [event.id async for event in client.list_events(7, 0, 2**62, metric_code="calls")] == ids
        assert await client.webhooks.list() == []
    assert "administrator" not in caplog.text


async def test_cut_connections_lose_and_double_nothing(node, url):
    rng, rounds = random.Random(1), 25
    async with Proxy(node) as proxy, AsyncClient(proxy.url, key=ADMIN) as client:
        thresholds = [AlertThreshold(code="large", value=100)]
        await client.metrics.create(MetricSchema(code="bytes", thresholds=thresholds))
        proxy.is_cut = lambda: rng.random() < 0.05
        async with client.alerts.subscribe(metric_codes="bytes", since={}) as alerts:
            for number in range(rounds):
                client.track(Event("acme", "calls"))
                assert await client.take("acme", "calls")
                assert (await client.ingest([Event(number, "bytes") for _ in range(100)])).ok
                assert (await client.query_realtime(number, "bytes")).total == 100
                assert (await anext(alerts)).account_id == number
        await client.flush()
        assert (await client.entitlement("acme", "api")).used == 2 * rounds
        assert len(proxy.writers) > 10


async def test_a_proxys_404_during_a_deployment_is_waited_out(node):
    async with Proxy(node) as proxy, AsyncClient(proxy.url, key=ADMIN) as client:
        proxy.response = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n"
        proxy.cut()
        calls = asyncio.gather(client.take("acme", "calls"), client.query_realtime(7, "calls"))
        await proxy.responded.wait()
        proxy.response = b""
        taken, usage = await calls
        assert (taken.allowed, usage.total) == (True, 0)


async def test_a_slow_proxy_does_not_advance_the_clients_time(node):
    """A host may hold a connection until its server has started: here for an hour of the client's clock."""
    now_ns = [0]
    async with Proxy(node) as proxy:
        proxy.is_cut = lambda: now_ns.append(3_600 * 10**9)
        gateways = Gateways(
            [proxy.url],
            loop := asyncio.get_running_loop(),
            random.Random(1),
            on_up=lambda: None,
            identity=Identity(ADMIN),
            clock_ns=lambda: now_ns[-1],
        )
        await gateways.wait_up(loop.time() + 30)
        assert gateways.now_ns() == gateways.link.connection.welcome.now_ns
        await gateways.close()


async def test_a_refused_key_is_no_outage(node, tmp_path):
    """An outage would allow the takes. Tracked events wait for a better key."""
    async with Proxy(node) as proxy, AsyncClient(node.address, key=ADMIN) as admin:
        key = (await admin.keys.create("app", ["ingest", "read"])).secret
        client = await AsyncClient(proxy.url, key=key, outbox=tmp_path / "outbox").connect()
        assert await client.take("acme", "calls")
        await admin.keys.revoke("app")
        for _ in range(2):  # on the open connection, and without one
            for account in ("acme", "new", 7):
                with pytest.raises(NotAllowedError, match="revoked"):
                    await client.take(account, "calls", otherwise=True, timeout=20)
                with pytest.raises(NotAllowedError, match="revoked"):
                    await client.query_realtime(account, "calls")
            proxy.cut()
        client.track(Event("acme", "calls"))
        assert await client.close(timeout=0.1) > 0
        async with AsyncClient(proxy.url, key=ADMIN, outbox=tmp_path / "outbox") as heir:
            await heir.flush()
            assert (await heir.entitlement("acme", "api")).used == 2


async def test_handshakes_that_are_refused(node, http):
    url = f"http://{node.api_address}"
    for path, headers, status in (
        (GATEWAY, {}, 401),
        (GATEWAY, bearer("tm_false"), 401),
        (GATEWAY, bearer(SECRET), 401),
        (GATEWAY, bearer(ADMIN) | {"Origin": "https://shop.example"}, 403),
        (f"{GATEWAY}?address={node.store_address}", bearer(ADMIN), 400),
        ("/v1/socket/store", bearer(ADMIN), 404),
        (GATEWAY, bearer(ADMIN) | {"Sec-WebSocket-Version": "8é"}, 400),
    ):
        with pytest.raises(aiohttp.WSServerHandshakeError) as raised:
            await http.ws_connect(url + path, headers=headers)
        assert raised.value.status == status, (path, headers)
    async with http.get(url + GATEWAY, headers=bearer(ADMIN)) as response:
        assert "pass `Upgrade` and `Connection` on" in (await response.json())["detail"]


async def test_no_page_uses_the_socket_of_an_open_server(node, http):
    url = f"http://{node.api_address}"
    async with AsyncClient(url, key=ADMIN) as client:
        await client.keys.require(False)
    for headers in ({"Origin": "null"}, {"Origin": "http://shop.example", "Host": "shop.example"}):
        with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
            await http.ws_connect(url + GATEWAY, headers=headers)
    async with AsyncClient(url) as client:
        assert await client.take("acme", "calls")


async def test_no_client_passes_for_a_node(url, http):
    async with await greeted(http, url, SECRET) as socket:
        await socket.send_bytes(frame(FrameType.CALL, encode(MetricList())))
        assert decode_error((await received(socket))[1]).code == ErrorCode.NOT_ALLOWED
    async with await greeted(http, url) as socket:
        await socket.send_bytes(frame(FrameType.APPEND, bytes(64)))
        assert (await received(socket))[0] == FrameType.ERROR
        await socket.send_bytes(frame(FrameType.REPLICATE, bytes(64), 0))
        assert (await socket.receive(30)).type is not aiohttp.WSMsgType.BINARY
    async with http.ws_connect(url + GATEWAY, headers=bearer(ADMIN)) as socket:
        await socket.send_bytes(b"GET / HTTP/1.1\r\n\r\n")  # the gateway's port would change its protocol
        assert (await received(socket))[0] == FrameType.ERROR


async def test_messages_are_one_stream_of_bytes(url, http, monkeypatch):
    monkeypatch.setattr("tallymark_runtime.server.connection._PONG_S", 0.0)
    call = frame(FrameType.CALL, encode(MetricList()))
    async with await greeted(http, url) as socket:
        await socket.send_bytes(call[:-1])
        assert (await received(socket))[0] == FrameType.PONG  # a slow line isn't a dead server
        await socket.ping(b"there?")
        assert (await socket.receive(30))[:2] == (aiohttp.WSMsgType.PONG, b"there?")
        await socket.send_bytes(call[-1:])
        assert (await received(socket))[0] == FrameType.RESULT
        await socket.send_str("text")
        assert (await socket.receive(30)).data == aiohttp.WSCloseCode.UNSUPPORTED_DATA
