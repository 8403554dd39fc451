"""Spend, under a test clock. A large call costs 10, a small one 1, any other 5, and an image 100."""

import asyncio
import contextlib
import datetime as dt

import pytest

from tallymark import (
    AggType,
    AsyncClient,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotAllowedError,
    NotFoundError,
    PeriodType,
)
from tallymark.answers.results import months_of_argument
from tallymark.reading.spend import spend_parts
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol import limits
from tallymark_protocol.messages import QuerySpend
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_store.calls.spend.shed_months import ShedMonths
from tallymark_store.queries.scan.value_pages import ValuesScan

pytestmark = pytest.mark.ci
MAY, JUNE = "2041-05", "2041-06"


def at(*fields):
    return dt.datetime(2041, *fields, tzinfo=dt.UTC)


def feature(large=10, **others):
    rates = {"large": large, "small": 1, **others}
    return Feature("ai", [Draw("calls", by="model", rates=rates, otherwise=5), Draw("images", 100)])


class Site:
    def __init__(self, node, client):
        self.node, self.client = node, client

    async def define(self, models=(), **options):
        filters = [DimensionFilter(key="model", values=list(models)), DimensionFilter(key="member")]
        options |= {"period_type": PeriodType.CALENDAR}
        await self.client.metrics.create(
            MetricSchema(code="calls", agg_type=AggType.SUM, filters=filters, **options)
        )
        await self.client.metrics.create(MetricSchema(code="images", **options))
        await self.client.features.create(feature())

    async def go_to(self, *fields):
        await self.client.advance_clock(to=at(*fields))

    async def use(self, model, value, time=None, account="acme", event_id=None, **others):
        properties = {"model": model, **others}
        await self.client.ingest(Event(account, "calls", value, time, properties=properties, id=event_id))

    async def split(self, *keys, account="acme", period=MAY, **options):
        """Return the rows by their days and values."""
        found = await self.client.spend(account, "ai", period, group_by=keys, **options)
        assert "limit" in options or found.used == sum(row.used for row in found.rows)
        days = ([f"{row.period.start:%m-%d}"] if row.period else [] for row in found.rows)
        return {
            " ".join([*day, *row.group.values()]): row.used for day, row in zip(days, found.rows, strict=True)
        }

    async def billed(self, period=MAY, account="acme"):
        return sum(one.used for one in await self.client.feature_usage(account, "ai", period))


@pytest.fixture
async def site(tmp_path):
    settings = Settings(port=0, data_dir=str(tmp_path), partition_count=2, test_clock="2041-04-30")
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        yield Site(node, client)


async def test_whole_days_are_split_without_raw_events(site, monkeypatch):
    await site.define()
    assert await site.split("model") == await site.split("account", account=None, unit="day") == {}
    await site.go_to(5, 4, 9)
    await site.use("large", 3, at(5, 2, 9), member="ann")
    await site.use("small", 7, at(5, 3, 9), member="bob")
    await site.use("new", 1, member="ann")
    await site.use("large", 50, account="globex")
    await site.client.ingest(Event("acme", "images"))
    await site.client.features.update(feature(other=2))
    await site.use("large", 99, event_id="wrong")
    await site.client.void("acme", "calls", id="wrong")
    assert await site.billed() == 142
    monkeypatch.delattr(ValuesScan, "values")
    assert list((await site.split("model")).items()) == [("", 100), ("large", 30), ("small", 7), ("new", 5)]
    assert await site.split("metric", "member") == {"images ": 100, "calls ann": 35, "calls bob": 7}
    assert await site.split(unit="day") == {"05-02": 30, "05-03": 7, "05-04": 105}
    assert await site.split(account=None, unit="month", period=ALL_TIME) == {"05-01": 642}
    assert await site.split("account", account=None, limit=1) == {"globex": 500}
    assert await site.split("model", filters={"member": "ann", "metric": "calls"}) == {"large": 30, "new": 5}
    found = await site.client.spend(
        None, "ai", (at(5, 2), at(5, 4)), group_by="account", limit=1, compare=(at(5, 4), at(5, 5))
    )
    rows = [(row.group["account"], row.used, row.compared) for row in found.rows]
    assert (found.used, found.compared, rows) == (37, 605, [("acme", 37, 105), ("globex", 0, 500)])
    for wrong, text in [
        ({"compare": JUNE}, "only calendar ranges"),
        ({"group_by": "modle"}, "split by account, metric, member, model"),
        ({"unit": "hour"}, "by day or by month"),
        ({"time_zone": "Asia/Tokyo"}, "time zone"),
        ({"filters": {"metric": "call"}}, "doesn't draw"),
    ]:
        with pytest.raises(InvalidRequestError, match=text):
            await site.client.spend("acme", "ai", **wrong)
    with pytest.raises(NotFoundError, match="no feature 'ia'"):
        await site.client.spend("acme", "ia")


async def test_each_event_has_the_rate_and_the_bill_of_the_time_when_it_drew(site):
    await site.define(models=["small"])
    await site.go_to(5, 2, 9)
    await site.use("large", 1)
    await site.use("large", 1_000, at(4, 29))  # before the feature
    await site.use("large", 500, event_id="wrong")
    await site.go_to(5, 2, 20)
    await site.client.features.update(feature(large=30))
    await site.client.void("acme", "calls", id="wrong")
    await site.use("large", 1)
    await site.go_to(5, 31, 23, 50)
    await site.use("small", -4, at(5, 9))
    await site.use("small", 6, at(5, 9))
    await site.use("small", 200, at(6, 1, 0, 10))
    await site.go_to(6, 1, 9)
    await site.use("small", 3)
    assert await site.split("model", unit="day") == {
        "05-02 (other)": 40,
        "05-09 small": 6,
        "05-31 small": 200,
    }
    assert await site.split(period=ALL_TIME, unit="month", account=None) == {
        "05-01": await site.billed(),
        "06-01": 3,
    }
    assert await site.split("model", period=JUNE) == {"small": 3}
    assert await site.split(period=(at(5, 2, 12), at(5, 3))) == {"": 30}
    assert await site.split(period=(at(5, 1), at(5, 5)), unit="day", time_zone="Asia/Tokyo") == {
        "05-01": 10,
        "05-02": 30,
    }
    await site.client.grant("acme", "ai", 1, starts_at=at(4, 1))
    assert await site.split("model", period="2041-04") == {"(other)": 10_000}


async def test_a_joined_month_is_on_the_payers_bill_in_which_it_ends(site):
    await site.define()
    await site.client.accounts.set_billing(1, day=10, time_zone="Asia/Tokyo")
    await site.go_to(5, 20)
    for account in range(1, 6):
        await site.use("small", 10**account, at(5, 9, 14), account)
        await site.use("small", 2 * 10**account, at(5, 9, 16), account)
    for account in (2, 3, 4):
        await site.client.accounts.join(account, into=1)
    for month in (6, 9):  # by September, the ledger has shed these months
        await site.go_to(month, 20)
        assert await site.split("account", account=None) == {"5": 300_000, "1": 33_330}
        assert await site.split("account", account=None, billed=True) == {"5": 300_000, "1": 10}
        assert await site.split("model", account=1, period=JUNE, billed=True, unit="month") == {
            "05-09 small": 33_320
        }
        assert (await site.billed(JUNE, 1), await site.split(account=2)) == (33_320, {})
    assert all(one.judged.ledger.shed.latest_ns for one in site.node._store.store.partitions.values())


async def test_a_shed_month_that_changes_during_the_read_is_read_again(site, monkeypatch):
    await site.define()
    await site.go_to(5, 20)
    await site.use("small", 10, at(5, 9))
    await site.go_to(9, 20)
    assert await site.split("model", account=None, billed=True) == {"small": 10}
    load, late = ShedMonths.load, [5]

    async def load_and_change(self, *arguments):
        await load(self, *arguments)
        if late and len(self.months()):
            await site.use("small", late.pop(), at(5, 9))
            assert await site.billed() == 15

    monkeypatch.setattr(ShedMonths, "load", load_and_change)
    assert await site.split("model", account=None, billed=True) == {"small": 15}
    assert not late


@pytest.mark.long
async def test_corrections_of_a_sealed_month_count(site):
    await site.define(grace_seconds=3_600)
    await site.go_to(5, 9)
    await site.use("large", 7, at(5, 2, 9))
    await site.use("small", 3, at(5, 3, 9))
    await site.go_to(6, 2)
    preview = await site.client.corrections.preview("calls", (at(5, 2), at(5, 3)))
    await site.client.corrections.apply(preview, "bug")
    for period in (MAY, (at(5, 2), at(5, 9))):
        assert await site.split("model", period=period) == {"small": 3}
    await site.client.corrections.revert("calls", "bug")
    assert await site.split("model") == {"large": 70, "small": 3}


async def test_usage_that_needs_erased_events_is_one_row(site):
    await site.define()
    await site.go_to(5, 9, 9)
    for account in range(1, 8):
        await site.use("small", 3, at(5, 3), account)
        await site.use("large", 1, account=account)
    await site.client.features.update(feature(large=30))
    await site.use("large", 1, account=7)
    await site.go_to(5, 20)
    await site.client.accounts.erase(7)
    expected = {"05-03 small": 21, "05-09 (all)": 40, "05-09 large": 60}
    for period in (MAY, (at(5, 2), at(5, 10))):
        assert await site.split("model", account=None, unit="day", period=period) == expected
    for options in ({"filters": {"model": "large"}}, {"period": (at(5, 9, 6), at(5, 10))}):
        with pytest.raises(InvalidRequestError, match="can't be divided"):
            await site.split(account=7, **options)


@pytest.mark.long
async def test_one_erasure_refuses_no_filter_over_the_other_accounts(site):
    """Only the erased account has used its model, so the totals no longer tell that usage's rate."""
    await site.define()
    await site.go_to(5, 10, 9)
    await site.use("large", 2, account="stays", member="ann")
    await site.use("small", 7, account="gone", member="bob")
    await site.client.accounts.join("gone", into="stays", move_credits=False)
    await site.go_to(5, 11, 9)
    await site.use("small", 1, account="gone", member="bob")
    await site.go_to(5, 15)
    await site.client.accounts.erase("gone", wait=60)
    for account in (None, "stays"):
        for filters in ({"model": "large"}, {"member": "ann"}):
            for options in ({}, {"billed": True}, {"period": (at(5, 10, 6), at(5, 11, 12))}):
                assert await site.split("account", account=account, filters=filters, **options) == {
                    "stays": 20
                }
    assert sum((await site.split("model", account=None)).values()) == 28


@pytest.mark.long
async def test_an_erased_account_keeps_its_cost_when_a_rate_is_dated_back(site):
    await site.define(models=["small", "large"])
    await site.go_to(5, 9)
    for account in (1, 2, 3):
        await site.use("large", 1, at(5, 5, 9), account)
    await site.client.accounts.erase(2)
    await site.client.features.update(feature(large=4), since=at(5, 3))
    await site.client.accounts.erase(3)
    await site.client.features.update(feature(large=3), since=at(5, 3))
    for period in (MAY, (at(5, 5, 6), at(5, 8))):  # from cells, and from raw events
        found = await site.split("account", account=None, period=period, filters={"model": "large"})
        assert found == {"1": 3, "2": 10, "3": 4}


@pytest.mark.long
async def test_a_deleted_metric_keeps_its_part_of_the_total(site):
    await site.define()
    await site.go_to(5, 9)
    await site.use("small", 3)
    await site.client.ingest(Event("acme", "images"))
    await site.client.features.update(Feature("ai", feature().draws[:1]))
    await site.client.metrics.delete("images")
    await site.use("small", 1)
    assert await site.split("metric") == {"(all)": 100, "calls": 4}


async def test_events_that_arrive_during_a_read_are_split_too(site, monkeypatch):
    await site.define()
    await site.go_to(5, 9)
    await site.use("large", 1)
    folding, loop = site.node._store.store.folding, asyncio.get_running_loop()
    lock_totals = folding.lock_totals

    @contextlib.asynccontextmanager
    async def with_unfolded_event(partition, **options):
        async with lock_totals(partition, **options) as run:
            await run(lambda: asyncio.run_coroutine_threadsafe(site.use("small", 2), loop).result())
            assert partition.applied < partition.log_end
            yield run

    monkeypatch.setattr(folding, "lock_totals", with_unfolded_event)
    assert await site.split("model") == {"large": 10, "small": 2}


@pytest.mark.long
async def test_a_day_with_too_many_combinations_and_a_result_with_too_many_rows(site, monkeypatch):
    await site.define()
    await site.go_to(5, 9)
    await site.client.ingest(
        [Event(99, "calls", 1, properties={"member": str(one)}) for one in range(10_050)]
    )
    assert await site.split("member", account=99) == dict.fromkeys(map(str, range(10_050)), 5)
    await site.client.ingest([Event(one, "calls", 2**62) for one in range(1, 40) for _ in range(3)])
    monkeypatch.setattr(limits, "QUERY_ROWS_MAX", 10)
    asked = QuerySpend("ai", months_of_argument(MAY), group_by=["account"], is_billed=True)
    rows = [row async for part in spend_parts(site.client, asked, None) for row in part.rows]
    expected = dict.fromkeys(range(1, 40), await site.billed(account=1)) | {99: 50_250}
    assert sorted((int(row.group["account"]), row.used) for row in rows) == sorted(expected.items())


@pytest.mark.long
async def test_a_day_with_two_rates_is_split_from_the_archive_until_its_events_are_dropped(site):
    await site.define(retain_raw_days=30)
    accounts = range(1, 50)
    await site.go_to(5, 9, 9)
    for account in accounts:
        await site.use("small", 3, at(5, 3), account, member="ann")
        await site.use("large", 1, account=account, member="ann")
    await site.client.features.update(feature(large=30))
    for account in accounts:
        await site.use("large", 1, account=account, member="bob")
    await site.use("small", 9, account=1, event_id="wrong")
    await site.client.void(1, "calls", id="wrong")
    await site.node._store.archiver.archive_all()
    expected = {"05-03 ann": 49 * 3, "05-09 ann": 49 * 10, "05-09 bob": 49 * 30}
    assert await site.split("member", account=None, unit="day") == expected
    await site.go_to(8, 1)
    await site.client.ingest([Event(account, "calls", 1) for account in accounts])
    await site.node._store.archiver.archive_all()
    assert await site.split("member", account=None, unit="day") == {
        "05-03 ann": 49 * 3,
        "05-09 (all)": 49 * 40,
    }


async def test_a_key_for_the_feature_alone_learns_nothing_about_its_metrics(site):
    await site.define()
    await site.use("large", 1)
    for metrics in ([], ["calls"], ["calls", "images"]):
        key = await site.client.keys.create(
            f"key{len(metrics)}", allow=["read"], metric_codes=["tallymark.grants.ai", *metrics]
        )
        async with AsyncClient(site.node.address, key=key.secret) as client:
            assert (await client.spend(None, "ai", group_by="account")).used == 10
            with contextlib.nullcontext() if "images" in metrics else pytest.raises(NotAllowedError):
                assert (await client.spend("acme", "ai", filters={"model": "large"})).used == 10


@pytest.mark.long
async def test_a_voided_event_of_an_erased_account_is_in_no_day_of_another_zone(site):
    await site.define()
    await site.go_to(5, 9)
    await site.client.ingest([Event("acme", "images", 1, at(5, day, 14), id=str(day)) for day in (3, 6)])
    await site.client.void("acme", "images", id="3")
    assert (await site.client.accounts.erase("acme", wait=60)).is_finished
    found = await site.client.spend(
        None, "ai", (at(5, 2), at(5, 8)), unit="day", time_zone="Pacific/Auckland"
    )
    assert [row.used for row in found.rows] == [100]
