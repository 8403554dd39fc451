"""Every error of the system, its code on the wire, and the verdicts on single events.

    TallymarkError                 code, retriable, message, details
     ├─ ServerError                the service failed, or sent a code this version doesn't know
     ├─ BackpressureError          too much load or no room: wait (`retry_after_ms`) and call again
     ├─ AlreadyExistsError         the code, name or id is taken (`identical`: by an equal metric or feature)
     ├─ NotFoundError              nothing exists under that name
     ├─ LimitReachedError          the account has too little left of a feature
     ├─ InvalidRequestError        the request can never succeed as it is
     │   └─ NotAllowedError        the caller's key doesn't cover it
     ├─ UnavailableError           no node could serve the request: no leader, damaged copies, timeout, closed
     ├─ OutcomeUnknownError        the request may have taken effect or not; assume neither
     └─ ProtocolError
         ├─ LocalProtocolError     this side was about to break the protocol (a defect here)
         └─ RemoteProtocolError    the other side's bytes break the protocol

An error travels as a `WireError`: a code of `ErrorCode`, whether the same request may be sent again, a sentence, and
a few details. `to_wire` turns any exception into a `WireError`, `error_from_wire` turns it back. Codes are never
renumbered; a code that the receiver doesn't know becomes a `ServerError` that keeps the number.

A request can succeed while single events in it fail. The outcome of an event is a `Reason`: the leader's verdict,
stored in the log beside the event, so these numbers are part of the disk format. `sentence` puts it into English.
"""

from __future__ import annotations

import enum
from typing import Any, ClassVar

import msgspec

from tallymark_protocol import limits


class ErrorCode(enum.IntEnum):
    """Codes of errors on the wire; numbers never change."""

    INTERNAL = 1

    # The request is wrong, and repeating it can't help.
    MALFORMED = 16
    UNSUPPORTED_VERSION = 17
    INVALID_ARGUMENT = 18
    INVALID_SCHEMA = 19
    TOO_LARGE = 20
    SEQUENCE_REUSED = 21  # a producer's sequence came again with other content
    NOT_ALLOWED = 22  # the caller's key doesn't cover the request

    # The request names something that is, or isn't, there.
    UNKNOWN_METRIC = 32
    METRIC_EXISTS = 33
    NOT_FOUND = 34
    EVENTS_DROPPED = 35  # the raw events that the request needs were dropped after their retention, or erased
    KEY_EXISTS = 36
    LIMIT_REACHED = 37
    FEATURE_EXISTS = 38
    ID_USED = 39  # of a grant or a reservation
    CHANGED = 40  # the request relies on a state that another change has ended meanwhile

    # The request may succeed later, or at another node.
    OVERLOADED = 48
    DISK_FULL = 49
    NOT_LEADER = 50
    PARTITION_UNAVAILABLE = 51
    PARTITION_DAMAGED = 52  # too few undamaged copies: an operator must act, retrying doesn't help
    TIMEOUT = 53
    CLOSED = 54

    OUTCOME_UNKNOWN = 64


class WireError(msgspec.Struct, frozen=True):
    """An error as it travels."""

    code: int  # an `ErrorCode`, or a code of a newer version
    retriable: bool  # whether the very same request may be sent again
    message: str
    details: dict[str, Any] | None = None


class TallymarkError(Exception):
    """The root of the tree of errors that this project raises on purpose.

    Attributes:
        code: an `ErrorCode`, or a plain int from a newer server.
        retriable: whether the very same request may be sent again, and might then succeed.
        message: a sentence, lower-case, without a full stop.
        details: further values, by name; of types that MessagePack carries.
    """

    default_code: ClassVar[ErrorCode] = ErrorCode.INTERNAL
    default_retriable: ClassVar[bool] = False

    def __init__(
        self,
        message: str = "",
        *,
        code: int | None = None,
        retriable: bool | None = None,
        details: dict[str, Any] | None = None,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.code: int = self.default_code if code is None else code
        self.retriable = self.default_retriable if retriable is None else retriable
        self.details: dict[str, Any] = dict(details) if details else {}

    def __reduce__(self) -> tuple[Any, ...]:
        # Exceptions pickle by `args` alone, which would drop the keyword arguments.
        return _rebuild, (type(self), self.args, self.__dict__)

    def __str__(self) -> str:
        return self.message or type(self).__name__


def _rebuild(kind: type[TallymarkError], args: tuple[Any, ...], state: dict[str, Any]) -> TallymarkError:
    # Bypass __init__, because a subclass may take other arguments.
    error = kind.__new__(kind, *args)
    error.__dict__.update(state)
    return error


class ServerError(TallymarkError):
    """The service failed in a way that says nothing about the request."""


class BackpressureError(TallymarkError):
    """The service has no room for the request now. Wait, for `retry_after_ms` if it is given, and call again."""

    default_code = ErrorCode.OVERLOADED
    default_retriable = True

    @property
    def retry_after_ms(self) -> int | None:
        """How long to wait before the next try; None if the server didn't say."""
        value = self.details.get("retry_after_ms")
        # `type`, not `isinstance`: details come from a peer, and True is not a duration.
        return value if type(value) is int and value >= 0 else None


class AlreadyExistsError(TallymarkError):
    """A metric or feature with that code, a key with that name, or a grant or reservation with that id exists.

    `identical` tells whether it is this very one.
    """

    default_code = ErrorCode.METRIC_EXISTS

    @property
    def identical(self) -> bool:
        """Whether the existing metric's schema equals the sent one, so that nothing is left to do."""
        return self.details.get("identical") is True


class NotFoundError(TallymarkError):
    """Nothing exists under that name."""

    default_code = ErrorCode.NOT_FOUND


class LimitReachedError(TallymarkError):
    """The account has too little left of a feature. `left` says how much."""

    default_code = ErrorCode.LIMIT_REACHED

    @property
    def left(self) -> int | None:
        """What the account has left; None if the server didn't say."""
        value = self.details.get("left")
        return value if type(value) is int else None


class InvalidRequestError(TallymarkError):
    """The request breaks a rule or a limit. The message says which; sending it again can't help."""

    default_code = ErrorCode.INVALID_ARGUMENT


class NotAllowedError(InvalidRequestError):
    """The caller shows no key, or one that doesn't cover the request. The message says what is missing."""

    default_code = ErrorCode.NOT_ALLOWED


class UnavailableError(TallymarkError):
    """No node could serve the request now. It had no effect, or is safe to repeat under its identity."""

    default_code = ErrorCode.PARTITION_UNAVAILABLE
    default_retriable = True


class OutcomeUnknownError(TallymarkError):
    """The request may have taken effect or not, and can't be repeated under its identity. Assume neither."""

    default_code = ErrorCode.OUTCOME_UNKNOWN


class ProtocolError(TallymarkError):
    """One side broke the protocol. The connection can't be used any further."""

    default_code = ErrorCode.MALFORMED


class LocalProtocolError(ProtocolError):
    """This side was asked for a step that the protocol doesn't allow in this state: a defect of the caller."""

    default_code = ErrorCode.INTERNAL


class RemoteProtocolError(ProtocolError):
    """Bytes from a peer, or from a disk, break the protocol."""


_CLASS_OF_CODE: dict[int, type[TallymarkError]] = {
    ErrorCode.INTERNAL: ServerError,
    ErrorCode.MALFORMED: InvalidRequestError,
    ErrorCode.UNSUPPORTED_VERSION: InvalidRequestError,
    ErrorCode.INVALID_ARGUMENT: InvalidRequestError,
    ErrorCode.INVALID_SCHEMA: InvalidRequestError,
    ErrorCode.TOO_LARGE: InvalidRequestError,
    ErrorCode.SEQUENCE_REUSED: InvalidRequestError,
    ErrorCode.NOT_ALLOWED: NotAllowedError,
    ErrorCode.UNKNOWN_METRIC: NotFoundError,
    ErrorCode.METRIC_EXISTS: AlreadyExistsError,
    ErrorCode.NOT_FOUND: NotFoundError,
    ErrorCode.EVENTS_DROPPED: InvalidRequestError,
    ErrorCode.KEY_EXISTS: AlreadyExistsError,
    ErrorCode.LIMIT_REACHED: LimitReachedError,
    ErrorCode.FEATURE_EXISTS: AlreadyExistsError,
    ErrorCode.ID_USED: AlreadyExistsError,
    ErrorCode.CHANGED: UnavailableError,
    ErrorCode.OVERLOADED: BackpressureError,
    ErrorCode.DISK_FULL: BackpressureError,
    ErrorCode.NOT_LEADER: UnavailableError,
    ErrorCode.PARTITION_UNAVAILABLE: UnavailableError,
    ErrorCode.PARTITION_DAMAGED: UnavailableError,
    ErrorCode.TIMEOUT: UnavailableError,
    ErrorCode.CLOSED: UnavailableError,
    ErrorCode.OUTCOME_UNKNOWN: OutcomeUnknownError,
}


def error_from_wire(
    code: int, retriable: bool, message: str, details: dict[str, Any] | None = None
) -> TallymarkError:
    """Return the exception for a `WireError`'s fields. The caller raises it.

    An unknown code gives a `ServerError` that keeps code, message and `retriable`.
    """
    kind = _CLASS_OF_CODE.get(code, ServerError)
    known = ErrorCode(code) if code in _CLASS_OF_CODE else code
    return kind(message, code=known, retriable=retriable, details=details)


def erased_account(error: TallymarkError) -> int | None:
    """Return the account whose erasure is the cause of an error; None for any other error."""
    found = error.details.get("erased_account") if error.code == ErrorCode.EVENTS_DROPPED else None
    return found if isinstance(found, int) else None


def to_wire(error: BaseException) -> WireError:
    """Return the `WireError` for any exception.

    An exception from outside this tree becomes INTERNAL and keeps only its type's name, because its text may hold
    things that a client must not see.
    """
    if not isinstance(error, TallymarkError):
        return WireError(
            code=int(ErrorCode.INTERNAL), retriable=False, message=f"internal error ({type(error).__name__})"
        )
    # Escape lone surrogates, which UTF-8 can't encode: an error about a bad string must not fail for quoting it.
    encoded = error.message.encode("utf-8", "backslashreplace")[: limits.ERROR_MESSAGE_BYTES_MAX]
    return WireError(
        code=int(error.code),
        retriable=error.retriable,
        message=encoded.decode("utf-8", "ignore"),
        details=error.details or None,
    )


class Reason(enum.IntEnum):
    """The outcome of one event. Part of the log's format: numbers never change."""

    ACCEPTED = 0
    DUPLICATE = 1  # its event id is stored already, with the same payload
    CONFLICT = 2  # its event id is stored already, with another payload
    REPEAT = 3  # its chunk is in the log already, so it isn't counted again

    UNKNOWN_METRIC = 16
    BAD_OPERATION = 17
    TIME_IN_FUTURE = 18
    TIME_BEFORE_EPOCH = 19
    PERIOD_SEALED = 20
    VALUE_OUT_OF_RANGE = 21
    VALUE_NOT_TEXT = 22
    VALUE_NOT_NUMBER = 23
    PROPERTIES_TOO_LARGE = 24
    INVALID_PROPERTY = 25
    INVALID_EVENT_ID = 26
    INVALID_ACCOUNT = 27
    INVALID_TIMESTAMP = 28
    INVALID_METRIC_CODE = 29
    VALUE_TEXT_TOO_LARGE = 30
    TOO_MANY_ACCOUNTS = 31
    INVALID_GRANT = 32
    GRANTED_BEFORE = 33  # the account has the grant already, on these terms
    GRANT_CONFLICT = 34  # the account has a grant with this id, on other terms
    UNKNOWN_GRANT = 35
    LIMIT_REACHED = 36  # of events that take: their feature has too little left
    NO_FEATURE = 37  # of events that take: their metric draws on no feature
    REFUSED_TOGETHER = 38  # another event of its chunk is refused, and the chunk's events stand together
    LEDGER_METRIC = 39  # its metric has the overage or the alerts of a feature
    ACCOUNT_ERASED = 40

    @property
    def rejected(self) -> bool:
        """Whether the event was refused for a fault of its own; false for duplicates and repeats."""
        return self is Reason.CONFLICT or self >= Reason.UNKNOWN_METRIC


_SENTENCES: dict[int, str] = {
    Reason.ACCEPTED: "stored",
    Reason.DUPLICATE: "an event with this id and the same content is stored already",
    Reason.CONFLICT: "an event with this id but other content is stored already",
    Reason.REPEAT: "its chunk is stored already",
    Reason.UNKNOWN_METRIC: "no metric has this code",
    Reason.BAD_OPERATION: "the metric's aggregation doesn't allow this operation",
    Reason.TIME_IN_FUTURE: "its timestamp is more than one hour ahead of the server's clock",
    Reason.TIME_BEFORE_EPOCH: "its timestamp is before 1970-01-01T00:00:00Z",
    Reason.PERIOD_SEALED: (
        "the billing period of its timestamp is sealed: it ended longer ago than the metric's grace_seconds"
    ),
    Reason.VALUE_OUT_OF_RANGE: "its value is outside the range of the metric's values",
    Reason.VALUE_NOT_TEXT: "the metric counts unique strings, so the value must be a string",
    Reason.VALUE_NOT_NUMBER: "the metric's values are whole numbers, so the value can't be a string",
    Reason.PROPERTIES_TOO_LARGE: f"its properties exceed {limits.PROPERTIES_BYTES_MAX} bytes",
    Reason.INVALID_PROPERTY: (
        f"a property key must be a string of 1 to {limits.PROPERTY_KEY_BYTES_MAX} bytes, "
        f"a property value a string of at most {limits.PROPERTY_VALUE_BYTES_MAX}"
    ),
    Reason.INVALID_EVENT_ID: (
        "its id must be a non-empty str or bytes, a UUID or an int, "
        f"of at most {limits.EVENT_ID_BYTES_MAX - 1} bytes"
    ),
    Reason.INVALID_ACCOUNT: "its account must be a whole number from 0 to 2^64-1, or a name",
    Reason.INVALID_TIMESTAMP: "its timestamp must be an aware datetime or whole nanoseconds since 1970 (UTC)",
    Reason.INVALID_METRIC_CODE: "a metric code is 1 to 64 characters of a-z A-Z 0-9 _ . : -",
    Reason.VALUE_TEXT_TOO_LARGE: f"its value is a string of more than {limits.VALUE_TEXT_BYTES_MAX - 1} bytes",
    Reason.TOO_MANY_ACCOUNTS: "its account is new, and the cluster has as many names of accounts as it may have",
    Reason.INVALID_GRANT: (
        "it is no grant: it has no id, a negative amount or unknown terms, would be over before it begins, or starts amid usage whose raw "
        "events are past retain_raw_days"
    ),
    Reason.GRANTED_BEFORE: "the account has this very grant already",
    Reason.GRANT_CONFLICT: "the account has a grant with this id on other terms",
    Reason.UNKNOWN_GRANT: "the account has no grant with the id that it changes",
    Reason.LIMIT_REACHED: "the account has too little left for it",
    Reason.NO_FEATURE: "no feature says how much of its metric the account may use",
    Reason.REFUSED_TOGETHER: "it is stored together with other events or not at all, and one of these is refused",
    Reason.LEDGER_METRIC: "its metric has the overage or the alerts of a feature, which only the service itself stores",
    Reason.ACCOUNT_ERASED: "its account was erased, and takes no events",
}


def outcome_text(reason: int) -> str:
    """Return a `Reason`, or a number from a newer server, in English."""
    return _SENTENCES.get(reason, f"rejected with code {int(reason)}, which this version doesn't know")


def sentence(reason: int, *, index: int, detail: str = "") -> str:
    """Return the outcome of an event in English: `event 3: no metric has this code ("cpu")`.

    Args:
        reason: a `Reason`, or a number from a newer server.
        index: the event's position in the caller's list, from 0.
        detail: the code, key or value that the sentence is about; quoted in brackets unless empty.
    """
    text = outcome_text(reason)
    if detail:
        quoted = detail if len(detail) <= _DETAIL_CHARACTERS_MAX else detail[:_DETAIL_CHARACTERS_MAX] + "…"
        return f"event {index}: {text} ({quoted})"
    return f"event {index}: {text}"


_DETAIL_CHARACTERS_MAX = 200
