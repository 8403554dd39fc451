"""The orders of the list of a feature's customers, and the checks of a call for it. Pure."""

from __future__ import annotations

import math
from typing import Final

from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import CustomerList

ORDERS: Final = ("account", "plan", "share", "used", "amount", "left", "overage", "refusals", "runs_out")
REFUSAL_DAYS: Final = 30  # for which the list counts refusals
# An account has outgrown its grants if it runs out within so many days, or was refused or had overage as
# recently.
OUTGROWN_DAYS: Final = 30
_SEARCH_CHARACTERS_MAX: Final = 256


def check_customer_list(call: CustomerList) -> None:
    """Check a call by itself. Raises InvalidRequestError."""
    if call.order.removeprefix("-") not in ORDERS:
        raise InvalidRequestError(
            f"order must be one of {', '.join(ORDERS)}, with a - for the largest first, not "
            f"{call.order!r:.40}"
        )
    if not 0 <= call.limit <= limits.CUSTOMERS_PAGE_MAX:
        raise InvalidRequestError(f"limit must be 0 to {limits.CUSTOMERS_PAGE_MAX}")
    if call.where.min_share is not None and not 0 <= call.where.min_share < math.inf:
        raise InvalidRequestError("min_share must be 0 or more, such as 0.8 for 80%")
    if len(call.where.search) > _SEARCH_CHARACTERS_MAX:
        raise InvalidRequestError(f"search has at most {_SEARCH_CHARACTERS_MAX} characters")


def is_reversed(order: str) -> bool:
    """Return whether an order has the largest position first.

    Other descending orders negate their keys, so that names still ascend.
    """
    return order == "-account"


def used_fraction(used: int, amount: int | None) -> float | None:
    """Return which fraction of an amount is used, with overage; None if the amount is unlimited or 0."""
    return used / amount if amount else None
