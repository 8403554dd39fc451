"""Messages that list a feature's customers.

A gateway asks each partition's leader, and merges the first rows (ADR 57).
"""

from __future__ import annotations

from tallymark_protocol.messages.base import Message, Text
from tallymark_protocol.messages.calls import Call, ManyRows, Metrics, NodeCall, Rule
from tallymark_protocol.messages.features import EntitlementResult
from tallymark_protocol.permissions import Right


class CustomerFilter(Message, frozen=True):
    """The conditions that each listed account meets. A default value is no condition."""

    search: Text = ""  # words that the account's name has
    plan: Text = ""  # the code of a base plan
    min_share: float | None = None  # the least fraction that an account has used in its period; 1 is all
    has_overage: bool | None = None
    was_refused: bool | None = None
    runs_out_before_ns: int | None = None  # accounts that have run out already meet this, too
    is_allowed: bool | None = None
    used_since_ns: int | None = None  # a billing month with usage ends after this instant
    is_outgrown: bool | None = None  # see `rules.customers.OUTGROWN_DAYS`


class CustomerPosition(Message, frozen=True, gc=False):
    """An account's position in an order. Positions compare as tuples."""

    key: float
    second_key: float
    account: Text  # its name, or its number as text
    account_id: int


class CustomerList(Call, ManyRows, frozen=True, tag="customer_list"):
    """Ask for a page of the accounts that have, or have used, a feature. The answer is a CustomersPage."""

    feature: Text
    order: Text  # one of `rules.customers.ORDERS`; with "-" before it, the largest comes first
    where: CustomerFilter
    limit: int
    after: CustomerPosition | None = None

    rule = Rule(Right.READ, metrics=Metrics.FEATURE)


class StoreCustomers(NodeCall, frozen=True, tag="store_customers"):
    """Ask a partition's leader for the first rows among as many accounts as it reads in a moment.

    The answer is a StoreCustomersResult.
    """

    partition: int
    call: CustomerList
    plans: list[str]  # the codes of all plans, in the order of their names
    cursor: int = 0  # a row of the ledger's grants


class CustomerRow(Message, frozen=True):
    """An account in the list. The gateway adds the last two fields."""

    position: CustomerPosition
    plan: str  # "": none
    refusals: int  # on the last `rules.customers.REFUSAL_DAYS` days
    refused_ns: int  # the time of the last of them; 0: there is none
    plan_name: str = ""
    entitlement: EntitlementResult | None = None


class StoreCustomersResult(Message, frozen=True):
    """The answer to StoreCustomers. It has one row more than the limit, if there is one."""

    rows: list[CustomerRow]
    total: int  # of the accounts that were read and meet the filter, also those before `after`
    cursor: int  # to go on with; -1: all accounts are read


class CustomersPage(Message, frozen=True):
    """The answer to CustomerList."""

    rows: list[CustomerRow]
    total: int  # of all pages
    has_more: bool
