"""The JSON document for a bill and its lines. Most fields are those of the SDK's types."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any

import msgspec

import tallymark
from tallymark_documents import values
from tallymark_documents.adjustments import AdjustmentOut, adjustment_document
from tallymark_documents.amounts import UnitName
from tallymark_documents.fields.conversion import convert
from tallymark_documents.fields.kinds import Count, MetricCode, TextOrNull, Total, converted_by
from tallymark_documents.fields.mirrors import mirrors
from tallymark_documents.plan_lines import PlanLine
from tallymark_protocol.messages import BillState


def _shown(group: dict[str, Any], _decimals: int | None = None) -> dict[str, Any]:
    return {key: values.shown_group(value) for key, value in group.items()}


class GroupTotal(msgspec.Struct, frozen=True):
    """The total for one combination of dimension values."""

    # The value by dimension; null: the property is missing; {"other": true}: undeclared values.
    group: Annotated[dict[str, Any], converted_by(_shown)]
    total: Total


class UsageShare(msgspec.Struct, frozen=True):
    """One joined account's part of a line."""

    account: str
    total: Total
    count: Count


@mirrors(tallymark.UsageLine)
class UsageLine(msgspec.Struct):
    """The usage of a metric."""

    metric: MetricCode
    total: Total
    count: Count
    groups: list[GroupTotal] | None  # Null if not requested or unknown.
    accounts: list[UsageShare]


@mirrors(tallymark.FeatureUsage, without=["feature"])
class FeatureShare(msgspec.Struct):
    """An account's usage of a feature in one billing month: `included` and `over` add up to `used`."""


@mirrors(tallymark.FeatureLine)
class FeatureLine(FeatureShare):
    """The use of a feature."""

    feature: str
    accounts: list[FeatureShare]
    unit: UnitName


@mirrors(tallymark.AdjustmentLine, without=["change", "settled_at"])
class AdjustmentLine(AdjustmentOut, frozen=True):
    """A change of an earlier bill's line.

    For a feature, `before`, `after` and `difference` are those of its overage.
    """

    feature: TextOrNull  # Null if a metric's line is adjusted.
    groups: (
        list[GroupTotal] | None
    )  # The difference for each combination of dimension values; null if unknown.
    unit: UnitName


@mirrors(tallymark.Bill)
class BillDocument(msgspec.Struct):
    """An account's quantities for one of its billing periods, without prices."""

    state: BillState
    plans: list[PlanLine]
    usage: list[UsageLine]
    features: list[FeatureLine]
    adjustments: list[AdjustmentLine]


def bill_document(
    bill: tallymark.Bill, unit_name: Callable[[str], str | None], *, is_for_customer: bool = False
) -> BillDocument:
    """Return a bill for JSON; `unit_name` returns that of a feature.

    A customer doesn't get the names of corrections.
    """
    features = [convert(FeatureLine, line, unit=unit_name(line.feature)) for line in bill.features]
    adjustments = [
        adjustment_document(
            AdjustmentLine,
            line,
            line.decimals,
            correction="" if is_for_customer else line.correction,
            groups=line.groups and [GroupTotal(_shown(group), f"{total:f}") for group, total in line.groups],
            unit=unit_name(line.feature),
        )
        for line in bill.adjustments
    ]
    return convert(BillDocument, bill, features=features, adjustments=adjustments)
