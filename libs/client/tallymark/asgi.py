"""Middleware that meters the requests of an ASGI application, such as one of FastAPI, Starlette or Django."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any, Final

from tallymark.client import AsyncClient
from tallymark.connections.account_numbers import Account
from tallymark.middleware import (
    BODY_HEADERS,
    FORGED_PREFLIGHT,
    SERVER_ERROR,
    Charge,
    Options,
    Response,
    is_metered,
)
from tallymark_protocol.errors import InvalidRequestError

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Scope, Receive, Send], Awaitable[None]]

_log = logging.getLogger("tallymark")

_SHUTDOWN: Final = frozenset({"lifespan.shutdown.complete", "lifespan.shutdown.failed"})
_OK: Final = 200


class MeteringMiddleware:
    """Counts each HTTP request before the application gets it.

    Responds with 429 if the account has too little left.

    The client needs no `connect`. When the ASGI server shuts down, the middleware stores the client's events
    and releases its shares. Errors of `take` and `track`, such as `OutboxFullError`, fail the request, so no
    request is served without being counted. A browser's preflight costs nothing, and its response has no
    body.

    Args:
        app: the application.
        client: one that belongs to no other event loop.
        account: returns the account of a request's ASGI scope. None or "" stands for a request that isn't
            metered.
        take: the metric of which each request takes 1, with `local=True`. It must draw on a feature.
        track: the metric of which each request that is served tracks 1, without a limit.
        timeout: in seconds, for a take that the server has to decide, as in `take`. The default is 0.25, or 1
            with `otherwise=False`.
        otherwise: whether a request is served in an outage, as in `take`. If not, the status is 503. So is
            the status of a request that an overloaded server doesn't decide.
        refund_errors: whether a request costs nothing if its status is 500 or above, or it raises before it
            has a status.
        websockets: whether the handshake of a WebSocket is a request.
    """

    def __init__(
        self,
        app: Application,
        client: AsyncClient,
        *,
        account: Callable[[Scope], Account | None],
        take: str | None = None,
        track: str | None = None,
        timeout: float | None = None,
        otherwise: bool = True,
        refund_errors: bool = False,
        websockets: bool = False,
    ) -> None:
        if not isinstance(client, AsyncClient):
            raise InvalidRequestError(f"the middleware needs an AsyncClient, not a {type(client).__name__}")
        self._app = app
        self._client = client
        client._connects_itself = True
        self._account = account
        self._options = Options(take, track, timeout, otherwise, refund_errors).checked()
        self._metered = {"http", "websocket"} if websockets else {"http"}
        self._has_started = False  # by the lifespan or, in a mounted application, by the first request

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve or refuse a request."""
        if not self._has_started or scope["type"] == "lifespan":
            self._has_started = True
            self._watch_outbox()
        if scope["type"] == "lifespan":
            await self._lifespan(scope, receive, send)
        elif scope["type"] not in self._metered:
            await self._app(scope, receive, send)
        elif (
            scope.get("method") == "OPTIONS"
            and {b"origin", b"access-control-request-method"} <= dict(scope["headers"]).keys()
        ):
            await self._preflight(scope, receive, send)
        elif is_metered(account := self._account(scope)):
            await self._meter(account, scope, receive, send)
        else:
            await self._app(scope, receive, send)

    async def _meter(self, account: Account, scope: Scope, receive: Receive, send: Send) -> None:
        client, options, taken = self._client, self._options, None
        charge = Charge(client, options, account, client.track)
        if charge.request is not None:
            taken = charge.take_locally(client._start_local_takes()) or await client._take_beside_shares(
                charge.request, options.otherwise, options.timeout
            )
        if (refusal := charge.admit(taken)) is not None:
            await _respond(refusal, scope, send)
            return
        if not options.refund_errors:
            await self._app(scope, receive, send)
            return

        async def conclude_first(message: Message) -> None:
            charge.conclude(message.get("status", _OK))
            await send(message)

        async def notice_hang_up() -> Message:
            message = await receive()
            if message["type"] == "http.disconnect":  # the error that follows is no fault of the application
                charge.conclude(_OK)
            return message

        try:
            await self._app(scope, notice_hang_up, conclude_first)
        except Exception:
            charge.conclude(SERVER_ERROR)
            raise
        finally:
            charge.conclude(_OK)  # the reader has hung up

    async def _preflight(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Let the application answer without a body: anybody can make a request look like a preflight."""
        sent = dict(scope["headers"])
        if sent.get(b"content-length", b"0") != b"0" or b"transfer-encoding" in sent:
            await _respond(FORGED_PREFLIGHT, scope, send)
            return

        async def send_head(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = [
                    pair
                    for pair in message.get("headers", ())
                    if pair[0].decode("latin-1").lower() not in BODY_HEADERS
                ]
                await send({"type": "http.response.start", "status": message["status"], "headers": headers})
                await send({"type": "http.response.body", "body": b""})

        await self._app(scope, receive, send_head)

    # ------------------------------------------------------------ the server's end

    async def _lifespan(self, scope: Scope, receive: Receive, send: Send) -> None:
        has_listened = False

        async def listen() -> Message:
            nonlocal has_listened
            has_listened = True
            return await receive()

        async def finish_first(message: Message) -> None:
            nonlocal has_listened
            has_listened = True
            if message["type"] in _SHUTDOWN:
                await self._client._disconnect(is_last=True)
            await send(message)

        try:
            await self._app(scope, listen, finish_first)
        except Exception:
            if has_listened:
                raise
            _log.debug("the application has no lifespan", exc_info=True)
        if not has_listened:  # as with Django
            for _ in ("startup", "shutdown"):
                await finish_first({"type": f"{(await receive())['type']}.complete"})

    def _watch_outbox(self) -> None:
        """Begin to send what dead workers leave in the outbox, if the client has one."""
        if self._client._track_options.outbox is not None and not self._client._closed:
            self._client._start_tracker()


async def _respond(response: Response, scope: Scope, send: Send) -> None:
    kind = "http" if scope["type"] == "http" else "websocket.http"
    if kind != "http" and "websocket.http.response" not in (scope.get("extensions") or ()):
        await send({"type": "websocket.close", "code": 1008})  # the server responds with 403
        return
    headers = [(name.encode(), value.encode()) for name, value in response.headers]
    await send({"type": f"{kind}.response.start", "status": response.status, "headers": headers})
    await send({"type": f"{kind}.response.body", "body": response.body})
