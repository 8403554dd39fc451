"""Wraps each attempt at a model call in a reservation.

The hook is `send` of the httpx client through which a provider's client makes its attempts.

The SDK imports none of these libraries: the classes that it has to extend are those of the objects that it
gets.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, Final, NamedTuple, NoReturn, Protocol, cast

from tallymark.connections.calls import closed
from tallymark.limits.reservation_calls import AsyncReservationCalls
from tallymark.models.calls import MeterOptions, ModelCall
from tallymark.models.requests import is_metered, read_request
from tallymark.models.strict_servers import REFUSALS, StrictServers
from tallymark_protocol.errors import InvalidRequestError, TallymarkError

_PROVIDER_ERRORS: Final = (("openai", "OpenAIError"), ("anthropic", "AnthropicError"))
_SENDING_METHODS: Final = frozenset({"send", "request", "stream", "post"})


class Waiter(Protocol):
    """A blocking client."""

    def _wait[T](self, work: Coroutine[Any, Any, T], *, start: bool = False) -> T: ...

    def _queue(self, queue: Callable[[], Coroutine[Any, Any, None] | None]) -> None: ...


class Meter(NamedTuple):
    """The client of Tallymark that meters a provider's client, and the arguments of `meter`."""

    client: AsyncReservationCalls
    waiter: Waiter | None
    options: MeterOptions
    strict_servers: StrictServers

    @property
    def is_async(self) -> bool:
        """Whether the client is an `AsyncClient`."""
        return self.waiter is None


def hooked(http: Any, meter: Meter) -> Any:
    """Return an httpx client that meters its requests, and sends them through the given client.

    Raises:
        InvalidRequestError: the given client is metered itself.
    """
    if is_hooked(http):
        raise InvalidRequestError("this client is metered already, and its calls would count twice")
    hook = _AsyncHook if is_asynchronous(http) else _BlockingHook
    found = object.__new__(extended(hook, cast("Any", type(http))))
    # A method that was patched on the original would bypass the hook.
    state = {name: value for name, value in vars(http).items() if name not in _SENDING_METHODS}
    vars(found).update(state, _original=http, _meter=meter, _httpx=library_of(http))
    return found


def is_hooked(http: Any) -> bool:
    """Return whether an httpx client is metered."""
    return isinstance(http, _Hook)


def library_of(http: Any) -> Any:
    """Return the module of an HTTP client: httpx, or its fork httpx2. Raises TypeError."""
    for kind in type(http).__mro__:
        if (name := kind.__module__.partition(".")[0]) in {"httpx", "httpx2"}:
            return sys.modules[name]
    raise TypeError(f"{type(http).__name__} is no client of httpx")


def is_asynchronous(http: Any) -> bool:
    """Return whether an httpx client is an `AsyncClient`."""
    return hasattr(http, "aclose")


@functools.cache
def extended(own: type, foreign: type) -> Any:
    """Return a subclass of another library's class with the methods of `own`."""
    return type(foreign.__name__, (own, foreign), {"__module__": own.__module__})


class _Refusal:
    """A response whose first use raises an error of Tallymark, which is also one of the providers' own.

    Their clients take an error from `send` for a lost connection, and retry. Newer ones do so while they read
    the response too, unless the error is their own.
    """

    def __init__(self, error: TallymarkError) -> None:
        self._error = _as_providers_error(error)

    def __getattr__(self, _: str) -> NoReturn:
        raise self._error


def _as_providers_error(error: TallymarkError) -> TallymarkError:
    bases = [getattr(sys.modules[name], base) for name, base in _PROVIDER_ERRORS if name in sys.modules]
    kind = _error_class(cast("Any", type(error)), *bases)
    found: TallymarkError = kind.__new__(kind, *error.args)
    vars(found).update(vars(error))
    found.__cause__ = error.__cause__
    return found


@functools.cache
def _error_class(own: type[TallymarkError], *foreign: type) -> Any:
    def reduced(error: TallymarkError) -> tuple[Any, ...]:  # as a class that another process can import
        rebuild, (_, *state) = own.__reduce__(error)
        return rebuild, (own, *state)

    return type(own.__name__, (own, *foreign), {"__module__": own.__module__, "__reduce__": reduced})


class _Hook:
    """An httpx client that sends through another one."""

    _original: Any
    _meter: Meter
    _httpx: Any  # the module

    def __del__(self) -> None:
        """Leave the connections to the original."""

    def _call_of(self, request: Any) -> ModelCall | None:
        """Return the call that a request makes; None if it isn't metered. Raises InvalidRequestError."""
        meter = self._meter
        if not _is_metered(request) or (payer := meter.options.payer()) is None:
            return None
        if is_asynchronous(self) != meter.is_async:  # Google's client has both kinds
            needed = "a Client" if meter.is_async else "an AsyncClient"
            raise InvalidRequestError(
                f"this half of the provider's client is metered by {needed} of Tallymark"
            )
        content = request.read() if isinstance(request.stream, self._httpx.ByteStream) else b""
        found = read_request(request.url.host, _path_of(request), content)
        return ModelCall(meter.client, meter.options, payer, found)

    def _checked_redirects(self, request: Any, options: dict[str, Any]) -> int:
        """Return how many redirects the hook follows itself, because a free `POST` may lead to a model."""
        if not isinstance(follows := options.get("follow_redirects"), bool):
            follows = self._original.follow_redirects
        is_free_post = request.method.upper() == "POST" and not _is_metered(request)
        return self._original.max_redirects if follows and is_free_post else 0

    def _asking_for_count(self, request: Any, call: ModelCall) -> Any:
        """Return the request to send first: with the server's additions, where those are possible."""
        body, call.counted_body = call.counted_body, None
        if (
            body is None
            or request.headers.get("authorization", "").startswith("AWS4")  # the signature covers the body
            or self._meter.strict_servers.has(_server_of(request, call), call.now_ns())
        ):
            return request
        call.tally.hides_count = True
        headers = [(name, value) for name, value in request.headers.raw if name.lower() != b"content-length"]
        return self._httpx.Request(
            request.method, request.url, headers=headers, content=body, extensions=request.extensions
        )

    def _note_repeat(self, request: Any, response: Any, call: ModelCall) -> None:
        """Note the response to a request that was repeated without the additions."""
        call.tally.hides_count = False
        if response.is_success and call.is_plain_stream:
            self._meter.strict_servers.add(_server_of(request, call), call.now_ns())

    def _tapped(self, source: Any, call: ModelCall) -> Any:
        """Return a response whose events pass through a call's tally, decompressed."""
        httpx, headers = self._httpx, source.headers.copy()
        for name in ("content-encoding", "content-length"):
            headers.pop(name, None)
        kind = (
            extended(_AsyncEvents, httpx.AsyncByteStream)
            if self._meter.is_async
            else extended(_BlockingEvents, httpx.SyncByteStream)
        )
        events = kind(source, call, self._meter.waiter)
        kept = {
            name: getattr(source, name) for name in ("request", "extensions", "history", "default_encoding")
        }
        response = httpx.Response(source.status_code, headers=headers, stream=events, **kept)
        events.response = weakref.ref(response)
        call.idle_since_ns = call.now_ns()
        return response


def _path_of(request: Any) -> str:
    """Return the path as it is sent: the name of a model may have an escaped slash."""
    return str(request.url.raw_path.partition(b"?")[0], "ascii")


def _is_metered(request: Any) -> bool:
    return is_metered(request.method, _path_of(request))


def _server_of(request: Any, call: ModelCall) -> str:
    """Return a request's address and model. A router has another server behind each model."""
    return f"{request.url.copy_with(query=None)} {call.model}"


@contextlib.contextmanager
def _awaiting_response(call: ModelCall) -> Iterator[None]:
    """Note why no response has come.

    The provider goes on working if the caller has given up, and not if the connection has failed.
    """
    try:
        yield
    except BaseException as error:
        call.tally.is_billed = not isinstance(error, Exception) or type(error).__name__ == "ReadTimeout"
        raise


def _is_stream(response: Any, call: ModelCall) -> bool:
    """Note a response's status, and return whether the caller gets its body piece by piece."""
    call.tally.is_billed = response.is_success
    has_events = call.asks_for_stream or "stream" in response.headers.get("content-type", "").lower()
    return bool(response.is_success and has_events)


def _counted(response: Any, call: ModelCall) -> Any:
    """Return a response that was read whole, unless it has come too late to be billed."""
    if not response.is_success:
        return response
    call.tally.read_body(response.content)
    return _Refusal(closed()) if call.is_cut_off else response


class _BlockingHook(_Hook):
    def send(self, request: Any, *, stream: bool = False, **options: Any) -> Any:
        send, waiter = self._original.send, cast("Waiter", self._meter.waiter)
        for _ in range(self._checked_redirects(request, options)):
            response = send(request, stream=stream, **{**options, "follow_redirects": False})
            if response.next_request is None:
                return response
            response.close()
            request, options["auth"] = response.next_request, None  # httpx has chosen its credentials
            if _is_metered(request):
                break
        try:
            if (call := self._call_of(request)) is not None:
                waiter._wait(call.reserve(), start=True)
        except TallymarkError as error:
            return _Refusal(error)
        if call is None:
            return send(request, stream=stream, **options)
        with contextlib.ExitStack() as ends:
            ends.callback(_end, call, waiter)
            with _awaiting_response(call):
                first = self._asking_for_count(request, call)
                response = send(first, stream=True, **options)
                if first is not request and response.status_code in REFUSALS:
                    response.close()
                    response = send(request, stream=True, **options)
                    self._note_repeat(request, response, call)
            ends.callback(response.close)
            if not _is_stream(response, call):
                response.read()
                return _counted(response, call)
            response = self._tapped(response, call)
            if not stream:
                response.read()
            ends.pop_all()
            return response


class _AsyncHook(_Hook):
    async def send(self, request: Any, *, stream: bool = False, **options: Any) -> Any:
        send = self._original.send
        for _ in range(self._checked_redirects(request, options)):
            response = await send(request, stream=stream, **{**options, "follow_redirects": False})
            if response.next_request is None:
                return response
            await response.aclose()
            request, options["auth"] = response.next_request, None  # httpx has chosen its credentials
            if _is_metered(request):
                break
        try:
            if (call := self._call_of(request)) is not None:
                await call.reserve()
        except TallymarkError as error:
            return _Refusal(error)
        if call is None:
            return await send(request, stream=stream, **options)
        async with contextlib.AsyncExitStack() as ends:
            ends.push_async_callback(_end_async, call)
            with _awaiting_response(call):
                first = self._asking_for_count(request, call)
                response = await send(first, stream=True, **options)
                if first is not request and response.status_code in REFUSALS:
                    await response.aclose()
                    response = await send(request, stream=True, **options)
                    self._note_repeat(request, response, call)
            ends.push_async_callback(response.aclose)
            if not _is_stream(response, call):
                await response.aread()
                return _counted(response, call)
            response = self._tapped(response, call)
            if not stream:
                await response.aread()
            ends.pop_all()
            return response


def _is_interrupted() -> bool:
    """Return whether a cancellation, Ctrl-C or the garbage collector is unwinding the caller.

    The caller then must not wait.
    """
    error = sys.exception()
    return error is not None and not isinstance(error, Exception)


def _end(call: ModelCall, waiter: Waiter) -> None:
    with contextlib.suppress(TallymarkError):  # a closed client has settled, and a full queue logs
        if _is_interrupted():
            call.end(can_wait=False)
        else:
            waiter._queue(lambda: call.end(can_wait=True))


async def _end_async(call: ModelCall) -> None:
    with contextlib.suppress(TallymarkError):
        if (settling := call.end(can_wait=not _is_interrupted())) is not None:
            await settling


class _Events:
    """The body of a streamed response."""

    response: weakref.ref[Any]  # that has this body

    def __init__(self, source: Any, call: ModelCall, waiter: Any) -> None:
        self._source = source
        self._call = call
        self._waiter = waiter
        self._chunks = source.aiter_bytes() if waiter is None else source.iter_bytes()

    def _end_now(self) -> None:
        with contextlib.suppress(TallymarkError):
            self._call.end(can_wait=False)

    __del__ = _end_now

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        self._call.idle_since_ns = None
        try:
            yield
        except BaseException:
            self._end_now()
            raise
        finally:
            self._call.idle_since_ns = self._call.now_ns()

    def _note_duration(self) -> None:
        with contextlib.suppress(RuntimeError):  # a mock's response has none
            if (response := self.response()) is not None:
                response.elapsed = self._source.elapsed


class _BlockingEvents(_Events):
    def __iter__(self) -> Iterator[bytes]:
        data = None
        while data != b"":
            with self._reading():
                data = b"" if self._call.is_cut_off else next(self._chunks, b"")
            if self._call.is_cut_off:
                self._source.close()
                raise _as_providers_error(closed())
            if events := self._call.tally.read_stream(data):
                yield events

    def close(self) -> None:
        try:
            self._source.close()
            self._note_duration()
        finally:
            _end(self._call, self._waiter)


class _AsyncEvents(_Events):
    async def __aiter__(self) -> AsyncIterator[bytes]:
        data = None
        while data != b"":
            with self._reading():
                data = b"" if self._call.is_cut_off else await anext(self._chunks, b"")
            if self._call.is_cut_off:
                await self._source.aclose()
                raise _as_providers_error(closed())
            if events := self._call.tally.read_stream(data):
                yield events

    async def aclose(self) -> None:
        try:
            await self._source.aclose()
            self._note_duration()
        finally:
            await _end_async(self._call)
