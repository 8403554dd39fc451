"""The names by which a backdating's `only` chooses some of a feature's rates (ADR 71). Pure."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate

from msgspec.structs import replace

from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import Draw, Feature
from tallymark_protocol.rules.model_calls import PRICED_AS


class RateNames:
    """Names the rates of a feature. The value None stands for `otherwise`, or for a flat rate."""

    def __init__(self, feature: Feature) -> None:
        self._feature = feature
        self._draws = {draw.metric: draw for draw in feature.draws}
        self._values = {value for draw in feature.draws for value in draw.rates}

    def label(self, metric: str, value: str | None) -> str:
        """Return a rate's name within its draw: the dimension's value, `otherwise`, or `all` for a flat rate.

        If a dimension has a value `otherwise` or `all`, that word gets parentheses, as in `(all)`.
        """
        if value is not None:
            return value
        word = "all" if self._draws[metric].by is None else "otherwise"
        while word in self._values:
            word = f"({word})"
        return word

    def of(self, metric: str, label: str) -> list[str]:
        """Return the names that choose a rate, widest first: `big`, `big flex`, `tokens:big flex`."""
        words = label.split(" ") if self._draws[metric].by == PRICED_AS else [label]
        return [*accumulate(words, "{} {}".format), f"{metric}:{label}"]

    def ceilings(self, only: Sequence[str] | None) -> list[Draw]:
        """Return the draws, with the highest possible rate in place of each rate that isn't chosen.

        Every value stays listed, so that its events don't fall back to a chosen rate.

        Raises:
            InvalidRequestError: `only` is empty, or one of its names chooses no rate.
        """
        if only is None:
            return list(self._feature.draws)
        if not only:
            raise InvalidRequestError("`only` is empty: name the rates to date back, or omit it")
        wanted, known = set(only), set[str]()

        def ceiling(draw: Draw, value: str | None, rate: int) -> int:
            known.update(names := self.of(draw.metric, self.label(draw.metric, value)))
            return limits.FEATURE_RATE_MAX if wanted.isdisjoint(names) else rate

        found = [
            replace(
                draw,
                rates={value: ceiling(draw, value, rate) for value, rate in draw.rates.items()},
                **{"rate" if draw.by is None else "otherwise": ceiling(draw, None, draw.rate_of({}))},
            )
            for draw in self._feature.draws
        ]
        if unknown := wanted - known:
            raise InvalidRequestError(
                f"`only` names {min(unknown)!r:.120}, but the feature {self._feature.code!r} has no such "
                "rate: name a value that has a rate, `otherwise`, or `METRIC:all` for a flat rate"
            )
        return found
