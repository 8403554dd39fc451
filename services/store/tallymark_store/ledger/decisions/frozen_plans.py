"""Saves the plan lines of closed bills before a backdated change of a subscription would alter them.

Most closed bills store their plan lines. Bills of earlier releases don't, nor do bills that were closed
empty.
"""

from __future__ import annotations

from tallymark_protocol.periods.boundaries import Period
from tallymark_store.fold import Fold
from tallymark_store.ledger.reads.plan_lines import plan_lines
from tallymark_store.ledger.records import FrozenPlans, SubscriptionChanges
from tallymark_store.ledger.state import LedgerState


def plans_to_freeze(fold: Fold, ledger: LedgerState, record: SubscriptionChanges) -> list[FrozenPlans]:
    """Return the current plan lines of the closed bills whose periods a record changes.

    Finding out whether a bill already has its lines would mean reading a file. All affected bills are
    therefore frozen, and a read uses the oldest lines. The record must not be applied yet, and the fold must
    have all closed bills.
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
