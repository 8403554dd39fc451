"""Roles that share a process: their frames pass without bytes, and simple questions are answered at once."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from typing import Any

import pytest

from tallymark_framing.local_connections import reachable_locally
from tallymark_framing.write_turns import turn_of
from tallymark_protocol.errors import ErrorCode, UnavailableError
from tallymark_protocol.messages import (
    PROTOCOL_VERSION,
    AppendHeader,
    FrameType,
    GetTopology,
    StatusResult,
    StoreStatus,
    Welcome,
)
from tallymark_runtime.network.peer import PeerClient
from tallymark_runtime.server.frame_server import FrameServer, HandlerBase


class Store(HandlerBase):
    """Answers appends when a test says so, and one kind of call at once."""

    def __init__(self) -> None:
        self.frames: list[Any] = []
        self.connection: Any = None
        self.error: Exception | None = None

    def on_frames(self, connection: Any, frames: list[Any]) -> None:
        self.connection = connection
        self.frames += frames
        connection.take_append = lambda request: request.appended(
            request.payload[::-1] * request.header.partition
        )

    def answer_now(self, call: Any) -> StatusResult | None:
        if self.error is not None:
            raise self.error
        return StatusResult("near", [], 1, False) if isinstance(call, StoreStatus) else None


class Near:
    """A store, and a client of the same process."""

    def __init__(self) -> None:
        self.store = Store()
        welcome = Welcome(version=PROTOCOL_VERSION, node_id="s", role="store", now_ns=0)
        self.server = FrameServer(self.store, lambda: welcome)

    async def start(self) -> None:
        self.client = PeerClient(await self.server.start(), rng=random.Random(1))
        await self.client.connect()

    async def close(self) -> None:
        await self.client.close()
        await self.server.close(deadline_s=0.0)


@pytest.fixture
async def near() -> AsyncIterator[Near]:
    with reachable_locally(asyncio.get_running_loop()):
        made = Near()
        await made.start()
        try:
            yield made
        finally:
            await made.close()


async def test_frames_pass_as_they_are_at_the_end_of_a_turn(near: Near) -> None:
    """Neither end is called within a call of the other, and no body is copied."""
    request, answer = bytes(300_000), bytes(200_000)
    with turn_of(asyncio.get_running_loop()):
        reply = near.client.submit(FrameType.APPEND, request, timeout_s=9)
        assert near.store.frames == []
    (frame,) = near.store.frames
    assert frame.body is request
    assert 0 < frame.timeout_ms <= 9_000
    near.store.connection.respond(frame.request_id, FrameType.APPENDED, answer)
    assert not reply.done()
    assert (await reply).body is answer
    assert near.store.connection.in_flight == 0
    parts = near.client.submit(FrameType.APPEND, b"a", memoryview(b"b"), timeout_s=9)
    await asyncio.sleep(0)
    near.store.connection.respond(near.store.frames[-1].request_id, FrameType.APPENDED, b"c", b"d")
    assert (near.store.frames[-1].body, (await parts).body) == (b"ab", b"cd")


async def test_a_paused_server_gets_frames_later(near: Near) -> None:
    """And answers nothing at once."""
    await near.client.call(StoreStatus(), StatusResult)
    (connection,) = near.server.connections
    connection.pause()
    assert near.client.link is not None
    assert near.client.link.ask_now(StoreStatus()) is None
    reply = near.client.submit(FrameType.APPEND, b"x", timeout_s=9)
    for _ in range(5):
        await asyncio.sleep(0)
    assert near.store.frames == []
    connection.resume()
    await asyncio.sleep(0)
    connection.respond(near.store.frames[0].request_id, FrameType.APPENDED, b"y")
    assert (await reply).body == b"y"


async def test_what_was_answered_before_a_close_arrives(near: Near) -> None:
    """Requests without an answer fail."""
    answered, lost = (near.client.submit(FrameType.APPEND, b"x", timeout_s=9) for _ in range(2))
    await asyncio.sleep(0)
    near.store.connection.respond(near.store.frames[0].request_id, FrameType.APPENDED, b"y")
    near.store.connection.close()
    assert (await answered).body == b"y"
    with pytest.raises(UnavailableError) as caught:
        await lost
    assert caught.value.code == ErrorCode.CLOSED


async def test_a_question_is_answered_within_the_call(near: Near) -> None:
    """Where the handler can; its error is raised. Over the connection it answers the same."""
    assert near.client.link is not None
    found = near.client.link.ask_now(StoreStatus())
    assert isinstance(found, StatusResult)
    assert found.node_id == "near"
    assert near.client.link.ask_now(GetTopology()) is None
    assert (await near.client.call(StoreStatus(), StatusResult)).node_id == "near"
    near.store.error = UnavailableError("no leader", code=ErrorCode.NOT_LEADER)
    with pytest.raises(UnavailableError, match="no leader"):
        near.client.link.ask_now(StoreStatus())
    near.store.error = None
    link = near.client.link
    await near.server.close(deadline_s=0.0)
    assert link.ask_now(StoreStatus()) is None


async def test_a_request_is_taken_within_the_call(near: Near) -> None:
    """Once a first one came as a frame.

    Its answer may come at once. A paused server, or one that has stopped, takes none.
    """
    answers: list[Any] = []

    class Request:
        kind, header, payload = FrameType.APPEND, AppendHeader(2, 0, False), b"ab"

        def appended(self, answer: Any) -> None:
            answers.append(answer)

    link = near.client.link
    assert link is not None
    assert not link.hand_over(Request())
    reply = near.client.submit(FrameType.APPEND, b"x", timeout_s=9)
    await asyncio.sleep(0)
    near.store.connection.respond(near.store.frames[0].request_id, FrameType.APPENDED, b"y")
    await reply
    assert link.hand_over(Request())
    assert answers == [b"baba"]
    near.store.connection.pause()
    assert not link.hand_over(Request())
    near.store.connection.resume()
    await near.server.close(deadline_s=0.0)
    assert not link.hand_over(Request())
    assert len(answers) == 1


async def test_an_answer_that_is_too_large_is_an_error(near: Near, monkeypatch: pytest.MonkeyPatch) -> None:
    """As over a socket."""
    reply = near.client.submit(FrameType.APPEND, b"x", timeout_s=9)
    await asyncio.sleep(0)
    connection = near.store.connection
    monkeypatch.setattr(connection.connection, "_limits", [1_000] * 256)
    connection.respond(near.store.frames[0].request_id, FrameType.APPENDED, bytes(1_001))
    with pytest.raises(Exception, match="too large"):
        await reply
