"""Metrics that count the events of another metric: which may, and what may still change."""

from __future__ import annotations

import msgspec
import pytest

from tallymark_ingest.definitions import metric_sources
from tallymark_ingest.definitions.metrics import MetricsAdmin
from tallymark_protocol.errors import InvalidRequestError, NotFoundError, UnavailableError
from tallymark_protocol.limits import SOURCE_METRICS_MAX
from tallymark_protocol.model import AggType, EventSource, MetricSchema, PeriodType, UniqueType
from tallymark_runtime.cluster.records import Node, node_key
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.system.clock import ManualClock

TOKENS = MetricSchema(code="tokens", agg_type=AggType.SUM)
OF_TOKENS = EventSource(metric="tokens")


def _counting(**fields):
    return MetricSchema(**{"code": "requests", "source": OF_TOKENS, **fields})


@pytest.fixture
def admin():
    return MetricsAdmin(MemoryCoordinator(ManualClock()))


@pytest.mark.parametrize(
    ("fields", "counted", "wrong"),
    [
        ({}, {}, None),
        ({"agg_type": AggType.MAX}, {}, None),
        ({"period_type": PeriodType.DAY}, {}, None),
        ({"grace_seconds": 60}, {"grace_seconds": 60}, None),
        ({"agg_type": AggType.COUNT_UNIQUE}, {"agg_type": AggType.COUNT_UNIQUE}, None),
        (
            {"agg_type": AggType.COUNT_UNIQUE, "unique_type": UniqueType.STRING},
            {"agg_type": AggType.COUNT_UNIQUE, "unique_type": UniqueType.STRING},
            "accepts different values",
        ),
        ({}, {"decimals": 2}, None),
        (
            {"agg_type": AggType.MAX},
            {"decimals": 2},
            "'requests' has no decimals, and 'tokens' has 2 decimals",
        ),
        ({"agg_type": AggType.SUM}, {"agg_type": AggType.COUNT}, "accepts different values"),
        ({}, {"agg_type": AggType.COUNT_UNIQUE}, "accepts different values"),
        (
            {"agg_type": AggType.COUNT_UNIQUE, "unique_type": UniqueType.STRING},
            {"agg_type": AggType.COUNT_UNIQUE},
            "accepts different values",
        ),
        ({"grace_seconds": 60}, {}, "grace_seconds must be the same"),
        ({"grace_seconds": 60, "period_type": PeriodType.DAY}, {"grace_seconds": 60}, "period_type must be"),
        ({}, {"source": EventSource(metric="words")}, "counts those of 'words'"),
    ],
)
def test_both_metrics_must_accept_the_same_events(fields, counted, wrong):
    """Otherwise their totals would come apart."""
    schema, other = _counting(**fields), msgspec.structs.replace(TOKENS, **counted)
    if wrong is None:
        metric_sources.check_counting(schema, other)
        return
    with pytest.raises(InvalidRequestError, match=wrong):
        metric_sources.check_counting(schema, other)


async def test_the_named_metric_must_exist_and_stay(admin):
    """It counts no third metric's events."""
    with pytest.raises(NotFoundError, match="no metric 'tokens'"):
        await admin.create(_counting())
    await admin.create(TOKENS)
    await admin.create(_counting())
    await admin.create(MetricSchema(code="words", agg_type=AggType.SUM))
    with pytest.raises(InvalidRequestError, match="count for 'requests'"):
        await admin.update(msgspec.structs.replace(TOKENS, source=EventSource(metric="words")))
    await admin.update(msgspec.structs.replace(TOKENS, description="of all models"))
    with pytest.raises(InvalidRequestError, match="delete that metric first"):
        await admin.delete("tokens")
    await admin.delete("requests")
    await admin.delete("tokens")


async def test_metrics_share_their_units(admin):
    """They are set for the first metric. A COUNT has none."""
    await admin.create(TOKENS)
    await admin.create(_counting())
    largest = _counting(code="largest", agg_type=AggType.MAX)
    await admin.create(largest)
    with pytest.raises(InvalidRequestError, match="give 'largest' the decimals of 'tokens'"):
        await admin.update(msgspec.structs.replace(largest, decimals=3))
    await admin.update(msgspec.structs.replace(TOKENS, decimals=3))
    found = {record.schema.code: record.schema.decimals for record in await admin.list()}
    assert found == {"tokens": 3, "largest": 3, "requests": None}


async def test_a_source_can_be_taken_away(admin):
    """An empty one says so; None means no change."""
    await admin.create(TOKENS)
    await admin.create(_counting())
    for source, left in ((None, OF_TOKENS), (EventSource(), None)):
        assert (await admin.update(_counting(source=source))).schema.source == left
    await admin.delete("tokens")


async def test_no_metric_loses_its_source_while_it_is_created(admin, monkeypatch):
    """Another administrator deletes the named metric at that moment."""
    await admin.create(TOKENS)
    coordinator = admin._coordinator
    txn = coordinator.txn

    async def deleted_before(compares, *operations):
        if len(compares) > 1:
            monkeypatch.undo()
            await admin.delete("tokens")
        return await txn(compares, *operations)

    monkeypatch.setattr(coordinator, "txn", deleted_before)
    with pytest.raises(NotFoundError, match="no metric 'tokens'"):
        await admin.create(_counting())
    assert await admin.list() == []


async def test_few_metrics_count_the_events_of_one(admin):
    """Each of them makes the log longer."""
    await admin.create(TOKENS)
    for number in range(SOURCE_METRICS_MAX):
        await admin.create(_counting(code=f"m{number}"))
    with pytest.raises(InvalidRequestError, match="already"):
        await admin.create(_counting())
    await admin.update(_counting(code="m0", description="a change"))


@pytest.mark.parametrize("role", ["ingest", "store"])
async def test_older_nodes_are_upgraded_first(admin, role):
    """They would count the events for one metric only."""
    await admin.create(TOKENS)
    for name, knows in (("new", True), ("old", False)):
        node = Node(name, "127.0.0.1:1", role, knows_metric_sources=knows)
        await admin._coordinator.put(node_key(role, name), msgspec.msgpack.encode(node))
    with pytest.raises(UnavailableError, match="node 'old'"):
        await admin.create(_counting())


@pytest.mark.parametrize(
    ("source", "wrong"),
    [
        (EventSource(metric="requests"), "can't be its own source"),
        (EventSource(metric="tokens", type="t"), "can't have a type, value or dimensions"),
        (EventSource(metric="to kens"), "must be 1 to 64 characters"),
        (EventSource(value="$.x"), "must not be empty"),
    ],
)
async def test_a_source_that_makes_no_sense_is_refused(admin, source, wrong):
    """The error says why."""
    await admin.create(TOKENS)
    with pytest.raises(InvalidRequestError, match=wrong):
        await admin.create(_counting(source=source))
