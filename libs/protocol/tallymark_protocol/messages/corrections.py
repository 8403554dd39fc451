"""Messages for corrections, and for the adjustments that corrections cause in sealed periods.

A correction is stored in each partition whose events it covers. Each call therefore names one partition, and
the caller sends it to every affected partition.
"""

from __future__ import annotations

from collections.abc import Sequence

from tallymark_protocol.errors import NotAllowedError
from tallymark_protocol.messages.base import LongList, Message, ShortList, ShortMap, Text
from tallymark_protocol.messages.calls import Call, CallOrder, Change, ManyRows, Metrics, NodeCall, Rule
from tallymark_protocol.messages.events import EventRecord
from tallymark_protocol.messages.feature_lines import PlanLine
from tallymark_protocol.messages.line_fields import Added, Description, LineKey, Quantity
from tallymark_protocol.messages.totals import Filter, GroupValue
from tallymark_protocol.permissions import LOAD_OF_OTHERS, Permissions, Right, check_metrics, check_subject


class EventChoice(Message, frozen=True):
    """The events of a metric that are timed in a range, and pass all other conditions."""

    start_ns: int
    end_ns: int
    account_id: int | None = None  # None: all accounts
    where: ShortList[Filter] = []  # of any properties, declared or not
    id_prefix: Text = ""  # of the id as lists show it
    load: Text | None = None  # the load that has the events; "": no load; None: any or none
    repeats: bool = False  # only events that equal an earlier one of the range in all but their ids
    offset: int = -1  # only the event at this offset; needs an account


class Amendment(Message, frozen=True):
    """How an event differs that is stored in place of a chosen one."""

    value: int | None = None
    factor: tuple[int, int] | None = None  # by which the value is multiplied: numerator and denominator
    time_ns: int | None = None  # needs a choice of one event
    properties: ShortMap[Text, Text | None] = {}  # None takes a property away


class CorrectionTerms(Message, frozen=True):
    """A correction, as its author has asked for it."""

    metric_code: Text
    choice: EventChoice
    amendment: Amendment | None = None  # None: the events are voided
    name: Text = ""
    reason: Text = ""
    author: Text = ""
    until: ShortMap[int, int] = {}  # by each partition concerned, the offset below which events are covered
    with_load: Text = ""  # the load whose events take the place of the voided ones
    may_adjust: bool = True  # False: the correction is refused if it concerns a sealed period


class CorrectionPreview(Call, frozen=True, tag="correction_preview"):
    """Ask what a correction would change in a partition. The answer is a CorrectionEffect."""

    partition: int
    terms: CorrectionTerms
    token: int  # chosen at random; a call with the same token asks for the same work
    is_dry_run: bool = False  # of the next two calls: only say what the call would change

    rule = Rule(Right.MANAGE)

    def _named_metrics(self) -> Sequence[str]:
        return [self.terms.metric_code]

    def _check_accounts(self, permissions: Permissions) -> None:
        check_subject(permissions, self.terms.metric_code, self.terms.choice.account_id)
        if self.terms.with_load:  # applying or reverting the correction switches the load
            raise NotAllowedError(LOAD_OF_OTHERS)

    def _check_metrics(self, permissions: Permissions) -> None:
        check_metrics(permissions, [self.terms.metric_code])


class CorrectionApply(CorrectionPreview, frozen=True, tag="correction_apply"):
    """Put a correction in force in a partition, or finish that."""

    def _change(self) -> Change | None:
        return None if self.is_dry_run else _change_of(self.terms, "correct", self.terms.reason)


class CorrectionRevert(CorrectionPreview, frozen=True, tag="correction_revert"):
    """End a correction in a partition, also before it has arrived there."""

    def _change(self) -> Change | None:
        return None if self.is_dry_run else _change_of(self.terms, "revert")


class TotalChange(Message, frozen=True):
    """An account's total in a billing period, without and with a correction.

    A total is 16 bytes; None: there is none.
    """

    account_id: LineKey[int]
    metric_code: LineKey[str]
    start_ns: LineKey[int]
    end_ns: LineKey[int]
    before: Quantity[bytes | None]
    after: Quantity[bytes | None]
    events: Quantity[int]  # by how many events the total grows
    is_sealed: Description[bool]  # the line is closed or sealed, so the change is an adjustment
    account: Description[str] = ""  # the account's name, if it has one


class CorrectionEffect(Message, frozen=True):
    """What a correction changes in a partition."""

    is_done: bool = True  # False: the leader is at work; call again
    until: int = 0  # the offset below which events were chosen
    events: int = 0  # of the metric itself that are covered
    out_already: int = 0  # of these, the events that another correction has taken out
    changes: list[TotalChange] = []  # the first ones
    change_count: int = 0
    examples: list[EventRecord] = []
    firsts: list[EventRecord] = []  # for repeats: by example, the event that it repeats
    uncorrected: list[str] = []  # after a revert: metrics whose backfill lacks the events
    is_new: bool = True  # False: an earlier call had done the work
    joined: list[str] = []  # of a preview: accounts whose events count for the chosen one, and aren't covered


class CorrectionList(Call, ManyRows, frozen=True, tag="correction_list"):
    """Ask for a page of a partition's corrections of a metric, the oldest first."""

    partition: int
    metric_code: Text
    account_id: int | None = None  # only corrections that cover events of this account
    name: Text = ""  # only this correction
    cursor: int = 0  # -1: no page is wanted, only `steps`

    rule = Rule(Right.READ, Right.MANAGE, metrics=Metrics.ONE)

    def _check_accounts(self, permissions: Permissions) -> None:
        check_subject(permissions, self.metric_code, self.account_id)


class CorrectionInfo(Message, frozen=True):
    """A correction in one partition."""

    terms: CorrectionTerms
    events: int  # that it has covered; of the account, if the call names one
    created_ns: int
    reverted_ns: int  # 0: it is in force
    is_complete: bool  # False: the work was cut off, and the same call goes on with it
    erased_accounts: int = 0  # of the accounts whose events it has covered


class CorrectionsPage(Message, frozen=True):
    """The answer to CorrectionList."""

    corrections: list[CorrectionInfo]
    cursor: int = 0  # of the next page; 0: there is none
    # for the cursor -1; grows whenever a correction changes the metric's totals in the partition, also that
    # of another metric
    steps: int = 0


class Settlement(Message, frozen=True):
    """How an adjustment was settled."""

    way: Text  # "credit_note" or "invoice"; from the server also "bill" or "sender"
    reference: Text  # names the credit note, the invoice, the bill's month or the sender


class AdjustmentInfo(Message, frozen=True):
    """A change of a closed line. For a feature, the metric and the totals are those of its overage."""

    id: LineKey[str]
    change: Quantity[TotalChange]
    # The name of the correction that caused it; "": the cause is late usage, a load, or several changes.
    correction: Description[str]
    is_revert: Description[bool]  # whether the cause is the revert of that correction
    created_ns: Description[int]
    settlement: Description[Settlement | None] = None
    settled_ns: Description[int] = 0


class LineSource(Message, frozen=True):
    """The metric or the feature of some lines."""

    uid: int
    code: str
    agg_type: int
    decimals: int | None = None
    is_feature: bool = False
    keys: list[str] = []  # by which the lines are grouped
    free: list[bool] = []  # by key, whether the dimension declares no values
    has_grace: bool = False
    is_deleted: bool = False


class GroupChange(Message, frozen=True):
    """The change of a line's total for some dimension values."""

    group: list[GroupValue]
    difference: bytes  # 16 bytes
    events: int


class AdjustmentDetails(Message, frozen=True):
    """The further fields of an adjustment that a review has made."""

    source: LineSource
    groups: list[GroupChange] | None = None  # None: they aren't known
    included: bytes = bytes(16)  # for a feature: the difference in included usage
    hard: int = 0  # the difference in `FeatureLine.hard`
    debt_incurred: Added[int | None] = None  # the difference in that field of FeatureLine; None: none
    debt_paid: Added[int | None] = None


class AdjustmentLine(AdjustmentInfo, frozen=True):
    """An adjustment, with the further fields that answers to callers have."""

    uid: Description[int] = 0  # of the metric
    # None if a correction has made the adjustment directly, for a sealed period of one account.
    details: Quantity[AdjustmentDetails | None] = None
    # An open adjustment appears on the first open bill that ends after this time.
    due_ns: Description[int] = 0
    # The account and the end of the bill that has settled it.
    bill: Description[tuple[int, int] | None] = None
    # The number and the name of the account that has the adjusted line, if that is another account.
    payer: Description[tuple[int, str] | None] = None
    # The differences in the bill's plan lines: either in their quantities, or in the usage of one feature.
    plans: Quantity[list[PlanLine]] = []
    is_after_terms: Description[bool] = False  # whether the period ends after `LogRules.terms_ns`
    # The next two fields are stored from rules version 15 on (ADR 82).
    # A range with the event times of all usage that has changed. None: the range isn't known.
    changed: Added[Description[tuple[int, int] | None]] = None
    # True if a sender has settled it right before its report. The sender reopens it if that report fails.
    is_claim: Added[Description[bool | None]] = None

    @property
    def withheld(self) -> int:
        """The part of the difference that no sender reports: overage that isn't payable."""
        return self.details.hard if self.details is not None and self.is_after_terms else 0


class AdjustmentList(Call, ManyRows, frozen=True, tag="adjustment_list"):
    """Ask for a page of a partition's adjustments of a metric, the oldest first."""

    partition: int
    metric_code: Text
    account_id: int | None = None
    cursor: int = 0
    only_open: bool = False  # whether the answer may leave out settled adjustments, which lie in files
    # A lost month that ended a day before this instant doesn't refuse the call. The answer may then lack
    # adjustments that were made in that month.
    needed_since_ns: int = 0

    rule = Rule(Right.READ, Right.MANAGE, metrics=Metrics.ONE)

    def _check_accounts(self, permissions: Permissions) -> None:
        check_subject(permissions, self.metric_code, self.account_id)


class AdjustmentSettle(Call, frozen=True, tag="adjustment_settle"):
    """Settle adjustments of a partition, all or none. The answer is an AdjustmentsPage with them."""

    partition: int
    metric_code: Text
    account_id: int | None  # whose adjustments these are; None: anybody's
    ids: LongList[Text]
    settlement: Settlement

    rule = Rule(Right.MANAGE, metrics=Metrics.ONE)

    def _check_accounts(self, permissions: Permissions) -> None:
        check_subject(permissions, self.metric_code, self.account_id)

    def _change(self) -> Change:
        subject = f"{self.settlement.way.replace('_', ' ')} {self.settlement.reference}"
        accounts = [] if self.account_id is None else [self.account_id]
        return Change(None, subject, [self.metric_code], accounts, "settle", identity=subject)


class UnsentList(Call, ManyRows, frozen=True, tag="unsent_list"):
    """Ask for the adjustments that senders have settled and not reported. The answer is an AdjustmentsPage.

    If a sender has reported a part of an adjustment, the answer has the other part, under the same id.
    """

    metric_code: Text
    account_id: int | None = None

    rule = Rule(Right.READ, Right.MANAGE, metrics=Metrics.ONE)

    def _check_accounts(self, permissions: Permissions) -> None:
        check_subject(permissions, self.metric_code, self.account_id)


class UnsentReopen(UnsentList, frozen=True, tag="unsent_reopen"):
    """Reopen adjustments that `UnsentList` returns. The answer is an AdjustmentsPage with them."""

    ids: LongList[Text] | None = None  # None: all

    rule = Rule(Right.MANAGE, metrics=Metrics.ONE)

    def _change(self) -> Change:
        accounts = [] if self.account_id is None else [self.account_id]
        return Change(None, "", [self.metric_code], accounts, "reopen", order=CallOrder())


class AdjustmentsPage(Message, frozen=True):
    """Adjustments."""

    adjustments: list[AdjustmentLine]
    cursor: int = 0  # as in CorrectionsPage
    is_due: bool = False  # from a store: a review may find further adjustments


CorrectionCall = (
    CorrectionPreview
    | CorrectionApply
    | CorrectionRevert
    | CorrectionList
    | AdjustmentList
    | AdjustmentSettle
)


class StoreCorrections(NodeCall, frozen=True, tag="store_corrections"):
    """Pass a call on to the leader of its partition."""

    call: CorrectionCall
    derived_metrics: list[str] = []  # that count the metric's events as well, or once did
    # The times in which joins concern accounts, as `joins.Term` has them. A review makes the adjustments of
    # these.
    joined: list[tuple[int, dict[int, int], dict[int, int] | None]] = []


def _change_of(terms: CorrectionTerms, kind: str, reason: str = "") -> Change:
    """Return the change of a step that a released SDK runs itself, without an operation."""
    accounts = [] if terms.choice.account_id is None else [terms.choice.account_id]
    return Change(None, terms.name, [terms.metric_code], accounts, kind, reason, identity=terms.name)
