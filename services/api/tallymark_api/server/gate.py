"""`/v1/gate/METRIC`: answers a proxy's sub-request by taking a unit for the account in a header (ADR 55).

A proxy may pass on its customer's method, path, query and headers. The gate therefore reads only the headers
`Tallymark-…` below, and is no entry of the route table, whose requests are validated as a whole. A page of
another site can't set these headers without a preflight, which the gate refuses, so the customer's `Origin`
does no harm.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from typing import Final, NamedTuple
from urllib.parse import parse_qsl, unquote

import msgspec

from tallymark import AsyncClient, Feature, Reason, Taken, internal
from tallymark.answers.failures import unknown_metric
from tallymark.limits.take_calls import TakeRequest
from tallymark_api import limits
from tallymark_api.requests.route import ApiContext, Need, Permit
from tallymark_api.server.permissions import check, check_rights
from tallymark_documents import values
from tallymark_documents.problems import Problem, ProblemError, problem, problem_of
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.errors import NotFoundError, TallymarkError, UnavailableError
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.permissions import Permissions, Right
from tallymark_protocol.values.keys import KEY_PREFIX
from tallymark_runtime.cluster.backup_port import NO_BACKUP, BackupPort
from tallymark_runtime.cluster.gate_flushes import GateFlushes
from tallymark_runtime.http.request import Request, untrimmed

PREFIX: Final = "/v1/gate/"
NAME: Final = f"GET {PREFIX}{{metric}}"  # in telemetry

_PERMIT: Final = Permit((Right.INGEST,))
_NUMBER_MAX: Final = 10**15 - 1  # in a structured header (RFC 9651)
_PROBLEM: Final = b"Content-Type: application/problem+json\r\n"
_NO_ACCOUNT: Final = Problem(
    title="An account is needed", status=401, code="not_allowed", detail="the request has no account"
)
_LOGGED_NS: Final = 10 * SECOND_NS  # from one warning about proxies to the next

_log = logging.getLogger(__name__)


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


class Faults:
    """Reports the faults of proxies' configurations.

    A proxy passes 401 and 403 on, and its customer would take them for its own fault.
    """

    def __init__(self) -> None:
        self._quiet_until_ns = 0

    def reported(self, error: Exception, now_ns: int) -> Exception:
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


class _Terms(NamedTuple):
    """What the gate has worked out for a sub-request.

    It holds for an equal one, until `until_ns`, while the key's rights and the feature stay.
    """

    permissions: Permissions
    feature: Feature
    take: TakeRequest
    cost: int  # of the take, in the feature's amounts
    policy: bytes = b""  # the header's line
    until_ns: int = 0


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
    ) -> None:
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
        self._from_shares: dict[tuple[object, ...], _Terms] = {}  # the sub-requests that a share has answered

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

    def allow_again(self, request: Request, permissions: Permissions, now_ns: int) -> bytes | None:
        """Allow from a share a sub-request that equals an earlier sub-request.

        Returns the response's headers; None if `answer` has to decide.

        Raises:
            TallymarkError: as `track`.
        """
        name = _name_of(request)
        if (terms := self._from_shares.get(name)) is None:
            return None
        known, feature, (account, code, unit, _, _, properties, _), _, policy, until_ns = terms
        takes = internal.running_local_takes(self._client)
        if (
            known is permissions
            and now_ns < until_ns
            and self._context.metrics.known_feature_of(code) is feature
            and takes is not None
            and not self._flushes.accounts
            and (taken := takes.take(account, code, unit, properties)) is not None
        ):
            return self._limit_line(taken, terms) + policy
        del self._from_shares[name]
        return None

    async def answer(self, request: Request, permissions: Permissions) -> Verdict:
        """Take a unit, or refuse.

        Raises:
            ProblemError, TallymarkError: the sub-request is invalid, or the proxy's key doesn't cover it.
        """
        terms = await self._terms_of(request, permissions)
        otherwise = _allows_otherwise(request)
        account, code = terms.take.account, terms.take.metric_code
        local = self._take_locally(terms.take)
        # A request's own task waits for its caller's time slices, which would look like a silent cluster.
        taken = await asyncio.create_task(self._ask(terms.take, otherwise)) if local is None else local
        if not taken.is_certain and taken.reason is None:
            if taken.allowed:
                return Verdict(200, b"")
            raise problem(503, "unavailable", "the limit can't be checked at present")
        if taken.reason is Reason.NO_FEATURE:
            raise _no_feature(code)
        policy = b""
        if (cap := taken.nearest_cap) is not None:
            if cap.amount is not None and terms.cost:
                policy = _line(b"RateLimit-Policy", cap.code, b"q", cap.amount // terms.cost)
        elif taken.is_certain and taken.left is not None and terms.cost:
            quota = await self._quota(account, terms.feature.code, taken.left)
            policy = (
                b""
                if quota is None
                else _line(b"RateLimit-Policy", terms.feature.code, b"q", quota // terms.cost)
            )
        if local is not None:
            if len(self._from_shares) >= limits.GATE_REMEMBERED_MAX:
                self._from_shares.clear()
            until_ns = self._monotonic_ns() + SECOND_NS
            self._from_shares[_name_of(request)] = terms._replace(policy=policy, until_ns=until_ns)
        lines = self._limit_line(taken, terms) + policy
        return Verdict(200, lines) if taken.allowed else _refusal(taken, lines)

    def _take_locally(self, take: TakeRequest) -> Taken | None:
        if not self._has_outbox or self._awaits_erasure(take.account):
            return None
        takes = internal.start_local_takes(self._client)
        if self._backup is not NO_BACKUP:  # a take's time in the outbox counts towards `backup_interval_s`
            takes.tracker.stay_busy()
            self._backup.copy_earlier(limits.GATE_OUTBOX_SECONDS)
        return takes.take(take.account, take.metric_code, take.value, take.properties)

    async def _ask(self, take: TakeRequest, otherwise: bool) -> Taken:
        """Have the cluster decide a take.

        It may refuse because of this gate's own shares, which then go back first.
        """
        client, timeout = self._client, limits.GATE_SECONDS
        if self._has_outbox:
            otherwise = otherwise and not self._awaits_erasure(take.account)
            return await internal.take_beside_shares(client, take, otherwise, timeout)
        patience = internal.patience(client, False, timeout)
        if self._has_backup_wait:  # the deadline stays, which is within the timeouts of proxies
            patience = msgspec.structs.replace(patience, timeout_s=limits.GATE_BACKUP_WAIT_SECONDS)
        return await internal.take_one(client, take, False, timeout, patience)

    async def _terms_of(self, request: Request, permissions: Permissions) -> _Terms:
        check_rights(permissions, _PERMIT)
        code, account, properties = unquote(_metric_in(request)), _account(request), _properties(request)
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
        unit = 10 ** (schema.places or 0)
        rate = next(draw for draw in feature.draws if draw.metric == code).rate_of(properties)
        return _Terms(
            permissions, feature, TakeRequest(account, code, unit, None, None, properties), unit * rate
        )

    def _limit_line(self, taken: Taken, terms: _Terms) -> bytes:
        """Return the header `RateLimit` of the nearest limit, in requests; nothing if there is no limit."""
        cap = taken.nearest_cap
        name = terms.feature.code if cap is None else cap.code
        if not taken.allowed:
            return _line(b"RateLimit", name, b"r", 0, taken.retry_after)
        limit = taken if cap is None else cap
        if limit.left is None or not terms.cost:
            return b""
        seconds = None
        if limit.resets_at is not None:
            seconds = max(math.ceil(limit.resets_at.timestamp() - self._context.now_ns() / SECOND_NS), 1)
        return _line(b"RateLimit", name, b"r", limit.left // terms.cost, seconds)

    async def _quota(self, account: int | str, feature: str, left: int) -> int | None:
        """Return all that an account has in its window.

        One request asks the server, and the others use the last answer meanwhile.
        """
        subject, now_ns = (account, feature), self._monotonic_ns()
        until_ns, quota = self._quotas.get(subject, (0, None))
        if now_ns >= until_ns or (quota is not None and quota < left):
            if len(self._quotas) >= limits.GATE_REMEMBERED_MAX:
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


def _metric_in(request: Request) -> str:
    return request.raw_path[len(PREFIX) :].partition("/")[0]


def _name_of(request: Request) -> tuple[object, ...]:
    """Return all that the gate reads of a sub-request, besides its key."""
    headers = request.headers
    accounts = headers.getall("Tallymark-Account", ())
    return (
        _metric_in(request),
        untrimmed(headers.get("Tallymark-Properties", "")),
        headers.get("Tallymark-Otherwise"),
        *map(untrimmed, accounts),
    )


def _account(request: Request) -> int | str:
    named = request.headers.getall("Tallymark-Account", ("",))
    if len(named) > 1:
        raise problem(
            400, "invalid_argument", "the header Tallymark-Account is repeated: the proxy must replace it"
        )
    if not named[0]:
        raise ProblemError(_NO_ACCOUNT)
    return values.account(untrimmed(named[0]))  # "bob " must not spend what "bob" has


def _properties(request: Request) -> dict[str, str]:
    if not (text := request.headers.get("Tallymark-Properties")):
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
