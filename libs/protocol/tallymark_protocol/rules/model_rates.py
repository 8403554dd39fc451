"""The requirements for a feature with a markup, and the variant of a corrected event. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from tallymark_protocol.errors import ErrorCode, InvalidRequestError
from tallymark_protocol.model import Draw, Feature, MetricSchema
from tallymark_protocol.rules.model_calls import (
    MODEL,
    PRICED_AS,
    REPORTED,
    REPORTED_COST,
    draws_by_kind,
    variant_of,
)


def check_markup(feature: Feature, metrics: Sequence[MetricSchema]) -> None:
    """Check that a feature with a markup can draw a reported cost without charging for the tokens too.

    `metrics` are the metrics of the feature's draws. Raises InvalidRequestError.
    """
    if feature.markup is not None and (problem := _markup_problem(feature, metrics)):
        raise InvalidRequestError(
            f"the feature {feature.code!r} has a markup of {feature.markup:.15g}%, but {problem}",
            code=ErrorCode.INVALID_SCHEMA,
        )


def _markup_problem(feature: Feature, metrics: Sequence[MetricSchema]) -> str:
    if feature.unit is None or feature.unit.name != "USD":
        return "its unit isn't USD, in which providers report their costs: remove the markup"
    cure = f"run `tallymark rates --feature {feature.code}`, and apply the file"
    if feature.markup_in_rates not in {None, feature.markup}:
        return f"its rates include {feature.markup_in_rates:.15g}%: {cure}"
    code = f"{feature.code}_{REPORTED_COST}"
    if not any(one.metric == code and {one.rate_of({}), *one.rates.values()} == {1} for one in feature.draws):
        return f"no metric {code} draws on it at the rate 1: {cure}"
    if any(one.code == code and (one.places or not one.aggregation.has_values) for one in metrics):
        return f"the metric {code} can't hold costs: make it a sum without decimals"
    counting = {draw.metric for draw in draws_by_kind(feature).values()}
    for draw in feature.draws:
        is_added_kind = draw.by == PRICED_AS and draw.metric.startswith(f"{feature.code}_")
        is_free = draw.by == PRICED_AS and draw.rates.get(REPORTED) == 0
        if (is_added_kind or draw.metric in counting) and not is_free and draw.metric != code:
            return f'the draw of {draw.metric} lacks the rate "{REPORTED}" = 0 by {PRICED_AS}: {cure}'
    return ""


def corrected_variant(properties: Mapping[str, str], model: str, draw: Draw) -> str | None:
    """Return the `priced_as` of an event that is corrected to another model; None if it stays.

    The new variant keeps as many words of the event's tier as the new model has rates for. It gets the
    highest threshold that the event's input is known to exceed. For example,
    `large priority us >272000` may become `small priority >200000`.
    """
    name, former = properties.get(PRICED_AS), properties.get(MODEL)
    if draw.by != PRICED_AS or name is None or name == REPORTED or model == former:
        return None
    old = variant_of(name, former) if former else None
    if old is None and draw.else_by == MODEL:  # `priced_as` names another model than `model` does
        old = variant_of(name, name.partition(" ")[0])
    if old is None:
        return None
    words = old.tier.split()
    fitting = [
        ([word in one.tier.split() for word in words], one.above, one.name)
        for key in draw.rates
        if (one := variant_of(key, model)) and one.above <= old.above and set(one.tier.split()) <= set(words)
    ]
    return max(fitting)[-1] if fitting else model
