"""Reads the amounts that a grant would have had without a join, and if it had followed all its refunds."""

from __future__ import annotations

from itertools import pairwise

from tallymark_protocol.definitions.features import UNLIMITED
from tallymark_store.ledger.recount.replay_state import ReplayGrant
from tallymark_store.ledger.state import LedgerState

Amounts = list[tuple[int, int]]  # a grant's amounts, each after the instant of its start


def unmoved_amounts(ledger: LedgerState, account: int, feature_index: int, grant: ReplayGrant) -> Amounts:
    """Return all amounts of a grant."""
    chain = account, feature_index
    return _stored_amounts(ledger, *chain, grant) + missed_amounts(ledger, *chain, grant)


def missed_amounts(ledger: LedgerState, account: int, feature_index: int, grant: ReplayGrant) -> Amounts:
    """Return the amounts that a grant has missed because only its payment could follow the money.

    Support lowers a grant of 100 to 70, and a refund of half the price lowers it to 50. If that refund fails
    after the account's erasure, the grant has missed an amount of 70.
    """
    followed, missed = ledger.payments.followed_and_missed(account, grant.offset)
    amounts = _stored_amounts(ledger, account, feature_index, grant) if missed else []
    if not missed or any(amount == UNLIMITED for _, amount in amounts):
        return []
    bought = amounts[0][1]
    set_by_money = [(time_ns, one.paid_part(bought)) for time_ns, one in followed]
    paid = [(time_ns, one.paid_part(bought)) for time_ns, one in missed]
    chosen = amounts[:1] + [
        (start_ns, amount)
        for (_, before), (start_ns, amount) in pairwise(amounts)
        if amount not in {before, _amount_at([(0, before), *set_by_money], start_ns)}
    ]
    instants = {time_ns for time_ns, _ in (*paid, *chosen) if time_ns >= paid[0][0]}
    return [(one, min(_amount_at(paid, one), _amount_at(chosen, one))) for one in sorted(instants)]


def _amount_at(amounts: Amounts, time_ns: int) -> int:
    return next(amount for start_ns, amount in reversed(amounts) if start_ns <= time_ns)


def _stored_amounts(ledger: LedgerState, account: int, feature_index: int, grant: ReplayGrant) -> Amounts:
    notes, chain = ledger.notes, (account, feature_index)
    ends = [0, *(until_ns for until_ns, _ in grant.terms)]
    amounts = [(start_ns, one.amount) for start_ns, (_, one) in zip(ends, grant.terms, strict=False)]
    if (moved := notes.terms_at_moves(*chain).get(grant.offset)) is None:
        return amounts
    later = [one for one in notes.amounts_after_moves(*chain).values() if one.grant == grant.offset]
    earlier = [one for one in amounts if one[0] < moved.until_ns]
    return earlier + [(one.since_ns, one.amount) for one in later]
