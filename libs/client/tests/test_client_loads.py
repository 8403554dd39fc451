"""Loads: which version the calls of a client mean, and what they do where others change the load
meanwhile.
"""

import pytest
from fake_gateway import FakeGateway

from tallymark import AsyncClient, InvalidRequestError, NotFoundError, UnavailableError
from tallymark_protocol import messages as m
from tallymark_protocol.errors import ErrorCode, WireError

CHANGED = WireError(int(ErrorCode.CHANGED), False, "applied by another call meanwhile")


@pytest.fixture
async def gateway():
    async with FakeGateway() as running:
        yield running


@pytest.fixture
async def client(gateway):
    async with AsyncClient([gateway.address], timeout=5) as connected:
        yield connected


def info(code="", staged="", changed=0, versions=()):
    """Return the load "aws" as the service describes it."""
    state = "applied" if code else "staged"
    listed = [m.LoadVersion(one, 1, True) for one in versions]
    return m.LoadInfo("aws", "cost", state, code, staged, 1, changed, listed)


def sent(gateway, kind):
    return [call for call in gateway.calls if type(call) is kind]


@pytest.fixture
def service(gateway):
    """Have every call about a load succeed. `apply` and `complete` do what they are asked for."""

    def listed(_):
        begun = [call.code or "only" for call in sent(gateway, m.LoadCreate)]
        return m.LoadsResult([info(staged="newest", versions=["older", *begun, "newest"])])

    gateway.answers |= {
        m.LoadList: listed,
        m.LoadCreate: lambda call: m.LoadsResult([info(staged=call.code or "only")]),
        m.LoadApply: lambda call: m.LoadsResult([info(call.code, changed=5)]),
        m.LoadDiscard: m.LoadsResult([info()]),
    }
    return gateway


async def test_apply_means_the_version_that_the_client_has_begun(client, service):
    """Once it is applied, the newest one. A version that is named goes before both."""
    mine = await client.loads.create("cost", "aws", replace=True)
    await client.loads.apply("cost", "aws", "older")
    await client.loads.apply("cost", "aws")
    await client.loads.apply("cost", "aws")
    assert [call.code for call in sent(service, m.LoadApply)] == ["older", mine.code, "newest"]
    assert {call.found_ns for call in sent(service, m.LoadApply)} == {0}


async def test_discard_means_what_the_client_has_begun_or_found(client, service):
    """So it ends no version that somebody begins afterwards."""
    mine = await client.loads.create("cost", "aws")
    await client.loads.discard("cost", "aws")
    await client.loads.discard("cost", "aws")
    assert [call.code for call in sent(service, m.LoadDiscard)] == [mine.code, "newest"]


async def test_a_version_begins_in_two_steps(client, service):
    """A first step that comes late leaves an incomplete version, which nobody applies."""
    load = await client.loads.create("cost", "aws", replace=True)
    begun, completed = sent(service, m.LoadCreate)
    assert (begun.replaces, completed.replaces) == (True, False)
    assert begun.code == completed.code == load.code


async def test_a_change_is_made_again_for_the_state_that_another_left(client, service):
    """But for the same version: where that has ended, the caller is told."""
    states = [info("first", changed=number, versions=["second"]) for number in (5, 6)]
    service.answers[m.LoadList] = lambda call: m.LoadsResult([states.pop(0)])
    service.answers[m.LoadApply] = lambda call: CHANGED if states else m.LoadsResult([info(call.code)])
    await client.loads.apply("cost", "aws", "second")
    assert [(call.code, call.found_ns) for call in sent(service, m.LoadApply)] == [
        ("second", 5),
        ("second", 6),
    ]
    states = [info("first", changed=7), info("second", changed=8)]
    service.answers[m.LoadRevert] = lambda call: (
        CHANGED if states else WireError(int(ErrorCode.NOT_FOUND), False, "a later one took its place")
    )
    with pytest.raises(NotFoundError, match="a later one took its place"):
        await client.loads.revert("cost", "aws")
    assert [(call.code, call.found_ns) for call in sent(service, m.LoadRevert)] == [
        ("first", 7),
        ("first", 8),
    ]


async def test_a_server_of_an_early_release_applies_the_newest_version(client, service):
    """It doesn't know versions, so the client says where it has applied another one."""
    service.answers[m.LoadList] = m.LoadsResult([info("applied", "newest")])
    for wanted in ("older", "applied"):  # this server would apply the newest one
        with pytest.raises(NotFoundError, match="a later one took its place"):
            await client.loads.apply("cost", "aws", wanted)
    assert sent(service, m.LoadApply) == []
    service.answers[m.LoadList] = m.LoadsResult([info(staged="older")])
    service.answers[m.LoadApply] = m.LoadsResult([info("newest", changed=5)])
    with pytest.raises(UnavailableError, match="finish the upgrade") as caught:
        await client.loads.apply("cost", "aws", "older")
    assert not caught.value.retriable
    service.answers[m.LoadCreate] = m.LoadsResult([info(staged="newest")])
    with pytest.raises(NotFoundError, match="a later one took its place"):
        await client.loads.complete("cost", "aws", "older")
    service.answers[m.LoadList] = m.LoadsResult([info(staged="newest")])
    assert [version.code for version in (await client.loads.get("cost", "aws")).versions] == ["newest"]


async def test_bad_names_are_not_sent(client, gateway):
    """Neither by `create` nor by `begin`."""
    for call in (client.loads.create, client.loads.begin):
        with pytest.raises(InvalidRequestError, match="a load's name"):
            await call("cost", "")
    assert gateway.calls == []


async def test_a_failed_look_for_repeats_is_one_error(client, service):
    """Accounts are looked at side by side.

    Callers know the errors that `repeats` names, and no groups of them.
    """
    rows = [m.Row(m.Stats(1), account_id=account) for account in range(3)]
    service.answers |= {
        m.QueryAccounts: lambda call: m.QueryResult(
            rows if call.partition == 0 and call.after < 0 else [], 0, 1
        ),
        m.QueryEvents: WireError(int(ErrorCode.PARTITION_UNAVAILABLE), False, "the store is away"),
    }
    with pytest.raises(UnavailableError, match="the store is away"):
        await client.loads.repeats("cost", "aws")
