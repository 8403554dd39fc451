"""The count's credit packs and debt, of one customer and feature.

Usage draws on the oldest pack first, and a new pack first pays the debt. A pack is worth the part of its
money that the business has kept. If it has covered more than that, the debt that it paid is owed again, and
the rest is refunded or disputed.
"""

from __future__ import annotations

import dataclasses
from typing import NamedTuple


class Payment(NamedTuple):
    """The money of a checkout from a time on, in cents."""

    time_s: int
    checkout: str
    packs: int
    cents: int
    returned: int  # by refunds and lost disputes
    disputed: int  # by open disputes
    refunded: int = 0  # a part of `returned`


def payment_of(objects: dict[str, dict[str, dict]], intent: str, now_s: int) -> Payment:
    """Return the present state of a checkout's payment intent, from Stripe's objects."""
    (checkout,), (charge,), disputes = (
        [one for one in objects[kind].values() if one["payment_intent"] == intent]
        for kind in ("checkout.session", "charge", "dispute")
    )
    lost, disputed = (
        sum(one["amount"] for one in disputes if one["status"] == status)
        for status in ("lost", "needs_response")
    )
    packs = checkout["line_items"]["data"][0]["quantity"]
    refunded = charge["amount_refunded"]
    return Payment(now_s, checkout["id"], packs, charge["amount"], refunded + lost, disputed, refunded)


@dataclasses.dataclass
class _Pack:
    amount: int = 0
    undisputed: int = 0  # the part of the amount that stays even if the open disputes are lost
    unrefunded: int = 0  # the credits that the money pays for if all disputes are won
    used: int = 0
    debt_paid: int = 0  # a part of `used`


class Credits:
    """Takes payments and usage in the order of their times."""

    def __init__(self) -> None:
        self.debt = 0
        self._packs: dict[str, _Pack] = {}

    @property
    def left(self) -> int:
        return sum(max(one.amount - one.used, 0) for one in self._packs.values())

    @property
    def paid_usage(self) -> int:
        return sum(min(one.used, one.undisputed) for one in self._packs.values())

    @property
    def disputed_usage(self) -> int:
        return sum(max(min(one.used, one.unrefunded) - one.undisputed, 0) for one in self._packs.values())

    @property
    def refunded_usage(self) -> int:
        return sum(max(one.used - one.unrefunded, 0) for one in self._packs.values())

    def note(self, payment: Payment, per_pack: int) -> None:
        """Take in a new payment, or a change of one."""
        pack, bought = self._packs.setdefault(payment.checkout, _Pack()), payment.packs * per_pack
        kept = max(payment.cents - payment.returned, 0)
        pack.amount = bought * kept // payment.cents
        pack.undisputed = bought * max(kept - payment.disputed, 0) // payment.cents
        pack.unrefunded = bought * (payment.cents - payment.refunded) // payment.cents
        reopened = min(pack.debt_paid, max(pack.used - pack.amount, 0))
        pack.used -= reopened
        pack.debt_paid -= reopened
        self.debt = self.draw(self.debt + reopened, is_debt=True)

    def draw(self, amount: int, *, is_debt: bool = False) -> int:
        """Draw on the packs, and return what they don't cover."""
        for pack in self._packs.values():
            part = min(amount, max(pack.amount - pack.used, 0))
            pack.used += part
            pack.debt_paid += part * is_debt
            amount -= part
        return amount
