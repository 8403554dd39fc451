"""The client's end of a connection, without a socket: a server's `Connection` reads its writes and
answers.
"""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tallymark_framing.addresses import open_link
from tallymark_framing.link import Link, LinkOptions, LinkOwner
from tallymark_protocol.errors import BackpressureError, ErrorCode, TallymarkError, UnavailableError, to_wire
from tallymark_protocol.messages import FrameType, Hello, Welcome
from tallymark_protocol.wire.codec import encode
from tallymark_protocol.wire.connection import Connection, Role
from tallymark_protocol.wire.frames import Frame

HELLO = Hello(1, 1, "test")


class Server(asyncio.Transport):
    """A transport whose other end is a server's `Connection`."""

    def __init__(self) -> None:
        super().__init__()
        self.connection = Connection(Role.SERVER)
        self.writes: list[list[Frame]] = []  # the frames of each write
        self.is_aborted = False

    def write(self, data: Any) -> None:
        self.writes.append(self.connection.receive_data(bytes(data)))

    def is_closing(self) -> bool:
        return self.is_aborted

    def abort(self) -> None:
        self.is_aborted = True

    close = abort

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass


class Waiter:
    """Remembers what became of a request."""

    def __init__(self) -> None:
        self.outcome: tuple[str, Any] | None = None

    def answered(self, frame: Frame) -> None:
        self.outcome = ("answered", frame.body)

    def refused(self, error: TallymarkError) -> None:
        self.outcome = ("refused", error.code)

    def lost(self, error: TallymarkError) -> None:
        self.outcome = ("lost", error.code)


async def linked(**options: Any) -> tuple[Link, Server]:
    """Return a link after its handshake, and the server at its other end."""
    loop = asyncio.get_running_loop()
    link = Link("host:1", HELLO, loop, owner=LinkOwner(), options=LinkOptions(**options))
    server = Server()
    link.connection_made(server)
    link.flush()
    link.data_received(server.connection.accept(Welcome(1, "node", "store", 0)))
    await link.greeted
    server.writes.clear()
    return link, server


def answer(link: Link, server: Server, frame: Frame, body: bytes = b"") -> None:
    link.data_received(server.connection.send(frame.type + 1, body, request_id=frame.request_id))


async def test_a_late_answer_reaches_only_a_waiter_that_wants_it() -> None:
    """The link forgets the other request when its time is over."""
    link, server = await linked()
    plain, patient = Waiter(), Waiter()
    link.request(plain, FrameType.INGEST, b"a", timeout_s=0.0)
    link.request(patient, FrameType.INGEST, b"b", timeout_s=0.0, is_late_welcome=True)
    link.flush()
    link._sweep()
    assert plain.outcome == ("lost", ErrorCode.TIMEOUT)
    assert patient.outcome is None
    for frame in server.writes[0]:
        answer(link, server, frame, b"late")
    assert plain.outcome == ("lost", ErrorCode.TIMEOUT)
    assert patient.outcome == ("answered", b"late")
    assert link.in_flight_bytes == 0


async def test_a_link_that_writes_early_sends_a_lone_request_at_once() -> None:
    """Requests that come together are joined, but for the first after a lone one."""
    link, server = await linked(writes_early=True)
    link.request(Waiter(), FrameType.INGEST, b"lone", timeout_s=9.0)
    assert [len(frames) for frames in server.writes] == [1]
    for _ in range(8):
        link.request(Waiter(), FrameType.INGEST, b"x", timeout_s=9.0)
    assert [len(frames) for frames in server.writes] == [1, 8]


async def test_other_links_write_once_in_a_round_of_the_loop() -> None:
    """However many requests there are."""
    link, server = await linked()
    for _ in range(50):
        link.request(Waiter(), FrameType.INGEST, b"x", timeout_s=9.0)
    assert server.writes == []
    await asyncio.sleep(0)
    assert [len(frames) for frames in server.writes] == [50]


async def test_a_link_without_requests_is_pinged_where_that_is_asked_for() -> None:
    """A silent peer of one-way frames is given up like any other."""
    link, server = await linked(pings_always=True, ping_after_s=0.0, silence_max_s=0.0)
    link._sweep()
    assert link.is_open
    link.flush()
    assert server.connection.data_to_send()  # a PONG
    link._sweep()
    assert link.is_open  # the peer has taken the PING since
    link._sweep()
    assert not link.is_open
    assert server.is_aborted
    assert isinstance(link.fault, UnavailableError)


class Sending(Waiter):
    """Sends a request over the owner's link as soon as it is answered, as a queue of requests does."""

    def __init__(self, owner: Leaving) -> None:
        super().__init__()
        self.owner = owner

    def answered(self, frame: Frame) -> None:
        super().answered(frame)
        if self.owner.link is not None:
            self.owner.link.request(Waiter(), FrameType.INGEST, b"next", timeout_s=9.0)


class Leaving(LinkOwner):
    """Knows the link to send over."""

    link: Link | None = None

    def link_left(self, link: Link) -> None:
        self.link = None


async def test_no_request_is_sent_over_a_link_once_its_goaway_was_read() -> None:
    """One read may bring the answer that makes capacity for a request, and behind it the peer's GOAWAY."""
    link, server = await linked()
    link._owner = owner = Leaving()
    owner.link = link
    waiter = Sending(owner)
    link.request(waiter, FrameType.INGEST, b"a", timeout_s=9.0)
    link.flush()
    (frame,) = server.writes[0]
    receipt = server.connection.send(frame.type + 1, b"done", request_id=frame.request_id)
    link.data_received(receipt + server.connection.send(FrameType.GOAWAY))
    assert waiter.outcome == ("answered", b"done")
    assert owner.link is None


async def test_a_peer_in_the_middle_of_a_large_answer_is_not_silent() -> None:
    """Its PONG comes behind the answer."""
    link, server = await linked(pings_always=True, ping_after_s=0.0, silence_max_s=5.0)
    link.request(Waiter(), FrameType.INGEST, b"a", timeout_s=9.0)
    link.flush()
    (frame,) = server.writes[0]
    link._sweep()
    assert link._pinged is not None
    link._pinged -= 60.0
    answer = server.connection.send(frame.type + 1, bytes(100), request_id=frame.request_id)
    link.data_received(answer[:50])
    link._sweep()
    assert link.is_open


async def test_a_link_outlives_a_standstill_of_its_own_loop() -> None:
    """The peer's answer to a PING may lie in the socket while the loop does something else for longer than
    the limit.
    """
    link, _ = await linked(pings_always=True, ping_after_s=0.0, silence_max_s=5.0)
    link._sweep()
    assert link._pinged is not None, "the PING is under way"
    for standstill_s in (60.0, 0.0):
        link._pinged -= standstill_s
        link._schedule_sweep(asyncio.get_running_loop().time() - standstill_s)
        link._sweep()
        assert link.is_open
    link._pinged -= 60.0
    link.last_received -= 60.0
    link._schedule_sweep(asyncio.get_running_loop().time() - 0.03)  # late by a round of a busy loop
    link._sweep()
    assert not link.is_open, "the loop listened for as long as that"


async def test_capacity_comes_with_an_answer_or_with_the_end() -> None:
    """Both wake those who wait for answers."""
    link, server = await linked(in_flight_bytes_max=10)
    waiter, other = Waiter(), Waiter()
    link.request(waiter, FrameType.INGEST, bytes(8), timeout_s=9.0)
    link.request(other, FrameType.INGEST, bytes(2), timeout_s=9.0)
    assert not link.has_capacity(1)
    link.flush()
    waiting = asyncio.ensure_future(link.wait_answers())
    await asyncio.sleep(0)
    error = encode(to_wire(BackpressureError("full")))
    refused = server.writes[0][0].request_id
    link.data_received(server.connection.send(FrameType.ERROR, error, request_id=refused))
    await waiting
    assert waiter.outcome == ("refused", ErrorCode.OVERLOADED)
    assert link.has_capacity(8)
    waiting = asyncio.ensure_future(link.wait_answers())
    await asyncio.sleep(0)
    link.abort("the test ends")
    await waiting
    assert other.outcome == ("lost", ErrorCode.CLOSED)


async def test_an_address_that_is_none_is_an_error_of_its_own() -> None:
    """It says so, and no connection is tried."""
    with pytest.raises(UnavailableError, match=r"can't connect to nonsense: .*host:port"):
        await open_link("nonsense", HELLO, owner=LinkOwner(), options=LinkOptions(), timeout_s=1.0)
