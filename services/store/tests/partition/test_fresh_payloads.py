"""Small payloads: the one call of the core that judges most of them gives what the long way gives."""

from __future__ import annotations

import random
from typing import Any

import pytest

from tallymark_protocol.chunks.payload import COLUMNS
from tallymark_protocol.limits import FRESH_CHUNKS_MAX, FRESH_EVENTS_MAX
from tallymark_protocol.model import AggType, AlertThreshold, PeriodType
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_store.partition import judge
from tallymark_store.partition.prepared import Prepared, as_columns

from ..payload_builder import event
from ..store_driver import BASE, DAY, WINDOW, Driver, metric, payload_of

HOUR = 3_600 * 10**9
METRICS = (
    metric(5, code="sum", agg_type=AggType.SUM, thresholds=[AlertThreshold(code="t", value=50)]),
    metric(6, code="daily", period_type=PeriodType.DAY, grace_seconds=3_600),
    metric(7, code="users", agg_type=AggType.COUNT_UNIQUE),
)


def seen(prepared: Prepared) -> Any:
    """Return everything that callers, the log and the fold see of a judged payload."""
    item = prepared.item
    return (
        prepared.answer,
        prepared.commit_offset,
        prepared.relies_on_commit,
        b"".join(bytes(part) for part in prepared.record),
        (prepared.min_time_ns, prepared.max_time_ns, prepared.stored, prepared.may_alert),
        prepared.originals.tolist(),
        None if item is None else (item.base_offset, item.end_offset, item.append_ns),
        None if item is None else (bytes(item.data), as_columns(item.columns)[:COLUMNS].tolist()),
        None if item is None or item.verdicts is None else item.verdicts.tolist(),
    )


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(8))
def test_the_short_way_is_the_long_way(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two partitions get the same payloads; one of them judges each by the long way.

    Ids, chunks and faults repeat themselves.
    """
    rng = random.Random(seed)
    short, long = Driver(seed=seed), Driver(seed=seed + 1)  # tables laid out differently
    prepare_fresh, taken = judge.prepare_fresh, []
    now = BASE
    for record in METRICS:
        short.schema(0, record, now)
        long.schema(0, record, now)
    sent: list[tuple[Any, Any]] = []
    for number in range(700):
        now += rng.choice([1, 10**9, HOUR // 4, WINDOW // 300])
        chunks, events = [], []
        for part in range(rng.choice([1, 1, 1, 2, 5])):
            count = rng.choice([1, 1, 3])
            chunk = (
                rng.randrange(1, 4),
                10 * number + part,
                now - rng.choice([0, 0, 0, 0, 0, 0, HOUR]),
                count,
                rng.getrandbits(32),
            )
            ones = [_event(rng, now, some_ids=300 if seed % 2 else 3_000) for _ in range(count)]
            if sent and rng.random() < 0.05:
                chunk, ones = rng.choice(sent[-50:])
            sent.append((chunk, ones))
            chunks.append(chunk)
            events += ones
        data = payload_of(events, chunks)

        def counted(*args: Any) -> Prepared | None:
            taken.append((len(args[2]), prepare_fresh(*args)))
            return taken[-1][1]

        monkeypatch.setattr(judge, "prepare_fresh", counted)
        by_short, _ = short.prepare(0, data, now)
        monkeypatch.setattr(judge, "prepare_fresh", lambda *_: None)
        by_long, _ = long.prepare(0, data, now)
        assert seen(by_short) == seen(by_long)
        short.take(0, by_short)
        long.take(0, by_long)
        if rng.random() < 0.05:
            short.sync()
            long.sync()
    short.sync()
    long.sync()
    assert short.partitions[0].digest() == long.partitions[0].digest()
    assert sum(prepared is not None for _, prepared in taken) > 100, "the short way was taken"
    assert sum(prepared is not None and prepared.stored > 1 for _, prepared in taken) > 10, (
        "with several events"
    )
    assert sum(prepared is None for _, prepared in taken) > 100, "the short way was refused"


def _event(rng: random.Random, now: int, *, some_ids: int) -> dict[str, Any]:
    return event(
        account=rng.randrange(5),
        metric=rng.choice(["sum", "daily", "users", "sum", "daily", "users"] * 5 + ["unknown"]),
        value=rng.choice([1, 7, -3]),
        time=rng.choice([None, None, None, None, now, now - HOUR, now - DAY, now - 2 * DAY, now + 2 * HOUR]),
        id=encode_event_id(f"e{rng.randrange(some_ids)}") if rng.random() < 0.8 else b"",
    )


@pytest.mark.parametrize(("most", "are_chunks"), [(FRESH_EVENTS_MAX, False), (FRESH_CHUNKS_MAX, True)])
def test_more_events_or_chunks_take_the_long_way(most: int, are_chunks: bool) -> None:
    """One call of the core has bounded space; nothing has changed after it refuses more."""
    driver = Driver()
    for record in METRICS:
        driver.schema(0, record, BASE)
    short = set()
    for number, count in enumerate([most + 1, most] * 8):  # a table that has to grow means the long way, too
        events = [event(metric="sum", value=1)] * count
        sizes = [1] * count if are_chunks else [count]
        chunks = [(1, 1 + number * 300 + at, BASE, size, 5) for at, size in enumerate(sizes)]
        partition = driver.partitions[0]
        fresh = judge.prepare_fresh(partition, partition.index, payload_of(events, chunks), 0, BASE)
        if fresh is None:
            driver.append(0, events, chunks, BASE)
        else:
            driver.take(0, fresh)
            short.add(count)
    assert short == {most}
    driver.sync()
    driver.check_digests()
