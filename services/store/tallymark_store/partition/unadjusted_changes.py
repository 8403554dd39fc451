"""Tells the operator whose stored changes have met a lost month, and what was assumed for them (ADR 59)."""

from __future__ import annotations

from typing import Final

from tallymark_protocol.periods.bill_periods import month_name
from tallymark_store.partition.partition import Partition

ASSUMPTION: Final = (
    "bills up to that month may lack adjustments, and later balances assume that nothing has changed before "
    "its end. Compare the account's changes with its invoices"
)
_NAMED_MAX: Final = 20  # the server's log has all accounts


def lost_months_needed(partition: Partition, *, with_names: bool) -> list[str]:
    """Return a sentence for each lost month that stored changes have needed."""
    found, names = [], partition.judged.names
    for month in sorted({file.month for file in partition.fold.month_records.files if file.is_lost}):
        accounts = sorted(one for one, months in partition.fold.bills.unadjusted.items() if month in months)
        named = sorted((with_names and names.name_of(one)) or str(one) for one in accounts[:_NAMED_MAX])
        more = f" and {len(accounts) - _NAMED_MAX:,} more" if len(accounts) > _NAMED_MAX else ""
        if accounts:
            found.append(f"changes of {', '.join(named)}{more} needed the lost month {month_name(month)}")
    return found
