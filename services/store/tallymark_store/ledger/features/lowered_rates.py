"""Compares draws, and makes the draw that charges the lower of two rates for every event (ADR 71). Pure.

The lower of two draws isn't always one table of rates. With `by="priced_as", else_by="model"`, a new rate of
20 for `medium` lowers the calls that had `otherwise=50`, but would raise a call that was priced as `medium`
and fell back to its model's rate of 10. A `LoweredDraw` therefore keeps both tables.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import product

import msgspec

from tallymark_protocol.model import Draw


class LoweredDraw(Draw, frozen=True):
    """The lowest of several draws. Its inherited fields are the first's, which has `by` if any has."""

    draws: tuple[Draw, ...] = ()

    @property
    def dimensions(self) -> tuple[str, ...]:
        """The dimensions that any of the draws depends on."""
        return tuple(dict.fromkeys(key for draw in self.draws for key in draw.dimensions))

    def rate_of(self, properties: Mapping[str, str]) -> int:
        """Return the lowest rate of an event with these properties."""
        return min(draw.rate_of(properties) for draw in self.draws)


def plain_draws(draw: Draw) -> tuple[Draw, ...]:
    """Return the draws of which a draw is the lowest."""
    return draw.draws if isinstance(draw, LoweredDraw) else (draw,)


def lower_of(old: Draw, new: Draw) -> Draw:
    """Return a draw with the lower rate for each event. It is `old` itself if that is known to suffice."""
    if not all(_is_ever_lower(new, than=one) for one in plain_draws(old)):
        return old
    draws = [new, *(one for one in plain_draws(old) if _is_ever_lower(one, than=new))]
    draws.sort(key=lambda draw: draw.by is None)
    return new if len(draws) == 1 else LoweredDraw(**msgspec.structs.asdict(draws[0]), draws=tuple(draws))


def has_higher_rate(new: Draw, *, than: Draw) -> bool:
    """Return whether a draw raises a rate, as a person who compares the two price lists would say.

    A value of `by` is taken to fall back to its first word, as `large priority` does to `large`.
    """
    for old in plain_draws(than):
        if old.by != new.by:
            if _is_ever_lower(old, than=new):
                return True
            continue
        keys = {*old.dimensions, *new.dimensions}
        events = (
            {key: value if key == new.by else value.partition(" ")[0] for key in keys}
            for value in {*old.rates, *new.rates}
        )
        if any(new.rate_of(one) > old.rate_of(one) for one in ({}, *events)):
            return True
    return False


def _is_ever_lower(draw: Draw, *, than: Draw) -> bool:
    """Return whether any event, whatever its properties, has a lower rate by `draw`."""
    keys = list({*draw.dimensions, *than.dimensions})
    for values in product({None, *_extreme_values(draw.rates, than.rates)}, repeat=len(keys)):
        properties = {key: value for key, value in zip(keys, values, strict=True) if value is not None}
        if draw.rate_of(properties) < than.rate_of(properties):
            return True
    return False


def _extreme_values(low: Mapping[str, int], high: Mapping[str, int]) -> Iterator[str | None]:
    """Yield the values that favour `low` most, among those that one table or both tables list."""
    both = low.keys() & high.keys()
    for values in (both, low.keys() - both):
        yield min(values, key=low.__getitem__, default=None)
    for values in (both, high.keys() - both):
        yield max(values, key=high.__getitem__, default=None)
    yield min(both, key=lambda value: low[value] - high[value], default=None)
