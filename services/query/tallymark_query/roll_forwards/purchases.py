"""Turns the credits of a paid grant into money. Pure.

A **purchase** is a paid grant with the grants to which joins have moved its credits. Its totals say what has
become of its price up to some month. They are rounded as totals, so no month's rounding error stays.

Acme pays $9 for 1,000 credits, and uses 300: $2.70 are used. A refund of $8 then leaves $1 for 111 credits,
which are all used. So the used total falls to $1, and the refund's month takes $1.70 of use back.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from operator import itemgetter
from typing import NamedTuple

from tallymark_protocol.definitions.payments import Returned
from tallymark_protocol.messages import Credit, CreditState, MovementKind
from tallymark_protocol.values.money import decimals_of
from tallymark_protocol.values.units import is_currency


class Key(NamedTuple):
    """What a total or a movement is of."""

    holder: int  # the account that has the credits
    currency: str  # "": the amount is in credits
    kind: MovementKind
    grant: int  # the offset of the buyer's grant
    is_recurring: bool
    is_by_hand: bool = False  # of a refund: whether somebody has lowered the grant


Totals = Counter[Key]  # signed, so that all of a holder's totals add up to its balance


class Unit(NamedTuple):
    """A feature's unit."""

    name: str
    decimals: int


class Part(NamedTuple):
    """A grant of a purchase."""

    holder: int
    credit: Credit

    def state(self, month: int) -> CreditState | None:
        """Return the state at a month's start; None for a window that hadn't begun."""
        count = bisect_right(self.credit.states, month, key=itemgetter(0))
        return self.credit.states[count - 1][1] if count else None


Purchase = Sequence[Part]  # the buyer's grant first, then in the order of the moves


def totals_before(purchase: Purchase, month: int, unit: Unit) -> dict[Key, int]:
    """Return what had become of a purchase's price at a month's start."""
    buyer, bought = purchase[0]
    states = _states(purchase, month)
    if not states or month <= bought.paid_month:
        return {}
    first, last = states[0], states[-1]
    # A moved grant keeps the amount that it had at its move, and later changes reach its successor.
    had = first.amount
    if not had and len(states) > 1:  # the ledger lacks that amount for a move before rules version 13
        had = first.used + purchase[1].credit.first_amount
    amount = had + sum(
        state.amount - part.credit.first_amount for part, state in zip(purchase[1:], states[1:], strict=False)
    )
    if first.chosen is not None:
        since_ns, chosen = first.chosen
        # An erased account's grant can't follow the change, such as a refund that has failed.
        is_followed = any(one.changed_ns >= since_ns for one in states[1:])
        is_lowered_there = amount < first.least  # by hand, in an account that has received the credits
        amount = min(amount, chosen) if is_followed or is_lowered_there else chosen
    amount = max(amount, 0)
    credit_count, price, currency = _price_of(bought, max(first.most, amount), unit)
    returned = first.returned or Returned()
    refunded, gone = (
        _part(returned.earlier + price, money, returned.charged)
        - _part(returned.earlier, money, returned.charged)
        for money in (returned.refunded, min(returned.refunded + returned.lost, returned.charged))
    )
    gone = max(gone, refunded)  # each is rounded by itself
    kept, paid = price - gone, returned.paid_part(credit_count)
    if amount < paid:  # somebody has lowered the grant
        kept, paid = min(_part(price, amount, credit_count), kept), amount
    sums = Counter[tuple[int, MovementKind]]()
    sums[buyer, "bought"], sums[buyer, "lost"] = price, refunded - gone
    sums[buyer, "refunded"] = -refunded
    by_hand = kept - price + gone
    used = rest = 0
    for part, state in zip(purchase, states, strict=False):
        before, used = _part(kept, used, paid), min(used + state.used, paid)
        sums[part.holder, "used"] -= _part(kept, used, paid) - before
        holder, rest = part.holder, kept - _part(kept, used, paid)
    if last.rest in {"expired", "written_off"} or not paid:
        sums[holder, "written_off" if last.rest == "written_off" else "expired"], rest = -rest, 0
    for one in {part.holder for part in purchase}:
        balance = sum(total for (account, _), total in sums.items() if account == one)
        balance += by_hand if one == buyer else 0
        sums[one, "moved"] = (rest if one == holder else 0) - balance
    grant = bought.offset, bought.is_recurring
    totals = {Key(account, currency, kind, *grant): total for (account, kind), total in sums.items()}
    totals[Key(buyer, currency, "refunded", *grant, is_by_hand=True)] = by_hand
    return {key: total for key, total in totals.items() if total}


def _states(purchase: Purchase, month: int) -> list[CreditState]:
    """Return the states of the grants that the credits had reached at a month's start."""
    found: list[CreditState] = []
    for part in purchase:
        if (state := part.state(month)) is None or (found and found[-1].rest != "moved"):
            break
        found.append(state)
    return found


def _price_of(grant: Credit, most: int, unit: Unit) -> tuple[int, int, str]:
    """Return how many credits were bought, their price, and its currency. Further credits are a gift."""
    if grant.price is not None and grant.currency is not None:
        return grant.first_amount or most, grant.price, grant.currency
    if is_currency(unit.name):
        return most, _part(most, 10 ** decimals_of(unit.name), 10**unit.decimals), unit.name
    return most, most, ""


def _part(whole: int, numerator: int, denominator: int) -> int:
    """Return a fraction of a number, rounded to the nearest whole number; 0 if the denominator is 0."""
    return (2 * whole * numerator + denominator) // (2 * denominator) if denominator else 0
