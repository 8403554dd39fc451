"""Random rates of the feature, and their draws as the SDK has them."""

from __future__ import annotations

import random

from tallymark import Draw

from .model import COUNT, MEMBERS, MODELS, OTHERWISE, Rates


def draw_rates(rng: random.Random, *, has_count: bool) -> Rates:
    """Return one rate for all events, or rates by model, by member, or by both. A value may be free."""
    listed = rng.choice(((), MODELS, MODELS, MODELS[:1], MEMBERS, (MODELS[1], *MEMBERS)))
    rates = {value: rng.randint(0, 5) for value in listed} | {OTHERWISE: rng.randint(1, 5)}
    return rates | ({COUNT: rng.randint(1, 30)} if has_count else {})


def draws_of(rates: Rates) -> list[Draw]:
    """Return the draws that have some rates."""
    listed = {value: rates[value] for value in (*MODELS, *MEMBERS) if value in rates}
    keys = [key for key, values in (("model", MODELS), ("member", MEMBERS)) if listed.keys() & values]
    by, else_by, *_ = *keys, None, None
    otherwise = rates.get(OTHERWISE, 1)
    draw = (
        Draw("sum", by=by, else_by=else_by, rates=listed, otherwise=otherwise)
        if by
        else Draw("sum", otherwise)
    )
    return [draw, Draw(COUNT, rates[COUNT])] if COUNT in rates else [draw]
