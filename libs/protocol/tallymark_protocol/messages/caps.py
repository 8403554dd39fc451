"""Messages that set an account's caps, and read how much of them is used (ADR 38)."""

from __future__ import annotations

from typing import Literal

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
from tallymark_protocol.model import Cap
from tallymark_protocol.permissions import Permissions, Right, check_metrics, check_sets_caps

CapSource = Literal["feature", "plan", "account", "customer"]


class CapSet(Call, frozen=True, tag="cap_set"):
    """Set one of an account's own caps, or remove it. The answer is a CapsResult with the feature's caps."""

    account_id: int
    feature: Text
    code: Text
    cap: Cap | None  # None: remove it
    expires_ns: int = 0  # 0: never; any future instant in a removal: remove only a cap that expires
    by_customer: bool = False
    order: CallOrder = CallOrder()

    rule = Rule(Right.CREDIT, Right.READ, accounts=Accounts.ONE, metrics=Metrics.FEATURE, for_customers=True)

    def _check_further(self, permissions: Permissions) -> None:
        check_sets_caps(permissions)

    def _change(self) -> Change:
        subject = f"{self.code}, temporary" if self.cap is None and self.expires_ns else self.code
        subject += ", by the customer" if self.by_customer else ""
        kind = "cap_remove" if self.cap is None else "cap_set"
        return Change(None, subject, [grants_metric(self.feature)], [self.account_id], kind, order=self.order)


class CapList(Call, ManyRows, frozen=True, tag="cap_list"):
    """Ask for the caps that hold for an account. The answer is a CapsResult."""

    account_id: int
    feature: Text = ""  # "": of all features
    # Only this value of the dimensions that caps count by; None: those with the most usage.
    value: Text | None = None
    limit: int = 100  # of values, for each cap

    rule = Rule(Right.READ, accounts=Accounts.ONE, for_customers=True)

    def _check_metrics(self, permissions: Permissions) -> None:
        check_metrics(permissions, [grants_metric(self.feature)] if self.feature else [])


class CapCount(Message, frozen=True):
    """What is used of a cap in its running window."""

    value: str | None  # None: the account's count, or that of events without the dimension
    amount: int | None
    used: int
    held: int
    resets_ns: int  # 0: no window is open


class CapInfo(Message, frozen=True):
    """A cap that holds for an account."""

    feature: str
    cap: Cap
    source: CapSource
    expires_ns: int
    count: CapCount
    values: list[CapCount] = []
    value_count: int = 0  # the number of values with usage in their running windows
    decimals: int | None = None  # of the feature's amounts; None: unknown


class CapsResult(Message, frozen=True):
    """Caps, by feature and code."""

    caps: list[CapInfo]
    is_new: bool = False  # whether a CapSet, or an earlier attempt at it, has changed something
    is_audited: bool = False  # as in SubscriptionsResult


CapCall = CapSet | CapList


class StoreCaps(NodeCall, frozen=True, tag="store_caps"):
    """Pass a call on to the leader of its account."""

    partition: int
    call: CapCall
    audit: AuditEntry | None = None  # as in StoreSubscriptions
