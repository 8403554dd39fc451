"""The context that says which account pays for model calls.

Tasks and `asyncio.to_thread` copy context variables, and Python's threads and pools don't. So the first
`billed_to` extends `ThreadPoolExecutor.submit` and `Thread.start` to pass this one variable on.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from contextvars import ContextVar, Token
from typing import Any, Final, TypeVar

import msgspec

from tallymark.connections.account_numbers import Account
from tallymark.limits.reservations import usage_of
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.rules.model_calls import ESTIMATED, MODEL, PRICED_AS

T = TypeVar("T")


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
    if own := properties.keys() & {MODEL, PRICED_AS, ESTIMATED}:
        raise InvalidRequestError(f"each model call sets the property {min(own)!r} itself")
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


def _call_with(value: tuple[Payer, bool] | None, work: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    token = _current.set(value)
    try:
        return work(*args, **kwargs)
    finally:
        _current.reset(token)


@functools.cache
def _follow_threads() -> None:
    submit: Callable[..., Any] = ThreadPoolExecutor.submit
    start = threading.Thread.start

    @functools.wraps(submit)
    def submit_with_payer(pool: Any, work: Any, /, *args: Any, **kwargs: Any) -> Any:
        if (value := _current.get()) is None or type(pool).__name__ == "InterpreterPoolExecutor":
            return submit(pool, work, *args, **kwargs)
        # A worker that this call starts must not keep the payer.
        return _call_with(None, submit, pool, functools.partial(_call_with, value, work), *args, **kwargs)

    @functools.wraps(start)
    def start_with_payer(thread: Any) -> None:
        if (value := _current.get()) is not None:
            thread.run = functools.partial(_call_with, (value[0], True), thread.run)
        start(thread)

    ThreadPoolExecutor.submit = submit_with_payer  # type: ignore[method-assign]
    threading.Thread.start = start_with_payer  # type: ignore[method-assign,assignment]
