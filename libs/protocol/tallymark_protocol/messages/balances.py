"""Messages for the history of balances, and for outstanding paid credits (ADR 70). Amounts have 16 bytes."""

from __future__ import annotations

from typing import Literal

from tallymark_protocol.messages.base import Message, Text
from tallymark_protocol.messages.calls import Accounts, Call, ManyRows, Metrics, QueryCall, Rule
from tallymark_protocol.periods.names import PeriodSpec
from tallymark_protocol.permissions import Right

BillState = Literal["running", "ended", "closed"]
SourceKind = Literal["allowance", "grant"]
EntryKind = Literal[
    "allowance",
    "grant",
    "used",
    "expired",
    "refunded",
    "moved",
    "debt_paid",
    "paused",
    "reserved",
    "unlimited",
    "correction",
]


class BalanceEntryRow(Message, frozen=True, gc=False):
    """A change of a balance."""

    kind: EntryKind
    time_ns: int
    amount: bytes
    is_paid: bool
    label: str
    plan: str


class BalanceSourceRow(Message, frozen=True, gc=False):
    """An allowance or a grant that has something left. Its amounts fit into 64 bits."""

    kind: SourceKind
    amount: int
    left: int
    rolled_over: int
    ends_ns: int
    is_paid: bool
    label: str
    plan: str


class BalanceFigures(Message, frozen=True, gc=False):
    """The amounts of a history besides its entries."""

    opening: bytes
    closing: bytes
    paid_opening: bytes
    paid_closing: bytes
    rolled_over: bytes
    over: bytes


class BalanceRow(Message, frozen=True, gc=False):
    """The history of an account's balance."""

    account_id: int
    account: str
    start_ns: int
    end_ns: int
    state: BillState
    figures: BalanceFigures | None = None  # None: the figures aren't known, and `unknown` says why
    unknown: str = ""
    is_unlimited: bool = False
    entries: list[BalanceEntryRow] = []
    sources: list[BalanceSourceRow] = []
    # Only in a page of all accounts: the paid credits that are left at `BalancesPage.month_end_ns`; None if
    # they aren't known.
    outstanding: bytes | None = None


class QueryBalances(Call, QueryCall, ManyRows, frozen=True, tag="query_balances"):
    """Ask for the history of balances in the months that a period names. The answer is a BalancesPage."""

    feature: Text
    period: PeriodSpec
    account_id: int | None = None  # None: a page of all accounts; the period must name a month
    cursor: Text = ""
    has_plans: bool = True  # whether entries name their plans; never for a key that is bound to metrics

    rule = Rule(Right.READ, accounts=Accounts.ONE, metrics=Metrics.FEATURE, for_customers=True)


class BalancesPage(Message, frozen=True):
    """Histories of balances. A page may be empty though more pages follow."""

    rows: list[BalanceRow]
    month_end_ns: int = 0  # the end of the calendar month, or the present if that is earlier
    after: int | None = None  # only from a store: the page's last account, if more may follow
    cursor: str = ""  # of the next page; "": there is none
    decimals: int | None = None


class QueryPaidCredits(Call, QueryCall, ManyRows, frozen=True, tag="query_paid_credits"):
    """Ask what all accounts have left of paid grants. The answer is a PaidCreditsResult."""

    feature: Text
    month: PeriodSpec | None = None  # at the end of this calendar month; None: now
    cursor: Text = ""

    rule = Rule(Right.READ, metrics=Metrics.FEATURE)


class PaidCreditsResult(Message, frozen=True):
    """The answer to QueryPaidCredits. A store answers for one page of its accounts."""

    time_ns: int
    outstanding: bytes
    accounts: int
    is_final: bool
    after: int | None = None  # `after` and `cursor` are as in BalancesPage
    cursor: str = ""
    decimals: int | None = None


class BalancesRead(Message, frozen=True, tag="balances_read"):
    """Ask a store for its part of a query's answer."""

    asked: QueryBalances | QueryPaidCredits
    after: int = -1  # the last account of the page before
