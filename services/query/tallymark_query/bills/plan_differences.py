"""Computes how a bill's present plan lines differ from its closed plan lines plus adjustments. Pure.

Differences are plan lines too, so that a caller prices them as it prices a bill. A changed line is reversed
as a whole, and the new lines are added, because a price need not be linear in the quantity. If 5 seats were
billed and 7 are right, the difference is a line with -5 seats and a line with 7.

Lines are matched by their keys. A reversal has the descriptions of the line that was billed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.messages import (
    AdjustmentDetails,
    AdjustmentLine,
    BillInfo,
    FeatureLine,
    LineSource,
    PlanLine,
    TotalChange,
)
from tallymark_protocol.messages.line_fields import key_of, missing_key_fields
from tallymark_protocol.metric_kinds import PLANS_CODE, PLANS_UID
from tallymark_protocol.model import AggType
from tallymark_protocol.totals.bill_lines import continues

_PLANS: Final = LineSource(PLANS_UID, PLANS_CODE, int(AggType.SUM))
_Key = tuple[Any, ...]


class _Term(NamedTuple):
    """A plan line with the sign by which it enters a sum."""

    key: _Key
    line: PlanLine
    sign: int


class _Sum(NamedTuple):
    """The usage of a feature in the plan lines of one key."""

    line: PlanLine  # the first plan line with that key
    figures: list[int]  # included, over, and the overage under a hard limit


def quantity_adjustment(bill: BillInfo) -> AdjustmentLine | None:
    """Return the adjustment of a closed bill's plans and seats, if one is due.

    A default plan has no seats.
    """
    if bill.state != "closed" or bill.present is None or bill.present.plans is None:
        return None
    earlier = [
        line
        for one in bill.adjustments
        if one.uid == PLANS_UID and one.change.end_ns == bill.end_ns
        for line in one.plans
    ]
    counts: Counter[tuple[_Key, int]] = Counter()  # by key and quantity
    firsts: dict[tuple[_Key, int], PlanLine] = {}
    for key, line, sign in _terms(bill.present.plans, bill.plans, earlier):
        if not line.is_default:
            firsts.setdefault((key, abs(line.quantity)), line)
            counts[key, abs(line.quantity)] += sign if line.quantity > 0 else -sign
    plans = [
        _difference(firsts[key, quantity], quantity * count, None)
        for (key, quantity), count in counts.items()
        if count
    ]
    if not plans:
        return None
    change = TotalChange(
        bill.account_id, PLANS_CODE, bill.start_ns, bill.end_ns, None, None, 0, is_sealed=True
    )
    details = AdjustmentDetails(_PLANS)
    return AdjustmentLine("", change, "", False, 0, uid=PLANS_UID, details=details, plans=_in_order(plans))


def feature_differences(
    bill: BillInfo, uid: int, period: tuple[int, int], earlier: Sequence[AdjustmentLine], *, was_used: bool
) -> list[PlanLine]:
    """Return the differences in a feature's usage by plan line; none if the closed bill lacks that split.

    Args:
        bill: the closed bill, with its present lines.
        uid: of the feature's line.
        period: of the feature's line.
        earlier: the earlier adjustments of the feature's line.
        was_used: whether the bill's line has usage.
    """
    if bill.present is None or bill.present.plans is None:
        return []
    if was_used and any(line.features is None for line in bill.plans):
        return []
    adjusted = [line for one in earlier for line in one.plans]
    sums = _sums(
        _terms(bill.present.plans, bill.plans, adjusted),
        keeps=lambda part: part.uid == uid and period[0] < part.end_ns <= period[1],
    )
    return _lines(sums, uid, period)


def _terms(
    present: Sequence[PlanLine], closed: Sequence[PlanLine] = (), adjusted: Sequence[PlanLine] = ()
) -> list[_Term]:
    """Return the terms of the present lines minus the closed lines minus the lines of earlier adjustments.

    If any line was stored without a key field, all keys leave that field out.
    """
    if missing := missing_key_fields((*present, *closed, *adjusted)):
        present = _merged(present, missing)
    return [
        _Term(key_of(line, missing), line, sign)
        for lines, sign in ((present, 1), (closed, -1), (adjusted, -1))
        for line in lines
    ]


def _merged(lines: Iterable[PlanLine], without: Container[str]) -> list[PlanLine]:
    """Merge consecutive lines that differ only in the key fields `without`, as an older release made them."""
    found: list[PlanLine] = []
    for line in lines:
        at = next((at for at, earlier in enumerate(found) if continues(line, earlier, without)), None)
        if at is None:
            found.append(line)
        else:
            features = [*(found[at].features or ()), *(line.features or ())]
            found[at] = replace(line, start_ns=found[at].start_ns, features=features)
    return found


def _sums(terms: Iterable[_Term], keeps: Callable[[FeatureLine], bool] = bool) -> list[_Sum]:
    sums: dict[_Key, _Sum] = {}
    for key, line, sign in terms:
        for part in filter(keeps, line.features or ()):
            figures = sums.setdefault(key, _Sum(line, [0, 0, 0])).figures
            figures[0] += sign * int128.from_bytes(part.included)
            figures[1] += sign * int128.from_bytes(part.over)
            figures[2] += sign * part.hard
    return list(sums.values())


def _lines(sums: Iterable[_Sum], uid: int, period: tuple[int, int]) -> list[PlanLine]:
    return _in_order(
        _difference(
            line, 0, [FeatureLine(uid, *period, int128.to_bytes(included), int128.to_bytes(over), hard)]
        )
        for line, (included, over, hard) in sums
        if included or over or hard
    )


def _difference(line: PlanLine, quantity: int, features: list[FeatureLine] | None) -> PlanLine:
    """Return a line of an adjustment. It lacks the account's name, because stored lines have no names."""
    return replace(line, quantity=quantity, features=features, account="")


def _in_order(lines: Iterable[PlanLine]) -> list[PlanLine]:
    return sorted(lines, key=lambda one: (one.quantity > 0, one.start_ns, one.plan, -one.end_ns))
