"""`/v1/gate/METRIC`: answers the sub-request of a proxy, by taking one unit for the account that a header names (ADR 55).

A proxy may pass on its customer's method, path, query and headers. The gate therefore reads only the headers `Tallymark-…` below, and
is no entry of the route table, whose requests are validated as a whole. A page of another site can't set these headers without a
preflight, which the gate refuses, so the customer's `Origin` does no harm.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple
from urllib.parse import parse_qsl, unquote

import msgspec

from tallymark import AsyncClient, Reason, Taken
from tallymark.answers.failures import unknown_metric
from tallymark_api import limits
from tallymark_api.requests.route import ApiContext, Need, Permit
from tallymark_api.server.permissions import check, check_rights
from tallymark_api.server.request import Request
from tallymark_documents import values
from tallymark_documents.problems import problem
from tallymark_protocol.errors import TallymarkError
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.rules.access import Grants, Right
from tallymark_protocol.values.keys import KEY_PREFIX

PREFIX: Final = "/v1/gate/"
NAME: Final = f"GET {PREFIX}{{metric}}"  # in telemetry

_PERMIT: Final = Permit((Right.INGEST,))
_NUMBER_MAX: Final = 10**15 - 1  # in a structured header (RFC 9651)
_PROBLEM: Final = b"Content-Type: application/problem+json\r\n"


class Verdict(NamedTuple):
    """The gate's response."""

    status: int
    lines: bytes  # of headers
    body: bytes = b""


def show_proxys_key(request: Request) -> None:
    """Put the proxy's key into `Authorization`, which may have the customer's credentials."""
    headers = request.headers
    if key := headers.get("Tallymark-Key"):
        headers["Authorization"] = f"Bearer {key}"
    elif not headers.get("Authorization", "").startswith(f"Bearer {KEY_PREFIX}"):
        headers.popall("Authorization", None)


class Gate:
    """Decides the sub-requests of one API instance. Close it at the end.

    Args:
        client: a node's client with no caller's rights, which takes for all proxies. It connects at its first call.
        has_outbox: whether it has one. If not, the server decides each take, and nothing is allowed in an outage: a take that
            waited in memory would be lost with the process.
        monotonic_ns: the time.
    """

    def __init__(self, client: AsyncClient, monotonic_ns: Callable[[], int], *, has_outbox: bool) -> None:
        self._client = client
        client._connects_itself = True
        self._has_outbox = has_outbox
        self._monotonic_ns = monotonic_ns
        # By account and feature: until when the entry holds, and all that the account has in its window, if that is known.
        self._quotas: dict[tuple[int | str, str], tuple[int, int | None]] = {}

    def resume(self) -> None:
        """Send what earlier processes have left in the outbox."""
        self._client._start_tracker()

    async def close(self, timeout: float) -> None:
        """Store the takes, and release the shares."""
        await self._client.close(timeout=timeout)

    async def answer(self, context: ApiContext, request: Request, grants: Grants) -> Verdict:
        """Take a unit, or refuse.

        Raises:
            ProblemError, TallymarkError: the sub-request is invalid, or the proxy's key doesn't cover it.
        """
        check_rights(grants, _PERMIT)
        code = unquote(request.raw_path[len(PREFIX) :].partition("/")[0])
        account, properties = _account(request), _properties(request)
        is_open = _allows_otherwise(request)
        if grants.accounts is not None or grants.metrics is not None:
            await check(context, grants, [Need(_PERMIT.rights, [account], [code])])
        if (schema := await context.metrics.lookup(code)) is None:
            raise unknown_metric(code)
        if (feature := await context.metrics.feature_of(code)) is None:
            raise _no_feature(code)
        unit, client, has_outbox = 10 ** (schema.places or 0), self._client, self._has_outbox
        taken = await client.take(
            account,
            code,
            unit,
            properties=properties,
            timeout=limits.GATE_SECONDS,
            otherwise=is_open and has_outbox,
            local=has_outbox,
        )
        if not taken.is_certain:
            if taken.allowed:
                return Verdict(200, b"")
            raise problem(503, "unavailable", "the limit can't be checked at present")
        if taken.reason is Reason.NO_FEATURE:
            raise _no_feature(code)
        lines = b""
        cost = unit * next(draw for draw in feature.draws if draw.metric == code).rate_of(properties)
        if taken.cap is not None:
            lines = _limit_line(taken.cap, 0, taken.retry_after)
        elif taken.left is not None and cost:
            lines = _limit_line(feature.code, taken.left // cost, _seconds_to_reset(taken, context))
            if (quota := await self._quota(account, feature.code, taken.left)) is not None:
                lines += b'RateLimit-Policy: "%b";q=%d\r\n' % (
                    feature.code.encode(),
                    min(quota // cost, _NUMBER_MAX),
                )
        return Verdict(200, lines) if taken.allowed else _refusal(taken, lines)

    async def _quota(self, account: int | str, feature: str, left: int) -> int | None:
        """Return all that an account has in its window. One request asks the server, and the others use the last answer meanwhile."""
        subject, now_ns = (account, feature), self._monotonic_ns()
        until_ns, quota = self._quotas.get(subject, (0, None))
        if now_ns >= until_ns or (quota is not None and quota < left):
            if len(self._quotas) >= limits.GATE_QUOTAS_MAX:
                self._quotas.clear()
            until_ns, quota = (
                now_ns + limits.GATE_QUOTA_SECONDS * SECOND_NS,
                None if quota is None else max(quota, left),
            )
            self._quotas[subject] = until_ns, quota
            try:
                found = await self._client.entitlement(
                    account, feature, timeout=limits.GATE_QUOTA_WAIT_SECONDS
                )
            except TallymarkError:  # the take is decided, and the header is only advice
                return quota
            quota = None if found.left is None else found.left + found.used + found.held
            self._quotas[subject] = until_ns, quota
        return quota


def _account(request: Request) -> int | str:
    named = request.headers.getall("Tallymark-Account", ("",))
    if len(named) > 1:
        raise problem(
            400, "invalid_argument", "the header Tallymark-Account is repeated: the proxy must replace it"
        )
    if not named[0]:
        raise problem(401, "not_allowed", "the request has no account")
    return values.account(named[0])


def _properties(request: Request) -> dict[str, str]:
    if not (text := request.headers.get("Tallymark-Properties")):
        return {}
    try:
        pairs = parse_qsl(text, keep_blank_values=True, strict_parsing=True, errors="strict")
    except ValueError:
        pairs = []
    if not pairs or len(dict(pairs)) < len(pairs):
        raise problem(
            400,
            "invalid_argument",
            "write Tallymark-Properties as in member=ann&region=eu, with each key once",
        )
    return {key: value for key, value in pairs if value}


def _allows_otherwise(request: Request) -> bool:
    if (value := request.headers.get("Tallymark-Otherwise", "allow")) not in ("allow", "refuse"):
        raise problem(400, "invalid_argument", "the header Tallymark-Otherwise is allow or refuse")
    return value == "allow"


def _no_feature(code: str) -> Exception:
    return problem(
        400, "invalid_argument", f"the metric {code!r:.80} draws on no feature, so it has no limit"
    )


def _seconds_to_reset(taken: Taken, context: ApiContext) -> int | None:
    if not taken.allowed or taken.resets_at is None:
        return taken.retry_after
    return max(int(taken.resets_at.timestamp()) - context.now_ns() // SECOND_NS, 1)


def _limit_line(name: str, remaining: int, seconds: int | None) -> bytes:
    """Return the header of draft-ietf-httpapi-ratelimit-headers. The codes of features and caps need no escapes."""
    reset = b"" if seconds is None else b";t=%d" % seconds
    return b'RateLimit: "%b";r=%d%b\r\n' % (name.encode(), min(remaining, _NUMBER_MAX), reset)


def _refusal(taken: Taken, lines: bytes) -> Verdict:
    if taken.retry_after is not None:
        lines += b"Retry-After: %d\r\n" % taken.retry_after
    document = {
        "title": "The limit is reached",
        "status": 429,
        "code": "limit_reached",
        "detail": taken.message,
    }
    return Verdict(429, lines + _PROBLEM, msgspec.json.encode(document) + b"\n")
