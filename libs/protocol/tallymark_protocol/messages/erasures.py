"""Messages that erase accounts and report the progress of erasures."""

from __future__ import annotations

from tallymark_protocol.messages.base import Message, Text
from tallymark_protocol.messages.calls import Call, ManyRows, NodeCall, Rule
from tallymark_protocol.permissions import Right


class AccountErase(Call, frozen=True, tag="account_erase"):
    """Begin to erase an account. The answer comes once the account takes no events and has no name."""

    account: Text  # a name, or a number in decimal

    rule = Rule(Right.MANAGE)


class ErasureGet(Call, frozen=True, tag="erasure_get"):
    """Ask what is left of an account whose erasure was begun."""

    account: Text  # as in AccountErase

    rule = Rule(Right.MANAGE)


class ErasureList(Call, ManyRows, frozen=True, tag="erasure_list"):
    """Ask for all erasures. No store is asked what is left."""

    rule = Rule(Right.MANAGE)


class ErasureInfo(Message, frozen=True):
    """The erasure of an account."""

    account_id: int
    requested_ns: int
    finished_ns: int  # when a call found that nothing is left; 0: no call has found that
    left: list[str] = []  # sentences that say where something is left; empty in a list


class ErasuresResult(Message, frozen=True):
    """Erasures, the oldest first."""

    erasures: list[ErasureInfo]
    lacks_backup: bool = False  # the change is in force, but the continuous backup didn't get it in time


class StoreErasable(NodeCall, frozen=True, tag="store_erasable"):
    """Ask a partition's leader which account an erasure would concern.

    The answer is an AccountsResult with the account, or with none for a name that no account ever had.
    """

    partition: int
    account: str  # as in AccountErase


class StoreErase(NodeCall, frozen=True, tag="store_erase"):
    """Have a partition's leader log an erasure that the coordinator has. The answer is a LeftResult."""

    account_id: int


class StoreLeft(NodeCall, frozen=True, tag="store_left"):
    """Ask any store where it still has data of an erased account."""

    account_id: int


class LeftResult(Message, frozen=True):
    """The locations at which a store still has data of an erased account."""

    locations: list[str]


StoreErasureCall = StoreErasable | StoreErase | StoreLeft
