"""Spend of a feature whose metrics declare their dimensions in different ways."""

import datetime as dt

import pytest

from tallymark import AggType, AsyncClient, DimensionFilter, Draw, Event, Feature, MetricSchema, PeriodType
from tallymark_node import dev
from tallymark_node.config import Settings

pytestmark = pytest.mark.ci

DIMENSIONS = {
    "text": {"model": ["small", "large"], "member": []},
    "voice": {"member": ["bob", "ann"], "model": ["large", "new", "small"]},
    "files": {"member": []},
}


def at(day, hour=0):
    return dt.datetime(2041, 5, day, hour, tzinfo=dt.UTC)


def event(metric, value, time, event_id=None, **properties):
    return Event("acme", metric, value, time, properties=properties, id=event_id)


async def test_each_metric_is_split_by_its_own_dimensions_and_declared_values(tmp_path):
    """Text costs 1, voice 10, and a file 100."""
    settings = Settings(port=0, data_dir=str(tmp_path), partition_count=1, test_clock="2041-04-30")
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        for code, dimensions in DIMENSIONS.items():
            filters = [DimensionFilter(key=key, values=values) for key, values in dimensions.items()]
            await client.metrics.create(
                MetricSchema(
                    code=code, agg_type=AggType.SUM, filters=filters, period_type=PeriodType.CALENDAR
                )
            )
        await client.features.create(Feature("ai", [Draw("text"), Draw("voice", 10), Draw("files", 100)]))
        await client.advance_clock(to=at(4))
        await client.ingest(
            [
                event("text", 1, at(2, 9), model="large", member="ann"),
                event("text", 2, at(2, 15), model="new", member="cy"),
                event("text", 4, at(3, 9), member="ann"),
                event("voice", 1, at(2, 15), model="large", member="ann"),
                event("voice", 2, at(3, 9), model="new", member="cy"),
                event("voice", 9, at(2, 15), "wrong", model="small", member="bob"),
                event("files", 1, at(3, 9), model="large", member="ann"),
            ]
        )
        await client.void("acme", "voice", id="wrong")

        async def split(start, *keys, **options):
            found = await client.spend("acme", "ai", (start, at(4)), group_by=keys, **options)
            return {tuple(row.group[key] for key in keys): row.used for row in found.rows}

        rest = {("(other)", "cy"): 2, ("new", "(other)"): 20, ("", "ann"): 104}
        assert await split(at(1), "model", "member") == {("large", "ann"): 11, **rest}
        assert await split(at(2, 12), "model", "member") == {("large", "ann"): 10, **rest}
        assert await split(at(1), "metric", filters={"model": "large"}) == {("text",): 1, ("voice",): 10}
        assert await split(at(1), "member", limit=2) == {("ann",): 115, ("(other)",): 20}
