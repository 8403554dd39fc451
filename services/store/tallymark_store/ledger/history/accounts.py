"""Finds the accounts that have a balance of their own, and reads their paid credits without a replay."""

from __future__ import annotations

from collections import Counter as Sums
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from tallymark_protocol.definitions.features import EVERY_DEFAULT, UNLIMITED
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.ledger.recount.debt import ONE_TIME
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.tables import Rows, read_int128


def accounts_with_grants(ledger: LedgerState, feature_index: int, times: Period) -> npt.NDArray[np.uint64]:
    """Return the accounts that may have had a grant, a plan or a used default allowance within `times`.

    Accounts may repeat.
    """
    grants = ledger.tables.grants
    ends = np.where(grants["every"] == EVERY_DEFAULT, grants["window_end"], grants["expires_ns"])
    is_near = (grants["starts_ns"] < times.end_ns) & (ends > times.start_ns)
    found: npt.NDArray[np.uint64] = grants["account"][is_near & (grants["feature"] == feature_index)]
    return found


def grant_rows(ledger: LedgerState, feature_index: int, offsets: Sequence[int], time_ns: int) -> Rows:
    """Return the rows of a feature's grants with some offsets, if they may be in force at `time_ns`."""
    grants = ledger.tables.grants
    is_wanted = (grants["feature"] == feature_index) & (grants["starts_ns"] <= time_ns)
    is_wanted &= grants["expires_ns"] > time_ns
    found: Rows = grants[is_wanted & np.isin(grants["offset"], offsets) & (grants["every"] != EVERY_DEFAULT)]
    return found


def left_now(grants: Rows) -> tuple[dict[int, int], set[int]]:
    """Return by account what active one-time grants have left, and the accounts with recurring grants."""
    lefts, recurring = Sums[int](), set()
    in_force = grants[grants["amount"] != UNLIMITED]
    for account, every, amount, used in in_force[["account", "every", "amount", "used"]].tolist():
        if every in ONE_TIME:
            lefts[account] += max(amount - read_int128(used), 0)
        else:
            recurring.add(account)
    return lefts, recurring
