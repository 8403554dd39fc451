"""The tables from which the core computes an event's cost: one draw per metric, and the rates by dimension value."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np

from tallymark_core import layouts
from tallymark_protocol.model import Draw
from tallymark_store.ledger.storage.arrays import Bytes, Ints

_ALWAYS_NS: Final = -(2**63)


class Drawing(NamedTuple):
    """How a metric's events use a feature up."""

    place: int  # of the feature
    draw: Draw
    counts: bool  # whether each event uses its rate itself, whatever its value


class SlotDraws(NamedTuple):
    """How the events of a slot use features up: those of a metric, or of one of its loads."""

    rates: Sequence[
        tuple[int, int, Draw | None]
    ]  # in the order of time: from when on, the place of the feature, and the draw
    counts: bool  # as in `Drawing`
    source: int = 0  # as in `tm_draw`, like the next field
    is_staged: bool = False


def event_cost(draw: Draw, value: int, properties: Mapping[str, str], *, counts: bool) -> int:
    """Return how much of a feature an event uses; `counts` as in `Drawing`."""
    rate = draw.rate_of(properties)
    return rate if counts else rate * value


class DrawTables(NamedTuple):
    """The arrays of `tm_ledger` in the core that have these names."""

    draws: Ints  # by slot of the metric, then earlier rates
    value_rates: Ints
    texts: Bytes


def draw_tables(slots: Mapping[int, SlotDraws], metric_count: int) -> DrawTables:
    """Return the tables of the slots that draw."""
    nothing = (-1, 0, 0, 0, 0, 0, 0)
    draws: list[tuple[int, ...]] = [(*nothing, _ALWAYS_NS, 0, 0, 0)] * metric_count
    prices: list[tuple[int, int, int]] = []
    texts = bytearray()
    priced: dict[int, tuple[int, ...]] = {}  # by the identity of a draw: a metric's loads share its prices

    def span_of(text: bytes) -> tuple[int, int]:
        texts.extend(text)
        return len(texts) - len(text), len(texts)

    def prices_of(draw: Draw) -> tuple[int, ...]:
        if id(draw) not in priced:
            first = len(prices)
            values = sorted(map(str.encode, draw.rates), key=lambda text: (len(text), text))
            prices.extend((*span_of(value), draw.rates[value.decode()]) for value in values)
            priced[id(draw)] = *span_of((draw.by or "").encode()), first, len(prices)
        return priced[id(draw)]

    for slot, (rates, counts, source, is_staged) in slots.items():
        for number, (since_ns, place, draw) in enumerate(rates):
            rule = nothing if draw is None else (place, draw.rate_of({}), counts, *prices_of(draw))
            if number:
                draws.append(draws[slot])
            draws[slot] = (*rule, since_ns if number else _ALWAYS_NS, len(draws) - 1, source, is_staged)
    return DrawTables(
        np.array(draws, np.int64).reshape(-1, layouts.Draw.WORDS),
        np.array(prices, np.int64).reshape(-1, layouts.ValueRate.WORDS),
        np.frombuffer(texts, np.uint8),
    )
