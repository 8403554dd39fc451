"""`/v1/changes`: the stores rank their accounts, with the answers that the lists of all accounts give."""

import random

import pytest
from msgspec.structs import replace

from tallymark import AggType, Client, Event, MetricSchema, PeriodType
from tallymark_api.routes.metering import changes
from tallymark_protocol.messages import StoreTotals
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.periods.instants import to_ns
from tallymark_store.calls.partition_reads import PartitionReads

pytestmark = pytest.mark.ci

OCTOBER_NS = to_ns("2025-10-01T00:00:00Z")
MONTHS = "from=2025-11-01&to=2025-12-01&before_from=2025-10-01&before_to=2025-11-01"
RAGGED = "from=2025-10-20T07:30:00Z&to=2025-11-09&before_from=2025-10-03&before_to=2025-10-25T01:00:00Z"
EMPTY = "from=2025-11-01&to=2025-11-01&before_from=2025-10-01&before_to=2025-11-01"
ACCOUNTS = [*(f"{word} {number}" for word in ("Zoë", "acme") for number in range(20)), *range(5, 15)]
SCHEMAS = [
    MetricSchema(code="sum", agg_type=AggType.SUM, decimals=2, period_type=PeriodType.CALENDAR),
    MetricSchema(code="max", agg_type=AggType.MAX),
    MetricSchema(code="average", agg_type=AggType.AVERAGE),
    MetricSchema(code="unique", agg_type=AggType.COUNT_UNIQUE),
    MetricSchema(
        code="held", agg_type=AggType.TIME_AVERAGE, period_type=PeriodType.CALENDAR, ends_with_period=True
    ),
    MetricSchema(code="unused"),
]


@pytest.fixture(scope="module", autouse=True)
def _usage(server):
    """Store usage with many equal totals, with a load, voids, billing days, joins and an erasure."""
    rng = random.Random(1)

    def events(code, count, *, least=1):
        times = (OCTOBER_NS + rng.randrange(61 * DAY_NS) for _ in range(count))
        return [
            Event(rng.choice(ACCOUNTS), code, rng.randint(least, 3), at, id=f"{code} {at}") for at in times
        ]

    with Client([server]) as client:
        for schema in SCHEMAS:
            client.metrics.create(schema)
        for account in ACCOUNTS[::4]:
            client.accounts.set_billing(account, day=12, time_zone="Asia/Tokyo", since="2025-09-12")
        load, summed = client.loads.create("sum", "bill"), events("sum", 120, least=-2)
        others = [one for schema in SCHEMAS[1:-1] for one in events(schema.code, 120)]
        assert client.ingest([*summed, *others, *events(load.code, 20)]).ok
        client.loads.apply("sum", "bill")
        for one in summed[:15]:
            client.void(one.account_id, "sum", id=one.id)
        for account, into in (("acme 1", "Zoë 2"), ("acme 3", "Zoë 2"), (7, 99)):
            client.accounts.join(account, into=into)
        client.accounts.erase("acme 5")


def with_older_store(monkeypatch):
    """Let one partition ignore comparisons, as a store of an earlier release does."""
    compute = PartitionReads.compute

    def older(self, partition, call):
        is_ignored = isinstance(call, StoreTotals) and call.partition == 1
        return compute(self, partition, replace(call, compared=None) if is_ignored else call)

    monkeypatch.setattr(PartitionReads, "compute", older)


@pytest.mark.parametrize("code", [one.code for one in SCHEMAS])
def test_the_ranking_equals_that_of_all_accounts(api, monkeypatch, code):
    choices = ["order=total&limit=7", "order=rise&limit=1", "order=fall&search=ZOE+1", "limit=0&search=7", ""]
    paths = [f"/v1/changes?metric={code}&{MONTHS}&{one}" for one in choices]
    paths += [f"/v1/changes?metric={code}&{ranges}&limit=9" for ranges in (RAGGED, EMPTY)]
    with monkeypatch.context() as patch:
        patch.delattr(changes, "_legacy_listed")
        ranked = [api("GET", path)[:2] for path in paths]
    assert {status for status, _ in ranked} == {200}
    assert len(ranked[0][1]["rows"]) == (0 if code == "unused" else 7)
    with_older_store(monkeypatch)
    assert ranked == [api("GET", path)[:2] for path in paths]


def test_only_the_best_and_the_joined_accounts_leave_the_stores(api, monkeypatch):
    compute, accounts, partitions = PartitionReads.compute, set(), set()

    async def noted(self, partition, call):
        found = await compute(self, partition, call)
        if isinstance(call, StoreTotals) and call.account_id is None:
            partitions.add(call.partition)
            accounts.update(row.account_id for row in found.rows if row.account_id not in call.without)
        return found

    monkeypatch.setattr(PartitionReads, "compute", noted)
    assert api("GET", f"/v1/changes?metric=sum&{MONTHS}&limit=2")[1]["accounts"] > 40
    assert len(accounts) == 2 * len(partitions)
