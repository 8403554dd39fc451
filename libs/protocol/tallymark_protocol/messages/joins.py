"""Messages that join, separate and list joined accounts."""

from __future__ import annotations

from tallymark_protocol.messages.base import LongList, Message, ShortMap, Text
from tallymark_protocol.messages.calls import Call, Change, KeyPrefix, Metrics, NodeCall, Rule
from tallymark_protocol.permissions import Permissions, Right, check_right


class JoinCredit(Message, frozen=True):
    """A grant of the joined account, whose remainder moves to the account that it is joined into."""

    feature: Text
    offset: int  # of the event that made the grant; DEBT_OFFSET: the account's debt


class AccountJoin(Call, frozen=True, tag="account_join"):
    """Have an account's usage count for another account.

    The answer is a JoinsResult; the caller then moves the credits.
    """

    account_id: int
    into_id: int
    found: int = 0  # `JoinInfo.changes` as the caller has read it
    credits: LongList[JoinCredit] = []

    rule = Rule(Right.MANAGE)

    def _check_further(self, permissions: Permissions) -> None:
        _check_moves_credits(permissions)

    def _change(self) -> Change:
        return Change(KeyPrefix.JOINS_VERSION, accounts=[self.account_id, self.into_id], kind="join")


class AccountSeparate(Call, frozen=True, tag="account_separate"):
    """End the join of an account. The answer is a JoinsResult; the caller then moves the credits back."""

    account_id: int
    found: int = 0  # as in AccountJoin
    leaves_credits: bool = False  # whether the credits stay with the other account

    rule = Rule(Right.MANAGE)

    def _check_further(self, permissions: Permissions) -> None:
        _check_moves_credits(permissions)

    def _change(self) -> Change:
        return Change(KeyPrefix.JOINS_VERSION, accounts=[self.account_id], kind="separate")


class JoinSettle(Call, frozen=True, tag="join_settle"):
    """Say that the credits of an account's last join or separation have moved.

    The answer is a JoinsResult.
    """

    account_id: int
    found: int  # as in AccountJoin
    moved: ShortMap[Text, int] = {}  # by feature

    rule = Rule(Right.MANAGE)

    def _check_further(self, permissions: Permissions) -> None:
        _check_moves_credits(permissions)


class JoinList(Call, frozen=True, tag="join_list"):
    """Ask for the last join of each account, ended ones included. The answer is a JoinsResult."""

    account_id: int | None = None  # only that of this account
    metric_code: Text = ""  # the answer also has the terms of this metric

    rule = Rule(Right.READ, Right.MANAGE, metrics=Metrics.UNCHECKED)


class JoinInfo(Message, frozen=True):
    """The last join of an account."""

    account_id: int
    into_id: int
    changes: int  # how often the account was joined or separated: odd while the account is joined
    changed_ns: int
    credits: list[JoinCredit] = []
    moved: dict[str, int] | None = None  # as in JoinSettle; None: the credits have yet to move
    account: str = ""  # the names of both accounts, where they have any
    into: str = ""

    @property
    def is_joined(self) -> bool:
        """Whether the join is in force."""
        return self.changes % 2 == 1


class JoinTerm(Message, frozen=True):
    """A range of event time in which an account's events of a metric count for another account."""

    account_id: int
    into_id: int
    into: str  # the name of that account, where it has one
    start_ns: int
    end_ns: int


class JoinsResult(Message, frozen=True):
    """Joins, by the numbers of the joined accounts."""

    joins: list[JoinInfo]
    terms: list[JoinTerm] = []


class QueryJoins(NodeCall, frozen=True, tag="query_joins"):
    """Have a query node go by the joins as of a revision of the coordinator.

    The answer is a JoinsResult without joins.
    """

    revision: int


JoinCall = AccountJoin | AccountSeparate | JoinSettle | JoinList


def _check_moves_credits(permissions: Permissions) -> None:
    """Refuse a caller that may not read what is left of credits, and move it."""
    check_right(permissions, Right.READ)
    check_right(permissions, Right.CREDIT)
