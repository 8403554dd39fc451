"""The JSON document for a bill and its lines."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal

import msgspec

import tallymark
from tallymark_documents import values
from tallymark_documents.adjustments import AdjustmentOut, adjustment_fields
from tallymark_documents.amounts import UnitName
from tallymark_documents.periods import interval
from tallymark_documents.plan_lines import PlanLine, plan_line
from tallymark_documents.usage import Interval
from tallymark_documents.values import shown_group


class GroupTotal(msgspec.Struct, frozen=True):
    """The total for one combination of dimension values."""

    group: dict[str, Any]
    total: str | None


class UsageShare(msgspec.Struct, frozen=True):
    """One joined account's share of a line."""

    account: str
    total: str | None
    count: int


class UsageLine(msgspec.Struct, frozen=True, kw_only=True):
    """The usage of a metric."""

    metric: str
    period: Interval
    total: str | None
    count: int
    groups: list[GroupTotal] | None  # Null if not requested or unknown.
    accounts: list[UsageShare]  # Empty if no join affects the line.


class FeatureShare(msgspec.Struct, frozen=True, kw_only=True):
    """An account's usage of a feature in one billing month: `included` and `over` add up to `used`."""

    account: str
    period: Interval
    used: str
    included: str
    over: str


class FeatureLine(FeatureShare, frozen=True, kw_only=True):
    """The use of a feature."""

    feature: str
    over_hard_limit: str  # The part of `over` that came under a hard limit or in a trial.
    accounts: list[FeatureShare]
    unit: UnitName


class AdjustmentLine(AdjustmentOut, frozen=True, kw_only=True):
    """A change of an earlier bill's line.

    For a feature, `before`, `after` and `difference` are those of its overage.
    """

    feature: str | None
    included: str  # The change in the usage that the feature's grants covered.
    over_hard_limit: str
    # The difference for each combination of dimension values; null if unknown.
    groups: list[GroupTotal] | None
    unit: UnitName


class BillDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An account's quantities for one of its billing periods."""

    account: str
    month: str  # The month in which the period ends, such as 2026-11.
    period: Interval
    state: Literal["running", "ended", "closed"]
    closed_at: str | None
    is_changing: bool  # An operation or a recount is in progress: read the bill again.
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
    return BillDocument(
        account=bill.account,
        month=bill.month,
        period=interval(bill.period),
        state=bill.state,
        closed_at=values.shown_instant(bill.closed_at),
        is_changing=bill.is_changing,
        plans=[*map(plan_line, bill.plans)],
        usage=[*map(_usage_line, bill.usage)],
        features=[_feature_line(one, unit_name(one.feature)) for one in bill.features],
        adjustments=[
            _adjustment_line(
                msgspec.structs.replace(one, correction="") if is_for_customer else one,
                unit_name(one.feature),
            )
            for one in bill.adjustments
        ],
    )


def _group_total(group: dict[str, Any], total: Any) -> GroupTotal:
    return GroupTotal({key: shown_group(value) for key, value in group.items()}, values.text_of(total))


def _usage_line(line: tallymark.UsageLine) -> UsageLine:
    return UsageLine(
        metric=line.metric_code,
        period=interval(line.period),
        total=values.text_of(line.total),
        count=line.value.count,
        groups=None
        if line.groups is None
        else [_group_total(row.group, row.value.total) for row in line.groups],
        accounts=[
            UsageShare(one.account, values.text_of(one.value.total), one.value.count) for one in line.accounts
        ],
    )


def _feature_line(line: tallymark.FeatureLine, unit: str | None) -> FeatureLine:
    def fields(month: tallymark.FeatureUsage) -> dict[str, Any]:
        amounts = {
            name: values.shown(getattr(month, name), line.decimals) for name in ("used", "included", "over")
        }
        return {"account": month.account, "period": interval(month.period), **amounts}

    return FeatureLine(
        **fields(line),
        feature=line.feature,
        over_hard_limit=values.shown(line.over_hard_limit, line.decimals),
        accounts=[FeatureShare(**fields(one)) for one in line.accounts],
        unit=unit,
    )


def _adjustment_line(line: tallymark.AdjustmentLine, unit: str | None) -> AdjustmentLine:
    return AdjustmentLine(
        **adjustment_fields(line, line.decimals),
        feature=line.feature or None,
        included=values.shown(line.included, line.decimals),
        over_hard_limit=values.shown(line.over_hard_limit, line.decimals),
        groups=None if line.groups is None else [_group_total(*one) for one in line.groups],
        unit=unit,
    )
