"""The one instance that talks to Stripe: it follows signals and events, and periodically compares everything.

Each subject has a lock, which is held from its fetch to its last write. Two fetches are therefore never
applied out of order.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

import msgspec

from tallymark import AsyncClient
from tallymark_api import limits
from tallymark_api.config import StripeConfig
from tallymark_api.stripe import records
from tallymark_api.stripe.customers import Customers
from tallymark_api.stripe.directory import Directory
from tallymark_api.stripe.disputes import Disputes
from tallymark_api.stripe.feed import Feed
from tallymark_api.stripe.notices import Notices
from tallymark_api.stripe.objects import Checkout, PaymentIntent, Subscription
from tallymark_api.stripe.packs import Packs
from tallymark_api.stripe.paid_grants import find_grants
from tallymark_api.stripe.payers import Links
from tallymark_api.stripe.payments import Payments
from tallymark_api.stripe.recharges import Recharges
from tallymark_api.stripe.records import COMPARISON, DAY_S, Mismatch, MismatchError, Progress, Report
from tallymark_api.stripe.signals import CHECKOUT, CUSTOMER, DEBTOR, INVOICE, PAYMENT, RECHARGE, Subject
from tallymark_api.stripe.terms import SOURCE
from tallymark_api.stripe.unpaid_invoices import UnpaidInvoices
from tallymark_protocol.errors import (
    REFUSED_CHANGE,
    AlreadyExistsError,
    InvalidRequestError,
    NotFoundError,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_runtime.cluster.catalog import Catalog
from tallymark_runtime.cluster.lease import LeaseKeeper
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Coordinator, Delete, Get, KeyValue, Put, absent, unchanged
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.tasks import wait_event

if TYPE_CHECKING:
    from tallymark_api.stripe.library import StripeReader

_log = logging.getLogger(__name__)

_ACCOUNT: Final = "account"  # the kind of subject that has a plan from Stripe, and no customer
_BATCH: Final = 100  # signals for which the directory is read once
# Subjects, of signals and of a comparison each. Stripe allows 25 requests a second in a sandbox.
_AT_ONCE: Final = 4
_SIGNAL_RETRY_MAX_S: Final = 10.0
_COMPARISON_RETRY_MAX_S: Final = 300.0
_HOUR_S: Final = 3_600
_NO_EVENTS: Final = Mismatch(
    "no_events",
    "the key may not read events, so a lost webhook takes an hour to make up for, and changes hold from when "
    "they are seen: give stripe_key the permission to read events",
)

_Compare = Callable[[], Awaitable[list[Mismatch]]]


class SignalCatalog(Catalog):
    """The waiting signals. The events are set when a signal arrives, and when a comparison is asked for."""

    def __init__(self, coordinator: Coordinator) -> None:
        super().__init__(coordinator, records.SIGNALS)
        self.signalled = asyncio.Event()
        self.asked = asyncio.Event()

    def __len__(self) -> int:
        return len(self._items)

    def on_put(self, item: KeyValue) -> None:
        """Wake the owner."""
        (self.asked if item.key == COMPARISON else self.signalled).set()


class Owner:
    """One term as the owner, under one lease."""

    def __init__(
        self,
        config: StripeConfig,
        client: AsyncClient,
        reader: StripeReader,
        signals: SignalCatalog,
        lease: LeaseKeeper,
        clock: Clock,
    ) -> None:
        self._config = config
        self._client = client
        self._reader = reader
        self._signals = signals
        self._coordinator = signals.coordinator
        self._lease = lease
        self._clock = clock
        coordinator, now_s, check = self._coordinator, self._now_s, self._check_lease
        self._feed = feed = Feed(reader, coordinator, now_s)
        self._notices = notices = Notices(coordinator, now_s)
        self._directory = directory = Directory(client, coordinator)
        self._links = links = Links(reader, directory, feed, coordinator, now_s, check)
        self._customers = Customers(
            client,
            reader,
            directory,
            links,
            feed,
            notices,
            now_s,
            check,
            keeps_past_due=config.keeps_past_due,
        )
        self._packs = Packs(client, reader, directory, links, feed, notices, coordinator, now_s, check)
        self._recharges = Recharges(client, directory, feed, notices, check)
        self._disputes = Disputes(client, reader, directory, coordinator, now_s, check)
        self._payments = Payments(
            client, reader, feed, self._packs, self._disputes, notices, coordinator, check
        )
        self._unpaid = UnpaidInvoices(client, reader, links, coordinator, now_s, check)
        self._is_open = False
        self._following = asyncio.Lock()  # held from a read of events to their effect
        self._compared_prices: dict[str, str] | None = None  # the plans' prices at the last comparison
        self._locks: WeakValueDictionary[Subject, asyncio.Lock] = WeakValueDictionary()
        self._mismatches: dict[Subject, list[Mismatch]] = {}
        self._outdated: set[Subject] = set()  # with mismatches that the running comparison hasn't met
        self._settled: set[tuple[Subject, object]] = set()  # by the last comparison, each with its state then
        self._errors: dict[str, str] = {}  # by loop
        self._compared_ns = 0
        self._published: Report | None = None
        self._publishing = asyncio.Lock()

    async def run(self) -> None:
        """Work until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._repeat("signals", self._follow_signals, _SIGNAL_RETRY_MAX_S))
            tasks.create_task(self._repeat("comparison", self._compare_and_wait, _COMPARISON_RETRY_MAX_S))

    async def catch_up(self) -> None:
        """Follow the events if their read is due, for a test clock. The report has a failure."""
        if not self._feed.wait_s():
            try:
                await self._follow([])
            except TallymarkError as error:
                self._errors["signals"] = error.message
                self._signals.signalled.set()
            await self._publish()

    def _now_s(self) -> int:
        return self._clock.now_ns() // SECOND_NS

    async def _repeat(self, name: str, work: Callable[[], Awaitable[None]], retry_max_s: float) -> None:
        wait_s, wakes = 0.25, self._signals.signalled if name == "signals" else self._signals.asked
        while True:
            try:
                await work()
                wait_s = 0.25
            except TallymarkError as error:
                if self._errors.get(name) != error.message:
                    _log.warning("can't follow Stripe: %s", error.message)
                self._errors[name] = error.message
                with suppress(TallymarkError):  # the next attempt publishes it
                    await self._publish()
                wait_s = min(wait_s * 2, retry_max_s)
                await asyncio.sleep(0.25)
                await wait_event(wakes, wait_s)

    def _check_lease(self) -> None:
        if not self._lease.is_valid:
            raise UnavailableError("another instance may be following Stripe")

    async def _publish(self) -> None:
        async with self._publishing:
            found = [one for subject in sorted(self._mismatches) for one in self._mismatches[subject]]
            found = [_NO_EVENTS] * self._feed.is_forbidden + self._unpaid.listed() + found
            found += self._disputes.listed() + self._notices.listed()
            error = next(iter(self._errors.values()), "")
            report = Report(self._compared_ns, error, len(found), found[: limits.STRIPE_MISMATCHES_MAX])
            if report != self._published:
                self._check_lease()
                await self._coordinator.put(
                    records.REPORT, msgspec.msgpack.encode(report), lease=self._lease.lease
                )
                self._published = report

    async def _settle(self, subject: Subject, compare: _Compare) -> bool:
        """Compare a subject, and return whether it is equal now.

        Raises a TallymarkError that a retry may overcome.
        """
        async with self._locks.setdefault(subject, asyncio.Lock()):
            try:
                found = await compare()
            except MismatchError as error:
                found = [error.mismatch]
            except (InvalidRequestError, NotFoundError, AlreadyExistsError) as error:
                found = [Mismatch("refused", error.message)]
            except UnavailableError as error:
                if not error.details.get(REFUSED_CHANGE):
                    raise
                found = [Mismatch("refused", error.message)]  # other subjects don't wait for the repair
            self._note(subject, [msgspec.structs.replace(one, stripe_id=subject.id) for one in found])
        return not found

    def _note(self, subject: Subject, found: list[Mismatch]) -> None:
        self._outdated.discard(subject)
        if found:
            self._mismatches[subject] = found
        else:
            self._mismatches.pop(subject, None)

    # ------------------------------------------------------------ signals and events

    async def _follow_signals(self) -> None:
        """Follow the waiting signals and new events, then wait for a signal or the next read of events."""
        self._signals.signalled.clear()
        await self._signals.renew()  # without the signals that were just removed
        waiting = [one for one in self._signals.items() if one.key != COMPARISON]
        if waiting or self._feed.due or not self._feed.wait_s():
            await self._follow(waiting)
        self._errors.pop("signals", None)
        await self._publish()
        await wait_event(self._signals.signalled, self._feed.wait_s())

    async def _follow(self, signals: list[KeyValue]) -> None:
        """Read the events, and fetch their subjects and those of some signals.

        A subject that fails holds up no other.
        """
        async with self._following:
            if not self._is_open:
                for part in (self._feed, self._notices, self._directory, self._links, self._disputes):
                    await part.open()
                await self._unpaid.open()
                await self._payments.open(self._feed.unread_s)
                self._is_open = True
            feed, waiting = self._feed, {records.subject_in(one.key): one for one in signals}
            is_periodic = not feed.wait_s()
            await feed.read()
            feed.due |= dict.fromkeys(waiting)
            if is_periodic:
                await self._review()
            failed: dict[Subject, TallymarkError] = {}
            while batch := [one for one in feed.due if one not in failed][:_BATCH]:
                await self._directory.refresh()
                await _for_each(batch, partial(self._follow_subject, failed))
                await self._publish()
                done = [one for one in batch if one not in failed]
                await _for_each([waiting.pop(one) for one in done if one in waiting], self._remove)
                if not done and len(batch) == _BATCH:
                    break  # Stripe or the cluster is down
            if failed:
                raise next(iter(failed.values()))
            self._check_lease()
            await feed.store()

    async def _review(self) -> None:
        """Do the periodic work that needs no Stripe, and find mismatches that a person may have resolved."""
        await self._directory.refresh()
        await self._links.forget_erased()
        await self._notices.prune()
        await self._disputes.prune()
        self._feed.due |= {Subject(DEBTOR, one): None for one in self._unpaid.due()}
        has_compared = self._compared_prices is not None
        has_new_prices = has_compared and self._compared_prices != self._directory.prices()
        for subject, found in list(self._mismatches.items()):
            causes = {one.cause for one in found}
            if (has_new_prices and "unknown_price" in causes) or (
                "no_account" in causes and await self._is_newly_mapped(subject)
            ):
                self._feed.due[subject] = None
        if has_new_prices or (has_compared and self._feed.has_gap and not self._feed.is_forbidden):
            self._signals.asked.set()

    async def _is_newly_mapped(self, subject: Subject) -> bool:
        if subject.kind != CUSTOMER or self._links.accounts_of(subject.id):
            return False
        return len(await self._directory.accounts_of(subject.id)) == 1

    async def _follow_subject(self, failed: dict[Subject, TallymarkError], subject: Subject) -> None:
        del self._feed.due[subject]  # an event during the fetch makes it due again
        try:
            if subject.kind == CUSTOMER:
                await self._settle(subject, partial(self._customers.compare, subject.id))
                for other in self._links.others_of(subject.id):
                    if Subject(CUSTOMER, other) in self._mismatches:  # its conflict may have ended
                        await self._settle(Subject(CUSTOMER, other), partial(self._customers.compare, other))
            elif subject.kind == INVOICE:
                if any(map(self._links.lapses, self._links.accounts_of(subject.id))):
                    self._feed.due[Subject(CUSTOMER, subject.id)] = None
                if subject.id in self._unpaid:
                    await self._compare_debtor(subject.id)
            elif subject.kind == DEBTOR:
                await self._compare_debtor(subject.id)
            elif subject.kind == CHECKOUT:
                await self._settle(subject, partial(self._fetch_checkout, subject.id))
            elif subject.kind == RECHARGE:
                await self._settle(subject, partial(self._fetch_recharge, subject.id))
            else:  # release 0.2.0 stores a dispute's signal under a kind of its own
                await self._compare_payment(subject.id)
        except TallymarkError as error:
            failed[subject], self._feed.due[subject] = error, None

    async def _remove(self, signal: KeyValue) -> None:
        """Delete a signal, unless it has come again: the fetch may have been too early for that."""
        await self._coordinator.txn([unchanged(signal)], [Delete(signal.key)])

    async def _fetch_checkout(self, checkout_id: str) -> list[Mismatch]:
        return await self._compare_checkout(await self._reader.checkout(checkout_id))

    async def _compare_checkout(self, checkout: Checkout) -> list[Mismatch]:
        checkout = await self._packs.with_payment(checkout)
        found = await self._packs.compare(checkout)
        await self._compare_after_grant(checkout.payment_intent if checkout.packs else None)
        return found

    async def _fetch_recharge(self, payment: str) -> list[Mismatch]:
        return await self._compare_recharge(await self._reader.payment(payment))

    async def _compare_recharge(self, intent: PaymentIntent) -> list[Mismatch]:
        found = await self._recharges.compare(intent)
        await self._compare_after_grant(intent)
        return found

    async def _compare_after_grant(self, intent: PaymentIntent | None) -> None:
        """Apply a payment's refunds and disputes, which may have come before its grant."""
        if intent is not None and self._payments.may_have_returns(intent):
            await self._compare_payment(intent.id)

    async def _compare_payment(self, payment: str) -> None:
        await self._settle(Subject(PAYMENT, payment), partial(self._payments.compare, payment))

    async def _compare_debtor(self, customer: str) -> None:
        await self._settle(Subject(DEBTOR, customer), partial(self._unpaid.compare, customer))

    # ------------------------------------------------------------ comparisons

    async def _compare_and_wait(self) -> None:
        self._signals.asked.clear()
        asked, began_ns = await self._coordinator.get(COMPARISON), self._clock.now_ns()
        read_count = self._reader.read_count
        try:
            await self._follow([])
            progress = await self._progress(began_ns // SECOND_NS)
            self._outdated = set(self._mismatches)
            await self._compare_customers()
            await self._compare_payments(progress.since_s, began_ns // SECOND_NS)
            if not self._payments.following.is_caught_up:
                await self._catch_up_payments(progress.since_s)
        except TallymarkError as error:
            if asked is not None:  # its caller waits for the outcome
                self._errors["comparison"] = error.message
                await self._publish()
                await self._remove(asked)
            raise
        for subject in list(self._outdated):
            self._note(subject, [])
        self._compared_ns, self._feed.has_gap = began_ns, self._feed.is_forbidden
        self._signals.signalled.set()  # for the events that the comparison has read
        self._errors.pop("comparison", None)
        await self._publish()
        if asked is not None:
            await self._remove(asked)
        await wait_event(self._signals.asked, self._interval_s(self._reader.read_count - read_count))

    def _interval_s(self, read_count: int) -> float:
        """Return the time to the next comparison.

        Unless it is set, a month's comparisons make a fixed number of reads.
        """
        if self._config.compare_interval_s or self._feed.is_forbidden:
            return self._config.compare_interval_s or _HOUR_S
        return min(read_count * 31 * DAY_S / limits.STRIPE_COMPARISON_READS, 7 * DAY_S)

    async def _progress(self, now_s: int) -> Progress:
        """Return the progress, which the first comparison starts.

        Delete the purchases that are too old to be granted.
        """
        key, kept_day = records.PROGRESS, now_s // DAY_S - limits.STRIPE_CHECKOUT_DAYS - 1
        first = Put(key, msgspec.msgpack.encode(Progress(now_s, kept_day)))
        stored = await self._coordinator.txn([absent(key)], [first, Get(key)], [Get(key)])
        progress = decode_value(Progress, stored.results[-1][0])
        for day in range(progress.kept_day, kept_day):
            later = Put(key, msgspec.msgpack.encode(Progress(progress.since_s, day + 1)))
            await self._coordinator.txn([], [Delete(records.purchases_prefix(day), is_prefix=True), later])
        return progress

    async def _compare_customers(self) -> None:
        """Compare the customers that have a Stripe subscription, or whose account has a plan from Stripe."""
        listed: defaultdict[str, list[Subscription]] = defaultdict(list)
        for subscription in await self._reader.subscriptions():
            listed[subscription.customer].append(subscription)
        ours = {
            one.account_id: (one.account, one.plan)
            async for one in self._client.plans.subscribers()
            if one.source == SOURCE
        }
        directory = self._directory
        await directory.refresh()
        await directory.remember_lookup_keys(one for each in listed.values() for one in each)
        self._compared_prices = directory.prices()
        for account, (name, plan) in ours.items():
            if customer := directory.customers.get(account, name if name.startswith("cus_") else ""):
                listed.setdefault(customer, [])
            elif account not in directory.erased:
                text = (
                    f"the account has the plan {plan!r} from Stripe, but no customer: map it, or cancel the "
                    "plan"
                )
                self._note(Subject(_ACCOUNT, str(account)), [Mismatch("no_customer", text, "", account)])
        await self._in_batches(list(listed), partial(self._compare_customer, listed))
        await self._in_batches(await self._unpaid.changed(listed), self._compare_debtor)

    async def _compare_customer(self, listed: Mapping[str, list[Subscription]], customer: str) -> None:
        await self._settle(Subject(CUSTOMER, customer), partial(self._customers.compare, customer, listed))

    async def _compare_payments(self, since_s: int, now_s: int) -> None:
        """Compare the recent checkouts and recharges, and the payments with recent refunds or disputes."""
        start_s = max(since_s, now_s - limits.STRIPE_CHECKOUT_DAYS * DAY_S)
        checkouts = await self._reader.checkouts({"created": {"gte": start_s}, "status": "complete"})
        are_in_use = (
            any(one.kind == RECHARGE for one in self._mismatches) or await self._recharges.are_in_use()
        )
        recharges = await self._reader.recharges(start_s) if are_in_use else []
        refunds = await self._refunded_payments(start_s)
        settled: set[tuple[Subject, object]] = set()

        async def compare(task: tuple[Subject, object, _Compare]) -> None:
            subject, state, work = task
            if (subject, state) in self._settled or await self._settle(subject, work):
                settled.add((subject, state))

        tasks: list[tuple[Subject, object, _Compare]] = [
            *(
                (Subject(CHECKOUT, one.id), one.charge.amount_refunded, partial(self._compare_checkout, one))
                for one in checkouts
                if one.is_paid
            ),
            *(
                (Subject(RECHARGE, one.id), one.status, partial(self._compare_recharge, one))
                for one in recharges
            ),
            *(
                (Subject(PAYMENT, name), states, partial(self._payments.compare, name))
                for name, states in refunds.items()
            ),
        ]
        await self._in_batches(tasks, compare)
        self._settled = settled
        await self._in_batches(await self._disputes.changed(since_s), self._compare_payment)

    async def _refunded_payments(self, since_s: int) -> dict[str, tuple[str | None, ...]]:
        """Return the states of the refunds from a time on, by payment."""
        found: dict[str, tuple[str | None, ...]] = {}
        for one in await self._reader.refunds({"created": {"gte": since_s}}):
            if one.payment_intent:
                found[one.payment_intent] = *found.get(one.payment_intent, ()), one.status
        return found

    async def _catch_up_payments(self, since_s: int) -> None:
        """After an upgrade, give earlier packs their prices, and list refunds that weren't followed."""
        await find_grants(self._client, "pi_")  # which raises until all nodes know payments

        async def add_payments(checkout: Checkout) -> None:
            with suppress(InvalidRequestError, NotFoundError):  # say, an erased account has its credits
                await self._packs.add_payments(await self._packs.with_payment(checkout))

        start_s = since_s - limits.STRIPE_CHECKOUT_DAYS * DAY_S
        await self._in_batches(
            await self._reader.checkouts({"created": {"gte": start_s}, "status": "complete"}), add_payments
        )
        await self._in_batches([*await self._refunded_payments(since_s)], self._compare_payment)
        await self._payments.note_caught_up()

    async def _in_batches[T](self, things: list[T], work: Callable[[T], Awaitable[None]]) -> None:
        """Work through a long list.

        The directory is read again and again, or a changed plan's old prices would be applied.
        """
        for first in range(0, len(things), 10 * _BATCH):
            await self._directory.refresh()
            await _for_each(things[first : first + 10 * _BATCH], work)


async def _for_each[T](things: Iterable[T], work: Callable[[T], Awaitable[None]]) -> None:
    """Work on a few things at a time. The first error ends all work, and is raised."""
    left = iter(things)

    async def worker() -> None:
        for thing in left:
            await work(thing)

    try:
        async with asyncio.TaskGroup() as workers:
            for _ in range(_AT_ONCE):
                workers.create_task(worker())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
