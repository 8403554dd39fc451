"""Messages for changes that a partition's leader makes in one step: voiding or amending an event, and setting a level."""

from __future__ import annotations

from tallymark_protocol.messages.audit import AuditEntry
from tallymark_protocol.messages.base import Message
from tallymark_protocol.messages.corrections import Amendment, CorrectionTerms
from tallymark_protocol.messages.events import EventRecord


class CallOrder(Message, frozen=True):
    """The position of a call among its client's calls.

    A leader uses it to recognise a retry that a later call has overtaken.
    """

    client: int = 0  # random
    sequence: int = 0


class EventName(Message, frozen=True):
    """Names a stored event by its id, or else by its place."""

    account_id: int
    metric_code: str
    event_ids: list[bytes] = []  # the canonical id, then the other ids that are shown as the same text
    place: tuple[int, int] | None = None


class EventFind(Message, frozen=True, tag="event_find"):
    """Ask for the event that a name stands for. The answer is a VoidResult."""

    event: EventName


class EventVoid(Message, frozen=True, tag="event_void"):
    """Void an event, once; with an amendment, store another event in its place.

    The answer is a VoidResult.
    """

    event: EventName
    amendment: Amendment | None = None
    reason: str = ""
    order: CallOrder = CallOrder()
    until: int = 2**63 - 1  # an id stands for no new usage from this offset on


class TakeRefund(Message, frozen=True, tag="take_refund"):
    """Void the take whose id is made of a secret (`rules.refunds`). The answer is a TakeRefunded."""

    account_id: int
    metric_code: str
    secret: str


class TakeRefunded(Message, frozen=True):
    """The answer to TakeRefund."""

    is_found: bool  # whether the take was stored. If not, it won't count later either


class StoreVoid(Message, frozen=True, tag="store_void"):
    """Pass a call on to the leader of its account."""

    partition: int
    call: EventFind | EventVoid
    second_metrics: list[str] = []  # as in StoreCorrections
    audit: AuditEntry | None = (
        None  # is stored with the void; None: an operation makes the call, and has its own entry
    )


class VoidResult(Message, frozen=True):
    """A voided event, or what is still needed to void it."""

    event: EventRecord | None = None
    reason: str = ""
    is_new: bool = False
    kept_by: list[str] = []  # second metrics that could not be counted again
    # Corrections that have to count metrics again. Only an operation applies them: other callers' calls
    # change nothing then.
    recounts: list[CorrectionTerms] = []
    needs_operation: bool = False  # what those callers are told in place of `recounts`
    until: int = 0  # for the `EventVoid` of that operation
    unopened: list[
        str
    ] = []  # for the gateway: metrics that lack the part for copies, or the audit log's metric


class LevelSet(Message, frozen=True, tag="level_set"):
    """Set the amount of a metric over time. The answer is a LevelResult."""

    account_id: int
    metric_code: str
    level: int
    time_ns: int
    properties: dict[str, str] = {}
    order: CallOrder = CallOrder()
    is_now: bool = (
        False  # `time_ns` is the client's estimate of the present, which may be ahead of the leader's clock
    )


class StoreLevel(Message, frozen=True, tag="store_level"):
    """Pass a call on to the leader of its account."""

    partition: int
    call: LevelSet
    metrics_revision: int = 0  # as in AppendHeader


class LevelResult(Message, frozen=True):
    """The change that a level has made."""

    change: int


SingleChangeCall = EventFind | EventVoid | LevelSet
