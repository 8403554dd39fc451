"""Messages for billing days, monthly feature usage and refused takes.

A gateway forwards each call to the partition's leader, and a `BillingZoneGet` as a `BillingGet`.
"""

from __future__ import annotations

from collections.abc import Sequence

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
from tallymark_protocol.periods.names import PeriodSpec
from tallymark_protocol.permissions import Permissions, Right, check_metrics


class BillingGet(Call, frozen=True, tag="billing_get"):
    """Ask for an account's billing day and time zone. The answer is a BillingResult."""

    account_id: int
    at_ns: int | None = None  # an instant of the month to tell; None: now

    rule = Rule(
        Right.READ, Right.CREDIT, accounts=Accounts.ONE, metrics=Metrics.UNCHECKED, for_customers=True
    )


class BillingZoneGet(Call, frozen=True, tag="billing_zone_get"):
    """Ask for the zone in which an account's dates are read. The answer is a BillingZone.

    Each right that takes a time may ask, so that a date means the same instant with every key.
    """

    account_id: int

    rule = Rule(
        Right.INGEST,
        Right.READ,
        Right.MANAGE,
        Right.CREDIT,
        accounts=Accounts.ONE,
        metrics=Metrics.UNCHECKED,
        for_customers=True,
    )


class BillingZone(Message, frozen=True):
    """The time zone of an account's running billing month."""

    zone: str = ""  # "": the account has no billing day


class BillingSet(Call, frozen=True, tag="billing_set"):
    """Give an account a billing day and a time zone. The answer is a BillingResult."""

    account_id: int
    day: int
    zone: Text
    since: PeriodSpec | None = None  # begins when the account's first billing does; None: now
    order: CallOrder = CallOrder()

    rule = Rule(Right.CREDIT, accounts=Accounts.ONE)

    def _change(self) -> Change:
        return Change(subject=f"day {self.day} in {self.zone}", accounts=[self.account_id], order=self.order)


class BillingResult(Message, frozen=True):
    """An account's billing day and time zone, and a month.

    Before the first billing day, months are those of UTC's calendar.
    """

    day: int = 0  # 0: the account has none
    zone: str = ""
    start_ns: int = 0
    end_ns: int = 0
    next_day: int = 0  # the newest one, which may hold from a later month on
    next_zone: str = ""
    is_audited: bool = False  # as in SubscriptionsResult
    clock_ns: int = 0  # the time of day at which months begin, on the zone's clocks
    next_clock_ns: int = 0


class BillingMonths(Call, ManyRows, frozen=True, tag="billing_months"):
    """Ask for the months that a period stands for, of a partition's accounts with a billing day.

    The answer is a MonthsPage.
    """

    partition: int
    metric_code: Text  # whose periods the accounts had before their billing days
    period: PeriodSpec
    cursor: int = 0
    account_id: int | None = None  # only this account; a store that doesn't know the field lists all

    rule = Rule(Right.READ, metrics=Metrics.ONE)


class FeatureMonths(Call, frozen=True, tag="feature_months"):
    """Ask what an account has used of a feature in the months that a period stands for.

    The answer is a MonthsPage.
    """

    account_id: int
    feature: Text
    period: PeriodSpec

    rule = Rule(Right.READ, accounts=Accounts.ONE, metrics=Metrics.FEATURE, for_customers=True)


class FeatureMonthsList(Call, ManyRows, frozen=True, tag="feature_months_list"):
    """Ask as FeatureMonths does, for a partition's accounts; only months with usage are listed."""

    partition: int
    feature: Text
    period: PeriodSpec
    cursor: int = 0

    rule = Rule(Right.READ, metrics=Metrics.FEATURE)


class MonthRow(Message, frozen=True, gc=False):
    """A month of an account."""

    account_id: int
    start_ns: int  # equal to `end_ns` in the only row of an account for which the period stands for no month
    end_ns: int
    included: bytes = b""  # 16 bytes; usage of the feature that grants have covered
    over: bytes = b""  # 16 bytes; all other usage
    account: str = ""  # the account's name, if it has one


class MonthsPage(Message, frozen=True):
    """Months of accounts. A page may be empty though more pages follow."""

    rows: list[MonthRow]
    cursor: int = -1  # of the next page; -1: there is none


class UnpaidList(Call, ManyRows, frozen=True, tag="unpaid_list"):
    """Ask what a partition's accounts have used of a feature without paying. The answer is an UnpaidPage."""

    partition: int
    feature: Text
    period: PeriodSpec  # selects billing months
    cursor: int = 0

    rule = Rule(Right.READ, metrics=Metrics.FEATURE)


class RefundedCredits(Message, frozen=True, gc=False):
    """The used credits that one lowering of a paid grant has paid back."""

    grant: int  # the offset of the event that made the grant
    time_ns: int
    amount: bytes  # 16 bytes
    payment: str  # the `hashed` id of the grant's PaymentIntent; empty if it has none


class UnpaidRow(Message, frozen=True):
    """An account's unpaid usage.

    Each amount has 16 bytes. No usage counts in more than one of `trial_overage`, `over_hard_limit`,
    `open_debt`, `refunded` and `written_off_debt`.
    """

    account_id: int
    trial_overage: bytes
    over_hard_limit: bytes  # excluding the excess that has become debt
    open_debt: bytes  # as of now, regardless of the period
    unchecked: bytes  # the cost of the takes that were served unchecked
    unchecked_takes: int
    account: str = ""  # the account's name, if it has one
    refunded: list[RefundedCredits] = []  # regardless of the period, and including those of lost disputes
    written_off_debt: bytes = bytes(16)  # by an erasure in the period


class UnpaidPage(Message, frozen=True):
    """Accounts with unpaid usage. A page may be empty though more pages follow."""

    rows: list[UnpaidRow]
    cursor: int = -1  # of the next page; -1: there is none


class RefusalList(Call, frozen=True, tag="refusal_list"):
    """Ask for an account's refused takes and reservations. The answer is a RefusalsResult."""

    account_id: int
    feature: Text = ""
    metric_code: Text = ""  # in place of a feature: a metric that may draw on one

    rule = Rule(Right.READ, accounts=Accounts.ONE)

    def _other_rights(self) -> Sequence[Right]:
        return [Right.MANAGE] if self.metric_code else []  # an explanation has the refusals

    def _check_metrics(self, permissions: Permissions) -> None:
        check_metrics(permissions, [self.metric_code or grants_metric(self.feature)])


class RefusalRow(Message, frozen=True):
    """A refused take or reservation."""

    time_ns: int
    amount: int
    left: int
    over: int
    is_reservation: bool
    cap: str = ""  # that has refused
    cap_left: int | None = None  # as `CapRefusal.left`
    cap_value: str = ""  # the event's value of the first property that the cap goes by


class RefusalDayRow(Message, frozen=True):
    """The refusals of one UTC day by one cap, or by none."""

    first_ns: int
    last_ns: int
    count: int
    cap: str
    cap_value: str = ""  # of the last refusal


class RefusalsResult(Message, frozen=True):
    """An account's refusals of a feature."""

    feature: str = ""  # "": the metric draws on no feature
    count: int = 0
    since_ns: int = 0  # earlier refusals aren't known
    last: list[RefusalRow] = []  # the newest first
    days: list[RefusalDayRow] = []  # by their last refusals, the newest first
    decimals: int | None = None  # of the feature's amounts; None: unknown


FeatureUsageCall = (
    BillingGet | BillingSet | BillingMonths | FeatureMonths | FeatureMonthsList | RefusalList | UnpaidList
)


class StoreFeatureUsage(NodeCall, frozen=True, tag="store_books"):
    """A call that a gateway passes on to a partition's leader."""

    partition: int
    call: FeatureUsageCall
    audit: AuditEntry | None = None  # as in StoreSubscriptions
