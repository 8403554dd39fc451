"""Settles erased accounts: their grants end, and their debt is written off (ADR 83)."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from tallymark_protocol.definitions.debt_moves import DebtStep
from tallymark_protocol.definitions.features import EVERY_DEFAULT, EVERY_PLAN
from tallymark_store.ledger.notes import AccountSettled
from tallymark_store.ledger.recount.debt import WRITE_OFF
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.updates import debts
from tallymark_store.ledger.updates.grant_changes import end_grant


def settle_accounts(ledger: LedgerState, erased: npt.ArrayLike, offset: int, append_ns: int) -> None:
    """Settle some erased accounts, for the record at `offset`. A repeat changes nothing."""
    if not ledger.features:
        return
    ledger.feature_rows.move_to(append_ns)
    grants = ledger.tables.grants
    grants = grants[np.isin(grants["account"], np.asarray(erased, np.uint64))]
    for account, feature_index in sorted(set(grants[["account", "feature"]].tolist())):
        is_settled = ledger.notes.of(account, feature_index, AccountSettled)
        if not is_settled and not ledger.features[feature_index].deleted:
            _settle(ledger, account, feature_index, offset, append_ns)


def _settle(ledger: LedgerState, account: int, feature_index: int, offset: int, append_ns: int) -> None:
    grants = ledger.tables.grants
    running = [
        row
        for row in ledger.tables.chain(account, feature_index)
        if (every := grants["every"].item(row)) != EVERY_DEFAULT
        and not every & EVERY_PLAN
        and grants["expires_ns"].item(row) > append_ns
    ]
    has_had_debt = debts.has_had_debt(ledger, account, feature_index)
    for row in running:
        end_grant(ledger, row, offset, append_ns)
    if has_had_debt:
        step = DebtStep(WRITE_OFF)
        debts.apply_debt_step(ledger, step, account, feature_index, offset, append_ns, position=0)
    if running or has_had_debt:
        ledger.notes.add(AccountSettled(offset, account, feature_index, append_ns))
