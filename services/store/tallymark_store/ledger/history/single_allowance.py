"""The history of an ended month in which one allowance was all that an account had.

Most accounts are like that, and need no replay: the month's figures say what the allowance has covered, and
the rest has expired.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from tallymark_protocol.definitions.features import EVERY_DEFAULT, EVERY_PLAN, replaces_default
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.ledger.history.months import Entry, History
from tallymark_store.ledger.notes import KeptWindow
from tallymark_store.ledger.recount.ended_months import EndedMonths
from tallymark_store.ledger.rules.plan_grants import PlanGrant
from tallymark_store.ledger.state import LedgerState


def single_allowance_history(
    ended: EndedMonths, account: int, feature_index: int, month: Period, blank: Callable[[], History]
) -> History | None:
    """Return an ended month's history, or None if it needs a replay. `blank` returns its `blank_history`."""
    ledger = ended.ledger
    if not _has_only_allowances(ledger, account, feature_index, month):
        return None
    plans = ledger.plan_grants(account, feature_index).values() if ledger.subscriptions.of(account) else ()
    if near := [one for one in plans if one.starts_ns < month.end_ns and month.start_ns < one.expires_ns]:
        allowance = _plan_allowance(ledger, account, feature_index, near, month)
    else:
        allowance = _default_allowance(ledger, feature_index, blank())
    if allowance is None:
        return None
    figures = ended.month_at(account, feature_index, month.start_ns)
    included, over = (figures[1].included, figures[1].over) if figures else (0, 0)
    entries = [
        allowance,
        replace(allowance, kind="used", time_ns=month.end_ns - 1, amount=-included),
        replace(allowance, kind="expired", time_ns=month.end_ns - 1, amount=included - allowance.amount),
    ]
    if included > allowance.amount:  # the month was sealed before a backdated change
        return None
    return History(month.start_ns, month.end_ns, entries=[one for one in entries if one.amount], over=over)


def _has_only_allowances(ledger: LedgerState, account: int, feature_index: int, month: Period) -> bool:
    """Return whether a month has no other grant, no irregular window, and no late settlement."""
    grants = ledger.tables.grants
    for row in ledger.tables.chain(account, feature_index):
        every = grants["every"].item(row)
        is_grant = every != EVERY_DEFAULT and not every & EVERY_PLAN
        if (
            is_grant
            and grants["starts_ns"].item(row) < month.end_ns
            and month.start_ns < grants["expires_ns"].item(row)
        ):
            return False
    settlements = ledger.late_settlement_bounds(account, feature_index)
    windows = ledger.notes.of(account, feature_index, KeptWindow)
    return all(time_ns <= month.start_ns for time_ns in (*settlements, *(one.end_ns for one in windows)))


def _plan_allowance(
    ledger: LedgerState, account: int, feature_index: int, plans: list[PlanGrant], month: Period
) -> Entry | None:
    """Return the entry of a base plan's limited allowance, if the month is one unchanged window of it."""
    plan = plans[0]
    step, amount = plan.step_at(month.end_ns - 1), plan.amount_at(month.start_ns, month.start_ns, ())
    if (
        len(plans) > 1
        or plan.rolls_over
        or amount < 0
        or not replaces_default(plan.every)
        or step.start_ns > month.start_ns
        or plan.expires_ns < month.end_ns
        or ledger.windows(account, feature_index).plan_window(plan, month.start_ns) != month
    ):
        return None
    return Entry("allowance", month.start_ns, amount, plan=step.phase.plan)


def _default_allowance(ledger: LedgerState, feature_index: int, blank: History) -> Entry | None:
    """Return the entry of an unchanged default allowance, if all its windows lie within the month."""
    versions = ledger.versions
    if (
        blank.opening.total
        or blank.closing.total
        or [one.kind for one in blank.entries] != ["allowance", "expired"]
        or versions.recount_starts[feature_index].append_ns >= blank.start_ns
        or versions.allowance_at(feature_index, blank.start_ns - 1)
        is not versions.allowance_at(feature_index, blank.end_ns)
    ):
        return None
    return blank.entries[0]
