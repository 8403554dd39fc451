"""Follows the refunds and disputes of every payment that has bought credits, by the id of its PaymentIntent.

A pack's grant and a recharge's grant have that id in their payment. Any other grant has it because the
application has passed it, as `stripe_id` or as the grant's own id. `returns` has the rules.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from tallymark import AsyncClient, InvalidRequestError, NotFoundError, internal
from tallymark_api import limits
from tallymark_api.stripe import returns
from tallymark_api.stripe.disputes import Disputes
from tallymark_api.stripe.feed import Feed
from tallymark_api.stripe.notices import Notices
from tallymark_api.stripe.objects import Charge, Checkout, PaymentIntent
from tallymark_api.stripe.packs import Packs
from tallymark_api.stripe.paid_grants import (
    are_untraceable,
    find_grants,
    has_lost_dates,
    read_grant,
    store_change,
)
from tallymark_api.stripe.records import PAYMENTS, PROGRESS, Following, Mismatch, PackGrant
from tallymark_api.stripe.returns import Bought, Change, Money
from tallymark_protocol.definitions.features import change_event
from tallymark_protocol.definitions.payments import Payment, Returned, is_stripe_id
from tallymark_protocol.messages import GrantReturnNote, PaidGrant, PaidGrants
from tallymark_protocol.model import Event
from tallymark_protocol.periods.instants import SECOND_NS, rfc3339
from tallymark_protocol.values.money import divided
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Coordinator, Get, Put, absent

if TYPE_CHECKING:
    from tallymark_api.stripe.library import StripeReader

_UNASSIGNED: Final = (
    "a part of the payment went back, and the payment has several lines, so no credits were taken back: if "
    "it was for credits, lower their grant with change_grant"
)
_UNCHANGED: Final = (
    "the payment was refunded, or its refund has failed, and its grant can't be changed, because the grant's "
    "events are gone or an account was erased: check that the account with these credits has what is paid "
    "for, and otherwise lower or raise its grant"
)
_LATE: Final = (
    "money of the payment went back, or came back, on {}, and its grant changes only now, because that month "
    "is sealed or lost, or its raw events are gone: check the bills since then"
)
_UNTAKEN: Final = (
    "the payment was refunded before the server followed such refunds, and its grant of {!r} still has the "
    "refunded credits: unless they were taken back in another way, lower it with change_grant"
)
_UNRETURNED: Final = (
    "a refund from before the upgrade has failed, and the payment's grant of {!r} has less than is paid for: "
    "if that refund has lowered it, raise it with change_grant"
)


class Payments:
    """Compares payments. `open` it first. Its methods raise TallymarkError.

    Calls for one payment must not overlap. The arguments are as for `Customers`.

    Attributes:
        following: since when all refunds are followed.
    """

    def __init__(
        self,
        client: AsyncClient,
        reader: StripeReader,
        feed: Feed,
        packs: Packs,
        disputes: Disputes,
        notices: Notices,
        coordinator: Coordinator,
        check_owner: Callable[[], None],
    ) -> None:
        self.following = Following(0, is_caught_up=True)
        self._client = client
        self._reader = reader
        self._feed = feed
        self._packs = packs
        self._disputes = disputes
        self._notices = notices
        self._coordinator = coordinator
        self._check_owner = check_owner
        self._compared: dict[str, None] = {}  # the latest payments whose comparison has begun

    async def open(self, unread_s: int) -> None:
        """Read since when all refunds are followed. For the first owner that is `unread_s`, its cursor."""
        is_new = await self._coordinator.get(PROGRESS) is None
        first = Put(PAYMENTS, msgspec.msgpack.encode(Following(unread_s, is_caught_up=is_new)))
        done = await self._coordinator.txn([absent(PAYMENTS)], [first, Get(PAYMENTS)], [Get(PAYMENTS)])
        self.following = decode_value(Following, done.results[-1][0])

    async def note_caught_up(self) -> None:
        """Store that the packs and refunds from before the upgrade have been compared."""
        self._check_owner()
        following = Following(self.following.since_s, is_caught_up=True)
        await self._coordinator.put(PAYMENTS, msgspec.msgpack.encode(following))
        self.following = following

    def may_have_returns(self, payment: PaymentIntent) -> bool:
        """Return whether a payment is to be compared after its grant was made.

        A refund that came after the payment was fetched may have been compared before the grant existed.
        """
        charge = payment.charge
        return bool(charge.amount_refunded or charge.disputed) or payment.id in self._compared

    async def compare(self, name: str) -> list[Mismatch]:
        """Give a payment's grants the amounts that are paid for, and store its disputes.

        `name` is the id of a PaymentIntent, or of a disputed charge without one.
        """
        self._compared[name] = None
        if len(self._compared) > limits.STRIPE_SIGNALS_MAX:
            del self._compared[next(iter(self._compared))]
        if not is_stripe_id(name):
            disputes = await self._disputes.fetch({"charge": name})
            return await self._disputes.note(name, disputes, Charge(0, 0), [], is_taken_back=False)
        outcomes = self._feed.outcomes_of(name)  # first, so that they are no newer than the objects
        checkouts = await self._reader.checkouts_paid_by(name)
        for checkout in checkouts:
            await self._packs.add_payments(checkout)
        found = await find_grants(self._client, name)
        disputes = await self._disputes.fetch({"payment_intent": name})
        if not found:
            return await self._disputes.note(name, disputes, Charge(0, 0), [], is_taken_back=False)
        intent = await self._reader.payment(name)
        refunds = await self._reader.refunds({"payment_intent": name})
        money = Money(intent.charge.amount, refunds, disputes, outcomes)
        live = [one for one in found if not one.is_deleted]
        read = [await self._read(name, one, money) for one in live if not one.is_erased]
        grants = await self._priced([one for one in read if one], intent, checkouts)
        erased = [one for one in live if one.is_erased]
        known = [*grants, *map(_without_events, erased if live else found)]
        is_one_line = returns.is_one_line(known, checkouts, money.charged)
        unchanged = {(one.account_id, one.offset): _without_events(one) for one in found}
        latest = unchanged | {(one.account_id, one.offset): one for one in grants}
        money_for = partial(returns.money_for, grants=[*latest.values()], money=money)
        opened, lost = returns.amounts_of(disputes or ())
        is_done = None not in read
        if is_one_line or not 0 < money.refunded + lost < money.charged:
            for index, grant in enumerate(grants):
                try:
                    grants[index] = await self._follow(name, grant, money_for(grant))
                except InvalidRequestError, NotFoundError:  # say, an erased account has the credits
                    is_done = False
                else:
                    del unchanged[grant.account_id, grant.offset]
            was_refunded = any(one.payment.returned and one.payment.returned.refunded for one in found)
            if (money.refunded or was_refunded) and (
                not is_done or await are_untraceable(self._client, self._coordinator, erased)
            ):
                await self._notices.add(Mismatch("refund", _UNCHANGED, name, found[0].account_id))
            for grant in unchanged.values():
                await self._note_money(grant, money_for(grant))
        else:
            is_done = False
            await self._notices.add(Mismatch("refund", _UNASSIGNED, name, found[0].account_id))
        is_assigned = is_one_line or money.refunded + lost + opened >= money.charged
        return await self._disputes.note(
            name,
            disputes,
            Charge(money.charged, money.refunded),
            [*map(_record_of, grants)] if is_assigned else [],
            is_taken_back=is_done and bool(live) and not erased and (is_one_line or bool(checkouts)),
        )

    async def _read(self, name: str, found: PaidGrant, money: Money) -> Bought | None:
        """Return a grant by its events, and by the record of its dispute, which outlasts them."""
        grant = await read_grant(self._client, found)
        if (record := self._disputes.record_of(name)) is None:
            return grant
        for known in record.grants:
            if (known.account_id, known.offset) != (found.account_id, found.offset) or not known.id:
                continue
            if grant is None:
                place = known.account_id, known.feature, known.id, known.offset, 0
                grant = Bought(*place, known.bought, known.amount, known.amount, found.payment)
            if not grant.followed_ns and (known.is_lowered or not grant.stored_s):
                # No event says which steps the grant has followed, so only the latest one gets its date.
                noted_ns = returns.end_of(record.changed_s)
                grant = grant._replace(followed_ns=max([noted_ns, *money.instants()]))
            if known.is_lowered and grant.chosen == known.amount:
                # Release 0.2.0 has lowered the grant without a note, or the events are gone.
                lost = max(
                    money.charged - money.refunded - money.charged * known.amount // max(known.bought, 1), 0
                )
                noted = grant.payment.returned or Returned(money.refunded, lost, money.charged)
                payment = grant.payment._replace(returned=noted)
                grant = grant._replace(chosen=known.bought, payment=payment, formerly_chosen=())
        return grant

    async def _priced(
        self, grants: list[Bought], intent: PaymentIntent, checkouts: Sequence[Checkout]
    ) -> list[Bought]:
        """Give Stripe's id to the grants that only have it as their own id, and the price if none has one."""
        lines = [line for checkout in checkouts for line in checkout.lines]
        prices: Sequence[int | None] = [None] * len(grants)
        if grants and len(lines) <= 1 and all(one.payment.price is None for one in grants):
            prices = divided(lines[0].net if lines else intent.charge.amount, [1] * len(grants))
        for index, (grant, price) in enumerate(zip(grants, prices, strict=True)):
            if grant.payment.stripe_id is None or price is not None:
                paid_ns = grant.payment.paid_ns or (intent.paid_s or grant.stored_s) * SECOND_NS
                payment = Payment(
                    price, None if price is None else intent.currency.upper(), paid_ns, intent.id
                )
                await self._store(grant, self._event(grant, payment))
                grants[index] = grant._replace(payment=grant.payment.changed_by(payment))
        return grants

    async def _follow(self, name: str, grant: Bought, money: Money) -> Bought:
        """Change a grant, list what is left to a person, and return the changed grant."""
        since_s = self.following.since_s
        if changes := returns.changes_of(grant, money, since_s):
            await self._change(name, grant, changes)
            grant = grant._replace(amount=changes[-1].amount)
        for unsure, text in ((returns.untaken, _UNTAKEN), (returns.unreturned, _UNRETURNED)):
            if unsure(grant, money, since_s):
                await self._notices.add(
                    Mismatch("refund", text.format(grant.feature), name, grant.account_id)
                )
        return grant

    async def _change(self, name: str, grant: Bought, changes: Sequence[Change]) -> None:
        """Store a grant's changes with their dates. If a date is refused, store the last change as of now."""
        events = [self._event(grant, Payment(returned=one.returned), one) for one in changes]
        since_ns = changes[0].since_ns
        try:
            await self._store(grant, *events)
        except InvalidRequestError:
            if since_ns is None:
                raise
            last = changes[-1]._replace(since_ns=None)
            await self._store(grant, self._event(grant, Payment(returned=last.returned), last))
        else:
            if since_ns is None or not await has_lost_dates(self._client, self._coordinator, grant, changes):
                return
        if any(one.amount != grant.amount for one in changes):
            text = _LATE.format(rfc3339(since_ns))
            await self._notices.add(Mismatch("late_change", text, name, grant.account_id))

    def _event(self, grant: Bought, payment: Payment, change: Change | None = None) -> Event:
        return change_event(
            grant.account_id,
            grant.feature,
            grant.id,
            amount=msgspec.UNSET if change is None else change.amount,
            payment=payment,
            since_ns=None if change is None else change.since_ns,
            id=internal.new_event_id(self._client),
        )

    async def _store(self, grant: Bought, *events: Event) -> None:
        self._check_owner()
        await store_change(self._client, grant.feature, *events)

    async def _note_money(self, grant: Bought, money: Money) -> None:
        """Note what went back for a grant that can't be changed. The roll-forward shows it."""
        for change in returns.changes_of(grant, money, 0):
            self._check_owner()
            asked = GrantReturnNote(grant.account_id, grant.offset, change.returned, change.since_ns)
            await internal.call(self._client, asked, PaidGrants, None)


def _without_events(grant: PaidGrant) -> Bought:
    return Bought(
        grant.account_id, grant.feature, "", grant.offset, 0, 0, 0, 0, grant.payment, grant.returned_ns
    )


def _record_of(grant: Bought) -> PackGrant:
    name = grant.id if isinstance(grant.id, str) else ""
    is_lowered = grant.amount < grant.chosen == grant.bought
    return PackGrant(
        grant.account_id, grant.feature, name, grant.offset, grant.bought, grant.amount, is_lowered
    )
