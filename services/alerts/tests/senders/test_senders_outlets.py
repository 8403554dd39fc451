"""The way to an endpoint over HTTP, on loopback."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator

import pytest

from tallymark_alerts.senders.outlets import HttpOutlet, Turns
from tallymark_alerts.senders.ports import Report, Verdict
from tallymark_alerts.webhooks.lookups import Lookups
from tallymark_alerts.webhooks.sender import HttpSender
from tallymark_protocol.periods.instants import Period

from .senders_fakes import SENDER_ID, sender_from
from .stripe_account import HOUR, StripeAccount, StripeServer

HOUR_NS = time.time_ns() // HOUR * HOUR - HOUR
REPORT = Report("x.1", 7, "acme", "cus_1", Period(HOUR_NS, HOUR_NS + HOUR), 5, HOUR_NS)


@pytest.fixture
async def server() -> AsyncIterator[StripeServer]:
    async with StripeServer(StripeAccount(time.time_ns)) as running:
        yield running


def outlet_to(server: StripeServer, turns: Turns | None = None, **changes: str) -> HttpOutlet:
    """Return a sender's way to an account at Stripe."""
    http = HttpSender(server.url, Lookups(), allow_private=True, connections=1)
    sender = sender_from(0, url=server.url, **changes)
    return HttpOutlet(SENDER_ID, sender, http, "tallymark/test", turns or Turns())


async def test_a_known_report_is_recognised(server: StripeServer) -> None:
    """Stripe compresses its answers for programs that let it, and says in them what it refuses."""
    outlet = outlet_to(server)
    assert (await outlet.send(REPORT)).verdict is Verdict.TAKEN
    assert (await outlet.send(REPORT)).verdict is Verdict.TAKEN
    await outlet.close()


async def test_senders_to_one_meter_take_turns(server: StripeServer) -> None:
    """Stripe refuses a call about a customer during another one."""
    turns = Turns()
    outlets = [outlet_to(server, turns) for _ in range(5)]
    reports = [REPORT._replace(identifier=f"x.{number}") for number in range(5)]
    answers = await asyncio.gather(
        *(outlet.send(report) for outlet, report in zip(outlets, reports, strict=True))
    )
    assert [answer.verdict for answer in answers] == [Verdict.TAKEN] * 5
    await asyncio.gather(*(outlet.close() for outlet in outlets))


async def test_a_refusal_repeats_no_key(server: StripeServer) -> None:
    """Stripe's error has a part of the key."""
    outlet = outlet_to(server, secret="sk_test_wrong")
    answer = await outlet.send(REPORT)
    assert (answer.verdict, answer.error) == (
        Verdict.STOPPED,
        "Stripe answered 401: Invalid API Key provided: ***",
    )
    await outlet.close()


async def test_an_answer_that_is_no_http_repeats_no_secret() -> None:
    """Neither the one in a URL, nor the token that the endpoint sends back."""

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"nonsense hunter2\r\n" + await reader.readuntil(b"\r\n\r\n"))
        writer.close()

    server = await asyncio.start_server(echo, "127.0.0.1", 0)
    async with server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/usage?token=swordfish"
        http = HttpSender(url, Lookups(), allow_private=True, connections=1)
        sender = sender_from(0, url=url, kind="cloudevents", secret="hunter2")
        outlet = HttpOutlet(SENDER_ID, sender, http, "tallymark/test", Turns())
        answer = await outlet.send(REPORT)
        assert (answer.verdict, answer.may_be_taken) == (Verdict.LATER, True)
        assert answer.error
        assert not any(secret in answer.error for secret in ("hunter2", "swordfish"))
        await outlet.close()
