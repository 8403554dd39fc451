"""Messages for spend: a feature's usage, split by time, account, metric and dimension (ADR 69)."""

from __future__ import annotations

from tallymark_protocol.input_warnings import Warnings
from tallymark_protocol.messages.base import Consistency, LongList, Message, ShortList, Text
from tallymark_protocol.messages.calls import Accounts, Call, ManyRows, Metrics, NodeCall, QueryCall, Rule
from tallymark_protocol.messages.totals import Filter
from tallymark_protocol.periods.names import PeriodSpec, range_warnings
from tallymark_protocol.permissions import Right


class QuerySpend(Call, QueryCall, ManyRows, frozen=True, tag="query_spend"):
    """Ask for the spend of an account, or of all. The answer is a SpendResult."""

    feature: Text
    period: PeriodSpec
    account_id: int | None = None
    group_by: ShortList[Text] = []
    filters: ShortList[Filter] = []
    unit: Text | None = None  # "day" or "month"
    zone: Text = ""  # of the days or months; "": the feature's
    limit: int | None = None  # of rows
    is_billed: bool = False  # the period names bills
    covered: LongList[Text] | None = None  # as in QueryBills
    # Count only the paying accounts for which `account_id % parts == part`.
    part: int = 0
    parts: int = 1
    compared: PeriodSpec | None = None  # a second period; `limit` then keeps the largest changes too
    # So many groups, the largest of the whole period, have their own rows. The others share one for each day
    # or month. Send it as a QuerySpendTop.
    top: int | None = None

    rule = Rule(Right.READ, accounts=Accounts.ONE, metrics=Metrics.FEATURE, for_customers=True)

    def warnings(self, _answer: object, /) -> Warnings:
        """Return the warnings about the call's ranges."""
        return range_warnings(self.period, self.compared)


class QuerySpendTop(QuerySpend, frozen=True, tag="query_spend_top"):
    """A QuerySpend with `top`. It has a tag of its own, because an older node would ignore that field."""


class SpendPayer(Message, frozen=True):
    """An account that pays for joined accounts."""

    account_id: int
    bounds: list[int]  # the bounds of the feature's lines on the requested bills, ascending
    account: str = ""  # its name, if it has one


class StoreSpend(NodeCall, frozen=True, tag="store_spend"):
    """Ask a leader for the spend of its accounts. The answer is a SpendResult."""

    partition: int
    asked: QuerySpend
    now_ns: int  # the present time, for resolving the period
    accounts: list[int] = []  # empty: all
    joins: dict[int, list[tuple[int, int, int]]] = {}  # by joined account: start, end and payer of each term
    payers: list[SpendPayer] = []
    wants_payers: bool = False  # answer only with a SpendPayer for each of `accounts`
    consistency: Consistency = Consistency.LEADER
    # With `asked.top`: the digests of the groups that have their own rows. None: answer only with `ranking`.
    kept: list[int] | None = None
    # With `asked.limit`: groups beyond the limit may have only an entry in `ranking`. Older stores send rows.
    may_omit_rows: bool = False

    @property
    def ranks_groups(self) -> bool:
        """Whether only the largest groups get rows, so that the leader may find many more."""
        return self.asked.top is not None or self.may_omit_rows

    def has_many_rows(self) -> bool:
        """Return whether the call asks for rows at all."""
        return not self.wants_payers


class StoreSpendTop(StoreSpend, frozen=True, tag="store_spend_top"):
    """A StoreSpend with `asked.top`, which an older store refuses."""


class SpendInfo(Message, frozen=True, gc=False):
    """A row of spend."""

    used: bytes  # 16 bytes
    period: tuple[int, int]  # (0, 0): the row has no period
    account_id: int  # 0 unless the rows are split by account
    # The values of the keys in `group_by`, in order; "" for the key `account`. The others have none.
    group: tuple[str, ...]
    account: str = ""  # its name, if it has one
    compared: bytes = b""  # 16 bytes if the query has a second period: the usage in that period


class SpendResult(Message, frozen=True):
    """Spend. Only a query node orders the rows, and sets `decimals`."""

    rows: list[SpendInfo]
    used: bytes = b""  # 16 bytes; includes the rows beyond the limit
    decimals: int = 0
    uid: int = 0  # of the feature
    compared: bytes = b""  # as in SpendInfo
    payers: list[SpendPayer] = []
    ranking: bytes = b""  # of a leader's groups; see `totals.spend_rankings`
    other_groups: int = 0  # the number of groups beyond `top`
