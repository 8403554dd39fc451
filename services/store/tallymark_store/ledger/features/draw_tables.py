"""Builds the tables from which the core computes an event's cost: draws by metric, and rates by value."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np

from tallymark_core import layouts
from tallymark_protocol.model import Draw
from tallymark_store.ledger.features.lowered_rates import plain_draws
from tallymark_store.ledger.storage.arrays import Bytes, Ints

_ALWAYS_NS: Final = -(2**63)


class MetricDraw(NamedTuple):
    """Which feature a metric's events draw on, and at what rate."""

    feature_index: int
    draw: Draw
    counts: bool  # True: each event costs the rate. False: it costs the rate times its value.


class SlotDraws(NamedTuple):
    """How the events of one slot, which is a metric or one of its loads, have drawn on features over time."""

    # The slot's rates in time order, each as its start time, the feature's index, and the draw.
    rates: Sequence[tuple[int, int, Draw | None]]
    counts: bool  # see `MetricDraw.counts`
    source: int = 0  # `UsageRow.source` of the slot's rows: 0 for a metric, the slot plus one for a load
    is_staged: bool = False  # whether the slot is a load that doesn't count at present


def event_cost(draw: Draw, value: int, properties: Mapping[str, str], *, counts: bool) -> int:
    """Return how much of a feature an event uses. With `counts`, the event's value is ignored."""
    rate = draw.rate_of(properties)
    return rate if counts else rate * value


class DrawTables(NamedTuple):
    """The arrays for the fields of the core's `tm_ledger` that have the same names."""

    draws: Ints  # the current draw of each slot, followed by earlier draws and ceilings
    value_rates: Ints
    texts: Bytes


def draw_tables(slots: Mapping[int, SlotDraws], metric_count: int) -> DrawTables:
    """Encode for the core how the events of `slots` draw on features. Other slots draw on no feature."""
    nothing = (-1, 0, 0, 0, 0, 0, 0, 0, 0, 0)
    draws: list[tuple[int, ...]] = [(*nothing, _ALWAYS_NS, 0, 0, 0)] * metric_count
    prices: list[tuple[int, int, int]] = []
    texts = bytearray()
    # Maps the `id()` of a `Draw` to its encoded rates. A metric and its loads use the same `Draw`.
    encoded: dict[int, tuple[int, ...]] = {}

    def span_of(text: bytes) -> tuple[int, int]:
        texts.extend(text)
        return len(texts) - len(text), len(texts)

    def encode_rates(draw: Draw) -> tuple[int, ...]:
        if id(draw) not in encoded:
            first = len(prices)
            values = sorted(map(str.encode, draw.rates), key=lambda text: (len(text), text))
            prices.extend((*span_of(value), draw.rates[value.decode()]) for value in values)
            key, else_key = (span_of((name or "").encode()) for name in (draw.by, draw.else_by))
            encoded[id(draw)] = *key, *else_key, first, len(prices)
        return encoded[id(draw)]

    for slot, (rates, counts, source, is_staged) in slots.items():
        for number, (since_ns, feature_index, draw) in enumerate(rates):
            rule: tuple[int, ...] = nothing
            for one in () if draw is None else plain_draws(draw):
                ceiling = 0
                if rule is not nothing:
                    ceiling = len(draws)
                    draws.append((*rule, _ALWAYS_NS, 0, 0, 0))
                rule = (feature_index, one.rate_of({}), counts, *encode_rates(one), ceiling)
            if number:
                draws.append(draws[slot])
            draws[slot] = (*rule, since_ns if number else _ALWAYS_NS, len(draws) - 1, source, is_staged)
    return DrawTables(
        np.array(draws, np.int64).reshape(-1, layouts.Draw.WORDS),
        np.array(prices, np.int64).reshape(-1, layouts.ValueRate.WORDS),
        np.frombuffer(texts, np.uint8),
    )
