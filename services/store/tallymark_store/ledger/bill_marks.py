"""Marks the accounts whose closed bill lines a LEDGER record may change."""

from __future__ import annotations

from tallymark_protocol.messages import Mark
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold import Fold
from tallymark_store.ledger.records import LedgerChange, Recount, billing_in


def mark_ledger_change(fold: Fold, change: LedgerChange, offset: int) -> None:
    """Take notice of a committed record."""
    marks = fold.bills.marks
    if (billing := billing_in(change)) is not None and billing.from_ns < marks.until_ns:
        marks.mark(billing.account, Mark(billing.from_ns, TIME_END_NS), offset)
    if not isinstance(change, Recount):
        return
    for recount in change.accounts:
        is_sealed = any(month.end_ns < change.sealed_ns for month in recount.months)
        months = [month for month in recount.months if is_sealed or month.end_ns <= marks.until_ns]
        if months:
            changed_ns = min(
                (time_ns for time_ns, _ in (*recount.postings, *recount.withheld)), default=TIME_END_NS
            )
            mark = Mark(max(months[0].start_ns, 0), changed_ns, is_sealed)
            marks.mark(recount.account, mark, offset, is_effect=True)
