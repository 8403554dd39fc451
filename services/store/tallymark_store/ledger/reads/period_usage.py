"""Reads what an account has used in its running period, which people mean by "used".

The **period** is the window of the account's longest allowance. It is the billing month if the account has no
allowance, or if a monthly window ends with that month. A yearly allowance counts in its year, and the credits
beside it count in the billing month, because earlier months may be shed.

The sums of the grants' rows won't do: a top-up that was used up in March is still in force in June. The core
has the same rule for the list of customers (`account_rows.c`). Recount stale chains first.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.definitions.features import EVERY_DEFAULT, EVERY_PLAN
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.ledger.grants.balances import Balance
from tallymark_store.ledger.recount.replay import Replayer
from tallymark_store.ledger.rules.plan_grants import EVERY_CODES
from tallymark_store.ledger.state import LedgerState

_YEAR: Final = EVERY_CODES["year"]


def period_usage(
    ledger: LedgerState, account: int, feature_index: int, in_force: Sequence[Balance], now_ns: int
) -> tuple[int, int]:
    """Return the period's usage with overage, and the part of it that is overage of the grants in force."""
    default = ledger.features[feature_index].default
    allowances, one_time, every, window = list[Balance](), list[Balance](), 0, Period(0, 0)
    for one in in_force:
        own = EVERY_CODES[default.every] if default and one.every == EVERY_DEFAULT else one.every % EVERY_PLAN
        is_allowance = 0 < own <= _YEAR
        (allowances if is_allowance else one_time).append(one)
        if is_allowance and (own, -one.window.start_ns) > (every, -window.start_ns):
            every, window = own, one.window
    sums = np.zeros(2, np.int64)
    if core.read_period_usage(
        ledger.tables.native, account, feature_index, now_ns, every, window.start_ns, window.end_ns, sums
    ):
        used, over = sums.tolist()
        return max(used, _sums(allowances)[0]), min(max(over, _sums(allowances)[1]), _sums(in_force)[1])
    since_ns = ledger.month_of(account, feature_index, now_ns).start_ns if every == _YEAR else window.start_ns
    older = [one for one in one_time if one.starts_ns < since_ns and one.used + one.beyond]
    if not older or not ledger.is_recounted(feature_index):
        return _sums(in_force)
    before = Replayer(ledger, account, feature_index, skips_measuring=True).counters_at(since_ns - 1)
    newer = [
        one._replace(used=max(one.used - then.used, 0), beyond=max(one.beyond - then.beyond, 0))
        if one in older and (then := before.get(one.offset))
        else one
        for one in in_force
    ]
    return _sums(newer)


def _sums(balances: Sequence[Balance]) -> tuple[int, int]:
    over = sum(one.beyond for one in balances)
    return min(over + sum(one.used for one in balances), limits.VALUE_MAX), min(over, limits.VALUE_MAX)
