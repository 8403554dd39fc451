"""Defines `Route`: an endpoint's path, request and response types, rules and handler.

The rules say who may call the route, how many bytes and values a body may contain, which responses are short,
and how a retry is recognised. The service enforces them before the handler runs, so a handler can't forget
them.
"""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, nullcontext
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from tallymark_api import limits
from tallymark_api.otlp.duplicates import Connection
from tallymark_api.otlp.state import OtlpMemory
from tallymark_api.requests.plain import Plain
from tallymark_api.requests.rejections import RefusedRequests
from tallymark_documents.json_size import json_values
from tallymark_protocol.input_warnings import InputWarning, RecentWarnings
from tallymark_protocol.permissions import EVERYTHING, Permissions, Right
from tallymark_runtime.admission.callers import OPEN_CALLERS, CallerId

if TYPE_CHECKING:
    from tallymark import AsyncClient
    from tallymark_api.requests.key_clients import KeyClients
    from tallymark_api.requests.metric_cache import MetricCache
    from tallymark_api.stripe.follower import StripeFollower
    from tallymark_api.uploads.messages import Way
    from tallymark_api.uploads.worker_pool import FileReaders


class ApiContext(NamedTuple):
    """The dependencies of route handlers."""

    client: AsyncClient  # its default timeout is `limits.CALL_SECONDS`
    metrics: MetricCache
    now_ns: Callable[[], int]  # the time
    otlp: OtlpMemory
    readers: FileReaders | None = None  # None where no files come
    way: Callable[[], Way] | None = None  # for the processes that read files
    refused: RefusedRequests | None = None
    # Held while customers of accounts are stored.
    customers: AbstractAsyncContextManager[None] = nullcontext()
    key_clients: KeyClients | None = None
    stripe: StripeFollower | None = None  # None unless Stripe is followed
    has_test_clock: bool = False
    warnings: RecentWarnings | None = None  # that this instance has answered with


class Call(msgspec.Struct, frozen=True):
    """A request, checked against its route."""

    path: Mapping[str, str]  # the parts of the path that the route names
    params: Any  # the route's struct of query parameters, or all of them as (name, text)
    filters: dict[str, list[str]]  # from parameters `filter.KEY`
    body: bytes
    document: Any  # the body as the route's type, or what `reads` has made of it
    headers: Mapping[str, str]
    permissions: Permissions = EVERYTHING  # what the caller may do
    key_digest: bytes = b""  # of the caller's key
    # What ends with the request: empty until `hold` is called, because most requests hold nothing.
    ends: list[AsyncExitStack] | None = None
    repeat_key: str = ""  # the `Idempotency-Key`
    # The same for every repeat of a request whose answer is kept: ids and secrets can be made of it.
    seed: bytes = b""
    connection: Connection | None = None  # over which the request has come
    route: str = ""  # the path of its route
    caller: CallerId = OPEN_CALLERS  # for whom the request counts
    warnings: list[InputWarning] = []  # for the response; the handler appends to them

    async def hold[T](self, resource: AbstractAsyncContextManager[T]) -> T:
        """Enter a context that ends with the request."""
        assert self.ends is not None, "the executor has made the call"
        if not self.ends:
            self.ends.append(AsyncExitStack())
        return await self.ends[0].enter_async_context(resource)


class Answer(NamedTuple):
    """A handler's response."""

    status: int
    document: Any = None  # None: no body; bytes go out as they are
    media: str = "application/json"


class NoParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """No query parameters."""


Handler = Callable[[ApiContext, Call], Awaitable[Answer]]


# ---------------------------------------------------------------- who may make a request


class Need(NamedTuple):
    """What a request needs of its key: one of some rights, for all accounts and metrics that it concerns."""

    rights: tuple[Right, ...]
    accounts: Iterable[int | str] | None = None  # None: all
    metrics: Iterable[str] | None = None  # None: all


class Reading(NamedTuple):
    """What a function has read in a body, and what a caller's key needs for that."""

    document: Any
    needs: Sequence[Need]


Accounts = Callable[[Call], Iterable[int | str] | None]
Metrics = Callable[[Call], Iterable[str] | None]


def everything(_: Call) -> None:
    """Return that a request concerns all accounts, or all metrics."""


class Permit(NamedTuple):
    """Who may make a route's requests.

    Attributes:
        rights: one of them is needed. A caller without any is refused before the body is read.
        accounts: returns which accounts a request concerns.
        metrics: returns which metrics a request concerns.
        for_customers: whether customer tokens cover the requests.
        also: raises NotAllowedError for a caller whose rights don't suffice otherwise, before the body is
            read.
        reads: reads the body, where only that shows what the request concerns. `accounts` and `metrics` are
            not asked then.
    """

    rights: tuple[Right, ...]
    accounts: Accounts = everything
    metrics: Metrics = everything
    for_customers: bool = False
    reads: Callable[[ApiContext, Call], Awaitable[Reading]] | None = None
    also: Callable[[Permissions], None] | None = None


MANAGING: Final = Permit((Right.MANAGE,))  # what concerns all accounts and metrics
ADMINISTERING: Final = Permit((Right.ADMIN,))
# No key is asked for: the handler checks a signature of the body, and makes no call to the cluster.
SIGNED: Final = Permit(())


def always(_: Call) -> bool:
    """Return that the answers to all requests are short."""
    return True


class Repeats(enum.Enum):
    """How a retry with the same `Idempotency-Key` is handled."""

    KEPT = enum.auto()  # it gets the answer that was kept, and nothing is done
    # It is executed, and what it stores has the same ids: for requests that may come by the thousand.
    BY_IDS = enum.auto()
    HARMLESS = enum.auto()  # it is executed, as it changes nothing


class Route(NamedTuple):
    """One method of one path."""

    method: str
    path: str  # parts in braces are parameters
    summary: str
    handler: Handler
    answers: dict[int, Any]  # the document's type by status; None: no body. Errors are problems, everywhere
    permit: Permit
    params: type[msgspec.Struct] = NoParams
    body: Any = None  # the type of the request's document; None: there is none
    bytes_max: int = limits.DOCUMENT_BYTES_MAX  # of the request's body, unpacked
    # In the body; None: a process with its own limits reads it.
    values_max: int | None = limits.DOCUMENT_VALUES_MAX
    values_in: Callable[[bytes, Mapping[str, str]], int] = json_values  # counts them, given the headers
    media: str = "application/json"  # the type of the request's body
    answer_media: str = ""  # the type of an answer whose document is `bytes`
    takes_bytes: bool = False  # whether `reads` or the function reads the body itself
    may_lack_body: bool = False  # whether no body stands for a document without entries
    has_filters: bool = False  # whether it takes parameters `filter.KEY`
    takes_query: bool = False  # whether the function reads the query parameters itself
    # Whether a request continues once its body has arrived, even if its client disconnects.
    finishes: bool = False
    # Whether an answer has few rows; None: unless it is about usage.
    is_short: Callable[[Call], bool] | None = None
    warns: bool = False  # whether the answer has the field `warnings`; set for a route that reads a range
    plain: Plain | None = None  # None: no request goes into a batch
    repeats: Repeats | None = None  # None: `HARMLESS` for GET, else `KEPT`
    description: str = ""

    @property
    def repeated(self) -> Repeats:
        """What becomes of a repeated request."""
        return self.repeats or (Repeats.HARMLESS if self.method == "GET" else Repeats.KEPT)

    def is_audited(self, call: Call) -> bool:
        """Return whether the cluster needs the caller's key, to write or to filter audit entries."""
        may_change = call.permissions.sets_caps or not call.permissions.rights <= {Right.READ, Right.INGEST}
        return (
            bool(call.key_digest)
            and may_change
            and (self.method != "GET" or Right.ADMIN in self.permit.rights)
        )

    def is_long(self, call: Call) -> bool:
        """Return whether the answer may have many rows: then the request waits until its turn comes."""
        return self.permit.rights == (Right.READ,) if self.is_short is None else not self.is_short(call)


class Routes(list[Route]):
    """A module's routes, in the order of their handlers."""

    def add(
        self, method: str, path: str, answers: dict[int, Any], permit: Permit, **fields: Any
    ) -> Callable[[Handler], Handler]:
        """Return a decorator that adds a handler's route. The arguments are fields of `Route`.

        The handler's docstring is published: its first line is the summary, and the rest is the description.
        """

        def decorate(handler: Handler) -> Handler:
            summary, _, rest = (handler.__doc__ or "").partition("\n")
            others: dict[str, Any] = {"description": " ".join(rest.split()), **fields}
            if "from" in others.get("params", NoParams).__struct_encode_fields__:
                others.setdefault("warns", True)
            self.append(Route(method, path, summary.removesuffix("."), handler, answers, permit, **others))
            return handler

        return decorate
