"""Stores each account's lapses, and covers those whose invoices Stripe shows as paid. See `lapses`.

A lapse is stored before its event counts as followed, and is removed after the calls that cover it. Both can
therefore be repeated after a crash.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from tallymark_api import limits
from tallymark_api.stripe.directory import Directory
from tallymark_api.stripe.lapses import covering, ended_by, is_current, lapses_in, settled
from tallymark_api.stripe.notices import Notices
from tallymark_api.stripe.payers import Links
from tallymark_api.stripe.records import DAY_S, Lapse, Mismatch
from tallymark_api.stripe.steps import Step
from tallymark_api.stripe.terms import Target
from tallymark_protocol.definitions.plans import group_of
from tallymark_protocol.periods.instants import SECOND_NS, rfc3339

if TYPE_CHECKING:
    from tallymark_api.stripe.library import StripeReader

_UNDATED_S: Final = 2  # after the present second, by which a call without a date has taken effect


class LateInvoices:
    """The lapses of one owner. The caller holds the account's lock. Its methods raise TallymarkError."""

    def __init__(
        self,
        reader: StripeReader,
        directory: Directory,
        links: Links,
        notices: Notices,
        now_s: Callable[[], int],
    ) -> None:
        self._reader = reader
        self._directory = directory
        self._links = links
        self._notices = notices
        self._now_s = now_s
        self._read: set[int] = set()  # the accounts with lapses whose invoices this owner has read

    def is_due(self, account: int, target: Target, *, lacks_events: bool) -> bool:
        """Return whether a comparison has to fetch an account's customers. A payment has an event."""
        lapses = self._links.lapses(account)
        return not is_current(lapses, target) or (
            bool(lapses) and (lacks_events or account not in self._read)
        )

    async def note(
        self, account: int, replayed: Sequence[Target], present: Target, earlier: Collection[str]
    ) -> None:
        """Store the lapses of the targets that an account has just been given.

        Args:
            account: its number.
            replayed: the targets of Stripe's events, in order.
            present: the target that the account has now.
            earlier: the groups in which the account had a subscription, and no call has just paused it.
        """
        lapses = self._links.lapses(account)
        for target in replayed:
            lapses = ended_by(target, lapses) + self._begun(account, target)
        if not is_current(lapses, present):
            older = {*earlier} - {one.group for one in lapses if one.end_s is None}
            lapses = ended_by(present, lapses) + [
                replace(one, start_s=self._now_s() + _UNDATED_S, is_older=one.group in older)
                for one in self._begun(account, present)
            ]
        oldest_s = present.time_s - limits.STRIPE_LAPSE_DAYS * DAY_S
        kept = [one for one in lapses if one.end_s is None or one.end_s > max(oldest_s, one.start_s)]
        await self._links.store_lapses(account, kept[-limits.STRIPE_LAPSES_MAX :])

    def _begun(self, account: int, target: Target) -> list[Lapse]:
        plans = self._directory.by_code
        waiting = [
            (group_of(plans[one.plan]), one) for one in self._links.replaced(account) if one.plan in plans
        ]
        return [
            replace(lapse, replaced=[one for group, one in waiting if group == lapse.group])
            for lapse in lapses_in(target)
        ]

    async def cover(
        self, account: int, customer: str, call: Callable[[Step], Awaitable[object]]
    ) -> list[Mismatch]:
        """Cover an account's lapses that are paid for, and return what can't be decided."""
        lapses, invoices = self._links.lapses(account), {}
        self._read.discard(account)
        for subscription in dict.fromkeys(one.subscription for one in lapses):
            if (found := await self._reader.invoices({"subscription": subscription})) is None:
                return [_unreadable(account, one) for one in lapses if one.end_s is not None][:1]
            invoices[subscription] = found
        paid, left = settled(lapses, invoices)
        for lapse in reversed(paid):
            for step in covering(lapse):
                await call(step)
            if lapse.is_older:
                await self._notices.add(_partly_covered(account, lapse, customer))
        await self._links.store_lapses(account, left)
        if left:
            self._read.add(account)
        return []


def _unreadable(account: int, lapse: Lapse) -> Mismatch:
    text = (
        f"the key may not read invoices, so the plan {lapse.plan!r} stays paused for its unpaid time from "
        f"{rfc3339(lapse.start_s * SECOND_NS)}, even if that time has been paid for since: give stripe_key "
        "the permission to read invoices"
    )
    return Mismatch("refused", text, "", account)


def _partly_covered(account: int, lapse: Lapse, customer: str) -> Mismatch:
    text = (
        f"a late payment brings the plan {lapse.plan!r} back only from {rfc3339(lapse.start_s * SECOND_NS)}, "
        "because no event of Stripe has the start of its pause: check the bills before this time"
    )
    return Mismatch("late_change", text, customer, account)
