"""The content of LEDGER records: changes to the ledger that don't come from events."""

from __future__ import annotations

from typing import Annotated, NamedTuple

import msgspec

from tallymark_protocol.definitions.payments import Returned
from tallymark_protocol.definitions.plans import PlanRecord
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.messages import PlanLine
from tallymark_protocol.model import Cap, Draw
from tallymark_protocol.periods.names import CYCLE_DAY_MAX
from tallymark_protocol.periods.zones import TIME_END_NS, ZoneTable
from tallymark_store.ledger.notes import MonthNote
from tallymark_store.ledger.rules.facts import Fact
from tallymark_store.ledger.rules.phases import Int64, Phase, Timeline, phases_before
from tallymark_store.ledger.rules.recharges import AccountRecharges
from tallymark_store.ledger.rules.rollover import Carried


class SetBilling(msgspec.Struct, frozen=True, tag="billing", forbid_unknown_fields=True, omit_defaults=True):
    """Sets an account's billing day and time zone from `from_ns` on.

    It replaces any billing day that was to begin then or later.
    """

    account: int
    from_ns: int
    day: int
    zone: ZoneTable | int  # the zone's clock changes, or the index of a zone that the log has already
    set_ns: int = -1  # see `Billing.set_ns`; -1 before rules version 12
    clock_ns: int = 0  # the time of day at which a month starts; 0 before rules version 13
    cause_ns: int = 0  # this field and the next are those of `Billing`, from rules version 15 on
    is_derived: bool = False


class AlertCheck(msgspec.Struct, frozen=True, tag="review", forbid_unknown_fields=True):
    """Checks the alert thresholds of some accounts, which may have reached a threshold without any event."""

    feature: int  # the feature's uid
    accounts: list[int]


class DropPendingEvents(msgspec.Struct, frozen=True, tag="drop", forbid_unknown_fields=True):
    """Discards the pending events with numbers below `end`, whose features were deleted."""

    end: int


_TimeNs = Annotated[int, msgspec.Meta(ge=0, lt=TIME_END_NS)]
_Int128Bytes = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]  # a number of 128 bits


class RecountedPlanState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The recounted `PlanState` of a plan grant, with the same fields."""

    carried: Carried
    overage_max: Int64
    changed_ns: Int64
    turns_ns: Int64


class RecountedWindow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The recounted amount, usage and overage of one window of a grant."""

    start_ns: Int64
    end_ns: Int64
    amount: Int64
    used: _Int128Bytes
    beyond: _Int128Bytes


class RecountedGrant(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The recounted current and previous windows of a grant."""

    grant: int  # the offset of the event that created the grant; -1: the default allowance
    present: RecountedWindow
    past: RecountedWindow | None
    plan: RecountedPlanState | None = None


class RecountedRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A recounted usage row. The fields after `position` are those of `UsageRow`."""

    position: Annotated[int, msgspec.Meta(ge=0)]  # the row's index in the chain's list of usage rows
    start_ns: Int64
    end_ns: Int64
    last_ns: Int64
    source: Annotated[int, msgspec.Meta(ge=0, lt=2**32)]
    cost: _Int128Bytes
    over: _Int128Bytes
    is_withheld: bool = False


class RecountedMonth(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The recounted usage of one billing month of an account."""

    start_ns: Int64
    end_ns: Int64
    included: _Int128Bytes
    over: _Int128Bytes
    hard: Int64
    keeps_former: bool  # the month is sealed: save its former usage in a `SealedMonth` note
    debt_incurred: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)] = 0
    debt_paid: Int64 = 0


class Shedding(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A recount's changes to the shed months of a chain.

    Applying it removes the months before the summary's starting point from the tables.
    """

    summary: bytes  # an encoded `ShedSummary`
    records: list[tuple[int, bytes]]  # pairs of a UTC month and its encoded `EndedMonth`
    notes: list[MonthNote]  # the notes of shed months that move back into the tables


class WindowToKeep(NamedTuple):
    """The fields of a `KeptWindow` note."""

    grant: Int64
    start_ns: Int64
    end_ns: Int64


class AccountRecount(msgspec.Struct, frozen=True, array_like=True):
    """The result of recounting one account's feature. `rows` and `months` list only those that change."""

    account: Annotated[int, msgspec.Meta(ge=0)]
    grants: list[RecountedGrant]
    row_count: int  # how many usage rows the chain has afterwards; new rows are added at the front
    rows: list[RecountedRow]
    months: list[RecountedMonth]
    overage: list[tuple[Int64, Int64]]  # changes of the overage, each an event time and a value
    measured_ns: Int64  # see `LedgerState.measured_ns`
    is_final: bool  # False: raw events have yet to be read, and another recount is due
    withheld: list[tuple[Int64, Int64]] = []  # changes of the withheld overage, in the same form as `overage`
    # Only from rules version 13 on. If it is set, a lower `row_count` drops rows from the end of the chain.
    shedding: Shedding | None = None
    until_ns: Int64 = TIME_END_NS  # the recount changes no month from this instant on
    moved_debts: dict[str, Int64] = {}  # the new amounts of outgoing `DebtMove` notes, by name
    # From rules version 15 on, these windows replace the chain's `KeptWindow` notes.
    kept: list[WindowToKeep] | None = None


class Recount(msgspec.Struct, frozen=True, tag="recount", forbid_unknown_fields=True):
    """The results of the leader's recount of one feature for some accounts."""

    feature: int  # the feature's uid
    accounts: list[AccountRecount]
    sealed_ns: int = 0  # the months that end before this instant are sealed


class TimelineChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Replaces a timeline's phases from `from_ns` on, and adds the facts from which the new phases derive."""

    account: Annotated[int, msgspec.Meta(ge=0)]
    group: str
    from_ns: Int64
    phases: list[Phase]
    facts: list[Fact] = []
    # From rules version 14 on: usage from this instant on may draw in another order, because the change may
    # move the expiry of a yearly allowance.
    reorders_ns: Int64 = TIME_END_NS

    def applied_to(self, timeline: Timeline) -> Timeline:
        """Return the group's timeline after the change."""
        return [*phases_before(timeline, self.from_ns), *self.phases]


class FrozenPlans(msgspec.Struct, frozen=True, array_like=True):
    """The plan lines of a closed bill, saved before a backdated change would alter them."""

    account: Annotated[int, msgspec.Meta(ge=0)]
    end_ns: Int64
    lines: list[PlanLine]


class SubscriptionChanges(
    msgspec.Struct, frozen=True, tag="subscriptions", forbid_unknown_fields=True, omit_defaults=True
):
    """Changes the subscriptions of some accounts.

    Every event that was stored before this record has an event time before the record's append time.
    """

    changes: list[TimelineChange]
    plan: PlanRecord | None = None  # a plan version that the changes refer to, if the log lacks it so far
    billing: SetBilling | None = None  # a change of the billing day, applied before `changes`
    frozen: list[FrozenPlans] = []
    later_billings: list[SetBilling] = []  # those that follow `billing`, from rules version 15 on


class OwnCap(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A cap that was set for a single account, and not by its feature or plan."""

    cap: Cap
    expires_ns: Int64  # 0: never
    by_customer: bool


class SetCaps(msgspec.Struct, frozen=True, tag="caps", forbid_unknown_fields=True):
    """Replaces all of an account's own caps of a feature."""

    account: Annotated[int, msgspec.Meta(ge=0)]
    feature: int  # the feature's uid
    caps: list[OwnCap]


class PaceAlert(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An alert that an account will run out at its current pace.

    The amounts and the window are copied from the core's `tm_account_row`.
    """

    account: Annotated[int, msgspec.Meta(ge=0)]
    runs_out_ns: Int64
    used: Int64
    included: Int64
    left: Int64
    start_ns: Int64
    end_ns: Int64  # 0: the account has no recurring grant
    granted: Int64


class PaceAlerts(msgspec.Struct, frozen=True, tag="pace", forbid_unknown_fields=True):
    """Raises pace alerts for some accounts. From rules version 13 on."""

    feature: int  # the feature's uid
    alerts: list[PaceAlert]


class Shortage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An account that was refused because its balance or a budget lacks room."""

    account: Annotated[int, msgspec.Meta(ge=0)]
    feature: int  # the feature's uid
    budget: Int64 | None = None  # the amount of the lowest budget that has refused


class RefusalAlerts(msgspec.Struct, frozen=True, tag="refused", forbid_unknown_fields=True):
    """Raises the alerts at 100 % of some refused accounts. From rules version 14 on."""

    shortages: list[Shortage]


class Renewal(msgspec.Struct, frozen=True, tag="renew", forbid_unknown_fields=True):
    """Advances some accounts' grants of a feature to their latest windows. From rules version 14 on."""

    feature: int  # the feature's uid
    accounts: list[Annotated[int, msgspec.Meta(ge=0)]]


class BackdatedRates(msgspec.Struct, frozen=True, array_like=True):
    """In the event times `[since_ns, until_ns)`, no event of a feature costs more than by `draws`."""

    feature: int  # the feature's uid
    since_ns: _TimeNs
    until_ns: _TimeNs
    draws: dict[int, Draw]  # by the metric's uid


class CostDifference(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The difference in the cost of an account's events from `first_ns` to `last_ns`, inclusive."""

    account: Annotated[int, msgspec.Meta(ge=0)]
    first_ns: _TimeNs
    last_ns: _TimeNs
    source: Annotated[int, msgspec.Meta(ge=0, lt=2**32)]
    cost: _Int128Bytes


class CappedDifference(NamedTuple):
    """The difference in the cost of events that are in the same counts of caps, with one of these events."""

    account: Annotated[int, msgspec.Meta(ge=0)]
    cost: Int64
    time_ns: Int64
    stored_ns: Int64
    offset: Int64
    properties: dict[str, str]


class LowerRates(msgspec.Struct, frozen=True, tag="lower_rates", forbid_unknown_fields=True):
    """Dates rates back, with the differences for all events below this record. From rules version 14 on."""

    rates: BackdatedRates
    rows: list[CostDifference]
    capped: list[CappedDifference]


class RechargeAlert(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The alert that posts a recharge, or that says that a rule has paused. The amounts are the balance."""

    feature: int  # the feature's uid
    is_pause: bool
    below: Int64
    used: Int64
    included: Int64
    left: Int64


class SetRecharges(msgspec.Struct, frozen=True, tag="recharges", forbid_unknown_fields=True):
    """Replaces an account's rules for recharges and its open recharge. From rules version 15 on."""

    account: Annotated[int, msgspec.Meta(ge=0)]
    state: AccountRecharges
    alert: RechargeAlert | None = None


class SetReturned(msgspec.Struct, frozen=True, tag="returned", forbid_unknown_fields=True):
    """Notes what went back of the payment for a grant that can't change. From rules version 15 on."""

    account: Annotated[int, msgspec.Meta(ge=0)]
    grant: int  # the offset of the event that created the grant
    returned: Returned
    since_ns: int | None = None  # None: from this record on


LedgerChange = (
    PaceAlerts
    | LowerRates
    | RefusalAlerts
    | Renewal
    | SetBilling
    | AlertCheck
    | DropPendingEvents
    | Recount
    | SubscriptionChanges
    | SetCaps
    | SetRecharges
    | SetReturned
)

encode_ledger_change = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(LedgerChange).decode


def decode_ledger_change(payload: bytes) -> LedgerChange:
    """Return the change in a LEDGER record.

    Raises:
        RemoteProtocolError: a later release has written the record, or its bytes are damaged.
    """
    try:
        change: LedgerChange = _decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"this software can't read a record of the ledger: {error}") from error
    for billing in billing_day_changes(change):
        problem = billing.zone.problem() if isinstance(billing.zone, ZoneTable) else None
        if problem or not 1 <= billing.day <= CYCLE_DAY_MAX:
            raise RemoteProtocolError(f"not a billing day and a time zone: {problem or billing.day}")
    return change


def billing_day_changes(change: LedgerChange) -> list[SetBilling]:
    """Return the billing days that a change sets, in the order of time."""
    if isinstance(change, SubscriptionChanges):
        return [] if change.billing is None else [change.billing, *change.later_billings]
    return [change] if isinstance(change, SetBilling) else []
