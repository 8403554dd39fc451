"""Bills, adjustments and limits of months that the ledger has shed to month files, on a server with a test
clock.
"""

import pytest

from tallymark import Allowance, Event, Plan, Rollover

from ..features.test_node_draws import at, site  # noqa: F401 - a fixture

pytestmark = pytest.mark.ci


@pytest.fixture
async def shed(site):  # noqa: F811
    """A restarted site in December.

    Of 100 a month, acme has used 20 in May, and 130 in each month until September.
    """
    await site.client.plans.create(Plan("pro", {"api": Allowance(100, limit="soft", rollover=Rollover())}))
    await site.client.subscribe("acme", "pro")
    for month in range(5, 10):
        await site.go_to(month, 20)
        values = (15, 5) if month == 5 else (100, 30)
        await site.client.ingest(
            [
                Event("acme", "calls", value, at(month, day), id=f"{month}-{day}")
                for value, day in zip(values, (5, 15), strict=True)
            ]
        )
    await site.go_to(12, 1)
    await site.stop()
    await site.start()
    assert not len(site.ledger.tables.months)
    return site


async def overs(site):  # noqa: F811
    return [(await site.month(month))[1] for month in range(5, 10)]


async def test_a_void_and_a_late_event_in_a_shed_month_adjust_the_later_bills(shed):
    client = shed.client
    assert await overs(shed) == [0, 0, 0, 10, 30]
    for month in range(5, 10):
        assert (await client.close_bills(f"2041-{month:02}")).closed == 1
    (line,) = (await client.bill("acme", "2041-08")).plans[0].features
    assert (line.included, line.over) == (120, 10)
    await client.void("acme", "calls", id="5-15")
    await shed.use(45, at(5, 25))
    adjustments = (await client.bill("acme", "2041-10")).adjustments
    assert {
        one.change.period.start.month: one.change.after - one.change.before
        for one in adjustments
        if one.feature and one.change.after != one.change.before
    } == {
        7: 20,
        8: 20,
    }


async def test_a_grant_that_starts_amid_a_shed_month_covers_its_later_events(shed):
    await shed.client.grant("acme", "api", 1_000, starts_at=at(8, 10), expires_at=at(9, 2))
    assert await overs(shed) == [0, 0, 0, 0, 10]
    await shed.go_to(12, 2)
    assert (len(shed.ledger.tables.months), await overs(shed)) == (0, [0, 0, 0, 0, 10])
    (line,) = (await shed.client.bill("acme", "2041-08")).plans[0].features
    assert line.included == 100


@pytest.mark.long
async def test_a_load_counts_in_shed_months_while_it_is_applied(shed):
    client = shed.client
    load = await client.loads.create("calls", "import")
    await client.ingest(Event("acme", load.code, 60, at(5, 9)))
    await shed.go_to(12, 2)
    assert (len(shed.ledger.tables.usages), await overs(shed)) == (0, [0, 0, 0, 10, 30])
    await client.loads.apply("calls", "import")
    assert await overs(shed) == [0, 10, 30, 30, 30]
    await client.loads.revert("calls", "import")
    assert await overs(shed) == [0, 0, 0, 10, 30]


@pytest.mark.long
async def test_a_take_waits_for_the_recount_of_a_shed_month(shed):
    assert await shed.left() == 300
    await shed.client.grant("acme", "api", 25, starts_at=at(5, 1))
    await shed.use(1, at(5, 2))
    await shed.client.take("acme", "calls", 10)
    assert (await shed.left(), await overs(shed)) == (290, [0, 0, 0, 0, 16])
