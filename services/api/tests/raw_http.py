"""A server in the test's own loop, and a client whose requests all arrive in one turn of that loop."""

import asyncio
import contextlib
import json
import re
from typing import NamedTuple

from tallymark import AsyncClient
from tallymark_node import dev
from tallymark_node.config import Settings

ADMIN = "an administrator's key for tests"


def request(path, document=None, key=ADMIN, **headers):
    """Return a request. A document of bytes is sent as it is, and a list repeats a header."""
    body = (
        document
        if isinstance(document, bytes)
        else b""
        if document is None
        else json.dumps(document).encode()
    )
    fields = {"Host": "localhost", "Authorization": key and f"Bearer {key}"}
    if document is not None:
        fields |= {"Content-Type": "application/json", "Content-Length": len(body)}
    fields |= {name.replace("_", "-"): value for name, value in headers.items()}
    lines = "".join(
        f"{name}: {one}\r\n"
        for name, value in fields.items()
        for one in (value if isinstance(value, list) else [value])
        if one is not None
    )
    return f"{'GET' if document is None else 'POST'} {path} HTTP/1.1\r\n{lines}\r\n".encode() + body


class Response(NamedTuple):
    head: bytes
    body: bytes

    @property
    def status(self):
        return int(self.head.split()[1])

    @property
    def document(self):
        return json.loads(self.body)


async def read_response(reader):
    head = await reader.readuntil(b"\r\n\r\n")
    length = re.search(rb"Content-Length: (\d+)", head)
    return Response(head, await reader.readexactly(int(length[1])) if length else b"")


class Server:
    def __init__(self, node, client):
        self.node, self.client, self.connections = node, client, []

    @property
    def service(self):
        return self.node.http._service

    async def connect(self, count):
        """Have so many connections that the server has accepted."""
        self.connections = [one for one in self.connections if not (one[0].at_eof() or one[1].is_closing())]
        while len(self.connections) < count:
            reader, writer = await asyncio.open_connection(*self.node.api_address.split(":"))
            writer.write(b"OPTIONS / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            await read_response(reader)
            self.connections.append((reader, writer))

    async def start(self, requests):
        """Send each request on a connection of its own, and return the tasks that read the responses."""
        await self.connect(len(requests))
        for data, (_, writer) in zip(requests, self.connections, strict=False):
            writer.write(data)
        return [asyncio.create_task(read_response(reader)) for reader, _ in self.connections[: len(requests)]]

    async def ask(self, *requests):
        async with asyncio.timeout(30):
            return await asyncio.gather(*await self.start(requests))


@contextlib.asynccontextmanager
async def running(folder, **settings):
    async with (
        dev.running(Settings(port=0, data_dir=str(folder), admin_key=ADMIN, **settings)) as node,
        AsyncClient(node.address, key=ADMIN) as client,
    ):
        server = Server(node, client)
        await server.connect(1)
        try:
            yield server
        finally:
            for _, writer in server.connections:
                writer.close()
