"""Events that count for a derived metric: both metrics have the same events, on every replica, whatever the
leader meets.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from tallymark_protocol.messages import (
    EventsResult,
    RealtimeResult,
    SourcesKnown,
    StoreEvents,
    StoreMetric,
    StoreRealtime,
)
from tallymark_protocol.model import AggType, DimensionFilter, EventSource, MetricSchema
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_runtime.cluster.records import sources_key

from ..cluster_driver import Cluster
from ..payload_builder import event

PAIRS = {"sum": ("calls", "largest"), "seats": ("also_seats",), "clicks": ("touches",)}
SCHEMAS = (
    MetricSchema(code="sum", agg_type=AggType.SUM, filters=[DimensionFilter(key="k")]),
    MetricSchema(code="calls", filters=[DimensionFilter(key="k")]),
    MetricSchema(code="largest", agg_type=AggType.MAX),
    MetricSchema(code="seats", agg_type=AggType.COUNT_UNIQUE),
    MetricSchema(code="also_seats", agg_type=AggType.COUNT_UNIQUE),
    MetricSchema(code="clicks"),
    MetricSchema(code="touches"),
    MetricSchema(code="alone"),
)


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    cluster = Cluster()
    for schema in SCHEMAS:
        await cluster.create(schema)
    for first, second in PAIRS.items():
        for code in second:
            source = msgspec.msgpack.encode(EventSource(metric=first))
            await cluster.coordinator.put(sources_key(code), source)
    await cluster.start()
    yield cluster
    await cluster.close()


def any_event(rng: random.Random, now_ns: int) -> dict[str, Any]:
    """Return an event, which may repeat another's id, or be refused."""
    fields: dict[str, Any] = {}
    if rng.random() < 0.5:
        fields["id"] = encode_event_id(rng.randrange(40))
    if rng.random() < 0.3:
        fields["time"] = now_ns + rng.choice((-(10**9), 2 * 3_600 * 10**9))  # the second is refused
    if rng.random() < 0.3:
        fields["properties"] = {"k": rng.choice("xyz")}
    code = rng.choice(("sum", "sum", "seats", "clicks", "alone", "calls"))
    if rng.random() < 0.1:
        fields["text"] = rng.choice((b"\x01word", b"\x02" + (2**64 - 5).to_bytes(8, "little")))
    else:
        fields["value"] = rng.randrange(1, 50)
    return event(rng.randrange(1, 4), code, **fields)


async def stored(cluster: Cluster, name: str, account: int) -> list[Any]:
    call = StoreEvents(
        partition=0, account_id=account, metric_code=None, start_ns=0, end_ns=TIME_END_NS, limit=10_000
    )
    page = await cluster.nodes[name].call(call)
    assert isinstance(page, EventsResult)
    return page.events


@pytest.mark.parametrize("seed", range(6))
async def test_both_metrics_have_the_same_events(cluster: Cluster, seed: int) -> None:
    """Repeated chunks, repeated ids and refused events included, while leaders are killed."""
    rng = random.Random(seed)
    sent: list[tuple[list[dict[str, Any]], tuple[int, int]]] = []
    for sequence in range(30):
        if sent and rng.random() < 0.2:
            events, chunk = rng.choice(sent)
        else:
            events = [any_event(rng, cluster.clock.now_ns()) for _ in range(rng.choice((1, 1, 12)))]
            chunk = (rng.randrange(1, 3), sequence)
        sent.append((events, chunk))
        await cluster.append_anywhere(events, chunk)
        if sequence in {10, 20}:
            leader = await cluster.wait_leader()
            cluster.kill(leader)
            await cluster.start(leader)
    await cluster.check_digests()
    leader = await cluster.wait_leader()
    for account in (1, 2, 3):
        found: dict[str, Counter[Any]] = {schema.code: Counter() for schema in SCHEMAS}
        for one in await stored(cluster, leader, account):
            # A COUNT ignores values, and its derived metric may lack texts.
            value = None if one.metric_code in {"clicks", "touches"} else one.value
            found[one.metric_code][(value, one.event_time_ns, tuple(one.properties.items()))] += 1
        for first, second in PAIRS.items():
            for code in second:
                assert not found[first] - found[code]
                assert code == "calls" or found[code] == found[first]  # "calls" has events of its own


async def test_totals_and_dimensions_of_the_derived_metric(cluster: Cluster) -> None:
    """The derived metric counts by its own definition."""
    leader = await cluster.wait_leader()
    await cluster.append_anywhere(
        [event(7, "sum", value=5, properties={"k": "x"}), event(7, "alone"), event(7, "sum", value=3)], (1, 1)
    )
    answers = {}
    for code in ("sum", "calls", "largest", "alone"):
        found = await cluster.nodes[leader].call(StoreRealtime(partition=0, metric_code=code, account_id=7))
        assert isinstance(found, RealtimeResult)
        answers[code] = (found.stats.count, int.from_bytes(found.stats.sum, "little"), found.stats.max)
    assert answers["sum"] == (2, 8, 5)
    assert answers["largest"] == (2, 8, 5)
    assert answers["calls"][0] == 2
    assert answers["alone"][0] == 1


async def test_from_a_known_offset_on_every_event_counts_again(cluster: Cluster) -> None:
    """Whoever leads: also stores that hear nothing of the coordinator's changes for a while."""
    leader = await cluster.wait_leader()
    for node in cluster.nodes.values():
        node.sources.halt()
    await cluster.append_anywhere([event(7, "alone")], (1, 1))
    source = msgspec.msgpack.encode(EventSource(metric="alone"))
    revision = await cluster.coordinator.put(sources_key("touches"), source)
    question = StoreMetric(0, 0, "touches", revision)
    known = await cluster.nodes[leader].call(question)
    assert isinstance(known, SourcesKnown)
    assert known.source_offset == cluster.nodes[leader].store.partitions[0].log_end
    await cluster.append_anywhere([event(7, "alone")], (1, 2))
    cluster.kill(leader)
    following = await cluster.wait_leader(other_than=leader)
    await cluster.append_anywhere([event(7, "alone")], (1, 3))
    found = await stored(cluster, following, 7)
    offsets = {
        code: [one.offset for one in found if one.metric_code == code] for code in ("alone", "touches")
    }
    assert len(offsets["alone"]) == 3
    assert len(offsets["touches"]) == 2
    assert min(offsets["touches"]) > known.source_offset
    newer = await cluster.coordinator.put(sources_key("touches"), source)
    for number, is_present in ((newer, True), (revision, False)):
        known = await cluster.nodes[following].call(StoreMetric(0, 0, "touches", number))
        assert isinstance(known, SourcesKnown)
        assert (known.source_offset >= 0) == is_present
