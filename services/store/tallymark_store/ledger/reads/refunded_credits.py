"""Reads the usage that paid credits have covered, and that their grants no longer pay for (ADR 64).

Acme buys 1,000 and uses 900. The grant falls to 800 in March and to 500 in May, so March has paid back 100
used credits, and May 300. Recount stale chains first.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise

import numpy as np

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import UNLIMITED
from tallymark_protocol.definitions.payments import Payment, hashed
from tallymark_protocol.messages import RefundedCredits
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold.erased_accounts import Erased
from tallymark_store.ledger.recount.account_grants import AccountGrants
from tallymark_store.ledger.recount.debt import ONE_TIME
from tallymark_store.ledger.recount.unmoved_amounts import Amounts, unmoved_amounts
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.tables import read_int128


def refunded_accounts(ledger: LedgerState, erased: Erased, feature_index: int, first: int) -> Iterator[int]:
    """Yield in order the accounts from `first` on that may have refunded credits."""
    if not ledger.marks.accounts or not ledger.is_recounted(feature_index):
        return
    grants = ledger.tables.grants
    is_chosen = (grants["feature"] == feature_index) & np.isin(grants["every"], [*ONE_TIME])
    rows = grants[is_chosen & (grants["account"] >= np.uint64(first))]
    is_lowered = (rows["amount"] != UNLIMITED) & (rows["used"][:, 0] > rows["amount"].astype(np.uint64))
    erased_users = rows["account"][(erased.offsets_of(rows["account"]) >= 0) & (rows["used"][:, 0] > 0)]
    lowered = set(rows["account"][is_lowered].tolist())
    for account in sorted_distinct(rows["account"][is_lowered], erased_users).tolist():
        if account in ledger.marks.accounts and (account in lowered or ledger.payments.returns(account)):
            yield account


def refunded_credits(ledger: LedgerState, account: int, feature_index: int) -> list[RefundedCredits]:
    """Return the used credits of an account's paid grants that were paid back, at any time."""
    paid, grants = set(ledger.marks.paid(account, ever=False)), ledger.tables.grants
    if not paid or not ledger.is_recounted(feature_index):
        return []
    used = {
        grants["offset"].item(row): read_int128(grants["used"][row])
        for row in ledger.tables.chain(account, feature_index)
        if grants["offset"].item(row) in paid and grants["every"].item(row) in ONE_TIME
    }
    payments, found = ledger.payments.of(account), []
    for grant in AccountGrants(ledger, account, feature_index).all if any(used.values()) else ():
        if not used.get(grant.offset):
            continue
        amounts = unmoved_amounts(ledger, account, feature_index, grant)
        payment, bought = payments.get(grant.offset, Payment()), used[grant.offset]
        if payment.price is not None and amounts[0][1] > 0:  # the other credits are a gift
            bought = min(bought, amounts[0][1]) if payment.price else 0
        found += [
            RefundedCredits(grant.offset, time_ns, int128.to_bytes(part), hashed(payment.stripe_id or ""))
            for time_ns, part in _paid_back(amounts, bought)
            if time_ns >= ledger.terms_ns  # earlier, a join's move looks like a refund
        ]
    return found


def _paid_back(amounts: Amounts, used: int) -> Iterator[tuple[int, int]]:
    """Yield when a grant has lost used credits that it never got back, and how many."""
    covered = [(time_ns, used if one == UNLIMITED else min(one, used)) for time_ns, one in amounts]
    reached = covered[-1][1]
    for (time_ns, _), (_, before) in pairwise(reversed(covered)):
        if before > reached:
            yield time_ns, before - reached
            reached = before
