"""Accounts by name: each name is asked for once, and a home that doesn't answer holds up its own events
only.
"""

import asyncio
import random

import numpy as np
import pytest
from fake_gateway import SILENCE, FakeGateway, hold, until

from tallymark import (
    AsyncClient,
    Event,
    IngestError,
    InvalidRequestError,
    Reason,
    TallymarkError,
    UnavailableError,
)
from tallymark.connections import account_numbers
from tallymark.events import sender
from tallymark_protocol import limits
from tallymark_protocol.errors import ErrorCode, WireError
from tallymark_protocol.limits import ACCOUNT_NAMES_CALL_MAX
from tallymark_protocol.messages import AccountNumbers, AccountNumbersResult, UnansweredNames
from tallymark_protocol.values.account_names import encode_name, first_number, partition_of_name

AWAY = WireError(int(ErrorCode.NOT_LEADER), True, "partition 1 has no leader")


class Registry:
    """The answers of a cluster to questions about names."""

    def __init__(self):
        self.away = set()  # partitions without a leader
        self.refused = {}  # by name the reason
        self.asked = []  # names, call by call

    def __call__(self, call):
        self.asked.append(call.names)
        numbers = [first_number(encode_name(name)) for name in call.names]
        left = [i for i, name in enumerate(call.names) if partition_of_name(name.encode(), 4) in self.away]
        refused = {i: self.refused[name] for i, name in enumerate(call.names) if name in self.refused}
        unanswered = [UnansweredNames(left, AWAY)] if left else []
        return AccountNumbersResult(numbers, refused, unanswered=unanswered)


@pytest.fixture
async def gateway():
    async with FakeGateway() as running:
        running.registry = running.answers[AccountNumbers] = Registry()
        yield running


@pytest.fixture
async def client(gateway):
    async with AsyncClient([gateway.address], timeout=5, _rng=random.Random(1)) as connected:
        yield connected


def numbers(*names):
    return sorted(first_number(name.encode()) for name in names)


async def test_a_name_is_asked_for_once(client, gateway):
    """One event, lists and columns share what the client has learned; text that is a number needs no
    question.
    """
    await client.ingest(Event("acme", "m"))
    receipt = await client.ingest(
        [Event("acme", "m"), Event(7, "m"), Event("7", "m"), Event("zed", "m", value=3)]
    )
    assert (receipt.n_stored, receipt.offsets.count(None)) == (4, 0)
    await client.ingest_columns("m", account_ids=["zed", "acme", "new"])
    await client.ingest_columns("m", account_ids=np.array(["zed", "new"]))
    await client.ingest_columns("m", account_ids="acme", values=[1, 2])
    assert gateway.registry.asked == [["acme"], ["zed"], ["new"]]
    expected = [7, 7, *numbers(*["acme"] * 5, *["zed"] * 3, *["new"] * 2)]
    assert gateway.cluster.counted() == sorted(expected)


async def test_events_of_an_account_keep_their_order_however_it_is_named(client, gateway):
    """The last one of equal times decides for LATEST, and the first one of an id is stored."""
    number = first_number(b"fresh")
    receipts = [
        await client.ingest([Event("fresh", "m"), Event(7, "m"), Event(number, "m")]),
        await client.ingest([Event("70", "m"), Event(70, "m")]),
        await client.ingest_columns("m", account_ids=["new", first_number(b"new")]),
    ]
    for receipt in receipts:
        first, *_, last = receipt.offsets
        assert first < last
        assert first[0] == last[0]


@pytest.mark.parametrize("retries", [True, False])
async def test_a_names_partition_without_a_leader_holds_up_its_own_events_only(client, gateway, retries):
    """The other events are stored at once.

    The exception's retry stores the rest, and so does the same call again.
    """
    names = [f"n{i}" for i in range(12)]
    gateway.registry.away = {1}
    away = {name for name in names if partition_of_name(name.encode(), 4) == 1}
    assert 0 < len(away) < len(names)
    events = [Event(name, "m") for name in names]
    with pytest.raises(IngestError) as failed:
        await client.ingest(events, timeout=0.2)
    assert isinstance(failed.value, UnavailableError)
    assert "no leader" in str(failed.value)
    receipt = failed.value.receipt
    assert [names[index] for index in receipt.not_stored] == [name for name in names if name in away]
    assert receipt.n_stored == len(names) - len(away)
    assert receipt.unknown == []
    gateway.registry.away = set()
    again = await (failed.value.retry() if retries else client.ingest(events))
    assert again.n_stored == len(names)
    assert gateway.cluster.counted() == numbers(*names)


@pytest.mark.parametrize("code", [ErrorCode.NOT_LEADER, ErrorCode.OVERLOADED])
async def test_queries_wait_for_a_name_whose_partition_does_not_answer(client, gateway, monkeypatch, code):
    """As they do for the partition of a number."""
    monkeypatch.setitem(globals(), "AWAY", WireError(int(code), True, "partition 1 has no leader"))
    gateway.registry.away = {0, 1, 2, 3}
    with pytest.raises(TallymarkError, match="no leader"):
        await client.account_number("acme", timeout=0.2)
    asked = len(gateway.registry.asked)

    def answer(call):
        if len(gateway.registry.asked) == asked + 2:
            gateway.registry.away = set()
        return gateway.registry(call)

    gateway.answers[AccountNumbers] = answer
    assert [await client.account_number("acme")] == numbers("acme")
    assert len(gateway.registry.asked) == asked + 3


async def test_the_deadline_does_not_hide_why_names_are_unknown(client, gateway):
    """The first try is told the cause, and the deadline cuts the second one short."""
    gateway.registry.away = {0, 1, 2, 3}

    def answer_once(call):
        gateway.answers[AccountNumbers] = SILENCE
        return gateway.registry(call)

    gateway.answers[AccountNumbers] = answer_once
    with pytest.raises(UnavailableError, match="no leader"):
        await client.ingest(Event("acme", "m"), timeout=0.3)
    assert gateway.answers[AccountNumbers] is SILENCE


@pytest.mark.parametrize("asks", ["ingest", "account_number"])
async def test_a_store_without_time_to_answer_does_not_hide_the_cause(client, gateway, monkeypatch, asks):
    """The last try before the deadline gives the name's home too little time, and the gateway says so."""
    gateway.registry.away = {0, 1, 2, 3}

    def answer(call):
        answered = gateway.registry(call)
        late = WireError(int(ErrorCode.TIMEOUT), True, "no answer from a store in time")
        monkeypatch.setitem(globals(), "AWAY", late)
        return answered

    gateway.answers[AccountNumbers] = answer
    calls = {"ingest": lambda: client.ingest(Event("acme", "m"), timeout=0.3)}
    calls["account_number"] = lambda: client.account_number("acme", timeout=0.3)
    with pytest.raises(UnavailableError, match="partition 1 has no leader"):
        await calls[asks]()
    assert len(gateway.registry.asked) > 1


async def test_refused_names_refuse_their_events(client, gateway):
    """The receipt says which, and the others are stored."""
    gateway.registry.refused["late"] = int(Reason.TOO_MANY_ACCOUNTS)
    texts = ["ok", "late", "042", "+1", "", "a\nb", "x" * 257, "\ud800", "9" * 25]
    receipt = await client.ingest([Event(text, "m") for text in texts])
    assert receipt.n_stored == 1
    assert [(item.index, item.reason) for item in receipt.rejected] == [
        (1, Reason.TOO_MANY_ACCOUNTS),
        *((index, Reason.INVALID_ACCOUNT) for index in range(2, len(texts))),
    ]
    assert all(item.message.startswith(f"event {item.index}: ") for item in receipt.rejected)


async def test_an_older_server_is_named_as_the_cause(client, gateway):
    """Numbers go on as before."""
    gateway.answers[AccountNumbers] = WireError(
        int(ErrorCode.MALFORMED), False, "malformed call: unknown tag"
    )
    with pytest.raises(InvalidRequestError, match="too old for accounts by name"):
        await client.ingest([Event("acme", "m"), Event(1, "m")])
    with pytest.raises(InvalidRequestError, match="too old"):
        await client.query_realtime("acme", "m")
    assert gateway.cluster.counted() == [1]


async def test_names_are_asked_for_again_at_another_gateway(client, gateway):
    """The cluster may have been restored to a state without the newest names."""
    await client.ingest(Event("acme", "m"))
    for peer in [*gateway.peers]:
        peer.transport.abort()
    await client.ingest(Event(1, "m"))
    await client.ingest(Event("acme", "m"))
    assert gateway.registry.asked == [["acme"], ["acme"]]


async def test_a_client_asks_again_after_some_minutes(client, gateway, monkeypatch):
    """Somebody may have had the name forgotten; the question registers the name again."""
    monkeypatch.setattr(account_numbers, "KEPT_SECONDS", 0.0)
    for _ in range(2):
        await client.ingest(Event("acme", "m"))
        await client.ingest_columns("m", account_ids="acme")
    assert gateway.registry.asked == [["acme"]] * 4
    monkeypatch.setattr(account_numbers, "KEPT_SECONDS", 60.0)
    for _ in range(2):
        await client.ingest(Event("acme", "m"))
    assert gateway.registry.asked == [["acme"]] * 5


async def test_names_that_are_forgotten_during_a_call_are_asked_for_again(client, gateway):
    """A large call asks in parts. The numbers from the first answer may be gone when the second one comes."""
    names = [f"n{i}" for i in range(ACCOUNT_NAMES_CALL_MAX + 1)]

    def forgetful(call):
        if len(gateway.registry.asked) == 1:
            client._names.forget()
        return gateway.registry(call)

    gateway.answers[AccountNumbers] = forgetful
    receipt = await client.ingest([Event(name, "m") for name in names])
    assert receipt.n_stored == len(names)
    assert gateway.cluster.counted() == numbers(*names)


async def failed_for_a_name(client, gateway, events):
    """Return the exception of a call during which no name can be learned."""
    gateway.registry.away = set(range(4))
    with pytest.raises(IngestError) as failed:
        await client.ingest(events, timeout=0.05)
    gateway.registry.away = set()
    return failed.value


async def test_an_event_of_a_new_name_counts_once_for_two_retries_at_once(client, gateway):
    """Both get the event's receipt."""
    error = await failed_for_a_name(client, gateway, [Event("new", "m")])
    receipts = await asyncio.gather(error.retry(), error.retry())
    assert receipts[0].offsets == receipts[1].offsets != [None]
    assert gateway.cluster.counted() == numbers("new")


async def test_an_event_of_a_new_name_counts_once_for_a_call_and_a_retry(client, gateway):
    """A call with some of the events stores only these. The retry stores the others, and tells of all."""
    events = [Event("one", "m"), Event("two", "m"), Event("three", "m", value=1.5)]
    error = await failed_for_a_name(client, gateway, events)
    again = await client.ingest(events[1:])
    assert gateway.cluster.counted() == numbers("two")
    retried = await error.retry()
    assert gateway.cluster.counted() == numbers("one", "two")
    assert retried.offsets[1] == again.offsets[0]
    assert [one.message[:8] for one in (*again.rejected, *retried.rejected)] == ["event 1:", "event 2:"]


async def test_a_call_that_is_cancelled_while_it_learns_a_name_leaves_its_events_at_once(client, gateway):
    """The next call, in the same turn of the loop, resumes the chunk that was sent."""
    events = [Event(2, "m"), Event("new", "m")]
    gateway.answers[AccountNumbers] = SILENCE
    call = asyncio.create_task(client.ingest(events))
    await until(lambda: gateway.cluster.counted() and gateway.calls)
    gateway.answers[AccountNumbers] = gateway.registry
    call.cancel()
    assert (await client.ingest(events)).n_stored == 2
    assert gateway.cluster.counted() == sorted([2, *numbers("new")])
    await asyncio.gather(call, return_exceptions=True)


async def test_chunks_of_a_new_name_that_find_no_capacity_stay_with_their_call(client, gateway, monkeypatch):
    """The exception's receipt has all events, and its retry stores them."""
    monkeypatch.setattr(sender, "FLIGHTS_MAX", 1)
    monkeypatch.setattr(limits, "REQUEST_EVENTS_MAX", 2)
    gateway.script.append(hold)
    with pytest.raises(IngestError) as failed:
        await client.ingest([Event("new", "m") for _ in range(8)], timeout=0.2)
    receipt = failed.value.receipt
    assert sorted(receipt.unknown + receipt.not_stored) == list(range(8))
    gateway.release()
    assert (await failed.value.retry()).n_stored == 8
    assert gateway.cluster.counted() == numbers(*["new"] * 8)


async def test_events_keep_their_order_while_others_are_unresolved(client, gateway):
    """An account is named by its number and as text."""
    await failed_for_a_name(client, gateway, [Event("other", "m")])
    first, last = (await client.ingest([Event("42", "m"), Event(42, "m")])).offsets
    assert first < last
