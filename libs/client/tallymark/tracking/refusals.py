"""Entries that the server refuses: how the application is told, and what the outbox keeps of them."""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from tallymark.tracking.entries import Entry, ModelSettlement, Refund, Settlement, Tracked
from tallymark.tracking.kept_files import line_of
from tallymark.tracking.outbox import Outbox
from tallymark_protocol.errors import (
    CURABLE_REASONS,
    AlreadyExistsError,
    ErrorCode,
    InvalidRequestError,
    NotAllowedError,
    NotFoundError,
    Reason,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.model import Event
from tallymark_protocol.periods.instants import rfc3339, to_ns
from tallymark_protocol.rules.refunds import refundable_id
from tallymark_protocol.values.identifiers import text_of_event_id

_log = logging.getLogger("tallymark")

NOT_ALLOWED: Final = "not_allowed"


class RefusedEvent(msgspec.Struct, frozen=True):
    """A tracked event that the client has stopped sending, because the server doesn't accept it."""

    # With its id, and its time in nanoseconds. The usage of a settlement has its reservation's id.
    event: Event
    # As in `Rejection`; None if the key doesn't cover the event, or it is too old.
    reason: Reason | int | None
    message: str  # the reason as readable text
    is_kept: bool = False  # whether the outbox keeps the event for `tallymark outbox resend`


class Refusal(NamedTuple):
    """An entry that the server doesn't accept."""

    entry: Entry
    reason: Reason | int | str  # a text where receipts have no such reason
    message: str
    is_curable: bool = False  # whether the cause can pass

    @property
    def cause(self) -> str:
        """The reason, as the HTTP API names it."""
        return self.reason.name.lower() if isinstance(self.reason, Reason) else str(self.reason)


def is_refusal(error: BaseException) -> bool:
    """Return whether an error says that a call has changed nothing, and that a retry would fail too."""
    return isinstance(error, InvalidRequestError | NotFoundError | AlreadyExistsError)


def refusal_of(entry: Entry, error: TallymarkError) -> Refusal:
    """Return the refusal that a call's error stands for."""
    if isinstance(error, NotAllowedError):
        return Refusal(entry, NOT_ALLOWED, error.message, is_curable=True)
    if isinstance(error, NotFoundError):
        return Refusal(entry, Reason.UNKNOWN_METRIC, error.message, is_curable=True)
    if error.code == ErrorCode.UNSUPPORTED_VERSION:  # a gateway that isn't upgraded yet
        return Refusal(entry, "unsupported_version", error.message, is_curable=True)
    reason = (
        Reason.CONFLICT
        if isinstance(error, AlreadyExistsError)
        else error.details.get("reason", "invalid_argument")
    )
    return Refusal(entry, reason, error.message, is_curable=reason in CURABLE_REASONS)


def keep(outbox: Outbox | None, refusals: list[Refusal]) -> bool:
    """Write the curable refusals to kept files, and the others to the file of refusals.

    Return whether that has worked.
    """
    if outbox is None:
        return False
    kept, final = defaultdict[str, list[bytes]](list), []
    for one in refusals:
        if not one.is_curable:
            final += [_document_of(event, one) for event in _events_of(one.entry)]
        elif _events_of(one.entry):
            kept[one.cause].append(line_of(one.entry))
    try:
        for cause, lines in kept.items():
            outbox.keep(cause, b"".join(lines))
        if final and outbox.records_refusals:
            outbox.add_refused(b"".join(final))
    except OSError, UnavailableError:  # a full disk must not keep the outbox from draining
        _log.exception("%d refused events aren't written to the outbox", len(refusals))
        return False
    return True


def report(
    outbox: Outbox | None, on_refused: Callable[[RefusedEvent], object] | None, refusals: list[Refusal]
) -> None:
    """Keep refusals, and tell the application."""
    is_written, refused = keep(outbox, refusals), []
    for one in refusals:
        reason = None if isinstance(one.reason, str) else one.reason
        events = _events_of(one.entry)
        refused += [
            RefusedEvent(event, reason, one.message, is_written and one.is_curable) for event in events
        ]
        if not events and not one.is_curable and one.cause != "too_old":
            _log.warning("a %s is refused: %s", type(one.entry).__name__.lower(), one.message)
    if on_refused is None:
        for (metric, message, is_kept), count in Counter(
            (one.event.metric_code, one.message, one.is_kept) for one in refused
        ).items():
            advice = (
                f"; `tallymark outbox resend {outbox.folder}` sends them again" if outbox and is_kept else ""
            )
            _log.error("%d tracked events of %s are refused: %s%s", count, metric, message, advice)
        return
    for event in refused:
        try:
            on_refused(event)
        except Exception:
            _log.exception(
                "on_refused has failed for a refused event of %s: %s", event.event.metric_code, event.message
            )


def _events_of(entry: Entry) -> list[Event]:
    """Return the usage that an entry is about."""
    if isinstance(entry, Tracked):
        return [entry.event()]
    if isinstance(entry, Settlement):
        time_ns = entry.time_ns or entry.tracked_ns
        return [
            Event(entry.account, one.metric, one.value, time_ns, one.properties, id=entry.name)
            for one in entry.used
        ]
    if isinstance(entry, ModelSettlement):  # only the server knows the call's metrics
        counts = {path: str(value) for path, value in entry.response.counts.items() if value}
        return [
            Event(entry.account, entry.feature, 1, entry.tracked_ns, entry.properties | counts, id=entry.name)
        ]
    if isinstance(entry, Refund):
        return [Event(entry.account, entry.metric, -1, entry.tracked_ns, id=refundable_id(entry.secret))]
    return []


def _document_of(event: Event, refusal: Refusal) -> bytes:
    """Return a line of the file of refused events."""
    assert event.id is not None, "a tracked event has an id"
    document = {
        "account": event.account_id,
        "metric": event.metric_code,
        "value": event.value,
        "time": rfc3339(refusal.entry.tracked_ns if event.timestamp is None else to_ns(event.timestamp)),
        "id": text_of_event_id(event.id),
        "properties": event.properties,
        "operation": event.operation_type.name.lower(),
        "reason": None if isinstance(refusal.reason, str) else refusal.cause,
        "message": refusal.message,
    }
    return msgspec.json.encode(document) + b"\n"
