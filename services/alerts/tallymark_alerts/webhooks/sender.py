"""Posts to an endpoint over HTTP: only to validated addresses, with limits on time, bytes and connections.

Each webhook has its own client session, so that no endpoint can exhaust another's connections. The host name
is resolved for each connection; simultaneous connections share one lookup. All of its addresses must be
public, and each socket checks its address again (`socket_factory`), so a second lookup can't lead elsewhere.
Certificates are verified against the system's certificate authorities. The client follows no redirects and
uses no cookies or proxies.

The response status is parsed independently of the HTTP client (`_Connection`): the client rejects a response
with an oversized or malformed header, but an endpoint that responded 2xx has still received the message.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import socket
from typing import Any, Final, NamedTuple

import aiohttp
import yarl
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.client_proto import ResponseHandler

from tallymark_alerts.webhooks.addresses import is_public
from tallymark_alerts.webhooks.answer_status import StatusReader
from tallymark_alerts.webhooks.lookups import AddressInfo, Lookups
from tallymark_alerts.webhooks.retry_schedule import Outcome, OutcomeKind, failure, outcome_of_status

TIMEOUT_S: Final = 15.0  # of an attempt, from the lookup to the status
_BODY_S: Final = 1.0  # how long the rest of an answer may take after the status
_BODY_BYTES_MAX: Final = 64 * 1024  # bytes of an answer that are read to keep its connection
_READ_BYTES_MAX: Final = 8 * 1024 * 1024  # of an answer that is asked for
_KEEPALIVE_S: Final = 4.0  # shorter than most servers' own, so that they don't close while a message is sent
_SLOW_S: Final = 1.0


class Exchange(NamedTuple):
    """An attempt, with what came back."""

    outcome: Outcome
    status: int = 0  # 0: none came
    body: bytes = b""  # of the answer, if it ended within limits
    is_unsent: bool = False  # whether no connection was made, so that the endpoint has seen nothing
    is_repeat: bool = False  # whether the body was posted twice, because a used connection had been closed


class AddressRefusedError(OSError):
    """The address may not be connected to."""


class _Resolver(AbstractResolver):
    """Looks up the one host of a webhook."""

    def __init__(self, lookups: Lookups, *, allow_private: bool) -> None:
        self._lookups = lookups
        self._allow_private = allow_private
        self._is_suspect = False

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[ResolveResult]:
        loop = asyncio.get_running_loop()
        began = loop.time()
        was_suspect, self._is_suspect = self._is_suspect, True
        found = await self._lookups.find(host, port, is_suspect=was_suspect)
        self._is_suspect = loop.time() - began > _SLOW_S
        results: list[ResolveResult] = []
        for kind, _, proto, _, address in found:
            if family not in (socket.AF_UNSPEC, kind) or kind not in (socket.AF_INET, socket.AF_INET6):
                continue
            ip = address[0]
            if kind == socket.AF_INET6 and len(address) > 3 and address[3] and "%" not in ip:
                ip = f"{ip}%{address[3]}"
            check_address(ip, allow_private=self._allow_private)
            results.append(
                ResolveResult(
                    hostname=host,
                    host=ip,
                    port=port,
                    family=kind,
                    proto=proto,
                    flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV,
                )
            )
        if not results:
            raise OSError(f"{host} has no address")
        return results

    async def close(self) -> None:
        """Do nothing: the resolver has nothing to close."""


def check_address(address: str, *, allow_private: bool) -> None:
    """Refuse an address that isn't public.

    Raises:
        AddressRefusedError: the address isn't public.
    """
    if not allow_private and not is_public(address):
        raise AddressRefusedError(f"the address {address} is not public")


class _Attempt:
    """The state of a running request."""

    __slots__ = ("answer", "is_reused")

    def __init__(self) -> None:
        self.is_reused = False  # whether the request went over a connection that had been used before
        self.answer = StatusReader()  # reads the answer's status


_ATTEMPT: Final[contextvars.ContextVar[_Attempt]] = contextvars.ContextVar("attempt")


class _Connection(ResponseHandler):
    """The HTTP client's protocol, which also passes an answer's bytes to the attempt."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop)
        self._answer = StatusReader()

    def set_response_params(self, **options: Any) -> None:
        """Note the attempt whose task is about to send a request."""
        self._answer = _ATTEMPT.get().answer
        super().set_response_params(**options)

    def data_received(self, data: bytes) -> None:
        """Take received bytes."""
        self._answer.feed(data)
        super().data_received(data)


def _make_connection(loop: asyncio.AbstractEventLoop) -> ResponseHandler:
    return _Connection(loop)


class _Connector(aiohttp.TCPConnector):
    """Makes `_Connection`s."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._factory = functools.partial(_make_connection, asyncio.get_running_loop())


async def _on_reuse(session: aiohttp.ClientSession, context: Any, params: Any) -> None:  # noqa: ARG001
    context.trace_request_ctx.is_reused = True


class HttpSender:
    """Posts to one URL. Call `close` at the end.

    Args:
        url: a checked URL.
        lookups: the process's lookups.
        allow_private: whether to connect to any address.
        connections: the largest number of connections at one time.
        timeout_s: the longest time for an attempt.
    """

    def __init__(
        self,
        url: str,
        lookups: Lookups,
        *,
        allow_private: bool,
        connections: int,
        timeout_s: float = TIMEOUT_S,
    ) -> None:
        self._url = yarl.URL(url)
        self._lookups = lookups
        self._allow_private = allow_private
        self._connections = connections
        self._timeout_s = timeout_s
        self._session: aiohttp.ClientSession | None = None  # made at the first use

    async def read(self, path: str, headers: dict[str, str]) -> Exchange:
        """Get something else from the same server. `path` begins with a slash, and may have a query.

        An answer that isn't read to its end has the status 0.
        """
        assert path.startswith("/"), "only a path stays with the server"
        _ATTEMPT.set(_Attempt())
        url = yarl.URL(f"{self._url.origin()}{path}", encoded=True)
        try:
            async with asyncio.timeout(self._timeout_s):
                request = self._opened().get(
                    url, headers=headers, allow_redirects=False, trace_request_ctx=_ATTEMPT.get()
                )
                async with request as response:
                    content = bytearray()
                    async for chunk in response.content.iter_any():
                        content += chunk
                        if len(content) > _READ_BYTES_MAX:
                            response.close()
                            return Exchange(failure(OutcomeKind.CONNECTION, "the answer is too long"))
                    retry_after = response.headers.get("retry-after", "")
                    return Exchange(
                        outcome_of_status(response.status, retry_after), response.status, bytes(content)
                    )
        except (aiohttp.ClientError, OSError, ValueError, RuntimeError) as error:
            return Exchange(self._outcome_of(error))

    async def post(self, headers: dict[str, str], body: bytes) -> Outcome:
        """Post a body once.

        A failure is an outcome, too, and nothing that follows a status changes the outcome.
        """
        return (await self.exchange(headers, body)).outcome

    async def exchange(self, headers: dict[str, str], body: bytes) -> Exchange:
        """Do what `post` does, and return the answer as well."""
        attempt = _Attempt()
        is_repeat = False
        try:
            async with asyncio.timeout(self._timeout_s) as deadline:
                try:
                    return await self._post(headers, body, attempt, deadline)
                except aiohttp.ServerDisconnectedError, aiohttp.ClientOSError, ConnectionError:
                    if attempt.answer.status or not attempt.is_reused:
                        raise
                # The endpoint closed an idle connection at the moment when it was used again.
                attempt, is_repeat = _Attempt(), True
                answer = await self._post(headers, body, attempt, deadline)
                return answer._replace(is_repeat=True)
        except (
            aiohttp.ClientError,
            OSError,
            ValueError,
            RuntimeError,
        ) as error:  # a TimeoutError is an OSError
            status = attempt.answer.status
            if status:
                return Exchange(outcome_of_status(status), status, is_repeat=is_repeat)
            # Only these errors come before the request is sent.
            is_unsent = isinstance(
                error, aiohttp.ClientConnectorError | aiohttp.ClientConnectorCertificateError
            )
            return Exchange(self._outcome_of(error), is_unsent=is_unsent, is_repeat=is_repeat)

    def _outcome_of(self, error: Exception) -> Outcome:
        """Return the outcome of an attempt that got no answer."""
        if isinstance(error, aiohttp.ClientConnectorCertificateError):
            return failure(OutcomeKind.CONNECTION, f"its certificate is not valid: {error.certificate_error}")
        if isinstance(error, TimeoutError):
            return failure(OutcomeKind.TIMEOUT, f"no answer within {self._timeout_s:g} s")
        refused = _refusal_in(error)
        if refused is not None:
            return failure(OutcomeKind.ADDRESS, str(refused))
        # Errors about answers have the URL, and receivers' URLs may have a secret in them.
        said = error.message if isinstance(error, aiohttp.ClientResponseError) else error
        return failure(OutcomeKind.CONNECTION, f"{type(error).__name__}: {said}")

    async def _post(
        self, headers: dict[str, str], body: bytes, attempt: _Attempt, deadline: asyncio.Timeout
    ) -> Exchange:
        _ATTEMPT.set(attempt)
        request = self._opened().post(
            self._url, data=body, headers=headers, allow_redirects=False, trace_request_ctx=attempt
        )
        async with request as response:
            deadline.reschedule(None)  # the status has come; the answer's rest has its own limit
            outcome = outcome_of_status(response.status, response.headers.get("retry-after", ""))
            content = await _read_to_end(response)
            if content is None:
                response.close()
            return Exchange(outcome, response.status, content or b"")

    def _opened(self) -> aiohttp.ClientSession:
        if self._session is not None:
            return self._session
        trace = aiohttp.TraceConfig()
        trace.on_connection_reuseconn.append(_on_reuse)
        connector = _Connector(
            limit=self._connections,
            # Lookups are cached for no time, but simultaneous connections share one. So a name whose server
            # is silent holds one thread, however many messages wait for it.
            use_dns_cache=True,
            ttl_dns_cache=0,
            resolver=_Resolver(self._lookups, allow_private=self._allow_private),
            keepalive_timeout=_KEEPALIVE_S,
            socket_factory=self._make_socket,
        )
        self._session = aiohttp.ClientSession(
            connector=connector,
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            trust_env=False,
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=None),  # `post` limits the whole attempt
            trace_configs=[trace],
        )
        return self._session

    def _make_socket(self, info: AddressInfo) -> socket.socket:
        """Make the socket for an address that is about to be connected to.

        This is the last check of the address.
        """
        family, kind, proto, _, address = info
        check_address(str(address[0]), allow_private=self._allow_private)
        return socket.socket(family, kind, proto)

    async def close(self) -> None:
        """Close the connections."""
        if self._session is not None:
            await self._session.close()
            self._session = None


async def _read_to_end(response: aiohttp.ClientResponse) -> bytes | None:
    """Return a response's body; None if it doesn't end within limits: its connection is then unusable."""
    content = bytearray()
    try:
        async with asyncio.timeout(_BODY_S):
            async for chunk in response.content.iter_any():
                content += chunk
                if len(content) > _BODY_BYTES_MAX:
                    return None
    except Exception:  # a timeout, a broken connection or a malformed chunk doesn't matter after the status
        return None
    return bytes(content)


def _refusal_in(error: BaseException) -> AddressRefusedError | None:
    """Return the refusal that caused an error, however deeply it is wrapped."""
    seen: set[int] = set()
    queue: list[BaseException | None] = [error]
    while queue:
        one = queue.pop()
        if one is None or id(one) in seen:
            continue
        seen.add(id(one))
        if isinstance(one, AddressRefusedError):
            return one
        queue += [one.__cause__, one.__context__, getattr(one, "os_error", None)]
    return None
