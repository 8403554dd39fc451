"""The rules of a replay for usage in an opening balance, which has no usage rows.

Only a feature that is older than its recounts has one (`storage.legacy_opening_balances`).
"""

from __future__ import annotations

from collections.abc import Iterator

from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.ledger.grants.windows import GrantWindows
from tallymark_store.ledger.recount.replay_state import MonthSums, WindowCounter
from tallymark_store.ledger.rules.terms import PeriodAt
from tallymark_store.ledger.storage.tables import Row, Rows, read_int128


def opening_counters(
    row: Row, starts_ns: int, windows: GrantWindows, period_at: PeriodAt
) -> Iterator[WindowCounter]:
    """Yield counters for the previous and the current window of a grant's row in an opening balance."""
    present, past = windows.stored_windows(row)
    for window in (past, present) if windows.has_same_reset_rule(row) else ():
        if window is not None and window.period.start_ns < window.period.end_ns:
            start_ns, end_ns = window.period.start_ns, window.period.end_ns
            if not window.used + window.beyond:  # a later billing day may have cut an unused window short
                end_ns = min(end_ns, period_at(max(start_ns, starts_ns)).end_ns)
            amount = window.amount if window is past else None
            yield WindowCounter(start_ns, end_ns, window.used, window.beyond, amount)


def forgotten_usage_bound(months: Rows, window: WindowCounter) -> int:
    """Return an upper bound on the usage of a window that is older than those in the opening balance."""
    months = months[(months["start_ns"] < window.end_ns) & (window.start_ns < months["end_ns"])]
    return sum(read_int128(included) for included in months["included"])


def refund(counters: list[WindowCounter], amount: int, month: MonthSums) -> int:
    """Refund usage that is part of an opening balance: first the overage, then the use of grants.

    Return the change of the overage.
    """
    amount = min(amount, month.included + month.over)
    is_known = any(counter.used or counter.beyond for counter in counters) and all(
        counter.is_remembered for counter in counters
    )
    beyond = sum(counter.beyond for counter in counters) if is_known else amount
    less_over = max(min(amount, month.over, beyond), amount - month.included)
    month.over -= less_over
    month.included -= amount - less_over
    rest = less_over
    for counter in counters:
        part = min(rest, counter.beyond)
        counter.beyond -= part
        rest -= part
    rest = amount - less_over
    for counter in reversed(counters):
        comes_once = counter.end_ns == TIME_END_NS
        part = min(rest, counter.used, month.prepaid if comes_once else rest)
        counter.used -= part
        if comes_once:
            month.prepaid -= part
        rest -= part
    return -less_over
