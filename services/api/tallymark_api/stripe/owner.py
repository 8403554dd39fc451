"""The work of the one instance that talks to Stripe: it fetches the subjects of signals, and compares everything periodically.

Each subject has a lock, which is held from its fetch to its last write. Two fetches are therefore never applied out of order.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar
from weakref import WeakValueDictionary

import msgspec

from tallymark import AsyncClient
from tallymark_api import limits
from tallymark_api.config import StripeConfig
from tallymark_api.stripe import records
from tallymark_api.stripe.customers import Customers
from tallymark_api.stripe.directory import Directory, MismatchError
from tallymark_api.stripe.objects import Checkout, Subscription
from tallymark_api.stripe.packs import Packs
from tallymark_api.stripe.records import COMPARISON, DAY_S, Mismatch, Progress, Report
from tallymark_api.stripe.signals import CHECKOUT, CUSTOMER, PAYMENT, Subject
from tallymark_api.stripe.terms import SOURCE
from tallymark_protocol.errors import (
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

if TYPE_CHECKING:
    from tallymark_api.stripe.library import StripeReader

_log = logging.getLogger(__name__)

T = TypeVar("T")
_ACCOUNT: Final = "account"  # the kind of subject that has a plan from Stripe, and no customer
_BATCH: Final = 100  # signals for which the directory is read once
_AT_ONCE: Final = (
    4  # subjects, of signals and of a comparison each; Stripe allows 25 requests a second in a sandbox
)
_SIGNAL_RETRY_MAX_S: Final = 10.0
_COMPARISON_RETRY_MAX_S: Final = 300.0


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
        self._customers = Customers(
            client, reader, clock.now_ns, self._check_lease, keeps_past_due=config.keeps_past_due
        )
        self._packs = Packs(client, reader, self._coordinator, clock.now_ns, self._check_lease)
        self._locks: WeakValueDictionary[Subject, asyncio.Lock] = WeakValueDictionary()
        self._mismatches: dict[Subject, list[Mismatch]] = {}
        self._outdated: set[Subject] = (
            set()
        )  # subjects with mismatches that the running comparison hasn't met
        # What the last comparison found settled: checkouts with their refunded amounts, and refunds with their states.
        self._settled: set[tuple[str, object]] = set()
        self._errors: dict[str, str] = {}  # by loop
        self._compared_ns = 0
        self._published: Report | None = None
        self._publishing = asyncio.Lock()

    async def run(self) -> None:
        """Work until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._repeat("signals", self._follow_signals, _SIGNAL_RETRY_MAX_S))
            tasks.create_task(self._repeat("comparison", self._compare_and_wait, _COMPARISON_RETRY_MAX_S))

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
                await _wait_set(wakes, wait_s)

    def _check_lease(self) -> None:
        if not self._lease.is_valid:
            raise UnavailableError("another instance may be following Stripe")

    async def _publish(self) -> None:
        async with self._publishing:
            found = [one for subject in sorted(self._mismatches) for one in self._mismatches[subject]]
            error = next(iter(self._errors.values()), "")
            report = Report(self._compared_ns, error, len(found), found[: limits.STRIPE_MISMATCHES_MAX])
            if report != self._published:
                self._check_lease()
                await self._coordinator.put(
                    records.REPORT, msgspec.msgpack.encode(report), lease=self._lease.lease
                )
                self._published = report

    async def _settle(self, subject: Subject, compare: Callable[[], Awaitable[list[Mismatch]]]) -> bool:
        """Compare a subject, and return whether it is equal now. Raises a TallymarkError that a retry may overcome."""
        async with self._locks.setdefault(subject, asyncio.Lock()):
            try:
                found = await compare()
            except MismatchError as error:
                found = [error.mismatch]
            except (InvalidRequestError, NotFoundError, AlreadyExistsError) as error:
                found = [Mismatch("refused", error.message)]
            self._note(subject, [msgspec.structs.replace(one, stripe_id=subject.id) for one in found])
        return not found

    def _note(self, subject: Subject, found: list[Mismatch]) -> None:
        self._outdated.discard(subject)
        if found:
            self._mismatches[subject] = found
        else:
            self._mismatches.pop(subject, None)

    # ------------------------------------------------------------ signals

    async def _follow_signals(self) -> None:
        """Fetch the subjects of all waiting signals, or wait for a signal. A subject that fails holds up no other."""
        self._signals.signalled.clear()
        await self._signals.renew()  # without the signals that were just removed
        waiting = [one for one in self._signals.items() if one.key != COMPARISON]
        errors: list[TallymarkError] = []
        for first in range(0, len(waiting), _BATCH):
            batch, directory = waiting[first : first + _BATCH], await Directory.read(self._client)
            done: list[KeyValue] = []
            await _for_each(batch, partial(self._follow_signal, directory, done, errors))
            await self._publish()
            await _for_each(done, self._remove)
            if not done and len(batch) == _BATCH:
                break  # Stripe or the cluster is down
        if errors:
            raise errors[0]
        self._errors.pop("signals", None)
        await self._publish()
        await self._signals.signalled.wait()

    async def _follow_signal(
        self, directory: Directory, done: list[KeyValue], errors: list[TallymarkError], signal: KeyValue
    ) -> None:
        subject = records.subject_in(signal.key)
        try:
            if subject.kind == CUSTOMER:
                await self._settle(subject, partial(self._customers.compare, directory, subject.id))
            elif subject.kind == CHECKOUT:
                await self._settle(subject, partial(self._fetch_checkout, directory, subject.id))
            else:
                await self._settle(subject, partial(self._fetch_payment, directory, subject.id))
            done.append(signal)
        except TallymarkError as error:
            errors.append(error)

    async def _remove(self, signal: KeyValue) -> None:
        """Delete a signal, unless it has come again: the fetch may have been too early for that."""
        await self._coordinator.txn([unchanged(signal)], [Delete(signal.key)])

    async def _fetch_checkout(self, directory: Directory, checkout_id: str) -> list[Mismatch]:
        return await self._packs.compare(directory, await self._reader.checkout(checkout_id))

    async def _fetch_payment(self, directory: Directory, payment: str) -> list[Mismatch]:
        """Follow a payment's refunds. Credits are only ever lowered, so an outdated fetch does no harm."""
        for checkout in await self._reader.checkouts({"payment_intent": payment}):
            async with self._locks.setdefault(Subject(CHECKOUT, checkout.id), asyncio.Lock()):
                await self._packs.compare(directory, checkout, may_grant=False)
        return []

    # ------------------------------------------------------------ comparisons

    async def _compare_and_wait(self) -> None:
        self._signals.asked.clear()
        asked, began_ns = await self._coordinator.get(COMPARISON), self._clock.now_ns()
        try:
            progress = await self._progress(began_ns // SECOND_NS)
            self._outdated = set(self._mismatches)
            await self._compare_customers()
            await self._compare_checkouts(progress.since_s, began_ns // SECOND_NS)
        except TallymarkError as error:
            if asked is not None:  # its caller waits for the outcome
                self._errors["comparison"] = error.message
                await self._publish()
                await self._remove(asked)
            raise
        for subject in list(self._outdated):
            self._note(subject, [])
        self._compared_ns = began_ns
        self._errors.pop("comparison", None)
        await self._publish()
        if asked is not None:
            await self._remove(asked)
        await _wait_set(self._signals.asked, self._config.compare_interval_s)

    async def _progress(self, now_s: int) -> Progress:
        """Return the progress, which the first comparison starts. Delete the purchases that are too old to be granted."""
        key, kept_day = records.PROGRESS, now_s // DAY_S - limits.STRIPE_CHECKOUT_DAYS - 1
        first = Put(key, msgspec.msgpack.encode(Progress(now_s, kept_day)))
        stored = await self._coordinator.txn([absent(key)], [first, Get(key)], [Get(key)])
        progress = decode_value(Progress, stored.results[-1][0])
        for day in range(progress.kept_day, kept_day):
            later = Put(key, msgspec.msgpack.encode(Progress(progress.since_s, day + 1)))
            await self._coordinator.txn([], [Delete(records.purchases_prefix(day), is_prefix=True), later])
        return progress

    async def _compare_customers(self) -> None:
        """Compare the customers with a subscription at Stripe, and those of the accounts with a plan from Stripe."""
        listed: defaultdict[str, list[Subscription]] = defaultdict(list)
        for subscription in await self._reader.subscriptions():
            listed[subscription.customer].append(subscription)
        ours = {
            one.account_id: (one.account, one.plan)
            async for one in self._client.plans.subscribers()
            if one.source == SOURCE
        }
        directory = await Directory.read(self._client)
        for account, (name, plan) in ours.items():
            if customer := directory.customers.get(account, name if name.startswith("cus_") else ""):
                listed.setdefault(customer, [])
            elif account not in directory.erased:
                text = f"the account has the plan {plan!r} from Stripe, but no customer: map it, or cancel the plan"
                self._note(Subject(_ACCOUNT, str(account)), [Mismatch("no_customer", text, "", account)])
        await self._in_batches(
            list(listed), lambda known, one: self._compare_customer(known, one, listed[one])
        )

    async def _compare_customer(
        self, directory: Directory, customer: str, listed: list[Subscription]
    ) -> None:
        await self._settle(
            Subject(CUSTOMER, customer), partial(self._customers.compare, directory, customer, listed)
        )

    async def _compare_checkouts(self, since_s: int, now_s: int) -> None:
        """Compare the recent checkouts, and the earlier ones with recent refunds."""
        start_s = max(since_s, now_s - limits.STRIPE_CHECKOUT_DAYS * DAY_S)
        refunds = await self._reader.refunds(start_s)
        checkouts = await self._reader.checkouts({"created": {"gte": start_s}})
        settled: set[tuple[str, object]] = set()

        async def compare(directory: Directory, checkout: Checkout) -> None:
            state, work = (
                (checkout.id, checkout.refunded),
                partial(self._packs.compare, directory, checkout, is_listed=True),
            )
            if state in self._settled or await self._settle(Subject(CHECKOUT, checkout.id), work):
                settled.add(state)

        async def follow(directory: Directory, refund: tuple[str, tuple[str, object]]) -> None:
            payment, state = refund
            work = partial(self._fetch_payment, directory, payment)
            if state in self._settled or await self._settle(Subject(PAYMENT, payment), work):
                settled.add(state)

        await self._in_batches([one for one in checkouts if one.is_paid], compare)
        recent = {one.payment_intent.id for one in checkouts if one.payment_intent}
        earlier = [
            (one.payment_intent, (one.id, one.status))
            for one in refunds
            if one.payment_intent and one.payment_intent not in recent
        ]
        await self._in_batches(list(earlier), follow)
        self._settled = settled

    async def _in_batches(self, things: list[T], work: Callable[[Directory, T], Awaitable[None]]) -> None:
        """Work through a long list. The directory is read again and again, or a changed plan's old prices would be applied."""
        for first in range(0, len(things), 10 * _BATCH):
            await _for_each(
                things[first : first + 10 * _BATCH], partial(work, await Directory.read(self._client))
            )


async def _for_each(things: Iterable[T], work: Callable[[T], Awaitable[None]]) -> None:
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


async def _wait_set(event: asyncio.Event, seconds: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
