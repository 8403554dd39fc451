"""`/v1/gate/METRIC`: answers a proxy's sub-request by taking a unit for the account in a header (ADR 55).

A proxy may pass on its customer's method, path, query and headers. The gate therefore reads only the headers
`Tallymark-…` below, and is no entry of the route table, whose requests are validated as a whole. A page of
another site can't set these headers without a preflight, which the gate refuses, so the customer's `Origin`
does no harm.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, NamedTuple
from urllib.parse import parse_qsl, unquote

import msgspec

from tallymark import AsyncClient, Draw, Feature, MetricSchema, Reason, Taken, internal
from tallymark.answers.failures import unknown_metric
from tallymark.limits.merged_calls import Outcomes, locate, take_each
from tallymark.limits.take_calls import TakeRequest
from tallymark_api import limits
from tallymark_api.requests.plain import Merger, PlainRequest, Response
from tallymark_api.requests.route import ApiContext, Need, Permit
from tallymark_api.server.permissions import check, check_rights
from tallymark_api.server.responses import refusal
from tallymark_documents import values
from tallymark_documents.problems import Problem, ProblemError, problem, problem_of
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.errors import NotFoundError, TallymarkError, UnavailableError
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.permissions import Permissions, Right, check_metrics
from tallymark_protocol.values.keys import KEY_PREFIX
from tallymark_runtime.cluster.backup_port import NO_BACKUP, BackupPort
from tallymark_runtime.cluster.gate_flushes import GateFlushes
from tallymark_runtime.http.connection import header_lines
from tallymark_runtime.http.request import Request, untrimmed

PREFIX: Final = "/v1/gate/"
NAME: Final = f"GET {PREFIX}{{metric}}"  # in telemetry

_PERMIT: Final = Permit((Right.INGEST,))
_NUMBER_MAX: Final = 10**15 - 1  # in a structured header (RFC 9651)
_PROBLEM: Final = b"Content-Type: application/problem+json\r\n"
_NO_ACCOUNT: Final = Problem(
    title="An account is needed", status=401, code="not_allowed", detail="the request has no account"
)
_NO_QUOTA: Final = (0, None)
_LOGGED_NS: Final = 10 * SECOND_NS  # from one warning about proxies to the next

_log = logging.getLogger(__name__)


def show_proxys_key(request: Request) -> None:
    """Put the proxy's key into `Authorization`, which may have the customer's credentials."""
    headers = request.headers
    if key := headers.get("Tallymark-Key"):
        headers["Authorization"] = f"Bearer {key}"
    elif not headers.get("Authorization", "").startswith(f"Bearer {KEY_PREFIX}"):
        headers.popall("Authorization", None)


class Faults:
    """Reports the faults of proxies' configurations.

    A proxy passes 401 and 403 on, and its customer would take them for its own fault.
    """

    def __init__(self) -> None:
        self._quiet_until_ns = 0

    def response_to(self, error: Exception, request: Request, now_ns: int) -> Response:
        """Return the response to a sub-request that has failed."""
        headers = {"Content-Type": "application/problem+json"}
        status, body, _ = refusal(self._reported(error, now_ns), request, headers)
        return Response(status, header_lines(headers), body)

    def _reported(self, error: Exception, now_ns: int) -> Exception:
        """Log an error if it is such a fault, and return the error for the response."""
        if not isinstance(error, ProblemError | TallymarkError):
            return error
        found = problem_of(error)
        if found is _NO_ACCOUNT or found.status not in {400, 401, 403, 404}:
            return error
        detail = found.detail.replace("`Authorization: Bearer tm_…`", "the header Tallymark-Key")
        if now_ns >= self._quiet_until_ns:
            self._quiet_until_ns = now_ns + _LOGGED_NS
            _log.warning("the gate refuses a proxy's sub-request: %s", detail)
        return ProblemError(
            msgspec.structs.replace(
                found, title="The proxy's sub-request is wrong", status=400, detail=detail
            )
        )


class MetricTerms(NamedTuple):
    """What the sub-requests with one head have in common."""

    code: str
    feature: str
    draw: Draw
    unit: int  # as a scaled integer
    otherwise: bool


class _Terms(msgspec.Struct):
    """What the gate has worked out for a sub-request."""

    feature: str
    take: TakeRequest
    cost: int  # of the take, in the feature's amounts
    otherwise: bool
    had_shares: bool = False  # whether the gate had shares of the account when it asked the cluster


class Gate:
    """Decides the sub-requests of one API instance. Close it at the end.

    Args:
        context: of the API.
        client: a node's client with no caller's rights, which takes for all proxies. It connects at its first
            call. If it has no outbox, the server decides each take, and nothing is allowed in an outage: a
            take that waited in memory would be lost with the process.
        flushes: names the accounts that are about to be erased.
        monotonic_ns: the time.
        backup: of the server.
        has_backup_wait: whether commits wait for a bucket. No take then goes into the client's outbox.
        faults: reports the errors of sub-requests.
    """

    def __init__(
        self,
        context: ApiContext,
        client: AsyncClient,
        flushes: GateFlushes,
        monotonic_ns: Callable[[], int],
        *,
        backup: BackupPort = NO_BACKUP,
        has_backup_wait: bool = False,
        faults: Faults,
    ) -> None:
        self.faults = faults
        self._context = context
        self._client = client
        self._flushes = flushes
        self._backup = backup
        internal.configure_gate(client, share_takes_min=limits.GATE_SHARE_TAKES_MIN)
        self._has_outbox = internal.has_outbox(client) and not has_backup_wait
        self._has_backup_wait = has_backup_wait
        self._monotonic_ns = monotonic_ns
        # By account and feature: until when the entry holds, and all that the account has in its window, if
        # that is known.
        self._quotas: dict[tuple[int | str, str], tuple[int, int | None]] = {}

    def resume(self) -> None:
        """Send what earlier processes have left in the outbox."""
        internal.start_tracker(self._client)

    async def close(self, timeout: float) -> None:
        """Store the takes, and release the shares."""
        await self._client.close(timeout=timeout)

    async def flush(self) -> None:
        """Store the takes so far, and release the shares of the accounts that are about to be erased.

        Raises:
            UnavailableError: that takes too long.
        """
        deadline = asyncio.get_running_loop().time() + limits.GATE_CLOSE_SECONDS
        if internal.has_tracker(self._client):
            await self._client.flush(timeout=limits.GATE_CLOSE_SECONDS)
        if (takes := internal.running_local_takes(self._client)) is not None:
            returns = [takes.give_back(one, deadline) for one in takes.accounts if self._awaits_erasure(one)]
            if not all(await asyncio.gather(*returns)):
                raise UnavailableError("the gate's shares aren't released yet")

    def _awaits_erasure(self, account: int | str) -> bool:
        """Return whether an account may be about to be erased, so that none of its takes may be queued."""
        if not self._flushes.accounts:
            return False
        number = (
            internal.name_cache(self._client).numbers.get(account) if isinstance(account, str) else account
        )
        return number is None or number in self._flushes.accounts

    # ------------------------------------------------------------ sub-requests with a task

    async def answer(self, request: Request, permissions: Permissions) -> Response:
        """Take a unit, or refuse.

        Raises:
            ProblemError, TallymarkError: the sub-request is invalid, or the proxy's key doesn't cover it.
        """
        terms = await self._terms_of(request, permissions)
        return await self._answer(terms, self._take_locally(terms.take), None)

    async def _answer(self, terms: _Terms, taken: Taken | None, refused: Taken | None) -> Response:
        """Respond to a take; the cluster decides it if `taken` is None. `refused` is as in `_ask`."""
        if taken is None:
            # A request's own task waits for its caller's time slices, which would look like a silent cluster.
            taken = await asyncio.create_task(self._ask(terms.take, terms.otherwise, refused))
        if self._needs_quota(terms, taken):
            await self._learn_quota(terms, taken.left or 0)
        return self._response_to(terms, taken)

    # ------------------------------------------------------------ sub-requests in batches

    def known_terms(self, request: Request, permissions: Permissions) -> MetricTerms | None:
        """Check a head as `answer` does; return None if its sub-requests need a task. Raises as `answer`."""
        check_rights(permissions, _PERMIT)
        code, metrics = unquote(_metric_in(request)), self._context.metrics
        check_metrics(permissions, [code])
        schema, feature = metrics.known(code), metrics.known_feature_of(code)
        if permissions.accounts is not None or schema is None or feature is None:
            return None
        return _metric_terms(request, schema, feature)

    def read_plain(self, request: PlainRequest, metric: MetricTerms) -> Merger | Taken | None:
        """Do as `Plain.read` does, or take from a share and return the result."""
        account = _account(request.all_headers("tallymark-account"))
        if not request.connection.connected or (at := locate(self._client, account)) is None:
            return None
        terms = request.state = _terms_for(
            metric, account, _properties(request.header("tallymark-properties"))
        )
        if (local := self._take_locally(terms.take)) is not None:
            return local
        terms.had_shares = self._has_shares(account)
        otherwise = self._has_outbox and terms.otherwise and not self._awaits_erasure(account)
        return _take_each, self._client, at[1], otherwise

    def answer_plain(
        self, request: PlainRequest, taken: Taken
    ) -> Response | Callable[[], Awaitable[Response]]:
        """Do as `Plain.answer` does, and return the whole response."""
        terms: _Terms = request.state
        is_refused = not taken.allowed and taken.is_certain and taken.reason is Reason.LIMIT_REACHED
        if is_refused and (terms.had_shares or self._has_shares(terms.take.account)):
            return partial(self._answer, terms, None, taken)
        if self._needs_quota(terms, taken):
            return partial(self._answer, terms, taken, None)
        return self._response_to(terms, taken)

    # ------------------------------------------------------------ takes

    def _has_shares(self, account: int | str) -> bool:
        takes = internal.running_local_takes(self._client)
        return takes is not None and takes.has_shares(account)

    def _take_locally(self, take: TakeRequest) -> Taken | None:
        if not self._has_outbox or self._awaits_erasure(take.account):
            return None
        takes = internal.start_local_takes(self._client)
        if self._backup is not NO_BACKUP:  # a take's time in the outbox counts towards `backup_interval_s`
            takes.tracker.stay_busy()
            self._backup.copy_earlier(limits.GATE_OUTBOX_SECONDS)
        return takes.take(take.account, take.metric_code, take.value, take.properties)

    async def _ask(self, take: TakeRequest, otherwise: bool, refused: Taken | None) -> Taken:
        """Have the cluster decide a take.

        It may refuse because of this gate's own shares, which then go back first. `refused` is such a
        refusal, if the cluster was asked already.
        """
        client, timeout = self._client, limits.GATE_SECONDS
        if self._has_outbox:
            otherwise = otherwise and not self._awaits_erasure(take.account)
            return await internal.take_beside_shares(client, take, otherwise, timeout, refused)
        patience = internal.patience(client, False, timeout)
        if self._has_backup_wait:  # the deadline stays, which is within the timeouts of proxies
            patience = msgspec.structs.replace(patience, timeout_s=limits.GATE_BACKUP_WAIT_SECONDS)
        return await internal.take_one(client, take, False, timeout, patience)

    async def _terms_of(self, request: Request, permissions: Permissions) -> _Terms:
        check_rights(permissions, _PERMIT)
        code, account = (
            unquote(_metric_in(request)),
            _account(request.headers.getall("Tallymark-Account", ())),
        )
        properties = _properties(request.headers.get("Tallymark-Properties", ""))
        await check(self._context, permissions, [Need(_PERMIT.rights, [account], [code])])
        if (schema := await self._context.metrics.lookup(code)) is None:
            is_feature = self._context.metrics.has(grants_metric(code))
            raise (
                NotFoundError(f"{code!r} is a feature: name a metric that draws on it")
                if is_feature
                else unknown_metric(code)
            )
        if (feature := await self._context.metrics.feature_of(code)) is None:
            raise _no_feature(code)
        return _terms_for(_metric_terms(request, schema, feature), account, properties)

    # ------------------------------------------------------------ responses

    def _response_to(self, terms: _Terms, taken: Taken) -> Response:
        """Return the response to a take. Raises ProblemError."""
        if taken.reason is None:
            if not taken.is_certain:
                if taken.allowed:
                    return Response(200, b"")
                raise problem(503, "unavailable", "the limit can't be checked at present")
        elif taken.reason is Reason.NO_FEATURE:
            raise _no_feature(terms.take.metric_code)
        name, quota = terms.feature, None
        if (cap := taken.nearest_cap) is not None:
            name, quota = cap.code, cap.amount
        elif taken.is_certain and taken.left is not None:
            _, quota = self._quotas.get((terms.take.account, name), _NO_QUOTA)
        lines = self._limit_line(taken, terms)
        if quota is not None and terms.cost:
            lines += _line(b"RateLimit-Policy", name, b"q", quota // terms.cost)
        return Response(200, lines) if taken.allowed else _refusal(taken, lines)

    def _limit_line(self, taken: Taken, terms: _Terms) -> bytes:
        """Return the header `RateLimit` of the nearest limit, in requests; nothing if there is no limit."""
        cap = taken.nearest_cap
        name = terms.feature if cap is None else cap.code
        if not taken.allowed:
            return _line(b"RateLimit", name, b"r", 0, taken.retry_after)
        limit = taken if cap is None else cap
        if limit.left is None or not terms.cost:
            return b""
        seconds = None
        if limit.resets_at is not None:
            seconds = max(math.ceil(limit.resets_at.timestamp() - self._context.now_ns() / SECOND_NS), 1)
        return _line(b"RateLimit", name, b"r", limit.left // terms.cost, seconds)

    def _needs_quota(self, terms: _Terms, taken: Taken) -> bool:
        """Return whether the response names all that the account has in its window, and that isn't known."""
        if taken.left is None or taken.nearest_cap is not None or not (taken.is_certain and terms.cost):
            return False
        until_ns, quota = self._quotas.get((terms.take.account, terms.feature), _NO_QUOTA)
        is_due = self._monotonic_ns() >= until_ns or (quota is not None and quota < taken.left)
        return is_due and taken.reason is not Reason.NO_FEATURE

    async def _learn_quota(self, terms: _Terms, left: int) -> None:
        """Ask for an account's quota. Other sub-requests use the last answer meanwhile."""
        subject = terms.take.account, terms.feature
        _, quota = self._quotas.get(subject, _NO_QUOTA)
        if len(self._quotas) >= limits.GATE_REMEMBERED_MAX:
            self._quotas.clear()
        until_ns = self._monotonic_ns() + limits.GATE_QUOTA_SECONDS * SECOND_NS
        self._quotas[subject] = until_ns, None if quota is None else max(quota, left)
        with contextlib.suppress(TallymarkError):  # the take is decided, and the header is only advice
            found = await self._client.entitlement(*subject, timeout=limits.GATE_QUOTA_WAIT_SECONDS)
            self._quotas[subject] = (
                until_ns,
                None if found.left is None else found.left + found.used + found.held,
            )


async def _take_each(client: AsyncClient, requests: list[PlainRequest], otherwise: bool) -> Outcomes[Taken]:
    """Have the cluster decide takes, and withdraw those whose proxies hang up meanwhile."""
    takes = [one.state.take for one in requests]
    return await take_each(
        client,
        takes,
        otherwise,
        limits.GATE_SECONDS,
        is_abandoned=lambda at: not requests[at].connection.connected,
    )


def _metric_terms(request: Request, schema: MetricSchema, feature: Feature) -> MetricTerms:
    draw = next(draw for draw in feature.draws if draw.metric == schema.code)
    return MetricTerms(
        schema.code, feature.code, draw, 10 ** (schema.places or 0), _allows_otherwise(request)
    )


def _terms_for(metric: MetricTerms, account: int | str, properties: dict[str, str]) -> _Terms:
    code, feature, draw, unit, otherwise = metric
    take = TakeRequest(account, code, unit, None, None, properties)
    return _Terms(feature, take, unit * draw.rate_of(properties), otherwise)


def _metric_in(request: Request) -> str:
    return request.raw_path[len(PREFIX) :].partition("/")[0]


def _account(named: Sequence[str]) -> int | str:
    if len(named) > 1:
        raise problem(
            400, "invalid_argument", "the header Tallymark-Account is repeated: the proxy must replace it"
        )
    if not named or not named[0]:
        raise ProblemError(_NO_ACCOUNT)
    return values.account(untrimmed(named[0]))  # "bob " must not spend what "bob" has


def _properties(text: str) -> dict[str, str]:
    if not text:
        return {}
    try:
        pairs = parse_qsl(untrimmed(text), keep_blank_values=True, strict_parsing=True, errors="strict")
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


def _line(header: bytes, policy: str, key: bytes, count: int, seconds: int | None = None) -> bytes:
    """Return a header of draft-ietf-httpapi-ratelimit-headers-10.

    The codes of features and caps need no escapes.
    """
    reset = b"" if seconds is None else b";t=%d" % seconds
    return b'%b: "%b";%b=%d%b\r\n' % (header, policy.encode(), key, min(count, _NUMBER_MAX), reset)


def _refusal(taken: Taken, lines: bytes) -> Response:
    if taken.retry_after is not None:
        lines += b"Retry-After: %d\r\n" % taken.retry_after
    document = {
        "title": "The limit is reached",
        "status": 429,
        "code": "limit_reached",
        "detail": taken.message,
    }
    return Response(429, lines + _PROBLEM, msgspec.json.encode(document) + b"\n")
