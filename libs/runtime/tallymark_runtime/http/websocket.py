"""The server's end of a WebSocket: answers the HTTP handshake, and takes the connection over."""

from __future__ import annotations

import asyncio
from typing import Final, cast

from websockets.datastructures import Headers
from websockets.exceptions import InvalidHandshake
from websockets.http11 import Request as Handshake
from websockets.protocol import Protocol, Side
from websockets.server import ServerProtocol

from tallymark_framing.websocket import LIBRARY_LOG, MESSAGE_BYTES_MAX, WebSocket
from tallymark_protocol.errors import InvalidRequestError
from tallymark_runtime.admission.connections import AdmittedConnection, ServedProtocol
from tallymark_runtime.http.connection import header_lines
from tallymark_runtime.http.request import Request

_HEADERS: Final = ("Connection", "Upgrade", "Sec-WebSocket-Key", "Sec-WebSocket-Version")


def accepting_headers(request: Request) -> bytes:
    """Return the header lines of the response that opens a WebSocket. Raises InvalidRequestError."""
    try:
        headers = Headers((name, value) for name in _HEADERS for value in request.headers.getall(name, ()))
        handshake = Handshake(request.raw_path, headers, request.method)
        proof, _, _ = ServerProtocol(logger=LIBRARY_LOG).process_request(handshake)
    except (InvalidHandshake, ValueError) as error:
        raise InvalidRequestError(f"this isn't a valid WebSocket handshake: {str(error)!a:.200}") from None
    return header_lines({"Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Accept": proof})


class ServedWebSocket(WebSocket):
    """A WebSocket whose connection goes on counting for its caller. It carries a `ServedProtocol`."""

    def __init__(self, admitted: AdmittedConnection, protocol: asyncio.Protocol) -> None:
        super().__init__(Protocol(Side.SERVER, max_size=MESSAGE_BYTES_MAX, logger=LIBRARY_LOG))
        self.admitted = admitted
        admitted.set_protocol(self)
        self.connection_made(admitted)
        self.carry(protocol)

    def data_received(self, data: bytes) -> None:
        """Pass the complete messages on, and count the bytes of an incomplete one."""
        codec, admitted = self._codec, self.admitted
        codec.receive_data(data)
        self._deliver(codec.events_received())
        if (size := len(codec.reader.buffer)) != admitted.message_bytes:
            admitted.message_bytes = size
            admitted.count_buffers()

    @property
    def is_working(self) -> bool:
        """Whether the client waits for the server."""
        return cast("ServedProtocol", self._carried).is_working

    def evict(self, reason: str) -> None:
        """End the connection, to make room for others."""
        cast("ServedProtocol", self._carried).evict(reason)
