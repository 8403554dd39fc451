"""The JSON document of the revenue check: what was served that nobody pays for."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from tallymark_documents.fields.kinds import Interval, Units
from tallymark_protocol.rules.leaks import Leak

Cause = Literal[
    "trial_overage",
    "over_hard_limit",
    "open_debt",
    "written_off_debt",
    "uninvoiced",
    "unreported",
    "unpaid_invoices",
    "refunded_credits",
    "disputed_credits",
    "unchecked",
]
TITLES: Final[dict[Cause, str]] = {
    "trial_overage": "overage in trials",
    "over_hard_limit": "over a hard limit",
    "open_debt": "open debt",
    "written_off_debt": "debt written off",
    "uninvoiced": "reported, on no invoice",
    "unreported": "can't be reported",
    "unpaid_invoices": "on unpaid invoices",
    "refunded_credits": "used and refunded",
    "disputed_credits": "disputed credits",
    "unchecked": "served unchecked",
}
ADVICE: Final[dict[Cause, str]] = {
    "trial_overage": "set trial_overage, which stops takes and reservations, but no plain event",
    "over_hard_limit": "reserve more, or let the next credits pay it with carry_debt",
    "open_debt": "the account's next credits pay it; to forgive it, grant that amount",
    "written_off_debt": "collect an account's debt before you erase the account",
    "uninvoiced": "invoice it by hand, or credit a negative amount; if `unsure`, see its invoice first",
    "unreported": "`tallymark senders list` says why",
    "unpaid_invoices": "collect the invoices at Stripe, or invoice the usage of a void one by hand",
    "refunded_credits": "refund only what is left of a grant; if the customer pays again, raise the grant",
    "disputed_credits": "`tallymark check stripe` lists the disputes that you can still answer",
    "unchecked": "to refuse requests in an outage, set `otherwise` in the middleware or the gate",
}


class AccountAmount(msgspec.Struct, frozen=True):
    """An account's part of an amount."""

    account: str
    amount: Units


class UnpaidDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The usage of one feature or metric that has one cause."""

    cause: Cause
    title: str  # The cause in words.
    advice: str  # What to do about it.
    feature: str | None  # Null for a sender that reports no feature's overage.
    metric: str | None = None  # The metric of such a sender.
    sender: str | None = None  # The sender's id, for `uninvoiced`, `unreported` and `unpaid_invoices`.
    unit: str | None  # The name of the feature's unit.
    amount: Units  # Negative if customers are owed more than they owe.
    requests: int | None = None  # For `unchecked`, the number of requests.
    account_count: int
    accounts: list[AccountAmount]  # The accounts with the largest amounts.


class UnratedDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The usage of model calls that had no rate of its own."""

    feature: str
    model: str  # With its tier, if that had no rate.
    kind: str  # The provider's count or tool; `calls` if the model or the tier had no rates at all.
    count: Units
    billed_as: str | None  # The model or the kind whose rate it has got instead. Null if it was free.
    advice: str  # The cure.
    account_count: int
    accounts: list[AccountAmount]  # The accounts with the largest counts.


class RevenueDocument(msgspec.Struct, frozen=True, kw_only=True):
    """What was served that nobody pays for, and the definitions that allow it."""

    # In UTC. `open_debt`, `unreported`, open disputes, open invoices and drafts are listed in any period.
    period: Interval
    unpaid: list[UnpaidDocument]  # Each unit has one cause.
    # Requests that were served while the server didn't answer. Their usage counted later, so it is covered,
    # invoiced, or in `unpaid` too.
    unchecked: list[UnpaidDocument]
    unrated: list[UnratedDocument]
    leaks: list[Leak]
    unanswered: list[str]  # What couldn't be read, and why. The lists lack it.
