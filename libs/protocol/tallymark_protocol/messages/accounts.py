"""Messages that resolve, list and forget account names."""

from __future__ import annotations

from tallymark_protocol import limits
from tallymark_protocol.errors import NotAllowedError, WireError
from tallymark_protocol.messages.base import Consistency, LongList, Message, Text
from tallymark_protocol.messages.calls import Call, Metrics, NodeCall, Rule
from tallymark_protocol.permissions import OTHER_ACCOUNTS, Permissions, Right, account_names, check_right


class StoreNames(NodeCall, frozen=True, tag="store_names"):
    """Ask a partition's leader for the numbers of accounts by name. All names must be of this partition."""

    partition: int
    names: list[str]
    registers: bool = False  # register the names that have no number yet
    # Only with `registers`. The names are for takes, so the leader may leave them unregistered. The caller
    # then registers the names whose takes are allowed.
    may_defer: bool = False
    # Only with `registers`. The accounts are about to subscribe or to get paid credits, so a store whose
    # memory is full takes their names from its reserve.
    for_payers: bool = False


class NamesResult(Message, frozen=True):
    """The answer to StoreNames."""

    numbers: list[int]  # in the order of the names; an unregistered name has the number that it would get
    refused: dict[int, int] = {}  # by a name's position, the `Reason` why the leader refused it
    unregistered: list[int] = []  # positions of the names that are neither registered nor refused


class StoreNameList(NodeCall, frozen=True, tag="store_name_list"):
    """Ask a partition's leader for names of accounts, by their bytes."""

    partition: int
    prefix: str = ""
    after: str = ""  # only names behind this one
    limit: int = 1_000
    numbers: list[int] = []  # in place of a page: the names of these accounts, where they have any

    @property
    def consistency(self) -> Consistency:
        """Only a leader answers."""
        return Consistency.LEADER


class StoreForgetName(NodeCall, frozen=True, tag="store_forget_name"):
    """Have a partition's leader forget a name.

    The answer is an AccountsResult with the account, or with none.
    """

    partition: int
    name: str


class AccountNumbers(Call, frozen=True, tag="account_numbers"):
    """Ask for the numbers of accounts by name."""

    names: LongList[Text]
    registers: bool = False  # as in StoreNames
    may_defer: bool = False  # as in StoreNames
    for_payers: bool = False  # as in StoreNames

    rule = Rule(*Right, metrics=Metrics.UNCHECKED, for_customers=True)

    def _check_further(self, permissions: Permissions) -> None:
        if self.registers:
            check_right(permissions, Right.INGEST, Right.MANAGE, Right.CREDIT)
        if self.for_payers:
            check_right(permissions, Right.CREDIT)

    def _check_accounts(self, permissions: Permissions) -> None:
        if not set(self.names) <= account_names(permissions):
            raise NotAllowedError(OTHER_ACCOUNTS)


class UnansweredNames(Message, frozen=True):
    """Names that no leader has answered for, and why."""

    positions: list[int]  # in the call
    error: WireError


class AccountNumbersResult(Message, frozen=True):
    """The answer to AccountNumbers."""

    numbers: list[int]  # as in NamesResult; 0 for names in `unanswered`
    refused: dict[int, int] = {}  # as in NamesResult
    unregistered: list[int] = []  # as in NamesResult
    unanswered: list[UnansweredNames] = []
    memory_full: list[int] = []  # the positions in `refused` whose TOO_MANY_ACCOUNTS stands for MEMORY_FULL


class AccountList(Call, frozen=True, tag="account_list"):
    """Ask for named accounts, by the bytes of their names."""

    prefix: Text = ""
    after: Text = ""  # only names behind this one
    limit: int = 1_000

    rule = Rule(Right.READ)

    def has_many_rows(self) -> bool:
        """Return whether the page is long."""
        return self.limit > limits.FEW_ROWS


class AccountForget(Call, frozen=True, tag="account_forget"):
    """Forget an account's name. Its usage stays under its number."""

    name: Text

    rule = Rule(Right.MANAGE)


class AccountInfo(Message, frozen=True):
    """A named account."""

    account_id: int
    account: str  # the name


class AccountsResult(Message, frozen=True):
    """Named accounts, by the bytes of their names."""

    accounts: list[AccountInfo]
    lacks_backup: bool = False  # the change is in force, but the continuous backup didn't get it in time
