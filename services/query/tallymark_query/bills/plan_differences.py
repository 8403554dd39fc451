"""Computes by how much the plan lines of a bill differ from those that it has with its adjustments. Pure.

Differences are plan lines, too, so that a caller prices them as it prices a bill. A line that no longer holds
is reversed as a whole, and the lines in its place are added: a price need not be linear in the quantity.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final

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
from tallymark_protocol.metric_kinds import PLANS_CODE, PLANS_UID
from tallymark_protocol.model import AggType

_PLANS: Final = LineSource(PLANS_UID, PLANS_CODE, int(AggType.SUM))
_Sums = dict[PlanLine, list[int]]  # included, over, and the overage under a hard limit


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
    counts: Counter[PlanLine] = Counter()
    for lines, sign in ((bill.present.plans, 1), (bill.plans, -1), (earlier, -1)):
        for line in lines:
            if not line.is_default:
                counts[_bare(line, abs(line.quantity))] += sign if line.quantity > 0 else -sign
    plans = [replace(line, quantity=line.quantity * count) for line, count in counts.items() if count]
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
    """Return how the plan lines' parts of a feature's line differ; nothing if the closed bill has none.

    Args:
        bill: with its present lines.
        uid: of the feature's line.
        period: of that line.
        earlier: its adjustments.
        was_used: whether the bill has the line.
    """
    if bill.present is None or bill.present.plans is None:
        return []
    if was_used and any(line.features is None for line in bill.plans):
        return []
    adjusted = [line for one in earlier for line in one.plans]
    sums = _sums(
        (bill.present.plans, 1),
        (bill.plans, -1),
        (adjusted, -1),
        keeps=lambda part: part.uid == uid and period[0] < part.end_ns <= period[1],
    )
    return _lines(sums, uid, period)


def divided(parts: list[AdjustmentLine]) -> list[AdjustmentLine]:
    """Divide the plan lines among the parts into which a sender has split a feature's adjustment.

    Each part arrives with all the plan lines. The later parts get their overage from the latest lines, and
    the first part keeps the rest.
    """
    if len(parts) < 2 or not parts[0].plans:
        return parts
    rest, found = _sums((parts[0].plans, 1)), []
    uid, period = parts[0].uid, (parts[0].change.start_ns, parts[0].change.end_ns)
    for part in parts[1:]:
        after, before = (
            int128.from_bytes(one or int128.ZERO) for one in (part.change.after, part.change.before)
        )
        hard = 0 if part.details is None else part.details.hard
        own = {line: [0, 0, 0] for line in rest}
        for line in reversed(rest):
            figures = rest[line]
            taken = _within(hard, figures[2])
            payable = _within(after - before - hard, figures[1] - figures[2])
            own[line] = [0, payable + taken, taken]
            rest[line] = [one - other for one, other in zip(figures, own[line], strict=True)]
            before, hard = before + payable + taken, hard - taken
        found.append(replace(part, plans=_lines(own, uid, period)))
    return [replace(parts[0], plans=_lines(rest, uid, period)), *found]


def _within(amount: int, bound: int) -> int:
    """Return the number between 0 and a bound that is nearest to an amount."""
    return sorted((0, amount, bound))[1]


def _sums(*signed: tuple[Iterable[PlanLine], int], keeps: Callable[[FeatureLine], bool] = bool) -> _Sums:
    sums: _Sums = {}
    for lines, sign in signed:
        for line in lines:
            for part in filter(keeps, line.features or ()):
                figures = sums.setdefault(_bare(line, 0), [0, 0, 0])
                figures[0] += sign * int128.from_bytes(part.included)
                figures[1] += sign * int128.from_bytes(part.over)
                figures[2] += sign * part.hard
    return sums


def _lines(sums: _Sums, uid: int, period: tuple[int, int]) -> list[PlanLine]:
    return _in_order(
        replace(
            line, features=[FeatureLine(uid, *period, int128.to_bytes(included), int128.to_bytes(over), hard)]
        )
        for line, (included, over, hard) in sums.items()
        if included or over or hard
    )


def _bare(line: PlanLine, quantity: int) -> PlanLine:
    """Return what tells a line from the others of its bill."""
    return replace(line, quantity=quantity, features=None, account="")


def _in_order(lines: Iterable[PlanLine]) -> list[PlanLine]:
    return sorted(lines, key=lambda one: (one.quantity > 0, one.start_ns, one.plan, -one.end_ns))
