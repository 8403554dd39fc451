"""The exception hierarchy, the error codes on the wire, and the verdicts on individual events.

    TallymarkError                 code, retriable, message, details
     ├─ ServerError                the service failed, or sent a code this version doesn't know
     ├─ BackpressureError          overloaded or out of disk space: wait (`retry_after_ms`) and retry
     ├─ AlreadyExistsError         the code, name or id is in use (`identical`: by an equal metric or feature)
     ├─ NotFoundError              nothing exists under that name
     ├─ LimitReachedError          the account's remaining balance of a feature is too low
     ├─ InvalidRequestError        the request can never succeed as it is
     │   └─ NotAllowedError        the caller's key doesn't permit the request
     ├─ UnavailableError           no node could serve the request: no leader, damaged replicas, timeout,
                                   closed
     ├─ OutcomeUnknownError        the request may or may not have taken effect
     └─ ProtocolError
         ├─ LocalProtocolError     this side was about to violate the protocol (a local bug)
         └─ RemoteProtocolError    the peer's bytes violate the protocol

An error is transmitted as a `WireError`: an `ErrorCode`, whether the request may be retried, a message, and a
few details. `to_wire` converts any exception to a `WireError`, and `error_from_wire` converts it back. Codes
are never renumbered. A code that the receiver doesn't know becomes a `ServerError` that keeps the number.

A request can succeed while individual events in it fail. The outcome of an event is a `Reason`: the leader's
verdict, which is stored in the log with the event, so these numbers are part of the disk format. `sentence`
formats a verdict as English text.
"""

from __future__ import annotations

import enum
from typing import Any, ClassVar, Final

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.amounts import Left, with_decimals


class ErrorCode(enum.IntEnum):
    """The error codes on the wire. The numbers never change."""

    INTERNAL = 1  # the server hit an unexpected error

    # The request is invalid, and a retry can't succeed.
    MALFORMED = 16  # the request can't be decoded, or violates the protocol
    UNSUPPORTED_VERSION = 17  # the server's version doesn't support the client or the request
    INVALID_ARGUMENT = 18  # an argument is invalid
    INVALID_SCHEMA = 19  # a definition, or a change to it, is invalid
    TOO_LARGE = 20  # a size or count limit is exceeded
    SEQUENCE_REUSED = 21  # a producer reused a sequence number with different content
    NOT_ALLOWED = 22  # the caller's key is missing or doesn't permit the request

    # The request conflicts with what exists, or refers to something that doesn't.
    UNKNOWN_METRIC = 32  # no metric has this code
    METRIC_EXISTS = 33  # a metric with this code already exists
    NOT_FOUND = 34  # the requested object doesn't exist
    EVENTS_DROPPED = 35  # the required raw events or months are past their retention, or were erased
    KEY_EXISTS = 36  # a key with this name already exists
    LIMIT_REACHED = 37  # the account's remaining balance of the feature is too low
    FEATURE_EXISTS = 38  # a feature with this code already exists
    ID_USED = 39  # the id of the grant or reservation is already in use
    CHANGED = 40  # a concurrent change invalidated the state that the request relies on
    PLAN_EXISTS = 41  # a plan with this code already exists

    # The request may succeed later, or at another node.
    OVERLOADED = 48  # the server is overloaded; wait and retry
    DISK_FULL = 49  # the server is out of disk space
    NOT_LEADER = 50  # the store isn't the partition's leader
    PARTITION_UNAVAILABLE = 51  # no node can serve the request at the moment
    PARTITION_DAMAGED = 52  # the call needs a damaged file or log; retries help only after a repair
    TIMEOUT = 53  # the request didn't complete in time
    CLOSED = 54  # the connection failed, or the client or server is closed

    OUTCOME_UNKNOWN = 64  # the request may or may not have taken effect


class WireError(msgspec.Struct, frozen=True):
    """An error as it travels."""

    code: int  # an `ErrorCode`, or a code of a newer version
    retriable: bool  # whether the very same request may be sent again
    message: str
    details: dict[str, Any] | None = None


class TallymarkError(Exception):
    """The base class of all errors that Tallymark raises.

    Attributes:
        code: an `ErrorCode`, or a plain int from a newer server.
        retriable: whether the same request may be retried, and might then succeed.
        message: a description of the error, in lower case and without a full stop.
        details: additional values by name, of types that MessagePack can encode.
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
    """The server failed for a reason unrelated to the request, or sent an unknown error code."""


class BackpressureError(TallymarkError):
    """The server is overloaded or out of disk space. Wait, for `retry_after_ms` if it is set, and retry."""

    default_code = ErrorCode.OVERLOADED
    default_retriable = True

    @property
    def retry_after_ms(self) -> int | None:
        """The milliseconds to wait before retrying, or None if the server didn't specify a delay."""
        value = self.details.get("retry_after_ms")
        # `type`, not `isinstance`: details come from a peer, and True is not a duration.
        return value if type(value) is int and value >= 0 else None


class AlreadyExistsError(TallymarkError):
    """The code of a metric or feature, the name of a key, or the id of a grant or reservation is in use.

    `identical` tells whether the existing definition equals the requested definition.
    """

    default_code = ErrorCode.METRIC_EXISTS

    @property
    def identical(self) -> bool:
        """Whether the existing metric or feature equals the requested one, so nothing needs to be done."""
        return self.details.get("identical") is True


class NotFoundError(TallymarkError):
    """The requested object, such as a metric or a feature, doesn't exist."""

    default_code = ErrorCode.NOT_FOUND


class LimitReachedError(TallymarkError):
    """The account's remaining balance of a feature is too low for the request, or a cap refuses it.

    `left` is the balance. The message is fit to show to the customer.
    """

    default_code = ErrorCode.LIMIT_REACHED

    @property
    def left(self) -> int | None:
        """The account's remaining balance, or None if the server didn't report it."""
        value = self.details.get("left")
        return value if type(value) is int else None

    @property
    def cap(self) -> str | None:
        """The code of the cap that refused the request, or None."""
        value = self.details.get("cap")
        return value if type(value) is str else None

    @property
    def cap_left(self) -> int | None:
        """What is left of that cap in its running window; None unless it refused for lack of room."""
        value = self.details.get("cap_left")
        return value if type(value) is int else None

    @property
    def in_units(self) -> Any:
        """An object with `left` and `cap_left` as Decimals in the feature's unit."""
        decimals = self.details.get("decimals")
        return with_decimals(
            Left(self.left, self.cap_left), decimals if type(decimals) is int else None
        ).in_units

    @property
    def retry_after(self) -> int | None:
        """The seconds until the request may find room, or None if waiting won't help."""
        value = self.details.get("retry_after")
        return value if type(value) is int else None


class InvalidRequestError(TallymarkError):
    """The request violates a rule or a limit, which the message names.

    Retrying the same request can't succeed.
    """

    default_code = ErrorCode.INVALID_ARGUMENT


class NotAllowedError(InvalidRequestError):
    """The caller sent no key, or a key that doesn't permit the request. The message says what is missing."""

    default_code = ErrorCode.NOT_ALLOWED


class UnavailableError(TallymarkError):
    """No node could serve the request.

    The request had no effect, or is deduplicated if it is retried with the same identity.
    """

    default_code = ErrorCode.PARTITION_UNAVAILABLE
    default_retriable = True


class OutcomeUnknownError(TallymarkError):
    """The request may or may not have taken effect, and a retry can't be recognized as the same request.

    Assume neither outcome.
    """

    default_code = ErrorCode.OUTCOME_UNKNOWN


class ProtocolError(TallymarkError):
    """One side broke the protocol. The connection can't be used any further."""

    default_code = ErrorCode.MALFORMED


class LocalProtocolError(ProtocolError):
    """This side was asked for a step that the protocol forbids in this state: a defect of the caller."""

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
    ErrorCode.PLAN_EXISTS: AlreadyExistsError,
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


def is_overload(error: TallymarkError) -> bool:
    """Return whether an error comes from too much load, and not from an outage (ADR 62).

    In an outage, a server also answers OVERLOADED, to make clients back off. Such an error has the detail
    `is_outage`.
    """
    return error.code == ErrorCode.OVERLOADED and not error.details.get("is_outage")


def erased_account(error: TallymarkError) -> int | None:
    """Return the account whose erasure is the cause of an error; None for any other error."""
    found = error.details.get("erased_account") if error.code == ErrorCode.EVENTS_DROPPED else None
    return found if isinstance(found, int) else None


def to_wire(error: BaseException) -> WireError:
    """Return the `WireError` for any exception.

    An exception from outside this tree becomes INTERNAL and keeps only its type's name, because its text may
    hold things that a client must not see.
    """
    if not isinstance(error, TallymarkError):
        return WireError(
            code=int(ErrorCode.INTERNAL), retriable=False, message=f"internal error ({type(error).__name__})"
        )
    # Escape lone surrogates, which UTF-8 can't encode: an error about a bad string must not fail for quoting
    # it.
    encoded = error.message.encode("utf-8", "backslashreplace")[: limits.ERROR_MESSAGE_BYTES_MAX]
    return WireError(
        code=int(error.code),
        retriable=error.retriable,
        message=encoded.decode("utf-8", "ignore"),
        details=error.details or None,
    )


class Reason(enum.IntEnum):
    """The outcome of one event: accepted, a duplicate, or the reason it was rejected.

    The numbers are part of the log format and never change.
    """

    ACCEPTED = 0  # the event is stored
    DUPLICATE = 1  # an event with this id and the same content is already stored
    CONFLICT = 2  # an event with this id but different content is already stored
    REPEAT = 3  # the call is a retry that is already stored, so the event isn't counted again

    UNKNOWN_METRIC = 16  # no metric has this code
    BAD_OPERATION = 17  # the metric's aggregation doesn't allow the operation type
    TIME_IN_FUTURE = 18  # the timestamp is more than one hour ahead of the server's clock
    TIME_BEFORE_EPOCH = 19  # the timestamp is before 1970
    PERIOD_SEALED = 20  # the timestamp is in a sealed billing period, or too old for retention
    VALUE_OUT_OF_RANGE = 21  # the value is outside the metric's range
    VALUE_NOT_TEXT = 22  # the metric counts unique strings, but the value isn't a string
    VALUE_NOT_NUMBER = 23  # the metric takes integers, but the value isn't an integer
    PROPERTIES_TOO_LARGE = 24  # the properties exceed the size limit
    INVALID_PROPERTY = 25  # a property key or value isn't a string of an allowed length
    INVALID_EVENT_ID = 26  # the event id is empty, too long or of an unsupported type
    INVALID_ACCOUNT = 27  # the account is neither a valid number nor a valid name
    INVALID_TIMESTAMP = 28  # the timestamp is neither a timezone-aware datetime nor integer nanoseconds
    INVALID_METRIC_CODE = 29  # the metric code has an invalid length or character
    VALUE_TEXT_TOO_LARGE = 30  # the string value exceeds the size limit
    TOO_MANY_ACCOUNTS = 31  # the account name is new, and the cluster is at its limit of names
    INVALID_GRANT = 32  # the grant has no id, or an invalid amount, terms or time range
    GRANTED_BEFORE = 33  # the account already has this grant, with the same terms
    GRANT_CONFLICT = 34  # the account has a grant with this id but different terms
    UNKNOWN_GRANT = 35  # the grant to be changed doesn't exist
    LIMIT_REACHED = 36  # the take is refused because the account's remaining balance is too low
    NO_FEATURE = 37  # the take is refused because its metric draws on no feature
    REFUSED_TOGETHER = 38  # another event in the same all-or-nothing call was refused
    LEDGER_METRIC = 39  # the metric holds a feature's overage or alerts, and only the server writes to it
    ACCOUNT_ERASED = 40  # the account was erased
    MEMORY_FULL = 41  # the account or a value is new, and the store's memory is nearly full
    OTHER_ATTEMPT = 42  # a block of `reserve` can't take over or end a reservation that another block has
    MONTH_LOST = 43  # the time reaches back into a month whose file is lost

    @property
    def rejected(self) -> bool:
        """Whether the event was rejected. False for accepted events, duplicates and retried chunks."""
        return self is Reason.CONFLICT or self >= Reason.UNKNOWN_METRIC


# The same event can be stored later, once an operator has acted or time has passed. Outboxes keep such
# events.
CURABLE_REASONS: Final = frozenset(
    {
        Reason.UNKNOWN_METRIC,
        Reason.TIME_IN_FUTURE,
        Reason.TOO_MANY_ACCOUNTS,
        Reason.MEMORY_FULL,
        Reason.MONTH_LOST,
    }
)
# Keys of an error's details. The first has the month of a lost file, as `month_number` counts it.
LOST_MONTH: Final = "lost_month"
REFUSED_CHANGE: Final = "refused_change"  # True: damage has refused a change, of which nothing is stored


def verdict_for_clients(verdict: int) -> int:
    """Return a leader's verdict as it travels to a client.

    Released SDKs fail on a number that they don't know. MEMORY_FULL therefore travels as TOO_MANY_ACCOUNTS,
    which only names get otherwise, and no event in a log. `verdict_of_server` reverses this. MONTH_LOST
    travels as PERIOD_SEALED, and `EventOutcome.is_lost` tells the two apart.
    """
    if verdict == Reason.MONTH_LOST:
        return int(Reason.PERIOD_SEALED)
    return int(Reason.TOO_MANY_ACCOUNTS) if verdict == Reason.MEMORY_FULL else verdict


def verdict_of_server(sent: int) -> int:
    """Return the leader's verdict that a client has received; see `verdict_for_clients`."""
    return int(Reason.MEMORY_FULL) if sent == Reason.TOO_MANY_ACCOUNTS else sent


_SENTENCES: dict[int, str] = {
    Reason.ACCEPTED: "stored",
    Reason.DUPLICATE: "an event with this id and the same content is stored already",
    Reason.CONFLICT: "an event with this id but other content is stored already",
    Reason.REPEAT: "the call is a retry, and its events are already stored",
    Reason.UNKNOWN_METRIC: "no metric has this code",
    Reason.BAD_OPERATION: "the metric's aggregation doesn't allow this operation",
    Reason.TIME_IN_FUTURE: "its timestamp is more than one hour ahead of the server's clock",
    Reason.TIME_BEFORE_EPOCH: "its timestamp is before 1970-01-01T00:00:00Z",
    Reason.PERIOD_SEALED: (
        "the billing period of its timestamp is sealed: it ended longer ago than the metric's grace_seconds; "
        "or it lies before the earliest change that retain_months or retain_daily_months allow, which "
        "`tallymark status` shows"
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
    Reason.VALUE_TEXT_TOO_LARGE: (
        f"its value is a string of more than {limits.VALUE_TEXT_BYTES_MAX - 1} bytes"
    ),
    Reason.TOO_MANY_ACCOUNTS: "its account is new, and the cluster has reached its limit of account names",
    Reason.INVALID_GRANT: (
        "the grant is invalid: it has no id, a negative amount or unknown terms, ends before it starts, or "
        "starts amid usage whose raw "
        "events are past retain_raw_days; or a join has moved its credits, and not all stores are "
        "upgraded yet"
    ),
    Reason.GRANTED_BEFORE: "the account has this very grant already",
    Reason.GRANT_CONFLICT: "the account has a grant with this id on other terms",
    Reason.UNKNOWN_GRANT: "the account has no grant with this id",
    Reason.LIMIT_REACHED: "the account, or one of its caps, has too little left for this usage",
    Reason.NO_FEATURE: "its metric draws on no feature, so there is no limit to check",
    Reason.REFUSED_TOGETHER: "another event in the same all-or-nothing call was refused",
    Reason.LEDGER_METRIC: "its metric holds a feature's overage or alerts, and only the server writes to it",
    Reason.ACCOUNT_ERASED: "its account was erased, and accepts no events",
    Reason.MEMORY_FULL: (
        "the store's memory is nearly full, so it accepts no new account, dimension value or unique value, "
        "at least not from this account: raise memory_bytes (see `tallymark status`), and try again"
    ),
    Reason.OTHER_ATTEMPT: "another attempt has the reservation",
    Reason.MONTH_LOST: (
        "its time reaches back into a month whose file is lost or damaged, which `tallymark status` names: "
        "give it a time in an open month"
    ),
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
