"""Middleware that meters the requests of an ASGI application, such as one of FastAPI, Starlette or Django."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any, Final

import msgspec

from tallymark.answers.entitlements import Taken
from tallymark.client import AsyncClient
from tallymark.connections.account_numbers import Account
from tallymark_protocol.errors import InvalidRequestError, Reason
from tallymark_protocol.model import Event

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Scope, Receive, Send], Awaitable[None]]

_log = logging.getLogger("tallymark")

_SHUTDOWN: Final = frozenset({"lifespan.shutdown.complete", "lifespan.shutdown.failed"})


class MeteringMiddleware:
    """Counts each HTTP request before the application gets it, and responds with 429 if the account has too little left.

    The client needs no `connect`. The middleware closes it when the ASGI server shuts down. Errors of `take` and
    `track`, such as `OutboxFullError`, fail the request, so no request is served without being counted.

    Args:
        app: the application.
        client: one that belongs to no other event loop.
        account: returns the account of a request's ASGI scope, or None for a request that isn't metered.
        take: the metric of which each request takes 1, with `local=True`. It must draw on a feature.
        track: the metric of which each request that is served tracks 1, without a limit.
        timeout: in seconds, for a take that the server has to decide.
        otherwise: whether a request is served if the server doesn't decide in time, as in `take`. If not, the status is 503.
    """

    def __init__(
        self,
        app: Application,
        client: AsyncClient,
        *,
        account: Callable[[Scope], Account | None],
        take: str | None = None,
        track: str | None = None,
        timeout: float = 0.25,
        otherwise: bool = True,
    ) -> None:
        if not isinstance(client, AsyncClient):
            raise InvalidRequestError(f"the middleware needs an AsyncClient, not a {type(client).__name__}")
        if take == track:
            raise InvalidRequestError(
                "name a metric as take or as track, not as both: a take also stores its event"
            )
        self._app = app
        self._client = client
        self._account = account
        self._take = take
        self._track = track
        self._timeout = timeout
        self._otherwise = otherwise

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve or refuse a request."""
        if scope["type"] == "lifespan":
            await self._lifespan(scope, receive, send)
            return
        if scope["type"] == "http" and (account := self._account(scope)) is not None:
            if self._take is not None:
                taken = await self._client.take(
                    account, self._take, timeout=self._timeout, otherwise=self._otherwise, local=True
                )
                if taken.reason is Reason.NO_FEATURE:
                    raise InvalidRequestError(
                        f"{self._take!r} draws on no feature: pass it as track, not as take"
                    )
                if not taken:
                    await _refuse(taken, send)
                    return
            if self._track is not None:
                self._client.track(Event(account, self._track))
        await self._app(scope, receive, send)

    async def _lifespan(self, scope: Scope, receive: Receive, send: Send) -> None:
        has_listened = False

        async def listen() -> Message:
            nonlocal has_listened
            has_listened = True
            return await receive()

        async def close_first(message: Message) -> None:
            nonlocal has_listened
            has_listened = True
            if message["type"] in _SHUTDOWN:
                await self._client.close()
            await send(message)

        try:
            await self._app(scope, listen, close_first)
        except Exception:
            if has_listened:
                raise
            _log.debug("the application has no lifespan", exc_info=True)
        if not has_listened:  # as with Django. The last events would be lost if nobody closed the client
            for _ in ("startup", "shutdown"):
                await close_first({"type": f"{(await receive())['type']}.complete"})


async def _refuse(taken: Taken, send: Send) -> None:
    """Respond with a problem document (RFC 9457)."""
    status, detail = (
        (429, taken.message) if taken.is_certain else (503, "the limit can't be checked at present")
    )
    body = msgspec.json.encode({"status": status, "detail": detail})
    headers = [(b"content-type", b"application/problem+json"), (b"content-length", b"%d" % len(body))]
    if taken.retry_after is not None:
        headers.append((b"retry-after", b"%d" % taken.retry_after))
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})
