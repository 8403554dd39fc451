"""The coordinator's records of senders: their keys, contents and limits.

    senders/<id>                `Sender`; changes when the sender is updated, paused or resumed
    sender_states/<id>          `State`: how far the sender is behind, as last written by its instance

The coordinator doesn't record what was reported: that is in the sender's report log (`report_log`).
"""

from __future__ import annotations

from typing import Final

import msgspec

from tallymark_protocol.definitions.senders import SenderKind, ledger_code, reported_metric
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.messages import SenderBacklog, SenderInfo, UnclearReport
from tallymark_protocol.metric_kinds import MetricKind, kind_of
from tallymark_runtime.cluster.records import SENDERS, decode_value
from tallymark_runtime.coordinator import KeyValue

STATES: Final = b"sender_states/"


class Sender(msgspec.Struct, frozen=True, kw_only=True):
    """A sender: the metric that it reports, and its endpoint."""

    kind: SenderKind
    url: str
    secret: str
    metric_code: str
    metric_uid: int  # a metric that is deleted and created again has a new uid, and its usage is unreported
    event_name: str
    name: str
    account_ids: list[int]  # empty: all
    accounts: list[str]  # as their callers named them, in any order
    decimals: int | None  # of the metric's values
    is_count: bool  # whether the metric counts events
    ledger_uid: int
    cluster_id: str  # the cluster in which the report log is up to date; a restored cluster has another id
    start_ns: int
    created_at_ns: int
    paused: str = ""  # why the sender is paused; "" if it isn't
    report_time: str = "end"  # which second of an hour its reports carry
    # When the sender was last resumed or got a new secret. Stripe's earlier refusals suspend no account.
    retried_ns: int = 0
    is_over_time: bool = False  # whether the metric's totals are amount times time
    # Whether Stripe gets values in the metric's units. Otherwise it gets scaled integers.
    sends_units: bool = False
    late: str | None = None  # "list" or "next_invoice"; None: not stated, which acts as "list"
    next_invoice_ns: int = 0  # since when `late` is "next_invoice"; 0: it isn't

    @property
    def is_overage(self) -> bool:
        """Whether the sender reports a feature's overage, or the adjustments of that."""
        return kind_of(reported_metric(self.metric_code)) is MetricKind.OVERAGE

    @property
    def scale(self) -> int:
        """The number that the endpoint gets for one unit of the metric."""
        return 1 if self.sends_units or self.kind != "stripe" else int(10 ** (self.decimals or 0))


class State(msgspec.Struct, frozen=True, kw_only=True):
    """How far a sender is behind; the fields are those of `SenderInfo`."""

    checked_ns: int = 0
    owner: str = ""
    last_error: str = ""
    behind: SenderBacklog = SenderBacklog()
    unknown: SenderBacklog = SenderBacklog()
    refused: SenderBacklog = SenderBacklog()
    expired: SenderBacklog = SenderBacklog()
    unclear: list[UnclearReport] = []
    unclear_count: int = 0
    notes: list[str] = []
    heard_ns: int = 0  # Stripe's late rejections of accepted reports are known up to this time
    shared: SenderBacklog = SenderBacklog()
    withheld: SenderBacklog = SenderBacklog()
    uninvoiced: SenderBacklog = SenderBacklog()
    invoices_ns: int = 0  # up to when the reports were checked against Stripe's billing periods
    waiting_credit: SenderBacklog = SenderBacklog()
    unreported: SenderBacklog = SenderBacklog()
    pauses: tuple[tuple[bytes, int], ...] = ()  # `StripePeriods.unbilled_pauses`


def sender_key(sender_id: str) -> bytes:
    """Return the key of a sender."""
    return SENDERS + sender_id.encode()


def state_key(sender_id: str) -> bytes:
    """Return the key of a sender's state."""
    return STATES + sender_id.encode()


def state_in(item: KeyValue | None) -> State:
    """Return a sender's state; an empty one where there is none."""
    if item is None:
        return State()
    try:
        return decode_value(State, item)
    except RemoteProtocolError:
        return State(last_error="its state can't be read")


def with_earlier_figures(state: State, earlier: State) -> State:
    """Return the state of an incomplete scan, with the figures that it lacks taken from an earlier scan.

    Retention reads `checked_ns`, `expired` and `unclear_count` to keep unreported usage, so an incomplete
    scan must not advance or clear them.
    """
    lacks_expired = earlier.expired.accounts and not state.expired.accounts
    unclear = state if state.unclear_count else earlier
    return msgspec.structs.replace(
        state,
        checked_ns=earlier.checked_ns,
        expired=earlier.expired if lacks_expired else state.expired,
        uninvoiced=state.uninvoiced if state.uninvoiced.accounts else earlier.uninvoiced,
        unreported=earlier.unreported if lacks_expired else state.unreported,
        waiting_credit=state.waiting_credit if state.waiting_credit.accounts else earlier.waiting_credit,
        unclear=unclear.unclear,
        unclear_count=unclear.unclear_count,
    )


def describe(sender_id: str, sender: Sender, state: State) -> SenderInfo:
    """Return a sender as callers see it, without its secret."""
    scaled = (
        f"one unit of {sender.metric_code} is reported as {sender.scale:,}: set the meter's price accordingly"
    )
    return SenderInfo(
        id=sender_id,
        kind=sender.kind,
        url=sender.url,
        metric_code=sender.metric_code,
        event_name=sender.event_name,
        name=sender.name,
        account_ids=sender.account_ids,
        accounts=sender.accounts,
        start_ns=sender.start_ns,
        created_at_ns=sender.created_at_ns,
        ledger_code=ledger_code(sender_id),
        decimals=sender.decimals,
        paused=sender.paused,
        last_error=state.last_error,
        owner=state.owner,
        checked_ns=state.checked_ns,
        behind=state.behind,
        unknown=state.unknown,
        refused=state.refused,
        expired=state.expired,
        shared=state.shared,
        withheld=state.withheld,
        uninvoiced=state.uninvoiced,
        late=sender.late,
        unreported=state.unreported,
        waiting_credit=state.waiting_credit,
        unclear=state.unclear,
        unclear_count=state.unclear_count,
        notes=state.notes if sender.scale == 1 else [*state.notes, scaled],
        report_time=sender.report_time,
        in_units=sender.sends_units or sender.kind != "stripe",
    )
