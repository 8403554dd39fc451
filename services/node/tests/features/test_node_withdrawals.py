"""Calls of `take` whose callers were told no for lack of an answer: nothing of them counts, whether the
service had stored it or not.
"""

import asyncio

import pytest

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    DimensionFilter,
    Draw,
    Event,
    EventSource,
    Feature,
    MetricSchema,
    Period,
    TallymarkError,
    UnavailableError,
)
from tallymark.limits import unanswered_takes as unanswered
from tallymark_protocol.messages import FrameType, TakeWithdraw, Withdrawn

pytestmark = pytest.mark.ci

ALL_TIME = Period(0, 2**63 - 1)


@pytest.fixture(scope="module", autouse=True)
def metrics(server):
    """Create metrics that draw on one feature, one of which is counted by a second metric as well."""

    async def create():
        async with AsyncClient([server]) as client:
            await client.metrics.create(
                MetricSchema(
                    code="tokens",
                    agg_type=AggType.SUM,
                    filters=[DimensionFilter(key="model", values=["small"])],
                )
            )
            await client.metrics.create(MetricSchema(code="requests", source=EventSource(metric="tokens")))
            await client.features.create(
                Feature("credits", draws=[Draw("tokens", 2)], default=Allowance(100))
            )

    asyncio.run(create())


def _deaf(client):
    """Have a client lose every receipt, until `_hear`."""
    link = client._gateways.link
    read = link.on_received
    link.on_received = lambda frames: read([frame for frame in frames if frame.type != FrameType.TAKEN])


def _hear(client):
    del client._gateways.link.on_received


async def _take_back(client):
    """Have a client do now what it would do a little later."""
    for refused in client._unanswered._refused:
        refused.due = 0.0
    await client._unanswered._attempt(None)


async def _totals(client, account):
    groups = await client.breakdown(account, "tokens", ALL_TIME, group_by=["model"])
    requests = await client.query(account, "requests", ALL_TIME)
    left = (await client.entitlement(account, "credits")).left
    return {str(row.group): row.value.sum for row in groups if row.value.sum}, requests.count, left


async def test_a_stored_event_is_taken_back(server):
    """The total, its groups, the second metric and the allowance are as if the call had never come; other
    events stay.
    """
    async with AsyncClient([server]) as client, AsyncClient([server]) as other:
        await other.ingest([Event("acme", "tokens", 5), Event("acme", "tokens", 3)])
        before = await _totals(other, "acme")
        _deaf(client)
        for model in ("small", "new"):
            answer = await client.take(
                "acme", "tokens", 7, properties={"model": model}, timeout=0.3, otherwise=False
            )
            assert (answer.allowed, answer.is_certain) == (False, False)
        assert (await _totals(other, "acme"))[1:] == (4, before[2] - 28)
        schema = await other.metrics.get("tokens")
        await other.metrics.update(  # one of the events counted for no declared value
            MetricSchema(
                code="tokens",
                agg_type=AggType.SUM,
                filters=[DimensionFilter(key="model", values=["small", "new"])],
                source=schema.source,
            )
        )
        await _take_back(client)
        assert not client._unanswered._refused
        assert await _totals(other, "acme") == before
        assert len([one async for one in other.list_voided("acme", "tokens")]) == 2


async def test_an_event_of_a_name_that_is_learned_late_is_taken_back(server, monkeypatch):
    """The client sends the event at another place in its code, once it knows the account's number."""
    async with AsyncClient([server]) as client, AsyncClient([server]) as other:
        learn = client._names.learn

        async def fail_once(*_):
            monkeypatch.undo()
            return {}, UnavailableError("the name's home has no leader")

        monkeypatch.setattr(client._names, "learn", fail_once)
        _deaf(client)
        answer = await client.take("newcomer", "tokens", 7, timeout=0.3, otherwise=False)
        assert client._names.learn == learn
        assert (answer.allowed, answer.is_certain) == (False, False)
        assert (await _totals(other, "newcomer"))[1:] == (1, 86)
        await _take_back(client)
        assert (await _totals(other, "newcomer"))[1:] == (0, 100)


async def test_a_receipt_that_comes_with_the_deadline_is_the_answer(server):
    """The call's time is over, and the receipt is read before the caller runs again."""
    async with AsyncClient([server]) as client:
        link, sender, kept = client._gateways.link, client._sender, []
        read, sweep = link.on_received, sender._sweep_deadlines
        link.on_received = kept.extend

        def sweep_and_read():
            sweep()
            read(kept)

        sender._sweep_deadlines = sweep_and_read
        answer = await client.take(4714, "tokens", 7, timeout=0.3, otherwise=False)
        del link.on_received, sender._sweep_deadlines
        assert kept
        assert (answer.allowed, answer.is_certain, answer.left) == (True, True, 86)
        assert (await _totals(client, 4714))[1:] == (1, 86)


async def test_an_event_that_comes_too_late_is_not_stored(server):
    """A leader that gets the request after its caller was told no doesn't store the event, also where the
    client is gone.
    """
    async with AsyncClient([server]) as client:
        await client.entitlement("late", "credits")
        ahead_ns = int((unanswered.LATE_S + 0.5) * 1e9)
        now_ns = client._gateways.now_ns
        client._gateways.now_ns = lambda: (
            now_ns() - ahead_ns
        )  # as if the request had been on its way for so long
        answer = await client.take("late", "tokens", 7, timeout=0.3, otherwise=False)
        assert (answer.allowed, answer.is_certain) == (False, False)
        client._gateways.now_ns = now_ns
        assert (await _totals(client, "late"))[1:] == (0, 100)


async def test_a_client_takes_back_when_it_closes(server):
    """The block's end waits until no leader stores the event any more."""
    async with AsyncClient([server]) as client:
        _deaf(client)
        assert not await client.take("closing", "tokens", 7, timeout=0.2, otherwise=False)
    async with AsyncClient([server]) as other:
        assert (await _totals(other, "closing"))[1:] == (0, 100)


async def test_only_the_sender_takes_back(server):
    """A chunk that somebody makes up takes nothing back."""
    async with AsyncClient([server]) as client:
        _deaf(client)
        await client.take("mine", "tokens", 7, timeout=0.3, otherwise=False)
        (refused,) = client._unanswered._refused
        forged = bytearray(refused.held.data)
        forged[16:24] = bytes(8)  # another producer
        async with AsyncClient([server]) as other:
            with pytest.raises(TallymarkError, match="checksum"):
                await other._call(TakeWithdraw(bytes(forged)), Withdrawn, 1.0)
            assert (await _totals(other, "mine"))[1:] == (1, 86)


@pytest.mark.parametrize(("account", "is_cancelled"), [(4711, False), (4713, True)])
async def test_an_earlier_attempt_does_not_count_once_a_later_one_is_refused(server, account, is_cancelled):
    """The first request is still on its way when the second one under its id is told no; then it comes, and
    there is room.
    """
    async with AsyncClient([server]) as client, AsyncClient([server]) as other:
        assert await other.take(account, "tokens", 50)
        request, kept = client._gateways.link.request, []
        client._gateways.link.request = lambda *arguments, **options: kept.append((arguments, options))
        with pytest.raises(TimeoutError if is_cancelled else UnavailableError):
            async with asyncio.timeout(0.2 if is_cancelled else None):
                await client.take(account, "tokens", 7, id="job", timeout=10 if is_cancelled else 0.2)
        client._gateways.link.request = request
        assert not await client.take(account, "tokens", 7, id="job")
        await other.grant(account, "credits", 1_000, id="more")
        for arguments, options in kept:
            request(*arguments, **options)
        while client._unanswered._refused:
            await _take_back(client)
        assert (await _totals(other, account))[1:] == (1, 1_000)


async def test_an_event_counts_for_the_call_that_was_told_yes(server):
    """Two processes take for one job: the first was told no, for lack of an answer, and the second yes."""
    async with AsyncClient([server]) as first, AsyncClient([server]) as second:
        _deaf(first)
        assert not await first.take("jobs", "tokens", 7, id="job", timeout=0.3, otherwise=False)
        assert await second.take("jobs", "tokens", 7, id="job")
        await _take_back(first)
        assert (await _totals(second, "jobs"))[1:] == (1, 86)


async def test_an_event_does_not_count_where_every_call_was_told_no(server):
    """Two processes take for one job, and neither gets an answer."""
    async with (
        AsyncClient([server]) as first,
        AsyncClient([server]) as second,
        AsyncClient([server]) as other,
    ):
        _deaf(first)
        _deaf(second)
        assert not await first.take("idle", "tokens", 7, id="job", timeout=0.3, otherwise=False)
        assert not await second.take("idle", "tokens", 7, id="job", timeout=0.3, otherwise=False)
        await _take_back(first)
        await _take_back(second)
        assert (await _totals(other, "idle"))[1:] == (0, 100)
        assert await other.take("idle", "tokens", 7, id="job")
        assert (await _totals(other, "idle"))[1:] == (1, 86)


async def test_an_allowed_event_that_was_voided_does_not_come_back(server):
    """The service has stored the event, its caller decides for yes, and the job fails before the client has
    learnt that.
    """
    async with AsyncClient([server]) as client, AsyncClient([server]) as other:
        _deaf(client)
        assert await client.take("failed", "tokens", 7, id="job", timeout=0.3, otherwise=True)
        _hear(client)
        await other.void("failed", "tokens", id="job")
        await client.flush()
        assert (await _totals(other, "failed"))[1:] == (0, 100)


async def test_an_allowed_event_counts_whatever_is_left(server):
    """The service is away, and somebody else uses the rest up before it is back."""
    async with AsyncClient([server]) as client, AsyncClient([server]) as other:
        request = client._gateways.link.request
        client._gateways.link.request = lambda *_, **__: None
        assert await client.take(4712, "tokens", 7, id="job", timeout=0.2, otherwise=True)
        client._gateways.link.request = request
        assert await other.take(4712, "tokens", 50)
        await client.flush()
        assert (await _totals(other, 4712))[1] == 2
