"""A client with a URL: which URLs it takes, and what it makes of a proxy's responses."""

import asyncio

import pytest

from tallymark import AsyncClient, InvalidRequestError, NotAllowedError, UnavailableError
from tallymark_framing.addresses import open_link
from tallymark_framing.identity import NOBODY
from tallymark_framing.link import LinkOptions, LinkOwner
from tallymark_framing.urls import socket_route, split_url
from tallymark_protocol.errors import BackpressureError, RemoteProtocolError
from tallymark_protocol.messages import Hello


@pytest.mark.parametrize(
    ("addresses", "options", "text"),
    [
        ("http://usage.example", {"key": "tm_x"}, "unencrypted"),
        ("http://localhost", {"tls": True}, "must begin with https"),
        ("https://usage.example", {"tls": False}, "always encrypted"),
        ("https://me:hunter2@usage.example", {}, "^a server's URL has no user"),
        ("https://usage.example", {"key": "tm_x\r\nX: y"}, "printable ASCII"),
        ("https://", {}, "is not an address"),
        ("https://usage.example:http", {}, "is not an address"),
        (["https://usage.example", "localhost:7001"], {}, "one kind"),
        (["https://usage.example", "http://localhost"], {}, "one kind"),
    ],
)
def test_urls_that_are_refused(addresses, options, text):
    with pytest.raises(InvalidRequestError, match=text):
        AsyncClient(addresses, **options)


def test_a_url_keeps_a_proxys_prefix():
    url = split_url("https://[::1]/usage/")
    assert url[:3] == ("::1", 443, True)
    assert url.socket_url(socket_route("query", 2)) == "wss://[::1]/usage/v1/socket/query?choice=2"


@pytest.mark.parametrize(
    ("response", "kind", "text"),
    [
        (b"HTTP/1.1 502 Bad Gateway\r\n\r\n<html>", UnavailableError, "status 502"),
        (b"HTTP/1.1 429 Slow\r\nContent-Length: 0\r\n\r\n", BackpressureError, "status 429"),
        (
            (
                b"HTTP/1.1 401 No\r\nTransfer-Encoding: chunked\r\n\r\n"
                b'19\r\n{"code":"c","detail":"d"}\r\n0\r\n\r\n'
            ),
            NotAllowedError,
            "set TALLYMARK_KEY",
        ),
        (b"HTTP/1.1 403 Forbidden\r\n\r\n\xff", NotAllowedError, "status 403"),
        (b"HTTP/1.1 308 Moved\r\nLocation: https://b\r\n\r\n", RemoteProtocolError, "here to 'https://b'"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi", RemoteProtocolError, "URL of a Tallymark server"),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n<html>", RemoteProtocolError, "write https://"),
        (b"SSH-2.0\r\n", RemoteProtocolError, "doesn't answer in HTTP"),
        (b"", UnavailableError, "was lost"),
    ],
)
async def test_a_response_that_is_no_websocket_says_why(response, kind, text):
    async def respond(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(response)
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(kind, match=text):
            await open_link(
                url, Hello(1, 1), owner=LinkOwner(), options=LinkOptions(), timeout_s=30, identity=NOBODY
            )
