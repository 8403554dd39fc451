"""What an endpoint's answer says: its status, found in the bytes; fewer messages, and when the next."""

from __future__ import annotations

import asyncio
import random

import pytest

from tallymark_alerts.webhooks.answer_status import StatusReader
from tallymark_alerts.webhooks.retry_schedule import (
    RETRY_AFTER_NS_MAX,
    SECOND,
    Outcome,
    Schedule,
    Throttle,
    outcome_of_status,
    retry_after_ns,
)
from tallymark_protocol.messages import WebhookRedeliver

from .alerts_webhook_fakes import DELIVERED
from .alerts_webhook_scene import HOUR, Scene, scene

NOW_NS = 1_700_000_000 * SECOND  # Tue, 14 Nov 2023 22:13:20 GMT


# ------------------------------------------------------------ the status


@pytest.mark.parametrize(
    ("answer", "status"),
    [
        (b"HTTP/1.1 200 OK\r\n", 200),
        (b"HTTP/1.0 204\r\n", 204),
        (b"HTTP/1.1 200 ", 200),
        (b"HTTP/1.1 200", 0),
        (b"\r\nHTTP/1.1 200 OK\r\n", 200),
        (b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Hints\r\na: b\r\n\r\nHTTP/1.1 202 Accepted\r\n", 202),
        (b"HTTP/1.1 100 Continue\r\nHTTP/1.1 200 OK\r\n", 0),  # still within the head of the first
        (b"HTTP/1.1 100 Continue\n\nHTTP/1.1 200 OK\n", 200),
        (b"HTTP/1.1 101 Switching Protocols\r\n\r\nHTTP/1.1 200 OK\r\n", 101),
        (b"HTTP/1.1 2000 OK\r\n", 0),
        (b"HTTP/2 200\r\nHTTP/1.1 200 OK\r\n", 0),
        (b"nonsense\r\n\r\nHTTP/1.1 200 OK\r\n", 0),
        (b"", 0),
    ],
)
def test_the_status_is_found_however_it_is_cut(answer: bytes, status: int) -> None:
    """The first final status is found in one piece, byte by byte, and in pieces of random sizes."""
    rng = random.Random(1)
    for most in (len(answer) + 1, 1, 7, 20):
        reader, rest = StatusReader(), answer
        while rest:
            size = rng.randint(1, most)
            reader.feed(rest[:size])
            rest = rest[size:]
        assert reader.status == status
        reader.feed(b"x" * 100_000)
        assert reader.status == status


# ------------------------------------------------------------ Retry-After


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        ("", 0),
        ("0", 0),
        ("120", 120),
        (" 120 ", 120),
        ("9" * 60, RETRY_AFTER_NS_MAX // SECOND),
        ("9" * 5_000, 0),
        ("-5", 0),
        ("1.5", 0),
        ("٣", 0),
        ("soon", 0),
        ("Tue, 14 Nov 2023 22:15:20 GMT", 120),
        ("Tuesday, 14-Nov-23 22:15:20 GMT", 120),
        ("Tue Nov 14 22:15:20 2023", 120),
        ("Tue, 14 Nov 2023 22:11:20 GMT", 0),
        ("Tue, 14 Nov 2033 22:11:20 GMT", RETRY_AFTER_NS_MAX // SECOND),
        ("Tue, 99 Nov 2023 22:11:20 GMT", 0),
    ],
)
def test_retry_after_is_seconds_or_a_date(value: str, seconds: int) -> None:
    """`Retry-After` has a limit; a malformed header or a past date means no wait."""
    assert retry_after_ns(value, NOW_NS) == seconds * SECOND


def test_the_last_attempt_waits_as_long_as_it_was_asked_to() -> None:
    """The last attempt comes after 72 hours, or later if the endpoint asked for it; then there is none."""
    schedule, rng = Schedule(), random.Random(1)
    end_ns = schedule.total_ns
    nearly = end_ns - 10 * SECOND
    at = schedule.next_attempt_ns(attempts=30, first_ns=0, now_ns=nearly, rng=rng, wait_ns=60 * SECOND)
    assert at == nearly + 60 * SECOND
    assert schedule.next_attempt_ns(attempts=31, first_ns=0, now_ns=at, rng=rng, wait_ns=60 * SECOND) is None
    assert schedule.next_attempt_ns(attempts=1, first_ns=0, now_ns=0, rng=rng, wait_ns=SECOND) >= 5 * SECOND


# ------------------------------------------------------------ fewer messages


def test_pauses_double_with_answers_in_a_row() -> None:
    """Pauses double with each throttling answer in a row; simultaneous messages count as one, and a delivery
    ends the row.
    """
    throttle = Throttle()
    now_ns, pauses = 100 * SECOND, []
    for _ in range(8):
        for _ in range(3):
            throttle.slow_down(began_ns=now_ns - SECOND, now_ns=now_ns, wait_ns=0)
        pauses.append((throttle.until_ns - now_ns) // SECOND)
        now_ns = throttle.until_ns + SECOND
    assert pauses == [1, 2, 4, 8, 16, 32, 60, 60]
    throttle.delivered(began_ns=0)
    assert throttle.is_on
    throttle.delivered(began_ns=now_ns)
    assert (throttle.is_on, throttle.until_ns) == (False, 0)


@pytest.mark.parametrize("status", [429, 503])
def test_an_endpoint_gets_nothing_before_the_time_it_names(status: int) -> None:
    """`Retry-After` was ignored, and a rate limit answered with eight messages at a time.

    No message is sent before that time, also none that is new; then one, and the rest once that was
    delivered.
    """

    async def body(made: Scene) -> None:
        is_open = False
        limited = outcome_of_status(status, "600")

        def answer(message_id: str, number: int) -> Outcome:
            return DELIVERED if is_open else limited

        _, sender = await made.create("https://a.example/", answer)
        early = made.alerts.add(0, 50)
        await asyncio.sleep(60)
        late = made.alerts.add(1, 50)
        await asyncio.sleep(500)
        assert len(sender.got) <= 8
        sender.got.clear()
        await asyncio.sleep(600)
        assert len(sender.got) == 1
        is_open = True
        sender.got.clear()
        await asyncio.sleep(650)
        assert len(set(sender.ids)) >= 90  # but for those that failed, and were told to wait themselves
        await asyncio.sleep(HOUR)
        assert sorted(sender.ids) == sorted(early + late)

    scene(body)


@pytest.mark.ci
@pytest.mark.parametrize("status", [429, 502, 503, 504])
def test_an_endpoint_that_is_overloaded_gets_one_message_at_a_time(status: int) -> None:
    """An overloaded endpoint gets at most one message a minute after a while, and everything at once when it
    recovers.
    """

    async def body(made: Scene) -> None:
        is_up = False
        _, sender = await made.create(
            "https://a.example/", lambda *_: DELIVERED if is_up else outcome_of_status(status)
        )
        ids = made.alerts.add(0, 300)
        await asyncio.sleep(HOUR)
        assert 60 <= len(sender.got) <= 8 + 70
        is_up = True
        sender.got.clear()
        await asyncio.sleep(65)
        assert sorted(sender.ids) == sorted(ids)

    scene(body)


def test_a_request_to_go_on_ends_the_wait() -> None:
    """A redelivery call ends the wait, because its operator knows that the endpoint has space."""

    async def body(made: Scene) -> None:
        info, sender = await made.create(
            "https://a.example/", lambda _, n: DELIVERED if n > 1 else outcome_of_status(429, "7200")
        )
        ids = made.alerts.add(0)
        await asyncio.sleep(60)
        assert len(sender.got) == 1
        await made.webhooks.calls.redeliver(WebhookRedeliver(info.id))
        await asyncio.sleep(5)
        assert sender.ids == ids * 2

    scene(body)


def test_other_failures_put_off_their_own_message_only() -> None:
    """A 500 with `Retry-After` delays its own message only."""

    async def body(made: Scene) -> None:
        _, sender = await made.create(
            "https://a.example/", lambda _, n: DELIVERED if n > 1 else outcome_of_status(500, "900")
        )
        (first,) = made.alerts.add(0)
        await asyncio.sleep(1)
        (second,) = made.alerts.add(0)
        await asyncio.sleep(890)
        assert sender.ids == [first, second]
        await asyncio.sleep(20)
        assert sender.ids == [first, second, first]

    scene(body)
