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
    """A WebSocket whose connection goes on counting for its caller. It carries a `ServedProtocol`.

    A large message is passed on in pieces, within the caller's time slices: it can hold 20,000 calls.
    """

    def __init__(self, admitted: AdmittedConnection, protocol: asyncio.Protocol) -> None:
        super().__init__(Protocol(Side.SERVER, max_size=MESSAGE_BYTES_MAX, logger=LIBRARY_LOG))
        self.admitted = admitted
        self._put_back_bytes = 0  # at the start of the next reads: they are decoded already
        admitted.set_protocol(self)
        self.connection_made(admitted)
        self.carry(protocol)

    def data_received(self, data: bytes) -> None:
        """Pass the complete messages on, and count the bytes of an incomplete one."""
        codec, admitted = self._codec, self.admitted
        if self._put_back_bytes:
            decoded, data = data[: self._put_back_bytes], data[self._put_back_bytes :]
            self._put_back_bytes -= len(decoded)
            self._carried.data_received(decoded)
            if self._put_back_bytes or admitted.is_closing():
                return
        codec.receive_data(data)
        self._deliver(codec.events_received())
        if (size := len(codec.reader.buffer)) != admitted.message_bytes:
            admitted.message_bytes = size
            admitted.count_buffers()

    def _pass_on(self, data: bytes) -> None:
        piece = self.admitted.put_back_rest(data)
        self._put_back_bytes = len(data) - len(piece)
        if self._put_back_bytes:
            self._carried.data_received(piece)  # a closing frame waits for the rest
        else:
            super()._pass_on(piece)

    @property
    def is_working(self) -> bool:
        """Whether the client waits for the server."""
        return cast("ServedProtocol", self._carried).is_working

    def evict(self, reason: str) -> None:
        """End the connection, to make room for others."""
        cast("ServedProtocol", self._carried).evict(reason)
