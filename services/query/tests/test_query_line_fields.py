"""Each field of a bill's line has a role, and reviews treat the field as its role says."""

import re

import msgspec
import pytest
from msgspec.structs import asdict, replace

from tallymark_protocol import messages
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.messages import (
    BillInfo,
    FeatureContribution,
    FeatureLine,
    GroupValue,
    Lines,
    LineSource,
    PlanLine,
    Row,
    Stats,
    UsageContribution,
    UsageLine,
)
from tallymark_protocol.messages.line_fields import Added, Description, FieldMark, LineKey, fields_with
from tallymark_protocol.model import AggType
from tallymark_query.bills.differences import due_adjustments

ROLES = (FieldMark.KEY, FieldMark.QUANTITY, FieldMark.DESCRIPTION)
# How many fields each type had when its fields got roles. Stored lines may lack all further fields.
FIRST_FIELDS = {
    "AdjustmentInfo": 7,
    "AdjustmentLine": 14,
    "FeatureLine": 8,
    "FeatureContribution": 6,
    "PlanLine": 11,
    "TotalChange": 9,
    "UsageLine": 8,
    "UsageContribution": 4,
}
KINDS = sorted({*FIRST_FIELDS, *filter(re.compile(r".(Line|Contribution)$").search, vars(messages))})

wide = int128.to_bytes
SOURCES = {
    uid: LineSource(uid, f"code{uid}", AggType.SUM, is_feature=uid > 2, keys=["region"] * (uid <= 2))
    for uid in (1, 2, 3, 4)
}
STATS = Stats(1, wide(120))
USAGE = UsageLine(1, 0, 30, STATS, groups=[Row(STATS, 0, [GroupValue(0, "eu")])])
FEATURE = FeatureLine(3, 0, 30, wide(100), wide(20))
PLAN = PlanLine("pro", 1, 0, 30, features=[FEATURE])
# For each field, a value that the lines above don't have. A new field needs one, too.
OTHER = {
    "start_ns": 1,
    "end_ns": 29,
    "is_sealed": True,
    "stats": Stats(2, wide(125)),
    "groups": [Row(STATS, 0, [GroupValue(0, "us")])],
    "is_corrected": True,
    "included": wide(99),
    "over": wide(25),
    "hard": 5,
    "debt_incurred": 4,
    "debt_paid": 3,
    "plan": "team",
    "version": 2,
    "quantity": 3,
    "is_trial": True,
    "is_default": True,
    "features": [],
    "account_id": 8,
    "account": "acme",
    "term": "year",
    (UsageLine, "uid"): 2,
    (UsageLine, "contributions"): [UsageContribution(8, "acme", STATS, [(0, 30)])],
    (FeatureLine, "uid"): 4,
    (FeatureLine, "contributions"): [FeatureContribution(8, "acme", 0, 30, wide(100), wide(20))],
}
# By place in a bill: a line, and the lines of a bill that has another line in its place.
PLACES = {
    "usage": (USAGE, lambda line: Lines([line], [FEATURE], [PLAN])),
    "feature": (FEATURE, lambda line: Lines([USAGE], [line], [PLAN])),
    "plan": (PLAN, lambda line: Lines([USAGE], [FEATURE], [line])),
    "feature of a plan": (FEATURE, lambda line: Lines([USAGE], [FEATURE], [replace(PLAN, features=[line])])),
}


def review(closed, present, earlier=()):
    bill = BillInfo(7, 0, 0, 30, "closed", closed.usage, closed.features, plans=closed.plans, present=present)
    return list(due_adjustments(replace(bill, adjustments=list(earlier)), SOURCES, has_groups=True))


@pytest.mark.parametrize("name", KINDS)
def test_each_field_is_part_of_the_key_or_a_quantity_or_a_description(name):
    kind = getattr(messages, name)
    declared = [field for role in ROLES for field in fields_with(kind, role)]
    assert sorted(declared) == sorted(kind.__struct_fields__), "give each field one role of `line_fields.py`"
    assert fields_with(kind, FieldMark.KEY)


@pytest.mark.parametrize("name", KINDS)
def test_a_new_field_says_that_stored_lines_lack_it(name):
    kind = getattr(messages, name)
    new = {field.name: field.default for field in msgspec.structs.fields(kind)[FIRST_FIELDS[name] :]}
    assert new == dict.fromkeys(fields_with(kind, FieldMark.ADDED)), "declare it as `Added[…] = None`"
    if kind is not PlanLine:  # an adjustment names any other line by its metric and period alone
        assert new.keys().isdisjoint(fields_with(kind, FieldMark.KEY)), "only a plan line's key can grow"


@pytest.mark.parametrize("place", PLACES)
def test_a_review_adjusts_keys_and_quantities_but_no_description_and_no_field_that_was_not_stored(place):
    line, lines_with = PLACES[place]
    kind = type(line)
    added = fields_with(kind, FieldMark.ADDED)
    # A plan's part of a feature has the period of the feature's line, and no debt.
    of_whole_line = {"start_ns", "end_ns", "debt_incurred", "debt_paid"}
    for name in set(kind.__struct_fields__) - (of_whole_line if "of a plan" in place else set()):
        value = OTHER[kind, name] if (kind, name) in OTHER else OTHER[name]
        stored, changed = lines_with(line), lines_with(replace(line, **{name: value}))
        if name in added:
            assert review(stored, changed) == [], name
            stored = lines_with(replace(line, **{name: type(value)()}))
        assert bool(review(stored, changed)) != (name in fields_with(kind, FieldMark.DESCRIPTION)), name


class LaterPlanLine(PlanLine, frozen=True):
    currency: Added[LineKey[str | None]] = None
    note: Added[Description[str | None]] = None


def later(line, currency="EUR", note="new"):
    return LaterPlanLine(**asdict(line) | {"currency": currency, "note": note})


def stored_earlier(line):
    return msgspec.msgpack.decode(msgspec.msgpack.encode(line), type=LaterPlanLine)


def plans(*lines):
    return Lines([], [FEATURE], list(lines))


def seats(adjustments):
    return [(line.quantity, line.currency) for one in adjustments for line in one.plans]


def test_a_line_that_was_stored_without_new_fields_is_the_line_that_has_them():
    assert review(plans(stored_earlier(PLAN)), plans(later(PLAN))) == []
    assert review(plans(later(PLAN)), plans(stored_earlier(PLAN))) == []  # an older store computes the line


def test_a_new_key_field_does_not_cut_a_line_that_was_stored_without_it():
    first = replace(PLAN, end_ns=10, features=[replace(FEATURE, included=wide(40), over=wide(0))])
    second = replace(PLAN, start_ns=10, features=[replace(FEATURE, included=wide(60))])
    assert review(plans(stored_earlier(PLAN)), plans(later(first), later(second, "USD"))) == []


def test_a_new_key_field_tells_lines_apart_once_they_are_stored_with_it():
    bare = replace(PLAN, features=[])
    assert seats(review(plans(later(bare)), plans(later(bare, "USD")))) == [(-1, "EUR"), (1, "USD")]
    assert review(plans(later(bare)), plans(later(bare, note="other"))) == []


def test_lines_with_and_without_new_fields_cancel_out_across_adjustments():
    closed, three = plans(stored_earlier(PLAN)), plans(later(replace(PLAN, quantity=3)))
    first = review(closed, three)
    assert seats(first) == [(-1, None), (3, "EUR")]
    assert review(closed, three, first) == []
    second = review(closed, plans(later(PLAN)), first)
    assert seats(second) == [(-3, "EUR"), (1, "EUR")]
    assert review(closed, plans(later(PLAN)), first + second) == []
