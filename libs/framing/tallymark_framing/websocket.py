"""Carries a connection's bytes in binary WebSocket messages (ADR 65).

`WebSocket` stands between a socket's transport and the protocol that uses it, as TLS does. The messages form
one stream, so their boundaries mean nothing. The sans-I/O layer of `websockets` encodes and parses them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from typing import Any, Final, cast

from websockets.frames import CloseCode, Opcode
from websockets.protocol import Protocol, State

from tallymark_framing.endpoint import BodyPiece

MESSAGE_BYTES: Final = 64 * 1024  # longer writes are split
MESSAGE_BYTES_MAX: Final = 1024 * 1024  # of a received message

# At lower levels the library logs headers and messages, and with them the key.
LIBRARY_LOG: Final = logging.getLogger("tallymark.websockets")
LIBRARY_LOG.setLevel(logging.WARNING)

_OPEN: Final = State.OPEN
_BINARY, _CONTINUATION = Opcode.BINARY, Opcode.CONT
_NOBODY: Final = asyncio.Protocol()
_PASSED_ON: Final = (
    "abort",
    "get_extra_info",
    "get_write_buffer_size",
    "is_closing",
    "pause_reading",
    "resume_reading",
    "set_write_buffer_limits",
)


class WebSocket(asyncio.Protocol, asyncio.Transport):
    """One end of a WebSocket: the protocol of its socket, and the transport of the protocol it carries."""

    def __init__(self, codec: Protocol) -> None:
        self._codec = codec
        self._socket: asyncio.Transport
        self._carried = _NOBODY

    def carry(self, protocol: asyncio.Protocol) -> None:
        """Become the transport of a protocol, once the HTTP handshake is done."""
        self._carried = protocol
        protocol.connection_made(self)

    # ------------------------------------------------------------ the socket's protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Take the socket's transport."""
        self._socket = cast("asyncio.Transport", transport)
        for name in _PASSED_ON:
            setattr(self, name, getattr(transport, name))

    def data_received(self, data: bytes) -> None:
        """Pass the complete messages on, in one piece."""
        codec = self._codec
        codec.receive_data(data)
        self._deliver(codec.events_received())

    def _deliver(self, frames: list[Any]) -> None:
        codec, payloads = self._codec, []
        for frame in frames:
            if frame.opcode is _BINARY or frame.opcode is _CONTINUATION:
                payloads.append(frame.data)
            elif frame.opcode is Opcode.TEXT:
                codec.fail(CloseCode.UNSUPPORTED_DATA, "send binary messages")
                break
        if codec.state is _OPEN and len(payloads) < len(frames):  # a ping needs its pong
            self._flush()
        self._pass_on(b"".join(payloads))

    def _pass_on(self, data: bytes) -> None:
        if data:
            self._carried.data_received(data)
        if self._codec.state is not _OPEN:
            self.close()

    def pause_writing(self) -> None:
        """Tell the carried protocol that the peer reads too slowly."""
        self._carried.pause_writing()

    def resume_writing(self) -> None:
        """Tell the carried protocol that the peer has caught up."""
        self._carried.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        """Tell the carried protocol, and free an incomplete message, which a reference cycle would keep."""
        carried, self._carried = self._carried, _NOBODY
        fault = self._codec.parser_exc
        self._codec.receive_eof()
        carried.connection_lost(exc or fault)

    # ------------------------------------------------------------ the carried protocol's transport

    def write(self, data: BodyPiece) -> None:
        """Send bytes. They are dropped once either side has begun to close."""
        codec = self._codec
        if len(data) > MESSAGE_BYTES:
            self.writelines((data,))
        elif codec.state is _OPEN:
            codec.send_binary(data)
            self._socket.write(b"".join(codec.data_to_send()))

    def writelines(self, list_of_data: Iterable[BodyPiece]) -> None:
        """Send several pieces, as `write` does."""
        if self._codec.state is _OPEN:
            data = memoryview(b"".join(list_of_data))
            for start in range(0, len(data), MESSAGE_BYTES):
                self._codec.send_binary(data[start : start + MESSAGE_BYTES])
            self._flush()

    def close(self) -> None:
        """Send what is written, and close. The peer's closing frame would add nothing, and isn't awaited."""
        if self._codec.state is _OPEN:
            self._codec.send_close(CloseCode.NORMAL_CLOSURE)
        self._flush()
        if not self._socket.is_closing():
            self._socket.close()

    def _flush(self) -> None:
        if (data := b"".join(self._codec.data_to_send())) and not self._socket.is_closing():
            self._socket.write(data)
