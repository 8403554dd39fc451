"""The JSON documents for an adjustment and for a total that a correction changes."""

from __future__ import annotations

from typing import Any

import msgspec

from tallymark import Adjustment, TotalChange
from tallymark_documents import values
from tallymark_documents.periods import interval
from tallymark_documents.plan_lines import PlanLine, plan_line
from tallymark_documents.usage import Interval


class ChangeOut(msgspec.Struct, frozen=True, kw_only=True):
    """An account's total for one billing period, before and after a correction."""

    account: str
    metric: str
    period: Interval
    before: str | None
    after: str | None
    difference: str
    events: int  # The change in the number of events.
    is_sealed: bool  # True: the line is closed or sealed, so the change is an adjustment.


class AdjustmentOut(ChangeOut, frozen=True, kw_only=True):
    """A change to a line of a closed bill."""

    id: str
    correction: str
    is_revert: bool
    created_at: str | None
    settled_by: str | None  # `bill`, `sender`, `credit_note` or `invoice`; null while the adjustment is open.
    reference: str | None
    # The differences of the bill's plan lines: of a feature, or for the metric `tallymark.plans` of
    # quantities.
    plans: list[PlanLine]


def change_fields(change: TotalChange, decimals: int | None) -> dict[str, Any]:
    """Return the fields of `ChangeOut`."""
    totals = {"before": change.before, "after": change.after, "difference": change.difference}
    return (
        {name: values.shown_amount(total, decimals) for name, total in totals.items()}
        | {"account": change.account, "metric": change.metric_code, "period": interval(change.period)}
        | {"events": change.events, "is_sealed": change.is_sealed}
    )


def adjustment_fields(one: Adjustment, decimals: int | None) -> dict[str, Any]:
    """Return the fields of `AdjustmentOut`."""
    return change_fields(one.change, decimals) | {
        "id": one.id,
        "correction": one.correction,
        "is_revert": one.is_revert,
        "created_at": values.shown_instant(one.created_at),
        "settled_by": one.settled_by,
        "reference": one.reference or None,
        "plans": [*map(plan_line, one.plans)],
    }
