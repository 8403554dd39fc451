"""Reads an account's entitlement from the ledger, as of the end of the log."""

from __future__ import annotations

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import EVERY, EVERY_ADDED, EVERY_DEFAULT, EVERY_PLAN
from tallymark_protocol.messages import EntitlementResult, GrantBalance
from tallymark_protocol.model import Allowance
from tallymark_store.ledger.grants.balances import Balance, balances_in_force
from tallymark_store.ledger.reads.cap_states import full_caps
from tallymark_store.ledger.reads.debts import open_debt, without_advance_payments
from tallymark_store.ledger.reads.period_usage import period_usage
from tallymark_store.ledger.storage.marks import UNMARKED
from tallymark_store.ledger.updates.grant_changes import changes_to_forward
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.estimates import Estimator


def entitlement_result(
    partition: Partition, account: int, feature_index: int, now_ns: int, estimator: Estimator | None
) -> EntitlementResult:
    """Return an account's entitlement to a feature, including the estimate if an estimator is given.

    Raises DamagedError.
    """
    ledger = partition.judged.ledger
    feature = ledger.features[feature_index].feature
    reserved = ledger.reservations.total(account, feature_index, now_ns)
    spanning = ledger.spanning_reservations.of(account, feature_index, now_ns).covered if reserved else 0
    balances = ledger.grant_balances(account, feature_index, now_ns)
    balances = without_advance_payments(ledger, account, feature_index, balances, now_ns)
    in_force = balances_in_force(balances, now_ns)
    moved = changes_to_forward(ledger, account, feature_index)
    marks, payments = ledger.marks.of(account), ledger.payments.of(account)
    debt_moves = ledger.notes.debt_moves(account, feature_index).values()
    is_erased = partition.judged.erased.offset_of(account) >= 0
    is_refused = is_erased or (partition.restrictions is not None and partition.restrictions.is_new(account))
    return EntitlementResult(
        [
            GrantBalance(
                one.amount,
                int128.to_bytes(one.used),
                int128.to_bytes(one.beyond),
                one.starts_ns,
                one.expires_ns,
                one.window.start_ns,
                one.window.end_ns,
                _wire_reset_interval(one, in_force, ledger.features[feature_index].default),
                one.offset,
                one.overage_max,
                bool(one.every & EVERY_PLAN),
                one.carried,
                one.offset in moved,
                moved.get(one.offset, (0, 0)),
                *marks.get(one.offset, UNMARKED)[:2],
                payments.get(one.offset),
                one.priority,
            )
            for one in balances
        ],
        now_ns,
        partition.partition,
        reserved - spanning,
        ["usage"] if is_refused and feature.draws else full_caps(ledger, account, feature_index, now_ns),
        spanning,
        None if estimator is None else estimator.estimate(account, balances, in_force, now_ns),
        feature.name,
        not feature.draws,
        debt=open_debt(ledger, account, feature_index, now_ns),
        debt_moves={one.name: (one.revision, one.amount) for one in debt_moves}
        if ledger.may_have_debt(feature_index)
        else None,
        period=period_usage(ledger, account, feature_index, in_force, now_ns),
        is_erased=is_erased,
    )


def _wire_reset_interval(balance: Balance, in_force: list[Balance], default: Allowance | None) -> int:
    """Return a grant's reset interval, encoded so that clients of every release sum the right grants.

    Clients assume that any grant in force replaces the default allowance. A default allowance that is in
    force together with grants is therefore sent as an ordinary grant.
    """
    if balance.every == EVERY_ADDED:
        return 0
    if balance.every == EVERY_DEFAULT and balance in in_force and len(in_force) > 1 and default is not None:
        return 0 if default.every is None else EVERY.index(default.every) + 1
    return balance.every % EVERY_PLAN
