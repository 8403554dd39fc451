"""Finds the accounts that have a balance of their own, and reads their credits without a replay."""

from __future__ import annotations

from collections import Counter as Sums
from collections.abc import Container, Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_protocol.definitions.features import EVERY_ADDED, EVERY_DEFAULT, EVERY_PLAN, UNLIMITED
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.ledger.notes import FormerTerms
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
    """Return the rows of a feature's grants with some offsets, if they have started by `time_ns`."""
    grants = ledger.tables.grants
    is_wanted = (grants["feature"] == feature_index) & (grants["starts_ns"] <= time_ns)
    found: Rows = grants[is_wanted & np.isin(grants["offset"], offsets) & (grants["every"] != EVERY_DEFAULT)]
    return found


class SteadyGrant(NamedTuple):
    """A limited grant that nothing has changed since some instant."""

    offset: int
    every: int
    starts_ns: int
    expires_ns: int
    amount: int  # of a credit: what it has left


def steady_grants(
    ledger: LedgerState,
    account: int,
    feature_index: int,
    times: Period,
    offsets: Container[int] | None = None,
) -> tuple[list[SteadyGrant], list[SteadyGrant]] | None:
    """Return the credits and the other grants within `times`, or only those with some `offsets`.

    Return None if one may have changed from the start of `times` until now, or if something may have drawn
    on a credit. Otherwise the credits are **idle**, so their rows say what they had left.
    """
    grants, idle, others, is_used = ledger.tables.grants, [], [], False
    changes = ledger.notes.of(account, feature_index, FormerTerms)
    changed = {one.grant for one in changes if one.until_ns >= times.start_ns}
    rows = list(ledger.tables.chain(account, feature_index))
    for row in rows:
        *_, amount, starts_ns, expires_ns, _, _, offset, _, _, every, _, _ = grants[row].item()
        is_wanted = starts_ns < times.end_ns and (offsets is None or offset in offsets)
        if every == EVERY_DEFAULT or every & EVERY_PLAN or not is_wanted:
            continue
        if offset in changed:
            return None
        if expires_ns <= times.start_ns:
            continue
        if amount == UNLIMITED:
            return None
        if every == EVERY_ADDED:
            used = read_int128(grants["used"][row])
            idle.append(SteadyGrant(offset, every, starts_ns, expires_ns, max(amount - used, 0)))
            is_used |= used != 0
        else:
            others.append(SteadyGrant(offset, every, starts_ns, expires_ns, amount))
    if is_used and (
        ledger.may_have_debt(feature_index)
        or times.start_ns < ledger.shed.of(account, feature_index).point.time_ns
        or _has_usage_since(ledger, rows[0], times.start_ns)
    ):
        return None
    return None if idle and ledger.is_stale(account, feature_index) else (idle, others)


def _has_usage_since(ledger: LedgerState, first: int, time_ns: int) -> bool:
    lasts = ledger.tables.usages["last_ns"]
    return any(lasts.item(row) >= time_ns for row in ledger.tables.usage_row_numbers(first))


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
