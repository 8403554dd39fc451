"""Bills and adjustments that are larger than a call to a store may be."""

import pytest
from tests.months import at, name_of

from tallymark import (
    AggType,
    AsyncClient,
    DimensionFilter,
    Event,
    InvalidRequestError,
    MetricSchema,
    PeriodType,
)
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_store.calls.bills import pages

pytestmark = pytest.mark.long


async def test_a_month_closes_and_is_adjusted_whatever_the_size_of_its_groups(tmp_path):
    """Ten accounts have 6 MB of groups together.

    An eleventh account has 20 MB, so its bill keeps only totals.
    """
    counts = {f"small-{number}": 300 for number in range(10)} | {"large": 10_000}
    settings = Settings(port=0, data_dir=str(tmp_path), partition_count=1)
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        filters = [DimensionFilter(key="path"), DimensionFilter(key="page")]
        await client.metrics.create(
            MetricSchema(code="calls", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR, filters=filters)
        )
        for value, month in ((2, name_of(-3)), (1, name_of(-2))):  # the second events are late
            for account, count in counts.items():
                paths = (f"{account}/{number}".ljust(1_000, "x") for number in range(count))
                events = [
                    Event(account, "calls", value, at(-3), {"path": path, "page": path}) for path in paths
                ]
                assert (await client.ingest(events)).ok
            await client.close_bills(month)
        for account, count in counts.items():
            first, second = [
                await client.bill(account, name_of(month), group_by=["path"]) for month in (-3, -2)
            ]
            (line,), (late,) = first.usage, second.adjustments
            assert (first.state, second.state, line.total, late.total) == (
                "closed",
                "closed",
                2 * count,
                count,
            )
            groups = [None if one.groups is None else len(one.groups) for one in (line, late)]
            assert groups == [None if account == "large" else count] * 2


async def test_the_groups_of_all_lines_of_an_account_have_one_limit_that_no_closing_meets(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(pages, "GROUPS_MAX", 5)
    settings = Settings(port=0, data_dir=str(tmp_path), partition_count=1)
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        for code in ("calls", "images"):
            filters = [DimensionFilter(key="member")]
            await client.metrics.create(
                MetricSchema(code=code, period_type=PeriodType.CALENDAR, filters=filters)
            )
            events = [Event("acme", code, 1, at(-2), {"member": member}) for member in ("ann", "bob", "eve")]
            assert (await client.ingest(events)).ok
        for state in ("ended", "closed"):
            with pytest.raises(InvalidRequestError, match="more than 5 groups: ask for fewer"):
                await client.bill("acme", name_of(-2), group_by="member")
            (bill,) = [one async for one in client.bills(name_of(-2), metrics=["calls"], group_by="member")]
            assert (bill.state, len(bill.usage[0].groups)) == (state, 3)
            await client.close_bills(name_of(-2))
