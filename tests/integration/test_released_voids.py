"""A range void of the last release, which selected the event of a reverted amendment, after the upgrade."""

from itertools import product

import msgspec
import pytest
from releases import serving

from tallymark import (
    AggType,
    AsyncClient,
    DimensionFilter,
    Draw,
    Event,
    EventSource,
    Feature,
    InvalidRequestError,
    MetricSchema,
    PeriodType,
    last_month,
)
from tallymark_node import dev
from tallymark_node.config import Settings

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]  # the first run installs the release

# The void of the region `us` meets an event of 20, and the replacement of an event of 7. By what has become
# of that original event: the usage while the void is active, and after its revert.
USAGE = {"outside": (7, 27), "voided": (0, 20), "selected": (0, 27)}
CASES = [f"{original}.{period}" for original, period in product(USAGE, ("open", "sealed", "sealed_later"))]
CASES += ["outside.settled.sealed", "outside.early.sealed"]  # early: before the amendment's revert


async def correct(client, code, name, **choice):
    await client.corrections.apply(await client.corrections.preview(code, last_month(), **choice), name)


async def void_after_a_reverted_amendment(client, code):
    schema = MetricSchema(
        code=code,
        agg_type=AggType.SUM,
        period_type=PeriodType.CALENDAR,
        filters=[DimensionFilter(key="region")],
    )
    derived = msgspec.structs.replace(schema, code=f"{code}.derived", source=EventSource(metric=code))
    for one in (schema, derived):
        await client.metrics.create(one)
    month = (await client.query("acme", code, last_month())).period
    await client.features.create(Feature(code, [Draw(code)]))
    await client.grant("acme", code, 100, starts_at=month.start_ns, id=code)
    events = [("first", 7, "us" if "selected" in code else "eu"), ("second", 20, "us")]
    for key, value, region in events:
        assert (
            await client.ingest(Event("acme", code, value, month.start_ns, {"region": region}, id=key))
        ).ok
    await correct(client, code, "moved", id_prefix="first", properties={"region": "us", "moved": "yes"})
    if "early" in code:
        await seal(client, code)
    await client.corrections.revert(code, "moved")
    if "voided" in code:
        await client.void("acme", code, id="first")
    if code.endswith("sealed"):
        await seal(client, code)
    await correct(client, code, "outage", where={"region": "us"})
    if code.endswith("sealed_later"):
        await seal(client, code)
    if "settled" in code:
        await client.adjustments.settle(code, credit_note="CN-1")


async def seal(client, source):
    for code in (source, f"{source}.derived"):
        await client.metrics.update(msgspec.structs.replace(await client.metrics.get(code), grace_seconds=0))


async def assert_usage(client, source, usage):
    for code in (source, f"{source}.derived"):
        adjusted = sum(one.change.difference for one in await client.adjustments.list(code, settled=True))
        billed = ((await client.query("acme", code, last_month())).total or 0) + adjusted
        assert billed == usage, code
    assert (await client.entitlement("acme", source)).left == 100 - usage, source


async def test_the_revert_of_such_a_void_makes_bills_and_credits_right(tmp_path):
    async with serving("d807c8b", tmp_path) as address, AsyncClient(address) as client:
        for code in CASES:
            await void_after_a_reverted_amendment(client, code)
    settings = Settings(port=0, data_dir=str(tmp_path))
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        for code in CASES:
            voided, reverted = USAGE[code.partition(".")[0]]
            for change in ({}, {"value": 8}) if "outside" in code else ():
                with pytest.raises(
                    InvalidRequestError, match=r"'outage' of release 0\.1\.0 .* revert that void"
                ):
                    await correct(client, code, "refused", id_prefix="first", **change)
            effect = await client.corrections.revert(code, "outage")
            assert [one.after for one in effect.changes] == [reverted] * 2, code
            if not code.endswith("sealed"):
                assert [one.before or 0 for one in effect.changes] == [voided] * 2, code
            await assert_usage(client, code, reverted)
            await correct(client, code, "outage again", where={"region": "us"})
            await assert_usage(client, code, voided)
            await correct(client, code, "all")
            await assert_usage(client, code, 0)
