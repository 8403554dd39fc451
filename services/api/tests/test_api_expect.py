"""`Expect: 100-continue`: a client that waits with its body until the server asks for the body."""

import json
import socket

import pytest

HEAD = b"POST /v1/events HTTP/1.1\r\nHost: localhost\r\nExpect: 100-Continue\r\nContent-Length: "


@pytest.fixture
def connection(api):
    """Return a connection, as a file that can be written and read."""
    assert api("POST", "/v1/metrics", {"code": "calls"})[0] in {200, 201}
    host, port = api.address.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=30) as found, found.makefile("rwb") as file:
        yield file


def send(connection, data):
    """Send bytes, and return the first line of the answer with its headers."""
    connection.write(data)
    connection.flush()
    status = connection.readline()
    headers = {}
    while line := connection.readline().strip():
        name, _, value = line.partition(b": ")
        headers[name.lower()] = value
    return status, headers


def test_a_body_is_asked_for(connection):
    """The next request on the connection is answered as ever."""
    body = json.dumps({"account": "acme", "metric": "calls"}).encode()
    for _ in range(2):
        assert send(connection, HEAD + b"%d\r\n\r\n" % len(body)) == (b"HTTP/1.1 100 Continue\r\n", {})
        status, headers = send(connection, body)
        assert status == b"HTTP/1.1 200 OK\r\n"
        assert json.loads(connection.read(int(headers[b"content-length"])))["stored"] == 1


def test_a_refused_request_needs_no_body(connection):
    """The connection ends: whatever came next could be the body, or another request."""
    status, headers = send(connection, HEAD + b"99999999999\r\n\r\n")
    assert (status.split()[1], headers[b"connection"]) == (b"413", b"close")


def test_a_client_that_sends_its_body_at_once_is_not_asked(connection):
    """HTTP/1.0 knows no such question."""
    body = b'{"account": "acme", "metric": "calls"}'
    old = HEAD.replace(b"1.1", b"1.0")
    assert send(connection, old + b"%d\r\n\r\n" % len(body) + body)[0].split()[1] == b"200"
