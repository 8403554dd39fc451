"""Makes the subscriptions of a customer's accounts equal to Stripe's, each change from Stripe's time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple
from weakref import WeakValueDictionary

from msgspec.structs import replace

from tallymark import AsyncClient, InvalidRequestError
from tallymark_api.stripe.changes import Change
from tallymark_api.stripe.directory import Directory
from tallymark_api.stripe.downgrades import NextItems, Renewal, renewal_of, with_downgrades
from tallymark_api.stripe.feed import Feed
from tallymark_api.stripe.late_invoices import LateInvoices
from tallymark_api.stripe.notices import Notices
from tallymark_api.stripe.objects import Subscription
from tallymark_api.stripe.payers import Links
from tallymark_api.stripe.records import Mismatch, MismatchError, Replaced
from tallymark_api.stripe.replaced import Ours, Replacements, stranded
from tallymark_api.stripe.resets import stays_paid
from tallymark_api.stripe.steps import Step, missed_plans, moments, remaining, replayed
from tallymark_api.stripe.terms import SOURCE, Rules, Target, Terms, state_of, target_of
from tallymark_protocol.definitions.plans import group_of
from tallymark_protocol.messages import FirstMonth
from tallymark_protocol.periods.instants import SECOND_NS, rfc3339

if TYPE_CHECKING:
    from tallymark_api.stripe.library import StripeReader

_FETCHES_MAX: Final = 3  # of a customer that keeps changing while it is compared
_SKEW_S: Final = 2  # that a change waits for our clock to reach Stripe's
_AHEAD: Final = frozenset({"schedule_end", "schedule_downgrade"})  # the actions whose time is yet to come


class _History(NamedTuple):
    """What Stripe says of one customer.

    The changes were read first, so no change is newer than its subscription.
    """

    changes: list[Change]
    subscriptions: Sequence[Subscription]


class _OutdatedError(Exception):
    """A customer has changed since its events were read."""


class Customers:
    """Compares customers. Calls for one customer must not overlap, or an older fetch could be applied last.

    Args:
        client: calls the cluster.
        reader: calls Stripe.
        directory: has the plans and the mapping.
        links: says which account a subscription belongs to.
        feed: has the recent changes.
        notices: lists the changes that take effect late.
        now_s: returns the time.
        check_owner: raises UnavailableError unless this instance may write.
        keeps_past_due: whether an account keeps its plan while Stripe retries a payment.
    """

    def __init__(
        self,
        client: AsyncClient,
        reader: StripeReader,
        directory: Directory,
        links: Links,
        feed: Feed,
        notices: Notices,
        now_s: Callable[[], int],
        check_owner: Callable[[], None],
        *,
        keeps_past_due: bool,
    ) -> None:
        self._client = client
        self._reader = reader
        self._directory = directory
        self._links = links
        self._feed = feed
        self._notices = notices
        self._now_s = now_s
        self._check_owner = check_owner
        self._keeps_past_due = keeps_past_due
        self._invoices = LateInvoices(reader, directory, links, notices, now_s)
        self._locks: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()  # by account
        # By customer, as last fetched. A change of a schedule has an event, so comparisons needn't read it.
        self._next_items: dict[str, NextItems] = {}

    async def compare(
        self, customer: str, listed: Mapping[str, Sequence[Subscription]] | None = None
    ) -> list[Mismatch]:
        """Make a customer's accounts equal, and return what still differs. Raises TallymarkError.

        `listed` are all customers' subscriptions from an earlier list. They may be outdated, so they only
        spare the fetch if nothing is to be written.
        """
        if listed is not None and (found := await self._unwritten(customer, listed)) is not None:
            return found
        for _ in range(_FETCHES_MAX - 1):
            try:
                return await self._compare(customer, may_fetch_again=not self._feed.is_forbidden)
            except _OutdatedError:
                continue
        return await self._compare(customer, may_fetch_again=False)

    async def _unwritten(
        self, customer: str, listed: Mapping[str, Sequence[Subscription]]
    ) -> list[Mismatch] | None:
        """Return a customer's mismatches according to a list; None if it has to be fetched."""
        if not self._renewals(listed[customer]) <= self._next_items.get(customer, {}).keys():
            return None
        accounts, linked = await self._links.all_accounts_of(customer), self._links.subscriptions_of(customer)
        unlinked = [one for one in listed[customer] if one.id not in linked and self._gives_plan(one)]
        if unlinked and (len(accounts) != 1 or any(one.created >= self._feed.upgraded_s for one in unlinked)):
            return None
        found = [] if accounts else self._target(listed[customer]).mismatches
        for account in accounts:
            payers = self._payers_of(account, customer)
            subscriptions = [one for payer in payers for one in listed.get(payer, ())]
            own = [one for one in subscriptions if one in unlinked or self._belongs(one, account)]
            target, ours = self._target(own, payers), await self._ours(account)
            if account in self._directory.erased or remaining(target, ours, self._rules(payers)):
                return None
            if stranded(self._links.replaced(account), ours, self._directory.by_code):
                return None
            if self._invoices.is_due(account, target, lacks_events=any(map(self._feed.lacks_events, payers))):
                return None
            found += self._conflicts(self._replacements(account, own, payers), account, target, ours)
            found += [replace(one, account_id=account) for one in target.mismatches]
        waits = any(map(self._feed.is_unfollowed, self._feed.changes_of(customer)))
        return None if waits and not _has_unknown_price(found) else _own(found, customer)

    async def _compare(self, customer: str, *, may_fetch_again: bool) -> list[Mismatch]:
        history, found = await self._fetch(customer)
        accounts, waits = await self._links.all_accounts_of(customer), bool(found)
        if not accounts:
            found += self._target(history.subscriptions).mismatches
        for account in accounts:
            async with self._locks.setdefault(account, asyncio.Lock()):
                try:
                    payers = self._payers_of(self._directory.unerased(account), customer)
                    # With several customers, another one's comparison may have applied a newer fetch
                    # meanwhile.
                    histories = (
                        {one: (await self._fetch(one))[0] for one in payers}
                        if payers != [customer]
                        else {customer: history}
                    )
                    found += await self._follow(account, histories, may_fetch_again=may_fetch_again)
                except MismatchError as error:
                    found.append(error.mismatch)
        # The changes keep their times for the day on which the customer has its account, and the price its
        # plan.
        if not waits and not _has_unknown_price(found):
            self._feed.mark_followed(history.changes)
        return _own(found, customer)

    async def _fetch(self, customer: str) -> tuple[_History, list[Mismatch]]:
        """Fetch a customer, and link its new subscriptions.

        Also return the mismatches of those that find no account.
        """
        changes = self._feed.changes_of(customer)
        subscriptions = await self._reader.subscriptions(customer)
        states = [*(state for one in changes for state in (one.before, one.after) if state), *subscriptions]
        await self._directory.remember_lookup_keys(states)
        if renewals := sorted(self._renewals(subscriptions)):
            self._next_items[customer] = {one: await self._reader.phase_items(*one) for one in renewals}
        else:
            self._next_items.pop(customer, None)
        giving = {one.id for one in states if self._gives_plan(one)}
        mismatches = await self._links.link(customer, [one for one in subscriptions if one.id in giving])
        return _History(changes, subscriptions), mismatches

    async def _follow(
        self, account: int, histories: Mapping[str, _History], *, may_fetch_again: bool
    ) -> list[Mismatch]:
        """Give an account the changes of its customers, and then their present state.

        `histories` are by precedence.
        """
        payers, now_s = list(histories), self._now_s()
        own = [
            one for each in histories.values() for one in each.subscriptions if self._belongs(one, account)
        ]
        names, rules = {one.id for one in own}, self._rules(payers)
        changes = [one for each in histories.values() for one in each.changes if one.after.id in names]
        changes.sort(key=lambda one: one.time_s)
        before = await self._ours(account)
        if not any(one.subscriptions for one in histories.values()):
            return _never_subscribed(account, before)

        replacements = self._replacements(account, own, payers)

        async def apply(steps: list[Step]) -> Ours:
            for step in steps:
                await replacements.apply(step)
                if step.is_refill:
                    await self._notices.add(_refilled(account, step, payers[0]))
            return await self._ours(account) if steps else ours

        def allowed(steps: list[Step]) -> list[Step]:
            return [one for one in steps if not replacements.is_outranked(one.terms, before)]

        def as_given(one: Target) -> Target:
            terms = {
                group: each
                for group, each in one.terms.items()
                if not replacements.is_outranked(each, before)
            }
            return one._replace(terms=terms)

        ours, target, past = before, self._target(own, payers), []
        first = next((index for index, one in enumerate(changes) if self._feed.is_unfollowed(one)), None)
        if first is not None:
            if any(map(self._feed.lacks_events, payers)):
                for plan in missed_plans(own, changes, first, before, rules):
                    await self._notices.add(_missed(account, plan, changes[first].time_s, payers[0]))
            ours = await apply(allowed(replayed(own, changes, first, now_s, rules)))
            past = [as_given(one) for _, one in moments(own, changes, first, now_s, rules)]
        if may_fetch_again and _unexplained(allowed(remaining(target, ours, rules))):
            await self._feed.read()
            if any(self._feed.changes_of(payer) != one.changes for payer, one in histories.items()):
                raise _OutdatedError
        ours = await apply(allowed(remaining(target, ours, rules, uses_own_dates=True)))
        steps = allowed(remaining(target, ours, rules))
        await self._list_undated(account, payers, steps, ours)
        await apply(steps)
        paused = {group_of(self._directory.by_code[one.terms.plan]) for one in steps if one.action == "pause"}
        await self._invoices.note(account, past, as_given(target), before.keys() - paused)
        found = await self._invoices.cover(
            account, payers[0], partial(self._apply, account, customer=payers[0])
        )
        await replacements.finish(target)
        await self._choose_payer(account, own, rules)
        found += [replace(one, account_id=account) for one in target.mismatches]
        return found + self._conflicts(replacements, account, target, before)

    def _replacements(self, account: int, own: Sequence[Subscription], payers: Sequence[str]) -> Replacements:
        given = {one.id: {terms.plan for terms in self._target([one]).terms.values()} for one in own}
        call = partial(self._apply, account, customer=payers[0])
        plans = self._directory.by_code
        return Replacements(account, self._links, plans, given, partial(self._ours, account), call)

    def _conflicts(
        self, replacements: Replacements, account: int, target: Target, ours: Ours
    ) -> list[Mismatch]:
        text = (
            "the checkout's plan {!r} gives less than a subscription that isn't from Stripe: cancel one of "
            "them"
        )
        return [
            Mismatch("plan_conflict", text.format(terms.plan), terms.subscription.customer, account)
            for terms in target.terms.values()
            if terms.subscription
            and (replacements.is_outranked(terms, ours) or replacements.has_lowered(terms))
        ]

    # ------------------------------------------------------------ whose subscriptions

    def _payers_of(self, account: int, customer: str) -> list[str]:
        return [one.customer for one in self._links.of(account)] or [customer]

    def _belongs(self, subscription: Subscription, account: int) -> bool:
        """Return whether a subscription counts for an account.

        A subscription that gives no plan needs no link.
        """
        linked = self._links.subscriptions_of(subscription.customer)
        return (
            linked[subscription.id] == account
            if subscription.id in linked
            else not self._gives_plan(subscription)
        )

    def _gives_plan(self, subscription: Subscription) -> bool:
        return bool(target_of([subscription], subscription.created, self._rules()).terms)

    async def _choose_payer(self, account: int, own: Sequence[Subscription], rules: Rules) -> None:
        """Map an account to its first customer with a live subscription.

        A customer that never subscribed stays.
        """
        now_s, mapped = self._now_s(), self._directory.customers.get(account, rules.payers[0])
        live = {one.customer for one in own if state_of(one, now_s, rules) == "live"}
        payer = next((one for one in rules.payers if one in live), mapped)
        if payer != mapped and any(one.customer == mapped for one in own):
            await self._links.remap(account, payer)

    def _rules(self, payers: Sequence[str] = ()) -> Rules:
        return Rules(self._directory.plans, self._keeps_past_due, self._feed.upgraded_s, payers)

    def _target(self, subscriptions: Sequence[Subscription], payers: Sequence[str] = ()) -> Target:
        """Return the present target, with the downgrades that `payers` have scheduled."""
        rules = self._rules(payers)
        items = {one: each for payer in payers for one, each in self._next_items.get(payer, {}).items()}
        return with_downgrades(target_of(subscriptions, self._now_s(), rules), subscriptions, items, rules)

    def _renewals(self, subscriptions: Sequence[Subscription]) -> set[Renewal]:
        """Return the renewals for which a schedule has to be read."""
        terms = (each for one in subscriptions if one.schedule for each in self._target([one]).terms.values())
        return {renewal for one in terms if (renewal := renewal_of(one, self._rules()))}

    # ------------------------------------------------------------ the account

    async def _ours(self, account: int) -> Ours:
        found = await self._client.subscriptions(account, include_paused=True)
        if any(one.plan not in self._directory.by_code for one in found):
            await self._directory.refresh()
        plans = self._directory.by_code
        return {
            group_of(plans[one.plan]): one for one in found if one.state != "default" and one.plan in plans
        }

    async def _apply(self, account: int, step: Step, customer: str) -> int:
        """Make a call, and return from when it holds.

        If raw events are gone or a month is lost, that is the earliest possible instant.
        """
        if step.action not in _AHEAD and 0 < (ahead_s := (step.time_s or 0) - self._now_s()) <= _SKEW_S:
            await asyncio.sleep(ahead_s)  # or a window would end at the anchor, a moment after the change
        is_dated = step.time_s is not None and (
            step.time_s <= self._now_s() or step.action in {*_AHEAD, "give_back"}
        )
        when_ns = (step.time_s or 0) * SECOND_NS if is_dated else None  # Stripe's clock may be ahead
        try:
            await self._call(account, step, when_ns)
        except InvalidRequestError as error:
            earliest_ns = error.details.get("earliest_ns")
            if when_ns is None or not isinstance(earliest_ns, int):
                raise
            if step.until_s is None or earliest_ns < step.until_s * SECOND_NS:
                await self._call(account, step, earliest_ns)
            text = (
                f"the change of the plan {step.terms.plan!r} on {rfc3339(when_ns)} holds from "
                f"{rfc3339(earliest_ns)}, "
                "because earlier raw events or months are gone: check the bills between these times"
            )
            await self._notices.add(Mismatch("late_change", text, customer, account))
            return -(-earliest_ns // SECOND_NS)
        return self._now_s() if when_ns is None else when_ns // SECOND_NS

    async def _call(self, account: int, step: Step, when_ns: int | None) -> None:
        client, terms = self._client, step.terms
        first_month = step.first_month
        self._check_owner()
        match step.action:
            case "subscribe" | "end_contract" | "anchor" | "schedule_downgrade":
                await self._subscribe(account, step, when_ns, first_month)
            case "restart":
                await self._subscribe(account, step, when_ns, "new")  # which moves the billing day
                if terms.is_prorated or (step.is_reset and await self._is_credited(account, terms)):
                    await self._subscribe(account, step, when_ns, "prorated")
            case "give_back" if step.replaced:
                await self._give_back(account, step.replaced, when_ns)
            case "seats":
                when = "now" if when_ns is None else when_ns
                await client.change_subscription(
                    account, terms.plan, quantity=terms.quantity, when=when, first_month=first_month
                )
            case "pause":
                await client.pause(account, terms.plan, when=when_ns)
            case "resume":
                await client.resume(account, terms.plan, when=when_ns)
            case "cancel" | "schedule_end":
                await client.cancel(account, terms.plan, when="now" if when_ns is None else when_ns)

    async def _is_credited(self, account: int, terms: Terms) -> bool:
        """Return whether nobody pays for the rest of the period that a reset has cut short.

        Only a rollover depends on that. Without invoices, assume Stripe's default, which is a credit.
        """
        assert terms.subscription is not None, "only a subscription at Stripe is reset"
        plans, subscription = self._directory.by_code.values(), terms.subscription
        if (invoices := await self._reader.invoices({"subscription": subscription.id})) is not None:
            whole = [await self._reader.with_all_lines(one) for one in invoices]
            return not stays_paid(whole, subscription.billing_cycle_anchor)
        if any(one.rollover for plan in plans for one in plan.features.values()):
            text = (
                "the key may not read invoices, so a rollover leaves out the unused time at a reset of the "
                "anchor, even if that time wasn't credited: give stripe_key the permission to read invoices"
            )
            await self._notices.add(Mismatch("refused", text, subscription.customer, account))
        return True

    async def _subscribe(
        self, account: int, step: Step, when_ns: int | None, first_month: FirstMonth | None
    ) -> None:
        terms = step.terms
        cycle, trial_end_s = terms.cycle, terms.trial_end_s
        end_s = terms.end_s if step.action == "end_contract" else None
        await self._client.subscribe(
            account,
            terms.plan,
            quantity=terms.quantity,
            version=step.replaced.version if step.replaced else None,
            overrides=step.replaced.overrides if step.replaced else None,
            when="now" if when_ns is None else when_ns,
            anchor=cycle and cycle.anchor_s * SECOND_NS,
            term=cycle and cycle.term,
            time_zone=cycle and "UTC",
            first_month=first_month,
            trial_ends_at=trial_end_s and trial_end_s * SECOND_NS,
            after_trial="continue" if trial_end_s else "end",
            ends_at=end_s and end_s * SECOND_NS,
            source=SOURCE,
        )

    async def _give_back(self, account: int, one: Replaced, when_ns: int | None) -> None:
        ends_with_trial = one.end_s is not None and one.end_s == one.trial_end_s
        await self._client.subscribe(
            account,
            one.plan,
            quantity=one.quantity,
            version=one.version,
            overrides=one.overrides,
            when="now" if when_ns is None else when_ns,
            anchor=one.anchor_s and one.anchor_s * SECOND_NS,
            term=one.term,
            first_month="whole",
            trial_ends_at=one.trial_end_s and one.trial_end_s * SECOND_NS,
            after_trial="continue" if one.trial_end_s and not ends_with_trial else "end",
            ends_at=None if ends_with_trial else one.end_s and one.end_s * SECOND_NS,
            source=one.source,
        )

    async def _list_undated(self, account: int, payers: Sequence[str], steps: list[Step], ours: Ours) -> None:
        """List the changes of followed plans that hold from now because Stripe's events are missing."""
        if any(map(self._feed.lacks_events, payers)):
            followed = {group for group, one in ours.items() if one.source == SOURCE}
            for plan in dict.fromkeys(one.terms.plan for one in _unexplained(steps)):
                if group_of(self._directory.by_code[plan]) in followed:
                    text = (
                        f"a change of the plan {plan!r} holds from {rfc3339(self._now_s() * SECOND_NS)}, "
                        "because no event of Stripe has its time: check the bill"
                    )
                    await self._notices.add(Mismatch("late_change", text, payers[0], account))


def _own(mismatches: list[Mismatch], customer: str) -> list[Mismatch]:
    """Return the distinct mismatches of a customer, without those of its accounts' other customers."""
    return [one for one in dict.fromkeys(mismatches) if one.stripe_id in {"", customer}]


def _has_unknown_price(mismatches: list[Mismatch]) -> bool:
    return any(one.cause == "unknown_price" for one in mismatches)


def _unexplained(steps: list[Step]) -> list[Step]:
    """Return the remaining steps that an event should have caused. A scheduled step has its own time."""
    return [one for one in steps if one.action not in {*_AHEAD, "end_contract", "anchor"}]


def _missed(account: int, plan: str, time_s: int, customer: str) -> Mismatch:
    text = (
        f"the plan {plan!r} changed at Stripe before {rfc3339(time_s * SECOND_NS)}, and no event of Stripe "
        "has that change: check the bills before this time"
    )
    return Mismatch("late_change", text, customer, account)


def _refilled(account: int, step: Step, customer: str) -> Mismatch:
    text = (
        f"the plan {step.terms.plan!r} has returned on {rfc3339((step.time_s or 0) * SECOND_NS)}, and its "
        "period's usage from before the newer subscription no longer counts against its allowance: check "
        "the period's bills, and invoice any excess by hand"
    )
    return Mismatch("refilled", text, customer, account)


def _never_subscribed(account: int, ours: Ours) -> list[Mismatch]:
    """Return the mismatches of an account whose customer has no subscription.

    Stripe keeps the cancelled ones too.
    """
    text = "the account has the plan {!r} from Stripe, but this customer never had a subscription"
    return [
        Mismatch(
            "not_at_stripe", f"{text.format(one.plan)}: correct its customer, or cancel the plan", "", account
        )
        for one in ours.values()
        if one.source == SOURCE
    ]
