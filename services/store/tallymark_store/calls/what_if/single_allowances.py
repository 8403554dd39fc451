"""A fast path for the common account that has had a single monthly allowance. Read-only.

Each of its months is one interval under both plans. The ledger's monthly totals and the plan's rules for
amount and rollover then determine the outcome, without a replay. A test compares these outcomes with those of
a replay.
"""

from __future__ import annotations

from collections.abc import Sequence

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import EVERY_DEFAULT, UNLIMITED
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.calls.what_if.drafts import Draft
from tallymark_store.calls.what_if.outcomes import IntervalUsage, Outcome
from tallymark_store.ledger.grants.windows import DefaultAllowance
from tallymark_store.ledger.notes import LateSettlement
from tallymark_store.ledger.recount.ended_months import MONTH_NS_MAX, EndedMonths, shed_record_month
from tallymark_store.ledger.rules.phases import Timeline
from tallymark_store.ledger.rules.plan_grants import Included, phase_allowance
from tallymark_store.ledger.rules.rollover import Carried, rollover_after_month, total
from tallymark_store.ledger.rules.terms import matches_billing
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.starting_points import ShedSummary


def has_grants(ledger: LedgerState, account: int, feature_index: int) -> bool:
    """Return whether an account has ever had a grant that doesn't come from a plan."""
    grants = ledger.tables.grants
    return any(
        grants["offset"].item(row) >= 0 and grants["every"].item(row) != EVERY_DEFAULT
        for row in ledger.tables.chain(account, feature_index)
    )


def outcomes_of_single_allowance(
    ended: EndedMonths, draft: Draft, account: int, feature_index: int, months: Sequence[Period], now_ns: int
) -> tuple[Outcome, Outcome] | None:
    """Return an account's real outcome and its outcome under the draft, or None if they need a replay."""
    ledger, from_ns = ended.ledger, months[0].start_ns
    timelines, record = list(ledger.subscriptions.of(account).values()), ledger.features[feature_index]
    if len(timelines) > 1 or len(ledger.billings.months_of(account).billings) > 1:
        return None
    if timelines:
        if not timelines[0] or not _windows_match_months(ledger, account, timelines[0], months):
            return None
        *earlier, had = (
            phase_allowance(phase, ledger.subscriptions.plans, record.uid) for phase in timelines[0]
        )
        phase = timelines[0][-1]
        is_base = ledger.subscriptions.plans[phase.plan, phase.version].record.plan.kind == "base"
        if not is_base or any(one is not None and one.rollover for one in (*earlier, had)):
            return None
        start_ns, wanted = phase.start_ns, draft.phase_allowance(phase, record.uid)
    else:
        start_ns, had, wanted = (
            0,
            DefaultAllowance.of(record).included,
            DefaultAllowance.of(draft.defaults.get(feature_index, record)).included,
        )
        if (
            ledger.billings.months_of(account).billings
            or ledger.versions.default_allowance_history(feature_index)[-1][0] > from_ns
        ):
            return None
    if had is None or wanted is None or not had.every == wanted.every == "month":
        return None
    shed = ledger.shed.of(account, feature_index)
    settled = [
        *shed.settled,
        *(note.used_ns for note in ledger.notes.of(account, feature_index, LateSettlement)),
    ]
    if max(settled, default=-1) >= from_ns or has_grants(ledger, account, feature_index):
        return None
    costs = _monthly_costs(ended, account, feature_index, shed, months)
    used = [(month, cost) for month, cost in zip(months, costs, strict=True) if month.start_ns >= start_ns]
    if sum(costs) > sum(cost for _, cost in used) or ledger.versions.recount_starts[
        feature_index
    ].append_ns > max(from_ns, start_ns):
        return None
    actual, what_if = (_simple_outcome(one, used, now_ns, has_default=not timelines) for one in (had, wanted))
    return actual, what_if


def _windows_match_months(
    ledger: LedgerState, account: int, timeline: Timeline, months: Sequence[Period]
) -> bool:
    """Return whether the windows of a subscription's last phase coincide with the given billing months.

    The phase may start with one of the months, or well before the first.
    """
    phase, billings = timeline[-1], ledger.billings.months_of(account).billings
    if phase.paid is not phase or phase.trial_ends_ns or not billings:
        return False
    (billing,) = billings
    is_first = (
        len(timeline) == 1 and billing.from_ns == phase.start_ns <= months[-1].start_ns and not phase.prorated
    )
    # An earlier anchor, or a proration, may still affect the first windows after a phase's start.
    if not is_first and max(phase.start_ns + 2 * MONTH_NS_MAX, billing.from_ns) > months[0].start_ns:
        return False
    return not phase.anchor_ns or matches_billing(phase.anchor_ns, billing, is_utc=phase.is_utc)


def _monthly_costs(
    ended: EndedMonths, account: int, feature_index: int, shed: ShedSummary, months: Sequence[Period]
) -> list[int]:
    first = next(ended.ledger.tables.chain(account, feature_index), -1)
    stored = [] if first < 0 else list(ended.ledger.months_of(first))
    for month in months:
        if month.end_ns <= shed.point.time_ns:
            record = ended.record(account, feature_index, shed_record_month(month.end_ns))
            stored += record.months if record is not None else []
    costs = {start_ns: included + over for start_ns, _, included, over, _ in stored}
    return [costs.get(month.start_ns, 0) for month in months]


def _simple_outcome(
    included: Included, used: Sequence[tuple[Period, int]], now_ns: int, *, has_default: bool
) -> Outcome:
    _, own, overage_max, rollover, _ = included
    carried: Carried = ()
    intervals, left = [], 0
    for month, cost in used:
        amount = cost if own == UNLIMITED else min(own + total(carried), limits.VALUE_MAX)
        over, left = max(cost - amount, 0), max(amount - cost, 0)
        if cost:
            beyond_limit = 0 if overage_max == UNLIMITED else max(over - overage_max, 0)
            intervals.append(
                IntervalUsage(month.start_ns, min(month.end_ns - 1, now_ns), cost, over, beyond_limit)
            )
        if rollover is not None:
            carried = rollover_after_month(
                carried, rollover, own=own, used=cost - over, is_whole_month=True, is_by_expiry=True
            )
    return Outcome(intervals, None if own == UNLIMITED else left, 0, has_default, had_overage=False)
