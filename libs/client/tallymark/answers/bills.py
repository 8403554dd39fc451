"""The result types for bills and their lines, and their conversion from wire messages.

The JSON documents of bills get these fields and their comments (`tallymark_documents.fields.mirrors`).
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Iterator, Mapping
from decimal import Decimal
from typing import Literal

import msgspec

from tallymark.answers.corrections import Adjustment, adjustment_of
from tallymark.answers.feature_lines import FeatureLine, PlanLine, feature_line_of, plan_line_of
from tallymark.answers.feature_usage import FeatureUsage
from tallymark.answers.results import AccountTotal, BreakdownRow, Other, Totals, group_of, totals_of, wide
from tallymark_protocol import messages
from tallymark_protocol.amounts import HasAmounts, ScaledInt, with_decimals
from tallymark_protocol.arithmetic.aggregations import aggregation_of
from tallymark_protocol.messages import LineSource
from tallymark_protocol.model import AggType
from tallymark_protocol.periods.bill_periods import month_name
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.instants import from_ns
from tallymark_protocol.values.scale import in_units


class UsageLine(msgspec.Struct, frozen=True, kw_only=True):
    """A bill's line for the usage of one metric."""

    metric_code: str
    period: Period  # the time range that the line covers
    value: Totals  # the totals for that range
    # The totals by the `group_by` dimensions; None if the metric has none of them, or the groups are unknown.
    groups: list[BreakdownRow] | None
    accounts: list[AccountTotal]  # each joined account's part; empty if no join affects the line

    @property
    def total(self) -> int | Decimal | None:
        """The line's total, in the metric's units. Same as `value.total`."""
        return self.value.total


class AdjustmentLine(Adjustment, frozen=True, kw_only=True):
    """A bill's line for an adjustment of an earlier bill.

    `change` refers to a metric's total or to a feature's overage.
    """

    feature: str  # the feature's code; "" if a metric's line is adjusted
    decimals: int  # the number of decimal places in `change` and `included`
    included: ScaledInt  # the change in the usage that the feature's grants covered
    over_hard_limit: ScaledInt  # the change in the overage that arose under a hard limit
    # The difference, in units, for each combination of the metric's dimension values; None if unknown.
    groups: list[tuple[dict[str, str | Other | None], Decimal]] | None
    debt_incurred: ScaledInt = 0  # the change in the overage that became debt
    debt_paid: ScaledInt = 0  # the change in the debt that one-time grants paid

    @property
    def total(self) -> Decimal:
        """The difference in units. A negative difference is a credit."""
        difference: int | Decimal = self.change.difference  # a Decimal in the copy of `in_units`
        return difference if isinstance(difference, Decimal) else in_units(difference, self.decimals)


class Bill(HasAmounts, frozen=True, kw_only=True):
    """An account's quantities for one billing period, without prices. Lines without usage are omitted."""

    account_id: int
    account: str  # the account's name, or its number as text
    month: str  # the month in which the period ends, such as "2026-11"
    period: Period
    state: Literal["running", "ended", "closed"]  # whether the bill may change; a closed bill never does
    closed_at: dt.datetime | None  # None unless the bill is closed
    is_changing: bool  # True while an operation or a recount is in progress: read the bill again
    plans: list[PlanLine]  # the account's plans; empty if only some metrics or features are read
    usage: list[UsageLine]  # the lines for metrics
    features: list[FeatureLine]  # the lines for features
    adjustments: list[AdjustmentLine]  # changes to earlier, closed bills


class Closed(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, repr_omit_defaults=True):
    """The result of `close_bills`. Bills without lines are not counted."""

    closed: int  # the number of bills that this call closed
    closed_before: int  # the number of bills that were already closed
    running: int  # the number of active accounts' bills that stay open because their period has not ended
    unanswered: dict[str, str]  # by account, why its bill can't be computed and stays open
    # True if `close_bills` took effect, but the server's continuous backup didn't get the change in time.
    lacks_backup: bool = False


def bills_of(page: messages.BillsPage) -> Iterator[Bill]:
    """Read the bills of a page."""
    sources = {source.uid: source for source in page.sources}
    for bill in page.bills:
        yield Bill(
            account_id=bill.account_id,
            account=name_of(bill),
            month=month_name(bill.month),
            period=Period(bill.start_ns, bill.end_ns),
            state=bill.state,
            closed_at=from_ns(bill.closed_ns) if bill.state == "closed" else None,
            is_changing=bill.is_changing,
            plans=[plan_line_of(line, bill, sources) for line in bill.plans],
            usage=[_usage_line(line, sources[line.uid]) for line in bill.usage],
            features=[_feature_line(bill, line, sources[line.uid]) for line in bill.features],
            adjustments=[_adjustment_line(one, sources) for one in bill.adjustments],
        )


def name_of(
    named: messages.BillInfo
    | messages.UsageContribution
    | messages.FeatureContribution
    | messages.Unanswered,
) -> str:
    """Return an account's name, or its number as text."""
    return named.account or str(named.account_id)


def total_decimals(source: LineSource) -> int:
    """Return the decimals of a line's total as a whole number."""
    aggregation = aggregation_of(AggType(source.agg_type))
    return (source.decimals or 0) + aggregation.more_decimals if aggregation.has_units else 0


def account_totals(
    bill: messages.BillInfo, line: messages.UsageLine, source: LineSource
) -> list[AccountTotal]:
    """Return a line as a total for each of its groups; as one total without a group where it has none."""
    period, name = Period(line.start_ns, line.end_ns), name_of(bill)
    if line.groups is None:
        return [
            AccountTotal(
                account_id=bill.account_id, account=name, value=totals_of(line.stats, source), period=period
            )
        ]
    return [
        AccountTotal(
            account_id=bill.account_id,
            account=name,
            value=totals_of(row.stats, source),
            group=group_of(row.group, source.keys),
            period=period,
        )
        for row in line.groups
    ]


def feature_usages_of(page: messages.BillsPage) -> list[FeatureUsage]:
    """Read the features' lines of a page."""
    sources = {source.uid: source for source in page.sources}
    return [_feature_usage(bill, line, sources[line.uid]) for bill in page.bills for line in bill.features]


def _feature_usage(
    owner: messages.BillInfo | messages.FeatureContribution,
    month: messages.FeatureLine | messages.FeatureContribution,
    source: LineSource,
) -> FeatureUsage:
    """Read a month of an account."""
    included, over = wide(month.included), wide(month.over)
    result = FeatureUsage(
        account_id=owner.account_id,
        account=name_of(owner),
        feature=source.code,
        period=Period(month.start_ns, month.end_ns),
        used=included + over,
        included=included,
        over=over,
    )
    return with_decimals(result, source.decimals or 0)


def _usage_line(line: messages.UsageLine, source: LineSource) -> UsageLine:
    groups = [
        BreakdownRow(group=group_of(row.group, source.keys), value=totals_of(row.stats, source))
        for row in line.groups or ()
    ]
    return UsageLine(
        metric_code=source.code,
        period=Period(line.start_ns, line.end_ns),
        value=totals_of(line.stats, source),
        groups=groups or None,
        accounts=[
            AccountTotal(
                account_id=one.account_id,
                account=name_of(one),
                value=totals_of(one.stats, source),
                period=Period(one.ranges[0][0], one.ranges[-1][1]),
            )
            for one in line.contributions or ()
        ],
    )


def _feature_line(bill: messages.BillInfo, line: messages.FeatureLine, source: LineSource) -> FeatureLine:
    period = Period(line.start_ns, line.end_ns)
    accounts = [_feature_usage(one, one, source) for one in line.contributions or ()]
    return feature_line_of(line, source, bill.account_id, name_of(bill), period, accounts)


def _adjustment_line(line: messages.AdjustmentLine, sources: Mapping[int, LineSource]) -> AdjustmentLine:
    details = line.details or messages.AdjustmentDetails(sources[line.uid])
    source = sources.get(line.uid, details.source)  # the metric may have been deleted
    decimals = total_decimals(source)
    result = AdjustmentLine(
        **msgspec.structs.asdict(adjustment_of(line)),
        feature=source.code if source.is_feature else "",
        decimals=decimals,
        included=wide(details.included),
        over_hard_limit=details.hard,
        debt_incurred=details.debt_incurred or 0,
        debt_paid=details.debt_paid or 0,
        groups=None
        if details.groups is None
        else [
            (group_of(one.group, details.source.keys), in_units(wide(one.difference), decimals))
            for one in details.groups
        ],
    )
    return with_decimals(result, decimals)
