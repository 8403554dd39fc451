"""Finished erasures leave the coordinator, and hold all the same."""

import asyncio
import json
import shutil

import aiohttp
import msgspec
import pytest

from tallymark import (
    AggType,
    AlertThreshold,
    AsyncClient,
    Event,
    InvalidRequestError,
    MetricSchema,
    NotFoundError,
    Reason,
    UnavailableError,
    internal,
)
from tallymark_alerts import service
from tallymark_alerts.erasures import Erasures
from tallymark_api.stripe.erased import ErasedNumbers, erased_among
from tallymark_ingest.accounts import erasure_keeper
from tallymark_ingest.operations import calls as operations
from tallymark_ingest.operations import kinds, runner
from tallymark_node import dev
from tallymark_node.backup import cuts
from tallymark_node.move.steps import Mover
from tallymark_protocol import limits
from tallymark_protocol.messages import EraseRequest, ErasureList, ErasuresResult
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_runtime.catalogs.erasures import FILED, PACKED, accounts_of
from tallymark_runtime.cluster.records import Node, node_key
from tallymark_runtime.coordinator.local import read_image
from tallymark_runtime.object_stores.erasure_list import read_list
from tallymark_runtime.object_stores.targets import FolderTarget
from tallymark_runtime.recovery import erased as recovered

from ..backups.test_node_backup import settings_of, take
from ..server import test_node_capacity
from ..storage.test_node_move import Site, command, verified
from . import filing as helpers
from .filing import erase_all, keep, records_of, wait_filed, wait_finished, wait_records
from .test_node_erasures import found_in, until

pytestmark = pytest.mark.ci

filing, site = helpers.filing, test_node_capacity.site
NAMES = [f"private-{number}" for number in range(7)]
CALLS = MetricSchema(code="calls", agg_type=AggType.SUM, thresholds=[AlertThreshold(code="any", value=1)])


async def fill(client):
    await client.metrics.create(CALLS)
    await client.ingest([Event(name, "calls", 1, id=f"of {name}") for name in (*NAMES, "stays")])


def records_at(folder):
    return {
        item.key for item in read_image(folder / "coordinator").items if item.key.startswith(b"erasures/")
    }


async def test_a_filed_erasure_answers_and_refuses_as_one_with_a_record(tmp_path, monkeypatch):
    keep(monkeypatch, 100)
    async with Site(tmp_path) as site:
        await fill(site.client)
        await site.client.accounts.join(NAMES[0], into="stays")
        numbers = await erase_all(site.client, NAMES)
        await wait_finished(site.node)
        before = await site.client.accounts.erasures()
        assert await site.node.coordinator.get(FILED) is None
        keep(monkeypatch, 0)
        await site.restart(site.data)
        await wait_filed(site.node)
        await site.restart(site.data)
        client, name, number = site.client, NAMES[1], numbers[1]
        assert await client.accounts.erasures() == before
        assert await client.accounts.erase(name) == await client.accounts.erasure(number)
        assert await client.accounts.erasure(name) in before
        assert await records_of(site.node) == []
        with pytest.raises(NotFoundError, match="has no erasure"):
            await client.accounts.erasure("stays")
        for refused in (
            lambda: client.keys.create("shop", "read", accounts=[name]),
            lambda: client.webhooks.create("https://example.com/", account_ids=[name]),
            lambda: client.senders.set_customers({number: "cus_1", **dict.fromkeys(range(20), "cus_2")}),
            lambda: client.accounts.join(number, into="stays"),
        ):
            with pytest.raises(InvalidRequestError, match="was erased"):
                await refused()
        assert (await client.ingest(Event(name, "calls", 1))).rejected[0].reason is Reason.ACCOUNT_ERASED
        assert site.node._store.capacity.capacity().memory.kinds["erasures"] == 32 * len(NAMES)
        await client.accounts.erase("stays")  # the account that is joined into it is erased
    assert not found_in(site.data)
    await verified(site.data)


async def test_the_audit_log_knows_filed_erasures(tmp_path, monkeypatch):
    """An entry that becomes an event after its account was filed is stored under no account, and is found."""
    async with Site(tmp_path) as site:
        await fill(site.client)
        (number,) = await erase_all(site.client, NAMES[:1])
        await wait_filed(site.node)

        async def has_become_an_event():
            await site.client.keys.revoke((await site.client.keys.create("shop", "read")).name)
            return not (await site.node.coordinator.range(b"operations/record/erase-")).items

        monkeypatch.setattr("tallymark_ingest.audit.log.KEPT_RECORDS", 0)
        monkeypatch.setattr("tallymark_ingest.audit.log._MOVED_AT_ONCE", 1)
        await until(has_become_an_event)
        assert [one.kind async for one in site.client.operations.list(account=number)] == ["erase"]


async def test_the_newest_erasures_keep_their_records(tmp_path, monkeypatch):
    keep(monkeypatch, 1)
    async with Site(tmp_path) as site:
        await fill(site.client)
        numbers = [(await site.client.accounts.erase(name)).account_id for name in NAMES[:3]]
        await wait_records(site.node, lambda records: accounts_of(records) == numbers[-1:])
        assert [one.account_id for one in await site.client.accounts.erasures()] == numbers


async def test_a_crash_between_logging_and_deleting_changes_nothing(tmp_path, monkeypatch):
    has_logged = asyncio.Event()

    def die(_):
        has_logged.set()
        raise UnavailableError("the gateway has died")

    async with Site(tmp_path) as site:
        await fill(site.client)
        with monkeypatch.context() as dying:
            dying.setattr(erasure_keeper, "in_transactions", die)
            await erase_all(site.client, NAMES[:1])
            await has_logged.wait()
            (listed,) = await site.client.accounts.erasures()
            await site.restart(site.data)
            assert (
                len(await records_of(site.node))
                == sum(fold.erased.is_filed.sum() for fold in site.folds)
                == 1
            )
        await wait_filed(site.node)
        assert await site.client.accounts.erasures() == [listed]


async def test_nothing_is_filed_until_all_nodes_know_it_and_callers_may_retry(tmp_path, monkeypatch):
    """Afterwards the erasures are finished and filed, though they have no operation."""
    monkeypatch.setattr(operations, "_ERASURES_MAX", 0)
    monkeypatch.setattr(limits, "ERASURES_MAX", 2)
    check_nodes, rounds = erasure_keeper.check_nodes, []

    async def counting(*arguments):
        rounds.append(1)
        await check_nodes(*arguments)

    async def has_tried():
        return len(rounds) > 3

    monkeypatch.setattr(erasure_keeper, "check_nodes", counting)
    async with Site(tmp_path) as site:
        coordinator, old = site.node.coordinator, Node("old", "", "api", knows_operations=True)
        await coordinator.put(node_key("api", "old"), msgspec.msgpack.encode(old))
        await fill(site.client)
        await erase_all(site.client, NAMES[:2])
        assert (await site.client.accounts.erasure(NAMES[0], wait=30)).is_finished
        rounds.clear()
        await until(has_tried)
        with pytest.raises(UnavailableError, match="within the timeout: 2 erasures wait to be finished"):
            await site.client.accounts.erase(NAMES[2], timeout=1)
        assert await coordinator.get(FILED) is None
        await coordinator.delete(node_key("api", "old"))
        await site.client.accounts.erase(NAMES[2])
        await wait_filed(site.node)
        assert [one.is_finished for one in await site.client.accounts.erasures()] == [True] * 3


async def test_concurrent_erasures_share_log_records(tmp_path):
    async with Site(tmp_path) as site:
        await erase_all(site.client, range(100))
        assert sum(len(fold.erased.accounts) for fold in site.folds) == 100
        assert sum(len(set(fold.erased.offsets.tolist())) for fold in site.folds) < 50


async def test_a_full_server_erases_and_files(site):
    await site.fill(1.5)
    assert await site.reasons(Event("stranger", "tokens", 1)) == [Reason.MEMORY_FULL]
    await site.client.accounts.erase("acme")
    await wait_filed(site.node)
    assert (await site.client.accounts.erasure("acme")).is_finished


async def test_pages_have_each_erasure_once_wherever_it_is(tmp_path, monkeypatch):
    keep(monkeypatch, 2)
    async with Site(tmp_path, api_port=0) as site, aiohttp.ClientSession() as http:
        client = site.client

        async def get(**params):
            async with http.get(f"http://{site.node.api_address}/v1/erasures", params=params) as answer:
                return answer.status, await answer.json()

        numbers = [(await client.accounts.erase(number)).account_id for number in (5, 1, 8, 3, 9, 2, 7)]
        await wait_records(site.node, lambda records: len(records) < 4)
        monkeypatch.setattr(limits, "ERASURES_PAGE_MAX", 3)
        assert [one.account_id for one in await client.accounts.erasures()] == numbers
        unpaged = await internal.call(client, ErasureList(), ErasuresResult, None)
        assert [one.account_id for one in unpaged.erasures] == numbers
        assert [int(one["account_id"]) for one in (await get())[1]["erasures"]] == numbers
        pages, cursor = [], ""
        while cursor is not None:
            page = (await get(limit=2, cursor=cursor))[1]
            cursor = page["cursor"]
            pages.append([int(one["account_id"]) for one in page["erasures"]])
        assert pages == [[5, 1], [8, 3], [9, 2], [7]]
        assert (await get(limit=2, cursor="nonsense"))[0] == (await get(limit=0))[0] == 400
        for wrong in (ErasureList(4), ErasureList(1, (-1, 0)), ErasureList(1, account_ids=[5])):
            with pytest.raises(InvalidRequestError):
                await internal.call(client, wrong, ErasuresResult, None)
        monkeypatch.setattr(limits, "ERASURES_UNPAGED_MAX", 6)
        assert "give a limit" in str(await get())


async def test_the_follower_of_stripe_reads_the_list_only_after_a_filing(tmp_path, monkeypatch):
    keep(monkeypatch, 1)
    pages, reads = internal.erasure_pages, []
    monkeypatch.setattr(internal, "erasure_pages", lambda accounts: reads.append(1) or pages(accounts))
    async with Site(tmp_path) as site:
        erased = ErasedNumbers(site.client, site.node.coordinator)
        await site.client.accounts.erase(1)
        await erased.refresh()
        assert (1 in erased, 2 in erased, reads) == (True, False, [])
        await site.client.accounts.erase(2)
        await wait_records(site.node, lambda records: accounts_of(records) == [2])
        for _ in range(2):
            await erased.refresh()
        assert (1 in erased, 2 in erased, 3 in erased, reads) == (True, True, False, [1])
        assert await erased_among(site.client, [1, 2, 3]) == {1, 2}


async def test_an_alerts_instance_that_missed_the_record_forgets_the_name(tmp_path, monkeypatch):
    monkeypatch.setattr(Erasures, "_on_change", lambda *_: None)
    sources, make_source = [], service.AlertSource
    monkeypatch.setattr(
        service, "AlertSource", lambda *a, **k: sources.append(make_source(*a, **k)) or sources[0]
    )
    async with Site(tmp_path) as site:

        def held():
            windows = sources[0].windows.values()
            return {one.record(at).account for one in windows for at in range(one.start, one.end)}

        async def holds(names):
            return held() == names

        await fill(site.client)
        await until(lambda: holds({*NAMES, "stays"}))
        await erase_all(site.client, NAMES)
        await until(lambda: holds({"", "stays"}))


async def test_the_list_gets_the_erasures_that_it_lacks(tmp_path):
    """Those from before the setting, and those that it has lost."""
    listed = FolderTarget(tmp_path / "list")
    async with Site(tmp_path) as site:
        await erase_all(site.client, [1, 2])
        await wait_filed(site.node)
    async with Site(tmp_path, erasure_list=str(listed.root)) as site:
        await site.client.accounts.erase(3)
        assert read_list(listed) == [1, 2, 3]
        await wait_filed(site.node)
        shutil.rmtree(listed.root)
        await site.client.accounts.erase(4)
        assert read_list(listed) == [1, 2, 3, 4]


@pytest.mark.parametrize("source", ["list", "later backup"])
async def test_a_restore_repeats_filed_erasures_in_packed_records(tmp_path, monkeypatch, source):
    monkeypatch.setattr(recovered, "UNPACKED_MAX", 2)
    target, restored, listed = tmp_path / "target", tmp_path / "restored", tmp_path / "list"
    async with Site(tmp_path, erasure_list=str(listed)) as site:
        client = site.client
        await fill(client)
        await client.keys.create("private-key", "read", accounts=NAMES[:1])
        await client.webhooks.create("https://example.com/", account_ids=NAMES[1:2], metric_codes=["none"])
        await client.senders.set_customers({NAMES[2]: "cus_private", "stays": "cus_stays"})
        await take(site.node, target)
        numbers = await erase_all(client, NAMES)
        await wait_filed(site.node)
        before = await client.accounts.erasures()
        if source == "later backup":
            await take(site.node, target)
    options = ("--erasure-list", listed) if source == "list" else ("--backup", 1)
    said = await command("cluster", "restore", target, "--data-dir", restored, *options, "--json")
    assert json.loads(said)["erased_accounts"] == len(NAMES)
    assert all(key == FILED or key.startswith(PACKED) for key in records_at(restored))
    async with dev.running(settings_of(restored)) as node, AsyncClient([node.address]) as client:
        assert [one.account for one in await client.accounts.page()] == ["stays"]
        assert {one.account_id for one in await client.accounts.erasures()} == set(numbers)
        assert (await client.accounts.erase(numbers[0], wait=30)).is_finished
        await wait_filed(node)
        assert await client.keys.list() == []
        assert list((await client.senders.customers()).values()) == ["cus_stays"]
        assert (await client.query(None, "calls", ALL_TIME)).total == len(NAMES) + 1
        if source == "later backup":
            after = await client.accounts.erasures()
            assert [one.requested_ns for one in after] == [one.requested_ns for one in before]
    assert not found_in(restored)


async def test_a_restore_writes_no_record_for_what_its_checkpoints_have_filed(tmp_path):
    target, restored, listed = tmp_path / "target", tmp_path / "restored", tmp_path / "list"
    async with Site(tmp_path, erasure_list=str(listed)) as site:
        await erase_all(site.client, range(9))
        await wait_filed(site.node)
        before = await site.client.accounts.erasures()
        await site.node._store.checkpointer.take()
        await take(site.node, target)
    said = await command("cluster", "restore", target, "--data-dir", restored, "--erasure-list", listed)
    assert "erased accounts: 9" in said
    assert records_at(restored) == {FILED}
    async with dev.running(settings_of(restored)) as node, AsyncClient([node.address]) as client:
        assert await client.accounts.erasures() == before


async def test_a_backup_has_the_erasure_that_begins_during_its_cut(tmp_path, monkeypatch):
    """Otherwise a stream of erasures would allow no backup, and so would never be filed."""
    keep(monkeypatch, 100)
    pin_all, names = cuts.Cutter._pin_all, iter(NAMES)

    async def pin_after_an_erasure(cutter, leaders):
        await site.client.accounts.erase(next(names))
        return await pin_all(cutter, leaders)

    monkeypatch.setattr(cuts.Cutter, "_pin_all", pin_after_an_erasure)
    async with Site(tmp_path) as site:
        await fill(site.client)
        await take(site.node, tmp_path / "target")
    said = await command("cluster", "restore", tmp_path / "target", "--data-dir", tmp_path / "restored")
    assert "erased accounts: 1;" in said


@pytest.mark.parametrize("is_meanwhile", [False, True])
async def test_a_move_keeps_filed_erasures_and_repeats_those_of_its_time(tmp_path, monkeypatch, is_meanwhile):
    monkeypatch.setattr(recovered, "UNPACKED_MAX", 2)
    monkeypatch.setattr("tallymark_node.move.steps._CLOCKS_APART_NS", 10**9 if is_meanwhile else 0)
    come_near, before = Mover._catch_up_for_switch, []

    async def erase():
        await erase_all(site.client, NAMES)
        await wait_filed(site.node)
        before.extend(await site.client.accounts.erasures())

    async def erase_meanwhile(mover):
        erasing = asyncio.ensure_future(erase())
        while not erasing.done():
            await come_near(mover)
        await erasing

    async with Site(tmp_path) as site:
        await fill(site.client)
        if is_meanwhile:
            monkeypatch.setattr(Mover, "_catch_up_for_switch", erase_meanwhile)
        else:
            await erase()
        await site.run_mover(8)
        assert any(key.startswith(PACKED) for key in records_at(tmp_path / "8")) == is_meanwhile
        await site.restart(tmp_path / "8")
        await wait_filed(site.node)
        after = await site.client.accounts.erasures()
        assert [(one.account_id, one.requested_ns) for one in after] == [
            (one.account_id, one.requested_ns) for one in before
        ]
        assert (after == before) != is_meanwhile
    assert not found_in(site.data)
    await verified(site.data)


async def test_queued_erasures_take_few_lines_of_the_status_and_end_without_pauses(tmp_path, monkeypatch):
    begun, released, erase = asyncio.Event(), asyncio.Event(), kinds.STEPS[EraseRequest]

    async def held(*arguments):
        begun.set()
        await released.wait()
        return await erase(*arguments)

    monkeypatch.setitem(kinds.STEPS, EraseRequest, held)
    async with Site(tmp_path) as site:
        await fill(site.client)
        await site.client.accounts.erase(NAMES[0])
        await begun.wait()
        monkeypatch.setattr(runner, "_CLAIM_S", 3_600)
        await erase_all(site.client, NAMES[1:])
        said = await command("--server", site.node.address, "status", status=1)
        assert (said.count("comes first"), "3 later operations are waiting" in said) == (3, True)
        released.set()

        async def have_ended():
            return not [one async for one in site.client.operations.list(running=True)]

        await until(have_ended)
