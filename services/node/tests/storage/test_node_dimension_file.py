"""A server whose dimension values are in a file: its answers, erasures, damage, backups and moves."""

import pytest

from tallymark import AggType, Allowance, DimensionFilter, Draw, Event, Feature, MetricSchema, TallymarkError
from tallymark_protocol.periods.boundaries import ALL_TIME

from ..accounts.test_node_erasures import found_in
from .test_node_damage_stories import Shop, refused, until
from .test_node_move import Site, command, verified
from .test_node_repair import back_up, drop_log
from .test_node_retention import CALENDAR

pytestmark = pytest.mark.ci

KEYS = [DimensionFilter(key="model"), DimensionFilter(key="member")]
ANN, BOB, CY = "ann@acme.example", "bob@acme.example", "cy@globex.example"
SPENT = {ANN: 2 * 10 + 5 * 3, BOB: 2 * 7}


def tokens(account, member, value, model="small", **more):
    return Event(account, "tokens", value, properties={"member": member, "model": model}, **more)


async def fill(client):
    for code, filters in ("tokens", KEYS), ("calls", []):
        await client.metrics.create(
            MetricSchema(code=code, agg_type=AggType.SUM, filters=filters, **CALENDAR)
        )
    await client.features.create(
        Feature("ai", [Draw("tokens", by="model", rates={"large": 5}, otherwise=2)], Allowance(1_000))
    )
    events = [tokens("acme", ANN, 10, id="first"), tokens("acme", ANN, 3, "large"), tokens("acme", BOB, 7)]
    assert (await client.ingest([*events, tokens("globex", CY, 100)])).ok


async def spent(client):
    return {
        row.group["member"]: row.used for row in (await client.spend("acme", "ai", group_by=["member"])).rows
    }


async def by_member(client, **filters):
    rows = await client.breakdown(None, "tokens", ALL_TIME, group_by=["member"], filters=filters)
    return {row.group["member"]: row.value.total for row in rows}


@pytest.fixture
async def shop(tmp_path):
    """Return a server with so little memory that each checkpoint moves the values to their file."""
    shop = Shop(tmp_path)
    await shop.start(memory_bytes=1)
    try:
        await fill(shop.client)
        await drop_log(shop.node, shop.client)
        assert not shop.partition.fold.dimensions.has_unfiled_rows
        yield shop
    finally:
        await shop.stop()


def file_of(shop):
    (file,) = shop.data.glob("store/checkpoints/p-0000/dimensions-*")
    return file


async def test_old_and_new_values_count_together_through_a_restart(shop):
    assert await spent(shop.client) == SPENT
    assert (await shop.client.take("acme", "tokens", 1, properties={"member": BOB, "model": "large"})).allowed
    await shop.send(tokens("acme", "new@acme.example", 4), tokens("globex", ANN, 1))
    await shop.client.void("acme", "tokens", id="first")
    for _ in range(2):
        assert await spent(shop.client) == {ANN: 15, BOB: 19, "new@acme.example": 8}
        assert await by_member(shop.client, model="large") == {ANN: 3, BOB: 1}
        assert await by_member(shop.client, member=ANN) == {ANN: 4}
        await shop.stop()
        await shop.start()


async def test_an_erasure_takes_its_texts_out_of_the_file(shop):
    assert (await shop.client.accounts.erase("acme", wait=60)).is_finished
    assert not found_in(shop.data, b"@acme.example")
    assert found_in(file_of(shop).parent, CY.encode())
    found = await by_member(shop.client)
    assert (found.pop(CY), sorted(found.values())) == (100, [7, 13])
    assert all(member.startswith("tallymark.erased.") for member in found)


async def test_without_the_file_only_what_needs_it_is_refused_until_it_is_back(shop):
    name = file_of(shop).name
    await shop.lose(name)
    client = shop.client
    assert (await client.query("acme", "tokens", ALL_TIME)).total == 20
    assert (await client.entitlement("acme", "ai")).left == 1_000 - 49
    await shop.send(Event("acme", "calls", 1))
    for call in spent(client), by_member(client), client.ingest(tokens("acme", ANN, 1, id="late")):
        with pytest.raises(TallymarkError, match=name):
            await call
    await shop.node._store.checkpointer.take()  # the log can still be dropped
    await shop.put_back()
    await shop.send(tokens("acme", ANN, 1, id="late"))
    assert await spent(client) == SPENT | {ANN: SPENT[ANN] + 2}


async def test_a_changed_bit_under_a_running_server_costs_one_members_events(shop):
    file = file_of(shop)
    with file.open("r+b") as opened:
        opened.seek(file.read_bytes().index(BOB.encode()))
        opened.write(b"r")
    with refused():
        await shop.client.ingest(tokens("acme", BOB, 1))
    with refused():
        await spent(shop.client)
    await shop.send(tokens("acme", ANN, 1), tokens("globex", CY, 1))
    assert await by_member(shop.client, member=ANN) == {ANN: 14}
    with refused():
        await shop.client.accounts.erase("globex", timeout=2)


async def test_a_running_server_writes_a_deleted_file_again(shop):
    file_of(shop).unlink()
    await shop.send(Event("acme", "calls", 1))
    await shop.node._store.store.wait_applied(shop.partition)  # or else no checkpoint is due
    with pytest.raises(TallymarkError, match="missing"):
        await shop.node._store.verifier.verify(shop.partition, shop.partition.fold.dimensions.file.name)
    await shop.node._store.checkpointer.take()
    await shop.stop()
    await shop.start()
    assert await spent(shop.client) == SPENT


async def test_a_backup_repairs_the_file_and_restores_it(shop, tmp_path):
    await back_up(shop.node, shop.backups)
    await shop.lose(file_of(shop).name)
    await shop.repair(shop.backups)
    assert await spent(shop.client) == SPENT
    await shop.stop()
    shop.data = tmp_path / "restored"
    await command("cluster", "restore", shop.backups, "--data-dir", shop.data)
    await shop.start()
    assert await spent(shop.client) == SPENT


@pytest.mark.long
async def test_a_move_keeps_the_values_and_the_placeholders_of_erased_ones(tmp_path):
    async with Site(tmp_path, memory_bytes=1) as site:
        await fill(site.client)
        assert (await site.client.accounts.erase("globex", wait=60)).is_finished
        await site.node._store.checkpointer.take()
        assert any(fold.dimensions.file for fold in site.folds)
        before = await by_member(site.client)
        await site.move(12)
        assert await by_member(site.client) == before
        assert (await site.client.accounts.erase("acme", wait=60)).is_finished
        assert sorted((await by_member(site.client)).values()) == [7, 13, 100]
    await verified(site.data)


@pytest.mark.long
@pytest.mark.parametrize("memory_bytes", [64 << 20, 1 << 30])
async def test_an_erasure_frees_the_memory_of_an_accounts_values(tmp_path, memory_bytes):
    """With the smaller setting the values move to the file first."""
    shop = Shop(tmp_path)
    await shop.start(memory_bytes=memory_bytes)

    def size():
        return shop.node._store.capacity.capacity().memory.kinds["dimension_values"]

    async def is_filed():
        return size() < 3_000_000

    try:
        await fill(shop.client)
        await shop.send(*(tokens("abuser", f"{number}@".ljust(1_000, "x"), 1) for number in range(9_000)))
        await by_member(shop.client, member=ANN)
        await until(is_filed, memory_bytes == 64 << 20)
        before = size()
        assert (await shop.client.accounts.erase("abuser", wait=60)).is_finished
        assert size() < before / 4
    finally:
        await shop.stop()
