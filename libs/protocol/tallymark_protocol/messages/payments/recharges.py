"""Messages that set an account's rule for recharges, report a failed recharge, and list both (ADR 81)."""

from __future__ import annotations

from tallymark_protocol.definitions import recharges
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.messages.audit import AuditEntry
from tallymark_protocol.messages.base import Message, Text
from tallymark_protocol.messages.calls import (
    Accounts,
    Call,
    CallOrder,
    Change,
    ManyRows,
    Metrics,
    NodeCall,
    Rule,
)
from tallymark_protocol.permissions import Permissions, Right, check_metrics


class RechargeRuleSet(Call, frozen=True, tag="recharge_rule_set"):
    """Set an account's rule for a feature, or remove it. The answer is a RechargesResult with that rule."""

    account_id: int
    feature: Text
    terms: recharges.Rule | None  # None: remove the rule
    order: CallOrder = CallOrder()

    rule = Rule(Right.CREDIT, accounts=Accounts.ONE, metrics=Metrics.FEATURE)

    def _change(self) -> Change:
        kind = "recharge_rule_remove" if self.terms is None else "recharge_rule_set"
        subject = "" if self.terms is None else recharges.described(self.terms)
        return Change(None, subject, [grants_metric(self.feature)], [self.account_id], kind, order=self.order)


class RechargeFail(Call, frozen=True, tag="recharge_fail"):
    """Report that a recharge's payment has failed. The answer is a RechargesResult with its rule."""

    account_id: int
    feature: Text
    opened_ns: int

    rule = Rule(Right.CREDIT, accounts=Accounts.ONE, metrics=Metrics.FEATURE)

    def _change(self) -> Change:
        return Change(None, "", [grants_metric(self.feature)], [self.account_id], identity=self.opened_ns)


class RechargeList(Call, ManyRows, frozen=True, tag="recharge_list"):
    """Ask for one account's rules and open recharge, or for a page of a partition's.

    The answer is a RechargesResult.
    """

    account_id: int | None
    feature: Text = ""  # "": of all features
    only_stuck: bool = False  # only the paused rules and the overdue recharges
    partition: int = 0  # without an account
    cursor: int = 0  # the page's lowest account

    rule = Rule(Right.READ, accounts=Accounts.ONE, for_customers=True)

    def has_many_rows(self) -> bool:
        """Return whether the call lists all accounts."""
        return self.account_id is None

    def _check_metrics(self, permissions: Permissions) -> None:
        check_metrics(permissions, [grants_metric(self.feature)] if self.feature else [])


class OpenRechargeInfo(Message, frozen=True):
    """A recharge that is neither paid nor has failed."""

    recharge: recharges.Recharge
    posted_ns: int  # when it was last posted; 0: the posts have stopped
    is_overdue: bool


class RechargeInfo(Message, frozen=True):
    """An account's rule for a feature, and its open recharge. At least one of them is set."""

    account_id: int
    feature: str
    terms: recharges.Rule | None
    paused_by: recharges.PausedBy
    failures: int  # in a row
    retry_ns: int  # no recharge is due earlier, after a failure or a payment that is dated ahead; or 0
    spent: int  # on recharges in the running billing month, in the smallest unit of the rule's currency
    month_end_ns: int
    open: OpenRechargeInfo | None
    account: str = ""  # the account's name, if it has one
    decimals: int | None = None  # of the feature's amounts; None: unknown


class RechargesResult(Message, frozen=True):
    """Rules and open recharges, by account and feature."""

    rows: list[RechargeInfo]
    is_new: bool = False  # whether the call, or an earlier attempt at it, has changed something
    cursor: int = -1  # of the partition's next page; -1: there is none


RechargeCall = RechargeRuleSet | RechargeFail | RechargeList


class StoreRecharges(NodeCall, frozen=True, tag="store_recharges"):
    """Pass a call on to the leader of its account or its partition."""

    partition: int
    call: RechargeCall
    audit: AuditEntry | None = None  # as in StoreSubscriptions


class StoreRechargePost(NodeCall, frozen=True, tag="store_recharge_post"):
    """Ask whether an alert may still be posted. The answer is a RechargesResult: its recharge, or no row."""

    partition: int
    account_id: int
    feature: str
    raised_ns: int  # the alert's time


class StoreRechargeJoin(NodeCall, frozen=True, tag="store_recharge_join"):
    """Pause the rules of an account that is being joined. The answer is a RechargesResult without rows."""

    partition: int
    account_id: int
