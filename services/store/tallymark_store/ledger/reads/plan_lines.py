"""Computes the plan lines of a bill: the plans that an account has during the bill's period. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from tallymark_protocol.definitions.features import DefaultPlan
from tallymark_protocol.messages import PlanLine
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.totals.bill_lines import continues
from tallymark_store.ledger.rules.phases import (
    Phase,
    Timeline,
    Timelines,
    phase_at,
    phases_before,
    phases_from,
)
from tallymark_store.ledger.state import LedgerState


def plan_lines(ledger: LedgerState, account: int, bill: Period) -> list[PlanLine]:
    """Return the plan lines of a bill, sorted by start."""
    timelines = ledger.subscriptions.of(account)
    defaults = ledger.versions.default_plans
    if len(timelines) == 1:  # A fast path: most bills have one phase, in the group of the default plan.
        ((group, timeline),) = timelines.items()
        phase = phase_at(timeline, bill.end_ns - 1)
        has_other_default = any(one is not None and one.group != group for _, one in defaults)
        if phase is not None and phase.plan and phase.start_ns <= bill.start_ns and not has_other_default:
            return [_plan_line(phase, bill)]
    found: list[PlanLine] = []
    for timeline in timelines.values():
        for phase, period in _phase_periods(timeline, bill):
            _append_line(found, _plan_line(phase, period))
    ends = [*(since_ns for since_ns, _ in defaults[1:]), TIME_END_NS]
    for (since_ns, plan), until_ns in zip(defaults, ends, strict=False):
        if plan is not None and since_ns < bill.end_ns and bill.start_ns < until_ns:
            _add_default_lines(
                found, plan, timelines, Period(max(since_ns, bill.start_ns), min(until_ns, bill.end_ns))
            )
    return sorted((one for one in found if one.plan), key=lambda one: (one.start_ns, one.plan))


def _plan_line(phase: Phase, period: Period) -> PlanLine:
    return PlanLine(
        phase.plan,
        phase.version,
        period.start_ns,
        period.end_ns,
        phase.quantity,
        bool(phase.trial_ends_ns),
        term=phase.term,
    )


def _add_default_lines(
    found: list[PlanLine], plan: DefaultPlan, timelines: Timelines, within: Period
) -> None:
    for phase, period in _phase_periods([Phase(0, -1), *timelines.get(plan.group, ())], within):
        if not phase.plan:
            _append_line(
                found, PlanLine(plan.code, plan.version, period.start_ns, period.end_ns, is_default=True)
            )


def _phase_periods(timeline: Timeline, within: Period) -> Iterator[tuple[Phase, Period]]:
    phases = phases_before(phases_from(timeline, within.start_ns), within.end_ns)
    for phase, end_ns in zip(phases, [*(one.start_ns for one in phases[1:]), within.end_ns], strict=False):
        yield phase, Period(max(phase.start_ns, within.start_ns), end_ns)


def _append_line(found: list[PlanLine], line: PlanLine) -> None:
    """Append a line, or extend the last line if the line continues it, as after a change of overrides."""
    if found and continues(line, found[-1]):
        line = replace(line, start_ns=found.pop().start_ns)
    found.append(line)
