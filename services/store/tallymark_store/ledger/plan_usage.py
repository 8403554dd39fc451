"""Divides an account's month of a feature among the plan lines of its bill. Read-only.

A line's `included` is what its own allowance has covered. Overage goes on one line. What no line has is the **remainder**: it
belongs to grants, and to a default allowance that is no plan's.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import EVERY_DEFAULT, EVERY_PLAN, replaces_default
from tallymark_protocol.messages import FeatureLine, PlanLine
from tallymark_store.ledger.account_grants import DEFAULT, Source, is_payable
from tallymark_store.ledger.notes import Settled
from tallymark_store.ledger.replay import Use, uses_of
from tallymark_store.ledger.rules.phases import NO_PLAN, phase_at
from tallymark_store.ledger.state import Ledger

_Figures = list[int]  # included, over, and the overage under a hard limit


class PlanUsage:
    """Gives the plan lines of one account their features. The ledger must not change meanwhile.

    Attributes:
        has_replayed: whether some month has taken a replay.
    """

    def __init__(self, ledger: Ledger, account: int) -> None:
        self._ledger, self._account = ledger, account
        self.has_replayed = False

    def lines(self, plans: list[PlanLine], months: Sequence[tuple[int, FeatureLine]]) -> list[PlanLine]:
        """Return plan lines with their parts of some months, each of which comes after its feature's place."""
        parts: list[list[FeatureLine]] = [[] for _ in plans]
        for place, month in months:
            if place not in self._ledger.versions.beginnings:
                continue
            having = [number for number, line in enumerate(plans) if self._may_include(line, place)]
            if len(having) == 1 and self._is_alone(plans[having[0]], place, month):
                parts[having[0]].append(month)
            elif having:
                for own, figures in zip(parts, self._replayed(plans, place, month, having[-1]), strict=False):
                    if any(figures):
                        included, over = map(int128.to_bytes, figures[:2])
                        own.append(replace(month, included=included, over=over, hard=figures[2]))
        return [replace(line, features=own) for line, own in zip(plans, parts, strict=True)]

    # ------------------------------------------------------------ the ordinary bill

    def _may_include(self, line: PlanLine, place: int) -> bool:
        ledger = self._ledger
        if line.is_default:
            return any(record.plan is not None for _, record in ledger.versions.allowances(place))
        uid, timelines = ledger.features[place].uid, ledger.subscriptions.of(self._account)
        return uid in ledger.subscriptions.plans[line.plan, line.version].allowances or any(
            uid in phase.overrides for timeline in timelines.values() for phase in timeline
        )

    def _is_alone(self, line: PlanLine, place: int, month: FeatureLine) -> bool:
        """Return whether a line's allowance was in force for a whole month, and nothing else was."""
        ledger = self._ledger
        beginning = ledger.versions.beginnings[place]
        if beginning.has_opening and month.start_ns < beginning.append_ns:
            return False
        if line.is_default and not ledger.subscriptions.of(self._account):
            # The feature's time zone may give the month other bounds than the bill has.
            defaults = (
                ledger.versions.allowance_at(place, one).plan for one in (month.start_ns, month.end_ns - 1)
            )
            if not all(one and (one.code, one.version) == (line.plan, line.version) for one in defaults):
                return False
        elif not (
            line.start_ns <= month.start_ns and month.end_ns <= line.end_ns and self._is_base(line, place)
        ):
            return False
        grants = ledger.tables.grants
        for row in ledger.tables.chain(self._account, place):
            *_, starts_ns, expires_ns, _, _, _, _, _, every, _ = grants[row].item()
            is_grant = every != EVERY_DEFAULT and not every & EVERY_PLAN
            if is_grant and starts_ns < month.end_ns and month.start_ns < expires_ns:
                return False
        settled = ledger.notes.of(self._account, place, Settled)
        return not any(month.start_ns <= one.used_ns < month.end_ns for one in settled)

    def _is_base(self, line: PlanLine, place: int) -> bool:
        """Return whether a line's plan includes a feature, and takes the place of its default allowance."""
        ledger = self._ledger
        if line.is_default:
            return ledger.versions.allowance_at(place, line.start_ns).plan is not None
        plan = ledger.subscriptions.plans[line.plan, line.version]
        return plan.record.plan.kind != "add_on" and ledger.features[place].uid in plan.allowances

    # ------------------------------------------------------------ any bill

    def _replayed(self, plans: list[PlanLine], place: int, month: FeatureLine, last: int) -> list[_Figures]:
        """Return the figures of each line, and then of the remainder. `last` is the last line that may have the feature."""
        self.has_replayed = True
        found = [[0, 0, 0] for _ in range(len(plans) + 1)]
        for use in uses_of(self._ledger, self._account, place):
            if use.month_end_ns == month.end_ns:
                for source, amount in use.covered:
                    found[self._line_of(plans, place, source, use.time_ns)][0] += amount
                if use.over:
                    figures = found[self._line_of_overage(plans, place, use)]
                    figures[1] += use.over
                    figures[2] += use.hard
        totals = int128.from_bytes(month.included), int128.from_bytes(month.over), month.hard
        beginning = self._ledger.versions.beginnings[place]
        is_opened = beginning.has_opening and month.start_ns < beginning.append_ns
        _fit(found, totals, -1 if is_opened else last)
        return found

    def _line_of(self, plans: list[PlanLine], place: int, source: Source, time_ns: int) -> int:
        """Return the number of the line that has a source's allowance at an instant; -1: the remainder has it."""
        if source.plan is not None:
            time_ns = min(time_ns, source.plan.expires_ns - 1)  # a reservation outlasts its grant
            timeline = self._ledger.subscriptions.of(self._account)[source.plan.group]
            code = (phase_at(timeline, time_ns) or NO_PLAN).plan
        elif source.offset == DEFAULT and (
            default := self._ledger.versions.allowance_at(place, time_ns).plan
        ):
            code = default.code
        else:
            return -1
        # In another time zone, a feature's month begins or ends outside of its calendar bill.
        time_ns = min(max(time_ns, plans[0].start_ns), max(line.end_ns for line in plans) - 1)
        wanted = code, source.plan is None
        for number, line in enumerate(plans):
            if (line.plan, line.is_default) == wanted and line.start_ns <= time_ns < line.end_ns:
                return number
        return -1

    def _line_of_overage(self, plans: list[PlanLine], place: int, use: Use) -> int:
        """Return the line that gets an interval's overage: a soft limit comes first, then a plan, then a base plan."""
        ranked = []
        for source in use.in_force:
            number = self._line_of(plans, place, source, use.time_ns)
            is_hard = not is_payable([source], use.time_ns)
            ranked.append((is_hard, number < 0, not replaces_default(source.every), number))
        return min(ranked)[-1] if ranked else -1


def _fit(parts: list[_Figures], totals: tuple[int, int, int], last: int) -> None:
    """Make parts add up to a month's totals, which differ from a replay's if the month is sealed or a recount is due.

    An excess leaves the last parts first. The part `last` gets what is missing.
    """
    for column, total in enumerate(totals):
        missing = total - sum(part[column] for part in parts)
        for part in reversed(parts):
            if missing < 0:
                less = min(-missing, max(part[column], 0))
                part[column] -= less
                missing += less
        parts[last][column] += missing
