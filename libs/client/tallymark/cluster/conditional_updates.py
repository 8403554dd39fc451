"""Compare-and-set updates: read the state, send a change that is conditional on it, and retry on conflict.

The request names the state that it was based on, and the service refuses it in any other state. A request
that arrives after its caller timed out therefore can't undo a newer change. While the caller is still
waiting, the update is retried against the newer state, so two concurrent updates apply one after the other.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from typing import Any

from tallymark.connections.calls import AsyncCalls
from tallymark.connections.gateways import Role, backoff_seconds, details_repeated
from tallymark_protocol.errors import ErrorCode, NotFoundError, TallymarkError, UnavailableError
from tallymark_protocol.messages import Message

Ask = Callable[[Message, type[Any]], Awaitable[Any]]
"""Sends a call within the change's timeout, and returns the answer."""


async def change[T](
    client: AsyncCalls,
    attempt: Callable[[Ask], Awaitable[T]],
    timeout: float | None,
    *,
    role: Role = "ingest",
) -> T:
    """Carry out a change; again, where somebody else has changed meanwhile what `attempt` has read.

    Raises:
        UnavailableError: others kept changing it until the timeout.
    """
    loop = client._ready()
    deadline = client._deadline(timeout)

    async def ask(message: Message, kind: type[Any]) -> Any:
        return await client._gateways.call(message, kind, deadline, role=role)

    changed: TallymarkError | None = None  # the answer to the try before
    for tries in itertools.count(1):
        try:
            return await attempt(ask)
        except TallymarkError as error:
            pause = backoff_seconds(tries, client._rng)
            if changed is not None and error.code == ErrorCode.TIMEOUT:
                # The deadline cut this try short, and doesn't hide why there was one.
                message = f"{error.message}: {changed.message}"
                raise UnavailableError(message, code=ErrorCode.TIMEOUT) from error
            if error.code != ErrorCode.CHANGED:
                raise
            changed = error
            if loop.time() + pause >= deadline:
                raise UnavailableError(error.message, code=ErrorCode.CHANGED) from error
        await asyncio.sleep(pause)
    raise AssertionError("the loop ends by itself")


async def delete(ask: Ask, message: Message, kind: type[Any]) -> bool:
    """Send a deletion. It is no error where an earlier try took effect, and its answer was lost.

    Return whether the answer says that the continuous backup lacks the deletion.
    """
    try:
        return getattr(await ask(message, kind), "lacks_backup", False)
    except NotFoundError as error:
        if not details_repeated(error):
            raise
        return bool(error.details.get("lacks_backup"))
