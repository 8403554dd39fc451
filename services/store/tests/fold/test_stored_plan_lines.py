"""A new field of a plan line changes no digest of the lines that were logged without it."""

import msgspec

from tallymark_protocol.messages import (
    AdjustmentLine,
    FeatureLine,
    PlanLine,
    Settlement,
    TotalChange,
)
from tallymark_protocol.messages.line_fields import Added, Description, stored_form
from tallymark_store.fold.billing.adjustments import Adjustments
from tallymark_store.fold.billing.bills import Bills
from tallymark_store.fold.billing.corrections import Corrections
from tallymark_store.fold.billing.frozen_plan_lines import freeze
from tallymark_store.fold.month_records import MonthRecords

# A line as a log of format 13 has it.
LOGGED = [
    "pro",
    1,
    1,
    30,
    1,
    False,
    False,
    [[3, 1, 30, bytes(16), bytes(16), 0, False, None]],
    None,
    "",
    "month",
]


class LaterFeatureLine(FeatureLine, frozen=True):
    remark: Added[Description[str | None]] = None


class LaterPlanLine(PlanLine, frozen=True):
    features: list[LaterFeatureLine] | None = None
    remark: Added[Description[str | None]] = None


def decoded(kind):
    return msgspec.msgpack.decode(msgspec.msgpack.encode(LOGGED), type=kind)


def state_with(line):
    """Return what digests cover of a frozen line, of a settled adjustment, and of an open adjustment."""
    frozen, settled, bills = MonthRecords(), MonthRecords(), Bills()
    freeze(frozen, 7, 30, [line])
    change = TotalChange(7, "tallymark.plans", 1, 30, None, None, 0, is_sealed=True)
    adjustments = [
        AdjustmentLine("", change, "", False, 0, settlement, plans=[line])
        for settlement in (Settlement("invoice", "A-1"), None)
    ]
    Adjustments(Corrections(), bills, settled, has_records=True).add(adjustments, (0, 1), 40)
    bills.flags.until_ns = 30
    return frozen.digest(), settled.digest(), bills.encoded()


def test_a_logged_line_keeps_its_fields():
    assert stored_form(decoded(PlanLine)) == stored_form(decoded(LaterPlanLine)) == LOGGED


def test_a_later_release_folds_a_logged_line_into_the_same_state():
    assert state_with(decoded(LaterPlanLine)) == state_with(decoded(PlanLine))


def test_a_new_field_with_a_value_is_stored():
    line = decoded(LaterPlanLine)
    states = zip(state_with(line), state_with(msgspec.structs.replace(line, remark="")), strict=True)
    assert [one == other for one, other in states] == [False] * 3
