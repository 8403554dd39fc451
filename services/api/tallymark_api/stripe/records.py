"""The coordinator's keys for following Stripe.

stripe/owner                      the instance that talks to Stripe; attached to its lease
stripe/report                     `Report`; attached to the same lease
stripe/signals/<kind>/<id>        a subject that waits to be fetched; the owner deletes it afterwards
stripe/signals/all                a comparison that somebody asked for
stripe/paused                     see `tallymark_runtime.cluster.separate_copy`
stripe/progress                   `Progress`
stripe/cursor                     `Cursor`
stripe/payments                   `Following`
stripe/notices                    a list of `Notice`
stripe/lookup_keys                by price, the last lookup key by which it had a plan
stripe/payers/<number>            `Payers` by account, for the accounts whose number has that remainder
stripe/reloaded/<number>          see `tallymark_runtime.catalogs.reloaded_customers`
stripe/purchases/<day>/<id>       `Purchase`, by the day and the id of its checkout; kept while the checkout
                                  can be granted
stripe/disputes/<payment>         `DisputedPayment`; kept while a dispute is open, or recently lost
stripe/unpaid/<digest>            `Debtor`, by a hash of the customer's id

No record has an account's name, and the owner removes an erased account's `Payers` and `PackGrant`s.
"""

from __future__ import annotations

from decimal import Decimal
from typing import Final, Literal

import msgspec

from tallymark_api.stripe.objects import Charge
from tallymark_api.stripe.signals import Subject
from tallymark_protocol.model import Allowance, Term
from tallymark_protocol.periods.instants import rfc3339
from tallymark_runtime.cluster.separate_copy import STRIPE_OWNER

OWNER: Final = STRIPE_OWNER
REPORT: Final = b"stripe/report"
SIGNALS: Final = b"stripe/signals/"
COMPARISON: Final = SIGNALS + b"all"
PROGRESS: Final = b"stripe/progress"
PAYMENTS: Final = b"stripe/payments"
CURSOR: Final = b"stripe/cursor"
NOTICES: Final = b"stripe/notices"
LOOKUP_KEYS: Final = b"stripe/lookup_keys"
PAYERS: Final = b"stripe/payers/"
DISPUTES: Final = b"stripe/disputes/"
UNPAID: Final = b"stripe/unpaid/"
PAYER_SHELVES: Final = 256  # records
DAY_S: Final = 86_400

Cause = Literal[
    "no_account",
    "no_customer",
    "unknown_price",
    "unfit_interval",
    "plan_conflict",
    "not_at_stripe",
    "erased",
    "refused",
    "paused_collection",
    "dispute",
    "late_change",
    "late_payment",
    "refund",
    "recharge_price",
    "refilled",
    "no_events",
]


class Mismatch(msgspec.Struct, frozen=True):
    """A difference from Stripe that a person has to resolve."""

    cause: Cause
    detail: str  # what differs, and what to do
    stripe_id: str = ""  # of the customer, the checkout or the payment
    account_id: int | None = None


class MismatchError(Exception):
    """A subject can't be made equal."""

    def __init__(self, mismatch: Mismatch) -> None:
        super().__init__(mismatch.detail)
        self.mismatch = mismatch


class Notice(msgspec.Struct, frozen=True):
    """A mismatch that no later comparison would find again, so it is listed for a fixed time."""

    mismatch: Mismatch
    until_s: int


class Report(msgspec.Struct, frozen=True):
    """What the owner knows."""

    compared_ns: int = 0  # when the last complete comparison began; 0: this owner has completed none
    error: str = ""  # why signals or the comparison wait; "" if they don't
    mismatch_count: int = 0
    mismatches: list[Mismatch] = []  # the first ones


class Progress(msgspec.Struct, frozen=True):
    """What outlasts an owner."""

    since_s: int  # when Stripe was first followed: a comparison grants no earlier checkout
    kept_day: int  # the first day that may have purchases, counted from the Unix epoch


class Following(msgspec.Struct, frozen=True):
    """How far refunds are followed. Releases before 0.3.0 followed only those of a checkout's own payment."""

    since_s: int  # an earlier refund of an earlier grant is only listed
    is_caught_up: bool  # whether the earlier packs have got their prices, and the earlier refunds are listed


class Cursor(msgspec.Struct, frozen=True):
    """How far Stripe's events are followed."""

    since_s: int  # all earlier events have had their effect, except for `waiting`
    read_s: int  # when events were last read, to within a day
    # When this release took over from one that set no anchors; 0 if it never did. A subscription gets its
    # anchor with the first period that begins at that time or later.
    upgraded_s: int
    # The events whose changes wait for an account or for a price's plan: the time of each change, by id.
    waiting: dict[str, int] = {}


class Link(msgspec.Struct, frozen=True, array_like=True):
    """The subscriptions of one customer that belong to one account."""

    customer: str
    subscriptions: list[str]
    is_named: bool  # whether a checkout named the account; otherwise somebody mapped it


class Replaced(msgspec.Struct, frozen=True, array_like=True):
    """A subscription of an account that another one has replaced, and that may return."""

    plan: str
    version: int
    quantity: int
    overrides: dict[str, Allowance]
    source: str
    start_s: int
    end_s: int | None
    trial_end_s: int | None
    anchor_s: int | None
    term: Term
    is_paused: bool


class Lapse(msgspec.Struct, frozen=True, array_like=True):
    """A time in which a plan is paused because Stripe waits for a payment. See `lapses`."""

    group: str
    subscription: str
    plan: str
    quantity: int
    cycle: tuple[int, Term] | None  # as in `Terms`
    start_s: int
    end_s: int | None = None  # exclusive; None: the lapse still lasts
    ends_live: bool = False  # whether the account has a plan from Stripe at `end_s`
    replaced: list[Replaced] = []  # the group's subscriptions that waited for their return
    is_older: bool = False  # whether the pause began before `start_s`, at an unknown time


class Payers(msgspec.Struct, frozen=True, array_like=True):
    """The customers that pay for one account."""

    mapped: (
        str  # the account's customer in the senders' mapping. If somebody changes that, the links are void.
    )
    links: list[Link]  # the oldest first, which is their precedence
    replaced: list[Replaced] = []  # in the order in which they return
    lapses: list[Lapse] = []  # that may yet be paid for, the oldest first


class Credit(msgspec.Struct, frozen=True, array_like=True):
    """One grant of a purchase."""

    price: str
    feature: str
    amount: int  # a scaled integer, before refunds
    expires_ns: int | None
    label: str | None = None  # None: release 0.1.0 has stored the purchase, and its grant has no marks


class Purchase(msgspec.Struct, frozen=True, array_like=True):
    """What a checkout grants.

    It is stored before the first grant, so a changed pack or customer can't grant again.
    """

    account_id: int
    credits: list[Credit]
    paid_s: int = 0  # 0: a release before 0.3.0 has stored the purchase


class PackGrant(msgspec.Struct, frozen=True, array_like=True):
    """A grant that a disputed payment has bought. Amounts are scaled integers."""

    account_id: int
    feature: str
    id: str  # empty if the id is no text
    offset: int  # of the event that made the grant
    bought: int  # its first amount
    amount: int  # that it was last given, other than by a join
    is_lowered: bool = False  # whether that amount is the first amount less the money that went back


class DisputedPayment(msgspec.Struct, frozen=True, array_like=True):
    """A payment with open or lost disputes."""

    disputed_s: int  # when the first of them began
    changed_s: int  # when the owner last saw one of the next two fields change
    open_amount: int  # the money of the open disputes, in the charge's unit
    lost_amount: int
    charge: Charge
    grants: list[PackGrant]
    is_taken_back: bool  # whether grants were found, and none has more than is paid for
    # In place of an erased buyer's grants: by feature, `amount` and `used` of `DisputedCredits`.
    erased_credits: dict[str, tuple[int, int | None]] = {}

    @property
    def account_id(self) -> int | None:
        """The account that has bought credits with the payment."""
        return self.grants[0].account_id if self.grants else None


class MeteredLine(msgspec.Struct, frozen=True, array_like=True):
    """The usage of a meter that an invoice bills for `[start_s, end_s)`."""

    event_name: str  # of the meter
    start_s: int
    end_s: int
    quantity: Decimal  # as it was reported


class UnpaidInvoice(msgspec.Struct, frozen=True, array_like=True):
    """An invoice with usage that nobody pays, or that was paid long after it was given up."""

    digest: bytes  # of its id
    status: str
    given_up_s: int | None  # as in `Invoice`
    lines: list[MeteredLine]


class Debtor(msgspec.Struct, frozen=True, array_like=True):
    """A customer with unpaid invoices. It outlasts an erasure, so only a pending `draft` has Stripe's id."""

    accounts: list[int] = []  # that the customer has had since the first of these invoices was unpaid
    invoices: list[UnpaidInvoice] = []
    draft: tuple[str, int] | None = None  # the customer's id, and when the usage of a draft becomes final


def late_start(stripe_id: str, account: int, paid_ns: int) -> Mismatch:
    """Return the mismatch of credits that the server has refused to start at their payment."""
    text = (
        f"the credits were paid for on {rfc3339(paid_ns)}, and start only now, because that month is sealed "
        "or lost, or its raw events are gone: check the bills since then"
    )
    return Mismatch("late_change", text, stripe_id, account)


def signal_key(subject: Subject) -> bytes:
    """Return the key of a signal."""
    return SIGNALS + f"{subject.kind}/{subject.id}".encode()


def subject_in(key: bytes) -> Subject:
    """Return the subject of a signal's key."""
    kind, _, name = key.removeprefix(SIGNALS).decode().partition("/")
    return Subject(kind, name)


def purchases_prefix(day: int) -> bytes:
    """Return the prefix of the purchases whose checkouts were created on a day."""
    return b"stripe/purchases/%d/" % day
