"""Corrections of events that only the archive has, or that are gone; and what proves a corrected total."""

import asyncio
import json

import msgspec
import pytest

from tallymark import AggType, AsyncClient, Event, InvalidRequestError, MetricSchema, PeriodType, last_month
from tallymark_node import dev
from tallymark_node.cli.checking.archived_usage import differences_from_archive
from tallymark_node.config import Settings
from tallymark_protocol.errors import ErrorCode
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_store.archive import retention


@pytest.mark.ci
async def test_a_corrected_statement_is_proved_by_the_archive_and_a_list_of_events(tmp_path):
    data, listed = tmp_path / "data", tmp_path / "events.jsonl"
    settings = Settings(port=0, data_dir=str(data), archive_events=1, archive_interval_seconds=0.05)
    schema = MetricSchema(code="peak", agg_type=AggType.MAX, period_type=PeriodType.CALENDAR)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(schema)
        at = (await client.query("acme", "peak", last_month())).period.start_ns
        await client.ingest([Event("acme", "peak", value, at, id=str(value)) for value in (7, 900)])
        event = (await client.void("acme", "peak", id="900")).event
        await client.metrics.update(msgspec.structs.replace(schema, grace_seconds=0))
        statement = (await client.statement("acme", "peak", last_month())).document
        listed.write_text(
            json.dumps({"partition": event.partition, "offset": event.offset, "correction": "void"})
        )
        async with asyncio.timeout(30):
            while not any(data.rglob("*.parquet")) or await asyncio.to_thread(
                differences_from_archive, statement, data, listed
            ):
                await client.ingest([Event("acme", "peak")])  # the archive follows the log
    assert (statement["total"], differences_from_archive(statement, data)[-1]) == ("7", "total")
    listed.write_text("[]")
    with pytest.raises(InvalidRequestError, match="is not the output"):
        differences_from_archive(statement, data, listed)


@pytest.mark.ci
async def test_a_correction_without_raw_events_says_what_helps(tmp_path, monkeypatch):
    """The recounted total stays when the raw events go."""
    settings = Settings(port=0, data_dir=str(tmp_path), archive_events=1, archive_interval_seconds=0.05)
    schema = MetricSchema(code="peak", agg_type=AggType.MAX, period_type=PeriodType.LIFETIME)
    monkeypatch.setattr(retention, "DAY_NS", 10**7)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(schema)
        await client.metrics.create(MetricSchema(code="ticks"))
        await client.ingest([Event("acme", "peak", value, id=str(value)) for value in (7, 900)])
        await client.corrections.apply(
            await client.corrections.preview("peak", ALL_TIME, id_prefix="9"), "peak"
        )
        await client.metrics.update(msgspec.structs.replace(schema, retain_raw_days=1))

        async def preview_until_refused():
            while True:
                await client.ingest([Event("acme", "ticks")])  # log time goes on
                await client.corrections.preview("peak", ALL_TIME)

        with pytest.raises(
            InvalidRequestError, match=r"are gone.*a longer `retain_raw_days` helps"
        ) as refused:
            await asyncio.wait_for(preview_until_refused(), 60)
        assert refused.value.code == ErrorCode.EVENTS_DROPPED
        with pytest.raises(InvalidRequestError, match="are gone"):
            await client.corrections.revert("peak", "peak")
        assert (await client.corrections.get("peak", "peak")).state == "in_force"
        assert (await client.query_realtime("acme", "peak")).total == 7
