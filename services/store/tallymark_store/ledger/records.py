"""The content of LEDGER records: changes to the ledger that don't come from events."""

from __future__ import annotations

from typing import Annotated

import msgspec

from tallymark_protocol.definitions.plans import PlanRecord
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.messages import PlanLine
from tallymark_protocol.model import Cap
from tallymark_protocol.periods.names import CYCLE_DAY_MAX
from tallymark_protocol.periods.zones import TIME_END_NS, ZoneTable
from tallymark_store.ledger.notes import SealedMonth, Settled
from tallymark_store.ledger.rules.facts import Fact
from tallymark_store.ledger.rules.phases import Phase, Timeline, Word, phases_before
from tallymark_store.ledger.rules.rollover import Carried


class SetBilling(msgspec.Struct, frozen=True, tag="billing", forbid_unknown_fields=True, omit_defaults=True):
    """An account has a billing day and a time zone from an instant on, in place of any that would begin then or later."""

    account: int
    from_ns: int
    day: int
    zone: ZoneTable | int  # the clock changes, or their place among those that the log has already
    set_ns: int = -1  # as in `Billing`; -1 before rules 12
    clock_ns: int = 0  # as in `Billing`; 0 before rules 13


class Review(msgspec.Struct, frozen=True, tag="review", forbid_unknown_fields=True):
    """Accounts may have reached a feature's alert thresholds through the passage of time alone."""

    feature: int  # its uid
    accounts: list[int]


class DropPendingEvents(msgspec.Struct, frozen=True, tag="drop", forbid_unknown_fields=True):
    """The postings below a number are of deleted features, and become no events."""

    end: int


_Wide = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]  # a number of 128 bits


class PlanUse(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a plan's grant has in its current window besides its amount.

    The fields are those of `windows.PlanState`.
    """

    carried: Carried
    overage_max: Word
    changed_ns: Word
    turns_ns: Word


class WindowUse(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A grant in one window."""

    start_ns: Word
    end_ns: Word
    amount: Word
    used: _Wide
    beyond: _Wide


class GrantUse(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The windows that a grant remembers."""

    grant: int  # the offset of the event that made it; -1: the default allowance
    present: WindowUse
    past: WindowUse | None
    plan: PlanUse | None = None


class RowUse(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A usage row. The other fields are those of the core's `tm_usage`."""

    position: Annotated[int, msgspec.Meta(ge=0)]  # in the chain
    start_ns: Word
    end_ns: Word
    last_ns: Word
    source: Annotated[int, msgspec.Meta(ge=0, lt=2**32)]
    cost: _Wide
    over: _Wide
    is_withheld: bool = False


class MonthUse(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An account's month."""

    start_ns: Word
    end_ns: Word
    included: _Wide
    over: _Wide
    hard: Word
    keeps_former: bool  # a grace time has closed the month, so its figures until now get a note


class Shedding(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a recount changes of a chain's shed months.

    The tables lose the months before the summary's starting point.
    """

    summary: bytes  # a `ShedSummary`
    records: list[tuple[int, bytes]]  # each `EndedMonth` after its month
    notes: list[SealedMonth | Settled]  # of months that return to the tables


class AccountRecount(msgspec.Struct, frozen=True, array_like=True):
    """An account's use of a feature, counted again. Of usage rows and months it has those that change."""

    account: Annotated[int, msgspec.Meta(ge=0)]
    grants: list[GrantUse]
    row_count: int  # of the chain, to whose front the rows are added that it lacks
    rows: list[RowUse]
    months: list[MonthUse]
    overage: list[tuple[Word, Word]]  # changes of the overage: event time and value
    measured_ns: Word  # as in the core's `tm_history`
    is_final: bool  # False: raw events have yet to be read, and another recount is due
    withheld: list[tuple[Word, Word]] = []  # changes of the withheld overage, as in `overage`
    shedding: Shedding | None = (
        None  # from rules 13 on; with it, `row_count` may drop rows from the chain's end
    )
    until_ns: Word = TIME_END_NS  # no month differs from this instant on


class Recount(msgspec.Struct, frozen=True, tag="recount", forbid_unknown_fields=True):
    """The leader has counted again what some accounts have used of a feature."""

    feature: int  # its uid
    accounts: list[AccountRecount]
    sealed_ns: int = 0  # a grace time has closed the months that end before this instant


class TimelineChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Replaces the phases that start at an instant or later, and adds the facts from which the new ones follow."""

    account: Annotated[int, msgspec.Meta(ge=0)]
    group: str
    from_ns: Word
    phases: list[Phase]
    facts: list[Fact] = []

    def applied_to(self, timeline: Timeline) -> Timeline:
        """Return the group's timeline after the change."""
        return [*phases_before(timeline, self.from_ns), *self.phases]


class FrozenPlans(msgspec.Struct, frozen=True, array_like=True):
    """The plan lines of a closed bill that doesn't store them, before a change reaches the bill."""

    account: Annotated[int, msgspec.Meta(ge=0)]
    end_ns: Word
    lines: list[PlanLine]


class SubscriptionChanges(
    msgspec.Struct, frozen=True, tag="subscriptions", forbid_unknown_fields=True, omit_defaults=True
):
    """Accounts subscribe, cancel or are migrated.

    No event before the record is timed at its append time or later.
    """

    changes: list[TimelineChange]
    plan: PlanRecord | None = None  # a version that the changes name, and no earlier record has
    billing: SetBilling | None = None  # takes effect first
    frozen: list[FrozenPlans] = []


class OwnCap(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A cap of one account."""

    cap: Cap
    expires_ns: Word  # 0: never
    by_customer: bool


class SetCaps(msgspec.Struct, frozen=True, tag="caps", forbid_unknown_fields=True):
    """These are an account's own caps of a feature."""

    account: Annotated[int, msgspec.Meta(ge=0)]
    feature: int  # its uid
    caps: list[OwnCap]


class PaceAlert(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An account is on course to run out.

    The amounts and the window are those of the core's `tm_account_row`.
    """

    account: Annotated[int, msgspec.Meta(ge=0)]
    runs_out_ns: Word
    used: Word
    included: Word
    left: Word
    start_ns: Word
    end_ns: Word  # 0: no grant recurs
    granted: Word


class PaceAlerts(msgspec.Struct, frozen=True, tag="pace", forbid_unknown_fields=True):
    """The leader raises alerts on the pace of some accounts; from rules 13 on."""

    feature: int  # its uid
    alerts: list[PaceAlert]


LedgerChange = PaceAlerts | SetBilling | Review | DropPendingEvents | Recount | SubscriptionChanges | SetCaps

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
    if (billing := billing_in(change)) is not None:
        problem = billing.zone.problem() if isinstance(billing.zone, ZoneTable) else None
        if problem or not 1 <= billing.day <= CYCLE_DAY_MAX:
            raise RemoteProtocolError(f"not a billing day and a time zone: {problem or billing.day}")
    return change


def billing_in(change: LedgerChange) -> SetBilling | None:
    """Return the billing day that a change sets, if any."""
    if isinstance(change, SubscriptionChanges):
        return change.billing
    return change if isinstance(change, SetBilling) else None
