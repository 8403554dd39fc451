"""Corrections with a key: `manage` alone makes them, and an account's own key sees them."""

import asyncio

import pytest
from click.testing import CliRunner

from tallymark import AggType, AsyncClient, Event, MetricSchema, NotAllowedError
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_protocol.periods.boundaries import Period

ADMIN = "an administrator's key for tests"
ALL = Period(0, 2**62)


@pytest.fixture
async def node(tmp_path):
    """Return a server that asks for keys, with usage of `acme` and `rival`."""
    async with dev.running(Settings(port=0, data_dir=str(tmp_path), admin_key=ADMIN)) as running:
        async with AsyncClient(running.address, key=ADMIN) as client:
            await client.metrics.create(MetricSchema(code="gb", agg_type=AggType.SUM))
            events = [
                Event(account, "gb", value=value, id=f"{account} {value}")
                for account in ("acme", "rival")
                for value in (3, 4, 5)
            ]
            assert (await client.ingest(events)).ok
            await client.keys.require()
        yield running


async def made(node, *allow, **bounds):
    """Create a key; return its secret."""
    async with AsyncClient(node.address, key=ADMIN) as client:
        return (await client.keys.create(" ".join(allow) + str(bounds), *allow, **bounds)).secret


async def total(node, account):
    """Return an account's total."""
    async with AsyncClient(node.address, key=ADMIN) as client:
        return (await client.query(account, "gb", ALL)).value.total


async def test_whoever_manages_corrects_events(node):
    """But sends no usage, also not beside a correction."""
    async with AsyncClient(node.address, key=await made(node, "manage")) as manager:
        assert (await manager.void("acme", "gb", id="acme 3", reason="a trial")).is_new
        assert (await manager.amend("acme", "gb", id="acme 4", value=40)).is_new
        assert await total(node, "acme") == 45
        assert [one.reason async for one in manager.list_voided("acme", "gb")] == ["a trial", ""]
        with pytest.raises(NotAllowedError, match="`ingest`"):
            await manager.ingest([Event("acme", "gb", value=1)])
        with pytest.raises(NotAllowedError, match="`ingest`"):
            await manager.ingest([Event("acme", "gb", value=1, id="amends 0:1")])
        with pytest.raises(NotAllowedError, match="`read`"):
            await manager.query("acme", "gb", ALL)
    assert await total(node, "acme") == 45


@pytest.mark.ci
async def test_an_account_sees_its_own_voided_events(node):
    """With a key that is bound to it, and no others'."""
    async with AsyncClient(node.address, key=ADMIN) as client:
        own = await made(node, "read", accounts=["acme"])
        async with AsyncClient(node.address, key=own) as reader:
            assert [one async for one in reader.list_voided("acme", "gb")] == []
            for account in ("acme", "rival"):
                await client.void(account, "gb", id=f"{account} 3", reason=f"for {account}")
            (found,) = [one async for one in reader.list_voided("acme", "gb")]
            assert (found.reason, found.event.value, found.event.account) == ("for acme", 3, "acme")
            with pytest.raises(NotAllowedError):
                [one async for one in reader.list_voided("rival", "gb")]
        async with AsyncClient(node.address, key=await made(node, "ingest")) as sender:
            with pytest.raises(NotAllowedError):
                [one async for one in sender.list_voided("acme", "gb")]


async def test_the_command_corrects_with_the_right_to_manage(node):
    """`void`, `amend` and `voided`; the account's own key lists what was voided."""

    async def run(key, *arguments):
        return await asyncio.to_thread(
            CliRunner().invoke, cli, [*arguments, "--server", node.address], env={"TALLYMARK_KEY": key}
        )

    manager, own = await made(node, "manage"), await made(node, "read", accounts=["acme"])
    for arguments in (
        ("void", "acme", "gb", "--id", "acme 3"),
        ("amend", "acme", "gb", "--id", "acme 4", "--value", "1"),
    ):
        found = await run(manager, *arguments)
        assert found.exit_code == 0, found.output
    assert await total(node, "acme") == 6
    for key in (manager, own):
        found = await run(key, "voided", "acme", "gb")
        assert found.exit_code == 0, found.output
        assert "acme" not in found.output.splitlines()[0]
        assert len(found.output.splitlines()) == 4


@pytest.mark.ci
async def test_named_corrections_need_the_right_to_manage(node):
    """A bound key reads the corrections of its account alone, and no key without `manage` changes a total."""
    async with AsyncClient(node.address, key=await made(node, "manage")) as manager:
        for account in ("acme", "rival"):
            preview = await manager.corrections.preview("gb", ALL, account=account, id_prefix=f"{account} 3")
            await manager.corrections.apply(preview, f"of {account}")
        preview = await manager.corrections.preview("gb", ALL, account="acme", id_prefix="acme 4")
    for key in (await made(node, "read"), await made(node, "read", accounts=["acme"])):
        async with AsyncClient(node.address, key=key) as other:
            assert [one.name for one in await other.corrections.list("gb", account="acme")] == ["of acme"]
            with pytest.raises(NotAllowedError, match="`manage`"):
                await other.corrections.apply(preview, "more")
            with pytest.raises(NotAllowedError, match="`manage`"):
                await other.corrections.revert("gb", "of acme", account="acme")
    async with AsyncClient(node.address, key=key) as bound:
        for account in ("rival", None):
            with pytest.raises(NotAllowedError):
                await bound.corrections.list("gb", account=account)
            with pytest.raises(NotAllowedError):
                await bound.corrections.preview("gb", ALL, account=account)
    assert [await total(node, account) for account in ("acme", "rival")] == [9, 9]
