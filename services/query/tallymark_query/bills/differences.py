"""Computes a bill's due adjustments. Pure.

Each is a closed line's current value, minus its closed value, minus its earlier adjustments.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.arithmetic.aggregations import aggregation_of
from tallymark_protocol.definitions.features import overage_metric
from tallymark_protocol.messages import (
    AdjustmentDetails,
    AdjustmentLine,
    BillInfo,
    FeatureLine,
    GroupChange,
    GroupValue,
    LineSource,
    Stats,
    TotalChange,
    UsageLine,
)
from tallymark_protocol.messages.line_fields import key_of
from tallymark_protocol.model import AggType
from tallymark_protocol.rules.carriers import difference_of
from tallymark_query.bills.plan_differences import feature_differences, quantity_adjustment

_Group = tuple[tuple[int, str], ...]


class _Line(NamedTuple):
    """The key of a usage line or a feature line."""

    uid: int
    start_ns: int
    end_ns: int


def total_of(source: LineSource, stats: Stats) -> int | None:
    """Return the total of a metric's statistics."""
    return stats.total(aggregation_of(AggType(source.agg_type)))


def due_adjustments(
    bill: BillInfo,
    sources: Mapping[int, LineSource],
    *,
    has_groups: bool,
    terms_ns: int = 0,
) -> Iterator[AdjustmentLine]:
    """Yield the adjustments of a bill that was read for a review, without ids and causes.

    Args:
        bill: with its present lines and all its adjustments.
        sources: by uid.
        has_groups: whether the present lines have the same dimension values as the closed ones; an erasure
            changes them.
        terms_ns: earlier adjustments have no plan lines.
    """
    if bill.present is None:
        return
    closed, present = ({_key(line): line for line in lines} for lines in (bill.usage, bill.present.usage))
    shown, now = ({_key(line): line for line in lines} for lines in (bill.features, bill.present.features))
    # What was deleted and created again would bill the same usage a second time.
    gone = {
        (one.code, one.is_feature)
        for key in (*closed, *shown)
        if (one := sources.get(key.uid)) is not None and one.is_deleted
    }
    for key in sorted({*closed, *present, *shown, *now}):
        source = sources.get(key.uid)
        if source is None or (source.code, source.is_feature) in gone:
            continue
        # Only these lines have the corrections of sealed periods, of which other lines have had their
        # adjustments at once.
        is_unsealed = key in present and (present[key].contributions is not None or present[key].is_corrected)
        own = [
            one
            for one in bill.adjustments
            if one.uid == key.uid
            and key.start_ns < one.change.end_ns <= key.end_ns
            and (is_unsealed or one.details is not None)
        ]
        found = (
            _of_feature(bill, source, key, (shown.get(key), now.get(key)), own, terms_ns)
            if source.is_feature
            else _of_usage(
                bill.account_id, source, key, (closed.get(key), present.get(key)), own, has_groups=has_groups
            )
        )
        if found is not None and _is_due(found):
            yield found
    if (found := quantity_adjustment(bill)) is not None:
        yield found


def _is_due(line: AdjustmentLine) -> bool:
    """Return whether an adjustment changes a bill."""
    assert line.details is not None, "a review has made the adjustment"
    return bool(
        line.details.source.is_feature or difference_of(line.change) or line.details.groups or line.plans
    )


def _key(line: UsageLine | FeatureLine) -> _Line:
    return _Line(*key_of(line))


def _of_usage(
    account: int,
    source: LineSource,
    key: _Line,
    lines: tuple[UsageLine | None, UsageLine | None],
    earlier: Sequence[AdjustmentLine],
    *,
    has_groups: bool,
) -> AdjustmentLine:
    closed, present = (Stats() if line is None else line.stats for line in lines)
    before, after = total_of(source, closed), total_of(source, present)
    if earlier:
        before = (before or 0) + sum(difference_of(one.change) for one in earlier)
        before = None if not before and earlier[-1].change.after is None else before
    groups = _group_changes(source, lines, earlier) if has_groups and source.keys else None
    events = present.count - closed.count - sum(one.change.events for one in earlier)
    change = TotalChange(
        account, source.code, key.start_ns, key.end_ns, _bytes(before), _bytes(after), events, is_sealed=True
    )
    return AdjustmentLine("", change, "", False, 0, uid=key.uid, details=AdjustmentDetails(source, groups))


def _group_changes(
    source: LineSource, lines: tuple[UsageLine | None, UsageLine | None], earlier: Sequence[AdjustmentLine]
) -> list[GroupChange] | None:
    """Return by how much the groups of a line differ; None where some of the groups aren't known."""
    totals: Counter[_Group] = Counter()
    events: Counter[_Group] = Counter()
    for line, sign in zip(lines, (-1, 1), strict=True):
        if line is not None and line.groups is None and line.stats.has_usage:
            return None
        for row in (line.groups or ()) if line is not None else ():
            totals[_group(row.group)] += sign * (total_of(source, row.stats) or 0)
            events[_group(row.group)] += sign * row.stats.count
    for one in earlier:
        if one.details is None or one.details.groups is None:
            return None
        for change in one.details.groups:
            totals[_group(change.group)] -= int128.from_bytes(change.difference)
            events[_group(change.group)] -= change.events
    return [
        GroupChange([GroupValue(*value) for value in group], int128.to_bytes(total), events[group])
        for group, total in sorted(totals.items())
        if total
    ]


def _group(values: Sequence[GroupValue]) -> _Group:
    return tuple((value.kind, value.value) for value in values)


def _of_feature(
    bill: BillInfo,
    source: LineSource,
    key: _Line,
    lines: tuple[FeatureLine | None, FeatureLine | None],
    earlier: Sequence[AdjustmentLine],
    terms_ns: int,
) -> AdjustmentLine | None:
    (included, over, hard), (included_now, over_now, hard_now) = (
        (0, 0, 0)
        if line is None
        else (int128.from_bytes(line.included), int128.from_bytes(line.over), line.hard)
        for line in lines
    )
    for one in earlier:
        over += difference_of(one.change)
        if one.details is not None:
            included, hard = included + int128.from_bytes(one.details.included), hard + one.details.hard
    was_used = lines[0] is not None and any(lines[0].included + lines[0].over)
    plans = []
    if all(one.created_ns >= terms_ns for one in earlier):
        plans = feature_differences(bill, key.uid, (key.start_ns, key.end_ns), earlier, was_used=was_used)
    debts = [_debt_difference(name, lines, earlier) for name in ("debt_incurred", "debt_paid")]
    if (included, over, hard) == (included_now, over_now, hard_now) and not plans and not any(debts):
        return None
    change = TotalChange(
        bill.account_id,
        overage_metric(source.code),
        key.start_ns,
        key.end_ns,
        _bytes(over),
        _bytes(over_now),
        0,
        is_sealed=True,
    )
    details = AdjustmentDetails(
        source, None, int128.to_bytes(included_now - included), hard_now - hard, *debts
    )
    return AdjustmentLine(
        "",
        change,
        "",
        False,
        0,
        uid=key.uid,
        details=details,
        plans=plans,
        is_after_terms=key.end_ns > terms_ns,
    )


def _debt_difference(
    name: str, lines: tuple[FeatureLine | None, FeatureLine | None], earlier: Sequence[AdjustmentLine]
) -> int | None:
    """Return how much of a debt field's change isn't adjusted yet.

    Return None if the result is 0, or if either line was made without the field.
    """
    closed, present = (0 if line is None else getattr(line, name) for line in lines)
    if closed is None or present is None:
        return None
    adjusted = sum(getattr(one.details, name) or 0 for one in earlier if one.details is not None)
    return int128.clamp_to_int64(present - closed - adjusted) or None


def _bytes(total: int | None) -> bytes | None:
    return None if total is None else int128.to_bytes(total)
