"""Decides which parts of a closed line's adjustments a sender has. Pure.

An adjustment has no hours, so amounts decide. The amount due within the sender's **reach** is:

    unreported usage of the closed line + open adjustments + carried adjustments that the report log lacks

The sender **claims** as much of the open adjustments as its reports take away from that sum. March is closed
with 100, all reported. Then 7 arrive that are too old, and 30 that aren't: one adjustment of 37. Since 30 are
due within reach, the sender claims 30, and 7 stay open.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.messages import AdjustmentLine, FinalTotal, Settlement
from tallymark_protocol.rules.carriers import (
    BY_SENDER,
    divided,
    empty_adjustment,
    payable_of,
    sums_by_sign,
    within,
)


class Figures(NamedTuple):
    """What a sender knows of a line. Amounts are in the line's numbers."""

    reach_ns: int  # the start of the oldest hour that the sender reports
    is_all_in_reach: bool  # whether the sender sees every change of the line, and may report it
    has_all_accounts: bool  # whether the sender reports all of the line's accounts
    unit: int  # the amount that a report of 1 has
    due: int  # within reach
    planned: int | None  # the part of `due` that is about to be reported; None: nothing is
    reported: int | None  # in all hours, with open reports; None: an erasure has hidden some reports
    reported_later: int  # the part of `reported` from after the closing
    last_report_ns: int  # when the last report that counts was planned; 0: there is none
    last_gone_ns: int  # the same for the withdrawn and rejected reports of hours beyond reach
    recorded: dict[str, int]  # by adjustment, how much of it the report log has as carried
    may_claim: bool  # False: the sender is paused
    # The closed line's own usage in `due`, by the times at which the events were stored; None: not read.
    closed_due: int | None = None


class Carried(NamedTuple):
    """How much of an adjustment that a bill or a document carries the report log lacks."""

    adjustment: AdjustmentLine
    in_reach: int
    beyond: int


def is_carried(line: AdjustmentLine) -> bool:
    """Return whether no sender of usage may report an adjustment."""
    return line.settlement is not None and line.settlement.way != BY_SENDER


class Division:
    """The decision about one line.

    Attributes:
        carried: what the sender has to record in its report log, before it reports anything.
        needs_events: whether `Figures.closed_due` would make the decision more exact.
    """

    def __init__(self, line: FinalTotal, metric_code: str, sender_id: str, figures: Figures) -> None:
        self.carried: list[Carried] = []
        self.needs_events = False
        self._line = line
        self._metric_code = metric_code
        self._claim = Settlement(BY_SENDER, sender_id)
        self._figures = figures
        # The `changed` of a part within reach, and beyond. A time can't tell the accounts of a line apart.
        self._near = (figures.reach_ns, line.end_ns) if figures.has_all_accounts else None
        start_ns = min((part.start_ns for part in line.ranges), default=line.start_ns)
        self._far = (start_ns, max(start_ns, figures.reach_ns)) if figures.has_all_accounts else None
        self._parts = list(line.adjustments)  # as they will be; new ones have no id
        self._open: list[int] = []  # the indexes of the open parts within reach
        self._owed = 0  # what is due within reach and is no open or carried adjustment
        self._divide_by_reach()
        self._reopen_lost_claims()
        self._move_claims()

    @property
    def changes(self) -> tuple[list[AdjustmentLine], list[AdjustmentLine]]:
        """The adjustments that change, and the parts that take their place."""
        known = self._line.adjustments
        read = [one for one, part in zip(known, self._parts, strict=False) if one != part]
        return read, [one for index, one in enumerate(self._parts) if one not in known[index : index + 1]]

    # ------------------------------------------------------------ within reach, or beyond

    def _is_in_reach(self, one: AdjustmentLine) -> bool | None:
        """Return whether the sender may report all of an adjustment, or none of it; None: unknown."""
        figures = self._figures
        if all(part.end_ns <= figures.reach_ns for part in self._line.ranges):
            return False
        if one.changed is None:
            return figures.is_all_in_reach or None
        start_ns, end_ns = one.changed
        if end_ns <= max(start_ns, figures.reach_ns):
            return False
        return (start_ns >= figures.reach_ns and figures.has_all_accounts) or None

    def _unreported(self, one: AdjustmentLine) -> int:
        """Return how much an open or carried adjustment adds to what is due."""
        if one.settlement is None:
            return payable_of(one)
        if not is_carried(one):
            return 0
        return self._whole(payable_of(one) - self._figures.recorded.get(one.id, 0))

    def _divide_by_reach(self) -> None:
        figures = self._figures
        amounts = {
            index: amount for index, one in enumerate(self._parts) if (amount := self._unreported(one))
        }
        reaches = {index: self._is_in_reach(self._parts[index]) for index in amounts}
        unknown = [amount for index, amount in amounts.items() if reaches[index] is None]
        rest = figures.due - sum(amount for index, amount in amounts.items() if reaches[index])
        left = 0 if figures.is_all_in_reach and not unknown else self._adjusted_part(rest, unknown)
        left = self._snapped(left, 0, sum(unknown))
        self._owed = self._snapped(rest - left, 0)
        # Carried adjustments come first, so that in doubt the sender reports less.
        for index in sorted(amounts, key=lambda index: self._parts[index].settlement is None):
            amount, inside = amounts[index], amounts[index] * bool(reaches[index])
            if reaches[index] is None:
                unknown.remove(amount)
                inside = amount if left == amount + sum(unknown) else within(left, amount)
                left -= inside
            if self._parts[index].settlement is not None:
                self._add_carried(self._parts[index], inside, amount - inside)
            elif reaches[index] is None:
                self._divide(index, inside)
            elif inside:
                self._open.append(index)
        if self._snapped(left, 0):  # usage has moved into reach, or out of it
            self._parts.append(empty_adjustment(self._line, self._metric_code))
            self._divide(len(self._parts) - 1, left)

    def _adjusted_part(self, rest: int, unknown: list[int]) -> int:
        """Return how much of `rest` comes from adjustments with an unknown reach, or from moved usage."""
        figures, (low, high) = self._figures, sums_by_sign(unknown)
        if figures.reported is None:
            return within(rest, low, high)
        claims, owed = self._claimed(), self._lacking(figures.reported)
        if not owed:
            return rest
        # The sender owes usage of the closed line, or of its claims, which may lie within reach or beyond.
        self.needs_events = bool(rest or unknown)
        if figures.closed_due is None:
            return rest - within(rest - within(rest, low, high), owed)
        pending = within(sum(claims) - figures.reported_later, *sums_by_sign(claims))
        own = figures.closed_due + within(pending, rest - figures.closed_due)
        part = rest - within(own, owed)
        # Usage has moved only if no claim explains it: `reported_later` may have the line's own usage.
        part -= within(part - within(part, low, high), *sums_by_sign(claims))
        return within(part, low, high, rest)

    def _claimed(self) -> list[int]:
        """Return the amounts of the adjustments that senders of usage have."""
        return [payable_of(one) for one in self._parts if one.settlement is not None and not is_carried(one)]

    def _lacking(self, reported: int) -> int:
        """Return how much of the closed line and its claims the reports lack, within reach or beyond."""
        return self._snapped(int128.from_bytes(self._line.payable) + sum(self._claimed()) - reported, 0)

    def _add_carried(self, one: AdjustmentLine, inside: int, beyond: int) -> None:
        figures = self._figures
        if figures.reported is None:  # the erasure may have hidden the record
            inside, beyond = within(inside, figures.due - sum(one.in_reach for one in self.carried)), 0
        if self._line.source.has_grace and not self._line.source.is_feature:
            beyond = 0  # a correction of a sealed period makes nothing due
        if self._whole(inside) or self._whole(beyond):
            self.carried.append(Carried(one, self._whole(inside), self._whole(beyond)))

    def _divide(self, index: int, inside: int) -> None:
        """Divide an open adjustment into the part within reach and the rest, and note which is which."""
        if not inside:
            return
        one = self._parts[index]
        part, rest = (one, None) if inside == payable_of(one) else divided(one, inside)
        if rest is not None:
            self._parts[index], index = replace(rest, changed=self._far), len(self._parts)
            self._parts.append(part)
        self._parts[index] = replace(part, changed=self._near)
        self._open.append(index)

    # ------------------------------------------------------------ claims

    def _reopen_lost_claims(self) -> None:
        """Reopen the claims whose reports have failed, and whose hours are now beyond reach.

        The closed line's own usage may be unreported too. That stays listed, to be invoiced by hand. So a
        claim needs two of three signs: no report has followed it, a report has failed after it, and the
        reports since the closing have less than the claims.
        """
        figures = self._figures
        if figures.reported is None or figures.planned is not None:
            return
        claims = {
            index: one
            for index, one in enumerate(self._parts)
            if one.is_claim and one.settlement == self._claim
        }
        signs = {
            index: self._is_unbacked(one) + (one.settled_ns <= figures.last_gone_ns)
            for index, one in claims.items()
        }
        short = sum(map(payable_of, claims.values())) - figures.reported_later
        lacking = self._lacking(figures.reported) - self._owed
        for index in sorted(claims, key=lambda index: -signs[index]):
            if not signs[index] or self._is_in_reach(claims[index]):
                continue
            payable = payable_of(claims[index])
            lost = within(lacking, payable if signs[index] == 2 else within(short, payable))
            if lost := self._snapped(lost, 0, payable):
                self._move(index, lost, None, is_far=True)
                lacking, short = lacking - lost, short - lost

    def _move_claims(self) -> None:
        """Claim and reopen parts, until the open ones within reach are what stays due there."""
        figures = self._figures
        due = figures.due - (figures.planned or 0) - sum(one.in_reach for one in self.carried)
        claims = [
            index
            for index, one in reversed([*enumerate(self._parts)])
            if one.is_claim and one.settlement == self._claim
            if self._is_unbacked(one) or self._is_in_reach(one)
        ]
        may_claim = figures.planned is not None or (figures.may_claim and figures.last_report_ns > 0)
        if not due and may_claim:
            for index in self._open:
                self._move(index, payable_of(self._parts[index]), self._claim)
            return
        amounts = [payable_of(self._parts[index]) for index in (*self._open, *claims)]
        # While more is due than all adjustments have, the sender owes the line itself, and that comes first.
        left = sum(amounts) if self._snapped(due - within(due, *sums_by_sign(amounts)), 0) else due
        if figures.planned is not None and (amounts or not self._owed):
            left = due - within(due - left, self._owed)  # a report has nothing but claims and what is owed
        gap = self._snapped(sum(amounts[: len(self._open)]) - left, 0)  # how much more the sender must have
        unbacked = [index for index in claims if self._is_unbacked(self._parts[index])]
        backed = [index for index in claims if index not in unbacked and figures.planned is None]
        for index in (*unbacked, *self._open * may_claim, *backed):
            payable, sign = payable_of(self._parts[index]), 1 if index in self._open else -1
            if amount := self._snapped(within(sign * gap, payable), 0, payable):
                self._move(index, amount, self._claim if index in self._open else None)
                gap -= sign * amount
        if figures.planned is not None and self._snapped(gap, 0):  # other hours have changed the opposite way
            self._parts.append(replace(empty_adjustment(self._line, self._metric_code), changed=self._near))
            self._move(len(self._parts) - 1, gap, self._claim)

    def _is_unbacked(self, claim: AdjustmentLine) -> bool:
        """Return whether no report has followed a claim."""
        return self._figures.last_report_ns < claim.settled_ns

    def _move(self, index: int, amount: int, settlement: Settlement | None, *, is_far: bool = False) -> None:
        """Give so much of a part's payable amount to the sender, or reopen it."""
        part, rest = divided(self._parts[index], amount)
        part = replace(part, settlement=settlement, settled_ns=0, is_claim=settlement and True)
        if settlement is None or part.changed is None:
            part = replace(part, changed=self._far if is_far else self._near)
        self._parts[index] = rest or part
        if rest is not None:
            self._parts.append(part)

    # ------------------------------------------------------------ fractions of amounts over time

    def _whole(self, amount: int) -> int:
        """Return an amount without the fraction that no report can have."""
        unit = self._figures.unit
        return abs(amount) // unit * unit * (1 if amount > 0 else -1)

    def _snapped(self, amount: int, *values: int) -> int:
        """Return the value from which an amount differs only by the rounding of reports; else the amount."""
        nearest = min(values, key=lambda one: abs(one - amount))
        return nearest if abs(nearest - amount) <= 2 * (self._figures.unit - 1) else amount
