"""Reads Stripe's list of events, and keeps the subjects and the changes that wait for their effect.

One read covers all customers, so the list makes up for lost webhooks, and gives each change its time. Only
the cursor is stored, with the ids of the earlier events that still wait. After a crash or a restore, those
events and the events since the cursor are followed again, which repeats the same dated calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from itertools import dropwhile
from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from tallymark_api import limits
from tallymark_api.stripe.changes import Change, change_of, is_plain_renewal
from tallymark_api.stripe.objects import Event, PaymentIntent
from tallymark_api.stripe.records import CURSOR, DAY_S, PROGRESS, Cursor
from tallymark_api.stripe.returns import Outcome
from tallymark_api.stripe.signals import (
    DEBTOR,
    EVENT_TYPES,
    SUBSCRIPTION_EVENTS,
    Subject,
    is_payment,
    outcome_in,
    subjects_of,
)
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Coordinator, Get, Put, absent

if TYPE_CHECKING:
    from tallymark_api.stripe.library import StripeReader

_OVERLAP_S: Final = 300  # for which an event may still appear in the list behind a later event
_KEPT_S: Final = limits.STRIPE_EVENT_DAYS * DAY_S


class _News(NamedTuple):
    """What is kept of an event."""

    id: str
    created: int
    subjects: list[Subject]
    change: Change | None = None
    unreadable: str = ""  # the id of a subscription that can't be read from the event
    is_payment: bool = False  # of its first subject
    outcome: tuple[str, str] | None = None  # as `outcome_in` returns it


class Feed:
    """The events of one owner. `open` it first. Its methods raise UnavailableError.

    Attributes:
        due: the subjects of the events that were read. The owner removes those that it begins to follow.
        is_forbidden: whether the key may not read events.
        has_gap: whether events may be missing. The owner resets it after a comparison.
        upgraded_s: as in `Cursor`.
    """

    def __init__(self, reader: StripeReader, coordinator: Coordinator, now_s: Callable[[], int]) -> None:
        self.due: dict[Subject, None] = {}
        self.is_forbidden = False
        self.has_gap = False
        self.upgraded_s = 0
        self._reader = reader
        self._coordinator = coordinator
        self._now_s = now_s
        self._stored = Cursor(0, 0, 0)
        self._since_s = 0  # where the next read begins, by Stripe's clock
        self._read_s = 0  # when the last successful read began
        self._tried_s = 0  # the same, including reads that Stripe forbade
        self._news_s = 0  # when a read last found a new event
        self._seen: dict[str, int] = {}  # the times of the events since `_since_s`, by id
        self._unread: dict[str, int] = {}  # `Cursor.waiting`, until the first read
        self._changes: dict[str, list[Change]] = {}  # by customer, in order
        self._unfollowed: set[str] = set()  # the events of some of these changes
        # By subscription: its customer, and the event's time.
        self._unreadable: dict[str, tuple[str, int]] = {}
        self._paid_s: dict[str, int] = {}  # when the latest checkouts and recharges were paid, by id
        # For the latest payments: the outcomes of their refunds and disputes, by the ids of these.
        self._outcomes: dict[str, dict[str, list[Outcome]]] = {}
        self._reading = asyncio.Lock()

    async def open(self) -> None:
        """Read the cursor. The first owner begins it at the present."""
        now_s, has_followed = self._now_s(), await self._coordinator.get(PROGRESS) is not None
        first = Put(CURSOR, msgspec.msgpack.encode(Cursor(now_s, now_s, now_s if has_followed else 0)))
        done = await self._coordinator.txn([absent(CURSOR)], [first, Get(CURSOR)], [Get(CURSOR)])
        self._stored = decode_value(Cursor, done.results[-1][0])
        self._since_s, self._read_s = self._stored.since_s, self._stored.read_s
        self._unread = self._stored.waiting
        self.upgraded_s, self.has_gap = self._stored.upgraded_s, done.succeeded

    def wait_s(self) -> int:
        """Return in how many seconds the next periodic read is due."""
        return max(self._tried_s + limits.STRIPE_POLL_SECONDS - self._now_s(), 0)

    async def read(self) -> None:
        """Read the new events."""
        async with self._reading:
            began_s = self._now_s()
            from_s = min([self._since_s, *(time_s - _OVERLAP_S for time_s in self._unread.values())])
            events = await self._reader.events(EVENT_TYPES, from_s, self._news_of)
            unread, self._unread = self._unread, {}
            self._tried_s, self.is_forbidden = began_s, events is None
            if events is None:
                # The changes of this time get other dates, which the events must not contradict later.
                self._since_s, self.has_gap = max(self._since_s, began_s), True
                return
            self.has_gap |= began_s - min([self._read_s, *unread.values()]) >= _KEPT_S
            self._read_s = began_s
            for event in events:
                if event.id not in self._seen:
                    self._seen[event.id], self._news_s = event.created, began_s
                    self._add(event)
            if self._seen:
                newest_s, is_quiet = max(self._seen.values()), began_s - self._news_s >= _OVERLAP_S
                self._since_s = max(self._since_s, newest_s + 1 if is_quiet else newest_s - _OVERLAP_S)
                self._seen = {one: time_s for one, time_s in self._seen.items() if time_s >= self._since_s}

    def _news_of(self, event: Event) -> _News:
        if event.created < self._since_s:  # the owner's first comparison finds the customers that still wait
            return _News(event.id, event.created, [], change_of(event) if event.id in self._unread else None)
        if event.id in self._seen:
            return _News(event.id, event.created, [])
        if is_plain_renewal(event, self.upgraded_s):  # which changes no plan, and may bring an unpaid invoice
            return _News(event.id, event.created, [one for one in subjects_of(event) if one.kind == DEBTOR])
        change = change_of(event)
        is_unreadable = change is None and event.type in SUBSCRIPTION_EVENTS
        unreadable = str(event.data.object.get("id")) if is_unreadable else ""
        facts = change, unreadable, is_payment(event), outcome_in(event)
        return _News(event.id, event.created, subjects_of(event), *facts)

    def _add(self, news: _News) -> None:
        self.due |= dict.fromkeys(news.subjects)
        if news.is_payment and news.subjects:
            self._paid_s[news.subjects[0].id] = news.created
            if len(self._paid_s) > limits.STRIPE_SIGNALS_MAX:
                del self._paid_s[next(iter(self._paid_s))]
        if news.outcome is not None and news.subjects:
            (name, status), own = news.outcome, self._outcomes.setdefault(news.subjects[0].id, {})
            own[name] = sorted([*own.get(name, ()), Outcome(news.created, status)], key=attrgetter("time_s"))
            if len(self._outcomes) > limits.STRIPE_SIGNALS_MAX:
                del self._outcomes[next(iter(self._outcomes))]
        if news.change is not None:
            changes = self._changes.setdefault(news.change.after.customer, [])
            changes.append(news.change)
            changes.sort(key=lambda one: (one.time_s, one.rank))
            self._unfollowed.add(news.id)
        elif news.unreadable and news.subjects:
            self._unreadable[news.unreadable] = news.subjects[0].id, news.created

    @property
    def unread_s(self) -> int:
        """From when on the events may have yet to be followed."""
        return self._stored.since_s

    def paid_s(self, subject: str, payment: PaymentIntent | None) -> int:
        """Return when a checkout or a recharge was paid: now, if neither a card nor an event tells."""
        now_s = self._now_s()  # Stripe's clock may be ahead
        return min((payment.paid_s if payment else None) or self._paid_s.get(subject) or now_s, now_s)

    def outcomes_of(self, payment: str) -> dict[str, list[Outcome]]:
        """Return what recent events tell of a payment's refunds and disputes, by the ids of these."""
        return dict(self._outcomes.get(payment, {}))

    def changes_of(self, customer: str) -> list[Change]:
        """Return a customer's recent changes, except those of subscriptions with an unreadable event."""
        return [one for one in self._changes.get(customer, ()) if one.after.id not in self._unreadable]

    def is_unfollowed(self, change: Change) -> bool:
        """Return whether a change waits for its effect."""
        return change.event in self._unfollowed

    def mark_followed(self, changes: Iterable[Change]) -> None:
        """Note that changes have had their effect."""
        self._unfollowed.difference_update(one.event for one in changes)

    def lacks_events(self, customer: str) -> bool:
        """Return whether a customer may have changed without an event that can be read."""
        return self.has_gap or any(one == customer for one, _ in self._unreadable.values())

    async def store(self) -> None:
        """Store the cursor, and forget the changes before it. No subject may be due, or under way."""
        since_s, oldest_s = self._since_s, self._now_s() - _KEPT_S
        for customer, changes in list(self._changes.items()):
            waits = any(self.is_unfollowed(one) for one in changes)
            # A change waits while its customer has no account or an unknown price, but not for ever.
            count = sum(one.time_s < (oldest_s if waits else since_s - _OVERLAP_S) for one in changes)
            self.mark_followed(changes[:count])
            del changes[:count]
            if not changes:
                del self._changes[customer]
        self._unreadable = {name: one for name, one in self._unreadable.items() if one[1] >= since_s}
        cursor, stored = self._cursor(), self._stored
        has_moved = (cursor.since_s, cursor.waiting) != (stored.since_s, stored.waiting)
        if has_moved or cursor.read_s - stored.read_s >= DAY_S:
            await self._coordinator.put(CURSOR, msgspec.msgpack.encode(cursor))
            self._stored = cursor

    def _cursor(self) -> Cursor:
        """Return the present cursor. A customer's changes are repeated from the first one that waits."""
        waiting = sorted(
            (change.time_s, change.event)
            for customer in self._changes
            for change in dropwhile(lambda one: not self.is_unfollowed(one), self.changes_of(customer))
        )
        named, others = (
            waiting[: limits.STRIPE_WAITING_EVENTS_MAX],
            waiting[limits.STRIPE_WAITING_EVENTS_MAX :],
        )
        since_s = min([self._since_s, *(time_s - _OVERLAP_S for time_s, _ in others)])
        return Cursor(since_s, self._read_s, self.upgraded_s, {event: time_s for time_s, event in named})
