"""Wraps each attempt at a model call in a reservation.

The hook is `send` of the httpx client through which OpenAI's and Anthropic's clients make their attempts.

The SDK imports none of these libraries: the classes that it has to extend are those of the objects that it
gets.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, Final, NoReturn, Protocol, TypeVar, cast

from tallymark.limits.reservation_calls import AsyncReservationCalls
from tallymark.models.calls import MeterOptions, ModelCall
from tallymark.models.requests import is_metered, read_request
from tallymark_protocol.errors import InvalidRequestError, TallymarkError

T = TypeVar("T")

_PROVIDER_ERRORS: Final = (("openai", "OpenAIError"), ("anthropic", "AnthropicError"))
_NO_WEBSOCKETS: Final = "tallymark://a-metered-client-opens-no-websockets"


class Waiter(Protocol):
    """A blocking client."""

    def _wait(self, work: Coroutine[Any, Any, T], *, start: bool = False) -> T: ...

    def _queue(self, queue: Callable[[], Coroutine[Any, Any, None] | None]) -> None: ...


def metered(provider: T, client: AsyncReservationCalls, waiter: Waiter | None, options: MeterOptions) -> T:
    """Return a copy of a provider's client whose requests are metered. It shares the original's connections.

    Raises:
        InvalidRequestError: it is no such client, or only one of the two clients is asynchronous.
    """
    original: Any = provider
    http = getattr(original, "_client", None)
    if not hasattr(original, "with_options") or not hasattr(http, "build_request"):
        raise InvalidRequestError(
            f"meter takes a client of OpenAI or Anthropic, not {type(provider).__name__}"
        )
    if isinstance(http, _Hook):
        raise InvalidRequestError("this client is metered already, and its calls would count twice")
    if inspect.iscoroutinefunction(getattr(http, "send", None)) != (waiter is None):
        needed = "a Client" if waiter is None else "an AsyncClient"
        raise InvalidRequestError(f"{type(provider).__name__} is metered by {needed} of Tallymark")
    hooked = object.__new__(
        _extended(_AsyncHook if waiter is None else _BlockingHook, cast("Any", type(http)))
    )
    hooked.__dict__.update(vars(http), _original=http, _meter=client, _waiter=waiter, _meter_options=options)
    closed = {"websocket_base_url": _NO_WEBSOCKETS} if hasattr(original, "websocket_base_url") else {}
    found: T = original.with_options(http_client=hooked, **closed)
    return found


@functools.cache
def _extended(own: type, *foreign: type) -> Any:
    return type(own.__name__, (own, *foreign), {"__module__": own.__module__})


class _Refusal:
    """A response whose first use raises an error of Tallymark, which is also one of the providers' own.

    Their clients take an error from `send` for a lost connection, and retry. Newer ones do so while they read
    the response too, unless the error is their own.
    """

    def __init__(self, error: TallymarkError) -> None:
        bases = [getattr(sys.modules[name], base) for name, base in _PROVIDER_ERRORS if name in sys.modules]
        kind = _error_class(cast("Any", type(error)), *bases)
        self._error: TallymarkError = kind.__new__(kind, *error.args)
        self._error.__dict__.update(vars(error))
        self._error.__cause__ = error.__cause__

    def __getattr__(self, _: str) -> NoReturn:
        raise self._error


@functools.cache
def _error_class(own: type[TallymarkError], *foreign: type) -> Any:
    def reduced(error: TallymarkError) -> tuple[Any, ...]:  # as a class that another process can import
        rebuild, (_, *state) = own.__reduce__(error)
        return rebuild, (own, *state)

    return type(own.__name__, (own, *foreign), {"__module__": own.__module__, "__reduce__": reduced})


class _Hook:
    """An httpx client that sends through another one."""

    _original: Any
    _meter: AsyncReservationCalls
    _waiter: Any
    _meter_options: MeterOptions

    def __del__(self) -> None:
        """Leave the connections to the original."""

    def _call_of(self, request: Any) -> ModelCall | None:
        """Return the call that a request makes; None if it isn't metered. Raises InvalidRequestError."""
        options, path = self._meter_options, request.url.path
        if not options.require_account and options.payer() is None:
            return None
        if not is_metered(request.method, path) or (payer := options.payer()) is None:
            return None
        found = read_request(request.url.host, path, getattr(request, "_content", b""))
        if request.headers.get("authorization", "").startswith("AWS4"):  # the signature covers the body
            found = found._replace(body=None)
        return ModelCall(self._meter, options, payer, found)


def _asking_for_count(request: Any, call: ModelCall) -> Any:
    if call.counted_body is None:
        return request
    headers = [(name, value) for name, value in request.headers.raw if name.lower() != b"content-length"]
    return type(request)(
        request.method,
        request.url,
        headers=headers,
        content=call.counted_body,
        extensions=request.extensions,
    )


def _note_failure(call: ModelCall, error: BaseException) -> None:
    """Note why no response has come.

    The provider goes on working if the caller has given up, and not if the connection has failed.
    """
    call.tally.is_billed = not isinstance(error, Exception) or type(error).__name__ == "ReadTimeout"


def _is_stream(response: Any, call: ModelCall) -> bool:
    """Note a response's status, and return whether its events are still to be read."""
    call.tally.is_billed = response.is_success
    return bool(response.is_success and "text/event-stream" in response.headers.get("content-type", ""))


def _tap(response: Any, own: type, base: str, call: ModelCall, waiter: Any) -> None:
    """Have a response's events pass through a call's tally, decompressed."""
    source = copy.copy(response)  # which is as if it were closed, and has no stream
    source.__dict__.update(vars(response), headers=response.headers.copy())
    for name in ("content-encoding", "content-length"):
        response.headers.pop(name, None)
    vars(response).pop("_content", None)  # a mock's response is read already
    vars(response).pop("_decoder", None)
    response.is_closed = response.is_stream_consumed = False
    foreign = getattr(sys.modules[type(response).__module__.partition(".")[0]], base)
    response.stream = _extended(own, foreign)(source, call, waiter)
    call.is_read = False


class _BlockingHook(_Hook):
    def send(self, request: Any, *, stream: bool = False, **options: Any) -> Any:
        try:
            if (call := self._call_of(request)) is not None:
                self._waiter._wait(call.reserve(), start=True)
        except TallymarkError as error:
            return _Refusal(error)
        if call is None:
            return self._original.send(request, stream=stream, **options)
        with contextlib.ExitStack() as ends:
            ends.callback(_end, call, self._waiter)
            try:
                response = self._original.send(_asking_for_count(request, call), stream=True, **options)
            except BaseException as error:
                _note_failure(call, error)
                raise
            ends.callback(response.close)
            if not _is_stream(response, call):
                content = response.read()
                if response.is_success:
                    call.tally.read_body(content)
                return response
            _tap(response, _BlockingEvents, "SyncByteStream", call, self._waiter)
            if not stream:
                response.read()
            ends.pop_all()
            return response


class _AsyncHook(_Hook):
    async def send(self, request: Any, *, stream: bool = False, **options: Any) -> Any:
        try:
            if (call := self._call_of(request)) is not None:
                await call.reserve()
        except TallymarkError as error:
            return _Refusal(error)
        if call is None:
            return await self._original.send(request, stream=stream, **options)
        async with contextlib.AsyncExitStack() as ends:
            ends.push_async_callback(_end_async, call)
            try:
                response = await self._original.send(_asking_for_count(request, call), stream=True, **options)
            except BaseException as error:
                _note_failure(call, error)
                raise
            ends.push_async_callback(response.aclose)
            if not _is_stream(response, call):
                content = await response.aread()
                if response.is_success:
                    call.tally.read_body(content)
                return response
            _tap(response, _AsyncEvents, "AsyncByteStream", call, None)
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
        self._call.is_read = True
        try:
            yield
        except BaseException:
            self._end_now()
            raise
        finally:
            self._call.is_read = False
            self._call.reads += 1


class _BlockingEvents(_Events):
    def __iter__(self) -> Iterator[bytes]:
        data = None
        while data != b"":
            with self._reading():
                data = next(self._chunks, b"")
            if events := self._call.tally.read_stream(data):
                yield events

    def close(self) -> None:
        try:
            self._source.close()
        finally:
            _end(self._call, self._waiter)


class _AsyncEvents(_Events):
    async def __aiter__(self) -> AsyncIterator[bytes]:
        data = None
        while data != b"":
            with self._reading():
                data = await anext(self._chunks, b"")
            if events := self._call.tally.read_stream(data):
                yield events

    async def aclose(self) -> None:
        try:
            await self._source.aclose()
        finally:
            await _end_async(self._call)
