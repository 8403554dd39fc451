"""The tables by which the core knows what an event costs: a draw for each metric, and the rates by the value of a dimension."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from tallymark_core import layouts
from tallymark_protocol.model import Draw
from tallymark_store.partition.prepared import Bytes, Ints


class Drawing(NamedTuple):
    """How a metric's events use a feature up."""

    place: int  # of the feature
    draw: Draw
    counts: bool  # whether each event uses its rate itself, whatever its value


def event_cost(draw: Draw, value: int, properties: Mapping[str, str], *, counts: bool) -> int:
    """Return how much of a feature an event uses; `counts` as in `Drawing`."""
    rate = draw.rate_of(properties)
    return rate if counts else rate * value


class DrawTables(NamedTuple):
    """The arrays of `tm_ledger` in the core that have these names."""

    draws: Ints  # by slot of the metric
    prices: Ints
    texts: Bytes


def draw_tables(drawing: Mapping[int, Drawing], metric_count: int) -> DrawTables:
    """Return the tables of the metrics that draw, which are given by slot."""
    draws = np.zeros((metric_count, layouts.Draw.WORDS), np.int64)
    draws[:, layouts.Draw.FEATURE] = -1
    prices: list[tuple[int, int, int]] = []
    texts = bytearray()

    def span_of(text: bytes) -> tuple[int, int]:
        texts.extend(text)
        return len(texts) - len(text), len(texts)

    for slot, (place, draw, counts) in drawing.items():
        first = len(prices)
        values = sorted(map(str.encode, draw.rates), key=lambda text: (len(text), text))
        prices += [(*span_of(value), draw.rates[value.decode()]) for value in values]
        draws[slot] = place, draw.rate_of({}), counts, *span_of((draw.by or "").encode()), first, len(prices)
    return DrawTables(
        draws, np.array(prices, np.int64).reshape(-1, layouts.Price.WORDS), np.frombuffer(texts, np.uint8)
    )
