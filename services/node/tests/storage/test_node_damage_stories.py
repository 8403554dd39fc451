"""Stories of businesses whose only server has a damaged file.

Their values were worked out by hand. A story begins on 10 October 2027, with usage from earlier months.
"""

import asyncio
import contextlib
import json
from collections import Counter

import pytest
from aiohttp import web

from tallymark import (
    AggType,
    AlertThreshold,
    Allowance,
    AsyncClient,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    MetricSchema,
    NotAllowedError,
    Plan,
    Reason,
    Rollover,
    TallymarkError,
    UniqueType,
)
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_store.fold.files.cell_months import key_of

from ..accounts.test_node_erasures import found_in
from .test_node_move import apart, command
from .test_node_repair import back_up, drop_log, repair
from .test_node_retention import CALENDAR, at, month, span

pytestmark = pytest.mark.long

JANUARY = month(2027, 1)


class Shop:
    """A server with one partition, whose files can be damaged while it is stopped."""

    def __init__(self, folder):
        self.data, self.backups = folder / "data", folder / "backups"
        self.settings = {"test_clock": "2027-10-10", "partition_count": 1}
        self._stack = contextlib.AsyncExitStack()
        self._whole = {}

    async def start(self, **settings):
        self.settings |= settings
        running = dev.running(Settings(port=0, data_dir=str(self.data), **self.settings))
        self.node = await self._stack.enter_async_context(running)
        self.client = await self._stack.enter_async_context(
            AsyncClient(self.node.address, key=self.settings.get("admin_key"))
        )

    async def stop(self):
        await self._stack.aclose()

    @property
    def partition(self):
        return self.node._store.store.partitions[0]

    async def send(self, *events):
        receipt = await self.client.ingest(events)
        assert receipt.ok, receipt.rejected

    async def file_away(self):
        """Move the old months to files, and drop the log."""
        await self.client.advance_clock(days=2)
        await drop_log(self.node, self.client)

    def cells(self, number):
        """Return the names of the files with the totals of a month of 2027."""
        files = self.partition.fold.state.spilled.files
        start = month(2027, number).start_ns
        keys = key_of(0, start), key_of(1, start), key_of(1, start - 2**63)  # days, periods, billing months
        return [file.name for file in files if file.month in keys]

    def january(self, kind):
        """Return the patterns of the files of one kind that have something of January."""
        return {"cells": self.cells(1), "month": ["month-2027-01-*"]}.get(kind, [f"{kind}-*"])

    async def lose(self, *patterns, **settings):
        """Restart without these files."""
        await self.stop()
        found = [file for pattern in patterns for file in self.data.glob(f"store/*/p-0000/{pattern}")]
        assert found
        for file in found:
            self._whole[file] = file.read_bytes()
            file.unlink()
        await self.start(**settings)

    async def put_back(self):
        """Put the lost files back under the running server."""
        for file, whole in self._whole.items():
            file.write_bytes(whole)
        await self.node._store.verifier.verify_damaged_files()

    async def repair(self, *arguments, status=0):
        await self.stop()
        found = await repair(self.data, *arguments, status=status)
        await self.start()
        return found

    async def billed(self, account, number):
        """Return a bill's totals by metric."""
        bill = await self.client.bill(account, f"2027-{number:02}")
        return {line.metric_code: line.total for line in bill.usage}

    async def over(self, account, number):
        return sum(line.over for line in (await self.client.bill(account, f"2027-{number:02}")).features)

    async def left(self, account):
        return (await self.client.entitlement(account, "api")).left

    async def adjusted(self, code="calls"):
        return sum(one.change.difference for one in await self.client.adjustments.list(code))


def calls(account, value, number, day=5):
    return Event(account, "calls", value, at(2027, number, day), id=f"{account}-{number}-{day}")


def refused():
    return pytest.raises(TallymarkError, match="damaged")


async def listed(rows):
    return [row async for row in rows]


async def until(read, expected):
    """Wait until a background task has brought about a value."""
    found = None
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(15):
            while (found := await read()) != expected:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
    assert found == expected


@pytest.fixture
async def shop(tmp_path):
    shop = Shop(tmp_path)
    await shop.start()
    try:
        busy = [AlertThreshold(code="busy", value=100)]
        model = [DimensionFilter(key="model")]
        await shop.client.metrics.create(
            MetricSchema(code="calls", agg_type=AggType.SUM, thresholds=busy, filters=model, **CALENDAR)
        )
        yield shop
    finally:
        await shop.stop()


async def usual(shop):
    """Acme has 300 calls in January and 200 in February, and Globex 70 and 7."""
    await shop.send(calls("acme", 200, 1), calls("acme", 100, 1, 20), calls("acme", 200, 2))
    await shop.send(calls("globex", 70, 1), calls("globex", 7, 2))


async def right_or_refused(read, expected):
    async def check():
        assert await read == expected

    await attempt(check())


async def attempt(call):
    """Make a call that the server may refuse because of the damage. Return whether it succeeded."""
    try:
        await call
    except TallymarkError as error:
        if "damaged" not in str(error):
            raise
        return False
    return True


async def prepaid(shop):
    """Acme has bought 1,000 credits, and Globex has 100 a month with rollover."""
    client = shop.client
    await client.features.create(Feature("api", [Draw("calls")]))
    await client.plans.create(Plan("rolling", {"api": Allowance(100, limit="soft", rollover=Rollover())}))
    await client.plans.create(Plan("large", {"api": Allowance(500, limit="soft", rollover=Rollover())}))
    await client.grant("acme", "api", 1_000, id="bought", starts_at=at(2027, 1))
    await client.subscribe("globex", "rolling", when=at(2027, 1))
    await shop.send(calls("acme", 300, 1), calls("acme", 200, 2), calls("acme", 100, 3))
    await shop.send(calls("globex", 30, 1), calls("globex", 150, 2), calls("globex", 140, 3))


@pytest.mark.parametrize("kind", ["month", "cells"])
async def test_credits_and_rollover_outlast_the_file_of_their_first_month(shop, kind):
    await prepaid(shop)
    await shop.file_away()
    await back_up(shop.node, shop.backups)
    await shop.lose(*shop.january(kind))
    assert (await shop.left("acme"), await shop.left("globex")) == (400, 700)
    assert await shop.client.take("acme", "calls", 10)
    await right_or_refused(shop.over("globex", 3), 20)
    late = calls("acme", 40, 1, 21), calls("globex", 50, 1, 21)
    left = 350 if await attempt(shop.send(*late)) else 390
    await right_or_refused(shop.left("acme"), left)

    async def overdraw():
        return bool(await shop.client.take("acme", "calls", left + 1))

    await right_or_refused(overdraw(), False)
    await shop.repair(shop.backups)
    await shop.send(*late)
    await until(lambda: shop.left("acme"), 350)
    await until(lambda: shop.over("globex", 2), 30)
    assert await shop.over("globex", 3) == 40


async def test_a_grant_and_an_upgrade_are_backdated_into_the_damaged_month(shop):
    await prepaid(shop)
    await shop.client.close_bills("2027-01")
    await shop.file_away()
    await shop.lose(*shop.january("month"))

    def grant():
        return shop.client.grant("acme", "api", 250, id="gift", starts_at=at(2027, 1), expires_at=at(2027, 2))

    def upgrade():
        return shop.client.subscribe("globex", "large", when=at(2027, 1, 2))

    is_granted, is_upgraded = await attempt(grant()), await attempt(upgrade())
    await right_or_refused(shop.left("acme"), 650 if is_granted else 400)
    await right_or_refused(shop.left("globex"), 4_680 if is_upgraded else 700)
    await right_or_refused(shop.over("globex", 3), 0 if is_upgraded else 20)
    await shop.send(Event("initech", "calls", 1))
    await shop.put_back()
    await grant()
    await upgrade()
    await until(lambda: shop.left("acme"), 650)
    await until(lambda: shop.left("globex"), 4_680)
    assert await shop.over("globex", 3) == 0


async def test_a_damaged_month_is_closed_completely_or_later(shop):
    await prepaid(shop)
    await shop.send(calls("initech", 70, 1))
    await shop.file_away()
    await shop.lose(*shop.january("cells"))
    with pytest.raises(TallymarkError, match="is damaged"):
        await shop.client.close_bills("2027-01")
    await right_or_refused(shop.billed("acme", 1), {"calls": 300})
    await shop.put_back()
    await shop.client.close_bills("2027-01")
    bills = await listed(shop.client.bills("2027-01"))
    assert {bill.state for bill in bills} == {"closed"}
    assert {bill.account: bill.usage[0].total for bill in bills} == {"acme": 300, "globex": 30, "initech": 70}
    assert {bill.account: line.used for bill in bills for line in bill.features} == {
        "acme": 300,
        "globex": 30,
    }
    assert await shop.adjusted() == 0


async def test_automatic_closing_catches_up_when_the_totals_are_back(shop):
    await shop.send(calls("acme", 200, 9), calls("acme", 7, 10))
    await shop.client.advance_clock(to=at(2027, 11, 8))
    await shop.file_away()
    await shop.lose(*shop.cells(9), *shop.cells(10), close_after_days=15)
    await shop.client.advance_clock(to=at(2027, 12, 20))
    await right_or_refused(shop.billed("acme", 10), {"calls": 7})
    await shop.repair()
    await shop.client.advance_clock(days=1)
    bill = await shop.client.bill("acme", "2027-10")
    assert (bill.state, bill.usage[0].total) == ("closed", 7)


async def test_a_late_event_and_a_void_adjust_a_damaged_month_once(shop):
    await usual(shop)
    await shop.client.close_bills("2027-01")
    await shop.file_away()
    await back_up(shop.node, shop.backups)
    await shop.lose(*shop.january("month"))
    late = 40 * await attempt(shop.send(calls("acme", 40, 1, 21)))
    voided = 100 * await attempt(shop.client.void("acme", "calls", id="acme-1-20"))
    await right_or_refused(shop.adjusted(), late - voided)
    await shop.send(Event("globex", "calls", 1))
    await shop.client.close_bills("2027-02")
    await shop.repair(shop.backups)
    await shop.send(calls("acme", 40, 1, 21))
    await shop.client.void("acme", "calls", id="acme-1-20")
    await shop.client.close_bills("2027-02")
    await shop.client.close_bills("2027-03")
    bills = [await shop.client.bill("acme", name) for name in ("2027-02", "2027-03")]
    assert sum(line.change.difference for bill in bills for line in bill.adjustments) == -60
    assert (await shop.billed("acme", 1), await shop.adjusted()) == ({"calls": 300}, 0)


async def test_a_joined_account_is_billed_with_its_payer_or_not_at_all(shop):
    await usual(shop)
    await shop.file_away()
    await shop.lose(*shop.cells(1))
    await shop.client.accounts.join("globex", into="acme")
    with refused():
        await shop.billed("acme", 1)
    assert await shop.billed("acme", 2) == {"calls": 207}
    await shop.put_back()
    assert await shop.billed("acme", 1) == {"calls": 370}


async def test_billing_months_from_the_15th_are_counted_again(shop):
    await shop.client.accounts.set_billing("acme", day=15, time_zone="UTC", since="2026-12-15")
    await shop.send(calls("acme", 100, 1, 10), calls("acme", 200, 1, 20))
    await shop.send(calls("acme", 50, 2, 10), calls("acme", 7, 2, 20))
    await shop.file_away()
    await shop.lose(*shop.cells(1))
    with refused():
        await shop.billed("acme", 2)
    with refused():
        await shop.send(calls("acme", 4, 2, 11))
    await shop.send(calls("acme", 1, 2, 21))
    assert await shop.billed("acme", 3) == {"calls": 8}
    await shop.repair()
    await shop.send(calls("acme", 4, 2, 11))
    assert [(await shop.billed("acme", number))["calls"] for number in (1, 2, 3)] == [100, 254, 8]


async def test_users_peaks_and_gigabytes_are_counted_again_without_a_backup(shop):
    for schema in (
        MetricSchema(code="users", agg_type=AggType.COUNT_UNIQUE, unique_type=UniqueType.STRING, **CALENDAR),
        MetricSchema(code="peak", agg_type=AggType.MAX, **CALENDAR),
        MetricSchema(code="storage", agg_type=AggType.TIME_AVERAGE, **CALENDAR),
    ):
        await shop.client.metrics.create(schema)
    await shop.send(*(Event("acme", "users", user, at(2027, 4, day)) for day, user in enumerate("abac", 1)))
    await shop.send(*(Event("acme", "peak", peak, at(2027, 4, 5), id=str(peak)) for peak in (4, 9, 900)))
    await shop.client.void("acme", "peak", id="900")
    await shop.client.set_level("acme", "storage", 10, timestamp=at(2027, 4))
    await shop.client.set_level("acme", "storage", 20, timestamp=at(2027, 4, 16))
    await shop.file_away()
    await shop.lose(*shop.cells(4))
    with refused():
        await shop.billed("acme", 4)
    await right_or_refused(shop.billed("acme", 5), {"storage": 20})
    await right_or_refused(shop.client.set_level("acme", "storage", 25), 5)
    await shop.repair()
    assert await shop.billed("acme", 4) == {"users": 3, "peak": 9, "storage": 15}
    assert await shop.billed("acme", 5) == {"storage": 20}
    await shop.send(*(Event("acme", "users", user, at(2027, 4, 9)) for user in "ad"))
    assert (await shop.billed("acme", 4))["users"] == 4


async def test_a_load_is_reverted_and_another_applied_in_a_damaged_month(shop):
    await usual(shop)
    for name, values in (("wrong", (10, 20, 30)), ("right", (1, 2))):
        load = await shop.client.loads.create("calls", name)
        await shop.send(*(Event("acme", load.code, value, at(2027, 1, 7)) for value in values))
    await shop.client.loads.apply("calls", "wrong")
    await shop.client.close_bills("2027-01")
    await shop.file_away()
    await back_up(shop.node, shop.backups)
    await shop.lose(*shop.january("cells"))
    await attempt(shop.client.loads.revert("calls", "wrong"))
    await attempt(shop.client.loads.apply("calls", "right"))
    await shop.send(Event("globex", "calls", 1))
    await right_or_refused(shop.billed("globex", 2), {"calls": 7})
    await shop.repair(shop.backups)
    await shop.client.loads.revert("calls", "wrong")
    await shop.client.loads.apply("calls", "right")
    assert (await shop.client.query("acme", "calls", JANUARY)).total == 303
    assert (await shop.billed("acme", 1), await shop.adjusted()) == ({"calls": 360}, -57)


@pytest.mark.parametrize("kind", ["alerts", "cells"])
async def test_an_alert_is_neither_lost_nor_raised_twice(shop, kind):
    await usual(shop)
    await shop.client.advance_clock(months=3)
    await shop.file_away()
    await back_up(shop.node, shop.backups)
    await shop.lose(*shop.january(kind))
    late = calls("acme", 40, 1, 21), calls("globex", 40, 1, 21)
    await attempt(shop.send(*late))
    await shop.send(Event("initech", "calls", 101))
    (alert,) = await shop.client.list_alerts("initech", start=at(2028, 1), end=at(2028, 2))
    assert alert.value_at_cross == 101
    await shop.repair(*[shop.backups] * (kind == "alerts"))
    await shop.send(*late)
    assert sorted((one.account, one.value_at_cross) for one in await shop.client.list_alerts()) == [
        ("acme", 200),
        ("acme", 200),
        ("globex", 110),
        ("initech", 101),
    ]


@pytest.fixture
async def billing_system():
    """Return the URL of a receiver of CloudEvents, and the events that it got."""
    events = []

    async def receive(request):
        events.append(json.loads(await request.read()))
        return web.Response()

    app = web.Application()
    app.router.add_post("/", receive)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    yield f"http://127.0.0.1:{runner.addresses[0][1]}/", events
    await runner.cleanup()


async def test_a_sender_reports_each_call_once(shop, billing_system):
    url, events = billing_system

    async def reported():
        found = Counter()
        for event in {event["id"]: event for event in events}.values():
            found[event["subject"]] += int(event["data"]["value"])
        return dict(found)

    await shop.stop()
    await shop.start(webhook_allow_private=True, sender_interval_s=0.05)
    await shop.send(calls("acme", 300, 9, 25), calls("globex", 70, 9, 26))
    await shop.client.senders.create(
        "calls", url=url, start=at(2027, 9, 20), account_ids=["acme", "globex", "initech"]
    )
    await until(reported, {"acme": 300, "globex": 70})
    await shop.client.close_bills("2027-09")
    await shop.file_away()
    await back_up(shop.node, shop.backups)
    await shop.lose(*shop.cells(9))
    late = 40 * await attempt(shop.send(calls("acme", 40, 9, 27)))
    await shop.send(Event("initech", "calls", 5))
    await attempt(shop.client.advance_clock(hours=2))
    assert (await reported())["acme"] in {300, 300 + late}
    await shop.repair(shop.backups)
    await shop.send(calls("acme", 40, 9, 27))
    await shop.client.advance_clock(hours=2)
    await until(reported, {"acme": 340, "globex": 70, "initech": 5})
    await until(shop.adjusted, 0)


async def test_lists_rankings_and_exports_omit_no_account(shop, tmp_path):
    await shop.stop()
    shop.data = tmp_path / "two"
    await shop.start(partition_count=2)
    await shop.client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM, **CALENDAR))
    await shop.send(*(calls(account, account, number) for account in range(1, 9) for number in (1, 6)))
    await shop.client.close_bills("2027-01")
    await shop.client.advance_clock(days=2)
    store = shop.node._store
    ends = [one.log_end for one in store.store.partitions.values()]
    while any(
        one.index.log_start < end for one, end in zip(store.store.partitions.values(), ends, strict=True)
    ):
        store.store.wal.leave_segment()
        await shop.send(*(Event(account, "calls", 1) for account in range(1, 9)))
        await store.archiver.archive_all()
        await store.checkpointer.take()
    await shop.lose("month-2027-01-*", *shop.cells(1))
    client, file = shop.client, tmp_path / "january.csv"
    for read in (
        listed(client.bills("2027-01")),
        listed(client.list_billed("calls", "2027-01")),
        listed(client.list_totals("calls", JANUARY)),
        client.top_accounts("calls", JANUARY),
        client.query(None, "calls", JANUARY),
    ):
        with refused():
            await read
    export = "bills", "export", "2027-01", "--server", shop.node.address, "--output", file
    assert "damaged" in await command(*export, status=3)
    assert not file.exists()
    other = apart(2)[1]
    assert await shop.billed(other, 1) == {"calls": other}
    assert (await client.query(None, "calls", month(2027, 6))).total == 36
    await shop.put_back()
    await command(*export)
    assert len(file.read_text().splitlines()) == 1 + 8
    assert (await client.query(None, "calls", JANUARY)).total == 36


async def test_an_erasure_after_the_backup_stays(shop):
    await usual(shop)
    await shop.send(Event("zoe", "calls", 20, at(2027, 1, 5), {"model": "zoe-private"}, id="zoe-private-id"))
    await shop.client.close_bills("2027-01")
    await shop.file_away()
    await back_up(shop.node, shop.backups)
    assert (await shop.client.accounts.erase("zoe", wait=60)).finished_ns
    await shop.file_away()
    await shop.lose(*shop.january("events"))
    await shop.repair(shop.backups)
    assert found_in(shop.data, b"zoe-private") == set()
    assert (await shop.client.query(None, "calls", JANUARY)).total == 390
    assert len(await listed(shop.client.list_events("acme", at(2027, 1), at(2027, 2)))) == 2


async def test_a_repair_brings_back_no_month_that_retention_has_deleted(shop):
    await shop.stop()
    await shop.start(retain_daily_months=3)
    await shop.send(*(calls("acme", 10 * number, number) for number in range(1, 10)))
    await shop.file_away()
    await back_up(shop.node, shop.backups)
    for number in range(1, 10):
        await shop.client.close_bills(f"2027-{number:02}")
    await shop.client.advance_clock(days=2)
    await shop.client.advance_clock(days=2)
    await shop.file_away()
    await shop.lose("cells-*", "events-*00000000000000000000-*")
    await shop.repair(shop.backups)
    with pytest.raises(TallymarkError, match="retain_daily_months"):
        await shop.client.series("acme", "calls", JANUARY)
    assert (await shop.client.query("acme", "calls", JANUARY)).total == 10
    assert (await shop.client.query("acme", "calls", span(at(2027, 8, 2), at(2027, 9, 9)))).total == 170


async def lose_globex_january(shop):
    """The backup has Acme's closed January, but not Globex's."""
    await usual(shop)
    await shop.send(calls("initech", 5, 2))
    await shop.client.close_bills("2027-01", account="acme")
    await shop.file_away()
    await back_up(shop.node, shop.backups)
    await shop.client.close_bills("2027-01")
    await shop.file_away()
    await shop.lose("month-2027-01-*")
    (lost,) = await shop.repair(shop.backups, "--accept-loss", status=1)
    assert lost["bills"] == ["2027-01 globex"]


async def test_business_goes_on_after_a_lost_bill(shop):
    await lose_globex_january(shop)
    await shop.send(calls("acme", 40, 1, 21))
    await shop.client.close_bills("2027-02")
    bills = await listed(shop.client.bills("2027-02"))
    assert {bill.account: bill.usage[0].total for bill in bills} == {"acme": 200, "globex": 7, "initech": 5}
    assert [(bill.account, line.change.difference) for bill in bills for line in bill.adjustments] == [
        ("acme", 40)
    ]
    await shop.file_away()
    await back_up(shop.node, shop.backups, status=4)
    await shop.stop()
    shop.data = shop.data.with_name("restored")
    await command("cluster", "restore", shop.backups, "--data-dir", shop.data, status=4)
    await shop.start()
    assert await shop.billed("acme", 1) == {"calls": 300}
    with refused():
        await shop.billed("globex", 1)


async def test_a_refusal_tells_a_customer_nothing_of_others(shop):
    await usual(shop)
    await shop.client.close_bills("2027-01")
    await shop.file_away()
    await shop.lose("month-2027-01-*", *shop.cells(1), admin_key="an administrator's key for tests")
    key = await shop.client.keys.create("globex", ["read", "ingest"], accounts=["globex"])
    for secret in (key.secret, await shop.client.keys.token("globex")):
        async with AsyncClient(shop.node.address, key=secret) as client:
            for read in (client.bill("globex", "2027-01"), client.query("globex", "calls", JANUARY)):
                with refused() as refusal:
                    await read
                assert "acme" not in f"{refusal.value} {refusal.value.details}"
                assert str(shop.data) not in str(refusal.value)
            for call in (client.bill("acme", "2027-01"), client.close_bills("2027-01")):
                with pytest.raises(NotAllowedError):
                    await call
            assert (await client.bill("globex", "2027-02")).usage[0].total == 7


async def test_a_caller_who_insists_on_the_damaged_month_holds_up_nobody(shop):
    await prepaid(shop)
    await shop.file_away()
    await shop.lose(*shop.cells(1))

    async def insist(client):
        for _ in range(10):
            with refused():
                await client.query("globex", "calls", JANUARY)
            with refused():
                await client.ingest(calls("globex", 40, 1, 21))

    async def work():
        for _ in range(50):
            assert await shop.client.take("acme", "calls", 1)
            await shop.send(Event("acme", "calls", 1))

    async with AsyncClient(shop.node.address) as greedy:
        await asyncio.gather(
            *(work() for _ in range(2)), *(insist(client) for client in [shop.client, greedy] * 4)
        )
    assert await shop.left("acme") == 200
    await shop.put_back()
    await shop.send(calls("globex", 40, 1, 21))
    assert await shop.billed("globex", 1) == {"calls": 70}


async def outcome(call):
    try:
        return await call
    except TallymarkError as error:
        return f"REFUSED: {error}"


async def is_rejected_as_lost(shop, event):
    return [one.reason for one in (await shop.client.ingest(event)).rejected] == [Reason.MONTH_LOST]


async def closed(shop, name, account=None):
    return (await shop.client.close_bills(name, account=account, timeout=3)).closed


async def count(rows):
    return len(await listed(rows))


async def test_one_late_event_for_a_lost_bill_stops_no_closing(shop):
    await lose_globex_january(shop)
    assert await is_rejected_as_lost(shop, calls("globex", 40, 1, 21))
    await shop.send(calls("initech", 5, 6))
    found = {"close June": await outcome(closed(shop, "2027-06"))}
    await shop.repair(shop.backups, "--accept-loss", status=1)  # the only advice that the server has
    found["close Initech's February"] = await outcome(closed(shop, "2027-02", "initech"))
    assert found == {"close June": 1, "close Initech's February": 1}


async def test_one_late_event_for_a_lost_bill_leaves_the_running_bills(shop):
    await lose_globex_january(shop)
    assert await is_rejected_as_lost(shop, calls("globex", 40, 1, 21))
    await shop.send(calls("initech", 5, 6), calls("globex", 4, 10))
    found = {
        "Initech's June": await outcome(shop.billed("initech", 6)),
        "Globex's October": await outcome(shop.billed("globex", 10)),
        "all of June": await outcome(count(shop.client.bills("2027-06"))),
    }
    assert found == {"Initech's June": {"calls": 5}, "Globex's October": {"calls": 4}, "all of June": 1}


@pytest.mark.parametrize("kind", ["cells", "lost"])
async def test_closing_the_damaged_month_holds_up_no_other_month(shop, kind):
    if kind == "lost":
        await lose_globex_january(shop)  # January is closed already, and closing "is safe to repeat"
    else:
        await usual(shop)
        await shop.file_away()
        await shop.lose(*shop.cells(1))
    await shop.send(calls("initech", 5, 6), calls("initech", 9, 10))
    client = shop.client
    preview = await client.corrections.preview("calls", month(2027, 6), account="initech")
    await outcome(closed(shop, "2027-01"))

    async def correct():
        return bool(await client.corrections.apply(preview, "wrong June", timeout=2))

    found = {
        "correct June": await outcome(correct()),
        "close September": await outcome(closed(shop, "2027-09")),
        "June's billed totals": await outcome(count(client.list_billed("calls", "2027-06", timeout=2))),
    }
    assert not [one for one in found.values() if str(one).startswith("REFUSED")]


@pytest.mark.parametrize("accepts_loss", [False, True])
async def test_a_late_event_does_not_cost_todays_takes(shop, accepts_loss):
    await prepaid(shop)
    await shop.file_away()
    await shop.lose("month-2027-01-*")
    if accepts_loss:
        await shop.repair("--accept-loss", status=1)
    assert await shop.client.take("acme", "calls", 10)
    late = calls("acme", 40, 1, 21)
    assert await is_rejected_as_lost(shop, late) if accepts_loss else not await attempt(shop.send(late))
    if accepts_loss:
        await shop.repair("--accept-loss", status=1)
        await shop.client.grant("acme", "api", 500, id="bought again")
    assert await shop.client.take("acme", "calls", 10)
    assert await shop.left("acme") == 380 + 500 * accepts_loss


async def test_automatic_closing_goes_on_for_other_accounts(shop):
    await shop.send(calls("acme", 300, 8), calls("acme", 200, 9), calls("globex", 7, 10))
    await shop.client.close_bills("2027-08")
    await shop.file_away()
    await shop.lose("month-2027-08-*", close_after_days=15)
    await outcome(shop.send(calls("acme", 40, 8, 21)))
    await outcome(shop.client.advance_clock(to=at(2027, 11, 20), timeout=5))
    assert (await shop.client.bill("globex", "2027-10")).state == "closed"


@pytest.mark.parametrize("kind", ["month", "cells"])
async def test_bills_of_other_months_are_served(shop, kind):
    await prepaid(shop)
    await shop.send(calls("old", 1, 3), calls("old", 2, 5), calls("acme", 3, 5))
    await shop.client.accounts.join("old", into="acme")
    await shop.file_away()
    await shop.lose(*(shop.cells(3) if kind == "cells" else ["month-2027-03-*"]))
    found = {
        "Acme's May": await outcome(shop.billed("acme", 5)),
        "all of February": await outcome(count(shop.client.bills("2027-02"))),
        "all of May": await outcome(count(shop.client.bills("2027-05"))),
    }
    assert found == {"Acme's May": {"calls": 5}, "all of February": 2, "all of May": 2}


async def stored_gigabytes(shop):
    """Acme stores 10 GB from 15 February, 20 GB from 16 April, and 50 GB from 20 July."""
    tier = [DimensionFilter(key="tier")]
    await shop.client.metrics.create(
        MetricSchema(code="storage", agg_type=AggType.TIME_AVERAGE, filters=tier, **CALENDAR)
    )
    for change, number, day in ((10, 2, 15), (10, 4, 16), (30, 7, 20)):
        await shop.send(Event("acme", "storage", change, at(2027, number, day), properties={"tier": "hot"}))
    await shop.file_away()


async def april_storage(client, way):
    april = month(2027, 4)
    match way:
        case "bill":
            return (await client.bill("acme", "2027-04")).usage[0].total
        case "bills":
            return (await listed(client.bills("2027-04")))[0].usage[0].total
        case "one account" | "all accounts":
            return (await client.query("acme" if way == "one account" else None, "storage", april)).total
        case "by tier":
            return (await client.query(None, "storage", april, filters={"tier": "hot"})).total
        case "list":
            return (await listed(client.list_totals("storage", april)))[0].value.total


@pytest.mark.parametrize("way", ["bill", "bills", "one account", "all accounts", "by tier", "list"])
async def test_an_amount_over_time_needs_either_the_later_or_the_earlier_months(shop, way):
    await stored_gigabytes(shop)
    july = shop.cells(7)
    await shop.lose(*july)
    shop.partition.damaged_files.clear()  # as if the files had been lost after the start
    assert await april_storage(shop.client, way) == 15
    assert set(shop.partition.damaged_files) & set(july)
    with refused():
        await shop.billed("acme", 7)
    await shop.lose(*shop.cells(2))
    with refused():
        await april_storage(shop.client, way)
    await shop.put_back()
    assert await april_storage(shop.client, way) == 15


async def test_a_month_with_an_amount_over_time_is_closed_without_a_later_month(shop):
    await stored_gigabytes(shop)
    await shop.lose(*shop.cells(7))
    assert await closed(shop, "2027-04") == 1
    await shop.put_back()
    assert await shop.billed("acme", 4) == {"storage": 15}


@pytest.mark.parametrize("lost", [1, 2])
async def test_a_late_event_beside_a_lost_month_leaves_later_bills(shop, lost):
    """Acme's January is served, from its own file or from the backup's. Its adjustment of 40 is settled."""
    await usual(shop)
    await shop.client.close_bills("2027-01")
    await shop.client.close_bills("2027-02", account="globex")
    await shop.file_away()
    await back_up(shop.node, shop.backups)
    await shop.send(calls("acme", 40, 1, 21), calls("acme", 3, 10))
    assert await shop.adjusted() == 40
    await shop.client.adjustments.settle("calls", invoice="7", account="acme")
    await shop.client.close_bills("2027-02")
    await shop.file_away()
    await shop.lose(f"month-2027-0{lost}-*")
    await shop.repair(shop.backups, "--accept-loss", status=1)
    assert await shop.billed("acme", 1) == {"calls": 300}
    assert await shop.billed("acme", 10) == {"calls": 3}
    assert await is_rejected_as_lost(shop, calls("acme", 5, 1, 22))
    assert await shop.billed("acme", 10) == {"calls": 3}


async def test_an_account_whose_late_event_meets_unnoticed_damage_holds_up_no_other_bill(shop):
    """Acme's event is logged before anybody has read January's file."""
    await prepaid(shop)
    await shop.client.close_bills("2027-01")
    await shop.send(calls("acme", 4, 9), calls("globex", 5, 9))
    await shop.file_away()
    await shop.stop()
    await shop.start()
    (file,) = shop.data.glob("store/checkpoints/*/month-2027-01-*")
    whole = file.read_bytes()
    file.write_bytes(b"")
    await shop.send(calls("acme", 40, 1, 21))

    closing = await shop.client.close_bills("2027-09")
    acme = str(await shop.client.account_number("acme"))
    assert (closing.closed, list(closing.unanswered)) == (1, [acme])
    assert file.name in closing.unanswered[acme]
    assert await shop.billed("globex", 9) == {"calls": 5}
    assert not await attempt(shop.billed("acme", 9))

    file.write_bytes(whole)
    await shop.node._store.verifier.verify_damaged_files()
    assert await closed(shop, "2027-09") == 1
    assert await shop.adjusted() == 40
