"""Messages that manage plans and subscriptions (ADR 37)."""

from __future__ import annotations

from typing import Literal

from tallymark_protocol.definitions.plans import PlanRecord
from tallymark_protocol.messages.audit import AuditEntry
from tallymark_protocol.messages.base import Message, ShortMap, Text
from tallymark_protocol.messages.calls import (
    Accounts,
    Call,
    CallOrder,
    Change,
    KeyPrefix,
    ManyRows,
    Metrics,
    NodeCall,
    Rule,
)
from tallymark_protocol.messages.features import EntitlementResult
from tallymark_protocol.messages.what_if import WhatIfStep
from tallymark_protocol.model import Allowance, Plan, PlanKind, Term
from tallymark_protocol.permissions import Permissions, Right, check_right

# When a change takes effect; a number is an instant. None: a downgrade waits for the term's end, and other
# changes don't.
When = Literal["now", "month_end", "term_end"] | int | None
# What an account gets for the month in which it changes its plan.
FirstMonth = Literal["whole", "prorated", "new"]
AfterTrial = Literal["end", "continue"]
SubscriptionState = Literal["active", "trial", "scheduled", "default", "ended", "paused"]
# What can be scheduled, and withdrawn. An "end" is that of a contract, and a "pause" includes its end.
ChangeKind = Literal["plan", "quantity", "overrides", "cancellation", "end", "pause"]


class PlanCreate(Call, frozen=True, tag="plan_create"):
    """Create a plan. The answer is a PlansResult, as for the next four calls."""

    plan: Plan

    rule = Rule(Right.MANAGE)

    def _change(self) -> Change:
        return Change(KeyPrefix.PLANS, self.plan.code)


class PlanUpdate(Call, frozen=True, tag="plan_update"):
    """Store a new version of a plan, unless the current version has the same definition."""

    plan: Plan  # with the version that it replaces

    rule = Rule(Right.MANAGE)

    def _change(self) -> Change:
        return Change(KeyPrefix.PLANS, self.plan.code)


class PlanPreview(Call, frozen=True, tag="plan_preview"):
    """Check a plan as PlanCreate or PlanUpdate would, and store nothing."""

    plan: Plan

    rule = Rule(Right.MANAGE)


class PlanDelete(Call, frozen=True, tag="plan_delete"):
    """Delete a plan that has no subscribers."""

    code: Text
    version: int  # the current one

    rule = Rule(Right.MANAGE)

    def _change(self) -> Change:
        return Change(KeyPrefix.PLANS, self.code)


class PlanList(Call, frozen=True, tag="plan_list"):
    """Ask for the current version of each plan, or for all versions of one plan."""

    code: Text = ""

    rule = Rule(Right.READ, Right.MANAGE, Right.CREDIT, accounts=Accounts.UNCHECKED)


class PlansResult(Message, frozen=True):
    """Plans, each with its version."""

    plans: list[Plan]
    decimals: dict[str, int] = {}  # of the amounts, by feature


class SubscriberCount(Call, frozen=True, tag="subscriber_count"):
    """Count the accounts that are on each plan, or are scheduled to be. The answer is a SubscriberCounts."""

    rule = Rule(Right.READ, Right.MANAGE)


class SubscriberCounts(Message, frozen=True):
    """By plan and version, the number of accounts."""

    counts: dict[str, dict[int, int]]


class Subscribe(Call, frozen=True, tag="subscribe"):
    """Put an account on a plan.

    The answer is a SubscriptionsResult, as for the following calls up to SubscriberList.
    """

    account_id: int
    plan: Text
    version: int | None = None  # None: the account's version if it is on the plan, else the current version
    quantity: int | None = None  # None: the quantity stays
    overrides: ShortMap[Text, Allowance] | None = None  # None: the overrides stay, unless the plan changes
    when: When = None
    first_month: FirstMonth = "whole"
    trial_days: int | None = None
    trial_ends_ns: int | None = None
    after_trial: AfterTrial = "end"
    ends_ns: int | None = None
    zone: Text | None = None  # the time zone, for an account without a billing day
    source: Text | None = None  # None: the source stays, unless the plan changes
    # Used if the call sets a billing day. None: the day on which the call takes effect.
    billing_day: int | None = None
    order: CallOrder = CallOrder()
    anchor_ns: int | None = None  # None: the anchor stays
    term: Term | None = None  # None: a yearly subscription stays yearly; any other gets the plan's term
    # Whether the caller has explicitly chosen `first_month="whole"`. If not, "whole" is only the default, and
    # the plan's `on_upgrade` decides.
    states_whole: bool = False

    rule = Rule(Right.CREDIT, accounts=Accounts.ONE)

    def _change(self) -> Change:
        return _change_of(self, "subscribe")


class SubscribeWithTerms(Subscribe, frozen=True, tag="subscribe_with_terms"):
    """A Subscribe with an anchor or a term.

    A release without these refuses the tag, but would ignore the fields.
    """


class SubscriptionUpdate(Call, frozen=True, tag="change_subscription"):
    """Change the quantity or the overrides of a subscription, and nothing else."""

    account_id: int
    plan: Text
    quantity: int | None = None
    overrides: ShortMap[Text, Allowance] | None = None
    when: When = None
    first_month: Literal["whole", "prorated"] = "whole"
    order: CallOrder = CallOrder()
    states_whole: bool = False  # as in Subscribe

    rule = Rule(Right.CREDIT, accounts=Accounts.ONE)

    def _change(self) -> Change:
        return _change_of(self)


class _StateChange(Call, frozen=True):
    """Base of the calls that change the state of one of an account's subscriptions, or of all of them."""

    account_id: int
    plan: Text = ""
    when: When = None
    order: CallOrder = CallOrder()

    rule = Rule(Right.CREDIT, accounts=Accounts.ONE)

    def _change(self) -> Change:
        return Change(subject=self.plan, accounts=[self.account_id], order=self.order)


class SubscriptionPause(_StateChange, frozen=True, tag="pause"):
    """Pause one of an account's subscriptions, or all of them."""


class SubscriptionResume(_StateChange, frozen=True, tag="resume"):
    """End the pause of one of an account's subscriptions, or of all of them."""


class SubscriptionCancel(_StateChange, frozen=True, tag="cancel"):
    """End one of an account's subscriptions, or all of them."""


class SubscriptionWithdraw(Call, frozen=True, tag="withdraw_change"):
    """Withdraw the scheduled changes of one of an account's subscriptions, or of all of them."""

    account_id: int
    plan: Text = ""
    order: CallOrder = CallOrder()
    kind: ChangeKind | None = None  # None: all but "end"

    rule = Rule(Right.CREDIT, accounts=Accounts.ONE)

    def _change(self) -> Change:
        return _change_of(self, "withdraw_change")


class SubscriptionWithdrawKind(SubscriptionWithdraw, frozen=True, tag="withdraw_kind"):
    """A SubscriptionWithdraw with a kind, under a tag of its own as SubscribeWithTerms."""


class SubscriptionList(Call, frozen=True, tag="subscription_list"):
    """Ask for an account's subscriptions."""

    account_id: int

    rule = Rule(Right.READ, Right.CREDIT, accounts=Accounts.ONE, for_customers=True)


class SubscriberList(Call, ManyRows, frozen=True, tag="subscriber_list"):
    """Ask for a page of a partition's subscriptions, to one plan or to all."""

    partition: int
    plan: Text = ""
    cursor: int = 0

    rule = Rule(Right.READ)


class ScheduledChange(Message, frozen=True):
    """The next change of a subscription."""

    at_ns: int
    plan: str  # "": the subscription ends
    version: int
    quantity: int


class SubscriptionInfo(Message, frozen=True):
    """An account's subscription to a plan."""

    account_id: int
    account: str
    plan: str
    version: int
    kind: PlanKind
    state: SubscriptionState
    since_ns: int
    quantity: int = 1
    overrides: dict[str, Allowance] = {}
    trial_ends_ns: int = 0  # 0: it is no trial
    ends_ns: int = 0  # when the account leaves the plan; 0: no end is scheduled
    source: str = ""
    following: ScheduledChange | None = None
    anchor_ns: int = 0  # 0: the terms follow the account's billing months
    term: Term = "month"
    term_ends_ns: int = 0  # of the running term; 0: none is running
    decimals: dict[str, int] = {}  # of the amounts, by feature


class SubscriptionsResult(Message, frozen=True):
    """Subscriptions."""

    subscriptions: list[SubscriptionInfo]
    subject: SubscriptionInfo | None = None  # of a Subscribe: the subscription in the plan's group
    is_new: bool = False  # whether the call, or an earlier attempt at it, has changed something
    cursor: int = -1  # of the next page; -1: there is none
    is_audited: bool = False  # whether the leader has stored the call's audit log entry, if it needs one
    paused: list[SubscriptionInfo] = []  # apart, because an earlier release knows no such state


class MigrationStep(Call, frozen=True, tag="migration_step"):
    """Migrate some of a partition's subscribers to a version of their plan.

    The answer is a MigrationResult.
    """

    partition: int
    plan: Text
    version: int
    from_version: int | None = None  # None: every earlier version
    when: Literal["now", "month_end", "term_end"] | None = None
    cursor: int = 0
    is_preview: bool = False

    rule = Rule(Right.MANAGE)

    def _check_further(self, permissions: Permissions) -> None:
        if not self.is_preview:
            check_right(permissions, Right.CREDIT)


class MigrationResult(Message, frozen=True):
    """What a migration, or one of its steps, changes."""

    version: int
    at_once: dict[int, int] = {}  # by former version, the number of accounts
    scheduled: dict[int, int] = {}
    cursor: int = -1  # of the next step; -1: there is none
    size: int = 0  # the partition's highest cursor


class EntitlementList(Call, frozen=True, tag="entitlement_list"):
    """Ask what an account may use of every feature. The answer is an EntitlementsResult."""

    account_id: int

    rule = Rule(Right.READ, accounts=Accounts.ONE, metrics=Metrics.UNCHECKED, for_customers=True)


class EntitlementsResult(Message, frozen=True):
    """By feature, an account's grants."""

    features: dict[str, EntitlementResult]


PlanCall = PlanCreate | PlanUpdate | PlanPreview | PlanDelete | PlanList
SubscriptionChange = (
    Subscribe
    | SubscribeWithTerms
    | SubscriptionUpdate
    | SubscriptionCancel
    | SubscriptionPause
    | SubscriptionResume
    | SubscriptionWithdraw
    | SubscriptionWithdrawKind
)
SubscriptionCall = (
    SubscriptionChange
    | SubscriptionList
    | SubscriberList
    | SubscriberCount
    | MigrationStep
    | EntitlementList
    | WhatIfStep
)


class StoreSubscriptions(NodeCall, frozen=True, tag="store_subscriptions"):
    """Pass a call on to the leader of a partition."""

    partition: int
    call: SubscriptionCall
    # The version that a Subscribe or a MigrationStep names, the plan of a WhatIfStep, or the current version.
    plan: PlanRecord | None = None
    audit: AuditEntry | None = None  # is stored with the change, if there is one


def _change_of(call: SubscriptionChange, kind: str = "") -> Change:
    return Change(subject=call.plan, accounts=[call.account_id], kind=kind, order=call.order)
