"""The JSON documents for an adjustment and for a total that a correction changes."""

from __future__ import annotations

from typing import Any

import msgspec

from tallymark import Adjustment
from tallymark_documents.fields.conversion import convert
from tallymark_documents.fields.kinds import Interval, MetricCode, TextOrNull, Timestamp, Units
from tallymark_documents.plan_lines import PlanLine


class ChangeOut(msgspec.Struct, frozen=True, kw_only=True):
    """An account's total for one billing period, before and after a correction."""

    account: str
    metric: MetricCode
    period: Interval
    before: Units | None  # Null if there is no total, such as the maximum of no events.
    after: Units | None
    difference: Units
    events: int  # The change in the number of events.
    is_sealed: bool  # True: the line is closed or sealed, so the change is an adjustment.


class AdjustmentOut(ChangeOut, frozen=True, kw_only=True):
    """A change to a line of a closed bill."""

    id: str
    correction: str
    is_revert: bool
    created_at: Timestamp | None
    settled_by: str | None  # `bill`, `sender`, `credit_note` or `invoice`; null while the adjustment is open.
    reference: TextOrNull
    # The differences of the bill's plan lines: of a feature, or for the metric `tallymark.plans` of
    # quantities.
    plans: list[PlanLine]


def adjustment_document[Document: msgspec.Struct](
    kind: type[Document], found: Adjustment, decimals: int | None, **given: Any
) -> Document:
    """Return an adjustment as an `AdjustmentOut` or its subclass. `given` is as in `convert`."""
    change = msgspec.structs.asdict(convert(ChangeOut, found.change, decimals))
    return convert(kind, found, decimals, **change, **given)
