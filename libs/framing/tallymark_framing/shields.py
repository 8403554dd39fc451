"""Waiting for a future that several callers share, and that goes on when one of them gives up."""

from __future__ import annotations

import asyncio


def shield[T](shared: asyncio.Future[T]) -> asyncio.Future[T]:
    """Return a future with the outcome of `shared`. Cancelling it leaves `shared` alone.

    `asyncio.shield` logs a later error of `shared` as unhandled, even if other callers handle it.
    """
    if shared.done():
        return shared
    own: asyncio.Future[T] = shared.get_loop().create_future()

    def pass_on(_: object) -> None:
        if shared.cancelled():
            own.cancel()
            return
        error = shared.exception()
        if own.cancelled():
            return
        if error is None:
            own.set_result(shared.result())
        else:
            own.set_exception(error)

    def forget(_: object) -> None:
        if not shared.done():
            shared.remove_done_callback(pass_on)

    shared.add_done_callback(pass_on)
    own.add_done_callback(forget)
    return own
