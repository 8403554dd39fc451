"""Turns the usage of a model call into events, by the model, the tier and the cost that its response names.

Pure. No usage is refused here, because the provider has done its work: usage without a rate gets the nearest
rate, and is listed as unrated.
"""

from __future__ import annotations

import itertools
import re
from collections import Counter

from tallymark.limits.reservations import Properties
from tallymark_ingest.models.rates import Rate, Rates, applies_to, draw_checksum
from tallymark_ingest.models.requests import Terms
from tallymark_ingest.models.responses import ModelResponse, Step
from tallymark_ingest.models.tiers import ENDPOINT_REGIONS, Tier
from tallymark_protocol.limits import VALUE_MAX
from tallymark_protocol.messages import ModelVariant
from tallymark_protocol.rules.missing_rates import CALLS, MissingRate
from tallymark_protocol.rules.model_calls import (
    COUNTS_AS,
    ESTIMATED,
    INPUT,
    KINDS,
    MODEL,
    OUTPUT,
    REPORTED,
    REPORTED_COST,
    REQUEST_FEES,
    base_kind,
    variant_name,
)

_BEDROCK_PREFIX = re.compile(r"([a-z-]+\.)?anthropic\.")  # the prefix says in which regions the model runs


class PricedCall:
    """The events of a call. `ended_ns` is when the call ended, if its settlement has waited in a queue.

    The ledger prices an event by the rates of the event's time, but a gateway knows only the present rates. A
    queued call therefore keeps its earlier time and markup only if all rates that it uses existed at its
    reservation. Otherwise its events get the present time.

    Attributes:
        time_ns: of the events; None: now.
        used: the values, by metric and properties.
        unrated: the counts that had no rate.
    """

    def __init__(self, rates: Rates, terms: Terms, response: ModelResponse, ended_ns: int | None) -> None:
        self._rates, self._terms, self._response = rates, terms, response
        self._price(ended_ns)
        if ended_ns is not None and terms.listed != rates.listed and not all(map(self._existed, self._drawn)):
            self._price(None)

    def _price(self, time_ns: int | None) -> None:
        self.time_ns = time_ns
        self.used = Counter[str | tuple[str, Properties]]()
        self.unrated = Counter[MissingRate]()
        self._drawn: list[Rate] = []
        if not self._add_reported_cost():
            for step in self._response.steps:
                self._add_step(step)

    def _existed(self, rate: Rate) -> bool:
        """Return whether the terms prove that a rate of this name existed at the time of the reservation."""
        draw, models = rate.draw, {*self._terms.models, self._terms.deployment}
        name = rate.properties.get(draw.by or "", "")
        return applies_to(draw, name, models) and draw_checksum(draw, models) in self._terms.draws

    def _add_reported_cost(self) -> bool:
        """Add the reported cost, and the tokens at the rate 0. Return False if rates price the call."""
        rates, (steps, _, _, cost) = self._rates, self._response
        markup = rates.feature.markup if self.time_ns is None else self._terms.markup
        if cost is None or markup is None:
            return False
        name, model, _ = self._model_of(steps[-1])
        if (rate := rates.unchecked(REPORTED_COST, model, steps[-1].model or model)) is None:
            return False
        self._add(rate, name, rates.marked_up(cost, markup))
        for step in steps:
            for kind, count in (+step.counts).items():
                is_special = kind not in KINDS and not rates.own(kind, model, model)
                free = rates.nearest(COUNTS_AS.get(kind, kind) if is_special else kind, model, REPORTED)
                if free is not None and not free.amount:
                    self._add(free, name, count)
        return True

    def _add_step(self, step: Step) -> None:
        rates = self._rates
        name, model, unlisted = self._model_of(step)
        variant, tier = self._variant_of(model, step.prompt_tokens)
        is_withdrawn = rates.own(INPUT, model, model) is None
        # The model's rates were removed during the call, so the events get the time of the reservation.
        if is_withdrawn:
            self.time_ns = self._terms.reserved_ns or None
        if unlisted or is_withdrawn:
            self.unrated[rates.missing(CALLS, unlisted or model, "", variant.name)] = 1
        elif tier != variant.tier:
            self.unrated[rates.missing(CALLS, model, tier, variant.name)] = 1
        for kind, count in (+step.counts).items():
            rate = rates.nearest(kind, model, variant.name)
            if rate is None and is_withdrawn:
                rate = rates.unchecked(kind, model, model) if kind in KINDS else None
                rate = rate or rates.unchecked(base_kind(kind), model, model)
            if rate is None and base_kind(kind) in {INPUT, OUTPUT}:  # the tier lacks some of its rates
                rate = rates.unchecked(base_kind(kind), model, variant.name)
                self.unrated[rates.missing(base_kind(kind), model, variant.tier, model if rate else "")] += (
                    count
                )
            elif rate is None:
                self.unrated[rates.missing(base_kind(kind), model)] += count
            elif rate.kind != kind:
                missing = rates.missing(kind, model, variant.tier, rate.kind)
                # A fallback is listed only if the kind has a separate price, in the price table or in the
                # feature.
                if missing.provider or (kind in KINDS and kind in rates.draws):
                    self.unrated[missing] += count
            if rate is not None:
                self._add(rate, name, count)
        if step is self._response.steps[-1] and (fee := rates.own(REQUEST_FEES, model, variant.name)):
            self._add(fee, name, 1)

    def _add(self, rate: Rate, name: str, value: int) -> None:
        """Add an event. Its `model` is the request's name, which caps use, unless that changes the rate."""
        properties = dict(rate.properties)
        if rate.draw.rate_of({**properties, MODEL: name}) == rate.amount:
            properties[MODEL] = name
        if rate.kind in self._response.estimated:
            properties[ESTIMATED] = "true"
        if value:
            self._drawn.append(rate)
            key = rate.draw.metric, tuple(sorted(properties.items()))
            self.used[key] = min(self.used[key] + value, VALUE_MAX)

    def _model_of(self, step: Step) -> tuple[str, str, str]:
        """Return three names for a step's model.

        They are the name in the request, the model whose rates apply, and the name in the response if that
        model has no rates (else "").
        """
        rates, terms, answered = self._rates, self._terms, step.model.removeprefix("models/")
        first = terms.models[0]
        asked = terms.deployment if terms.deployment and rates.lists(terms.deployment) else first
        # Bedrock's response names the model without the profile or the prefix, on which the price depends.
        if not answered or (first.startswith("arn:") and "prompt-router" not in first):
            return first, asked, ""
        if name := rates.asked_as(answered, terms.models):
            return name, name, ""
        if prefix := _BEDROCK_PREFIX.match(first):
            answered = prefix[0] + answered
            model = rates.asked_as(answered, [one for one in rates.models() if one.startswith(prefix[0])])
        else:
            model = asked if rates.is_alias(asked, answered) else rates.model_for(answered)
        return first, model or asked, "" if model else answered

    def _variant_of(self, model: str, prompt_tokens: int) -> tuple[ModelVariant, str]:
        """Return the variant that prices a step, and the tier that has served it."""
        rates, asked, named = self._rates, self._terms.tier, self._response.tier
        by_tier = {one.tier: one for one in rates.variants(model) if one.above < prompt_tokens}
        if not by_tier:
            return ModelVariant(variant_name(model), "", -1), ""
        if not named.region and (words := ENDPOINT_REGIONS.get(asked.region)):
            priced = (word for word in words if word in by_tier or rates.missing(CALLS, model, word).provider)
            named = named._replace(region=next(priced, ""))

        def price(tier: Tier) -> int:
            variant = by_tier.get(str(tier))
            found = (variant and rates.own(kind, model, variant.name) for kind in (INPUT, OUTPUT))
            return sum(one.amount if one else -1 for one in found)

        # If the response names no tier, the server may have ignored the requested tier. The dearer of the
        # requested tier and the standard tier then applies.
        options = (
            [wanted, ""] if word is None and wanted else [word]
            for wanted, word in zip(asked, named, strict=True)
        )
        served = max(itertools.starmap(Tier, itertools.product(*options)), key=price)
        # If that tier has no rates, fall back word by word: first to the request's word, then to the
        # standard.
        nearest = itertools.product(*([word, wanted, ""] for wanted, word in zip(asked, served, strict=True)))
        tier = next((text for words in nearest if (text := str(Tier(*words))) in by_tier), min(by_tier))
        return by_tier[tier], str(served)
