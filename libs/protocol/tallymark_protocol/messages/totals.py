"""Queries for totals and their responses: from a client to a query node, and from there to the stores."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal

from tallymark_protocol import limits
from tallymark_protocol.arithmetic.aggregations import Aggregation
from tallymark_protocol.arithmetic.quotients import held_of
from tallymark_protocol.definitions.loads import is_part
from tallymark_protocol.input_warnings import Warnings
from tallymark_protocol.messages.base import AccountsOfBatch, Consistency, LongList, Message, ShortList, Text
from tallymark_protocol.messages.calls import Accounts, Call, ManyRows, Metrics, NodeCall, QueryCall, Rule
from tallymark_protocol.periods.boundaries import Period, PeriodSpec
from tallymark_protocol.periods.names import range_warnings
from tallymark_protocol.permissions import Permissions, Right

# An answer has up to 100,000 rows: the garbage collector would look through them again and again while they
# are read, and structs that no cycle can go through need none (`gc=False`).


class Stats(Message, frozen=True, gc=False):
    """The statistics of a set of events. `sum` is 16 bytes; min, max, last are None if there is no event.

    For COUNT_UNIQUE metrics `count` is the number of operations and only `unique` is set beside it.
    """

    count: int = 0
    sum: bytes = b"\x00" * 16
    min: int | None = None
    max: int | None = None
    last_value: int | None = None
    last_event_at: int | None = None  # the earlier of event time and append time
    last_offset: int = -1
    unique: int | None = None
    alert_flags: int = 0  # bit i: threshold i was crossed in this period (period totals only)
    # Of a metric over time, as `quotients.Held.text`. Then `count` and `sum` are those of the changes that
    # are timed in the bucket.
    held: str = ""

    @property
    def has_usage(self) -> bool:
        """Whether there are events, or an amount has held."""
        return bool(self.count or self.held)

    def total(self, aggregation: Aggregation) -> int | None:
        """Return the total by an aggregation. Raises RemoteProtocolError for a malformed `held`."""
        held = held_of(self.held) if self.held else None
        total = int.from_bytes(self.sum, "little", signed=True)
        return aggregation.total(self.count, total, self.max, self.last_value, self.unique, self.min, held)


class Row(Message, frozen=True, gc=False):
    """Statistics of one group in one bucket. `group` has one entry per key of group_by."""

    stats: Stats
    bucket: int = 0
    group: list[GroupValue] = []
    account_id: int = -1  # set in Top rows
    account: str = ""  # the account's name, if it has one
    # Set where the row is about all accounts: the sum of their totals, as 16 bytes, and their number, -1 if
    # nobody counted them. Then `stats` is of all their events, without a last one. A quotient follows from
    # `stats`, and has the total 0.
    total: bytes = b""
    accounts: int = -1
    # Set where a metric's parts are asked for one by one: the load's name, "" for its own events and for
    # voided ones.
    load: str = ""
    subtracts: bool = False  # whether the row is of voided events, whose total is subtracted
    metric_uid: int = 0  # under which the archive has the events; 0: not told
    spans: list[int] = []  # the ranges of event time in which a part counts: start, end, start, end


class GroupValue(Message, frozen=True, gc=False, order=True):
    """One dimension value of a group.

    Kind 0: a value; 1: the property was missing; 2: all undeclared values.
    """

    kind: int
    value: str = ""


class Filter(Message, frozen=True):
    """A dimension must have one of these values."""

    key: Text
    values: LongList[Text]


ChangeOrder = Literal["total", "rise", "fall", "change"]  # "change": the largest rises and falls together


class Comparison(Message, frozen=True):
    """Makes a ranking compare each account's total with that of an earlier range.

    An account has up to two rows: bucket 0 for the ranking's range, and bucket 1 for the earlier range.
    """

    period: PeriodSpec | Period  # the earlier range; a store always gets a Period
    order: ChangeOrder = "change"
    search: Text = ""  # only accounts whose names contain all of these words


class ComparedCounts(Message, frozen=True):
    """The numbers of accounts in a comparison, regardless of its limit."""

    found: int = 0  # accounts that match the search, and have usage in either range
    began: int = 0  # found accounts without usage in the earlier range
    stopped: int = 0  # found accounts with usage only in the earlier range
    now: int = 0  # accounts with usage in the ranking's range, regardless of the search
    before: int = 0  # accounts with usage in the earlier range, regardless of the search


class StoreTotals(NodeCall, frozen=True, tag="store_totals"):
    """Statistics of one account's events of one metric, exactly the events timed in each bucket.

    Buckets are sorted and disjoint. `account_id = None` with `top > 0` ranks accounts by their aggregate in
    the single bucket (no group_by), the highest first, ties by account id. With `top = 0` it adds up the
    accounts' totals by bucket and group.
    """

    partition: int
    metric_code: str
    account_id: int | None
    buckets: list[tuple[int, int]]
    filters: list[Filter] = []
    group_by: list[str] = []
    top: int = 0
    consistency: Consistency = Consistency.LEADER
    # With `top`: list accounts instead of ranking them. The answer has the first `top` accounts whose numbers
    # are above `after` (-1: from the lowest number on), with all their groups. An older store ignores the
    # field; `TotalsResult.is_listed` tells whether the store has applied it.
    after: int | None = None
    # Whether the metric's own events, each load and the voided events get separate rows. Needs an account.
    by_part: bool = False
    # The billing period that the buckets cover. If the account's own period has other bounds, the answer has
    # only `own_period`.
    named: PeriodSpec | None = None
    # Accounts to leave out of a sum. This applies only to a sum with a single total, or to totals that don't
    # add up. A comparison neither ranks nor counts these accounts, and lists their rows last.
    without: list[int] = []
    with_name: bool = False  # whether the answer has the account's name
    # For one account and a time-weighted metric: count only these ranges of time, given as start, end, start,
    # end. None: count all time.
    spans: list[int] | None = None
    unsealed: bool = False  # for one account's whole totals: include the corrections of sealed periods
    compared: Comparison | None = None  # with `top`; an older store ignores it: see `TotalsResult.compared`
    # For one account: whether its total goes into a result about several, which its erasure must not refuse.
    is_among_others: bool = False

    def has_many_rows(self) -> bool:
        """Return whether the call is about all accounts, groups, or a long series."""
        return self.account_id is None or bool(self.group_by) or len(self.buckets) > limits.FEW_ROWS


class TotalsResult(Message, frozen=True):
    """The rows that have an event, an operation, or a level other than 0.

    Ungrouped totals have a row for every bucket.
    """

    rows: list[Row]
    as_of: int  # the applied offset at which the answer was computed
    partition: int = 0
    metric_uid: int = 0
    lag: int = 0
    silence_ms: int = 0
    # An offset and an append time. From that offset on, an event's order time is at most its own append time.
    # For earlier events, the order time is at most the given append time.
    ordered: tuple[int, int] | None = None  # None: there is no such offset
    is_listed: bool = False  # whether the rows are those that `StoreTotals.after` asks for
    loads: list[str] = []  # the names of the loads that count in the answer
    # With `by_part`: the append time of the last record that the answer has; 0 from an older store.
    log_ns: int = 0
    # For all accounts: a number that identifies the set of loads that count. 0: the partition has no events,
    # or its store doesn't report the number.
    counting: int = 0
    # Start, end, and time zone ("": the metric's); see `StoreTotals.named`.
    own_period: tuple[int, int, str] | None = None
    account: str = ""  # see `StoreTotals.with_name`
    # With `by_part`, for an account with a billing day: the value of `log_ns` after which the buckets are
    # sealed.
    sealed_ns: int = 0
    # For the audit log's metric: the account's entries about grants lie at this offset or later. None: the
    # account has no grant.
    grants_from: int | None = 0
    compared: ComparedCounts | None = None  # None: the store hasn't made a comparison


class StoreRealtime(NodeCall, frozen=True, tag="store_realtime"):
    """The running total of the billing period that contains `at_ns` (None: now)."""

    partition: int
    metric_code: str
    account_id: int
    at_ns: int | None = None
    consistency: Consistency = Consistency.LEADER


class RealtimeResult(Message, frozen=True):
    """The period cell."""

    stats: Stats
    start_ns: int
    end_ns: int
    as_of: int
    partition: int = 0
    lag: int = 0
    silence_ms: int = 0
    metric_uid: int = 0  # the metric's uid; 0 from an older store
    loads: list[str] = []  # as in TotalsResult


class StoreRealtimeEach(NodeCall, frozen=True, tag="store_realtime_each"):
    """A StoreRealtime for each of some accounts. The answer is a RealtimeResults."""

    partition: int
    metric_code: str
    account_ids: AccountsOfBatch


class RealtimeResults(Message, frozen=True):
    """The answer to StoreRealtimeEach."""

    results: list[RealtimeResult | None]  # None: the store can't return the account's total at once


class QueryTotals(Call, QueryCall, frozen=True, tag="query_totals"):
    """One account's usage of a metric in a period, filtered."""

    account_id: int
    metric_code: Text
    period: PeriodSpec | Period
    filters: ShortList[Filter] = []
    group_by: ShortList[Text] = []
    unit: Text | None = None  # "minute", "hour", "day", "month": a time series
    consistency: Consistency = Consistency.LEADER
    by_part: bool = False  # as in StoreTotals
    zone: Text = ""  # whose clocks cut a series; "": the metric's
    # Whether the events count that were sent to the account, whatever is joined. None: the caller's release
    # knows no joins.
    alone: bool | None = None

    rule = Rule(Right.READ, accounts=Accounts.ONE_WITHOUT_LOADS, metrics=Metrics.ONE, for_customers=True)

    def has_many_rows(self) -> bool:
        """Return whether the call asks for groups or a series."""
        return bool(self.group_by or self.unit)

    def _other_rights(self) -> Sequence[Right]:
        # A correction asks by part where an event has counted.
        return [Right.MANAGE] if self.by_part else _load_rights(self.metric_code)


class QueryStatement(Call, QueryCall, ManyRows, frozen=True, tag="query_statement"):
    """One account's totals in a sealed period. The answer is a StatementResult."""

    account_id: int
    metric_code: Text
    period: PeriodSpec | Period

    # The scope is that of the QueryTotals in `_check_further`.
    rule = Rule(Right.READ, Right.MANAGE, accounts=Accounts.UNCHECKED, metrics=Metrics.UNCHECKED)

    def _check_further(self, permissions: Permissions) -> None:
        QueryTotals(self.account_id, self.metric_code, self.period, by_part=True).check_allowed(permissions)


class StatementResult(Message, frozen=True):
    """A statement without the account's name, and without its digest."""

    document: dict[str, Any]


class QueryRealtime(Call, QueryCall, frozen=True, tag="query_realtime"):
    """One account's running total in the current billing period."""

    account_id: int
    metric_code: Text
    consistency: Consistency = Consistency.LEADER

    rule = Rule(Right.READ, accounts=Accounts.ONE_WITHOUT_LOADS, metrics=Metrics.ONE, for_customers=True)


class QueryRealtimeEach(NodeCall, QueryCall, frozen=True, tag="query_realtime_each"):
    """A QueryRealtime for each of some accounts of one partition. The answer is a QueryResults."""

    account_ids: AccountsOfBatch
    metric_code: str


class QueryResults(Message, frozen=True):
    """The answer to QueryRealtimeEach."""

    results: list[QueryResult | None]  # None: ask for the account with a single QueryRealtime


class QueryTop(Call, QueryCall, ManyRows, frozen=True, tag="query_top"):
    """The accounts with the highest aggregate."""

    metric_code: Text
    period: PeriodSpec | Period
    limit: int = 10
    filters: ShortList[Filter] = []
    consistency: Consistency = Consistency.LEADER
    # If the query node or a store runs a release without comparisons, `QueryResult.compared` is None, and the
    # rows mean nothing.
    compared: Comparison | None = None

    rule = Rule(Right.READ, metrics=Metrics.ONE)

    def warnings(self, answer: object, /) -> Warnings:
        """Return the warnings about the call's ranges."""
        compared = None if self.compared is None else self.compared.period
        return super().warnings(answer) or range_warnings(compared)


class QuerySums(Call, QueryCall, ManyRows, frozen=True, tag="query_sums"):
    """The totals of all accounts, added up. Fields as in QueryTotals."""

    metric_code: Text
    period: PeriodSpec | Period
    filters: ShortList[Filter] = []
    group_by: ShortList[Text] = []
    unit: Text | None = None
    consistency: Consistency = Consistency.LEADER
    zone: Text = ""

    rule = Rule(Right.READ, metrics=Metrics.ONE)

    def _other_rights(self) -> Sequence[Right]:
        return _load_rights(self.metric_code)


class QueryAccounts(Call, QueryCall, ManyRows, frozen=True, tag="query_accounts"):
    """The totals of a partition's accounts, page by page, by account number. Fields as in QueryTotals."""

    metric_code: Text
    period: PeriodSpec | Period
    partition: int
    after: int = -1  # the last account of the page before
    limit: int = 10_000  # accounts
    filters: ShortList[Filter] = []
    group_by: ShortList[Text] = []
    consistency: Consistency = Consistency.LEADER
    alone: bool = False

    rule = Rule(Right.READ, metrics=Metrics.ONE)

    def _other_rights(self) -> Sequence[Right]:
        return _load_rights(self.metric_code)


class QueryResult(Message, frozen=True):
    """The answer to QueryTotals, QueryTop, QuerySums and QueryRealtime, with the bounds that it covers."""

    rows: list[Row]
    start_ns: int
    end_ns: int
    buckets: list[tuple[int, int]] = []
    as_of: dict[int, int] = {}  # offset by partition
    agg_type: int = 0
    lag: dict[int, int] = {}  # by partition, without zeros
    silence_ms: dict[int, int] = {}  # by partition, without zeros
    ordered: dict[int, tuple[int, int]] = {}  # by partition, as in TotalsResult
    decimals: int | None = None  # of the metric's units
    loads: list[str] = []  # as in TotalsResult
    log_ns: int = 0  # as in TotalsResult
    metric_uid: int = 0  # set for one account's totals
    zone: str = ""  # the query's time zone, if the series was divided by it
    counting: int = 0  # as in TotalsResult, for QueryAccounts
    # For QueryAccounts: the version of the joins, which changes with each join and separation. 0: no account
    # was ever joined.
    joins: int = 0
    # Set only with `by_part`, and only if joins change the answer: the ranges of time in which each account's
    # events count, and the total of all rows. A row of any account but the queried account has its
    # `account_id`.
    contributions: dict[int, list[tuple[int, int]]] | None = None
    total: Stats | None = None
    sealed_ns: int = 0  # as in TotalsResult
    compared: ComparedCounts | None = None  # see `QueryTop.compared`


def _load_rights(code: str) -> Sequence[Right]:
    """Return the further rights to read a metric: a caller that makes a load sees what it has."""
    return [Right.MANAGE] if is_part(code) else []
