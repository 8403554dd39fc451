"""Statements, counted again in the files of the archive."""

import asyncio

import pytest

from tallymark import (
    AggType,
    AsyncClient,
    DimensionFilter,
    Event,
    InvalidRequestError,
    MetricSchema,
    OperationType,
    PeriodType,
    UniqueType,
    last_month,
)
from tallymark_node import dev
from tallymark_node.cli.checking.archived_usage import differences_from_archive
from tallymark_node.config import Settings

pytestmark = pytest.mark.ci

AGGREGATIONS = (AggType.COUNT, AggType.SUM, AggType.MAX, AggType.LATEST, AggType.COUNT_UNIQUE)


async def fill(client, agg):
    """Store events of last month, a load and a voided event where there can be one; return the statement."""
    code = agg.name.lower()
    is_set = agg is AggType.COUNT_UNIQUE
    await client.metrics.create(
        MetricSchema(
            code=code,
            agg_type=agg,
            period_type=PeriodType.CALENDAR,
            unique_type=UniqueType.STRING if is_set else UniqueType.UINT64,
            filters=[DimensionFilter(key="region")],
        )
    )
    at = (await client.query("acme", code, last_month())).period.start_ns
    operation = OperationType.ADD if is_set else OperationType.NONE

    def event(value, metric=code, **more):
        given = str(value) if is_set else value
        return Event("acme", metric, given, at + value, {"region": "eu"}, operation, id=str(value), **more)

    await client.ingest([event(value) for value in (5, 9, 7)])
    if not is_set:
        for name in ("kept", "reverted"):
            load = await client.loads.create(code, name)
            await client.ingest([event(30, load.code), event(4, load.code)])
            await client.loads.apply(code, name)
        await client.loads.revert(code, "reverted")
    if agg in {AggType.COUNT, AggType.SUM}:
        await client.void("acme", code, id="9")
    schema = await client.metrics.get(code)
    await client.metrics.update(
        MetricSchema(
            **{name: getattr(schema, name) for name in schema.__struct_fields__} | {"grace_seconds": 0}
        )
    )
    return await client.statement("acme", code, last_month())


async def test_a_statement_is_proved_by_the_archive_alone(tmp_path):
    """For every aggregation. A changed number is found."""
    with pytest.raises(InvalidRequestError, match="has no archive"):
        differences_from_archive(
            {"aggregation": "sum", "account_id": "1", "metric_uid": "1", "from": 0, "to": 1, "lines": []},
            tmp_path,
        )

    def is_behind(statements):
        has_archive = any(tmp_path.rglob("MANIFEST.json"))
        return not has_archive or any(differences_from_archive(one, tmp_path) for one in statements)

    settings = Settings(port=0, data_dir=str(tmp_path), archive_events=1, archive_interval_seconds=0.05)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        made = [(await fill(client, agg)).document for agg in AGGREGATIONS]
        async with asyncio.timeout(30):
            while await asyncio.to_thread(is_behind, made):
                await client.ingest([Event("acme", "count")])  # the archive follows the log
    totals = {one["aggregation"]: one["total"] for one in made}
    assert totals == {"count": "4", "sum": "46", "max": "30", "latest": "30", "count_unique": "3"}
    for one in made:
        assert "total" in differences_from_archive({**one, "total": "1"}, tmp_path)
