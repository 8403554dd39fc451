"""Reads all the time that retention has kept, for callers that look for usage and don't show a total."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.periods.boundaries import ALL_TIME, Period
from tallymark_protocol.periods.horizons import kept_since


async def in_kept_time[T](read: Callable[[Period], Awaitable[T]]) -> T:
    """Return a read of all time; where retention refuses that, of the time that it has kept.

    Raises as the read does.
    """
    try:
        return await read(ALL_TIME)
    except InvalidRequestError as error:
        if (kept_ns := kept_since(error)) is None:
            raise
    return await read(Period(kept_ns, ALL_TIME.end_ns))


async def unless_deleted[T](read: Awaitable[T]) -> T | None:
    """Return the answer of a read; None where it needs something that retention has deleted.

    Raises as the read does.
    """
    try:
        return await read
    except InvalidRequestError as error:
        if kept_since(error) is None:
            raise
        return None
