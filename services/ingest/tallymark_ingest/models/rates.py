"""Finds a feature's rate for a model, a tier and a kind of usage. Pure."""

from __future__ import annotations

import functools
import math
import re
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from fractions import Fraction
from typing import TYPE_CHECKING, Final, NamedTuple

from tallymark_protocol.definitions.features import amount_decimals
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import ModelVariant
from tallymark_protocol.model import Draw, Feature, MetricSchema
from tallymark_protocol.rules.missing_rates import CALLS, USUAL_PROVIDER, MissingRate
from tallymark_protocol.rules.model_calls import (
    ALL_KINDS,
    COUNTS_AS,
    DOLLARS,
    FEE_KINDS,
    INPUT,
    MODEL,
    OUTPUT,
    PRICED_AS,
    REPORTED,
    draw_of_kind,
    draws_by_kind,
    is_listed,
    variant_name,
    variant_of,
)

if TYPE_CHECKING:
    from tallymark_ingest.models.price_table import Listing

_DATE: Final = re.compile(r"[-@](\d{4}-?\d\d-?\d\d|\d{3,4}|latest)$")
# Routers and clouds put these around a model's name, as in `us.anthropic.claude-sonnet-4-6-v1:0`.
_WRAPPING: Final = re.compile(r"^.*/|(?:^|(?<=/))([a-z-]+\.){1,2}(?=[a-z])|-v\d+:\d+$|(?<=\d)-v1$|:[a-z]+$")


class Rate(NamedTuple):
    """How an event of some usage draws on the feature."""

    kind: str  # the kind as which the usage counts
    draw: Draw
    properties: dict[str, str]  # the event's properties, on which the rate depends

    @property
    def amount(self) -> int:
        """The amount of the feature for one token or use."""
        return self.draw.rate_of(self.properties)


class Rates:
    """A feature's rates for the usage of one call.

    Args:
        feature: the feature that the call draws on.
        metrics: by code.
        properties: the caller's properties, on which rates may depend too.
        listing: returns a model's prices in the price table, if it has any.

    Attributes:
        draws: the feature's draws by kind, for the kinds that Tallymark knows.
        has_variants: whether rates depend on `priced_as`, as those of `tallymark rates` do.
    """

    def __init__(
        self,
        feature: Feature,
        metrics: Mapping[str, MetricSchema],
        properties: Mapping[str, str],
        listing: Callable[[str], Listing | None],
    ) -> None:
        self.feature = feature
        self.metrics = metrics
        self.properties = properties
        self._listing = listing
        self.draws = draws_by_kind(feature, ALL_KINDS)
        self.has_variants = any(draw.by == PRICED_AS for draw in self.draws.values())

    @property
    def decimals(self) -> int:
        """The decimals of the feature's amounts."""
        return amount_decimals([self.metrics[self.draws[INPUT].metric]], self.feature.unit) or 0

    @property
    def listed(self) -> int:
        """A checksum of the draws' metrics and of the names of their rates. It ignores the rates' amounts."""
        names = (name for draw in self.feature.draws for name in (draw.metric, *sorted(draw.rates)))
        return zlib.crc32("\n".join(names).encode())

    def marked_up(self, dollars: Fraction, percent: float) -> int:
        """Return a cost with a markup as an amount of the feature, rounded up."""
        factor = max(1 + Fraction(str(percent)) / 100, Fraction(0))
        return math.ceil(dollars * factor * Fraction(10) ** self.decimals)

    def check(self, model: str) -> None:
        """Refuse a feature that can't count model calls. Raises InvalidRequestError."""
        if INPUT not in self.draws:
            raise self.refusal(self.missing(INPUT, model))
        for draw in self.draws.values():
            if not self._is_whole_sum(draw):
                raise InvalidRequestError(
                    f"the metric {draw.metric!r} must be a sum without decimals to count model calls"
                )

    def _is_whole_sum(self, draw: Draw) -> bool:
        schema = self.metrics.get(draw.metric)
        return schema is not None and schema.aggregation.has_values and not schema.decimals

    # ------------------------------------------------------------ models

    def _keys(self, *dimensions: str) -> set[str]:
        draws = (draw for kind, draw in self.draws.items() if kind not in FEE_KINDS and draw.by in dimensions)
        return {key for draw in draws for key in draw.rates}

    def models(self) -> list[str]:
        """Return the models that have rates."""
        return sorted(filter(self.lists, self._keys(MODEL, PRICED_AS)))

    def lists(self, model: str) -> bool:
        """Return whether a model has rates of its own, or no rate depends on the model."""
        if model == REPORTED or (self.has_variants and " " in model):  # "gpt-5.4 flex" names a variant
            return False
        by_model = [
            draw
            for kind, draw in self.draws.items()
            if kind not in FEE_KINDS and draw.by in {MODEL, PRICED_AS}
        ]
        return not by_model or any(model in draw.rates for draw in by_model)

    def model_for(self, name: str) -> str | None:
        """Return the model whose rates apply to a name; None if there is no such model.

        That is the name itself if it has rates. A snapshot, whose name ends in a date or a version, gets the
        rates of its model if the price table has the same prices for both.
        """
        plain = name.removeprefix("models/")
        if own := next(filter(self.lists, (name, plain)), None):
            return own
        undated = _DATE.sub("", plain)
        return undated if self.lists(undated) and self._has_one_price(plain, undated) else None

    def rated_name(self, name: str) -> str:
        """Return the name by which rates and caps know a request's model.

        In a feature without variants, a snapshot costs `otherwise` like any model that isn't listed.
        """
        return name if self.own(INPUT, name, name) else self.model_for(name) or name

    def is_alias(self, name: str, model: str) -> bool:
        """Return whether the price table lacks `name`, and the rates of `name` are the prices of `model`."""
        listing, markup = self._listing(model), self.feature.markup_in_rates or 0
        if listing is None or self._listing(name) is not None:
            return False
        return all(
            (rate := self.own(kind, name, name))
            and rate.amount == self.marked_up(listing.dollars[kind][""], markup)
            for kind in (INPUT, OUTPUT)
        )

    def asked_as(self, answered: str, asked: Sequence[str]) -> str | None:
        """Return the request's name for the model that a response names; None if it is another model."""
        if answered in asked:
            return answered
        same = [name for name in asked if _bare(name) == _bare(answered)]
        if same or self.lists(answered):
            return next(iter(same), None)
        return next(
            (name for name in asked if self._has_one_price(answered.removeprefix("models/"), name)), None
        )

    def _has_one_price(self, snapshot: str, model: str) -> bool:
        one, other = self._listing(snapshot), self._listing(model)
        if one is None or other is None:
            return False
        return one.source == other.source or (
            one.dollars == other.dollars and _DATE.sub("", snapshot) == _DATE.sub("", model)
        )

    def variants(self, model: str) -> list[ModelVariant]:
        """Return a model's variants, by rising threshold."""
        return list(
            _variants(model, frozenset(key for key in self._keys(PRICED_AS) if key.startswith(model)))
        )

    # ------------------------------------------------------------ rates

    def own(self, kind: str, model: str, variant: str) -> Rate | None:
        """Return the feature's rate for exactly this kind, without a fallback; None if it has none."""
        found = self.unchecked(kind, model, variant)
        if found is None or is_listed(found.draw, found.properties):
            return found
        # The draw doesn't list the model, so its `otherwise` would apply. If `tallymark rates` wrote the
        # rates, `otherwise` is only a guess, and doesn't count. If the user wrote them, it counts unless it
        # is 0, which would silently make the model free.
        is_guess = self.has_variants and kind in ALL_KINDS
        return found if found.draw.otherwise and not is_guess else None

    def nearest(self, kind: str, model: str, variant: str) -> Rate | None:
        """Return a kind's own rate, or else the rate of its nearest fallback in `COUNTS_AS`."""
        found = self.own(kind, model, variant)
        return found or (self.nearest(COUNTS_AS[kind], model, variant) if kind in COUNTS_AS else None)

    def unchecked(self, kind: str, model: str, variant: str) -> Rate | None:
        """Return the rate of a kind's draw, which may be its `otherwise`; None if there is no such draw."""
        draw = self.draws.get(kind) if kind in ALL_KINDS else draw_of_kind(self.feature, kind)
        if draw is None or not self._is_whole_sum(draw):
            return None
        is_by_model = (
            draw.by == PRICED_AS
            and variant not in draw.rates
            and (kind in FEE_KINDS or kind not in ALL_KINDS)
        )
        priced_as = {PRICED_AS: model if is_by_model else variant} if self.has_variants else {}
        return Rate(kind, draw, {**self.properties, MODEL: model, **priced_as})

    # ------------------------------------------------------------ missing rates

    def missing(self, kind: str, model: str, tier: str = "", billed_as: str = "") -> MissingRate:
        """Describe a missing rate, and name the provider from whose prices `tallymark rates` can add it."""
        if kind in FEE_KINDS or kind not in (*ALL_KINDS, CALLS):
            tier = ""
        is_writable = self.has_variants and self.feature.unit == DOLLARS
        listing = self._listing(model) if is_writable and not model.startswith("-") else None
        suffix = variant_name(model, tier).removeprefix(model)
        is_added = listing is not None and suffix in listing.dollars.get(INPUT if kind == CALLS else kind, ())
        provider = (listing.provider or USUAL_PROVIDER) if listing and is_added else ""
        return MissingRate(self.feature.code, kind, model, tier, billed_as, provider)

    def refusal(self, missing: MissingRate) -> InvalidRequestError:
        """Return the error for a call that needs a missing rate."""
        code, kind, cure = self.feature.code, missing.kind, missing.cure(self.feature)
        if cure is None or (self.has_variants and " " in missing.model):
            return InvalidRequestError(f"{missing.model!r:.120} is no name of a model")
        if kind != CALLS and kind not in self.draws:
            return InvalidRequestError(
                f"no metric {kind} or {code}_{kind} draws on the feature {code!r}: {cure}"
            )
        if kind == CALLS and self.has_variants and not missing.provider and not missing.tier:
            cure += ". `tallymark rates NAME=MODEL --provider PROVIDER` gives it another model's prices"
        metric = self.draws[INPUT if kind == CALLS else kind].metric
        return InvalidRequestError(
            f"the feature {code!r} has no rate of {metric} for {missing.variant!r:.120}: {cure}"
        )


def draw_checksum(draw: Draw, models: Collection[str]) -> int:
    """Return a checksum of a draw's metric, and of the names of its rates that apply to some models."""
    names = sorted(name for name in draw.rates if applies_to(draw, name, models))
    return zlib.crc32("\n".join([draw.metric, draw.by or "", *names]).encode())


def applies_to(draw: Draw, name: str, models: Collection[str]) -> bool:
    """Return whether the rate `name` of a draw applies to one of `models`, or to all models."""
    if draw.by == PRICED_AS:
        return name == REPORTED or name.partition(" ")[0] in models
    return draw.by != MODEL or name in models


@functools.lru_cache(maxsize=256)
def _variants(model: str, names: frozenset[str]) -> tuple[ModelVariant, ...]:
    found = filter(None, (variant_of(name, model) for name in names))
    return tuple(sorted(found, key=lambda one: (one.above, one.name)))


def _bare(name: str) -> str:
    return re.sub("[.@]", "-", _WRAPPING.sub("", name.lower()))
