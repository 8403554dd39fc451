"""HTTP error responses: `application/problem+json` with a code, a message and any rejected events."""

from __future__ import annotations

from typing import Final

import msgspec

from tallymark_protocol.errors import (
    CURABLE_REASONS,
    AlreadyExistsError,
    BackpressureError,
    ErrorCode,
    InvalidRequestError,
    NotAllowedError,
    NotFoundError,
    OutcomeUnknownError,
    Reason,
    TallymarkError,
    UnavailableError,
    is_overload,
)

_NAME_MAX: Final = 256  # characters of an account or an id that an error quotes
_CURABLE: Final = {"not_allowed", "unknown_type", *(reason.name.lower() for reason in CURABLE_REASONS)}
TITLES: Final = {
    400: "The request is wrong",
    401: "A key is needed",
    403: "The request is refused",
    404: "There is no such thing",
    405: "The method isn't allowed here",
    408: "The request took too long",
    409: "It exists already",
    413: "The request is too large",
    414: "The URL is too long",
    422: "Some events are refused, and all others are stored",
    429: "Too much load",
    431: "The headers are too large",
    500: "The server failed",
    501: "The server can't read such a request",
    503: "The service isn't available",
}


class RefusedEvent(msgspec.Struct, frozen=True):
    """A rejected event. With `curable`, it can be stored once the cause is gone."""

    index: int  # The event's position in the request, from 0.
    code: str
    detail: str
    metric: str | None = None  # The metric that rejected the event; null: every metric.
    # Present, as `id`, if the server could read it from the event.
    account: str | msgspec.UnsetType = msgspec.UNSET
    id: str | msgspec.UnsetType = msgspec.UNSET
    curable: bool | msgspec.UnsetType = msgspec.UNSET  # true or absent


def refused_event(
    index: int, code: str, detail: str, metric: str | None, account: object, event_id: object
) -> RefusedEvent:
    """Return a refused event with its account and its id, if these are texts or numbers."""
    account_text, id_text = (
        str(one)[:_NAME_MAX] if isinstance(one, str | int) else msgspec.UNSET for one in (account, event_id)
    )
    return RefusedEvent(index, code, detail, metric, account_text, id_text, code in _CURABLE or msgspec.UNSET)


class Choice(msgspec.Struct, frozen=True):
    """A possible value of a parameter that an ambiguous request must specify."""

    value: str
    meaning: str


class Problem(msgspec.Struct, frozen=True, kw_only=True):
    """An error response, as defined by RFC 9457."""

    title: str
    status: int
    code: str
    detail: str
    events: list[RefusedEvent] | msgspec.UnsetType = msgspec.UNSET  # The refused events.
    stored: int | msgspec.UnsetType = msgspec.UNSET  # How many events of the request are stored.
    # The query parameter that an ambiguous request must specify.
    parameter: str | msgspec.UnsetType = msgspec.UNSET
    choices: list[Choice] | msgspec.UnsetType = msgspec.UNSET  # The possible values of that parameter.
    # By metric, the version of the load that has the stored events.
    versions: dict[str, str] | msgspec.UnsetType = msgspec.UNSET
    # True or absent: the cause of a status 429 is no load, but an outage, such as a full disk.
    outage: bool | msgspec.UnsetType = msgspec.UNSET


class ProblemError(Exception):
    """Ends a request with a problem."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(problem.detail)
        self.problem = problem


def problem(status: int, code: str, detail: str) -> ProblemError:
    """Return the exception for an error; the caller raises it."""
    return ProblemError(Problem(title=TITLES[status], status=status, code=code, detail=detail))


def problem_of(error: TallymarkError | ProblemError) -> Problem:
    """Return the problem of an error, also of one from the project's tree."""
    if isinstance(error, ProblemError):
        return error.problem
    kinds: tuple[tuple[type[TallymarkError], int], ...] = (
        (NotAllowedError, 403),
        (InvalidRequestError, 400),
        (NotFoundError, 404),
        (AlreadyExistsError, 409),
        (BackpressureError, 429),
        (UnavailableError, 503),
        (OutcomeUnknownError, 503),
    )
    status = next((status for kind, status in kinds if isinstance(error, kind)), 500)
    outage = (isinstance(error, BackpressureError) and not is_overload(error)) or msgspec.UNSET
    return Problem(title=TITLES[status], status=status, code=code_of(error), detail=str(error), outage=outage)


def code_of(error: TallymarkError) -> str:
    """Return the code of an error as text."""
    for reason in Reason.MEMORY_FULL, Reason.MONTH_LOST:
        if error.details.get("reason") == reason:
            return reason.name.lower()
    try:
        return ErrorCode(error.code).name.lower()
    except ValueError:
        return str(error.code)


def headers_of(found: Problem) -> dict[str, str]:
    """Return the headers that go with a problem."""
    if found.status == 401:
        return {"WWW-Authenticate": "Bearer"}
    return {"Retry-After": str(RETRY_SECONDS)} if found.status in {429, 503} else {}


RETRY_SECONDS: Final = 1  # what `Retry-After` says
