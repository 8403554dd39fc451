"""The exceptions of ingest calls, and two shared not-found errors.

An ingest call's exception carries a partial receipt, and can resume the call.

Each ingest exception inherits from both `IngestError` and the error class of its cause, so that both
`except BackpressureError` and `except IngestError` catch it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tallymark.answers.receipt import Receipt
from tallymark_protocol.errors import (
    BackpressureError,
    InvalidRequestError,
    NotAllowedError,
    NotFoundError,
    OutcomeUnknownError,
    ServerError,
    TallymarkError,
    UnavailableError,
)


def unknown_metric(code: str) -> NotFoundError:
    """Return the error for a code that no metric has."""
    return NotFoundError(f"no metric has the code {code!r:.80}")


def unknown_feature(code: str) -> NotFoundError:
    """Return the error for a code that no feature has."""
    return NotFoundError(f"there is no feature {code!r:.80}")


class IngestError(TallymarkError):
    """An ingest call ended before every event had a final outcome. Call `retry()` to resume it.

    Attributes:
        receipt: the partial receipt. Events in `receipt.unknown` may or may not be stored, and events in
            `receipt.not_stored` are not stored. All other events have a final outcome.
    """

    receipt: Receipt
    _retry: Callable[[float | None], Any]

    def retry(self, timeout: float | None = None) -> Any:
        """Resend the unresolved events without counting any twice, and return the whole call's `Receipt`.

        With `AsyncClient`, await the result. Raises the same errors as the original call. Passing the same
        `Event` objects (not copies) to `ingest` has the same effect.

        Args:
            timeout: in seconds; None uses the client's default.
        """
        return self._retry(timeout)


class IngestBackpressureError(IngestError, BackpressureError):
    """The service had no capacity for the events before the timeout."""


class IngestUnavailableError(IngestError, UnavailableError):
    """The service, or one of its partitions, couldn't be reached before the timeout."""


class IngestServerError(IngestError, ServerError):
    """The service failed."""


class IngestInvalidRequestError(IngestError, InvalidRequestError):
    """The service refused a whole chunk: none of its events is stored."""


class IngestNotAllowedError(IngestInvalidRequestError, NotAllowedError):
    """The client's key doesn't cover the events: none of a chunk's events is stored."""


class IngestOutcomeUnknownError(IngestError, OutcomeUnknownError):
    """The events may or may not be stored, and it is too late to retry them safely.

    Check with `list_events`, or send them as new `Event` objects: within the deduplication window, events
    with ids are still recognised as duplicates.
    """


_KINDS: tuple[tuple[type[TallymarkError], type[IngestError]], ...] = (
    (BackpressureError, IngestBackpressureError),
    (UnavailableError, IngestUnavailableError),
    (NotAllowedError, IngestNotAllowedError),
    (InvalidRequestError, IngestInvalidRequestError),
    (OutcomeUnknownError, IngestOutcomeUnknownError),
)


def ingest_error(
    cause: TallymarkError, receipt: Receipt, retry: Callable[[float | None], Any]
) -> IngestError:
    """Return the exception for a cause. The caller raises it from that cause."""
    kind = next((made for base, made in _KINDS if isinstance(cause, base)), IngestServerError)
    error = kind(cause.message, code=cause.code, retriable=cause.retriable, details=cause.details)
    error.receipt = receipt
    error._retry = retry
    return error
