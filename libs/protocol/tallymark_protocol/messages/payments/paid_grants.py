"""Messages that find the grants of a payment, and their amounts, where their events can't be read."""

from __future__ import annotations

from tallymark_protocol.definitions.payments import Payment, Returned
from tallymark_protocol.messages.base import Message
from tallymark_protocol.messages.calls import NodeCall


class PaidGrantsFind(NodeCall, frozen=True, tag="paid_grants_find"):
    """Ask for a partition's one-time grants that have an id, as their own or in their payment.

    The answer is a PaidGrants.
    """

    partition: int
    stripe_id: str


class GrantReturnNote(NodeCall, frozen=True, tag="grant_return_note"):
    """Note what went back of the payment for a grant that no event can change, such as an erased account's.

    The answer is a PaidGrants without grants.
    """

    account_id: int
    offset: int  # of the event that made the grant
    returned: Returned
    since_ns: int | None  # None: from now on


class PaidGrant(Message, frozen=True):
    """A grant that a payment has bought."""

    account_id: int
    feature: str
    offset: int  # of the event that made the grant
    payment: Payment
    is_erased: bool  # whether the account is
    returned_ns: int = 0  # since when `payment.returned` holds
    is_deleted: bool = False  # whether the feature is


class PaidGrants(Message, frozen=True):
    """The answer to PaidGrantsFind."""

    grants: list[PaidGrant]


class MovedGrantsRead(NodeCall, frozen=True, tag="moved_grants_read"):
    """Ask for an account's grants whose credits a join has moved. The answer is a MovedGrants."""

    account_id: int
    feature: str
    ids: list[str]  # those that the grants may have, since the ledger keeps only their hashes


class MovedGrant(Message, frozen=True):
    """A grant whose credits a join has moved. The amounts include all revisions."""

    offset: int  # of the event that made the grant
    id: str  # "": none of the asked ids
    first: int  # the amount with which it was made
    had: int  # its amount at the move
    used: int
    change: tuple[int, int] | None  # the start and the amount of its last change or refund since the move


class MovedGrants(Message, frozen=True):
    """The answer to MovedGrantsRead."""

    grants: list[MovedGrant]
    is_erased: bool  # whether the account is
