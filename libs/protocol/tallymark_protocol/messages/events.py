"""Messages for events: receipts, appends, listing stored events, and withdrawing takes."""

from __future__ import annotations

from typing import Annotated, Literal

from tallymark_protocol import limits
from tallymark_protocol.errors import WireError
from tallymark_protocol.input_warnings import SeenWarning, Warnings
from tallymark_protocol.messages.base import AtMost, Blob, Consistency, LongList, Message, Text
from tallymark_protocol.messages.calls import Accounts, Call, ManyRows, Metrics, NodeCall, QueryCall, Rule
from tallymark_protocol.periods.instants import Period
from tallymark_protocol.periods.names import range_warnings
from tallymark_protocol.permissions import Permissions, Right, check_one_account


class PartitionRun(Message, frozen=True, gc=False):
    """Where a chunk's events for one partition lie: in chunk order at offsets [base, base + count)."""

    partition: int
    base_offset: int
    count: int


class EventOutcome(Message, frozen=True):
    """The outcome of an event that was not simply stored."""

    index: int  # in the chunk
    reason: int  # errors.Reason, by `errors.verdict_for_clients`
    partition: int
    offset: int  # of the original event for a duplicate or a conflict, else -1
    # The partition that has given this offset, which differs after a move; -1: `partition`.
    origin: int = -1
    # The event is no duplicate, but stored at this place: see `tallymark_ingest.ingestion.earlier_receipts`.
    is_stored: bool = False
    is_lost: bool = False  # PERIOD_SEALED stands for MONTH_LOST

    @property
    def stored_in(self) -> int:
        """The partition of the place that `offset` belongs to."""
        return self.partition if self.origin < 0 else self.origin


class PartitionFailure(Message, frozen=True):
    """A partition that gave no outcome for its events: they may be stored, unless `not_stored` is set."""

    partition: int
    count: int
    error: WireError
    not_stored: bool = False  # the leader refused the events, so none is in the log


CapRefusalReason = Literal["full", "too_large", "missing", "late", "values"]


class CapRefusal(Message, frozen=True):
    """Why a cap has refused a taking event."""

    code: str
    reason: CapRefusalReason
    retry_ns: int  # when the event would be allowed; 2^63-1: never
    dimensions: list[str] = []  # the dimensions that the cap depends on
    left: int | None = None  # of the cap, in its running window; only for "full" and "too_large"
    name: str = ""  # for display


class CapRoom(Message, frozen=True):
    """The cap that would refuse an account's further equal takes first, before the balance or other caps."""

    code: str
    amount: int  # -1: unlimited
    left: int  # after the take
    resets_ns: int  # when more is left of the cap; 2^63-1: never


class TakeRefusal(Message, frozen=True):
    """The facts that a customer is told when the balance or a cap refuses a take."""

    title: str  # the feature's display name, or its code
    unit: str  # the name of the feature's unit
    cost: int
    is_reservation: bool
    retry_ns: int  # when the event may be allowed; 2^63-1: never
    is_too_old: bool = False  # the leader can't tell what was left in the window of the event's time


class TakeBalance(Message, frozen=True):
    """What an account has left of a feature after a taking event."""

    index: int  # of the event in the chunk
    left: int  # -1: unlimited, or unknown because the event is too old
    resets_ns: int  # when some of the balance resets; 2^63-1: never
    over: int = 0  # the overage in the present window
    cap: CapRefusal | None = None
    nearest_cap: CapRoom | None = None
    decimals: int | None = None  # of the feature's amounts; None: unknown
    refusal: TakeRefusal | None = None


class Receipt(Message, frozen=True):
    """The answer to a chunk. Events are stored unless `outcomes` lists them or their partition failed."""

    partition_count: int
    runs: list[PartitionRun]
    outcomes: list[EventOutcome] = []
    failures: list[PartitionFailure] = []
    balances: list[TakeBalance] = []  # of the events of a TAKE frame that have an outcome
    warnings: Warnings = ()  # with indexes in the chunk


# APPEND is this header (msgpack), preceded by its length as a u16, followed by the payload's bytes.
class AppendHeader(Message, frozen=True):
    """A gateway's request to the leader of a partition."""

    partition: int
    checksum: int  # CRC-32C of the payload
    is_async: bool = False  # every chunk in it was sent with ASYNC
    metrics_revision: int = 0  # the leader judges only once it knows the metrics as of this revision


class ChunkOutcome(Message, frozen=True):
    """The outcome of one chunk of a payload. Outcomes are in the order of the payload's chunk table."""

    base_offset: int  # offset of the first event; -1 if error is set
    # (index in the payload's part of the chunk, reason, offset of the original or -1), for events not stored
    exceptions: list[tuple[int, int, int]] = []
    error: WireError | None = None
    # The chunk was stored before a move, with events that other partitions have now. Offset and exceptions
    # are of all these events.
    is_shared: bool = False


class Appended(Message, frozen=True):
    """The answer to an APPEND."""

    # None: all chunks are new, and all their events are stored, from `base_offset` on.
    chunks: list[ChunkOutcome] | None = None
    base_offset: int = -1
    # For each event of APPEND_TAKES, as in TakeBalance: what is left, and when it resets.
    balances: list[tuple[int, int]] = []
    overs: dict[int, int] = {}  # by event position: the overage, unless it is 0
    caps: dict[int, CapRefusal] = {}  # by event position, for the events that a cap has refused
    nearest_caps: dict[int, CapRoom] = {}  # by event position, as in TakeBalance
    refusals: dict[int, TakeRefusal] = {}  # by event position, if the balance or a cap has too little left
    features: list[int] = []  # for each event, the uid of its feature, or -1
    # For each event, the decimals of its feature. They are added after judging: the judge doesn't know them.
    decimals: list[int | None] = []
    warnings: Warnings = ()  # with indexes in the payload


class StoreEvents(NodeCall, frozen=True, tag="store_events"):
    """Accepted events in log order from `from_offset` on. None stands for all accounts, or all metrics."""

    partition: int
    account_id: int | None
    metric_code: str | None
    start_ns: int
    end_ns: int
    from_offset: int = 0
    limit: int = 100
    consistency: Consistency = Consistency.LEADER
    refused: bool = False  # count the refused events instead; needs an account and a metric
    # Only events below this offset, such as the `as_of` of totals that are shown beside refused events.
    end_offset: int = 2**63 - 1
    # Only events with one of these ids, in their canonical form. An id that a leader remembers for the
    # account and the metric stands for the remembered event alone. An older store may pass over both choices,
    # so callers check the events.
    event_ids: list[bytes] = []
    corrected: bool = False  # also the events that corrections have taken out
    # For uniting sets: the events have no ids, their strings are hashed, and an erased account has its
    # events, too.
    as_members: bool = False
    # The newest events of the log, the newest first, also refused ones. Only account, metric, ids and limit
    # choose among them.
    latest: bool = False
    only_refused: bool = False  # of the latest events
    unsealed: bool = False  # as in StoreTotals

    def has_many_rows(self) -> bool:
        """Return whether the page is long."""
        return self.limit > limits.FEW_ROWS


class EventRecord(Message, frozen=True):
    """One stored event in an answer."""

    account_id: int
    metric_code: str
    value: int | str
    event_time_ns: int
    append_time_ns: int
    operation: int
    properties: dict[str, str]
    event_id: bytes | None  # typed canonical form
    partition: int
    offset: int
    account: str = ""  # the account's name, if it has one
    load: str = ""  # the name of the load that the event belongs to
    correction: str = ""  # the name of a correction that has taken the event out
    replaced_by: int = -1  # the offset of the event that this correction has stored in its place
    verdict: int = 0  # a `Reason`; only lists of the latest events have refused ones


class EventsResult(Message, frozen=True):
    """A page of events; `next_offset` continues after it, None at the end."""

    events: list[EventRecord]
    next_offset: int | None
    as_of: int
    lag: int = 0
    silence_ms: int = 0
    # Refused events by `Reason`, if asked for; None from an older store.
    refused: dict[int, int] | None = None
    refused_since_ns: int = 0  # refused events up to then have left the log and aren't counted; 0: all are
    are_latest: bool = False  # False from an older store, which lists the oldest events
    seen: tuple[SeenWarning, ...] = ()  # with the latest events of all accounts: the leader's recent warnings


class QueryLatest(Call, QueryCall, ManyRows, frozen=True, tag="query_latest"):
    """The newest events of all partitions, the newest first, also refused ones.

    The answer is an EventsPage.
    """

    account_id: int | None = None
    metric_code: Text | None = None
    limit: int = 100
    only_refused: bool = False
    event_ids: LongList[Blob] = []  # as in StoreEvents

    rule = Rule(Right.READ, metrics=Metrics.ONE)

    def _check_accounts(self, permissions: Permissions) -> None:
        check_one_account(permissions, self.account_id, self.metric_code, "events")


class QueryEvents(Call, QueryCall, frozen=True, tag="query_events"):
    """Raw events, page by page: pass the `cursor` of the page before."""

    account_id: int
    start_ns: int
    end_ns: int
    metric_code: Text | None = None
    cursor: Text = ""
    limit: int = 1_000
    consistency: Consistency = Consistency.LEADER
    refused: bool = False  # as in StoreEvents
    end_offset: int = 2**63 - 1  # as in StoreEvents
    voided: bool = False  # the copies that void the metric's events, in place of events
    first_offset: int = 0  # only events from this offset on; an older query node passes over the choice
    event_ids: LongList[Blob] = []  # as in StoreEvents
    corrected: bool = False  # as in StoreEvents

    # A caller that corrects an event has to find it.
    rule = Rule(Right.READ, Right.MANAGE, accounts=Accounts.ONE_WITHOUT_LOADS, metrics=Metrics.ONE)

    def has_many_rows(self) -> bool:
        """Return whether the page is long."""
        return self.limit > limits.FEW_ROWS

    def warnings(self, _answer: object, /) -> Warnings:
        """Return the warnings about the call's ranges."""
        return range_warnings(Period(self.start_ns, self.end_ns))


class EventsPage(Message, frozen=True):
    """The answer to QueryEvents; an empty cursor means that there are no more events."""

    events: list[EventRecord]
    cursor: str
    as_of: dict[int, int] = {}
    lag: dict[int, int] = {}
    silence_ms: dict[int, int] = {}
    refused: dict[int, int] | None = None  # as in EventsResult, by `errors.verdict_for_clients`
    refused_since_ns: int = 0
    seen: tuple[SeenWarning, ...] = ()  # for a QueryLatest about all accounts: the recent warnings


class StoreWithdraw(NodeCall, frozen=True, tag="store_withdraw"):
    """Have a partition's leader take back what a chunk of taking events has stored.

    The answer is a Withdrawn.
    """

    partition: int
    payload: bytes  # the chunk's


class TakeWithdraw(Call, frozen=True, tag="take_withdraw"):
    """Take back what a chunk of taking events has stored, if it was: its caller got a refusal.

    The answer is a Withdrawn.
    """

    chunk: Annotated[bytes, AtMost(limits.CALL_BYTES_MAX)]  # as it was sent

    # `auth.access.check_call` also checks the events of the chunk, which needs the native core.
    rule = Rule(Right.INGEST, accounts=Accounts.UNCHECKED, metrics=Metrics.UNCHECKED)


class StoreWithdrawOne(StoreWithdraw, frozen=True, tag="store_withdraw_one"):
    """Pass a TakeWithdrawOne on to a partition's leader."""

    position: int  # in the payload


class TakeWithdrawOne(TakeWithdraw, frozen=True, tag="take_withdraw_one"):
    """Take back one event of a chunk that has the takes of several callers. The answer is a Withdrawn.

    The call has a tag of its own, because a server that ignored the position would void the other events too.
    """

    position: int  # in the chunk


class Withdrawn(Message, frozen=True):
    """The answer to StoreWithdraw: nothing of the chunk counts, unless metrics are named."""

    voids: list[str] = []  # metrics that have to be opened for voided events first
    # Whether an event still counts for another caller. Ask again: that caller may be refused as well.
    is_needed: bool = False


class IngestCheck(Call, frozen=True, tag="ingest_check"):
    """Ask which events the caller's key may store. The answer is an IngestChecked."""

    subjects: LongList[tuple[int | Text, Text]]  # an account and a metric each

    rule = Rule(Right.INGEST, accounts=Accounts.UNCHECKED, metrics=Metrics.UNCHECKED)


class IngestChecked(Message, frozen=True):
    """The answer to IngestCheck."""

    refusals: list[str]  # for each subject, why the key may not store its events; "" if it may
