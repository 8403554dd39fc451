"""A port that serves HTTP: admits connections, closes those that stay idle, and shuts down gracefully."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import ssl
from collections.abc import Callable
from typing import Final

from tallymark_runtime.admission.callers import CallerId
from tallymark_runtime.admission.connections import Admission
from tallymark_runtime.admission.listener import Listener
from tallymark_runtime.http import limits
from tallymark_runtime.http.connection import Handlers, HttpConnection
from tallymark_runtime.system.stop_deadline import within_deadline

_SWEEP_SECONDS: Final = 5.0  # between two checks for idle connections


class HttpServer(Listener):
    """An HTTP server. Start it like any `Listener`, and end it with `shut_down`.

    Args:
        handlers: answer the requests.
        admission: of the process.
        context: encrypts the connections; None: they aren't encrypted.
        stranger: returns for whom a connection counts until `Handlers.identify` knows better.
        new_connection: creates the protocol of a connection.

    Attributes:
        connections: those that are open.
    """

    def __init__(
        self,
        handlers: Handlers,
        admission: Admission,
        context: ssl.SSLContext | None,
        stranger: Callable[[], CallerId],
        new_connection: Callable[[Handlers, set[HttpConnection]], HttpConnection] = HttpConnection,
    ) -> None:
        self.connections: set[HttpConnection] = set()
        super().__init__(
            admission, functools.partial(new_connection, handlers, self.connections), context, stranger
        )
        self._sweeper = self._loop.call_later(_SWEEP_SECONDS, self._sweep, self._loop.time())

    async def shut_down(self, grace_s: float) -> None:
        """Stop listening, and give the requests in progress so long to finish."""
        self.close()
        self._sweeper.cancel()
        requests = [connection.wait_answered() for connection in self.connections]
        for connection in self.connections:
            connection.close()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_deadline(grace_s)):
                await asyncio.gather(*requests, return_exceptions=True)

    def _sweep(self, last_s: float) -> None:
        """Close the connections on which no request, or only half of one, has come for long."""
        now = self._loop.time()
        self._sweeper = self._loop.call_later(_SWEEP_SECONDS, self._sweep, now)
        if now - last_s > 2 * _SWEEP_SECONDS:
            return  # the process was paused, and requests may wait unread
        for connection in self.connections:
            if now - connection.quiet_since > limits.IDLE_SECONDS:
                connection.abort()
            elif connection.task is None:
                connection.control_flow()  # counts a short response that its client doesn't read
