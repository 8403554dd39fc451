"""Decides what a payment's refunds and lost disputes take from the grants that it has bought. Pure.

A grant keeps the part of its credits that the business's money still pays for, or less if somebody has set
less. So a refund that fails, or a dispute that the bank reverses, gives the credits back.

Each change applies from its time at Stripe. Stripe tells only the second, and the change applies from the end
of that second, so that usage just before a refund stays covered.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from tallymark_api.stripe.objects import Checkout, Dispute, Refund
from tallymark_protocol.definitions.payments import Payment, Returned
from tallymark_protocol.model import EventId
from tallymark_protocol.periods.instants import SECOND_NS


class Outcome(NamedTuple):
    """A refund's or a dispute's status according to an event. The object itself doesn't date its status."""

    time_s: int
    status: str


class Bought(NamedTuple):
    """A one-time grant, by its events. Amounts are scaled integers, without what a join has moved."""

    account_id: int
    feature: str
    id: EventId
    offset: int  # of the event that made the grant
    stored_s: int  # when that event was stored
    bought: int  # the first amount
    chosen: int  # the last amount that anything but a refund or a dispute has set
    amount: int
    payment: Payment = Payment()
    followed_ns: int = 0  # up to when the grant has followed the money
    formerly_chosen: tuple[tuple[int, int], ...] = ()  # each earlier `chosen`, after the instant of its end

    def at(self, time_ns: int) -> Bought:
        """Return the grant with the amount that was chosen at an instant."""
        earlier = (amount for end_ns, amount in self.formerly_chosen if time_ns < end_ns)
        return self._replace(chosen=next(earlier, self.chosen))


class Money(NamedTuple):
    """A charge, and what became of it."""

    charged: int
    refunds: Sequence[Refund]
    disputes: Sequence[Dispute] | None  # None: the key may not read disputes
    outcomes: Mapping[str, Sequence[Outcome]] = {}  # by the refund's or dispute's id, those of recent events
    earlier: int = 0  # as in `Returned`, for one of the grants

    @property
    def refunded(self) -> int:
        """The money of the refunds that haven't failed."""
        return sum(one.amount for one in self.refunds if not one.has_failed)

    def returned(self, noted: Returned) -> Returned:
        """Return what has gone back, given a grant's last note. A lost dispute under appeal stays lost."""
        if self.disputes is None:
            return Returned(self.refunded, noted.lost, self.charged, self.earlier)
        opened, lost = amounts_of(self.disputes)
        return Returned(self.refunded, max(lost, min(noted.lost, lost + opened)), self.charged, self.earlier)

    def since(self, time_ns: int) -> Money:
        """Return the money without the outcomes before an instant, which a grant has followed already."""
        later = {
            name: [one for one in own if end_of(one.time_s) >= time_ns] for name, own in self.outcomes.items()
        }
        return self._replace(outcomes={name: own for name, own in later.items() if own})

    def instants(self) -> list[int]:
        """Return the known instants from which other money had gone back."""
        later = [one.time_s for own in self.outcomes.values() for one in own]
        return [end_of(time_s) for time_s in (*(one.created for one in self.refunds), *later)]

    def at(self, time_ns: int, noted: Returned) -> Money:
        """Return the refunds and disputes as they were at an instant after a grant's last note."""
        refunds = [self._as_of(one, time_ns) for one in self.refunds if end_of(one.created) <= time_ns]
        disputes = [
            self._as_of(one, time_ns)
            if one.id in self.outcomes or one.amount <= noted.lost
            else replace(one, status="under_review")  # when it was decided is unknown
            for one in self.disputes or ()
        ]
        return Money(self.charged, refunds, None if self.disputes is None else disputes, {}, self.earlier)

    def _as_of[T: (Refund, Dispute)](self, item: T, time_ns: int) -> T:
        if not (outcomes := self.outcomes.get(item.id)):
            return item
        passed = [one.status for one in outcomes if end_of(one.time_s) <= time_ns]
        return replace(item, status=passed[-1] if passed else "pending")


class Change(NamedTuple):
    """What a grant is to get."""

    returned: Returned
    amount: int
    since_ns: int | None  # None: from now on


def end_of(time_s: int) -> int:
    """Return the end of a second, in nanoseconds."""
    return (time_s + 1) * SECOND_NS


def amounts_of(disputes: Sequence[Dispute]) -> tuple[int, int]:
    """Return the money of the open disputes, and that of the lost disputes."""
    opened = sum(one.amount for one in disputes if one.is_open)
    return opened, sum(one.amount for one in disputes if one.is_lost)


def is_one_line(grants: Sequence[Bought], checkouts: Sequence[Checkout], charged: int) -> bool:
    """Return whether a payment is for one thing only, so that each part of a refund is for that thing.

    The grants of a pack with several features have one id.
    """
    if len({(one.account_id, one.id) for one in grants}) > 1:
        return False
    if checkouts:
        return sum(line.amount_total > 0 for one in checkouts for line in one.lines) <= 1
    is_recharge = any(one.payment.recharge_ns for one in grants)
    return is_recharge or sum(one.payment.price or 0 for one in grants) >= charged


def money_for(grant: Bought, grants: Sequence[Bought], money: Money) -> Money:
    """Return the money of a payment for one of its grants."""
    place = attrgetter("account_id", "offset")
    return money._replace(earlier=sum(one.payment.price or 0 for one in grants if place(one) < place(grant)))


def changes_of(grant: Bought, money: Money, followed_s: int) -> list[Change]:
    """Return the changes that a grant lacks, in time order. Each one replaces all amounts from its time on.

    `followed_s` is as for `untaken`.
    """
    returned = (grant.payment.returned or Returned(charged=money.charged))._replace(earlier=money.earlier)
    since_ns = max(grant.followed_ns, followed_s * SECOND_NS if grant.stored_s < followed_s else 0)
    money = money.since(since_ns)
    instants = [*money.instants(), *(end_ns for end_ns, _ in grant.formerly_chosen)]
    found: list[Change] = []
    for time_ns in (*sorted({max(one, since_ns) for one in instants}), None):
        then, had = (money, grant) if time_ns is None else (money.at(time_ns, returned), grant.at(time_ns))
        noted, returned = returned, then.returned(returned)
        amount = min(had.chosen, returned.paid_part(grant.bought) + untaken(had, then, followed_s))
        if returned != noted or (found and amount != found[-1].amount):
            found.append(Change(returned, amount, time_ns))
    return found


def untaken(grant: Bought, money: Money, followed_s: int) -> int:
    """Return the credits that a grant still has although they were refunded before `followed_s`.

    Until then the server didn't follow all refunds, so somebody may have taken the credits in another way.
    """
    earlier = sum(one.amount for one in _earlier(grant, money, followed_s) if not one.has_failed)
    return max(
        min(grant.chosen, grant.bought) - Returned(earlier, 0, money.charged).paid_part(grant.bought), 0
    )


def unreturned(grant: Bought, money: Money, followed_s: int) -> int:
    """Return the credits that a grant may have lost to a refund from before `followed_s` that has failed."""
    if not any(one.has_failed for one in _earlier(grant, money, followed_s)):
        return 0
    return max(money.returned(grant.payment.returned or Returned()).paid_part(grant.bought) - grant.chosen, 0)


def _earlier(grant: Bought, money: Money, followed_s: int) -> list[Refund]:
    return [one for one in money.refunds if max(one.created, grant.stored_s) < followed_s]
