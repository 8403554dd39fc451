"""Reads the open debt of accounts, without a file (ADR 60). Recount stale chains first."""

from __future__ import annotations

import heapq

from tallymark_core.library import core
from tallymark_protocol.arithmetic import int128
from tallymark_store.ledger.grants.balances import Balance
from tallymark_store.ledger.recount.debt import ONE_TIME
from tallymark_store.ledger.recount.ended_months import Month
from tallymark_store.ledger.recount.replay import Replayer
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.starting_points import unpack_int128
from tallymark_store.ledger.storage.tables import DEBT_INCURRED_INVERTED, read_int128


def open_debt(ledger: LedgerState, account: int, feature_index: int, now_ns: int) -> int:
    """Return what an account owes of a feature: the debt at its starting point, and all changes since."""
    if not ledger.may_have_debt(feature_index):
        return 0
    if (first := core.first_grant(ledger.tables.native, account, feature_index)) < 0:
        return 0
    point = ledger.shed.of(account, feature_index).point
    debt = 0 if point.debt is None else sum(unpack_int128(amount) for _, amount in point.debt.owed)
    for month in map(Month._make, ledger.months_of(first)):
        debt += month.debt_incurred - paid_so_far(ledger, account, feature_index, month, now_ns)
    for move in ledger.notes.debt_moves(account, feature_index).values():
        if move.time_ns >= point.time_ns:
            debt += -move.amount if move.is_outgoing else move.amount
    return int128.clamp_to_int64(debt)


def paid_so_far(ledger: LedgerState, account: int, feature_index: int, month: Month, now_ns: int) -> int:
    """Return a month's `debt_paid` without the payments of grants that have yet to start."""
    if month.end_ns <= now_ns or not ledger.may_have_debt(feature_index):
        return month.debt_paid
    grants, from_ns = ledger.tables.grants, max(month.start_ns, now_ns + 1)
    starts = grants["starts_ns"]
    in_advance = sum(
        read_int128(grants["used"][row])
        for row in ledger.tables.chain(account, feature_index)
        if from_ns <= starts.item(row) < month.end_ns and grants["every"].item(row) in ONE_TIME
    )
    return int128.clamp_to_int64(month.debt_paid - in_advance)


def without_advance_payments(
    ledger: LedgerState, account: int, feature_index: int, balances: list[Balance], now_ns: int
) -> list[Balance]:
    """Return an account's balances as they are before its future grants pay debt, which is overage so far."""
    paying = {one.offset for one in balances if now_ns < one.starts_ns and one.used and one.every in ONE_TIME}
    if not paying:
        return balances
    counters = Replayer(ledger, account, feature_index, skips_measuring=True).counters_at(now_ns)
    overages = {offset: one.beyond for offset, one in counters.items()}
    return [
        one._replace(used=0)
        if one.offset in paying
        else one._replace(beyond=overages.get(one.offset, one.beyond))
        for one in balances
    ]


def debtors(ledger: LedgerState, feature_index: int, after: int, count: int) -> list[int]:
    """Return the first `count` accounts above `after` that may have open debt of a feature."""
    if not ledger.may_have_debt(feature_index):
        return []
    months = ledger.tables.months
    has_debt = (months["feature"] == feature_index) & (months[DEBT_INCURRED_INVERTED] < 0)
    accounts = {
        *months["account"][has_debt].tolist(),
        *ledger.shed.debtors.get(feature_index, ()),
        *ledger.notes.debt_move_accounts.get(feature_index, ()),
    }
    return heapq.nsmallest(count, (one for one in accounts if one > after))
