"""The lower of several draws."""

import itertools
import random

import pytest

from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import BackdatingStep, Found
from tallymark_protocol.model import Draw, Feature
from tallymark_protocol.rules.rate_names import RateNames
from tallymark_store.corrections.rates.listing import rate_cuts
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


def cuts_of(old, stored, new):
    step = BackdatingStep(0, 0, Feature("f", [new]), Found(), 0)
    return {one.value: one.former for one in rate_cuts(step, Feature("f", [stored]), [(old, new)])}


def by_variant(rates, otherwise=50):
    return Draw("m", by="priced_as", else_by="model", rates=rates, otherwise=otherwise)


def test_every_rate_that_gets_lower_is_listed_with_its_highest_former_rate():
    rng = random.Random(2)
    for _ in range(150):
        old, new, expected = lower_of(any_draw(rng), any_draw(rng)), any_draw(rng), {}
        for event in sorted(EVENTS, key=old.rate_of):
            if new.rate_of(event) < old.rate_of(event):
                listed = (event[key] for key in new.dimensions if event[key] in new.rates)
                expected[next(listed, "otherwise" if new.by else "all")] = old.rate_of(event)
        assert cuts_of(old, new, new) == expected


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("x", [1, 2, 1, 50, 50, 50]),
        ("m:x", [1, 50, 1, 50, 50, 50]),
        ("x priority", [50, 2, 50, 50, 50, 50]),
        ("otherwise", [50, 50, 50, 50, 4, 50]),
        ("(otherwise)", [50, 50, 50, 50, 50, 5]),
    ],
)
def test_a_name_chooses_its_variants_and_the_events_that_fall_back_to_it(name, expected):
    new = by_variant({"x": 1, "x priority": 2, "x-mini": 3, "otherwise": 4}, 5)
    lowest = lower_of(by_variant({}), *RateNames(Feature("f", [new])).ceilings([name]))
    events = [{"priced_as": one, "model": "x"} for one in ("x", "x priority", "new", "x-mini", "otherwise")]
    assert [lowest.rate_of(one) for one in (*events, {})] == expected


@pytest.mark.parametrize(
    ("change", "only"), [({"y": 1, "y flex": 1}, ["y"]), ({"x": 1}, ["m:x"]), ({"x": 11}, [])]
)
def test_a_refusal_suggests_names_that_leave_the_earlier_cut_out(change, only):
    old, stored = {"x": 10, "x flex": 5}, {"x": 10, "x flex": 4}
    with pytest.raises(InvalidRequestError, match="m:x flex from 5 to 4") as refused:
        cuts_of(*map(by_variant, (old, stored, stored | change)))
    assert refused.value.details["only"] == only


def test_a_new_tier_is_a_raise_and_a_new_model_below_otherwise_is_none():
    def draw(**rates):
        return Draw("m", by="priced_as", else_by="model", rates={"small": 1, **rates}, otherwise=50)

    assert not has_higher_rate(draw(medium=20), than=draw())
    assert has_higher_rate(draw(huge=60), than=draw())
    assert has_higher_rate(draw(**{"small priority": 2}), than=draw())
