"""What the ASGI and WSGI middleware have in common: options, a request's cost, and a refusal's response."""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable
from typing import Final, NamedTuple, TypeGuard

import msgspec

from tallymark.answers.entitlements import Taken
from tallymark.client import AsyncClient
from tallymark.connections.account_numbers import Account
from tallymark.limits.local_takes import LocalTakes
from tallymark.limits.take_calls import TakeRequest
from tallymark_protocol.errors import InvalidRequestError, Reason, TallymarkError
from tallymark_protocol.model import Event
from tallymark_protocol.rules.refunds import refundable_id

_log = logging.getLogger("tallymark")

SERVER_ERROR: Final = 500  # the lowest status that `refund_errors` refunds
# The headers that a preflight's response loses.
BODY_HEADERS: Final = frozenset({"content-length", "content-encoding", "transfer-encoding"})


class Options(NamedTuple):
    """The arguments of a middleware."""

    take: str | None
    track: str | None
    timeout: float | None
    otherwise: bool
    refund_errors: bool

    def checked(self) -> Options:
        """Return the options, with the default timeout. Raises InvalidRequestError."""
        if self.take == self.track:
            raise InvalidRequestError(
                "name a metric as take or as track, not as both: a take also stores its event"
            )
        if self.timeout is None:
            # A refusal needs no proof of an outage, so its timeout must allow for `backup_wait`.
            return self._replace(timeout=0.25 if self.otherwise else 1.0)
        return self


class Response(NamedTuple):
    """A response that the middleware gives itself."""

    status: int
    headers: list[tuple[str, str]]
    body: bytes


# No browser sends a preflight with a body, and the application would work on that body for nothing.
FORGED_PREFLIGHT: Final = Response(400, [("content-length", "0")], b"")


def is_metered(account: Account | None) -> TypeGuard[Account]:
    """Return whether a request has an account. Frameworks give an anonymous user an empty name."""
    return account is not None and account != ""


class Charge:
    """What one request costs.

    Args:
        client: for WSGI, that of the blocking client.
        options: of the middleware.
        account: of the request.
        track: tracks an event.
    """

    __slots__ = ("_account", "_client", "_is_open", "_options", "_secret", "_track", "request")

    def __init__(
        self, client: AsyncClient, options: Options, account: Account, track: Callable[[Event], None]
    ) -> None:
        self._client = client
        self._options = options
        self._account = account
        self._track = track
        self._is_open = options.refund_errors  # whether the cost depends on a status that isn't known yet
        self._secret = secrets.token_hex(16) if options.refund_errors and options.take is not None else None
        own_id = None if self._secret is None else refundable_id(self._secret)
        self.request = (
            None if options.take is None else TakeRequest(account, options.take, 1, None, None, None, own_id)
        )

    def take_locally(self, takes: LocalTakes) -> Taken | None:
        """Answer the request's take from a share; return None if the server has to decide."""
        assert self.request is not None, "the middleware takes"
        return takes.take(self._account, self.request.metric_code, 1, None, self.request.own_id)

    def admit(self, taken: Taken | None) -> Response | None:
        """Return the response to a refused request, or None after counting a request that is served.

        Raises as `track`.
        """
        if taken is not None and not taken:
            if taken.reason is Reason.NO_FEATURE:
                raise InvalidRequestError(
                    f"{self._options.take!r} draws on no feature: pass it as track, not as take"
                )
            return _refusal(taken)
        if not self._is_open:
            self._count()
        return None

    def conclude(self, status: int) -> None:
        """Learn the status, before it is sent. Only the first status counts. Raises as `track`."""
        if not self._is_open:
            return
        self._is_open = False
        if status < SERVER_ERROR:
            self._count()
        elif self.request is not None and self._secret is not None:
            try:
                self._client._queue_refund(self._account, self.request.metric_code, self._secret)
            except TallymarkError as error:  # the application's own error says more
                _log.error("a failed request of %s isn't refunded: %s", self._account, error)

    def _count(self) -> None:
        if self._options.track is not None:
            self._track(Event(self._account, self._options.track))


def _refusal(taken: Taken) -> Response:
    """Return a problem document (RFC 9457)."""
    status, detail, retry_after = (
        (429, taken.message, taken.retry_after)
        if taken.reason is not None
        else (503, "the limit can't be checked at present", 1)
    )
    body = msgspec.json.encode({"status": status, "detail": detail})
    headers = [("content-type", "application/problem+json"), ("content-length", str(len(body)))]
    if retry_after is not None:
        headers.append(("retry-after", str(retry_after)))
    return Response(status, headers, body)
