"""Delays the receipt of a chunk that changes grants, until the changes are forwarded to moved credits.

Every client sends a change of a grant as an event, so this module sees every change.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable
from contextlib import suppress

from tallymark_ingest.audit.chunks import changes_in
from tallymark_ingest.ingestion.own_chunks import Answer
from tallymark_ingest.operations.changed_grants import ChangedGrant
from tallymark_ingest.operations.moved_credits import MovedCredits
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.errors import RemoteProtocolError, TallymarkError, UnavailableError
from tallymark_protocol.values.identifiers import decode_event_id
from tallymark_runtime.server.frame_server import ServerConnection
from tallymark_runtime.system.tasks import stop_tasks


def changed_grants_in(body: bytes) -> list[ChangedGrant]:
    """Return the events of a chunk that give a grant a new amount, expiry or mark."""
    found = []
    for one in changes_in(body) if b"changes" in body else ():
        if one.terms is not None and one.terms.changes_credits and one.id:
            with suppress(RemoteProtocolError):  # no grant has a malformed id
                ids = decode_event_id(one.terms.changes), decode_event_id(one.id)
                found.append(ChangedGrant(one.account, one.code.removeprefix(grants_metric("")), *ids))
    return found


class ChangingChunks:
    """Answers the chunks that change grants. Close it at the end."""

    def __init__(self, moved_credits: MovedCredits) -> None:
        self._moved_credits = moved_credits
        self._tasks: set[asyncio.Task[None]] = set()

    def start(
        self,
        connection: ServerConnection,
        request_id: int,
        changes: list[ChangedGrant],
        ingest: Callable[[Answer], None],
    ) -> None:
        """Begin to handle a chunk with `changes`. `ingest` hands it to the core, or raises TallymarkError."""
        # The empty context gives the task the gateway's own rights, because the caller's key needn't cover
        # the paying account.
        task = asyncio.get_running_loop().create_task(
            self._answer(connection, request_id, changes, ingest), context=contextvars.Context()
        )
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        """Abandon the unanswered chunks. The polls of `MovedCredits` forward any changes that are stored."""
        await stop_tasks(*self._tasks)

    async def _answer(
        self,
        connection: ServerConnection,
        request_id: int,
        changes: list[ChangedGrant],
        ingest: Callable[[Answer], None],
    ) -> None:
        answer = Answer()
        try:
            async with self._moved_credits.changing(changes):
                ingest(answer)
                await answer.future
        except TallymarkError as error:
            if answer.future.done() and error.retriable:
                message = f"the change hasn't reached the credits that a join has moved: {error.message}"
                connection.respond_error(request_id, UnavailableError(message))
            else:
                connection.respond_error(request_id, error)
        else:
            connection.respond(request_id, *answer.future.result())
