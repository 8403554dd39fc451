"""Corrections of sealed days adjust a bill's line for the month, on a test clock."""

import contextlib
import datetime as dt

import msgspec
import pytest

from tallymark import AggType, AsyncClient, Event, InvalidRequestError, MetricSchema, PeriodType
from tallymark_node import dev
from tallymark_node.config import Settings


def at(text):
    return dt.datetime.fromisoformat(f"2040-{text}").replace(tzinfo=dt.UTC)


@contextlib.asynccontextmanager
async def three_days(folder, aggregation, **more):
    """Yield a client on 25 June. The values 30, 60 and 90 of the 5th, the 10th and the 20th are sealed."""
    settings = Settings(port=0, data_dir=str(folder), partition_count=1, test_clock="2040-06-25")
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        await client.metrics.create(
            MetricSchema(code="load", agg_type=aggregation, period_type=PeriodType.DAY, **more)
        )
        await client.ingest(
            [
                Event("acme", "load", value, at(f"06-{day} 12:00"))
                for day, value in (("05", 30), ("10", 60), ("20", 90))
            ]
        )
        await client.metrics.edit(
            "load", lambda schema: msgspec.structs.replace(schema, grace_seconds=5 * 3_600)
        )
        yield client


async def remove(client, day, code="load"):
    preview = await client.corrections.preview(code, (at(f"06-{day}"), at(f"06-{day + 1}")), account="acme")
    await client.corrections.apply(preview, f"day-{day}")


async def adjusted(client, month="2040-07", account="acme"):
    return [(one.total, one.correction) for one in (await client.bill(account, month)).adjustments]


@pytest.mark.ci
async def test_only_the_removal_of_the_months_peak_is_a_credit(tmp_path):
    async with three_days(tmp_path, AggType.MAX) as client:
        await client.advance_clock(to=at("07-01 01:00"))
        await client.close_bills("2040-06")
        await remove(client, 10)
        assert await adjusted(client) == []
        await remove(client, 20)
        assert await adjusted(client) == [(-60, "day-20")]
        await client.ingest(Event("acme", "load", 45, at("06-30 12:00")))
        assert await adjusted(client) == [(-60, "day-20"), (15, "")]
        await client.corrections.revert("load", "day-20")
        assert sum(total for total, _ in await adjusted(client)) == 0
        assert (await client.bill("acme", "2040-06")).usage[0].total == 90


@pytest.mark.long
@pytest.mark.parametrize("is_joined", [False, True])
@pytest.mark.parametrize(
    ("aggregation", "shown", "difference"), [(AggType.MAX, 90, -12), (AggType.AVERAGE, 64.5, -8.5)]
)
async def test_a_running_month_is_adjusted_once_it_is_sealed(
    tmp_path, aggregation, shown, difference, is_joined
):
    async with three_days(tmp_path, aggregation) as client:
        if is_joined:
            await client.ingest(Event("branch", "load", 78))
            await client.accounts.join("branch", into="acme")
        await remove(client, 20)
        running = await client.bill("acme")
        assert (running.adjustments, running.is_changing) == ([], False)
        if not is_joined:
            await client.ingest(Event("acme", "load", 78))
        await client.advance_clock(to=at("07-03"))
        assert [one.correction for one in await client.adjustments.list("load")] == ["day-20"]
        assert (await client.bill("acme", "2040-06")).usage[0].total == shown
        await client.close_bills("2040-06")
        assert await adjusted(client) == [(difference, "day-20")]


@contextlib.asynccontextmanager
async def emptied_month(folder, aggregation, period_type=PeriodType.DAY, *, in_load=False):
    """Yield a client on 25 June. "day-20" has voided the only events, 30 and 90, before their seal."""
    settings = Settings(port=0, data_dir=str(folder), partition_count=1, test_clock="2040-06-25")
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        await client.metrics.create(
            MetricSchema(code="load", agg_type=aggregation, period_type=period_type, grace_seconds=7 * 86_400)
        )
        code = (await client.loads.create("load", "file")).code if in_load else "load"
        await client.ingest(
            [Event("acme", code, value, at(f"06-20 12:{value // 10:02}")) for value in (30, 90)]
        )
        if in_load:
            await client.loads.apply("load", "file")
        await remove(client, 20)
        yield client


@pytest.mark.ci
async def test_a_revert_adjusts_a_sealed_line_without_events(tmp_path):
    async with emptied_month(tmp_path, AggType.COUNT_UNIQUE) as client:
        await client.advance_clock(to=at("06-29"))
        await client.corrections.revert("load", "day-20")
        await client.advance_clock(to=at("07-09"))
        assert (await client.bill("acme", "2040-06")).usage == []
        assert await adjusted(client) == [(2, "day-20")]


@pytest.mark.long
@pytest.mark.parametrize("is_closed", [False, True])
@pytest.mark.parametrize(
    ("aggregation", "period_type", "in_load", "payer", "total"),
    [
        (AggType.MAX, PeriodType.DAY, False, "acme", 90),
        (AggType.MAX, PeriodType.DAY, True, "acme", 90),
        (AggType.MAX, PeriodType.DAY, False, 77, 90),
        (AggType.MAX, PeriodType.YEAR, False, "acme", 90),
        (AggType.MAX, PeriodType.CALENDAR, False, "acme", 90),
        (AggType.MAX, PeriodType.CALENDAR, False, "parent", 80),
        (AggType.LATEST, PeriodType.DAY, False, "acme", 90),
        (AggType.AVERAGE, PeriodType.DAY, False, "acme", 60),
        (AggType.COUNT_UNIQUE, PeriodType.DAY, False, "parent", 2),
        (AggType.SUM, PeriodType.DAY, False, "acme", 120),
        (AggType.SUM, PeriodType.DAY, False, "parent", 120),
    ],
)
async def test_the_payer_of_an_empty_line_is_billed_for_a_revert(
    tmp_path, aggregation, period_type, in_load, payer, total, is_closed
):
    async with emptied_month(tmp_path, aggregation, period_type, in_load=in_load) as client:
        if payer == "parent":
            await client.ingest(Event(payer, "load", 10))
        if payer != "acme":
            await client.accounts.join("acme", into=payer)
        await client.advance_clock(to=dt.datetime(2041, 1, 9, tzinfo=dt.UTC))
        if is_closed:
            await client.close_bills("2040-06")
        await client.corrections.revert("load", "day-20")
        june, july = [await adjusted(client, month, payer) for month in ("2040-06", "2040-07")]
        assert [difference for difference, _ in june + july] == [total]
        assert len(await client.adjustments.list("load")) == 1


@pytest.mark.ci
async def test_a_closed_line_that_loses_all_events_is_credited_beside_a_corrected_peak(tmp_path):
    async with three_days(tmp_path, AggType.MAX) as client:
        await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
        await client.ingest(Event("acme", "calls", 7, at("06-15 12:00")))
        await remove(client, 10)
        await client.advance_clock(to=at("07-03"))
        await client.close_bills("2040-06")
        await remove(client, 15, "calls")
        assert await adjusted(client) == [(-7, "day-15")]


@pytest.mark.long
@pytest.mark.parametrize("is_joined", [False, True])
async def test_a_metric_that_is_created_again_adjusts_nothing_beside_a_corrected_peak(tmp_path, is_joined):
    calls, event = MetricSchema(code="calls", agg_type=AggType.SUM), Event("acme", "calls", 7, at("06-15"))
    async with three_days(tmp_path, AggType.MAX) as client:
        await client.metrics.create(calls)
        await client.ingest(event)
        if is_joined:
            await client.accounts.join(77, into="acme")
        else:
            await remove(client, 10)
        await client.advance_clock(to=at("07-03"))
        await client.close_bills("2040-06")
        await client.metrics.delete("calls")
        await client.metrics.create(calls)
        assert (await client.ingest(event)).ok
        assert await adjusted(client) == []


@pytest.mark.long
async def test_the_correction_is_refused_if_the_months_raw_events_go_before_the_review(tmp_path):
    async with three_days(tmp_path, AggType.MAX, retain_raw_days=28) as client:
        with pytest.raises(InvalidRequestError, match="raw events of the whole month"):
            await remove(client, 20)
