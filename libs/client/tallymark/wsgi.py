"""Middleware that meters the requests of a WSGI application, such as one of Django or Flask."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from http import HTTPStatus
from typing import Any, Final
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from tallymark.blocking import Client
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

_OK: Final = 200


class MeteringMiddleware:
    """Counts each request before the application gets it.

    Responds with 429 if the account has too little left.

    The arguments and the rules are those of `tallymark.asgi.MeteringMiddleware`, but `client` is a `Client`,
    and `account` gets a request's WSGI environment. The handshake of a WebSocket is a request like any other.
    """

    def __init__(
        self,
        app: WSGIApplication,
        client: Client,
        *,
        account: Callable[[WSGIEnvironment], Account | None],
        take: str | None = None,
        track: str | None = None,
        timeout: float | None = None,
        otherwise: bool = True,
        refund_errors: bool = False,
    ) -> None:
        if not isinstance(client, Client):
            raise InvalidRequestError(f"the middleware needs a Client, not a {type(client).__name__}")
        self._app = app
        self._client = client
        self._account = account
        self._options = Options(take, track, timeout, otherwise, refund_errors).checked()
        client._restarts = client._async._connects_itself = True
        client._watch_outbox()

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        """Serve or refuse a request."""
        if (
            environ.get("REQUEST_METHOD") == "OPTIONS"
            and {"HTTP_ORIGIN", "HTTP_ACCESS_CONTROL_REQUEST_METHOD"} <= environ.keys()
        ):
            return self._preflight(environ, start_response)
        if not is_metered(account := self._account(environ)):
            return self._app(environ, start_response)
        client, options, taken = self._client, self._options, None
        charge = Charge(client._async, options, account, client.track)
        if charge.request is not None:
            taken = charge.take_locally(client._start_local_takes()) or client._wait(
                client._async._take_beside_shares(charge.request, options.otherwise, options.timeout)
            )
        if (refusal := charge.admit(taken)) is not None:
            return _respond(refusal, start_response)
        if not options.refund_errors:
            return self._app(environ, start_response)
        return _ChargedResponse(charge, start_response).of(self._app, environ)

    def _preflight(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        """Let the application answer without a body: anybody can make a request look like a preflight."""
        if environ.get("CONTENT_LENGTH", "") not in {"", "0"} or "HTTP_TRANSFER_ENCODING" in environ:
            return _respond(FORGED_PREFLIGHT, start_response)
        is_started = False

        def start_head(status: str, headers: list[tuple[str, str]], *error: Any) -> Callable[[bytes], object]:
            nonlocal is_started
            is_started = True
            start_response(status, [pair for pair in headers if pair[0].lower() not in BODY_HEADERS], *error)
            return len  # as `write`, it drops the bytes

        body = self._app(environ, start_head)
        try:
            for _ in () if is_started else body:  # a generator starts its response with its first piece
                if is_started:
                    break
        finally:
            _close(body)
        return [b""]


class _ChargedResponse:
    """An application's response, which tells the request's charge its status before anything is sent.

    Until its first piece, an application may still fail, or replace its status.
    """

    def __init__(self, charge: Charge, start_response: StartResponse) -> None:
        self._charge = charge
        self._start_response = start_response
        self._status = _OK
        self._body: Iterable[bytes] = ()

    def of(self, app: WSGIApplication, environ: WSGIEnvironment) -> Iterable[bytes]:
        """Call the application."""
        try:
            self._body = app(environ, self._start)
        except BaseException:
            self._charge.conclude(SERVER_ERROR)
            raise
        wrapper = environ.get("wsgi.file_wrapper")
        if isinstance(self._body, list) or (isinstance(wrapper, type) and isinstance(self._body, wrapper)):
            self._charge.conclude(self._status)  # servers treat these bodies specially
            return self._body
        return self

    def _start(self, status: str, headers: list[tuple[str, str]], *error: Any) -> Callable[[bytes], object]:
        write = self._start_response(status, headers, *error)
        self._status = int(status[:3])

        def conclude_first(data: bytes) -> object:
            self._charge.conclude(self._status)
            return write(data)

        return conclude_first

    def __iter__(self) -> Iterator[bytes]:
        try:
            for piece in self._body:
                self._charge.conclude(self._status)
                yield piece
        except GeneratorExit:
            raise
        except BaseException:
            self._charge.conclude(SERVER_ERROR)
            raise
        self._charge.conclude(self._status)

    def close(self) -> None:
        """End the response, also if its reader has hung up."""
        try:
            self._charge.conclude(self._status)
        finally:
            _close(self._body)


def _close(body: Iterable[bytes]) -> None:
    if (close := getattr(body, "close", None)) is not None:
        close()


def _respond(response: Response, start_response: StartResponse) -> list[bytes]:
    start_response(f"{response.status} {HTTPStatus(response.status).phrase}", response.headers.copy())
    return [response.body]
