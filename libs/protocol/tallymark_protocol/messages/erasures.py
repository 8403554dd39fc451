"""Messages that erase accounts and report the progress of erasures."""

from __future__ import annotations

from typing import Annotated

from tallymark_protocol import limits
from tallymark_protocol.messages.base import AtMost, Message, Text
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
    """Ask for erasures, the oldest first. No store is asked what is left.

    A gateway of release 0.2.0 ignores the fields, and answers with all erasures.
    """

    limit: int = 0  # of a page; 0: all erasures, or an error if there are too many
    after: tuple[int, int] | None = None  # the `following` of the previous page
    # Only the erasures of these accounts, in one answer; not together with the other fields.
    account_ids: Annotated[list[int], AtMost(limits.ERASURES_PAGE_MAX)] | None = None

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
    following: tuple[int, int] | None = None  # the time and the account at which a page ends; None: the last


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
    """Ask any store where it still has data of erased accounts of one partition."""

    account_id: int  # the one whose record the coordinator got last
    others: list[int] = []  # a store of release 0.2.0 ignores these


class LeftResult(Message, frozen=True):
    """The locations at which a store still has data of an erased account."""

    locations: list[str]


class ErasureTimes(Message, frozen=True):
    """Finished erasures, in parallel lists."""

    account_ids: list[int] = []
    requested_ns: list[int] = []
    finished_ns: list[int] = []


class StoreFileErasures(NodeCall, frozen=True, tag="store_file_erasures"):
    """Have a partition's leader log the times of finished erasures. The answer is a LeftResult."""

    partition: int
    times: ErasureTimes


class StoreFiledErasures(NodeCall, frozen=True, tag="store_filed_erasures"):
    """Ask a leader for the erasures whose times it has, the oldest first. The answer is an ErasureTimes."""

    partition: int
    after: tuple[int, int] | None = None  # a requested time and an account
    limit: int = limits.ERASURES_PAGE_MAX
    account_ids: list[int] | None = None  # None: of any account
