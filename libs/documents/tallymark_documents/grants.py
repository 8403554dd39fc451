"""The JSON documents for a grant, for recharges, for the history of a balance, and for the roll-forward."""

from __future__ import annotations

import msgspec

import tallymark
from tallymark import GrantState
from tallymark_documents.fields.conversion import convert
from tallymark_documents.fields.kinds import Timestamp, Units
from tallymark_documents.fields.mirrors import mirrors
from tallymark_protocol.model import Every, Limit
from tallymark_protocol.values.identifiers import text_of_event_id


class GrantDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A grant and its current balance."""

    id: str | None
    amount: Units | None
    left: Units | None
    used: Units
    overage: Units
    every: Every | None
    starts_at: Timestamp
    expires_at: Timestamp | None
    resets_at: Timestamp | None
    limit: Limit
    max_overage: Units | None
    paid: bool  # Whether the customer has bought the amount.
    label: str  # What the customer sees. Empty if the grant has no label.
    price: Units | None  # The money that was paid for the grant, without tax. Null: unknown.
    currency: str | None  # Of the price.
    paid_at: Timestamp | None  # Null: the grant has no payment.
    stripe_id: str | None  # Of the PaymentIntent. Null: unknown, or the account is erased.
    priority: int  # Of grants that expire together, the one with the lowest number is used first.


def grant_document(grant: GrantState, decimals: int | None) -> GrantDocument:
    """Return a grant with its amounts in units."""
    return convert(
        GrantDocument, grant, decimals, id=None if grant.id is None else text_of_event_id(grant.id)
    )


@mirrors(tallymark.BalanceEntry)
class BalanceEntry(msgspec.Struct):
    """A change of a balance."""


@mirrors(tallymark.BalanceSource)
class BalanceSource(msgspec.Struct):
    """An allowance or a grant that has something left."""


@mirrors(tallymark.BalanceHistory)
class BalanceHistoryDocument(msgspec.Struct):
    """How an account's balance has changed: `opening` and the entries add up to `closing`."""

    entries: list[BalanceEntry]
    sources: list[BalanceSource]


@mirrors(tallymark.PaidCredits)
class PaidCreditsDocument(msgspec.Struct):
    """What all accounts have left of paid grants at one instant."""


@mirrors(tallymark.RechargeRule)
class RechargeRuleDocument(msgspec.Struct):
    """When an account buys credits of a feature. Money is in its currency's units, such as dollars."""


@mirrors(tallymark.Recharge)
class RechargeDocument(msgspec.Struct):
    """A recharge that is neither paid nor has failed."""


@mirrors(tallymark.RechargeState)
class RechargeStateDocument(msgspec.Struct):
    """An account's rule for recharges of a feature, and its open recharge."""

    rule: RechargeRuleDocument | None
    open: RechargeDocument | None


@mirrors(tallymark.CreditMovement)
class CreditMovement(msgspec.Struct):
    """A change of paid credits."""


@mirrors(tallymark.RollForwardLine)
class RollForwardLine(msgspec.Struct):
    """The paid credits of one feature and currency. The amounts from `opening` on add up to `closing`."""

    movements: list[CreditMovement]


@mirrors(tallymark.RollForwardDebt)
class RollForwardDebt(msgspec.Struct):
    """Debt, in the feature's unit. It is no part of the paid credits."""


@mirrors(tallymark.RollForwardFeature)
class RollForwardFeature(msgspec.Struct):
    """A feature's part of a roll-forward."""

    lines: list[RollForwardLine]
    debts: list[RollForwardDebt]


@mirrors(tallymark.RollForward)
class RollForwardDocument(msgspec.Struct):
    """How the paid credits have changed in a calendar month, in money."""

    features: list[RollForwardFeature]
