"""Lists the rates that a backdating lowers, and refuses those that its caller may not mean. Pure."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from itertools import islice, product
from typing import Final

from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import BackdatingStep, RateCut
from tallymark_protocol.model import Draw, Feature
from tallymark_protocol.rules.rate_names import RateNames
from tallymark_store.ledger.features.lowered_rates import plain_draws

_SAMPLES_MAX: Final = 20_000  # events for each dimension; all pairs of 140 values fit
_NAMED_MAX: Final = 10  # rates in a refusal
_ONLY_CHARACTERS_MAX: Final = 1_200  # of the `only` that a refusal shows


def rate_cuts(step: BackdatingStep, stored: Feature, pairs: Sequence[tuple[Draw, Draw]]) -> list[RateCut]:
    """Return the rates that get lower, in order. `pairs` has each earlier draw with its new ceiling.

    Raises:
        InvalidRequestError: the step has no `only`, changes rates, and would date back others too.
    """
    names, present = RateNames(step.feature), {draw.metric: draw for draw in stored.draws}
    cuts: dict[tuple[str, str], RateCut] = {}
    unchanged = set()
    for old, new in pairs:
        for event in _sample_events(old, new):
            if (rate := new.rate_of(event)) >= (former := old.rate_of(event)):
                continue
            value = next((event[key] for key in new.dimensions if event.get(key) in new.rates), None)
            name = new.metric, names.label(new.metric, value)
            if name not in cuts or cuts[name].former < former:
                cuts[name] = RateCut(*name, former, rate)
            if draw := present.get(new.metric):
                listed = draw.rate_of({}) if value is None else draw.rates.get(value)
                if listed == rate == draw.rate_of(event):
                    unchanged.add(name)
    if unchanged and step.only is None and any(present.get(one.metric) != one for one in step.feature.draws):
        raise _refusal(names, [cuts[name] for name in sorted(unchanged)], cuts.keys() - unchanged)
    return [cuts[name] for name in sorted(cuts)]


def _sample_events(old: Draw, new: Draw) -> Iterator[dict[str, str]]:
    """Yield each listed value in each dimension, with as many of the others' dearest values as fit."""
    values = sorted({value for draw in (new, *plain_draws(old)) for value in draw.rates})
    keys = sorted({*old.dimensions, *new.dimensions})

    def dearest_first(key: str) -> list[str | None]:
        ranked = sorted(values, key=lambda value: -old.rate_of({key: value}))
        unlisted = next((value for value in ranked if value not in new.rates), None)
        return list(dict.fromkeys([None, unlisted, *ranked]))

    choices = {key: dearest_first(key) for key in keys}
    yield {}
    for key in keys:
        order = sorted(keys, key=key.__eq__)  # the last one varies fastest
        for chosen in islice(product(*(choices[one] for one in order)), _SAMPLES_MAX):
            yield {one: value for one, value in zip(order, chosen, strict=True) if value is not None}


def _refusal(
    names: RateNames, unchanged: list[RateCut], changed: set[tuple[str, str]]
) -> InvalidRequestError:
    too_wide = {name for cut in unchanged for name in names.of(cut.metric, cut.value)}
    only = sorted({min(names.of(*one), key=too_wide.__contains__) for one in changed})
    rates = ", ".join(
        f"{f'{cut.metric}:{cut.value}':.60} from {cut.former} to {cut.rate}" for cut in unchanged[:_NAMED_MAX]
    )
    if len(unchanged) > _NAMED_MAX:
        rates += f" and {len(unchanged) - _NAMED_MAX:,} more"
    if not only:
        cure = "It lowers no rate itself: omit `since`, or name those rates in `only`"
    elif len(json.dumps(only)) > _ONLY_CHARACTERS_MAX:
        only, cure = [], "Name the rates to date back in `only`"
    else:
        cure = f"To date back just what it changes, pass only={json.dumps(only, ensure_ascii=False)}"
    return InvalidRequestError(
        f"the update would also date back rates that it doesn't change: {rates}. {cure}",
        details={"only": only},
    )
