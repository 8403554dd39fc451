"""The context that says which account pays for model calls.

Tasks and `asyncio.to_thread` copy context variables, and Python's threads and pools don't. So `billed_to`
extends `ThreadPoolExecutor.submit` and `Thread.start` to pass this one variable on.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from contextvars import ContextVar, Token
from importlib import import_module
from typing import Any, Final

import msgspec

from tallymark import hosts
from tallymark.connections.account_numbers import Account
from tallymark.limits.reservations import usage_of
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.rules.model_calls import check_own_properties

_NO_ACCOUNT: Final = "model calls in such threads have no account, unless they enter billed_to themselves"


class Payer(msgspec.Struct):
    """The arguments of one block of `billed_to`."""

    account: Account
    properties: dict[str, str]
    is_open: bool = True  # whether the block still runs
    is_stranded: bool = False  # whether it has ended in another context, and so stays set in its own


# The payer, and whether it holds only while its block runs.
_current: Final[ContextVar[tuple[Payer, bool] | None]] = ContextVar("tallymark.payer", default=None)


def billed_to(account: Account, /, **properties: str) -> AbstractContextManager[None]:
    """Return a context manager that names the account that pays for the model calls in its block.

    The account holds in the tasks that the block creates, and in the work that it submits to a
    `ThreadPoolExecutor`. In a `Thread` that the block starts, it holds until the block ends, because such a
    thread may go on to work for other accounts. An inner block replaces the account and all properties.

    Args:
        account: the account's name or number.
        **properties: those of the usage, by which caps count it.

    Raises:
        InvalidRequestError: the account is empty, or a property is invalid.
    """
    if isinstance(account, bool) or not isinstance(account, str | int) or account == "":
        raise InvalidRequestError(f"billed_to needs an account's name or number, not {account!r:.40}")
    check_own_properties(properties)
    usage_of({}, properties)
    _follow_threads()
    return _Block(account, properties)


class _Block:
    """The result of `billed_to`.

    It is no decorator, which would end before a coroutine or a generator begins.
    """

    def __init__(self, account: Account, properties: dict[str, str]) -> None:
        self._payer = Payer(account, properties)
        self._token: Token[tuple[Payer, bool] | None] | None = None

    def __enter__(self) -> None:
        if self._token is not None:
            raise InvalidRequestError("each block needs a call of billed_to of its own")
        self._token = _current.set((self._payer, False))

    def __exit__(self, *_: object) -> None:
        assert self._token is not None, "the block was entered"
        self._payer.is_open = False
        try:
            _current.reset(self._token)
        except ValueError:  # frameworks run the steps of a generator in different contexts
            self._payer.is_stranded = True


def current_payer() -> Payer | None:
    """Return the payer of the calling task or thread."""
    if (found := _current.get()) is None:
        return None
    payer, needs_block = found
    return None if payer.is_stranded or (needs_block and not payer.is_open) else payer


def keeping_payer(stream: Any) -> Any:
    """Return a stream whose requests have the caller's payer, whoever reads it.

    `stream` is an iterator, or an awaitable of an asynchronous iterator.
    """
    if (payer := current_payer()) is None:
        return stream
    return (_async_steps if isinstance(stream, Awaitable) else _steps)(stream, payer)


def _steps(stream: Any, payer: Payer) -> Iterator[Any]:
    items = iter(stream)
    while True:
        with _Block(payer.account, payer.properties):
            if (item := next(items, None)) is None:
                return
        yield item


async def _async_steps(stream: Any, payer: Payer) -> AsyncIterator[Any]:
    with _Block(payer.account, payer.properties):
        items = aiter(await stream)

    async def steps() -> AsyncIterator[Any]:
        try:
            while True:
                with _Block(payer.account, payer.properties):
                    if (item := await anext(items, None)) is None:
                        return
                yield item
        finally:
            if hasattr(items, "aclose"):
                await items.aclose()

    return steps()


def _call_with[T](
    value: tuple[Payer, bool] | None, work: Callable[..., T], /, *args: Any, **kwargs: Any
) -> T:
    token = _current.set(value)
    try:
        return work(*args, **kwargs)
    finally:
        _current.reset(token)


def _follow_threads() -> None:
    """Extend the methods that don't pass the payer on yet.

    Each block looks again: Datadog loads these modules a second time, OpenTelemetry gives `Timer` a `start`
    of its own, and a library that undoes its patch may undo ours.
    """
    for threads in {threading, import_module("threading")}:
        _extend(threads.Thread, "start", _start_with_payer)
        _extend(threads.Timer, "start", _start_with_payer)
    for pool in {ThreadPoolExecutor, import_module("concurrent.futures").ThreadPoolExecutor}:
        _extend(pool, "submit", _submit_with_payer)


def _extend(owner: object, name: str, extended: Callable[[Any], Any]) -> None:
    # Other libraries' wrappers have the attributes of what they wrap. Extending twice does no harm.
    if isinstance(owner, type) and getattr(getattr(owner, name, None), "passes_on", None) is not _current:
        with hosts.optional_hook(f"{owner.__name__}.{name}", _NO_ACCOUNT):
            method = extended(getattr(owner, name))
            method.passes_on = _current
            setattr(owner, name, method)


def _submit_with_payer[T](submit: Callable[..., T]) -> Callable[..., T]:
    @functools.wraps(submit)
    def submit_with_payer(pool: Any, /, *args: Any, **kwargs: Any) -> T:
        if (value := _current.get()) is None or not args or type(pool).__name__ == "InterpreterPoolExecutor":
            return submit(pool, *args, **kwargs)
        work = functools.partial(_call_with, value, args[0])
        # A worker that this call starts must not keep the payer.
        return _call_with(None, submit, pool, work, *args[1:], **kwargs)

    return submit_with_payer


def _start_with_payer[T](start: Callable[..., T]) -> Callable[..., T]:
    @functools.wraps(start)
    def start_with_payer(thread: Any, /, *args: Any, **kwargs: Any) -> T:
        if (value := _current.get()) is not None:
            with hosts.optional_hook("Thread.run", _NO_ACCOUNT):
                _give_payer(thread, value[0])
        return start(thread, *args, **kwargs)

    return start_with_payer


def _give_payer(thread: Any, payer: Payer) -> None:
    """Set the payer in a thread's own context.

    A note on the thread won't do: anyio's workers run other customers' requests, each in its own context.
    """
    run, is_assigned = thread.run, "run" in vars(thread)

    @functools.wraps(run)
    def run_with_payer(*_: object) -> Any:  # Sentry passes the thread, and Python doesn't
        if is_assigned:
            thread.run = run
        else:
            vars(thread).pop("run", None)  # breaks a reference cycle
        return _call_with((payer, True), run)

    thread.run = run_with_payer
