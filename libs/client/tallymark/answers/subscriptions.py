"""The result types for subscriptions and migrations, and their conversion from wire messages."""

from __future__ import annotations

import datetime as dt

import msgspec

from tallymark.answers.results import from_message
from tallymark_protocol import messages
from tallymark_protocol.amounts import HasAmounts, with_decimals
from tallymark_protocol.model import Allowance, PlanKind, Term
from tallymark_protocol.periods.instants import from_ns


class ScheduledChange(msgspec.Struct, frozen=True, kw_only=True):
    """A subscription's next change: a downgrade, cancellation, migration or pause, or a trial's end."""

    at: dt.datetime
    plan: str | None  # None: the subscription ends, or is paused
    version: int | None
    quantity: int | None


class Subscription(HasAmounts, frozen=True, kw_only=True):
    """An account's subscription to a plan."""

    account_id: int
    account: str  # the account's name, or its number as text
    plan: str  # the plan's code
    version: int
    kind: PlanKind
    # "scheduled" hasn't started yet. "default" is the default plan, which needs no subscription.
    state: messages.SubscriptionState
    quantity: int
    overrides: dict[str, Allowance]  # by feature, the allowances that replace the plan's
    started_at: dt.datetime  # since when the account has been on the plan
    trial_ends_at: dt.datetime | None  # None unless this is a trial
    ends_at: dt.datetime | None  # when the account leaves the plan; None if that isn't scheduled
    next: ScheduledChange | None
    source: str  # who manages the subscription, such as "stripe"; "" if nobody was named
    # From which the paid terms count; None if they follow the billing months.
    anchor: dt.datetime | None = None
    term: Term = "month"
    term_ends_at: dt.datetime | None = None  # the end of the running term or trial; None if none is running


class AllowanceChange(HasAmounts, frozen=True, kw_only=True):
    """How a feature's allowance differs between two versions of a plan."""

    from_version: int
    feature: str
    before: Allowance | None  # None: the former version lacks the feature
    after: Allowance | None


class Migration(HasAmounts, frozen=True, kw_only=True):
    """What a migration changes, or would change."""

    plan: str
    version: int  # that the accounts get
    at_once: dict[int, int]  # by former version, the number of accounts that change immediately
    scheduled: dict[int, int]  # the same for accounts that change later, mostly at their term's end
    changes: list[AllowanceChange]

    @property
    def accounts(self) -> int:
        """The number of accounts that are migrated."""
        return sum(self.at_once.values()) + sum(self.scheduled.values())


def subscription_of(info: messages.SubscriptionInfo) -> Subscription:
    """Read a subscription from a message."""
    change, following = info.following, None
    if change is not None:
        following = ScheduledChange(
            at=from_ns(change.at_ns),
            plan=change.plan or None,
            version=change.version if change.plan else None,
            quantity=change.quantity if change.plan else None,
        )
    result = from_message(
        Subscription,
        info,
        account=info.account or str(info.account_id),
        started_at=from_ns(info.since_ns),
        trial_ends_at=from_ns(info.trial_ends_ns) if info.trial_ends_ns else None,
        ends_at=from_ns(info.ends_ns) if info.ends_ns else None,
        next=following,
        anchor=from_ns(info.anchor_ns) if info.anchor_ns else None,
        term_ends_at=from_ns(info.term_ends_ns) if info.term_ends_ns else None,
    )
    return with_decimals(result, info.decimals)
