"""Explanations and statements on a running server that stores further events between any two questions."""

import asyncio

import msgspec
import pytest

from tallymark import (
    AggType,
    AsyncClient,
    DimensionFilter,
    Event,
    MetricSchema,
    OperationType,
    Period,
    PeriodType,
    last_month,
)
from tallymark_protocol.arithmetic.aggregations import aggregation_of
from tallymark_query.service import QueryService

ALL_TIME = Period(0, 2**63 - 1)


class BusyClient(AsyncClient):
    """A client that stores what `sends` returns after each answer to a question, as if others were
    sending.
    """

    sends = None

    async def _query(self, message, kind, timeout):
        found = await super()._query(message, kind, timeout)
        if self.sends is not None:
            receipt = await self.ingest(self.sends(), timeout=timeout)
            assert not receipt.not_stored
        return found


@pytest.mark.parametrize("agg_type", [kind for kind in AggType if not aggregation_of(kind).is_over_time])
def test_an_explanation_is_of_one_moment(server, agg_type):
    """WHY-1: the total, its lines, and what was refused by then.

    Totals over time differ from moment to moment.
    """
    code = f"explained.{agg_type.name.lower()}"
    is_set = agg_type is AggType.COUNT_UNIQUE
    schema = MetricSchema(
        code=code,
        agg_type=agg_type,
        period_type=PeriodType.LIFETIME,
    )

    def event(value, **fields):
        operation = OperationType.ADD if is_set else OperationType.NONE
        return Event("acme", fields.pop("metric", code), value, operation_type=operation, **fields)

    async def run():
        async with BusyClient(server) as client:
            await client.metrics.create(schema)
            await client.ingest([event(value, id=str(value)) for value in (5, 70, 8)])
            if not is_set:
                load = await client.loads.create(code, "file")
                await client.ingest([event(40, metric=load.code), event(3, metric=load.code)])
                await client.loads.apply(code, "file")
            for is_voided in (False, True):
                if is_voided and agg_type in {AggType.COUNT, AggType.SUM}:
                    await client.void("acme", code, id="70")
                wanted = (await client.query("acme", code, ALL_TIME)).value
                refused = await client.refused("acme", code, 0, 2**63 - 1)
                client.sends = lambda: [event(100), event(5, id="5")]
                found = await client.explain("acme", code, ALL_TIME)
                client.sends = None
                assert found.value == wanted
                assert found.refused == refused
                signs = {"voided": -1}
                assert sum(line.value.count * signs.get(line.kind, 1) for line in found.lines) == wanted.count

    asyncio.run(run())


def test_a_statement_is_made_from_one_answer(server, monkeypatch):
    """Its total, lines and the proof that the period is sealed belong together."""
    asked, totals = [], QueryService._totals
    monkeypatch.setattr(QueryService, "_totals", lambda self, call: asked.append(call) or totals(self, call))

    async def run():
        async with AsyncClient(server) as client:
            schema = MetricSchema(
                code="stated",
                agg_type=AggType.MAX,
                period_type=PeriodType.CALENDAR,
                filters=[DimensionFilter(key="region")],
            )
            await client.metrics.create(schema)
            at = (await client.query("acme", "stated", last_month())).period.start_ns
            events = [
                Event("acme", "stated", value, timestamp=at + value, properties={"region": region})
                for value, region in ((5, "eu"), (7, "us"))
            ]
            await client.ingest(events)
            await client.metrics.update(msgspec.structs.replace(schema, grace_seconds=0))
            await client.ingest(Event("acme", "stated", 100))
            asked.clear()
            found = await client.statement("acme", "stated", last_month())
            assert len(asked) == 1
            assert (found.total, found.document["events"], len(found.document["lines"])) == (7, "2", 2)
            assert await client.verify_statement(found) == []

    asyncio.run(run())
