"""Rules for bill lines, shared by stores and query nodes. Pure."""

from __future__ import annotations

from collections.abc import Container, Sequence

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.arithmetic.aggregations import aggregation_of
from tallymark_protocol.messages import (
    BillInfo,
    FeatureLine,
    LineSource,
    PaidCreditsResult,
    PlanLine,
    QueryBills,
    ReviewFlag,
    Row,
    Stats,
    UsageLine,
)
from tallymark_protocol.messages.line_fields import key_of
from tallymark_protocol.model import AggType, MetricSchema
from tallymark_protocol.periods.account_months import is_monthly
from tallymark_protocol.totals.part_sums import sum_of_parts


def keys_for(source: LineSource, group_by: Sequence[str] | None) -> list[str]:
    """Return the keys by which a line is read.

    None stands for what a closed bill keeps: all keys, but none of a set, as its groups overlap.
    """
    if group_by is not None:
        return [key for key in group_by if key in source.keys]
    return [] if aggregation_of(AggType(source.agg_type)).counts_distinct else source.keys


def total_of_groups(groups: Sequence[Row], ordered: tuple[int, int] | None) -> Stats:
    """Return the statistics of all groups of a line, which is no set."""
    return groups[0].stats if len(groups) == 1 else sum_of_parts(groups, ordered) or Stats()


def regrouped(line: UsageLine, keys: Sequence[str], wanted: Sequence[str]) -> UsageLine:
    """Return a line that is grouped by `keys` with groups by some of these."""
    if line.groups is None or list(keys) == list(wanted):
        return line
    if not wanted:
        return msgspec.structs.replace(line, groups=None)
    indexes = [keys.index(key) for key in wanted]
    found: dict[tuple[tuple[int, str], ...], list[Row]] = {}
    for row in line.groups:
        found.setdefault(tuple((row.group[at].kind, row.group[at].value) for at in indexes), []).append(row)
    groups = [
        Row(total_of_groups(rows, None), 0, [rows[0].group[at] for at in indexes])
        for _, rows in sorted(found.items())
    ]
    return msgspec.structs.replace(line, groups=groups)


def has_usage(line: UsageLine) -> bool:
    """Return whether a bill has a line."""
    return line.stats.has_usage or any(line.stats.sum)


def is_used(line: FeatureLine) -> bool:
    """Return whether a feature's line has usage or paid debt, and therefore appears on a bill."""
    return any(line.included) or any(line.over) or bool(line.debt_paid)


def continues(line: PlanLine, earlier: PlanLine, without: Container[str] = ()) -> bool:
    """Return whether `line` starts where `earlier` ends, with the same quantity and other key fields.

    The two are then one line of a bill. `without` is as in `key_of`.
    """
    moved = msgspec.structs.replace(earlier, start_ns=earlier.end_ns, end_ns=line.end_ns)
    return line.quantity == earlier.quantity and key_of(line, without) == key_of(moved, without)


def spans_periods(schema: MetricSchema) -> bool:
    """Return whether a metric's sealed periods aren't its lines, and don't determine a line's change.

    A month's peak is an example: it stays when another day's peak falls.
    """
    is_sum = schema.aggregation.subtracts and not schema.aggregation.is_average
    return schema.grace_seconds is not None and not is_sum and not is_monthly(schema)


def is_whole(asked: QueryBills) -> bool:
    """Return whether a caller reads whole bills. Only those have plan lines."""
    return not asked.by_line and asked.metrics is asked.features is asked.covered is None


def is_empty(bill: BillInfo) -> bool:
    """Return whether a bill has no line, no adjustment and no subscription."""
    return not (bill.usage or bill.features or bill.adjustments) and all(one.is_default for one in bill.plans)


def joint_flag(one: ReviewFlag, other: ReviewFlag) -> ReviewFlag:
    """Return the review flag that stands for two."""
    is_same = (one.correction, one.is_revert) == (other.correction, other.is_revert)
    return ReviewFlag(
        min(one.since_ns, other.since_ns),
        min(one.changed_ns, other.changed_ns),
        one.is_sealed or other.is_sealed,
        one.correction if is_same else "",
        one.is_revert and is_same,
    )


def sum_of_paid_credits(parts: Sequence[PaidCreditsResult]) -> PaidCreditsResult:
    """Return the sum of the paid credits of several pages of accounts."""
    return PaidCreditsResult(
        max(one.time_ns for one in parts),
        int128.to_bytes(sum(int128.from_bytes(one.outstanding) for one in parts)),
        sum(one.accounts for one in parts),
        all(one.is_final for one in parts),
        decimals=parts[0].decimals,
    )


def within_limit(usage: Sequence[UsageLine]) -> list[UsageLine]:
    """Return a bill's lines; the largest lose their groups if all take more than `BILL_BYTES_MAX`."""
    lines, sizes = list(usage), [len(msgspec.msgpack.encode(line)) for line in usage]
    excess = sum(sizes) - limits.BILL_BYTES_MAX
    for position in sorted(range(len(lines)), key=lambda one: -sizes[one]):
        if excess > 0 and lines[position].groups:
            lines[position] = msgspec.structs.replace(lines[position], groups=None)
            excess -= sizes[position] - len(msgspec.msgpack.encode(lines[position]))
    return lines
