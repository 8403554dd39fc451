"""Reads what accounts have used of a feature without paying, by cause (ADR 64).

Months count as they are now, with the changes that closed bills have as adjustments.
"""

from __future__ import annotations

import heapq
from itertools import islice
from typing import Final

import numpy as np

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.messages import UnpaidPage, UnpaidRow
from tallymark_protocol.periods.boundaries import Period, PeriodSpec
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold.erased_accounts import Erased
from tallymark_store.ledger.notes import UncheckedTakes
from tallymark_store.ledger.reads.debts import debtors, open_debt
from tallymark_store.ledger.reads.monthly_usage import accounts_per_page, month_start_range
from tallymark_store.ledger.reads.refunded_credits import refunded_accounts, refunded_credits
from tallymark_store.ledger.recount.debt import WRITE_OFF
from tallymark_store.ledger.recount.ended_months import EndedMonths, Month
from tallymark_store.ledger.recount.replay import interval_usages_of
from tallymark_store.ledger.recount.replay_state import has_trial

_PAGE_ACCOUNTS_MAX: Final = 32  # each may need replays


def unpaid_page(
    ended: EndedMonths, erased: Erased, feature_index: int, spec: PeriodSpec, now_ns: int, cursor: int
) -> UnpaidPage:
    """Return a page of the accounts with unpaid usage in the billing months that `spec` selects.

    The cursor is the number of the page's first account. Raises FileDamagedError.
    """
    starts = month_start_range(ended.ledger, feature_index, spec, now_ns)
    count, shed_months = min(accounts_per_page(starts), _PAGE_ACCOUNTS_MAX), ended.shed_months(starts)
    accounts = _candidates(ended, erased, feature_index, shed_months, cursor, count + 1)
    rows = (_row(ended, one, feature_index, shed_months, spec, now_ns) for one in accounts[:count])
    return UnpaidPage([row for row in rows if row], accounts[count] if len(accounts) > count else -1)


def _candidates(
    ended: EndedMonths, erased: Erased, feature_index: int, shed_months: list[int], first: int, count: int
) -> list[int]:
    """Return the first `count` accounts from `first` on that may have unpaid usage."""
    ledger = ended.ledger
    months = ledger.tables.months
    # The column "prepaid" of a recounted feature has the overage under a hard limit.
    over = months["account"][(months["prepaid"] != 0) & (months["feature"] == feature_index)]
    found = {
        *sorted_distinct(over[over >= np.uint64(first)])[:count].tolist(),
        *islice(ended.accounts(shed_months, first - 1), count),
        *debtors(ledger, feature_index, first - 1, count),
        *islice(refunded_accounts(ledger, erased, feature_index, first), count),
        *heapq.nsmallest(count, filter(first.__le__, ledger.notes.unchecked_accounts)),
    }
    return sorted(found)[:count]


def _row(
    ended: EndedMonths,
    account: int,
    feature_index: int,
    shed_months: list[int],
    spec: PeriodSpec,
    now_ns: int,
) -> UnpaidRow | None:
    ledger = ended.ledger
    own, zone = ledger.billings.months_of(account), ledger.features[feature_index].zone

    def is_selected(time_ns: int) -> bool:
        month = ledger.month_of(account, feature_index, max(time_ns, 0))
        return month in own.named(spec, now_ns, zone, near=month)

    months = [
        month
        for month, _ in ended.months(account, feature_index, shed_months)
        if month.hard and is_selected(month.start_ns)
    ]
    in_trial = sum(_trial_overage(ended, account, feature_index, month) for month in months)
    forgiven = sum(month.hard - month.debt_incurred for month in months) - in_trial
    unchecked = [
        one
        for note in ledger.notes.of(account, feature_index, UncheckedTakes)
        for one in note.months
        if is_selected(one.first_ns)
    ]
    debt = open_debt(ledger, account, feature_index, now_ns)
    move = ledger.notes.debt_moves(account, feature_index).get(WRITE_OFF)
    written_off = move.amount if move and is_selected(move.time_ns) else 0
    refunded = refunded_credits(ledger, account, feature_index)
    if not (in_trial or forgiven or debt or written_off or unchecked or refunded):
        return None
    return UnpaidRow(
        account,
        trial_overage=int128.to_bytes(in_trial),
        over_hard_limit=int128.to_bytes(forgiven),
        open_debt=int128.to_bytes(debt),
        unchecked=int128.to_bytes(sum(one.cost for one in unchecked)),
        unchecked_takes=sum(one.takes for one in unchecked),
        refunded=refunded,
        written_off_debt=int128.to_bytes(written_off),
    )


def _trial_overage(ended: EndedMonths, account: int, feature_index: int, month: Month) -> int:
    timelines = ended.ledger.subscriptions.of(account).values()
    if not any(
        phase.start_ns < month.end_ns and month.start_ns < phase.trial_ends_ns
        for timeline in timelines
        for phase in timeline
    ):
        return 0
    uses = interval_usages_of(ended, account, feature_index, Period(month.start_ns, month.end_ns))
    return sum(use.hard for use in uses if has_trial(use.in_force))
