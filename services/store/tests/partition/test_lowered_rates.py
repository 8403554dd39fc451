"""The lower of several draws."""

import itertools
import random

from tallymark_protocol.model import Draw
from tallymark_store.ledger.features.lowered_rates import has_higher_rate, lower_of

EVENTS = [dict(zip("xyz", values, strict=True)) for values in itertools.product("abcd", repeat=3)]


def any_draw(rng):
    if rng.random() < 0.2:
        return Draw("m", rng.randint(1, 5))
    by, else_by = rng.sample("xyz", 2) if rng.random() < 0.3 else "xy"
    rates = {value: rng.randint(0, 5) for value in rng.sample("abc", rng.randint(0, 3))}
    return Draw("m", by=by, else_by=rng.choice([else_by, None]), rates=rates, otherwise=rng.randint(0, 5))


def test_every_event_gets_its_lowest_rate_and_a_repeat_changes_nothing():
    rng = random.Random(1)
    for _ in range(150):
        draws = [any_draw(rng) for _ in range(3)]
        lowest = lower_of(lower_of(draws[0], draws[1]), draws[2])
        assert all(lowest.rate_of(one) == min(draw.rate_of(one) for draw in draws) for one in EVENTS)
        assert all(lower_of(lowest, draw) is lowest for draw in draws)


def test_a_new_tier_is_a_raise_and_a_new_model_below_otherwise_is_none():
    def draw(**rates):
        return Draw("m", by="priced_as", else_by="model", rates={"small": 1, **rates}, otherwise=50)

    assert not has_higher_rate(draw(medium=20), than=draw())
    assert has_higher_rate(draw(huge=60), than=draw())
    assert has_higher_rate(draw(**{"small priority": 2}), than=draw())
