"""Decides whether a change of a subscription is a downgrade, which waits for the end of the paid term.

Pure.
"""

from __future__ import annotations

from typing import Final

from tallymark_protocol.definitions.features import UNLIMITED
from tallymark_store.ledger.rules.phases import Phase
from tallymark_store.ledger.rules.plan_grants import Included, Plans, features_of, included_by

_ENDLESS: Final = float("inf")
_PER_CENTURY: Final = {"day": 36_525, "month": 1_200, "year": 100, None: 1}


def is_downgrade(current: Phase, wanted: Phase, plans: Plans) -> bool:
    """Return whether a change takes something away, such as a paid year, and raises nothing that the account has already."""
    if current.plan == wanted.plan and current.quantity != wanted.quantity:
        return wanted.quantity < current.quantity
    loses = current.term == "year" and wanted.term == "month"
    for uid in features_of(current, plans):
        had, gets = (included_by(phase, plans, uid) for phase in (current, wanted))
        sizes = [(_size_of(had), _size_of(gets)), *_cap_sizes(current, wanted, plans, uid)]
        if any(after > before for before, after in sizes):
            return False
        loses |= any(after < before for before, after in sizes)
    return loses


def _cap_sizes(
    current: Phase, wanted: Phase, plans: Plans, uid: int
) -> list[tuple[tuple[float, float], tuple[float, float]]]:
    """Return the amounts of the caps that two phases have under the same code, as `_size_of` does."""
    allowances = (
        one.overrides.get(uid) or plans[one.plan, one.version].allowances.get(uid)
        for one in (current, wanted)
    )
    had, gets = ({cap.code: cap for cap in one.caps} if one else {} for one in allowances)
    amounts = [
        (had[code].amount, gets[code].amount)
        for code in had
        if code in gets and had[code].every == gets[code].every
    ]
    return [
        ((_ENDLESS if before is None else before, 0), (_ENDLESS if after is None else after, 0))
        for before, after in amounts
    ]


def _size_of(included: Included | None) -> tuple[float, float]:
    """Return a key by which a larger allowance sorts later."""
    if included is None:
        return -1, -1
    amount, overage = (
        _ENDLESS if one == UNLIMITED else one for one in (included.amount, included.overage_max)
    )
    return amount * _PER_CENTURY[included.every], overage
