"""Decorators that derive blocking methods from asynchronous methods.

A derived method keeps the name, parameters and docstring of the asynchronous method, so that readers, editors
and type checkers see the same signature.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from types import GenericAlias
from typing import Any, Concatenate, Final, get_args, get_type_hints

from tallymark.connections.amounts import CALLER

_PAGE: Final = 1_000  # items of an iteration that are fetched at once


class BlockingCalls:
    """An object with the methods of an asynchronous one, which it runs on the client's own thread."""

    _async: Any

    def __init_subclass__(cls) -> None:
        """Have derived methods say to which class they belong."""
        super().__init_subclass__()
        for name, value in vars(cls).items():
            if inspect.isfunction(value) and hasattr(value, "__wrapped__"):
                value.__qualname__ = f"{cls.__qualname__}.{name}"

    def _wait[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the client's own thread, and wait for it."""
        raise NotImplementedError

    def _is_running(self) -> bool:
        """Whether the client has such a thread now."""
        raise NotImplementedError

    def _begin[**P, T](
        self, method: Callable[Concatenate[Any, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call an asynchronous method, which runs nothing yet."""
        try:
            return method(self._async, *args, **kwargs)
        except TypeError as error:
            called, wrong = method.__qualname__, str(error)
            if not wrong.startswith(f"{called}() "):
                raise
            # Wrong arguments: the message names the method that the program has called.
            raise TypeError(f"{type(self).__qualname__}.{method.__name__}{wrong[len(called) :]}") from None

    def _iterate[T](self, items: AsyncIterator[T], count: int = _PAGE) -> Iterator[T]:
        """Iterate over what an asynchronous iterator has.

        Only a page costs a switch of threads, not every item.
        """
        while page := self._wait(_take(items, count)):
            yield from page
            if len(page) < count:
                return


class Namespace(BlockingCalls):
    """A group of related calls of a `Client`. The calls run on the client's background thread."""

    def __init__(self, client: BlockingCalls, part: object) -> None:
        self._client = client
        self._async = part

    def _wait[T](self, work: Coroutine[Any, Any, T]) -> T:
        return self._client._wait(work)

    def _is_running(self) -> bool:
        return self._client._is_running()


def blocking[**P, T](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """Make a method that waits for the result of an asynchronous one."""

    def call(self: BlockingCalls, /, *args: P.args, **kwargs: P.kwargs) -> T:
        frame = getattr(inspect.currentframe(), "f_back", None)
        token = CALLER.set(frame and (frame.f_code.co_filename, frame.f_lineno, frame.f_globals))
        try:
            return self._wait(self._begin(method, *args, **kwargs))
        finally:
            CALLER.reset(token)

    _dress(call, method, method.__annotations__["return"])
    return call


def iterating[**P, T](
    method: Callable[Concatenate[Any, P], AsyncIterator[T]],
) -> Callable[Concatenate[Any, P], Iterator[T]]:
    """Make a method that returns an iterator of one that returns an asynchronous iterator."""

    def call(self: BlockingCalls, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        count: Any = kwargs.get("page_size", _PAGE)
        return self._iterate(self._begin(method, *args, **kwargs), count)

    _dress(call, method, GenericAlias(Iterator, get_args(get_type_hints(method)["return"])))
    return call


def direct[**P, T](method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    """Make a method that calls a plain method of the asynchronous object, on the caller's thread."""

    def call(self: BlockingCalls, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._begin(method, *args, **kwargs)

    _dress(call, method, get_type_hints(method)["return"])
    return call


def like[**P, T](
    method: Callable[Concatenate[Any, P], Any],
) -> Callable[[Callable[..., T]], Callable[Concatenate[Any, P], T]]:
    """Give a hand-written method the name, the parameters and the docstring of an asynchronous method."""

    def dress(own: Callable[..., T]) -> Callable[Concatenate[Any, P], T]:
        _dress(own, method, get_type_hints(own)["return"])
        return own

    return dress


def _dress(own: Any, method: Callable[..., Any], returned: object) -> None:
    """Have a blocking method look like an asynchronous one that returns something else."""
    # Programs that read the types look for their names in `__module__`.
    functools.update_wrapper(own, method, assigned=("__module__", "__name__", "__doc__"))
    own.__annotations__ = {**method.__annotations__, "return": returned}
    # Parameters that begin with an underscore are for the services of this project, which have no blocking
    # client.
    internal = [name for name in own.__annotations__ if name[0] == "_"]
    # Other signatures are found by `__wrapped__` when somebody asks: to make them takes time in each
    # `import tallymark`.
    if internal or returned != method.__annotations__["return"]:
        shown = inspect.signature(method)
        parameters = [one for name, one in shown.parameters.items() if name not in internal]
        own.__signature__ = shown.replace(parameters=parameters, return_annotation=returned)


async def _take[T](items: AsyncIterator[T], count: int) -> list[T]:
    """Return up to `count` items; fewer only at the end."""
    taken: list[T] = []
    async for item in items:
        taken.append(item)
        if len(taken) >= count:
            break
    return taken
