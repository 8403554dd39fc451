"""Retention on the test clock: a business of 16 months loses its oldest ones, and a twin that keeps
everything is the oracle.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import json
import shutil
from pathlib import Path

import aiohttp
import pytest
from tests.integration.test_clock_stories import endpoint

from tallymark import (
    AggType,
    AlertThreshold,
    Allowance,
    DimensionFilter,
    Draw,
    Event,
    EventSource,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotFoundError,
    Period,
    PeriodType,
    Plan,
    Reason,
    Rollover,
    TallymarkError,
)
from tallymark_core.layouts import Cell
from tallymark_ingest.audit import log as audit_log
from tallymark_ingest.history.retention import RetentionKeeper
from tallymark_protocol.errors import ErrorCode
from tallymark_protocol.messages import HorizonsSet, PartitionRetention, StoreRetention
from tallymark_protocol.periods.horizons import Horizons
from tallymark_protocol.periods.instants import to_ns
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold.tables.cells import PERIOD
from tallymark_store.verify.recount import all_cells

from ..access.test_node_operations import _records_at
from .test_node_move import Site, command, verified

__all__ = ["endpoint"]

pytestmark = pytest.mark.long

RETAIN = {"retain_daily_months": 3, "retain_months": 13}
REGION = [DimensionFilter(key="region", values=["eu", "us"])]
CALENDAR = {"period_type": PeriodType.CALENDAR}
SCHEMAS = [
    MetricSchema(
        code="calls",
        agg_type=AggType.SUM,
        filters=REGION,
        thresholds=[AlertThreshold(code="busy", value=500)],
        **CALENDAR,
    ),
    MetricSchema(code="mails", agg_type=AggType.SUM, filters=REGION),  # windows of 30 days
    MetricSchema(code="peak", agg_type=AggType.MAX, time_zone="America/New_York", **CALENDAR),
    MetricSchema(code="users", agg_type=AggType.COUNT_UNIQUE, time_zone="Asia/Tokyo", **CALENDAR),
    MetricSchema(code="jobs", agg_type=AggType.SUM, period_type=PeriodType.DAY),
    MetricSchema(code="audits", agg_type=AggType.SUM, filters=REGION, period_type=PeriodType.YEAR),
    MetricSchema(code="signups", agg_type=AggType.SUM, filters=REGION, period_type=PeriodType.LIFETIME),
    MetricSchema(code="images", agg_type=AggType.SUM, **CALENDAR),
    MetricSchema(code="storage", agg_type=AggType.TIME_SUM, time_unit="day", **CALENDAR),
]
CODES = [schema.code for schema in SCHEMAS]
# By the calendar; from the 17th in Berlin; joined into acme; and with a yearly term.
ACCOUNTS = ["acme", "globex", "branch", "initech"]


def at(year: int, month: int, day: int = 1, hour: int = 0) -> dt.datetime:
    return dt.datetime(year + (month - 1) // 12, (month - 1) % 12 + 1, day, hour, tzinfo=dt.UTC)


def span(start: dt.datetime, end: dt.datetime) -> Period:
    return Period(to_ns(start), to_ns(end))


def month(year: int, number: int) -> Period:
    return span(at(year, number), at(year, number + 1))


async def use(client, number: int) -> None:
    """Live until the 20th of a month, counted from January 2027, with usage on the 2nd and the 19th.

    Close the month before.
    """
    await client.advance_clock(to=at(2027, number, 20))
    if 1 < number != 17:
        await client.close_bills(f"{at(2027, number - 1):%Y-%m}")
    events = [
        Event(account, code, value, at(2027, number, day, 12), {"region": region}, id=f"{number}/{day}")
        for account in ACCOUNTS
        for code in CODES[:-1]
        for day, region, value in ((2, "eu", 400), (19, "us", 100 + number))
    ]
    assert (await client.ingest(events)).ok


async def live(folder: Path) -> None:
    async with Site(folder, test_clock="2027-01-01") as site:
        client = site.client
        for schema in SCHEMAS:
            await client.metrics.create(schema)
        await client.features.create(Feature("api", [Draw("calls")]))
        await client.features.create(Feature("credits", [Draw("images")]))
        rollover = Rollover(max=2_000, months=3)
        await client.plans.create(Plan("pro", {"api": Allowance(600, limit="soft", rollover=rollover)}))
        await client.plans.create(Plan("annual", {"api": Allowance(6_000, every="year", limit="soft")}))
        await client.subscribe("acme", "pro")
        await client.subscribe("globex", "pro", billing_day=17, time_zone="Europe/Berlin")
        await client.subscribe("initech", "annual", term="year")
        await client.grant("acme", "credits", 100_000, id="pack")
        await client.set_level("acme", "storage", 10)
        await client.ingest(Event("branch", "signups", 0))
        await client.accounts.join("branch", into="acme")
        for number in range(1, 17):
            await use(client, number)
            if number in {2, 16}:
                load = await client.loads.create("mails", f"file {number}")
                await client.ingest(Event("initech", load.code, 7, at(2027, number, 3), id="row"))
                await client.loads.apply("mails", load.name)
                preview = await client.corrections.preview("peak", month(2027, number), account="initech")
                await client.corrections.apply(preview, f"wrong {number}")
                await client.void("initech", "calls", id=f"{number}/2")
                await client.set_level("acme", "storage", 10 + number)
        await client.advance_clock(to=at(2028, 5, 10))
        await client.close_bills("2028-04")
        await site.node._store.archiver.archive_all()


@pytest.fixture(scope="module")
def business(tmp_path_factory) -> Path:
    """The data on 10 May 2028, closed until April, of a server without retention."""
    folder = tmp_path_factory.mktemp("business")
    asyncio.run(live(folder))
    return folder


def site_of(business: Path, folder: Path, **settings: object) -> Site:
    shutil.copytree(business, folder)
    return Site(folder, **settings)


@pytest.fixture
async def site(business: Path, tmp_path: Path):
    """On 12 May 2028: everything is kept from April 2027, days from February 2028, and changes count from 12
    March.
    """
    async with site_of(business, tmp_path / "site", **RETAIN) as site:
        await site.client.advance_clock(days=2)
        yield site


async def status(site: Site, exit_code: int = 0) -> dict:
    return json.loads(await command("--server", site.node.address, "--json", "status", status=exit_code))


async def listed(found) -> list:
    return [one async for one in found]


async def by_account(found) -> list:
    return sorted(await listed(found), key=lambda row: row.account)


def figures(bill) -> tuple:
    adjustments = sorted(
        (one.change.metric_code, one.change.period.start_ns, one.change.difference)
        for one in bill.adjustments
    )
    return bill.account, bill.period, bill.state, bill.usage, bill.features, adjustments


async def answers(client, *numbers: int) -> dict:
    """Return many reads of some months; an error where a read is refused."""

    async def bills(name: str, account: str | None) -> list:
        found = await listed(client.bills(name, account=account, group_by=["region"]))
        return [figures(bill) for bill in sorted(found, key=lambda bill: bill.account)]

    async def explained(*asked) -> tuple:
        found = await client.explain(*asked)
        return found.value, found.lines, found.closed

    async def stated(*asked) -> dict:
        document = (await client.statement(*asked)).document
        return {key: value for key, value in document.items() if key not in {"closed_at", "sha256"}}

    async def value(read) -> object:
        return (await read).value

    found = {}

    async def ask(key: tuple, read) -> None:
        try:
            found[key] = await read
        except TallymarkError as error:
            found[key] = error

    for number in numbers:
        name, whole = f"{at(2027, number):%Y-%m}", month(2027, number)
        ranges = [
            whole,
            span(at(2027, number, 2), at(2027, number, 3)),
            span(at(2027, number, 2, 12), at(2027, number, 2, 13)),
        ]
        await ask(("bills", name), bills(name, None))
        await ask(("features", name), by_account(client.list_feature_usage("api", name)))
        for account in ACCOUNTS:
            await ask(("bill", name, account), bills(name, account))
            await ask(("feature", name, account), client.feature_usage(account, "api", name))
        for code in CODES:
            await ask(("billed", name, code), by_account(client.list_billed(code, name)))
            for account in ACCOUNTS[:2] if code in CODES[:4] else ():
                await ask(("explain", name, account, code), explained(account, code, name))
                await ask(("statement", name, account, code), stated(account, code, name))
            for period in ranges:
                await ask(("top", period, code), listed_values(client.top_accounts(code, period)))
                for account in (None, "acme"):
                    await ask(("total", period, account, code), value(client.query(account, code, period)))
            if code in {"calls", "mails", "audits", "signups"}:
                read = client.breakdown("initech", code, whole, group_by=["region"])
                await ask(("groups", name, code), listed_values(read))
    return found


async def listed_values(read) -> list:
    return sorted((row.value.total, row.value.count) for row in await read)


def assert_right_or_refused(found: dict, expected: dict) -> set:
    """Return the keys of the reads that retention has refused."""
    refused = set()
    for key, answer in found.items():
        if isinstance(answer, InvalidRequestError) and "retain_" in answer.message:
            refused.add(key)
        elif isinstance(answer, TallymarkError):
            assert answer.message == getattr(expected[key], "message", None), key
        else:
            assert answer == expected[key], key
    return refused


async def test_every_read_is_right_or_refused_and_late_changes_are_billed(
    business: Path, tmp_path: Path, site: Site
) -> None:
    async with site_of(business, tmp_path / "twin") as twin:
        await twin.client.advance_clock(days=2)
        refused = assert_right_or_refused(
            await answers(site.client, 3, 4, 13, 14), await answers(twin.client, 3, 4, 13, 14)
        )
        kept = {key for key in refused if key[0] in {"bill", "bills", "feature", "features", "billed"}}
        assert {key[1] for key in kept} == {"2027-03"}
        assert len(kept) == 2 + 2 * len(ACCOUNTS) + len(CODES)
        assert not {key for key in refused if key[-1] == "signups" and key[0] in {"total", "top", "groups"}}

        for number in (17, 18, 19):
            for client in (site.client, twin.client):
                await use(client, number)
                await client.advance_clock(days=2)
                # The earliest day on which a change is accepted.
                earliest = at(2027, number - 3) + dt.timedelta(days=40)
                late = [Event(account, code, 5_000, earliest) for account in ACCOUNTS for code in CODES]
                assert (await client.ingest(late)).ok
                await client.grant("globex", "api", 300, id=f"goodwill {number}", starts_at=earliest)
        for client in (site.client, twin.client):
            await use(client, 20)
        found = await status(site, 1)  # the adjustment of globex waits for its next bill
        assert found["retention"].startswith("keeps days from 2028-04 and everything from 2027-06")
        assert_right_or_refused(
            await answers(site.client, 6, 17, 18, 19), await answers(twin.client, 6, 17, 18, 19)
        )
        for account in ACCOUNTS:
            for feature in ("api", "credits"):
                left = [(await one.client.entitlement(account, feature)).left for one in (site, twin)]
                assert left[0] == left[1]
        assert (await site.client.bill("globex", "2028-06")).adjustments


async def test_whole_periods_lifetimes_levels_and_grants_outlast_their_months(site: Site) -> None:
    client = site.client
    assert (await status(site))["retention"] == (
        "keeps days from 2028-02 and everything from 2027-04; changes before 2028-03-12T00:00:00Z are refused"
    )
    assert (await client.query("globex", "calls", month(2027, 4))).total == 504
    assert (await client.query("globex", "audits", span(at(2027, 1), at(2028, 1)))).total == 6_078
    assert (await client.query_realtime("globex", "signups")).total == 8_136
    assert (await client.query("acme", "storage", month(2027, 6))).total == 30 * 12
    assert await client.set_level("acme", "storage", 30) == 4
    assert (await client.entitlement("acme", "credits")).left == 100_000 - 8_136
    assert not await client.grant("acme", "credits", 100_000, id="pack")
    assert [one.id for one in await client.grants("acme", "credits")] == ["pack"]
    assert "subscribe" in {one.kind async for one in client.operations.list(account="globex")}
    assert [one.name for one in await client.corrections.list("peak")] == ["wrong 16"]

    with pytest.raises(
        InvalidRequestError, match=r"the months before 2027-04 are deleted \(retain_months\)"
    ) as caught:
        await client.query("globex", "calls", month(2027, 3))
    assert (caught.value.code, caught.value.details["horizon_ns"]) == (35, to_ns(at(2027, 4)))
    with pytest.raises(
        InvalidRequestError, match=r"the daily totals before 2028-02 are deleted \(retain_daily_months\)"
    ):
        await client.series("globex", "calls", month(2028, 1))
    assert sum(value.sum for _, value in await client.series("globex", "calls", month(2028, 2))) == 514


async def test_every_change_of_a_sealed_month_is_refused(site: Site) -> None:
    client, old, edge = site.client, at(2028, 2, 19, 12), at(2028, 3, 12)
    receipt = await client.ingest(
        [Event("acme", "calls", 1, edge - dt.timedelta(seconds=1)), Event("acme", "calls", 1, edge)]
    )
    assert [(one.index, one.reason) for one in receipt.rejected] == [(0, Reason.PERIOD_SEALED)]
    assert "retain_daily_months" in receipt.rejected[0].message
    assert (await client.ingest(Event("acme", "calls", 1, old))).n_rejected == 1
    load = await client.loads.create("mails", "file 2", replace=True)
    assert (await client.ingest(Event("acme", load.code, 1, old))).n_rejected == 1
    await client.metrics.create(MetricSchema(code="copies", source=EventSource(metric="calls")))

    for change in (
        lambda: client.take("acme", "calls", timestamp=old),
        lambda: client.void("globex", "calls", id="14/19"),
        lambda: client.amend("globex", "calls", id="14/19", value=1),
        lambda: client.amend("globex", "calls", id="16/19", timestamp=old),
        lambda: client.void("globex", "peak", id="14/19"),
        lambda: client.corrections.preview("calls", month(2028, 2)),
        lambda: client.loads.revert("mails", "file 2"),
        lambda: client.loads.apply("mails", "file 2"),
        lambda: client.backfill("copies"),
        lambda: client.set_level("acme", "storage", 1, timestamp=old),
        lambda: client.grant("acme", "credits", 5, id="late", starts_at=old),
        lambda: client.subscribe("hooli", "pro", when=old),
        lambda: client.cancel("acme", when=old),
        lambda: client.accounts.set_billing("hooli", day=5, time_zone="UTC", since="2028-02-05"),
        lambda: client.close_bills("2027-03"),
    ):
        with pytest.raises(InvalidRequestError, match=r"retain_(daily_)?months"):
            await change()
    with pytest.raises(NotFoundError):
        await client.void("globex", "calls", id="2/19")

    await client.void("globex", "calls", id="15/19")
    await client.loads.revert("mails", "file 16")
    await client.corrections.revert("peak", "wrong 16", account="initech")
    assert [one.change.difference for one in await client.adjustments.list("calls", account="globex")] == [
        -115
    ]


async def test_old_subscriptions_grants_and_accounts_go_on_changing(
    business: Path, tmp_path: Path, site: Site
) -> None:
    async def changed(client) -> list:
        await client.plans.create(Plan("max", {"api": Allowance(9_000, every="year", limit="soft")}))
        await client.change_subscription("globex", "pro", overrides={"api": Allowance(50, limit="soft")})
        await client.subscribe("initech", "max", term="year", when=at(2028, 4, 10))
        await client.cancel("acme", when="month_end")
        await client.change_grant("acme", "credits", "pack", amount=9_000)
        await client.grant("acme", "credits", 500, id="goodwill", starts_at=at(2028, 3, 15))
        await client.accounts.separate("branch")
        await client.accounts.set_billing("branch", day=25, time_zone="Asia/Tokyo")
        await client.accounts.join("globex", into="initech")
        await use(client, 17)
        await client.accounts.erase("branch")
        found = [await client.entitlements(account) for account in ("acme", "globex", "initech")]
        adjustments = await client.adjustments.list("tallymark.plans")
        return [{code: one.left for code, one in own.items()} for own in found] + [len(adjustments)]

    found = await changed(site.client)
    await site.__aexit__()
    async with site_of(business, tmp_path / "twin") as twin:
        await twin.client.advance_clock(days=2)
        assert found == await changed(twin.client)


async def test_a_correction_and_its_revert_end_when_their_month_is_sealed(site: Site) -> None:
    for number in (17, 18):
        await use(site.client, number)
    await site.client.advance_clock()
    with pytest.raises(InvalidRequestError, match="the correction reaches back before 2028-04-10"):
        await site.client.corrections.revert("peak", "wrong 16", account="initech")


async def test_what_is_needed_holds_retention_back_and_status_says_so(business: Path, tmp_path: Path) -> None:
    async with site_of(business, tmp_path / "site", **RETAIN) as site:
        client = site.client
        await client.ingest(Event("acme", "calls", 1, at(2026, 11, 5)))
        await client.advance_clock(days=2)
        found = await status(site, 1)
        assert found["retention"] == "nothing is deleted yet"
        assert found["problems"] == [
            "retention is held back: the 2026-11 bill of acme is open: run `tallymark bills close 2026-11`"
        ]

        await client.close_bills("2026-11")
        await client.ingest(Event("acme", "jobs", 1, at(2027, 8, 5)))
        await client.advance_clock(days=2)
        found = await status(site, 1)
        assert found["retention"].startswith("keeps days from 2027-06 and everything from 2027-04")
        assert "of 2027-08 is open: close the next bill" in found["problems"][0]

        await client.adjustments.settle("jobs", invoice="4711")
        await client.advance_clock(hours=1)
        assert (
            "will keep days from 2028-02 and everything from 2027-04 after 2028-05-15"
            in (await status(site))["retention"]
        )

    # The settings were a mistake, and are taken back within the day.
    async with Site(tmp_path / "site") as site:
        await site.client.advance_clock(days=2)
        assert (await status(site))["retention"] == (
            "off; keeps days from 2027-06 and everything from 2027-04; changes before 2027-07-11T00:00:00Z "
            "are refused"
        )
        assert (await site.client.ingest(Event("acme", "jobs", 1, at(2027, 8, 5)))).ok


async def test_months_that_a_wrong_clock_skips_count_for_nothing(site: Site) -> None:
    await site.client.advance_clock(to=at(2028, 11, 10))
    for number in range(5, 11):  # as `close_after_days` does
        await site.client.close_bills(f"2028-{number:02}")
    await site.client.advance_clock(days=2)
    assert (await status(site))["retention"].startswith("keeps days from 2028-02 and everything from 2027-04")


async def test_a_deletion_that_reached_only_one_partition_is_finished(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_horizons = RetentionKeeper._set

    async def reach_one_partition(keeper: RetentionKeeper, horizons: Horizons, *, deletes: bool) -> int:
        if not deletes:
            return await set_horizons(keeper, horizons, deletes=False)
        await keeper._ask_leader(0, StoreRetention(0, HorizonsSet(horizons, deletes)), PartitionRetention)
        return TIME_END_NS

    def first_months() -> list[int]:
        return [fold.rules.horizons.month for fold in site.folds]

    async with Site(tmp_path, test_clock="2027-01-01", retain_months=13) as site:
        await site.client.metrics.create(SCHEMAS[0])
        for number in range(1, 16):
            await site.client.ingest([Event(account, "calls", 1) for account in range(1, 9)])
            await site.client.advance_clock(to=at(2027, number + 1, 20))
            await site.client.close_bills(f"{at(2027, number):%Y-%m}")
        await site.client.advance_clock(days=2)
        before = first_months()
        monkeypatch.setattr(RetentionKeeper, "_set", reach_one_partition)
        await site.client.ingest([Event(account, "calls", 1) for account in range(1, 9)])
        await site.client.advance_clock(months=1)
        await site.client.close_bills("2028-04")
        await site.client.advance_clock(hours=1)
        await site.client.advance_clock(days=2)
        assert first_months() == [before[0] + 1, before[1]]
        monkeypatch.undo()
        assert (await status(site))["problems"] == []
        await site.client.advance_clock(days=1)
        assert first_months() == [before[0] + 1] * 2


async def test_months_that_nobody_closes_are_never_deleted(tmp_path: Path) -> None:
    async with Site(tmp_path, test_clock="2027-01-01", **RETAIN) as site:
        await site.client.metrics.create(SCHEMAS[0])
        await site.client.ingest(Event("acme", "calls", 3))
        await site.client.advance_clock(months=24)
        found = await status(site, 1)
        assert found["retention"] == "nothing is deleted yet"
        assert "2027-01 isn't closed: run `tallymark bills close 2027-01`" in found["problems"][0]
        assert (await site.client.query("acme", "calls", month(2027, 1))).total == 3


async def test_the_data_is_gone_and_the_horizons_outlast_restarts_backups_and_checks(
    business: Path, tmp_path: Path, site: Site
) -> None:
    await site.client.ingest([Event(account, "signups", 1) for account in ACCOUNTS])
    await site.node._store.archiver.archive_all()
    await site.node._store.checkpointer.take()
    with pytest.raises(InvalidRequestError, match="retain_months"):
        await site.client.page_of_events("globex", at(2027, 3), at(2027, 4), metric_code="calls")
    assert len(await site.client.page_of_events("globex", at(2027, 4), at(2027, 5), metric_code="calls")) == 2
    alerts = await site.client.list_alerts("acme", metric_code="calls")
    assert len(alerts) == 13
    for fold in site.folds:
        assert min(fold.bills.closed.months(fold.month_records)) == 2027 * 12 + 3
    slots = [(fold, fold.schemas.slot_of("calls")) for fold in site.folds]
    starts = {
        (key >> 32 & 0xFFFFFFFF == PERIOD, start)
        for fold, slot in slots
        for cells in all_cells(fold)
        for key, start in cells[:, [Cell.KEY, Cell.START]].tolist()
        if key & 0xFFFFFFFF == slot and start > 0
    }
    assert min(start for is_period, start in starts if is_period) == to_ns(at(2027, 4))
    assert min(start for is_period, start in starts if not is_period) == to_ns(at(2028, 2, 2))
    expected = await answers(site.client, 3, 4)
    await command("--server", site.node.address, "cluster", "backup", tmp_path / "backups")
    await command("cluster", "restore", tmp_path / "backups", "--data-dir", tmp_path / "restored" / "2")
    async with Site(tmp_path / "restored", **RETAIN) as restored:
        refused = assert_right_or_refused(await answers(restored.client, 3, 4), expected)
        assert refused == assert_right_or_refused(expected, expected)
        await restored.client.advance_clock(months=1)
        await restored.client.close_bills("2028-05")
        await restored.client.advance_clock(days=2)
        found = await status(restored, 1)
        assert found["retention"].startswith("keeps days from 2028-02")
        of_sealing, of_retention = found["problems"]
        assert "a restore hasn't been ended" in of_sealing
        assert "the data was restored" in of_retention
    await verified(restored.data)


async def test_a_move_keeps_the_horizons(site: Site) -> None:
    expected = await answers(site.client, 3, 4)
    await site.move(4)
    refused = assert_right_or_refused(await answers(site.client, 3, 4), expected)
    assert refused == assert_right_or_refused(expected, expected)
    assert (await site.client.ingest(Event("acme", "calls", 1, at(2028, 3, 11)))).n_rejected == 1
    await site.__aexit__()
    await verified(site.data)


async def test_tools_that_look_at_all_time_go_on(site: Site, tmp_path: Path) -> None:
    server, file, definitions = (
        ("--server", site.node.address),
        tmp_path / "usage.csv",
        tmp_path / "tallymark.toml",
    )
    listed = await command(*server, "loads", "list", "mails")
    assert [("past retention" in line) for line in listed.splitlines() if "file" in line] == [True, False]
    for day, options in ((10, []), (11, ["--load", "may"])):
        file.write_text(f"account,time,value,region\nglobex,2028-05-{day}T08:00:00Z,5,eu\n")
        await command(*server, "ingest", file, "--metric", "mails", "--yes", *options)
    await site.client.loads.apply("mails", "may")
    assert (await site.client.query("globex", "mails", month(2028, 5))).total == 10
    async with aiohttp.ClientSession(f"http://{site.node.api_address}") as http:
        for path in ("/v1/usage?metric=calls&period=all", "/v1/export?period=2027-03"):
            answer = await (await http.get(path)).json()
            assert (answer["status"], answer["code"]) == (400, "events_dropped")
            assert "(retain_months)" in answer["detail"]
    definitions.write_text("")
    assert "it has the usage of" in await command(*server, "definitions", "apply", "--check", definitions)
    assert "retain_months" in await command(*server, "bills", "export", "2027-03", status=2)
    assert "globex" in await command(*server, "bills", "export", "2027-04")


async def test_a_sender_holds_its_unreported_usage_and_goes_on_after_a_deletion(
    tmp_path: Path, endpoint
) -> None:
    settings = {"test_clock": "2027-01-01", "webhook_allow_private": True, "retain_daily_months": 3}
    async with Site(tmp_path, **settings) as site:
        client = site.client
        await client.metrics.create(SCHEMAS[0])
        sender = await client.senders.create("calls", url=endpoint.url)
        for number in range(1, 7):
            await client.ingest(Event("acme", "calls", number))
            await client.advance_clock(to=at(2027, number + 1, 2))
            await client.close_bills(f"2027-{number:02}")
        await client.advance_clock(days=2)
        assert (await status(site))["retention"].startswith("keeps days from 2027-04 and all billing periods")
        assert [json.loads(body)["data"]["value"] for _, body in endpoint.posts] == list("123456")

        await client.ingest(Event("acme", "calls", 7))
        await client.advance_clock(to=at(2027, 8, 2))
        await client.close_bills("2027-07")
        await client.ingest(Event("globex", "calls", 9, at(2027, 5, 20)))  # too old, and on no closed bill
        await client.advance_clock(days=2)
        found = await status(site, 1)
        assert found["retention"].startswith("keeps days from 2027-04")
        assert f"retention is held back: the sender {sender.id} has usage" in found["problems"][-1]

        await client.senders.resume(sender.id, start=at(2027, 8))
        await client.advance_clock(days=2)
        assert "of 2027-05 is open" in (await status(site, 1))["problems"][-1]
        await client.adjustments.settle("calls", account="globex", invoice="INV-1")
        await client.advance_clock(days=2)
        assert (await status(site))["retention"].startswith("keeps days from 2027-05")


async def test_old_entries_of_the_audit_log_stay_when_they_leave_the_coordinator(tmp_path: Path, monkeypatch):
    """They become events, which are timed before the earliest change that retention allows."""
    async with Site(tmp_path, test_clock="2027-01-01", retain_daily_months=3) as site:
        client = site.client
        await client.metrics.create(SCHEMAS[0])
        await client.advance_clock(to=at(2027, 6, 5))
        for number in range(1, 6):
            assert (await client.ingest(Event("acme", "calls", 1, at(2027, number, 2)))).ok
            await client.close_bills(f"2027-{number:02}")
        await client.advance_clock(days=2)
        before = await listed(client.operations.list())

        monkeypatch.setattr(audit_log, "KEPT_RECORDS", 0)
        monkeypatch.setattr(audit_log, "_MOVED_AT_ONCE", 1)
        await client.metrics.create(SCHEMAS[1])
        async with asyncio.timeout(30):
            while await _records_at(site.node):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        assert (await listed(client.operations.list()))[1:] == before
        (rejected,) = (await client.ingest(Event("acme", "calls", 1, at(2027, 1, 2)))).rejected
        assert rejected.reason is Reason.PERIOD_SEALED
    await verified(site.data)


async def test_spend_adds_up_to_the_bills_that_are_kept(site: Site):
    async def regions(name: str, **options) -> dict:
        found = await site.client.spend(None, "api", name, group_by="region", **options)
        return {row.group["region"]: row.used for row in found.rows}

    for name, values in (
        ("2027-06", {"(all)"}),
        ("2028-02", {"(all)", "eu", "us"}),
        ("2028-04", {"eu", "us"}),
    ):
        found = await regions(name, billed=True)
        billed = sum(one.used for one in await listed(site.client.list_feature_usage("api", name)))
        assert (found.keys(), sum(found.values())) == (values, billed)
    assert await regions("2027-06") == {"(all)": 4 * 506}
    assert await regions("2028-02") == {"eu": 4 * 400, "us": 4 * 114}
    for name, options in (((at(2027, 6), at(2027, 6, 9)), {}), ("2027-02", {"billed": True})):
        with pytest.raises(InvalidRequestError) as refused:
            await regions(name, **options)
        assert refused.value.code == ErrorCode.EVENTS_DROPPED


async def test_the_kept_months_of_a_balance_continue_each_other(site):
    with pytest.raises(InvalidRequestError, match=r"retention|deleted"):
        await site.client.balance_history("acme", "credits", "2027-03")
    for account, feature in ("acme", "credits"), ("acme", "api"), ("globex", "api"), ("initech", "api"):
        found = await site.client.balance_history(account, feature, span(at(2027, 4), at(2028, 6)))
        left = (await site.client.entitlement(account, feature)).left
        assert found.opening + sum(one.amount for one in found.entries) == found.closing == left
