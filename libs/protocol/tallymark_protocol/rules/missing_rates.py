"""Describes a rate that a model call needs and a feature lacks. Pure.

It also has the advice for adding the rate, and the metric that counts usage without a rate.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Mapping
from typing import Final, NamedTuple

from tallymark_protocol.metric_kinds import UNRATED_CODE
from tallymark_protocol.model import AggType, DimensionFilter, Feature, MetricSchema, PeriodType
from tallymark_protocol.rules.model_calls import (
    CACHE_READ,
    CACHE_WRITE,
    DOLLARS,
    FEE_KINDS,
    INPUT,
    MODEL,
    OUTPUT,
    PRICED_AS,
    draws_by_kind,
    is_listed,
    metric_of_kind,
    variant_name,
)

CALLS: Final = "calls"  # the kind for a model or a tier that has no rates at all
UNMEASURED: Final = "unmeasured_inputs"  # the kind for images and files that an estimate leaves out
USUAL_PROVIDER: Final = "(usual)"


class MissingRate(NamedTuple):
    """The usage that has no rate. The fields are the dimensions of `UNRATED_SCHEMA`."""

    feature: str
    kind: str
    model: str
    tier: str = ""
    billed_as: str = ""  # the variant or the kind whose rate was used instead; "": the usage was free
    provider: str = ""  # the provider whose prices `tallymark rates` would add; "": it can't add the rate

    @classmethod
    def of_group(cls, group: Mapping[str, object]) -> MissingRate:
        """Return the missing rate of a group of the metric's events."""
        return cls(*(str(group[key] or "") for key in cls._fields))

    @property
    def variant(self) -> str:
        """The model with its tier."""
        return variant_name(self.model, self.tier)

    def cure(self, feature: Feature) -> str | None:
        """Return advice on how to add the rate; None if the feature already has the rate."""
        kinds = (INPUT, OUTPUT, CACHE_READ, CACHE_WRITE) if self.kind == CALLS else (self.kind,)
        draws = draws_by_kind(feature, kinds).values()
        priced_as = self.model if self.kind in FEE_KINDS else self.variant
        properties = {MODEL: self.model, PRICED_AS: priced_as}
        lacking = [draw for draw in draws if not is_listed(draw, properties)]
        if draws and not lacking:
            return None
        if self.provider:
            options = () if self.provider == USUAL_PROVIDER else ("--provider", self.provider)
            command = shlex.join(("tallymark", "rates", self.model, *options, "--feature", self.feature))
            return f"run `{command}`, and apply the file"
        if not draws:
            metric = metric_of_kind(self.feature, kinds[0])
            example = " (30000000 is $0.03)" if feature.unit == DOLLARS else ""
            return (
                f'add the sum metric {metric} with period = "calendar" to tallymark.toml, and a draw with '
                f"the rate for each count{example}, and apply the file"
            )
        key, metrics = (
            json.dumps(properties[lacking[0].by or MODEL]),
            ", ".join(one.metric for one in lacking),
        )
        return f"add {key} to the rates of {metrics} in tallymark.toml, and apply the file"


UNRATED_SCHEMA: Final = MetricSchema(
    code=UNRATED_CODE,
    agg_type=AggType.SUM,
    period_type=PeriodType.CALENDAR,
    filters=[DimensionFilter(key=key) for key in MissingRate._fields],
    description="The usage of model calls that had no rate",
)
