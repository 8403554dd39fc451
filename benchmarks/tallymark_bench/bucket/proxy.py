"""A proxy on loopback that delays a bucket's requests, and counts them. It has a process of its own."""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing
import socket
from collections import Counter, deque
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from tallymark_bench.harness.closed_loop import run_with_uvloop

DELAY_S: Final = 0.05
_METHODS: Final = (
    b"GET",
    b"HEAD",
    b"PUT",
    b"POST",
    b"DELETE",
    b"LIST",
)  # a listing is a GET at the price of a PUT
_PROCESSES: Final = multiprocessing.get_context("spawn")


class Proxy(NamedTuple):
    """A running proxy."""

    port: int
    counts: Any  # shared memory, in the order of `_METHODS`

    def requests(self) -> Counter[str]:
        """Return the number of requests so far, by method. Requests with TLS aren't counted."""
        return Counter(dict(zip(map(bytes.decode, _METHODS), self.counts, strict=True)))


@contextlib.contextmanager
def in_process(serve: Callable[..., None], *args: object) -> Iterator[int]:
    """Call `serve(listener, *args)` in a new process, and yield the listener's port."""
    with socket.create_server(("127.0.0.1", 0), backlog=1_024) as listener:
        process = _PROCESSES.Process(target=serve, args=(listener, *args), daemon=True)
        process.start()
        try:
            yield listener.getsockname()[1]
        finally:
            process.kill()
            process.join()


@contextlib.contextmanager
def proxy(port: int, delay_s: float = DELAY_S) -> Iterator[Proxy]:
    """Pass requests on to a loopback port after a delay. The bandwidth isn't limited."""
    counts = _PROCESSES.RawArray("q", len(_METHODS))
    with in_process(_serve, port, delay_s, counts) as own_port:
        yield Proxy(own_port, counts)


def _serve(listener: socket.socket, port: int, delay_s: float, counts: Any) -> None:
    async def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        loop, waiting = asyncio.get_running_loop(), deque[bytes]()
        with contextlib.closing(writer), contextlib.suppress(OSError):
            bucket, _ = await loop.create_connection(lambda: _Answers(writer), "127.0.0.1", port)
            try:
                while data := await reader.read(1 << 20):
                    # A client awaits each answer, so a request begins a read.
                    if (method := data[:8].partition(b" /")[0]) in _METHODS:
                        is_listing = method == b"GET" and b"list-type=" in data.partition(b"\r\n")[0]
                        counts[_METHODS.index(b"LIST" if is_listing else method)] += 1
                    waiting.append(data)
                    loop.call_later(delay_s, lambda: _write(bucket, waiting.popleft()))
            finally:
                loop.call_later(2 * delay_s, bucket.close)  # a killed client's last request still arrives

    async def serve() -> None:
        await (await asyncio.start_server(on_connection, sock=listener, backlog=1_024)).serve_forever()

    run_with_uvloop(serve())


def _write(transport: asyncio.WriteTransport, data: bytes) -> None:
    if not transport.is_closing():
        transport.write(data)


class _Answers(asyncio.Protocol):
    def __init__(self, client: asyncio.StreamWriter) -> None:
        self._client = client.transport

    def data_received(self, data: bytes) -> None:
        _write(self._client, data)

    def connection_lost(self, _error: Exception | None) -> None:
        self._client.close()
