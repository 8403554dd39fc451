"""Erasing a customer on a running server: nothing of the customer is left in any file, and every total
stays.
"""

from __future__ import annotations

import asyncio
import functools
import json
import random
import shutil
import sys
import time
from pathlib import Path

import msgspec
import pyarrow.parquet as pq
import pytest
from click.testing import CliRunner

from tallymark import (
    AggType,
    AlertThreshold,
    Allowance,
    AsyncClient,
    Cap,
    Client,
    DimensionFilter,
    Draw,
    Event,
    EventSource,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotFoundError,
    Plan,
    Reason,
    UnavailableError,
    UniqueType,
    current_billing_period,
)
from tallymark_alerts import webhooks
from tallymark_alerts.senders.spans import DELAY_NS
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_protocol.errors import ErrorCode
from tallymark_protocol.messages import StoreBackup
from tallymark_protocol.release import DATA_FORMAT
from tallymark_protocol.values.account_names import partition_of_name
from tallymark_protocol.values.identifiers import partition_of
from tallymark_store.archive import merge_policy, redaction, retention, uploader
from tallymark_store.checkpoints import erasure_purge
from tallymark_store.engine.ledger_keeper import LedgerKeeper
from tallymark_store.fold import rules
from tallymark_store.fold.erased_accounts import erased_string
from tallymark_store.replication import fitness
from tallymark_store.wal import DamagedError

from ..backups.test_node_backup import settings_of, take, wait_spilled

sys.path.append(str(Path(__file__).resolve().parents[3] / "alerts" / "tests" / "senders"))
from stripe_account import KEY, METER, StripeAccount, StripeServer

pytestmark = pytest.mark.ci

HOUR = 3_600 * 10**9
DAY = 24 * HOUR
BEGIN = (time.time_ns() - DELAY_NS) // DAY * DAY - DAY  # of yesterday
DAYS = (BEGIN, BEGIN + DAY)
RAGGED = (BEGIN + HOUR, BEGIN + 5 * HOUR)
PERIOD = (BEGIN // (30 * DAY) * 30 * DAY, (BEGIN // (30 * DAY) + 1) * 30 * DAY)
ALWAYS = (0, 2**62)
NAME = "zoe@private.example"
NEIGHBOUR = next(n for n in range(100) if partition_of(n, 2) == partition_of_name(NAME.encode(), 2))
OTHERS = ["ann", "bob", "cat", NEIGHBOUR]
# All that is personal about the customer has this word in it.
WORD = b"private"
METRICS = [
    MetricSchema(
        code="calls",
        agg_type=AggType.SUM,
        filters=[DimensionFilter(key="plan", values=["free", "paid"]), DimensionFilter(key="user")],
        thresholds=[AlertThreshold(code="much", value=10)],
    ),
    MetricSchema(code="counted", source=EventSource(metric="calls")),
    MetricSchema(code="users", agg_type=AggType.COUNT_UNIQUE, unique_type=UniqueType.STRING),
]


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make archive files final at a hundred rows, and have stores look for work often."""
    monkeypatch.setattr(merge_policy, "FAN_IN", 3)
    monkeypatch.setattr(merge_policy, "BASE_ROWS", 20)
    monkeypatch.setattr(merge_policy, "ROWS_MAX", 180)
    monkeypatch.setattr(uploader, "POLL_S", 0.01)
    monkeypatch.setattr(erasure_purge, "POLL_S", 0.02)
    monkeypatch.setattr(erasure_purge, "REST_FIRST_S", 0.1)
    monkeypatch.setattr(erasure_purge, "REST_MAX_S", 0.2)


def found_in(folder: Path, word: bytes = WORD) -> set[str]:
    """Return the files that have a word: in their bytes, or in a decoded row or dictionary of Parquet."""
    found = set()
    for path in folder.rglob("*"):
        try:
            content = path.read_bytes()
            if content.startswith(b"PAR1") and content.endswith(b"PAR1"):
                for column in pq.ParquetFile(path).read().columns:
                    for chunk in column.chunks:
                        content += repr(getattr(chunk, "dictionary", chunk).to_pylist()).encode()
        except IsADirectoryError, FileNotFoundError:
            continue
        if word in content:
            found.add(str(path.relative_to(folder)))
    return found


def only_file(folder: Path) -> Path:
    """Return the only file of the archive."""
    (file,) = folder.rglob("*.parquet")
    return file


def events_of(account: int | str, first: int, count: int) -> list[Event]:
    """Return events whose ids, properties and values are personal; every fourth user is one that all accounts
    have.
    """
    prefix = "private" if account == NAME else "public"
    events = []
    for n in range(first, first + count):
        user = f"{prefix}-user-{n % 4}" if n % 4 else "shared"
        properties = {
            "plan": ("free", "paid", f"{prefix}-plan")[n % 3],
            "user": user,
            f"{prefix}-key": f"{prefix}-{n}",
        }
        at = BEGIN + n % 12 * HOUR + n
        events.append(Event(account, "calls", n % 5 + 1, at, properties, id=f"{prefix}-id-{n}"))
        events.append(Event(account, "users", user, at))
    return events


async def fill(node: dev.Node, client: AsyncClient, rounds: int = 8) -> int:
    """Give the customer and others a history in archive, checkpoints and log; return the customer's
    number.
    """
    for schema in METRICS:
        await client.metrics.create(schema)
    await client.features.create(Feature(code="api", draws=[Draw("calls")]))
    await client.grant(NAME, "api", 10_000, id="private-grant", paid=True, label="private-label")
    for number in range(rounds):
        events = [event for account in (NAME, *OTHERS) for event in events_of(account, 6 * number, 6)]
        assert (await client.ingest(events)).n_stored == len(events)
        await client.query(None, "calls", DAYS)  # has the events folded
        if node._store.archiver is not None and number < rounds - 1:
            await node._store.archiver.archive_all()
            await node._store.checkpointer.take()
    await client.void(NAME, "calls", id="private-id-1", reason="a private reason")
    await client.void(NAME, "calls", id="private-id-4", reason="another private reason")
    await client.reserve(NAME, "api", 5, id="private-reservation").__aenter__()  # stays open
    assert (await client.ingest(Event(NAME, "nothing", id="private-refused"))).rejected
    await node._store.checkpointer.take()
    return (await client.accounts.page(prefix=NAME))[0].account_id


async def correct(client: AsyncClient) -> None:
    """Make a correction of the customer's events, whose texts are personal, and a correction of everybody's
    events.
    """
    own = await client.corrections.preview("calls", DAYS, account=NAME, id_prefix="private-id-2")
    await client.corrections.apply(own, "private-name", reason="a private mistake")
    common = await client.corrections.preview("calls", DAYS, where={"user": "shared"})
    await client.corrections.apply(common, "of all")


async def answers(client: AsyncClient, number: int) -> list[object]:
    """Return totals from cells and from raw events, of the customer and of all, and the events of the
    others.
    """
    found: list[object] = []
    for account in (number, None, "ann"):
        for span in (DAYS, RAGGED):
            found += [(await client.query(account, code, span)).value for code in ("calls", "counted")]
            rows = await client.breakdown(account, "calls", span, group_by="plan")
            found.append([(row.group, row.value) for row in rows])
        found.append(list(await client.series(account, "calls", DAYS, unit="hour")))
        rows = await client.breakdown(account, "calls", DAYS, group_by="user")
        found.append(sorted((row.value.count, row.value.sum) for row in rows))
        found.append((await client.query(account, "calls", DAYS, filters={"user": ["shared"]})).value)
    found.append((await client.query(number, "users", PERIOD)).value)
    found.append((await client.entitlement(number, "api")).used)
    found.append((await client.explain(number, "calls", DAYS)).lines)
    return found + [event for account in OTHERS async for event in client.list_events(account, *ALWAYS)]


def verified(settings) -> None:
    result = CliRunner().invoke(cli, ["verify", "--data-dir", settings.data_dir, "--json"])
    assert json.loads(result.output)["findings"] == []


async def until(condition) -> None:
    async with asyncio.timeout(30):
        while not await condition():  # noqa: ASYNC110 - a server sets no event
            await asyncio.sleep(0.02)


@pytest.mark.parametrize("kind", ["archive", "off", "remote", "spilled"])
async def test_nothing_is_left_and_totals_stay(tmp_path: Path, kind: str) -> None:
    """A search finds the customer in every kind of file before, and in none afterwards, also after a
    restart.
    """
    others = {
        "off": {"archive": "off"},
        "remote": {"archive_url": str(tmp_path / "bucket"), "archive_cache_bytes": 0},
        "spilled": {"memory_bytes": 1},
    }.get(kind, {})
    settings = settings_of(tmp_path / "data", **others)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        number = await fill(node, client, 16 if kind == "remote" else 8)
        await correct(client)
        await client.keys.create("private-key", "read", accounts=[NAME])
        await client.keys.create("both", "read", accounts=[NAME, "ann"])
        await client.webhooks.create("https://example.com/hook", account_ids=[NAME], metric_codes=["none"])
        await client.senders.set_customers({NAME: "cus_private", "ann": "cus_ann"})
        if kind == "spilled":
            await wait_spilled(node)
        if kind == "remote":

            async def is_uploaded() -> bool:
                return any(name.startswith("bucket") for name in found_in(tmp_path))

            await until(is_uploaded)
        before = await answers(client, number)
        for word in (NAME.encode(), b"private-id-", b"private-user-", b"private-key", b"private reason"):
            assert found_in(tmp_path, word)
        folders = {name.split("/")[2] for name in found_in(tmp_path) if name.startswith("data/store")}
        assert folders == {"wal", "checkpoints"} | (set() if kind == "off" else {"archive"})
        assert "data/coordinator/coordinator.state" in found_in(tmp_path)

        erasure = await client.accounts.erase(NAME, wait=60)

        assert (erasure.account_id, erasure.left, erasure.is_finished) == (number, (), True)
        assert found_in(tmp_path) == set()
        assert await answers(client, number) == before
        assert [(key.name, list(key.accounts)) for key in await client.keys.list()] == [("both", ["ann"])]
        assert [list(hook.accounts) for hook in await client.webhooks.list()] == [[str(number)]]
        assert list((await client.senders.customers()).values()) == ["cus_ann"]
        assert "private" not in repr(await client.list_alerts(number))
    verified(settings)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        assert await answers(client, number) == before
        assert await client.accounts.erasures() == [erasure]
        assert await client.accounts.erase(NAME) == erasure
    assert found_in(tmp_path) == set()
    assert found_in(tmp_path, b"public-id-")


async def test_corrections_leave_the_totals_of_an_erased_account(tmp_path: Path) -> None:
    """Nobody can tell any more which of the account's events a correction covers; other accounts are
    corrected as ever.
    """
    async with dev.running(settings_of(tmp_path)) as node, AsyncClient([node.address]) as client:
        number = await fill(node, client, 2)

        async def totals() -> list[int]:
            return [(await client.query(account, "calls", DAYS)).total for account in (number, "ann")]

        uncorrected = await totals()
        await correct(client)
        corrected = await totals()
        assert all(after < before for before, after in zip(uncorrected, corrected, strict=True))
        await client.accounts.erase(NAME, wait=60)
        assert (await client.corrections.get("calls", "of all")).erased_accounts == 1
        await client.corrections.revert("calls", "of all")
        assert await totals() == [corrected[0], uncorrected[1]]
        await client.corrections.apply(await client.corrections.preview("calls", DAYS), "everything")
        assert await totals() == [corrected[0], 0]
        with pytest.raises(InvalidRequestError, match="erased"):
            await client.corrections.preview("calls", DAYS, account=number)
    assert found_in(tmp_path) == set()


async def test_an_erased_account_keeps_the_load_that_replaced_its_events(tmp_path: Path) -> None:
    """A revert would take the load out, and couldn't put the replaced events back."""
    async with dev.running(settings_of(tmp_path)) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(METRICS[0])
        load = await client.loads.create("calls", "right")
        await client.ingest([Event(1, "calls", 100, BEGIN), Event(1, load.code, 90, BEGIN)])
        preview = await client.corrections.preview("calls", DAYS, load="")
        await client.corrections.apply(preview, "replaced", with_load="right")
        await client.accounts.erase(1)
        with pytest.raises(InvalidRequestError, match="erased account"):
            await client.corrections.revert("calls", "replaced")
        assert (await client.query(1, "calls", DAYS)).total == 90


async def test_no_credits_move_to_or_from_an_erased_account(tmp_path: Path) -> None:
    """A join is refused, and a separation ends all the same."""
    async with dev.running(settings_of(tmp_path)) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(METRICS[0])
        await client.features.create(Feature(code="api", draws=[Draw("calls")]))
        for account in (1, 2, 3):
            await client.grant(account, "api", 100, id="paid")
        await client.accounts.join(1, into=2)
        await client.accounts.erase(1)
        assert (await client.accounts.separate(1)).credits == {}
        with pytest.raises(InvalidRequestError, match="erased"):
            await client.accounts.join(3, into=1)
        assert await client.accounts.joins() == []
        assert [(await client.entitlement(account, "api")).left for account in (2, 3)] == [200, 100]


async def test_late_events_are_refused_and_leave_nothing(tmp_path: Path) -> None:
    """A client that knows the number, or asks for it again, brings nothing back; other events of its call are
    stored.
    """
    settings = settings_of(tmp_path)
    async with (
        dev.running(settings) as node,
        AsyncClient([node.address]) as client,
        AsyncClient([node.address]) as late,
    ):
        number = await fill(node, late, 1)
        await client.accounts.erase(NAME, wait=60)
        total = (await client.query(number, "calls", DAYS)).value
        for first, sender in ((0, late), (100, late), (200, client)):
            own, others = events_of(NAME, first, 3), [e for a in OTHERS for e in events_of(a, 50 + first, 3)]
            events = random.Random(first).sample(own + others, len(own + others))
            receipt = await sender.ingest(events)
            assert receipt.n_stored == len(others)
            assert {(one.event.account_id, one.reason) for one in receipt.rejected} == {
                (NAME, Reason.ACCOUNT_ERASED)
            }
            (lone,) = (await sender.ingest(own[0])).rejected
            assert lone.reason is Reason.ACCOUNT_ERASED
        with pytest.raises(InvalidRequestError, match="erased"):
            await late.take(NAME, "calls", 1, id="private-take", properties={"private": "private"})
        with pytest.raises(InvalidRequestError, match="erased"):
            await late.grant(NAME, "api", 5, id="private-again")
        for call in (
            client.keys.create("late", "read", accounts=[NAME]),
            client.webhooks.create("https://example.com/hook", account_ids=[NAME]),
            client.senders.set_customers({NAME: "cus_private"}),
        ):
            with pytest.raises(InvalidRequestError, match="was erased"):
                await call
        assert (await client.query(number, "calls", DAYS)).value == total
        assert NAME not in [one.account for one in await client.accounts.page()]
        stored = [event async for event in client.list_events("ann", *ALWAYS, metric_code="calls")]
        sent = [e for first in (50, 150, 250) for e in events_of("ann", first, 3) if e.metric_code == "calls"]
        assert {e.id: e.properties for e in stored[6:]} == {e.id: e.properties for e in sent}
        assert (await client.query("ann", "counted", DAYS)).count == len(stored)
    assert found_in(tmp_path) == set()
    verified(settings)


async def test_queries_that_need_erased_content_are_refused(tmp_path: Path) -> None:
    """The error names the erasure. The same queries about other accounts and other times are answered."""
    async with dev.running(settings_of(tmp_path)) as node, AsyncClient([node.address]) as client:
        number = await fill(node, client, 2)
        await client.accounts.erase(NAME, wait=60)
        calls = [client.page_of_events(number, *ALWAYS), client.void(number, "calls", id="private-id-2")]
        calls.append(client.breakdown(number, "calls", RAGGED, group_by="user"))
        calls.append(client.query(number, "calls", RAGGED, filters={"user": ["shared"]}))
        calls.append(client.query(number, "users", RAGGED))
        for call in calls:
            with pytest.raises(InvalidRequestError, match=f"account {number} was erased") as caught:
                await call
            assert caught.value.code == ErrorCode.EVENTS_DROPPED
        assert len(await client.breakdown("ann", "calls", RAGGED, group_by="user")) == 4
        assert (await client.query("ann", "users", RAGGED)).count == 4
        await client.ingest(Event("ann", "calls", 1, BEGIN + 20 * HOUR, {"user": "later"}))
        (row,) = await client.breakdown(
            None, "calls", (BEGIN + 19 * HOUR, BEGIN + 21 * HOUR), group_by="user"
        )
        assert row.group["user"] == "later"
        rows = await client.breakdown(number, "calls", DAYS, group_by="user")
        assert sorted(row.group["user"].split(".")[0] for row in rows) == ["shared", *["tallymark"] * 3]


@pytest.mark.long
@pytest.mark.parametrize("is_joined", [False, True])
async def test_one_erasure_refuses_no_total_ranking_or_list_of_all_accounts(
    tmp_path: Path, is_joined: bool
) -> None:
    async with dev.running(settings_of(tmp_path)) as node, AsyncClient([node.address]) as client:
        await fill(node, client, 2)
        shared = {"user": ["shared"]}
        others = {
            one.account: one.value.total
            async for one in client.list_totals("calls", RAGGED, filters=shared)
            if one.account != NAME
        }
        if is_joined:
            await client.accounts.join(NAME, into="ann")
        calls, users = [(await client.query(None, code, RAGGED)).total for code in ("calls", "users")]
        await client.accounts.erase(NAME, wait=60)
        listed = [one async for one in client.list_totals("calls", RAGGED, filters=shared)]
        for found in (listed, await client.top_accounts("calls", RAGGED, filters=shared)):
            assert {one.account: one.value.total for one in found} == others
        assert (await client.query(None, "calls", RAGGED, filters=shared)).total == sum(others.values())
        assert (await client.query("ann", "calls", RAGGED, filters=shared)).total == others["ann"]
        rows = await client.breakdown(None, "calls", RAGGED, group_by="user")
        assert sum(row.value.total for row in rows) == calls
        assert {row.group["user"].split("-")[0] for row in rows} == {"shared", "public", "tallymark.erased"}
        assert (await client.query(None, "users", RAGGED)).total == users


async def test_a_query_of_all_accounts_waits_for_files_that_still_have_erased_values(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with dev.running(settings_of(tmp_path)) as node, AsyncClient([node.address]) as client:
        await fill(node, client, 2)
        with monkeypatch.context() as patch:
            patch.setattr(redaction, "needs_redaction", lambda *_: False)
            async with asyncio.timeout(60):
                while (await client.accounts.erase(NAME, wait=0.1)).left != ("store node-1: its archive",):
                    pass
            with pytest.raises(UnavailableError, match="is being erased"):
                await client.breakdown(None, "calls", RAGGED, group_by="user", timeout=3)


async def test_the_refusal_of_a_grouped_distinct_count_advises_a_query_that_works(tmp_path: Path) -> None:
    """Sets by groups are read from raw events, also for whole billing periods."""
    period = current_billing_period()
    schema = MetricSchema(code="seats", agg_type=AggType.COUNT_UNIQUE, filters=[DimensionFilter(key="team")])
    async with dev.running(settings_of(tmp_path)) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(schema)
        await client.ingest([Event(NAME, "seats", 7, None, {"team": "red"})])
        erased = await client.accounts.erase(NAME, wait=60)
        with pytest.raises(InvalidRequestError, match="whole billing periods without filters and groups"):
            await client.breakdown(erased.account_id, "seats", period, group_by="team")
        assert (await client.query(erased.account_id, "seats", period)).unique == 1


async def test_a_value_goes_with_the_last_account_that_used_it(tmp_path: Path) -> None:
    """A dimension's value stays while it is another account's, too.

    Numbers and forgotten names can be erased.
    """
    settings = settings_of(tmp_path)
    async with (
        dev.running(msgspec.structs.replace(settings, partition_count=1)) as node,
        AsyncClient([node.address]) as client,
    ):
        await client.metrics.create(METRICS[0])
        await client.ingest(
            [Event(account, "calls", 2, BEGIN, {"user": "private"}) for account in (7, "eve")]
        )
        await client.accounts.forget("eve")
        assert (await client.accounts.erase(7, wait=60)).is_finished
        assert (await client.query("eve", "calls", DAYS, filters={"user": ["private"]})).sum == 2
        assert (await client.accounts.erase("eve", wait=60)).is_finished
        assert (await client.query(None, "calls", DAYS)).sum == 4
    assert found_in(tmp_path) == set()


async def test_work_for_all_accounts_passes_an_erased_one(tmp_path: Path) -> None:
    """A load is searched for repeats, and a metric gets decimals, though one account's events can't be
    listed.
    """
    async with dev.running(settings_of(tmp_path)) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(MetricSchema(code="cost", agg_type=AggType.SUM))
        load = await client.loads.create("cost", "november")
        await client.ingest(
            [Event(account, code, 1, BEGIN, id="a") for account in (1, 2) for code in ("cost", load.code)]
        )
        await client.accounts.erase(1)
        assert (await client.loads.repeats("cost", "november")).events == 1
        await client.metrics.update(MetricSchema(code="cost", agg_type=AggType.SUM, decimals=2))


async def test_a_backfill_passes_an_erased_account(tmp_path: Path) -> None:
    """The new metric gets the earlier events of all other accounts."""
    async with dev.running(settings_of(tmp_path)) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(METRICS[0])
        await client.ingest([Event(account, "calls", 1, BEGIN) for account in (1, 2, 3)])
        await client.accounts.erase(2)
        await client.metrics.create(METRICS[1])
        assert (await client.backfill("counted")).accounts == 2
        assert (await client.query(None, "counted", DAYS)).count == 2


async def test_joined_accounts_keep_their_common_set(tmp_path: Path) -> None:
    """The joined account is erased first.

    Members that both accounts have still count once, so exports go on.
    """
    settings = settings_of(tmp_path)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        await fill(node, client, 2)
        await client.accounts.join(NAME, into="ann")
        stays = (await client.accounts.page(prefix="ann"))[0].account_id

        async def totals() -> dict[int, int | None]:
            return {row.account_id: row.value.total async for row in client.list_totals("users", PERIOD)}

        before = await totals()
        assert before[stays] == 7
        with pytest.raises(InvalidRequestError, match="other accounts are joined into the account"):
            await client.accounts.erase("ann")
        for account in (NAME, "ann"):
            await client.accounts.erase(account)
            assert await totals() == before
            assert (await client.accounts.erasure(account, wait=60)).is_finished
            assert await totals() == before
    assert found_in(tmp_path) == set()
    verified(settings)


@pytest.mark.long
async def test_a_file_of_several_row_groups_is_blanked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rows of other accounts stay as they were, in every column; an erased row keeps what its totals need."""
    monkeypatch.undo()
    settings = msgspec.structs.replace(settings_of(tmp_path), partition_count=1, archive_events=10**6)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        for schema in (METRICS[0], METRICS[2]):
            await client.metrics.create(schema)
        for account in ("ann", NAME, "bob"):
            await client.ingest(events_of(account, 0, 25_000))
        await client.query(None, "calls", DAYS)
        await node._store.archiver.archive_all()
        file = only_file(tmp_path)
        assert pq.ParquetFile(file).num_row_groups == 3
        before = pq.ParquetFile(file).read().to_pylist()
        number = (await client.accounts.erase(NAME, wait=60)).account_id
    file = only_file(tmp_path)
    assert found_in(tmp_path) == set()
    for old, new in zip(before, pq.ParquetFile(file).read().to_pylist(), strict=True):
        if old["account"] == number:
            old |= dict.fromkeys(("id", "id_kind", "properties", "account_name"))
            old["value_text"] = old["value_text"] and erased_string(old["value_text"])
            if old["dimensions"]:
                plan = json.loads(old["dimensions"])["plan"].replace("private-plan", "tallymark.erased")
                old["dimensions"] = f'{{"plan":"{plan}","user":"tallymark.erased"}}'
        assert new == old


async def test_words_of_dropped_events_go_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A file whose rows of the account were dropped after their retention may still have their properties in
    a dictionary.
    """
    monkeypatch.setattr(retention, "cutoff_ns", lambda *_: 2**62)
    settings = msgspec.structs.replace(settings_of(tmp_path), partition_count=1)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(MetricSchema(code="brief", retain_raw_days=1))
        await client.metrics.create(MetricSchema(code="kept"))
        await client.ingest(
            [Event(1, "brief", properties={"a": "private"}), Event(2, "kept", properties={"a": "b"})]
        )
        await client.query(None, "kept", DAYS)  # has the events folded
        await node._store.archiver.archive_all()
        assert node._store.archiver.counters.events_dropped == 1
        assert any("archive" in name for name in found_in(tmp_path))
        assert (await client.accounts.erase(1, wait=60)).is_finished
        assert found_in(tmp_path) == set()


async def test_an_erasure_waits_for_the_remote_storage(tmp_path: Path) -> None:
    """While remote storage is away the erasure says so, also after a restart; it ends by itself once remote
    storage is back.
    """
    remote, away = tmp_path / "bucket", tmp_path / "unmounted"
    settings = settings_of(tmp_path / "data", archive_url=str(remote), archive_cache_bytes=0)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        await fill(node, client, 16)

        async def is_remote_only() -> bool:
            archiver = node._store.archiver
            return (
                bool(found_in(remote))
                and not archiver.uploader.waiting_bytes
                and not archiver.files.cache.bytes
            )

        await until(is_remote_only)
        remote.rename(away)
        remote.mkdir()
        await client.accounts.erase(NAME)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:

        async def says_why() -> bool:
            found = await client.accounts.erasure(NAME)
            assert not found.is_finished
            return all("archive" in remnant for remnant in found.left) and bool(
                node._store.archiver.uploader.problem
            )

        await until(says_why)
        assert "remote storage" in " ".join((await client.accounts.erasure(NAME)).left)
        shutil.rmtree(remote)
        away.rename(remote)
        assert (await client.accounts.erasure(NAME, wait=60)).is_finished
        assert found_in(tmp_path) == set()


async def test_a_restore_repeats_the_erasures_of_the_list(tmp_path: Path) -> None:
    """The backup is from before the erasure.

    The list has a number only, and a wrong location for it is refused.
    """
    listed, target, restored = tmp_path / "list", tmp_path / "target", tmp_path / "restored"
    settings = settings_of(tmp_path / "data", erasure_list=str(listed))
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        number = await fill(node, client)
        await client.keys.create("private-key", "read", accounts=[NAME])
        await client.webhooks.create("https://example.com/hook", account_ids=[NAME], metric_codes=["none"])
        before = await answers(client, number)
        await take(node, target)
        await client.accounts.erase(NAME, wait=60)
        await take(node, tmp_path / "later")
    assert [path.name for path in listed.rglob("*") if path.is_file()] == [str(number)]
    assert found_in(target)
    assert found_in(listed) == found_in(tmp_path / "later") == set()
    command = ["restore", str(target), "--data-dir", str(restored), "--erasure-list"]
    refused = await asyncio.to_thread(CliRunner().invoke, cli, [*command, str(tmp_path / "mistyped")])
    assert refused.exit_code
    assert "lists no erased account" in refused.output
    assert (
        "erased accounts: 1"
        in (await asyncio.to_thread(CliRunner().invoke, cli, [*command, str(listed)])).output
    )
    async with dev.running(settings_of(restored)) as node, AsyncClient([node.address]) as client:
        assert NAME not in [one.account for one in await client.accounts.page()]
        assert (await client.accounts.erasure(number, wait=60)).is_finished
        assert found_in(restored) == set()
        assert await answers(client, number) == before
    verified(settings_of(restored))


async def test_no_erasure_begins_that_the_list_would_lack(tmp_path: Path) -> None:
    """The list is written first."""
    (tmp_path / "list").write_text("no folder")
    settings = settings_of(tmp_path / "data", erasure_list=str(tmp_path / "list"))
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        with pytest.raises(UnavailableError, match="list of erasures"):
            await client.accounts.erase(7, timeout=1.0)
        assert await client.accounts.erasures() == []


async def test_a_sender_goes_on_and_forgets_the_customer(tmp_path: Path) -> None:
    """The ledger and the sender's state lose name and customer; nothing is reported twice, and others are
    still reported.
    """
    stripe = StripeAccount(time.time_ns)
    settings = settings_of(tmp_path, webhook_allow_private=True, sender_interval_s=0.05)
    async with (
        StripeServer(stripe) as server,
        dev.running(settings) as node,
        AsyncClient([node.address]) as client,
    ):
        await client.metrics.create(METRICS[0])
        await client.ingest([Event(account, "calls", 3, BEGIN) for account in (NAME, "private-2", "cus_ann")])
        await client.senders.set_customers({NAME: "cus_private"})
        sender = await client.senders.create(
            "calls", kind="stripe", url=server.url, secret=KEY, event_name=METER, start=BEGIN
        )

        async def has_reported() -> bool:
            return len(stripe.sums()) == 2 and "private-2" in repr(await client.senders.get(sender.id))

        await until(has_reported)
        for account in (NAME, "private-2"):
            assert (await client.accounts.erase(account, wait=60)).is_finished
        await client.ingest(Event("cus_ann", "calls", 4, BEGIN))

        async def goes_on() -> bool:
            return (
                stripe.sums()["cus_ann", BEGIN] == 7
                and (await client.senders.get(sender.id)).unknown.accounts == 1
            )

        await until(goes_on)
        assert stripe.sums()["cus_private", BEGIN] == 3
    assert found_in(tmp_path) == set()


async def test_a_sender_of_cloud_events_reports_the_rest_under_the_number(tmp_path: Path) -> None:
    """The ledger takes the sender's entries for the erased account, so the usage is reported once."""
    settings = settings_of(tmp_path, webhook_allow_private=True, sender_interval_s=0.05)
    bodies: list[bytes] = []

    async def receive(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
        bodies.append(await reader.readexactly(int(head.split(b"content-length:")[1].split()[0])))
        writer.write(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
        writer.close()

    async with (
        await asyncio.start_server(receive, "127.0.0.1", 0) as endpoint,
        dev.running(settings) as node,
        AsyncClient([node.address]) as client,
    ):
        await client.metrics.create(METRICS[0])
        await client.ingest(Event(NAME, "calls", 3, BEGIN))
        number = (await client.accounts.erase(NAME, wait=60)).account_id
        url = f"http://127.0.0.1:{endpoint.sockets[0].getsockname()[1]}/"
        sender = await client.senders.create("calls", kind="cloudevents", url=url, start=BEGIN)

        async def is_reported() -> bool:
            return (await client.query(number, sender.ledger_code, DAYS)).count == 2  # planned, and sent

        await until(is_reported)
        (body,) = bodies
        assert str(number).encode() in body
        assert WORD not in body


async def test_an_erasure_waits_for_a_reader_of_the_old_files(tmp_path: Path) -> None:
    """A backup pins log, checkpoint and archive.

    The files go once it has ended, though nothing else happens.
    """
    settings = msgspec.structs.replace(settings_of(tmp_path), partition_count=1)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        await fill(node, client, 2)
        await node._store.backups.begin(StoreBackup(0, data_format=DATA_FORMAT))
        found = await client.accounts.erase(NAME, wait=1.0)
        assert found.left == tuple(f"store node-1: its {part}" for part in ("log", "checkpoints", "archive"))
        node._store.backups._pin_sets.forget(0)
        assert (await client.accounts.erasure(NAME, wait=60)).is_finished
        assert found_in(tmp_path) == set()


async def test_dead_letters_and_held_alerts_lose_the_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A dead letter stays, under the account's number."""
    monkeypatch.setattr(webhooks, "Schedule", functools.partial(webhooks.Schedule, total_ns=10**8))
    settings = settings_of(tmp_path, webhook_allow_private=True, webhook_retry_s=0.01)

    async def refuse(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    async with (
        await asyncio.start_server(refuse, "127.0.0.1", 0) as endpoint,
        dev.running(settings) as node,
        AsyncClient([node.address]) as client,
    ):
        await client.metrics.create(METRICS[0])
        hook = await client.webhooks.create(f"http://127.0.0.1:{endpoint.sockets[0].getsockname()[1]}/")
        await client.ingest(Event(NAME, "calls", 20))

        async def is_dead() -> bool:
            return NAME in repr(await client.webhooks.dead_letters(hook.id))

        await until(is_dead)
        erasure = await client.accounts.erase(NAME, wait=60)
        letters = repr(await client.webhooks.dead_letters(hook.id))
        assert str(erasure.account_id) in letters
        assert "private" not in letters


def test_the_command_and_the_blocking_client(tally, server) -> None:
    """The command asks first, refuses an unknown name, and says when nothing is left."""
    with Client(server) as client:
        client.metrics.create(MetricSchema(code="jobs"))
        client.ingest([Event(account, "jobs") for account in ("acme", "globex")])
        assert "no account was erased" in tally("accounts", "erasures").stdout
        for account, error in (
            ("acne", NotFoundError),
            ("042", InvalidRequestError),
            (-1, InvalidRequestError),
        ):
            with pytest.raises(error):
                client.accounts.erase(account)
        with pytest.raises(NotFoundError, match="has no erasure"):
            client.accounts.erasure("acme")
        with pytest.raises(InvalidRequestError, match="wait must be a non-negative number"):
            client.accounts.erase("acme", wait=-1)
        tally("accounts", "erase", "acme", status=2)
        assert client.accounts.erasures() == []
        assert "nothing is left" in tally("accounts", "erase", "acme", "--yes").stdout
        (listed,) = json.loads(tally("accounts", "erasures", "--json").stdout)
        assert (listed["left"], bool(listed["finished"])) == ([], True)
        assert "its log" in tally("accounts", "erase", "globex", "--yes", "--wait", "0s", status=4).stdout
        assert client.accounts.erasure("globex", wait=60).is_finished
        assert client.query_realtime(client.accounts.erasures()[0].account_id, "jobs").total == 1


async def test_a_grant_that_is_backdated_just_before_an_erasure_covers_its_usage(tmp_path, monkeypatch):
    """The grant starts between two events, so its recount needs the raw events."""
    monkeypatch.setattr(LedgerKeeper, "claim_for_background", lambda *_: [])
    async with dev.running(settings_of(tmp_path)) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(METRICS[0])
        await client.features.create(Feature("api", [Draw("calls")]))
        await client.ingest([Event(7, "calls", 5, BEGIN + HOUR), Event(7, "calls", 30, BEGIN + 3 * HOUR)])
        await client.grant(7, "api", 100, starts_at=BEGIN + 2 * HOUR)
        await client.accounts.erase(7)
        assert [(one.used, one.left) for one in await client.grants(7, "api")] == [(30, 0)]


@pytest.mark.long
async def test_a_recount_that_needs_a_damaged_file_delays_only_its_own_erasure(tmp_path, monkeypatch):
    damaged, wait_recounted = {7, 8}, LedgerKeeper.wait_recounted

    async def failing(keeper, partition, chains, **options):
        if damaged & {account for account, _ in chains}:
            raise DamagedError("the month file is damaged", partition=0)
        await wait_recounted(keeper, partition, chains, **options)

    settings = Settings(port=0, data_dir=str(tmp_path), partition_count=1)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(METRICS[0])
        await client.features.create(Feature("api", [Draw("calls")]))
        await client.ingest([Event(7, "calls", 5), Event(8, "calls", 5)])
        monkeypatch.setattr(LedgerKeeper, "wait_recounted", failing)
        for account in (7, 8):
            with pytest.raises(UnavailableError, match="the month file is damaged"):
                await client.accounts.erase(account)
        damaged.remove(8)
        assert (await client.accounts.erasure(8, wait=60)).is_finished
        assert not (await client.accounts.erasure(7)).is_finished
        damaged.clear()
        assert (await client.accounts.erasure(7, wait=60)).is_finished


async def test_the_texts_of_caps_and_subscriptions_go(tmp_path):
    """Only the codes of the feature's and the plan's caps stay in alerts, and the bill keeps its lines."""

    def cap(code, **more):
        return Cap(code, 10, "day", per="member", alert_at_percent=[10], **more)

    settings = Settings(port=0, data_dir=str(tmp_path))
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        await client.metrics.create(MetricSchema(code="calls"))
        await client.features.create(Feature("api", [Draw("calls")], caps=[cap("of-feature")]))
        await client.plans.create(Plan("pro", {"api": Allowance(100, caps=[cap("of-plan")])}))
        agreed = Allowance(50, caps=[cap("private-deal", name="private", amounts={"private-boss": 20})])
        await client.subscribe(NAME, "pro", source="private-source", overrides={"api": agreed})
        await client.caps.set(NAME, "api", cap("private-account"))
        await client.caps.set(NAME, "api", cap("private-customer"), by_customer=True)
        assert await client.take(NAME, "calls", properties={"member": "private-ann"})
        await client.pause(NAME)
        before = await client.bill(NAME)
        erasure = await client.accounts.erase(NAME, wait=60)
        assert erasure.is_finished
        assert found_in(tmp_path) == set()
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        alerts = await client.list_alerts(erasure.account_id)
        assert sorted(one.cap for one in alerts) == [*["(erased)"] * 3, "of-feature", "of-plan"]
        after = await client.bill(erasure.account_id)
        assert repr(after.plans) == repr(before.plans).replace(NAME, str(erasure.account_id))
    verified(settings)


async def test_an_upgrade_removes_the_texts_that_an_earlier_erasure_left(tmp_path, monkeypatch):
    settings = Settings(port=0, data_dir=str(tmp_path))
    with monkeypatch.context() as earlier:
        earlier.setattr(fitness, "RULES_VERSION", rules.V14_ERASED_TEXTS - 1)
        async with dev.running(settings) as node, AsyncClient(node.address) as client:
            await client.plans.create(Plan("pro", {}))
            await client.subscribe(NAME, "pro", source="private-source")
            await client.accounts.erase(NAME, wait=60)
    assert found_in(tmp_path)
    async with dev.running(settings) as node, AsyncClient(node.address) as client:

        async def is_clean():
            await node._store.checkpointer.take()
            return not found_in(tmp_path)

        await until(is_clean)
    verified(settings)
