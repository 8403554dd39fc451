"""Answers about all accounts come from all partitions, and have the same loads in each."""

import threading

import pytest

from tallymark import AggType, Client, Event, MetricSchema, Period, PeriodType, UnavailableError

ALL_TIME = Period(0, 2**63 - 1)
ACCOUNTS = 40


@pytest.fixture(scope="module")
def switching(server):
    """Have a load of 40 accounts applied and reverted without pause, beside usage of their own."""
    over = threading.Event()

    def switch():
        with Client([server]) as other:
            while not over.is_set():
                other.loads.apply("cost", "bill")
                other.loads.revert("cost", "bill")

    with Client([server]) as client:
        client.metrics.create(
            MetricSchema(code="cost", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
        )
        load = client.loads.create("cost", "bill")
        for code, value in (("cost", 1), (load.code, 10)):
            assert client.ingest([Event(f"customer {number}", code, value) for number in range(ACCOUNTS)]).ok
        thread = threading.Thread(target=switch)
        thread.start()
        yield client
        over.set()
        thread.join()


def test_totals_and_rankings_have_a_load_for_all_accounts_or_none(switching):
    """Each partition has the change from a record of its own on, a moment apart."""
    seen = set()
    while len(seen) < 2:
        seen.add(switching.query(None, "cost", ALL_TIME).sum)
        ranked = {row.value.sum for row in switching.top_accounts("cost", ALL_TIME, limit=ACCOUNTS)}
        assert len(ranked) == 1, "some accounts have the load"
    assert seen == {ACCOUNTS, 11 * ACCOUNTS}


def test_each_partition_knows_the_metric_of_a_staged_load(server):
    """Else a partition where the load doesn't count yet would look like one without accounts, and its
    accounts would be left out.
    """

    async def counting(client):
        return [page.counting async for page in client._pages_of_totals("fresh", ALL_TIME)]

    with Client([server]) as client:
        client.metrics.create(MetricSchema(code="fresh", agg_type=AggType.SUM))
        load = client.loads.create("fresh", "first bill")
        assert client.ingest([Event(f"customer {number}", load.code, 1) for number in range(ACCOUNTS)]).ok
        found = client._wait(counting(client._async))
        assert 0 not in found
        assert len(set(found)) == 1


def test_a_list_of_totals_ends_where_loads_change(switching):
    """A list is read page by page. Whoever makes invoices of it begins again, as `tallymark export` does."""
    has_ended = False
    while not has_ended:
        try:
            found = {row.value.sum for row in switching.list_totals("cost", ALL_TIME)}
        except UnavailableError as error:
            has_ended = "begin again" in error.message
        else:
            assert len(found) == 1
