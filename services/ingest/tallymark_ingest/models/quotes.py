"""Prices the most that a model call can use. Pure."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Collection, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from tallymark_ingest.models.rates import Rates, draw_checksum
from tallymark_ingest.models.requests import ANY_MODEL, ModelRequest, Terms
from tallymark_ingest.models.tiers import ENDPOINT_REGIONS, Tier
from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import ModelQuote, ModelQuoteGet
from tallymark_protocol.rules.missing_rates import CALLS
from tallymark_protocol.rules.model_calls import (
    ALL_KINDS,
    CACHE_READ,
    CACHE_WRITE,
    COUNTS_AS,
    FEE_KINDS,
    INPUT,
    KINDS,
    LONG_CACHE_WRITE,
    OUTPUT,
    REQUEST_FEES,
    base_kind,
    variant_name,
)


class Reservation(NamedTuple):
    """The most that a request can cost."""

    amount: int
    by_model: dict[str, int]  # the most that each of the request's models can cost
    terms: Terms


def reservation_for(rates: Rates, request: ModelRequest) -> Reservation:
    """Return the most that a request can cost, with the most expensive model that it allows.

    Raises:
        InvalidRequestError: the feature can't count the call, or has no rate for it.
    """
    terms, most = request.terms, request.most
    rates.check(terms.models[0])
    # The provider may serve the call in the standard tier instead.
    service, speed, region = terms.tier
    regions = ENDPOINT_REGIONS.get(region, [region])
    tiers = {str(Tier(*words)) for words in itertools.product([service, ""], [speed, ""], [*regions, ""])}
    # If the provider reports the cost, the request's tiers and tools need no rate.
    is_reported = request.may_report_cost and rates.feature.markup is not None
    required = str(terms.tier._replace(region="") if region in ENDPOINT_REGIONS else terms.tier)

    def cost(name: str, most: Mapping[str, int], *, is_strict: bool) -> int:
        if name == ANY_MODEL:
            costs = [cost(terms.models[0], most, is_strict=False)]
            for model in rates.models():
                with contextlib.suppress(InvalidRequestError):  # such as a model of embeddings
                    costs.append(cost(model, most, is_strict=False))
            return max(costs)
        model = rates.rated_name(name)
        if is_strict:
            _check_rates(rates, model, required, most)
        else:
            _check_rates(rates, model, "", most.keys() & {OUTPUT})
        return _most(rates, model, tiers, most, has_media=terms.unmeasured > 0)

    deployments = [terms.deployment] if terms.deployment and rates.lists(terms.deployment) else []
    own = {
        name: cost(name, most, is_strict=not is_reported) for name in [*request.alternatives, *deployments]
    }
    # A further model also reads the output of the first model.
    longer = {**most, INPUT: most[INPUT] + most.get(OUTPUT, 0)}
    further = {
        name: times * cost(name, longer, is_strict=False) for name, times in request.further_models.items()
    }
    by_model = {
        rates.rated_name(name): min(own.get(name, 0) + further.get(name, 0), limits.VALUE_MAX)
        for name in terms.models
    }
    names = {*by_model, terms.deployment}
    draws = tuple(draw_checksum(draw, names) for draw in rates.feature.draws)
    return Reservation(
        min(max(own.values()) + sum(further.values()), limits.VALUE_MAX),
        by_model,
        replace(terms, models=list(by_model), listed=rates.listed, draws=draws, markup=rates.feature.markup),
    )


def quote(rates: Rates, call: ModelQuoteGet) -> ModelQuote:
    """Return the most that a call can cost, for a caller that reserves and settles by itself.

    Raises:
        InvalidRequestError: the feature can't count the call, or has no rate for it.
    """
    if not call.most.keys() <= set(KINDS) or not all(
        0 <= one <= limits.VALUE_MAX for one in call.most.values()
    ):
        raise InvalidRequestError(f"most has whole numbers from 0, for some of: {', '.join(KINDS)}")
    rates.check(call.model)
    _check_rates(rates, call.model, call.tier, [kind for kind, count in call.most.items() if count])
    metrics = {kind: draw.metric for kind, draw in rates.draws.items() if kind in KINDS}
    for kind in (CACHE_READ, CACHE_WRITE, LONG_CACHE_WRITE):
        metrics.setdefault(kind, metrics[COUNTS_AS[kind]])
    return ModelQuote(
        amount=min(_most(rates, call.model, {call.tier}, call.most, has_media=False), limits.VALUE_MAX),
        metrics=metrics,
        variants=rates.variants(call.model),
        decimals=rates.decimals,
        unit=rates.feature.unit.name if rates.feature.unit else "",
    )


def _check_rates(rates: Rates, model: str, tier: str, kinds: Collection[str]) -> None:
    """Refuse a call that needs a missing rate.

    The cache's rates are always needed, because a provider may use its cache without being asked.
    """
    variant = variant_name(model, tier)
    if not rates.own(INPUT, model, variant) or (rates.has_variants and not rates.lists(model)):
        raise rates.refusal(rates.missing(CALLS, model, tier if rates.lists(model) else ""))
    for kind in (CACHE_READ, CACHE_WRITE, *kinds):
        find = rates.own if kind in KINDS and kind in rates.draws else rates.nearest
        if not find(kind, model, variant):
            raise rates.refusal(rates.missing(kind if kind in KINDS else base_kind(kind), model, tier))


def _most(
    rates: Rates, model: str, tiers: Collection[str], most: Mapping[str, int], *, has_media: bool
) -> int:
    """Return the most that a call can cost in any variant: input and output at their highest rates."""
    possible = [
        one.name for one in rates.variants(model) if one.tier in tiers and one.above < most.get(INPUT, 0)
    ]
    kinds = [
        kind
        for kind in ALL_KINDS
        if kind in rates.draws
        # A provider writes a long-lived cache entry only if the request asks for it.
        and (kind != LONG_CACHE_WRITE or most.get(kind))
        and (has_media or kind in KINDS or base_kind(kind) != INPUT)
    ]

    def cost(variant: str) -> int:
        amount = 0
        for base in (INPUT, OUTPUT):
            found = (rates.own(kind, model, variant) for kind in kinds if base_kind(kind) == base)
            amount += most.get(base, 0) * max((one.amount for one in found if one), default=0)
        for kind in most.keys() & FEE_KINDS:
            fee = rates.nearest(kind, model, variant) or rates.unchecked(base_kind(kind), model, variant)
            amount += most[kind] * (fee.amount if fee else 0)
        fee = rates.own(REQUEST_FEES, model, variant)
        return amount + (fee.amount if fee else 0)

    return max(map(cost, possible or [model]))
