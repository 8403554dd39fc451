"""Chunks whose events stand together: all are stored, or none."""

from __future__ import annotations

import random
from typing import Any

import pytest

from tallymark_protocol.chunks.layout import FLAG_TOGETHER
from tallymark_protocol.errors import Reason
from tallymark_protocol.model import AggType

from ..payload_builder import build_payload, event
from ..store_driver import BASE, Driver, metric

STORED = {Reason.ACCEPTED, Reason.DUPLICATE}


def _driver() -> Driver:
    driver = Driver()
    driver.raise_rules(0, BASE)
    driver.schema(0, metric(1, code="m", agg_type=AggType.SUM), BASE)
    driver.sync()
    return driver


def _store(driver: Driver, chunks: list[tuple[int, list[dict[str, Any]]]], sequence: int) -> list[Reason]:
    """Append chunks, each with its flags, in one payload; return the verdicts of their events."""
    data = bytearray(
        build_payload(
            [one for _, events in chunks for one in events],
            [(7, sequence + number, BASE, len(events)) for number, (_, events) in enumerate(chunks)],
        )
    )
    for number, (flags, _) in enumerate(chunks):
        data[48 + 40 * number + 32] = flags
    prepared, _ = driver.prepare(0, bytes(data), BASE)
    driver.take(0, prepared)
    driver.sync()
    assert prepared.item is not None
    count = sum(len(events) for _, events in chunks)
    return (
        [Reason(one) for one in prepared.item.verdicts]
        if prepared.item.verdicts is not None
        else [Reason(0)] * count
    )


def test_one_refused_event_refuses_the_chunk() -> None:
    """An event whose chunk has a conflict or a fault isn't stored, and its id stays free."""
    driver = _driver()
    assert _store(driver, [(0, [event(id=b"\x01a", value=5)])], 1) == [Reason.ACCEPTED]
    pair = [event(id=b"\x01b"), event(id=b"\x01a", value=6)]
    assert _store(driver, [(FLAG_TOGETHER, pair)], 2) == [Reason.REFUSED_TOGETHER, Reason.CONFLICT]
    faulty = [event(id=b"\x01b"), event(metric="nothing")]
    assert _store(driver, [(FLAG_TOGETHER, faulty)], 3) == [Reason.REFUSED_TOGETHER, Reason.UNKNOWN_METRIC]
    assert _store(driver, [(FLAG_TOGETHER, [event(id=b"\x01b", value=9)])], 4) == [Reason.ACCEPTED]


def test_repeats_refuse_nothing() -> None:
    """A chunk that was stored in part, as by a release that judged each event by itself, is completed."""
    driver = _driver()
    pair = [event(id=b"\x01a"), event(id=b"\x01b")]
    assert _store(driver, [(0, pair[:1])], 1) == [Reason.ACCEPTED]
    assert _store(driver, [(FLAG_TOGETHER, pair)], 2) == [Reason.DUPLICATE, Reason.ACCEPTED]
    assert _store(driver, [(FLAG_TOGETHER, pair)], 3) == [Reason.DUPLICATE] * 2


@pytest.mark.parametrize("seed", range(30))
def test_any_payload_is_judged_chunk_by_chunk(seed: int) -> None:
    """Chunks of one payload that repeat and contradict each other get the verdicts that a model gives one
    after the other.
    """
    rng, driver, known, sequence = random.Random(seed), _driver(), {}, 1
    for _ in range(12):
        chunks = [
            (
                rng.choice([0, FLAG_TOGETHER]),
                [
                    event(
                        id=b"\x01" + rng.choice([b"a", b"b", b"c", b"d", b"e", b"f"]) + bytes([seed]),
                        value=rng.randrange(2),
                    )
                    if rng.random() < 0.8
                    else event(metric=rng.choice(["m", "m", "nothing"]))
                    for _ in range(rng.randint(1, 4))
                ],
            )
            for _ in range(rng.randint(1, 5))
        ]
        wanted = []
        for flags, events in chunks:
            before = dict(known)
            found = []
            for one in events:
                if one["metric"] != "m":
                    found.append(Reason.UNKNOWN_METRIC)
                elif one["id"] is None or one["id"] not in known:
                    found.append(Reason.ACCEPTED)
                    if one["id"] is not None:
                        known[one["id"]] = one["value"]
                else:
                    is_same = known[one["id"]] == one["value"]
                    found.append(Reason.DUPLICATE if is_same else Reason.CONFLICT)
            if flags and not STORED.issuperset(found):
                known = before
                found = _refused(events, before)
            wanted += found
        assert _store(driver, chunks, sequence) == wanted
        sequence += len(chunks)
    driver.crash()
    assert driver.partitions[0].error is None


def _refused(events: list[dict[str, Any]], known: dict[bytes, int]) -> list[Reason]:
    """Return the verdicts of events none of which is stored: an event that only repeats one of them is
    refused like it.
    """
    found = []
    for one in events:
        if one["metric"] != "m":
            found.append(Reason.UNKNOWN_METRIC)
        elif one["id"] in known:
            found.append(Reason.DUPLICATE if known[one["id"]] == one["value"] else Reason.CONFLICT)
        else:
            found.append(Reason.REFUSED_TOGETHER)
    return found
