"""Freezes the plan lines of closed bills that don't store them: those of earlier releases, and those that were closed empty."""

from __future__ import annotations

from tallymark_protocol.periods.boundaries import Period
from tallymark_store.fold import Fold
from tallymark_store.ledger.reads.plan_lines import plan_lines
from tallymark_store.ledger.records import FrozenPlans, SubscriptionChanges
from tallymark_store.ledger.state import Ledger


def plans_to_freeze(fold: Fold, ledger: Ledger, record: SubscriptionChanges) -> list[FrozenPlans]:
    """Return the plan lines of the closed bills that a record will reach.

    Only a file says whether a bill stores its lines or has frozen ones, so all bills get them, and a read
    takes the oldest. The ledger must lack the record, and the fold must have all closings.
    """
    closed, since, found = fold.bills.closed, dict[int, int](), []
    for change in record.changes:
        if change.from_ns < since.get(change.account, fold.bills.flags.until_ns):
            since[change.account] = change.from_ns
    for account, from_ns in since.items():
        for bill in closed.periods(account, fold.billings.months_of(account)):
            if bill.end_ns <= from_ns:
                break
            lines = plan_lines(ledger, account, Period(bill.start_ns, bill.end_ns))
            found.append(FrozenPlans(account, bill.end_ns, lines))
    return found
