"""Messages for changes that a leader makes in one step: voiding or amending an event, and setting a level."""

from __future__ import annotations

from collections.abc import Sequence

from tallymark_protocol.input_warnings import Warnings
from tallymark_protocol.messages.audit import AuditEntry
from tallymark_protocol.messages.base import Blob, LongList, Message, ShortMap, Text
from tallymark_protocol.messages.calls import Accounts, Call, CallOrder, Change, Metrics, NodeCall, Rule
from tallymark_protocol.messages.corrections import Amendment, CorrectionTerms
from tallymark_protocol.messages.events import EventRecord
from tallymark_protocol.permissions import (
    Permissions,
    Right,
    check_right,
    check_shown,
    check_subject,
    right_to_store,
)


class EventName(Message, frozen=True):
    """Names a stored event by its id, or else by its place."""

    account_id: int
    metric_code: Text
    event_ids: LongList[Blob] = []  # the canonical id, then the other ids that are shown as the same text
    place: tuple[int, int] | None = None


class _EventCall(Call, frozen=True):
    """Base of the calls about one stored event."""

    event: EventName

    # `_check_further` checks the account and the metric.
    rule = Rule(Right.MANAGE, metrics=Metrics.UNCHECKED)

    def _check_further(self, permissions: Permissions) -> None:
        check_subject(permissions, self.event.metric_code, self.event.account_id)

    def _named_metrics(self) -> Sequence[str]:
        return [self.event.metric_code]

    def _check_accounts(self, permissions: Permissions) -> None:  # noqa: ARG002
        check_shown(self.event.metric_code)


class EventFind(_EventCall, frozen=True, tag="event_find"):
    """Ask for the event that a name stands for. The answer is a VoidResult."""

    rule = Rule(Right.READ, Right.MANAGE, metrics=Metrics.UNCHECKED)


class EventVoid(_EventCall, frozen=True, tag="event_void"):
    """Void an event, once; with an amendment, store another event in its place.

    The answer is a VoidResult.
    """

    amendment: Amendment | None = None
    reason: Text = ""
    order: CallOrder = CallOrder()
    until: int = 2**63 - 1  # an id stands for no new usage from this offset on

    def warnings(self, answer: object, /) -> Warnings:
        """Return the leader's warnings about an amendment."""
        return answer.warnings if isinstance(answer, VoidResult) else ()

    def _change(self) -> Change:
        # The leader adds the event's place as the subject.
        kind, event = "void" if self.amendment is None else "amend", self.event
        return Change(None, "", [event.metric_code], [event.account_id], kind, self.reason, self.order, event)


class TakeRefund(Call, frozen=True, tag="take_refund"):
    """Void the take whose id is made of a secret (`rules.refunds`). The answer is a TakeRefunded."""

    account_id: int
    metric_code: Text
    secret: Text

    rule = Rule(Right.INGEST, accounts=Accounts.ONE, metrics=Metrics.ONE)


class TakeRefunded(Message, frozen=True):
    """The answer to TakeRefund."""

    is_found: bool  # whether the take was stored. If not, it won't count later either


class StoreVoid(NodeCall, frozen=True, tag="store_void"):
    """Pass a call on to the leader of its account."""

    partition: int
    call: EventFind | EventVoid
    derived_metrics: list[str] = []  # as in StoreCorrections
    # The entry that is stored with the void; None: an operation makes the call, and has its own entry.
    audit: AuditEntry | None = None


class VoidResult(Message, frozen=True):
    """A voided event, or what is still needed to void it."""

    event: EventRecord | None = None
    reason: str = ""
    is_new: bool = False
    kept_by: list[str] = []  # derived metrics that could not be counted again
    # Corrections that have to count metrics again. Only an operation applies them: other callers' calls
    # change nothing then.
    recounts: list[CorrectionTerms] = []
    needs_operation: bool = False  # what those callers are told in place of `recounts`
    until: int = 0  # for the `EventVoid` of that operation
    # For the gateway: metrics that lack the part for copies, or the audit log's metric.
    unopened: list[str] = []
    warnings: Warnings = ()  # about an amendment's value


class LevelSet(Call, frozen=True, tag="level_set"):
    """Set the amount of a metric over time. The answer is a LevelResult."""

    account_id: int
    metric_code: Text
    level: int
    time_ns: int
    properties: ShortMap[Text, Text] = {}
    order: CallOrder = CallOrder()
    # `time_ns` is the client's estimate of the present, which may be ahead of the leader's clock.
    is_now: bool = False

    rule = Rule(Right.INGEST, accounts=Accounts.ONE_WITHOUT_LOADS, metrics=Metrics.ONE)

    def _check_further(self, permissions: Permissions) -> None:
        check_right(permissions, Right.READ)  # the answer tells the amount that the account had
        check_right(permissions, right_to_store(self.metric_code))


class StoreLevel(NodeCall, frozen=True, tag="store_level"):
    """Pass a call on to the leader of its account."""

    partition: int
    call: LevelSet
    metrics_revision: int = 0  # as in AppendHeader


class LevelResult(Message, frozen=True):
    """The change that a level has made."""

    change: int
