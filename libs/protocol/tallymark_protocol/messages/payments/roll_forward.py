"""Messages for the roll-forward of paid credits (ADR 83). Months are numbered as for bills."""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.definitions.payments import Returned
from tallymark_protocol.messages.base import Message, Text
from tallymark_protocol.messages.calls import Call, ManyRows, QueryCall, Rule
from tallymark_protocol.periods.names import PeriodSpec
from tallymark_protocol.permissions import Permissions, Right, check_metrics

MovementKind = Literal["bought", "used", "expired", "refunded", "lost", "written_off", "moved"]
REVIEWED_MONTHS: Final = 12  # the correction of an earlier month names neither its month nor its grant
UNTOLD_MONTH: Final = -1  # the month of such a correction


class MovementRow(Message, frozen=True, gc=False):
    """A change of paid credits. The amount has 16 bytes."""

    kind: MovementKind
    month: int  # in which it happened: an earlier month than the roll-forward's makes it a correction
    amount: bytes
    # The following fields are set only for a single grant.
    time_ns: int = 0  # of the payment, or of the month's last refund; 0 for other kinds
    label: str = ""
    stripe_id: str = ""
    is_by_hand: bool = False  # whether a refund is a lowered grant, of which Stripe has told nothing


class RollForwardRow(Message, frozen=True, gc=False):
    """One currency of a feature's paid credits. Money is in the currency's smallest unit."""

    currency: str  # "": the amounts are in the feature's unit
    opening: bytes
    movements: list[MovementRow]
    # The following fields are set only for a single account.
    account_id: int | None = None
    account: str = ""
    buyer_id: int | None = None  # the account that has bought the credits, if a join has moved them
    buyer: str = ""


class DebtRow(Message, frozen=True, gc=False):
    """The debt at a month's end, and what was written off in the month."""

    debt: bytes
    written_off: bytes
    account_id: int | None = None  # None: all accounts
    account: str = ""


class FeatureRollForward(Message, frozen=True):
    """What some accounts add to a feature's roll-forward."""

    uid: int
    code: str
    unit: str
    decimals: int
    start_ns: int
    end_ns: int
    is_final: bool
    unknown: str  # why the month can't be told of some account
    rows: list[RollForwardRow]
    debts: list[DebtRow]


class QueryRollForward(Call, QueryCall, ManyRows, frozen=True, tag="query_roll_forward"):
    """Ask for a page of a calendar month's roll-forward. The answer is a RollForwardPage."""

    month: PeriodSpec
    feature: Text | None = None  # None: all, including deleted ones
    by_account: bool = False  # whether each account has its own rows, and each grant its own movements
    cursor: Text = ""

    rule = Rule(Right.READ)

    def _check_metrics(self, permissions: Permissions) -> None:
        if self.feature is None:
            super()._check_metrics(permissions)
        else:
            check_metrics(permissions, [grants_metric(self.feature)])


class RollForwardPage(Message, frozen=True):
    """A part of a roll-forward. A feature may be listed several times."""

    month: int
    is_final: bool
    features: list[FeatureRollForward]
    cursor: str = ""  # of the next page; "": there is none


class RollForwardClosing(Call, QueryCall, frozen=True, tag="roll_forward_closing"):
    """A step of the operation that closes a month: make a page of the roll-forwards up to `month` final.

    The answer is a RollForwardClosed.
    """

    month: int
    ended_ns: int  # only months that had ended by then become final
    cursor: Text = ""

    rule = Rule(Right.MANAGE)


class RollForwardClosed(Message, frozen=True):
    """The answer to RollForwardClosing."""

    is_new: bool
    cursor: str = ""  # of the next step; "": there is none


# ---------------------------------------------------------------- between query nodes and stores


class CreditState(NamedTuple):
    """A grant at the start of a month. Amounts are credits."""

    amount: int  # after a join has moved the rest: the amount at that move
    most: int  # the highest amount so far
    used: int  # with the debt that it has paid
    rest: Literal["left", "expired", "written_off", "moved"]  # what has become of the unused credits
    # The start and the amount of the last change after its move, or of the last one that it has missed.
    chosen: tuple[int, int] | None
    returned: Returned | None
    lowered_ns: int  # when the amount last fell, or money last went back
    changed_ns: int  # since when it has had `amount`; 0 if always
    least: int = 0  # the lowest of `amount` and of all that was `chosen` so far


class Credit(Message, frozen=True, gc=False):
    """A one-time grant, or one window of a recurring grant."""

    offset: int  # of the event that made the grant
    first_amount: int
    is_paid: bool
    is_recurring: bool
    is_moved: bool  # whether a join or a separation has moved its rest by now
    paid_month: int
    paid_ns: int
    price: int | None
    currency: str | None
    states: list[tuple[int, CreditState]]  # each after the first month at whose start it holds
    name: str = ""  # the id by which the read has asked for it


class AccountCredits(Message, frozen=True):
    """An account's credits at the starts of the months from `first_month` to that after the read's month."""

    account_id: int
    account: str
    first_month: int
    credits: list[Credit]
    debts: dict[int, tuple[int, int]]  # by month, unless zero: the open debt, and all that was written off
    unknown: dict[int, str]  # by month, why the credits at its start can't be told
    records: dict[int, bytes]  # by month, the stored roll-forwards from the one before `first_month` on
    texts: dict[int, tuple[str, str]] = {}  # by a grant's offset, its label and Stripe's id
    # Whether a recurring grant of the `REVIEWED_MONTHS` is or was paid. Its past isn't in any state.
    has_recurring: bool = False
    lost: list[int] = []  # the months that `records` lacks, because their files are lost


class CreditsRead(Message, frozen=True, tag="credits_read"):
    """Read the paid credits and the debt of one feature. The answer is a StoredCredits."""

    month: int
    uid: int = 0  # the feature is the first one whose uid isn't lower
    code: str | None = None  # only features with this code
    after: int = -1  # the last account of the page before
    joined: list[int] = []  # the accounts whose credits a join may have moved
    ended_ns: int = 0  # only for a closing: read all months that are open, and had ended by then
    has_texts: bool = False
    # In place of a page: by account the first month, and the ids of the grants that joins have made. Without
    # ids, the account's own grants are read.
    accounts: dict[int, tuple[int, list[str]]] | None = None


class CreditsFeature(Message, frozen=True):
    """The feature of a StoredCredits."""

    uid: int
    code: str
    unit: str
    is_deleted: bool
    start_ns: int  # the bounds of the read's month
    end_ns: int
    next_uid: int | None


class StoredCredits(Message, frozen=True):
    """The answer to CreditsRead."""

    month: int  # in a closing: the last month that had ended
    final_months: tuple[int, int]  # the half-open range of the months that are final, and not deleted
    feature: CreditsFeature | None = None  # None: there is no further feature
    accounts: list[AccountCredits] = []
    after: int | None = None  # the page's last account, if more may follow


# The log has the following two messages as they are.


class RollForwardsStore(Message, frozen=True, tag="roll_forwards_store"):
    """Store roll-forwards of a feature, unless one is stored already. The answer is a BillsChanged."""

    uid: int
    records: list[tuple[int, int, bytes]]  # account, month and record


class RollForwardsEnd(Message, frozen=True, tag="roll_forwards_end"):
    """The roll-forwards up to a month are final, if they had ended by then. The answer is a BillsChanged."""

    month: int
    ended_ns: int
