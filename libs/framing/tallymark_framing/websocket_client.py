"""Opens a link's WebSocket, and turns an HTTP response that refuses it into an error."""

from __future__ import annotations

import asyncio
import contextlib

import msgspec
from websockets.client import ClientProtocol
from websockets.http11 import Response
from websockets.uri import parse_uri

from tallymark_framing.link import Link
from tallymark_framing.websocket import LIBRARY_LOG, MESSAGE_BYTES_MAX, WebSocket
from tallymark_protocol.errors import (
    BackpressureError,
    ErrorCode,
    NotAllowedError,
    RemoteProtocolError,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.permissions import KEY_REQUIRED


class _Problem(msgspec.Struct):
    """The part of the API's error document that tells it from a proxy's page."""

    code: str
    detail: str


class ClientWebSocket(WebSocket):
    """The client's end of a WebSocket. A failed handshake fails the link."""

    def __init__(self, url: str, credential: str, link: Link) -> None:
        codec = ClientProtocol(parse_uri(url), max_size=MESSAGE_BYTES_MAX, logger=LIBRARY_LOG)
        super().__init__(codec)
        request = codec.connect()
        request.headers["User-Agent"] = "tallymark-python"  # some firewalls refuse a request without one
        if credential:
            request.headers["Authorization"] = f"Bearer {credential}"
        codec.send_request(request)
        self._has_credential = bool(credential)
        self._waiting: Link | None = link  # None once the handshake has succeeded

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the HTTP request."""
        super().connection_made(transport)
        self._flush()

    def data_received(self, data: bytes) -> None:
        """Read the HTTP response, and then messages."""
        codec, link = self._codec, self._waiting
        codec.receive_data(data)
        if link is None:
            self._deliver(codec.events_received())
        elif codec.handshake_exc is not None:
            link.fail(self._error(link.address))
            self.abort()
        elif events := codec.events_received():
            self._waiting = None
            self.carry(link)
            self._deliver(events[1:])

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail the link. The body of a refusal may end only here."""
        super().connection_lost(exc)
        if (link := self._waiting) is not None:
            for event in self._codec.events_received():
                if isinstance(event, Response):
                    link.fail(self._refusal(link.address, event))
            link.connection_lost(exc)

    def _error(self, url: str) -> TallymarkError:
        for event in self._codec.events_received():
            if isinstance(event, Response):
                return self._refusal(url, event)
        return RemoteProtocolError(f"{url} doesn't answer in HTTP: give the URL of Tallymark's HTTP API")

    def _refusal(self, url: str, response: Response) -> TallymarkError:
        status, detail = response.status_code, ""
        with contextlib.suppress(ValueError, msgspec.DecodeError, RecursionError):
            detail = msgspec.json.decode(response.body or b"", type=_Problem).detail[:500]
        text = f"{url} answered with status {status}" + (f": {detail}" if detail else "")
        if status == 401 and detail:
            return NotAllowedError(detail if self._has_credential else KEY_REQUIRED)
        if status in {401, 403}:
            return NotAllowedError(text)
        if status == 429:
            return BackpressureError(text)
        if status >= 500 or status == 408:
            return UnavailableError(text, code=ErrorCode.CLOSED)
        if locations := response.headers.get_all("Location"):
            text += f", and the client follows no redirect, here to {locations[0]!r:.200}"
        elif status == 400 and not detail and url.startswith("http:"):
            text += "; if that port has TLS, write https://"
        elif status == 404 or not detail:
            text += "; give the URL of a Tallymark server of this release, without a route"
        return RemoteProtocolError(text)
