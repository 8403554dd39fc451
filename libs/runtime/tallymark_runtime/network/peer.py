"""`PeerClient`: the client that one role uses to call another, with one address and many requests in flight.

The client owns the `Link` to its peer. It connects or reconnects on demand, and makes requests wait while too
many are in flight. `tallymark_framing.link` describes responses, timeouts and unresponsive peers.

When a connection fails, its requests fail with `UnavailableError`, although the peer may have executed them.
After a failed connection attempt, the next attempt backs off for up to a second, with jitter.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from typing import Final

from tallymark_framing.addresses import host_and_port, open_link
from tallymark_framing.endpoint import BodyPiece
from tallymark_framing.link import Link, LinkOptions, LinkOwner, Reply, Waiter, timed_out
from tallymark_framing.shields import shield
from tallymark_protocol.errors import BackpressureError, ErrorCode, UnavailableError
from tallymark_protocol.messages import (
    PROTOCOL_VERSION,
    PROTOCOL_VERSION_MIN,
    Call,
    FrameType,
    Hello,
    Welcome,
)
from tallymark_protocol.wire.codec import decode, encode
from tallymark_protocol.wire.frames import Frame

_CLOSE_TIMEOUT_S: Final = 1.0  # for writing out what is queued


class PeerOptions(LinkOptions, frozen=True, kw_only=True):
    """How a client behaves."""

    connect_timeout_s: float = 5.0  # of one attempt, handshake included
    backoff_min_s: float = 0.02  # after the first failed attempt
    backoff_max_s: float = 1.0


_DEFAULT_OPTIONS: Final = PeerOptions()


class PeerClient(LinkOwner):
    """A connection to one peer that reconnects when it breaks.

    Args:
        address: "host:port", or for the command a URL, which leads to a gateway.
        rng: for the jitter of reconnecting.
        software: the name by which this client introduces itself.
        features: what this side can do beyond the version.
        options: how the client behaves.
        on_disconnect: called when the link in use is lost, or the peer drains it.

    Attributes:
        link: where requests go; None while not connected.

    Use it on one event loop; close it at the end.
    """

    def __init__(
        self,
        address: str,
        *,
        rng: random.Random,
        software: str = "tallymark",
        features: Sequence[str] = (),
        options: PeerOptions = _DEFAULT_OPTIONS,
        on_disconnect: Callable[[], None] = lambda: None,
    ) -> None:
        host_and_port(address)  # refuses a text that is no address
        self.address = address
        self.options = options
        self.link: Link | None = None
        self._rng = rng
        self._hello = Hello(PROTOCOL_VERSION_MIN, PROTOCOL_VERSION, software, list(features))
        self._on_disconnect = on_disconnect
        self._links: set[Link] = set()  # all that stand, with those that only finish what is under way
        self._connecting: asyncio.Task[Link] | None = None
        self._failures = 0  # attempts to connect that failed since the last that didn't
        self._retry_at = 0.0  # loop time before which no attempt is made
        # The request that holds it waits for capacity, and the others for their turn.
        self._line = asyncio.Lock()
        self._in_line = 0  # how many requests wait
        self._closed = False

    # ------------------------------------------------------------ state

    @property
    def is_connected(self) -> bool:
        """Whether a request would go out at once."""
        return self.link is not None

    @property
    def welcome(self) -> Welcome | None:
        """What the peer said of itself on the present connection; None while not connected."""
        return self.link.connection.welcome if self.link is not None else None

    @property
    def in_flight_bytes(self) -> int:
        """Bytes of requests that are not answered yet."""
        return sum(link.in_flight_bytes for link in self._links)

    # ------------------------------------------------------------ connecting

    async def connect(self, timeout_s: float | None = None) -> Welcome:
        """Connect, if that is not done yet, and return what the peer said of itself.

        Raises:
            UnavailableError: one attempt failed or took too long. Further calls try again.
            TallymarkError: the peer refused us, for instance with UNSUPPORTED_VERSION.
        """
        link = await self._wait_link(self.options.connect_timeout_s if timeout_s is None else timeout_s)
        welcome = link.connection.welcome
        assert welcome is not None, "the handshake is done"
        return welcome

    async def _wait_link(self, timeout_s: float) -> Link:
        """Return the link, connecting first where needed; fail with the attempt that is under way."""
        if self.link is not None:
            return self.link
        task = self._start_connecting()
        try:
            async with asyncio.timeout(timeout_s):
                return await shield(task)
        except TimeoutError:
            raise timed_out(self.address) from None
        except asyncio.CancelledError:
            if task.cancelled() and self._closed:
                raise _closed() from None
            raise

    def _start_connecting(self) -> asyncio.Task[Link]:
        if self._closed:
            raise _closed()
        # An attempt that has just failed may not have been cleared away yet. Waiting for it wouldn't yield to
        # the loop, so a caller that tries until the connection stands would never let the loop go on.
        if self._connecting is None or self._connecting.done():
            self._connecting = asyncio.get_running_loop().create_task(self._connect())
            self._connecting.add_done_callback(self._connected)
        return self._connecting

    def _connected(self, task: asyncio.Task[Link]) -> None:
        if self._connecting is task:
            self._connecting = None
        if not task.cancelled():
            task.exception()  # callers that waited have it, and asyncio complains where nobody did

    async def _connect(self) -> Link:
        loop = asyncio.get_running_loop()
        delay_s = self._retry_at - loop.time()
        if delay_s > 0:
            await asyncio.sleep(delay_s)
        options = self.options
        try:
            link = await open_link(
                self.address,
                self._hello,
                owner=self,
                options=options,
                timeout_s=options.connect_timeout_s,
                may_be_local=True,
            )
        except BaseException:
            longest = min(options.backoff_max_s, options.backoff_min_s * 2.0 ** min(self._failures, 30))
            self._failures += 1
            self._retry_at = loop.time() + longest * self._rng.uniform(0.5, 1.0)
            raise
        self._failures = 0
        self._links.add(link)
        self.link = link
        return link

    # ------------------------------------------------------------ requests

    def submit(self, kind: int, *parts: BodyPiece, timeout_s: float) -> asyncio.Future[Frame]:
        """Send a request now and return the future of its answer, without waiting for anything.

        The future gives the answering frame or raises, as `request` does. Cancelling it only stops waiting.
        Raises what `send` does.
        """
        reply = Reply(asyncio.get_running_loop())
        self.send(kind, *parts, timeout_s=timeout_s, waiter=reply)
        return reply.future

    def send(self, kind: int, *parts: BodyPiece, timeout_s: float, waiter: Waiter) -> None:
        """Send a request now; `waiter` is told the outcome later.

        Parts are not copied: don't change them before the answer has come.

        Raises:
            UnavailableError: not connected; an attempt to connect is begun. Nothing was sent.
            BackpressureError: too much is in flight. Nothing was sent.
            LocalProtocolError: the body is too large (TOO_LARGE).
        """
        link = self.link
        if link is None:
            self._start_connecting()
            raise UnavailableError(f"not connected to {self.address}", code=ErrorCode.CLOSED)
        if self._in_line or not link.has_capacity(sum([len(part) for part in parts])):
            raise BackpressureError(f"too much is in flight to {self.address}")
        link.request(waiter, kind, *parts, timeout_s=timeout_s)

    async def request(self, kind: int, *parts: BodyPiece, timeout_s: float = 30.0) -> Frame:
        """Send a request and wait for its answer; connects first where needed.

        Waits while too much is in flight, in the order of the calls.

        Raises:
            UnavailableError: the peer can't be reached, the connection broke, or time ran out. Unless
                connecting failed, the request may have been executed.
            TallymarkError: what the peer answered.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        await self._wait_link(timeout_s)
        reply = Reply(loop)
        size = sum([len(part) for part in parts])
        if self._in_line or not self._existing_link().has_capacity(size):
            self._in_line += 1
            try:
                async with asyncio.timeout_at(deadline), self._line:
                    while not (link := self._existing_link()).has_capacity(size):
                        await link.wait_answers()
                    link.request(reply, kind, *parts, timeout_s=max(deadline - loop.time(), 0.001))
            except TimeoutError:
                raise timed_out(self.address) from None
            finally:
                self._in_line -= 1
        else:
            link = self._existing_link()
            link.request(reply, kind, *parts, timeout_s=max(deadline - loop.time(), 0.001))
        return await reply.future

    async def call[T](self, call: Call, kind: type[T], *, timeout_s: float = 30.0) -> T:
        """Make a call and decode its result as `kind`. Raises what `request` does."""
        frame = await self.request(FrameType.CALL, encode(call), timeout_s=timeout_s)
        return decode(kind, frame.body)

    def _existing_link(self) -> Link:
        """Return the link; fail where it was lost since the caller waited for it."""
        if self._closed:
            raise _closed()
        if self.link is None:
            raise UnavailableError(f"the connection to {self.address} was lost", code=ErrorCode.CLOSED)
        return self.link

    # ------------------------------------------------------------ what links tell

    def link_left(self, link: Link) -> None:
        """Connect anew for the next request: the link takes no more."""
        if self.link is link:
            self.link = None
            self._on_disconnect()

    def link_closed(self, link: Link) -> None:
        """Forget a link."""
        self._links.discard(link)

    # ------------------------------------------------------------ closing

    async def close(self, *, drain_s: float = 0.0) -> None:
        """Close: wait up to `drain_s` for answers under way, fail the rest, and take nothing new.

        May be called again; use after it raises UnavailableError (CLOSED).
        """
        self._closed = True
        self.link = None
        if self._connecting is not None:
            self._connecting.cancel()
        links = list(self._links)
        if drain_s > 0:
            try:
                async with asyncio.timeout(drain_s):
                    for link in links:
                        while link.pending:
                            await link.wait_answers()
            except TimeoutError:
                pass
        for link in links:
            link.fail(_closed())
            link.close_transport()
        for link in links:
            try:
                async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                    await shield(link.closed)
            except TimeoutError:
                link.abort_transport()
                await link.closed


def _closed() -> UnavailableError:
    return UnavailableError("the client is closed", code=ErrorCode.CLOSED, retriable=False)
