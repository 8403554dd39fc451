"""Divides an adjustment into parts that have different carriers (ADR 82). Pure.

A sender reports only a total, or payable overage. The rest of a feature's adjustment therefore stays for the
next bill: included usage, withheld overage and debt.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.senders import ID_PREFIX
from tallymark_protocol.messages import AdjustmentDetails, AdjustmentLine, FinalTotal, PlanLine, TotalChange

BY_SENDER = "sender"  # the `Settlement.way` of a sender of usage


def difference_of(change: TotalChange) -> int:
    """Return by how much a total grows."""
    return _number(change.after) - _number(change.before)


def payable_of(line: AdjustmentLine) -> int:
    """Return the part of an adjustment's difference that a sender may report."""
    return difference_of(line.change) - line.withheld


def sender_of(line: AdjustmentLine) -> str:
    """Return the id of the sender that has settled an adjustment; "" if none has.

    A sender of adjustments settles them like an invoice, with its id as the reference.
    """
    way, reference = ("", "") if line.settlement is None else (line.settlement.way, line.settlement.reference)
    is_id = reference.startswith(ID_PREFIX) and len(reference) == len(ID_PREFIX) + 16
    return reference if way == BY_SENDER or (way == "invoice" and is_id) else ""


def within(amount: int, *bounds: int) -> int:
    """Return the number that is nearest to an amount, in the smallest range that has 0 and the bounds."""
    return min(max(amount, min(0, *bounds)), max(0, *bounds))


def sums_by_sign(amounts: Sequence[int]) -> tuple[int, int]:
    """Return the sum of the negative amounts, and that of the positive ones."""
    return sum(one for one in amounts if one < 0), sum(one for one in amounts if one > 0)


def empty_adjustment(line: FinalTotal, metric_code: str) -> AdjustmentLine:
    """Return an adjustment of a line that changes nothing, and that can be divided into opposite parts."""
    total = line.adjustments[-1].change.after if line.adjustments else line.payable
    change = TotalChange(line.account_id, metric_code, line.start_ns, line.end_ns, total, total, 0, True)
    return AdjustmentLine(
        "", change, "", False, 0, uid=line.source.uid, details=AdjustmentDetails(line.source)
    )


def divided(line: AdjustmentLine, payable: int) -> tuple[AdjustmentLine, AdjustmentLine | None]:
    """Return the part of an adjustment that has so much of its payable amount, and the rest, if there is one.

    The rest keeps the id. The two have no groups, because nobody knows which events belong to which.
    """
    change, details = line.change, line.details
    hard = -within(payable - within(payable, difference_of(change)), -line.withheld)
    over = payable + hard
    if details is None:  # a correction has made it, and it changes only a total
        assert over == difference_of(change), "only a review's adjustments are divided"
        return line, None
    plans, other_plans = _divided_plans(line.plans, payable, hard)
    has_more = any(details.included) or details.debt_incurred or details.debt_paid or other_plans
    if (over, hard) == (difference_of(change), details.hard) and not has_more:
        return line, None
    between = int128.to_bytes(_number(change.after) - over)
    part = replace(
        line,
        id="",
        change=replace(change, before=between, events=0),
        details=AdjustmentDetails(details.source, hard=hard),
        plans=plans,
    )
    rest = replace(
        line,
        change=replace(change, after=between),
        details=replace(details, groups=None, hard=details.hard - hard),
        plans=other_plans,
    )
    return part, rest


def _divided_plans(
    plans: Sequence[PlanLine], payable: int, hard: int
) -> tuple[list[PlanLine], list[PlanLine]]:
    """Return the plan lines of a part and of the rest. The part takes its overage from the last lines."""
    taken: list[PlanLine] = []
    left: list[PlanLine] = []
    for line in reversed(plans):
        assert line.features, "a plan line of a feature's adjustment has that feature"
        whole = line.features[0]
        own_hard, own_payable = within(hard, whole.hard), within(payable, _number(whole.over) - whole.hard)
        hard, payable, over = hard - own_hard, payable - own_payable, own_payable + own_hard
        part = replace(whole, included=int128.ZERO, over=int128.to_bytes(over), hard=own_hard)
        rest = replace(whole, over=int128.to_bytes(_number(whole.over) - over), hard=whole.hard - own_hard)
        for lines, one in ((taken, part), (left, rest)):
            if any(one.included) or any(one.over) or one.hard:
                lines.insert(0, replace(line, features=[one]))
    return taken, left


def _number(total: bytes | None) -> int:
    return int128.from_bytes(total or int128.ZERO)
