"""The one public port of `tallymark serve`, from the start of the process until the API takes it over.

A recovery can take minutes, and a host restarts a process that doesn't answer its health check. So the port
answers health checks at once. All other requests get 503 until the definitions are applied: a take must not
be decided by the limits of an earlier deployment.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
import ssl
import threading
from collections.abc import AsyncIterator
from concurrent.futures import Future
from typing import Final

import msgspec

from tallymark_api.server.handlers import describe_fault
from tallymark_api.server.probes import HEALTH_PATHS, Probes
from tallymark_documents.problems import headers_of, problem_of
from tallymark_framing.addresses import join_address
from tallymark_node.protection import HOSTS_EVERYWHERE
from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.admission.callers import ANONYMOUS_CALLERS
from tallymark_runtime.admission.connections import Admission
from tallymark_runtime.http.connection import Handlers, HttpConnection, header_lines
from tallymark_runtime.http.request import Request
from tallymark_runtime.http.server import HttpServer
from tallymark_runtime.monitoring.readiness import Readiness
from tallymark_runtime.network.listeners import inherited_address, listen

_LAST_ANSWERS_S: Final = 0.5


class PublicPort:
    """A listening socket whose callers are told that the server is starting. Made by `opened`."""

    def __init__(self, listening: socket.socket, context: ssl.SSLContext | None) -> None:
        self.number: int = listening.getsockname()[1]
        self._socket = listening
        self._leaving: Future[None] = Future()
        # A thread with its own loop, because the recovery blocks the server's loop.
        self._thread = threading.Thread(
            target=asyncio.run, args=(self._answer_until_left(context),), name="public-port", daemon=True
        )
        self._thread.start()

    def share(self) -> str:
        """Return an address by which `listen` gets its own descriptor of the socket."""
        return inherited_address(os.dup(self._socket.fileno()))

    async def leave(self) -> None:
        """Stop answering. New connections wait for the API."""
        if not self._leaving.done():
            self._leaving.set_result(None)
            await asyncio.to_thread(self._thread.join)

    async def _answer_until_left(self, context: ssl.SSLContext | None) -> None:
        handlers = Handlers(_answer_starting, _identify, describe_fault=describe_fault)
        server = HttpServer(handlers, Admission(), context, lambda: ANONYMOUS_CALLERS)
        server.serve(self._socket, is_shared=False)
        await asyncio.wrap_future(self._leaving)
        await server.shut_down(_LAST_ANSWERS_S)
        for connection in list(server.connections):
            connection.abort()
        await asyncio.sleep(0)  # transports close their sockets in the loop's next iteration


@contextlib.asynccontextmanager
async def opened(host: str, number: int, context: ssl.SSLContext | None) -> AsyncIterator[PublicPort]:
    """Listen. Raises UnavailableError."""
    # The private networks of Fly and Railway have IPv6.
    is_dual_stack = host in HOSTS_EVERYWHERE and socket.has_dualstack_ipv6()
    try:
        listening, _ = await listen(join_address("::" if is_dual_stack else host, number))
    except OSError as error:
        reason = error.strerror if isinstance(error, socket.gaierror) else os.strerror(error.errno or 0)
        advice = "; choose another port with PORT or --port" * (
            error.errno in {errno.EADDRINUSE, errno.EACCES}
        )
        text = f"can't listen on {join_address(host, number)}: {str(reason).lower()}{advice}"
        raise UnavailableError(text, retriable=False) from None
    port = PublicPort(listening, context)
    try:
        yield port
    finally:
        await port.leave()


def _identify(request: Request) -> None:
    request.caller_id = ANONYMOUS_CALLERS


async def _answer_starting(connection: HttpConnection, request: Request) -> None:
    request.keeps_alive = False  # the client's next request must be able to reach the API
    headers = {"Cache-Control": "no-store"}
    if request.raw_path in HEALTH_PATHS:
        status, body, headers["Content-Type"] = Probes(Readiness()).health(request.raw_path)
    else:
        found = problem_of(UnavailableError("the server is starting: if that lasts, its log says why"))
        status, body = found.status, msgspec.json.encode(found) + b"\n"
        headers |= {"Content-Type": "application/problem+json", **headers_of(found)}
    connection.respond(request, status, header_lines(headers), body)
