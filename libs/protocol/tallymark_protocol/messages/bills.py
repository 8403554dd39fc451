"""Messages for bills: requests from callers to a query node, and from the query node to the stores (ADR 36).

A month is encoded as one integer: 12 times the year, plus the zero-based month.
"""

from __future__ import annotations

import enum
from typing import Literal

from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.messages.balances import BalancesRead, BillState
from tallymark_protocol.messages.base import Consistency, LongList, Message, ShortList, ShortMap, Text
from tallymark_protocol.messages.calls import (
    Accounts,
    Call,
    Callers,
    ManyRows,
    Metrics,
    NodeCall,
    QueryCall,
    Rule,
)
from tallymark_protocol.messages.corrections import AdjustmentLine, LineSource
from tallymark_protocol.messages.feature_lines import FeatureLine, PlanLine
from tallymark_protocol.messages.line_fields import Description, LineKey, Quantity
from tallymark_protocol.messages.payments.roll_forward import CreditsRead, RollForwardsEnd, RollForwardsStore
from tallymark_protocol.messages.totals import Row, Stats
from tallymark_protocol.periods.names import PeriodSpec
from tallymark_protocol.permissions import Permissions, Right, check_metrics, check_shown


class UsageContribution(Message, frozen=True):
    """What one of several joined accounts adds to a line."""

    account_id: LineKey[int]
    account: Description[str]  # its name, if it has one
    stats: Quantity[Stats]
    ranges: Description[list[tuple[int, int]]]  # the ranges of time in which the account's events count


class UsageLine(Message, frozen=True, gc=False):
    """The usage of a metric in a period."""

    uid: LineKey[int]  # of the metric
    start_ns: LineKey[int]
    end_ns: LineKey[int]
    stats: Quantity[Stats]
    # Whether the metric's grace period for the line is over. A closed bill keeps the value from its closing.
    is_sealed: Description[bool] = False
    groups: Quantity[list[Row] | None] = None  # by the keys of the `LineSource`; None: they aren't known
    contributions: Description[list[UsageContribution] | None] = None  # None: no join concerns the line
    # Only in a review: whether `stats` may lack corrections of sealed periods that lie within the line.
    is_corrected: Description[bool] = False


class Lines(Message, frozen=True):
    """The lines of a bill."""

    usage: list[UsageLine]
    features: list[FeatureLine]
    plans: list[PlanLine] | None = None  # None: they aren't compared


class BillInfo(Message, frozen=True, gc=False):
    """An account's bill for one of its periods."""

    account_id: int
    month: int  # the month in which the period ends; -1: the lines cover a range that is no bill's period
    start_ns: int
    end_ns: int
    state: BillState
    usage: list[UsageLine]
    features: list[FeatureLine]
    account: str = ""
    closed_ns: int = 0
    adjustments: list[AdjustmentLine] = []
    is_changing: bool = False  # an operation or a recount is under way
    # The next two fields come only from a store.
    # The end of the account's last closed bill. It is set only for an account with joins or with open
    # adjustments.
    open_ns: int = 0
    present: Lines | None = None  # the lines as they would be now; see `View`
    plans: list[PlanLine] = []  # only where a caller asks for whole bills
    keeps_plans: bool = False  # whether a closing stores `plans` with the bill, or has stored them
    # Only in a closing and in a stored bill: the histories of the account's balances, as its store encodes
    # them (ADR 70). None: the bill was closed without them.
    balances: bytes | None = None
    has_only_balances: bool = False  # whether the bill is empty, and is stored only to keep `balances`


class Unanswered(Message, frozen=True):
    """An account whose bill can't be made."""

    account_id: int
    account: str
    reason: str
    is_damaged: bool = False  # the bill needs a damaged file
    lost_month: int | None = None  # the month of that file, if its loss was accepted


class QueryBills(Call, QueryCall, ManyRows, frozen=True, tag="query_bills"):
    """Ask for the bills whose last instants lie in a period. The answer is a BillsPage."""

    period: PeriodSpec
    account_id: int | None = None  # None: a page of the accounts that have a line or an adjustment
    metrics: LongList[Text] | None = None  # None: all
    features: LongList[Text] | None = None
    group_by: ShortList[Text] = []  # each metric is grouped by those of the keys that it has
    # Open adjustments are left out. For one metric or feature, a period that is no month's name is its own,
    # as in a query. With an account, empty lines are there, too.
    by_line: bool = False
    cursor: Text = ""
    limit: int = 2_000  # of accounts
    # The only metrics that the caller may read; a key narrows them further.
    covered: LongList[Text] | None = None

    rule = Rule(Right.READ, accounts=Accounts.ONE, for_customers=True)

    def _check_accounts(self, permissions: Permissions) -> None:
        for code in self.metrics or ():
            check_shown(code)
        super()._check_accounts(permissions)

    def _check_metrics(self, permissions: Permissions) -> None:
        check_metrics(permissions, [*(self.metrics or ()), *map(grants_metric, self.features or ())])


class BillsPage(Message, frozen=True):
    """Bills. A page may be empty though more pages follow."""

    sources: list[LineSource]
    bills: list[BillInfo]
    unanswered: list[Unanswered] = []
    cursor: str = ""  # of the next page; "": there is none
    counting: dict[int, int] = {}  # by uid, as in TotalsResult


class BillsReview(Call, QueryCall, frozen=True, tag="bills_review"):
    """Have a query node make the adjustments that are due. The answer is a BillsPage without bills."""

    account_id: int | None = None
    partition: int = -1  # where no account is named; -1: all
    operation: Text = ""  # that asks, and has no half state at present; only nodes may name one

    rule = Rule(Right.READ, Right.MANAGE, accounts=Accounts.ONE, metrics=Metrics.UNCHECKED)


class ClosingStep(Call, QueryCall, frozen=True, tag="closing_step"):
    """A step of the operation that closes a month, for a query node. The answer is a ClosingResult."""

    step: Literal["begin", "page", "end"]
    month: int
    ended_ns: int  # only bills that had ended by then are closed
    account_id: int | None = None
    partition: int = 0
    after: int = -1  # the last account of the page before
    end: ClosingEnd | None = None
    operation: Text = ""
    # As `begin` has answered: an earlier attempt has closed the bills that were closed later.
    began_ns: ShortMap[int, int] = {}

    # An operation makes the step on behalf of a key.
    rule = Rule(Right.MANAGE, accounts=Accounts.ONE)


class ClosingResult(Message, frozen=True):
    """What a closing has done, or one of its steps."""

    closed: int = 0  # bills with lines or adjustments
    closed_before: int = 0
    running: int = 0
    unanswered: list[Unanswered] = []
    after: int | None = None  # for the next page; None: there is none
    has_calendar: bool = True  # as in ClosingEnd
    offsets: dict[int, int] = {}  # of the step `begin`, by partition
    is_new: bool = True  # False: there was nothing to do
    began_ns: dict[int, int] = {}  # of the step `begin`, by partition the time of its log


# ---------------------------------------------------------------- for the carriers of adjustments (ADR 82)


class FinalLinesGet(Call, QueryCall, frozen=True, tag="final_lines_get"):
    """Ask for the closed or sealed lines that have an account's events of a range of time.

    The query node first makes the adjustments that are due. The answer is a FinalLines.
    """

    metric_code: Text  # of a feature: that of its overage
    account_id: int
    start_ns: int
    end_ns: int

    rule = Callers.NODES


class BilledRange(Message, frozen=True):
    """The time in which an account's events count for a line."""

    account_id: int
    start_ns: int
    end_ns: int


class FinalTotal(Message, frozen=True):
    """A closed or sealed line of a metric or a feature, with its adjustments."""

    account_id: int  # that pays
    source: LineSource
    start_ns: int
    end_ns: int
    closed_ns: int  # 0: the line is only sealed
    payable: bytes  # 16 bytes: the line's total; of a feature, its payable overage
    ranges: list[BilledRange]
    adjustments: list[AdjustmentLine]
    as_of: int  # of the read, in the partition of `account_id`


class FinalLines(Message, frozen=True):
    """The answer to FinalLinesGet."""

    lines: list[FinalTotal]
    is_changing: bool = False  # whether the lines, or some of their adjustments, are missing: ask again


class AdjustmentsRestate(Call, QueryCall, frozen=True, tag="adjustments_restate"):
    """Give parts of an account's adjustments other carriers, all or none. The answer is a BillsChanged.

    The store refuses the account if one of `read` has changed.
    """

    account_id: int
    read: LongList[AdjustmentLine]
    # These have the same sums as `read`. One with an id replaces that adjustment, and one without is new.
    adjustments: LongList[AdjustmentLine]
    as_of: int | None = None  # also refuse if a review or another such call has come since this offset

    rule = Callers.NODES


# ---------------------------------------------------------------- between query nodes and stores


class View(enum.IntEnum):
    """What a store reads of bills. It knows no joins, so open bills have the account's own events."""

    SHOWN = 0
    CLOSING = 1  # lines have groups by all dimensions; bills that are running or closed have no lines
    # as CLOSING for closed lines, with the lines as they would be now in `present`, and with their
    # adjustments
    REVIEW = 2
    JOINED = 3  # as REVIEW for features and plans alone, as if no bill were closed


class BillsRead(Message, frozen=True, tag="bills_read"):
    """Read the bills of some accounts, or a page of a partition. The answer is a StoredBills."""

    asked: QueryBills  # whose account and cursor are ignored
    view: View
    accounts: list[int] | None  # None: a page
    after: int = -1
    joined: list[int] = []  # accounts whose bills have all lines, also empty ones
    ended_ns: int = 0  # a bill that ends later is running; 0: now
    has_plans: bool = False  # with `View.JOINED`: whether the bills have their plan lines
    # With `View.JOINED`: lines that end by this instant aren't needed, and a damaged file may cost them.
    needed_after_ns: int = 0


class StoredBills(Message, frozen=True):
    """The answer to BillsRead. Bills may be empty."""

    sources: list[LineSource]
    bills: list[BillInfo]
    adjustments: list[AdjustmentLine]  # of the accounts: open ones, and those that the bills have settled
    unanswered: list[Unanswered]
    after: int | None  # as in ClosingResult
    as_of: int
    due: list[int] = []  # the accounts whose adjustments may be out of date
    has_calendar: bool = True  # as in ClosingEnd
    counting: dict[int, int] = {}
    erased: list[int] = []
    has_flags: bool = False  # whether a review of the partition may add bills to the page
    terms_ns: int = 2**63 - 1  # the plan lines of bills that end later go to the payer of a joined account


class ReviewFlag(Message, frozen=True):
    """That something has reached into the closed lines of an account."""

    since_ns: int  # bills that end later may have changed
    changed_ns: int  # the earliest time of the usage that has changed
    is_sealed: bool = False  # whether lines may be concerned that only a grace time has closed
    correction: str = ""  # the only cause, if that is a correction
    is_revert: bool = False


class ReviewFlagsGet(Message, frozen=True, tag="marks_get"):
    """Ask whose adjustments may be out of date. The answer is a ReviewFlagsResult."""

    accounts: list[int] | None  # None: a page of all
    after: int = -1


class ReviewFlagsResult(Message, frozen=True):
    """The review flags of a partition."""

    flags: dict[int, ReviewFlag]  # by account
    # The flag that a load has caused; where accounts are named, their own review flags include it.
    of_all: ReviewFlag | None
    months: list[int]  # with closed bills
    as_of: int
    ends: dict[int, int] = {}  # of some of `flags`: lines that start later haven't changed


class OpenSince(Message, frozen=True, tag="open_since"):
    """Ask from when on an account's lines are neither closed nor sealed. The answer is an OpenSinceResult."""

    account_id: int


class OpenSinceResult(Message, frozen=True):
    """The answer to OpenSince."""

    times: dict[int, int]  # by the uid of a metric, and by `PLANS_UID`


class BillsStore(Message, frozen=True, tag="bills_store"):
    """Close bills of a month, unless they are closed, and settle their adjustments.

    The answer is a BillsChanged.
    """

    month: int
    as_of: int  # of the read
    sources: list[LineSource]
    bills: list[BillInfo]
    settled: list[tuple[str, int, int]]  # an adjustment's id, and the account and the end of its bill
    joined: list[int] = []  # accounts whose lines are of other partitions, too


# The log has the following four messages as they are.


class BillsWatch(Message, frozen=True, tag="bills_watch"):
    """Flag from now on whatever reaches behind an instant. The answer is a BillsChanged."""

    until_ns: int


class ClosingEnd(Message, frozen=True, tag="closing_end"):
    """All other bills of a month that had ended by an instant are closed without lines.

    The answer is a BillsChanged.
    """

    month: int
    ended_ns: int
    has_calendar: bool  # whether the bills of accounts without a billing day had ended
    skipped: LongList[int]  # accounts whose bills stay open
    began: int  # the offset from which on the closing has read the partition
    joined: LongList[int] = []


class BillsAdjust(Message, frozen=True, tag="bills_adjust"):
    """Store adjustments, but for accounts that another review has come to since the read.

    The answer is a BillsChanged.
    """

    as_of: int
    accounts: list[int]  # all that were reviewed
    adjustments: list[AdjustmentLine]


class ReviewFlagsClear(Message, frozen=True, tag="marks_clear"):
    """Forget review flags from below an offset. The answer is a BillsChanged."""

    as_of: int
    accounts: list[int] | None  # None: the review flag of all accounts
    kept: list[int] = []  # accounts that keep the review flag of all accounts


class UnadjustedChanges(Message, frozen=True, tag="unadjusted_changes"):
    """Note the accounts whose stored changes needed a lost month. The answer is a BillsChanged."""

    month: int
    accounts: list[int]


class BillsChanged(Message, frozen=True):
    """What a store has done."""

    as_of: int
    refused: list[int] = []  # accounts
    is_new: bool = True
    log_ns: int = 0  # the append time of the log's last record


BillsChange = (
    BillsWatch
    | ClosingEnd
    | BillsAdjust
    | ReviewFlagsClear
    | RollForwardsStore
    | RollForwardsEnd
    | UnadjustedChanges
)


class StoreBills(NodeCall, frozen=True, tag="store_bills"):
    """A call about bills for the leader of a partition."""

    partition: int
    call: (
        BillsRead
        | BalancesRead
        | CreditsRead
        | ReviewFlagsGet
        | OpenSince
        | BillsStore
        | BillsChange
        | AdjustmentsRestate
    )
    consistency: Consistency = Consistency.LEADER


BillsCall = QueryBills | BillsReview | ClosingStep | FinalLinesGet | AdjustmentsRestate
