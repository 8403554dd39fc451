"""Moves to more partitions: a moved server answers like one that has stayed, and the old one refuses from the
switch on.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import os
import random
import socket
import time
from itertools import chain
from pathlib import Path
from unittest import mock

import aiohttp
import msgspec
import numpy as np
import pytest
from click.testing import CliRunner
from tests.plugins.tiers import rest_for_release

from tallymark import (
    AggType,
    AlertThreshold,
    Allowance,
    AsyncClient,
    BackpressureError,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotFoundError,
    OperationType,
    Period,
    PeriodType,
    Plan,
    Rollover,
    TallymarkError,
    UnavailableError,
    UniqueType,
)
from tallymark_core.layouts import Cell, Counters
from tallymark_ingest.operations import loads
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_node.move import steps
from tallymark_node.move import switch as switching
from tallymark_node.move.follower import Follower
from tallymark_node.move.old_cluster import OldCluster
from tallymark_node.move.steps import Mover, MoveTarget
from tallymark_protocol.chunks.events import encode_events
from tallymark_protocol.errors import Reason
from tallymark_protocol.messages import CorrectionApply, CorrectionEffect, FrameType
from tallymark_protocol.values import account_names
from tallymark_protocol.values.identifiers import partition_of
from tallymark_protocol.wire.codec import decode_receipt
from tallymark_runtime.cluster.move_switch import Stage, Switch
from tallymark_runtime.coordinator.remote import RemoteCoordinator
from tallymark_runtime.network.peer import PeerClient
from tallymark_runtime.system.clock import RealClock
from tallymark_store.checkpoints import checkpoint
from tallymark_store.fold.metrics.schemas import ROLE_USAGE
from tallymark_store.fold.spilled_copies import spilled_copies

from ..accounts.test_node_erasures import BEGIN, KEY, METER, StripeAccount, StripeServer, found_in, until

pytestmark = pytest.mark.ci

FIRST = dt.datetime(2025, 1, 10, tzinfo=dt.UTC)
ALWAYS = Period(0, 2**62)
JANUARY = (dt.datetime(2025, 1, 1, tzinfo=dt.UTC), dt.datetime(2025, 2, 1, tzinfo=dt.UTC))
ACCOUNTS = [*range(1, 9), *(f"name-{number}" for number in range(8))]
SCHEMAS = [
    MetricSchema(
        code="seconds",
        agg_type=AggType.SUM,
        period_type=PeriodType.CALENDAR,
        filters=[DimensionFilter(key="region", values=["eu", "us"]), DimensionFilter(key="team")],
        thresholds=[
            AlertThreshold(code="free", value=100),
            AlertThreshold(code="each", value=150, recurring=True),
        ],
    ),
    MetricSchema(code="level", agg_type=AggType.LATEST, period_type=PeriodType.LIFETIME),
    MetricSchema(
        code="seats",
        agg_type=AggType.COUNT_UNIQUE,
        unique_type=UniqueType.STRING,
        period_type=PeriodType.CALENDAR,
    ),
]


class Site:
    """A server in this process, with a client. Its data moves from folder to folder."""

    def __init__(self, folder: Path, **settings: object) -> None:
        self.data = folder / "2"
        self._settings = {"archive": "on", "archive_events": 100, "wal_segment_bytes": 1024 * 1024} | settings
        self._stack = contextlib.AsyncExitStack()

    async def __aenter__(self) -> Site:
        settings = Settings(port=0, data_dir=str(self.data), partition_count=2, **self._settings)
        self.node = await self._stack.enter_async_context(dev.running(settings))
        self.client = await self._stack.enter_async_context(AsyncClient([self.node.address]))
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    @property
    def folds(self) -> list:
        return [partition.fold for partition in self.node._store.store.partitions.values()]

    async def coordinator(self) -> RemoteCoordinator:
        return RemoteCoordinator(self.node.store_address, rng=random.Random(1))

    async def run_mover(self, count: int) -> steps.Outcome:
        plan = MoveTarget(self.data.with_name(str(count)), count, "node-1", 1024 * 1024)
        old = OldCluster(self.coordinator, random.Random(), timeout_s=30, progress=lambda _: None)
        try:
            return await Mover(old, plan, RealClock(), random.Random(), lambda _: None).move()
        finally:
            await old.close()

    async def move(self, count: int) -> None:
        await self.run_mover(count)
        await self.restart(self.data.with_name(str(count)))

    async def restart(self, data: Path) -> None:
        await self.__aexit__()
        self.data = data
        await self.__aenter__()


async def command(*arguments: object, status: int = 0) -> str:
    result = await asyncio.to_thread(CliRunner().invoke, cli, list(map(str, arguments)))
    assert result.exit_code == status, result.output
    return result.output


async def verified(data: Path) -> None:
    assert "nothing is wrong" in await command("verify", "--data-dir", data)


def apart(count: int) -> list[int]:
    """Return an account of each partition, by the partition's number."""
    return [
        next(account for account in range(1, 9_999) if partition_of(account, count) == at)
        for at in range(count)
    ]


# ---------------------------------------------------------------- a twin that stays


def events_of(rng: random.Random) -> list[Event]:
    """Return events of a hundred days. Equal numbers make equal events, so later calls repeat earlier ids."""
    found = []
    for number in rng.sample(range(700), 60):
        own = random.Random(number)
        code, account = own.choice(["seconds", "seconds", "level", "seats"]), own.choice(ACCOUNTS)
        at = FIRST + dt.timedelta(days=own.randrange(100), seconds=number)
        properties = {"region": own.choice(["eu", "us", "asia"]), "team": f"{account}/{own.randrange(3)}"}
        value, operation = own.randrange(1, 60), OperationType.NONE
        if code == "seats":
            value, operation = f"seat-{value % 7}", own.choice([OperationType.ADD, OperationType.REMOVE])
        found.append(Event(account, code, value, at, properties, operation, id=f"event-{number}"))
    return found


async def act(client: AsyncClient, rng: random.Random, step: int) -> object:
    """Make a random call, and return what a moved server must answer as well."""
    account, sent = rng.choice(ACCOUNTS), events_of(rng)
    event = next(
        one for one in sent if one.metric_code == rng.choice(["seconds", "level"]) or one is sent[-1]
    )
    days = (FIRST + dt.timedelta(days=(first := rng.randrange(90))), FIRST + dt.timedelta(days=first + 20))
    kind = rng.choice(
        ["ingest"] * 4
        + ["void", "amend", "correct", "revert", "grant", "take", "hold", "billing", "subscribe", "subscribe"]
    )
    if kind in {"take", "hold"}:  # a read waits for the recount that is due, and a take doesn't
        await client.entitlement(account, "credits")
    match kind:
        case "ingest":
            receipt = await client.ingest(sent)
            return receipt.n_stored, receipt.n_duplicates, receipt.n_conflicts
        case "void":
            done = await client.void(event.account_id, event.metric_code, id=event.id)
            again = msgspec.structs.replace(event, timestamp=FIRST)  # new usage with the id
            return done.is_new, (await client.ingest(again)).n_stored
        case "amend":
            return (await client.amend(event.account_id, event.metric_code, id=event.id, value=step)).is_new
        case "correct":
            choice = {"account": rng.choice([None, account]), "factor": rng.choice([None, 2])}
            preview = await client.corrections.preview("seconds", days, where={"region": "eu"}, **choice)
            return (await client.corrections.apply(preview, f"step-{step}")).events
        case "revert":
            names = sorted(one.name for one in await client.corrections.list("seconds"))
            return (await client.corrections.revert("seconds", rng.choice(names or ["none"]))).events
        case "grant":
            terms = {"starts_at": FIRST, "paid": step % 2 == 0, "label": f"Top-up {step}"}
            return bool(await client.grant(account, "credits", 300, id=f"grant-{step}", **terms))
        case "subscribe":
            return (await client.subscribe(account, "team", quantity=rng.randint(1, 3), when="now")).quantity
        case "take":
            return bool(
                await client.take(account, "seconds", 40, id=f"take-{step % 20}", properties={"team": "all"})
            )
        case "hold":
            return bool(await client.hold(account, "credits", 25, id=f"hold-{step}", seconds=3_600))
    await client.accounts.set_billing(account, day=1 + step % 28, time_zone="Asia/Tokyo")
    return None


def usage_cells(fold) -> int:
    """Return the number of cells without those of overage, payable or withheld.

    The day on which a recount posts a difference depends on when it runs. `answers` compares the sums and the
    alerts.
    """
    overage = [slot for slot in range(fold.schemas.count) if fold.schemas.role_of(slot) != ROLE_USAGE]
    count = fold.state.cell_count
    for state in chain([fold.state.arrays], spilled_copies(fold)):
        cells = state.cells[: state.counters[Counters.CELLS], Cell.KEY]
        count -= int(np.isin(cells & 0xFFFFFFFF, overage).sum())
    return count


async def answers(client: AsyncClient) -> dict[object, object]:
    found: dict[object, object] = {"names": [one.account async for one in client.accounts.list()]}
    for account in ACCOUNTS:
        for code in ("seconds", "level", "seats"):
            for period in (ALWAYS, JANUARY, (FIRST + dt.timedelta(hours=5), FIRST + dt.timedelta(days=50))):
                value = (await client.query(account, code, period)).value
                found[account, code, str(period)] = value.count, value.sum, value.last_value, value.unique
        rows = await client.breakdown(account, "seconds", ALWAYS, group_by=["region", "team"])
        found[account, "groups"] = sorted((str(row.group), row.value.sum) for row in rows)
        left = await client.entitlement(account, "credits")  # first: it makes the recount that is due
        found[account, "marks"] = [(one.paid, one.label) for one in await client.grants(account, "credits")]
        found[account, "credits"] = left.left, left.used, left.overage
        found[account, "plans"] = [(one.plan, one.quantity) for one in await client.subscriptions(account)]
        events = [one async for one in client.list_events(account, 0, 2**62)]
        # A step of a correction nets overage otherwise where it has fewer accounts.
        overage = [one for one in events if one.metric_code.startswith("tallymark.overage.")]
        found[account, "overage"] = sum(one.value for one in overage)
        withheld = [one for one in events if one.metric_code.startswith("tallymark.alerts.") and one.value]
        found[account, "withheld"] = sum(one.value for one in withheld)
        found[account, "events"] = sorted(
            (one.metric_code, str(one.value), one.account) for one in events if one not in overage + withheld
        )
        alerts = await client.list_alerts(account, since={})
        found[account, "alerts"] = sorted(
            (one.account, one.threshold_code, one.value_at_cross) for one in alerts
        )
    found["ranking"] = sorted(
        [(row.account, row.value.sum) async for row in client.list_totals("seconds", JANUARY)]
    )
    listed = await client.corrections.list("seconds")
    # A single void is named after its event's place, and a busy server may write one record more before it.
    found["corrections"] = sorted(
        (one.name.partition(" ")[0], one.period.start_ns, one.events, one.state) for one in listed
    )
    return found


@pytest.mark.long
@pytest.mark.parametrize("seed", rest_for_release([0, 2, 1, 3, 4, 5], 2))
async def test_a_moved_server_answers_like_a_twin_that_has_stayed(seed: int, tmp_path: Path) -> None:
    """Later calls repeat, void, amend and revert what came before each of two moves.

    Some seeds have cells in files, or no archive.
    """
    settings = [{}, {"memory_bytes": 1}, {"archive": "off"}][seed % 3]
    async with Site(tmp_path / "moved", **settings) as site, Site(tmp_path / "twin") as twin:
        for client in (site.client, twin.client):
            for schema in SCHEMAS:
                await client.metrics.create(schema)
            await client.features.create(Feature("credits", [Draw("seconds")], alert_at_percent=[50]))
            await client.plans.create(
                Plan("team", {"credits": Allowance(30, per_seat=True, rollover=Rollover())})
            )
        failed = 0
        for step in range(120):
            if step in {20, 70}:
                await site.node._store.checkpointer.take()
            if step in {50, 90}:
                await site.move(6 if step == 50 else 12)
            done = []
            for client in (site.client, twin.client):
                try:
                    done.append(await act(client, random.Random(1_000 * seed + step), step))
                except TallymarkError as error:
                    done.append(type(error))
            assert done[0] == done[1], step
            failed += isinstance(done[0], type)
        assert failed < 30
        assert await answers(site.client) == await answers(twin.client)
        await site.restart(site.data)
        assert await answers(site.client) == await answers(twin.client)
        for count in (usage_cells, lambda fold: fold.state.member_count):
            moved, stayed = (sum(map(count, one.folds)) for one in (site, twin))
            assert moved == stayed
    await verified(site.data)


# ---------------------------------------------------------------- what clients keep


async def test_places_and_alert_offsets_hold(tmp_path: Path) -> None:
    """A subscriber misses no alert and gets none twice, with names, also by a filter of accounts."""
    names = [f"name-{number}" for number in range(12)]
    async with Site(tmp_path) as site:
        await site.client.metrics.create(SCHEMAS[0])
        events = [Event(name, "seconds", 100, FIRST, id="first") for name in names]
        places = (await site.client.ingest(events)).offsets
        seen = await site.client.list_alerts(since={}, limit=5)
        before = await site.client.list_alerts(since={})
        await site.move(8)
        client = site.client
        assert list(await client.list_alerts(since={})) == list(before)
        assert [(one.partition, one.offset) for one in (await client.ingest(events)).duplicates] == places
        await client.ingest([Event(name, "seconds", 50, FIRST) for name in names])
        due = {(name, code) for name in names for code in ("free", "each")}
        due -= {(one.account, one.threshold_code) for one in seen}
        for accounts in ([], names[:6]):
            wanted = {one for one in due if not accounts or one[0] in accounts}
            async with client.alerts.subscribe(accounts or None, since=seen.next) as alerts:
                found = [await anext(alerts) for _ in wanted]
            assert {(one.account, one.threshold_code) for one in found} == wanted
        for name, place in zip(names, places, strict=True):
            assert (await client.void(name, "seconds", place=place)).is_new


async def test_a_move_is_dated_after_the_last_event_of_the_old_cluster(tmp_path: Path, monkeypatch) -> None:
    """A retried chunk from before that time keeps the old partitions in its receipts."""
    closed = switching.closed
    async with Site(tmp_path) as site:
        await site.client.metrics.create(SCHEMAS[0])

        @contextlib.asynccontextmanager
        async def closed_after_an_event(*arguments):
            assert (await site.client.ingest(Event(1, "seconds", 5))).ok
            async with closed(*arguments) as closing:
                yield closing

        monkeypatch.setattr(switching, "closed", closed_after_an_event)
        await site.move(4)
        (event,) = [one async for one in site.client.list_events(1, 0, 2**62)]
        coordinator = await site.coordinator()
        (move,) = (await steps.read_cluster(coordinator)).moves
        await coordinator.close()
        assert move.moved_ns > event.stored_at_ns


async def test_refusals_move_with_their_accounts(tmp_path: Path) -> None:
    async with Site(tmp_path) as site:
        await site.client.metrics.create(MetricSchema(code="calls"))
        await site.client.features.create(Feature("api", [Draw("calls")], Allowance(0)))
        for _ in range(2):  # once into a checkpoint, and once behind it
            await site.node._store.checkpointer.take()
            assert not any([await site.client.take(account, "calls") for account in ACCOUNTS])
        before = [await site.client.refusals(account, "api") for account in ACCOUNTS]
        assert {one.count for one in before} == {2}
        await site.move(4)
        assert [await site.client.refusals(account, "api") for account in ACCOUNTS] == before
        partitions = site.node._store.store.partitions.values()
        assert sum(len(partition.refusals.counts(0)) for partition in partitions) == len(ACCOUNTS)


@pytest.mark.ci
async def test_debt_moves_with_its_accounts_and_follows_a_void_afterwards(tmp_path: Path) -> None:
    async with Site(tmp_path) as site:
        await site.client.metrics.create(MetricSchema(code="calls"))
        await site.client.features.create(Feature("api", [Draw("calls")], carry_debt=True))
        await site.client.ingest([Event(account, "calls", 1, id="job") for account in ACCOUNTS])
        joined, payer, *others = ACCOUNTS
        await site.client.accounts.join(joined, into=payer)
        await site.move(4)
        debts = [(await site.client.entitlement(account, "api")).debt for account in ACCOUNTS]
        assert debts == [0, 2, *[1] * len(others)]
        await site.client.void(joined, "calls", id="job")
        await site.client.accounts.separate(joined)
        await site.client.grant(payer, "api", 10)
        assert (await site.client.entitlement(payer, "api")).left == 9
        assert (await site.client.entitlement(joined, "api")).debt == 0


async def test_a_statement_and_its_adjustments_hold(tmp_path: Path) -> None:
    accounts = apart(8)
    async with Site(tmp_path) as site:
        schema = MetricSchema(code="level", agg_type=AggType.LATEST, period_type=PeriodType.CALENDAR)
        await site.client.metrics.create(schema)
        await site.client.ingest([Event(account, "level", 7, FIRST) for account in accounts])
        await site.client.metrics.update(msgspec.structs.replace(schema, grace_seconds=0))
        preview = await site.client.corrections.preview("level", JANUARY, value=9)
        await site.client.corrections.apply(preview, "nine")
        statements = [await site.client.statement(account, "level", JANUARY) for account in accounts]
        ids = {one.change.account_id: one.id for one in await site.client.adjustments.list("level")}
        await site.move(8)
        client = site.client
        assert [await client.statement(account, "level", JANUARY) for account in accounts] == statements
        with pytest.raises(NotFoundError):
            await client.adjustments.settle("level", [ids[accounts[6]], "0-1-9"], invoice="none")
        await client.adjustments.settle("level", ids[accounts[7]], invoice="one", account=accounts[7])
        assert len(await client.adjustments.settle("level", invoice="others")) == 7
        found = await client.adjustments.list("level", settled=True)
        assert {one.change.account_id: one.id for one in found} == ids


async def test_events_of_both_sides_of_a_move_are_counted_again_in_their_order(tmp_path: Path) -> None:
    """By `recount` from the server, and for a statement from the archive.

    The period is sealed only after the move.
    """
    account, statement = apart(8)[7], tmp_path / "statement.json"
    schema = MetricSchema(code="level", agg_type=AggType.LATEST, period_type=PeriodType.CALENDAR)
    async with Site(tmp_path) as site:
        await site.client.metrics.create(schema)
        await site.client.ingest(Event(account, "level", 7, FIRST))
        await site.move(8)
        await site.client.ingest(Event(account, "level", 9, FIRST))
        await site.client.metrics.update(msgspec.structs.replace(schema, grace_seconds=0))
        server, january = ("--server", site.node.address), (account, "level", "--period", "2025-01")
        assert "they are the same" in await command(*server, "recount", *january)
        await command(*server, "statement", "create", *january, "--output", statement)
        await site.node._store.archiver.archive_all()
    await command("statement", "verify", statement, "--archive", site.data / "store" / "archive")


@pytest.mark.ci
async def test_a_moved_or_restored_cluster_is_the_same_one_for_outboxes(tmp_path: Path) -> None:
    """Unless the restore declares it separate."""
    async with Site(tmp_path) as site:
        first = (await site.client._topology(None)).cluster
        await site.move(8)
        assert (await site.client._topology(None)).cluster == first != ""
        await command("--server", site.node.address, "cluster", "backup", tmp_path / "backups")
    for name, options in (("restored", []), ("staging", ["--separate"])):
        await command("cluster", "restore", tmp_path / "backups", "--data-dir", tmp_path / name, *options)
        async with (
            dev.running(Settings(port=0, data_dir=str(tmp_path / name))) as node,
            AsyncClient(node.address) as client,
        ):
            cluster = (await client._topology(None)).cluster
        assert (bool(cluster), cluster == first) == (True, not options)


async def test_requests_that_the_gate_allows_during_the_switch_count_in_the_new_folder(
    tmp_path: Path,
) -> None:
    async with Site(tmp_path) as site:
        await site.client.metrics.create(MetricSchema(code="requests"))
        await site.client.features.create(Feature("api", [Draw("requests")], default=Allowance(10)))
        url = f"http://{site.node.api_address}/v1/gate/requests"
        async with aiohttp.ClientSession(headers={"Tallymark-Account": "acme"}) as session:
            assert (await session.get(url)).status == 200
            await site.run_mover(4)
            assert (await session.get(url)).status == 200
        await site.restart(site.data.with_name("4"))
        async with asyncio.timeout(20):
            while (await site.client.entitlement("acme", "api")).used < 2:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        assert (await site.client.query("acme", "requests", ALWAYS)).total == 2


async def test_a_preview_for_all_accounts_from_before_the_move_holds(tmp_path: Path) -> None:
    """The operation corrects all successors of its partitions.

    A released SDK would correct only the heirs, and is refused.
    """
    accounts = apart(8)
    async with Site(tmp_path) as site:
        await site.client.metrics.create(SCHEMAS[0])
        await site.client.ingest([Event(account, "seconds", 7, FIRST) for account in accounts])
        of_all = await site.client.corrections.preview("seconds", JANUARY)
        of_one = await site.client.corrections.preview("seconds", JANUARY, account=accounts[7])
        await site.move(8)
        with pytest.raises(InvalidRequestError, match="has moved to more partitions"):
            await site.client._call(
                CorrectionApply(0, msgspec.structs.replace(of_all.terms, name="all"), 1),
                CorrectionEffect,
                None,
            )
        url = f"http://{site.node.api_address}/v1/metrics/seconds/corrections"
        one = {
            "name": "one",
            "account": str(accounts[7]),
            "from": JANUARY[0].isoformat(),
            "to": JANUARY[1].isoformat(),
        }
        async with aiohttp.ClientSession() as session:
            for ends, status in (({0: of_one.terms.until[1]}, 400), (of_one.terms.until, 200)):
                async with session.post(url, json=one | {"until": ends}) as response:
                    assert response.status == status, await response.text()
        assert (await site.client.corrections.apply(of_one, "one")).events == 1
        totals = [(await site.client.query(account, "seconds", JANUARY)).total for account in accounts]
        assert totals == [7] * 7 + [0]
        await site.client.ingest([Event(account, "seconds", 1, FIRST) for account in accounts])
        assert (await site.client.corrections.apply(of_all, "all")).events == 8
        assert [(await site.client.query(account, "seconds", JANUARY)).total for account in accounts] == [
            1
        ] * 8


@pytest.mark.usefixtures("patient_requests")
async def test_an_unfinished_operation_goes_on_after_the_move(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    accounts, switch = apart(8), loads.switch

    async def switch_in_the_new_cluster(run, call):
        if run.partitioning.partition_count == 2:
            raise UnavailableError("the leader is away")
        await switch(run, call)

    monkeypatch.setattr(loads, "switch", switch_in_the_new_cluster)
    async with Site(tmp_path) as site:
        await site.client.metrics.create(SCHEMAS[0])
        right = (await site.client.loads.create("seconds", "right")).code
        await site.client.ingest(
            [
                Event(one, code, value, FIRST)
                for one in accounts
                for code, value in (("seconds", 7), (right, 5))
            ]
        )
        preview = await site.client.corrections.preview("seconds", JANUARY, load="")
        with pytest.raises(UnavailableError, match="continues in the background"):
            await site.client.corrections.apply(preview, "replaced", with_load="right", timeout=0.5)
        await site.move(8)
        assert [row.value.total async for row in site.client.list_billed("seconds", JANUARY)] == [5] * 8


async def test_a_repeated_chunk_with_new_usage_under_a_voided_id_counts_once(tmp_path: Path) -> None:
    accounts = apart(8)
    async with Site(tmp_path) as site:
        await site.client.metrics.create(SCHEMAS[0])
        await site.client.ingest([Event(account, "seconds", 1, FIRST, id="job") for account in accounts])
        for account in accounts[2:]:
            await site.client.void(account, "seconds", id="job")
        events = [Event(account, "seconds", 10, FIRST, id="job") for account in accounts]
        (chunk,) = encode_events(events, 77, 1, time.time_ns()).chunks

        async def conflicts() -> list[int]:
            peer = PeerClient(site.node.address, rng=random.Random(1))
            receipt = decode_receipt((await peer.request(FrameType.INGEST, chunk.data, timeout_s=30)).body)
            await peer.close()
            assert (receipt.partition_count, receipt.failures) == (2, [])
            return [one.index for one in receipt.outcomes if one.reason == Reason.CONFLICT]

        assert await conflicts() == [0, 1]
        await site.move(8)
        assert await conflicts() == [0, 1]
        totals = [(await site.client.query(account, "seconds", JANUARY)).total for account in accounts]
        assert totals == [1, 1] + [10] * 6


async def test_an_erasure_after_a_move_leaves_nothing_with_other_successors(tmp_path: Path) -> None:
    async with Site(tmp_path) as site:
        await site.client.metrics.create(SCHEMAS[0])
        for name in ("secret-name", *(f"name-{number}" for number in range(12))):
            properties = {"team": f"team-of-{name}", "mail": f"mail-of-{name}"}
            await site.client.ingest(Event(name, "seconds", 200, FIRST, properties, id=f"id-of-{name}"))
        await site.move(8)
        assert (await site.client.accounts.erase("secret-name", wait=60)).is_finished
        assert "secret-name" not in [one.account for one in await site.client.list_alerts(since={})]
    assert not found_in(site.data, b"secret-name")


@pytest.mark.parametrize("settings", [pytest.param({}, marks=pytest.mark.long), {"memory_bytes": 1}])
@pytest.mark.parametrize("is_meanwhile", [pytest.param(False, marks=pytest.mark.long), True])
async def test_a_shared_value_goes_with_its_last_account_in_another_successor(
    settings: dict, is_meanwhile: bool, tmp_path: Path, monkeypatch
) -> None:
    """The first account is erased before the move or during it, with its cells in memory or in a file."""
    first, last = apart(8)[1], apart(8)[3]
    neighbour = next(one for one in range(first + 1, 999) if partition_of(one, 8) == 1)
    come_near = Mover._catch_up_for_switch

    async def erase_meanwhile(mover: Mover) -> None:
        await site.client.accounts.erase(first)
        await come_near(mover)

    async def teams(account: int) -> list[str]:
        rows = await site.client.breakdown(account, "seconds", ALWAYS, group_by=["team"])
        return sorted(row.group["team"] for row in rows)

    async with Site(tmp_path, **settings) as site:
        await site.client.metrics.create(SCHEMAS[0])
        used = [(first, "secret"), (last, "secret"), (first, "open"), (neighbour, "open")]
        await site.client.ingest([Event(one, "seconds", 7, FIRST, {"team": team}) for one, team in used])
        if is_meanwhile:
            monkeypatch.setattr(Mover, "_catch_up_for_switch", erase_meanwhile)
        else:
            await site.client.accounts.erase(first, wait=60)
        await site.move(8)
        assert (await teams(last), await teams(neighbour)) == (["secret"], ["open"])
        for account in (first, last):
            assert (await site.client.accounts.erase(account, wait=60)).is_finished
        assert [team[:16] for team in await teams(first)] == ["open", "tallymark.erased"]
    assert not found_in(site.data, b"secret")
    await verified(site.data)


async def test_values_that_are_erased_before_and_after_a_move_stay_apart(tmp_path: Path) -> None:
    """The heir numbers its values anew, and the first replacement has gone to another successor."""
    leaving, staying = apart(8)[3], apart(8)[1]
    async with Site(tmp_path) as site:
        await site.client.metrics.create(SCHEMAS[0])
        for account, value in ((leaving, 1), (staying, 10)):
            await site.client.ingest(Event(account, "seconds", value, FIRST, {"team": f"team-{value}"}))
        await site.client.accounts.erase(leaving, wait=60)
        await site.move(8)
        await site.client.accounts.erase(staying, wait=60)
        rows = await site.client.breakdown(None, "seconds", ALWAYS, group_by=["team"])
        assert sorted(row.value.sum for row in rows) == [1, 10]
    await verified(site.data)


async def test_corrections_of_accounts_that_are_erased_before_and_after_a_move_stay_apart(
    tmp_path: Path,
) -> None:
    leaving = apart(8)[3]
    early, late = [one for one in range(1, 999) if partition_of(one, 8) == 1][:2]
    async with Site(tmp_path) as site:
        await site.client.metrics.create(SCHEMAS[0])
        for account in (leaving, early, late):
            await site.client.ingest(Event(account, "seconds", 7, FIRST))
            preview = await site.client.corrections.preview("seconds", JANUARY, account=account)
            await site.client.corrections.apply(preview, f"of-{account}")
        await site.client.accounts.erase(early, wait=60)
        await site.move(8)
        await site.client.accounts.erase(late, wait=60)
        listed = await site.client.corrections.list("seconds")
        assert {one.terms.choice.account_id for one in listed} == {leaving, early, late}


async def test_an_erasure_during_a_move_is_made_again_in_the_new_folder(tmp_path: Path, monkeypatch) -> None:
    """The move has copied the account's events before the old server erases them."""
    come_near, erasures = Mover._catch_up_for_switch, []

    async def erase_meanwhile(mover: Mover) -> None:
        erasing = asyncio.ensure_future(site.client.accounts.erase("secret-name", wait=60))
        while not erasing.done():
            await come_near(mover)
        erasures.append(erasing.result())

    async with Site(tmp_path) as site:
        await site.client.metrics.create(SCHEMAS[0])
        await site.client.ingest(Event("secret-name", "seconds", 200, FIRST, {"mail": "secret-name"}))
        monkeypatch.setattr(Mover, "_catch_up_for_switch", erase_meanwhile)
        await site.move(8)
        assert erasures[0].is_finished
        assert (await site.client.accounts.erasure(erasures[0].account_id, wait=60)).is_finished
        assert (await site.client.query(None, "seconds", ALWAYS)).total == 200
    assert not found_in(site.data, b"secret-name")


async def test_a_sender_goes_on_and_reports_nothing_twice(tmp_path: Path) -> None:
    stripe, customers = StripeAccount(time.time_ns), [f"cus_{number}" for number in range(12)]
    settings = {"webhook_allow_private": True, "sender_interval_s": 0.05}

    async def report(value: int, total: int) -> None:
        async def has_reported() -> bool:
            return stripe.sums() == {(customer, BEGIN): total for customer in customers}

        await site.client.ingest([Event(customer, "seconds", value, BEGIN) for customer in customers])
        await until(has_reported)

    async with StripeServer(stripe) as server, Site(tmp_path, **settings) as site:
        await site.client.metrics.create(SCHEMAS[0])
        await site.client.senders.create(
            "seconds", kind="stripe", url=server.url, secret=KEY, event_name=METER, start=BEGIN
        )
        await report(3, 3)
        await site.move(8)
        await report(4, 7)


async def test_ids_of_many_files_are_remembered(tmp_path: Path, monkeypatch) -> None:
    """Each round of the move adds a file of ids, and a checkpoint lists only so many."""
    monkeypatch.setattr(checkpoint, "ID_FILES_MAX", 3)
    sent, catch_up = [], Follower.catch_up

    async def with_further_files(follower: Follower, **options: bool) -> None:
        for _ in range(3):
            events = [Event(account, "seconds", 1, FIRST, id=f"id-{len(sent)}") for account in apart(8)]
            sent.extend(events)
            await site.client.ingest(events)
            await catch_up(follower, flushes=True)

    async with Site(tmp_path) as site:
        await site.client.metrics.create(SCHEMAS[0])
        monkeypatch.setattr(Follower, "catch_up", with_further_files)
        await site.run_mover(8)
        for folder in (tmp_path / "8" / "store" / "checkpoints").iterdir():
            assert 1 <= len(list(folder.glob("ids-*"))) <= 3
        await site.restart(tmp_path / "8")
        assert (await site.client.ingest(sent)).n_duplicates == len(sent)


# ---------------------------------------------------------------- the switch


async def test_a_closed_cluster_refuses_and_serves_again_when_the_switch_is_given_up(tmp_path: Path) -> None:
    async with Site(tmp_path) as site:
        client, coordinator = site.client, await site.coordinator()
        await client.metrics.create(SCHEMAS[0])
        await client.ingest(Event("acme", "seconds", 1, FIRST))
        async with switching.closed(coordinator, Switch(Stage.NONE, "new", "/new"), RealClock()):
            with pytest.raises(BackpressureError, match="moving to more partitions") as refused:
                await client.ingest(Event("acme", "seconds", 10, FIRST), timeout=0.3)
            assert refused.value.receipt.not_stored == [0]
            for call in (
                client.metrics.create(SCHEMAS[1], timeout=0.3),
                client.query("acme", "seconds", ALWAYS, timeout=0.3),
                client.account_number("newcomer", registers=True, timeout=0.3),
            ):
                with pytest.raises((BackpressureError, UnavailableError)):
                    await call
            event = {"account": "acme", "metric": "seconds", "value": 1_000}
            async with (
                aiohttp.ClientSession() as session,
                session.post(f"http://{site.node.api_address}/v1/events", json=event) as response,
            ):
                assert (response.status, response.headers["Retry-After"]) == (429, "1")
            waiting = asyncio.ensure_future(client.ingest(Event("acme", "seconds", 100, FIRST)))
        await coordinator.close()
        assert (await waiting).ok
        assert (await client.query("acme", "seconds", ALWAYS)).total == 101
        assert [schema.code for schema in await client.metrics.list()] == ["seconds"]


@pytest.mark.parametrize("cut_off", ["finish", "_publish", "_end"])
async def test_a_move_that_was_cut_off_is_finished_by_another_run(cut_off: str, tmp_path: Path) -> None:
    """Before the mark the old server goes on, and behind it the server refuses for good, also after a
    start.
    """
    async with Site(tmp_path) as site:
        await site.client.metrics.create(SCHEMAS[0])
        await site.client.ingest(Event(1, "seconds", 1, FIRST))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Follower if cut_off == "finish" else Mover, cut_off, lambda *_: 1 / 0)
            with pytest.raises(ZeroDivisionError):
                await site.run_mover(4)
        await site.restart(site.data)
        with contextlib.suppress(BackpressureError):
            await site.client.ingest(
                Event(1, "seconds", 10, FIRST), timeout=30 if cut_off == "finish" else 0.3
            )
        if cut_off != "finish":
            with pytest.raises(InvalidRequestError, match="has already moved"):
                await site.run_mover(6)
        await site.move(4)
        assert (await site.client.query(1, "seconds", ALWAYS)).total == (11 if cut_off == "finish" else 1)
    assert sorted(await asyncio.to_thread(os.listdir, tmp_path)) == ["2", "4"]


async def test_a_move_outlasts_the_loss_of_its_first_connection(tmp_path: Path, monkeypatch) -> None:
    async with Site(tmp_path) as site:
        outcomes = [UnavailableError("the connection was lost"), await site.coordinator()]
        monkeypatch.setattr(site, "coordinator", mock.AsyncMock(side_effect=outcomes))
        assert (await site.run_mover(4)).has_ended


async def test_a_server_that_ends_at_the_first_call_is_reported_as_absent(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        address = f"127.0.0.1:{server.getsockname()[1]}"
        options = "--server", address, "--partitions", 4, "--data-dir", tmp_path / "4"
        said = asyncio.create_task(command("move", *options, status=3))
        probe, _ = await asyncio.get_running_loop().sock_accept(server)
        probe.close()
    assert "no Tallymark server answers" in await said


async def test_the_old_folder_serves_again_only_when_an_operator_puts_it_back(tmp_path: Path) -> None:
    async with Site(tmp_path) as site:
        await site.client.metrics.create(SCHEMAS[0])
        await site.client.ingest(Event(1, "seconds", 1, FIRST))
        await site.run_mover(4)
        with pytest.raises(UnavailableError, match=f"has moved to more partitions.*{tmp_path / '4'}"):
            await site.restart(site.data)
        (site.data / "store" / "RESTORED").touch()
        await site.restart(site.data)
        assert (await site.client.ingest(Event(1, "seconds", 1, FIRST))).ok
        with pytest.raises(InvalidRequestError, match="rolled back: move into a new folder"):
            await site.run_mover(4)


async def test_a_folder_that_would_be_lost_or_is_in_use_is_refused(tmp_path: Path) -> None:
    async with Site(tmp_path) as site:
        await site.move(4)
        (tmp_path / "file").touch()
        for folder, said in (
            (site.data / "inner", "would be deleted with it"),
            (site.data, "has already moved, and runs on"),
            (tmp_path / "file", "is a file"),
        ):
            options = "--server", site.node.address, "--partitions", 8, "--data-dir", folder
            assert said in await command("move", *options, status=2)


@pytest.mark.parametrize("count", [2, 5])
async def test_only_a_multiple_is_moved_to(count: int, tmp_path: Path) -> None:
    async with Site(tmp_path / "old") as site:
        site.data = tmp_path / "new" / "0"
        with pytest.raises(InvalidRequestError, match=f"can't move to {count}: .* larger multiple of 2"):
            await site.run_mover(count)
    assert not list((tmp_path / "new").iterdir())


async def test_a_name_that_would_lose_its_number_stops_the_move(tmp_path: Path, monkeypatch) -> None:
    """Its hash is that of another name, and the next free number lies with another successor."""
    first = next(
        number
        for number in range(2**63, 2**63 + 999)
        if partition_of(number, 2) == partition_of(number + 1, 2)
        and partition_of(number, 4) != partition_of(number + 1, 4)
    )
    monkeypatch.setattr(account_names, "first_number", lambda _: first)
    async with Site(tmp_path) as site:
        await site.client.metrics.create(SCHEMAS[0])
        for name in ("one", "other"):
            await site.client.ingest(Event(name, "seconds"))
        with pytest.raises(InvalidRequestError, match="'other' shares its hash"):
            await site.run_mover(4)
        assert (await site.client.ingest(Event("other", "seconds"))).ok


async def test_a_server_that_requires_keys_asks_for_the_clusters_secret(tmp_path: Path) -> None:
    async with Site(tmp_path) as site:
        key = await site.client.keys.create("boss", "admin")
        async with AsyncClient([site.node.address], key=key.secret) as boss:
            await boss.keys.require()
        options = "--server", site.node.address, "--partitions", 4, "--data-dir", tmp_path / "4"
        assert "needs the cluster's secret" in await command("move", *options, status=2)


@pytest.mark.ci
async def test_closed_bills_and_their_adjustments_outlast_restarts_and_moves(tmp_path):
    """So does the mark of a late event that no review has seen."""

    async def bills(month):
        return sorted(
            [one async for one in site.client.bills(month, group_by="team")], key=lambda one: one.account_id
        )

    async with Site(tmp_path) as site:
        await site.client.metrics.create(
            MetricSchema(
                code="billed",
                agg_type=AggType.SUM,
                period_type=PeriodType.CALENDAR,
                filters=[DimensionFilter(key="team")],
            )
        )
        events = [
            Event(account, "billed", account, dt.datetime(2025, 3, 5, tzinfo=dt.UTC), {"team": "a"})
            for account in range(1, 30)
        ]
        await site.client.ingest(events)
        assert (await site.client.close_bills("2025-03")).closed == 29
        await site.client.ingest(events[:10])
        before = await bills("2025-03"), await bills("2025-04")
        await site.node._store.checkpointer.take()
        await site.restart(site.data)
        assert (await bills("2025-03"), await bills("2025-04")) == before
        await site.client.ingest([events[20], msgspec.structs.replace(events[0], account_id=99)])
        await site.move(6)
        assert await bills("2025-03") == before[0]
        found = await bills("2025-04")
        assert found[:10] == before[1]
        assert [(one.account_id, one.adjustments[0].total) for one in found[10:]] == [(21, 21), (99, 1)]
