"""`client.operations`: reading the audit log, and submitting and awaiting the server's operations."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Literal

import msgspec

from tallymark.answers.feature_usage import is_unknown_call
from tallymark.answers.results import from_message
from tallymark.connections.account_numbers import Account
from tallymark.connections.calls import AsyncCalls
from tallymark_protocol import messages
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, UnavailableError
from tallymark_protocol.messages import AuditEntry, OperationsCheck, OperationsRevision, OperationStatus
from tallymark_protocol.periods.instants import from_ns


class Operation(msgspec.Struct, frozen=True, kw_only=True):
    """An audit log entry: an operation, or a change to a definition, a grant or a key."""

    name: str  # identifies the entry
    kind: str  # such as "correct", "grant" or "key_create"
    state: Literal["running", "done", "failed"]
    requested_at: dt.datetime
    finished_at: dt.datetime | None  # None while the operation is running
    key: str  # the name of the caller's key; "" if the caller sent none
    accounts: list[str]  # names, or numbers as text; empty if no particular account is affected
    metrics: list[str]  # the codes of the affected metrics
    subject: str  # what was changed, such as the name of a correction, a load or a key
    reason: str  # the reason that the caller gave
    error: str  # why the operation failed; "" if it did not
    done: int  # the completed units of work, out of `total`
    total: int
    waits_for: str  # what a running operation is blocked on; "" if it is making progress


class AsyncOperations:
    """The cluster's audit log: `client.operations`. Reading it needs the `manage` or `admin` right."""

    def __init__(self, client: AsyncCalls) -> None:
        self._client = client
        self._on_progress: Callable[[AuditEntry], None] = lambda _: None  # hears of each awaited operation

    async def list(
        self,
        *,
        account: Account | None = None,
        key: str | None = None,
        running: bool = False,
        timeout: float | None = None,
    ) -> AsyncIterator[Operation]:
        """Iterate over the audit log, newest first.

        Args:
            account: only entries about this account.
            key: only entries made with the key of this name.
            running: only operations that are still running.
            timeout: in seconds, for each page.

        Raises:
            UnavailableError: no response within the timeout; call again.
        """
        number = None if account is None else await self._client._number_to_read(account, timeout)
        asked = messages.AuditList(number, key, running)
        while True:
            page = await self._client._call_new(asked, messages.AuditPage, timeout)
            for entry in page.entries:
                yield operation_of(entry, page.names)
            if page.following is None:
                return
            asked = msgspec.structs.replace(asked, before=page.following)

    async def _run(self, request: messages.OperationRequest, timeout: float | None) -> OperationStatus:
        """Submit an operation, and wait for its end as long as it makes progress.

        Raises the error with which it has failed.
        """
        client, loop = self._client, asyncio.get_running_loop()
        name = f"{request.__struct_config__.tag}-{client._rng.getrandbits(64):016x}"
        deadline, heartbeats, is_accepted = client._deadline(timeout), 0, False
        while True:
            asked = messages.OperationSubmit(name, request, wait_ms=1_000)
            try:
                status = await client._call_new(asked, OperationStatus, timeout)
            except UnavailableError as error:
                if is_accepted and error.code == ErrorCode.TIMEOUT and error.retriable:
                    raise _unfinished(name, error.message) from error
                raise
            entry, name, is_accepted = status.entry, status.entry.name, True
            self._on_progress(entry)
            if entry.finished_ns:
                return status
            if entry.heartbeats != heartbeats:
                deadline, heartbeats = client._deadline(timeout), entry.heartbeats
            elif loop.time() >= deadline:
                raise _unfinished(name, entry.waits_for or "it is still running")

    @contextlib.asynccontextmanager
    async def _reading(self, codes: Sequence[str], timeout: float | None) -> AsyncIterator[None]:
        """Wait until no operation changes some metrics.

        Afterwards, raise the error CHANGED if one has run during the block.
        """
        try:
            begun = await self._client._call(OperationsCheck([*codes]), OperationsRevision, timeout)
        except InvalidRequestError as error:
            if not is_unknown_call(error):  # an older server runs no operations
                raise
            yield
        else:
            yield
            await self._client._call(
                OperationsCheck([*codes], None, begun.revision), OperationsRevision, timeout
            )


def _unfinished(name: str, cause: str) -> UnavailableError:
    text = f"the operation {name} continues in the background: {cause}"
    return UnavailableError(text, code=ErrorCode.TIMEOUT, details={"operation": name})


def operation_of(entry: AuditEntry, names: dict[int, str]) -> Operation:
    """Read an entry from a message."""
    return from_message(
        Operation,
        entry,
        state="failed" if entry.error else "done" if entry.finished_ns else "running",
        requested_at=from_ns(entry.requested_ns),
        finished_at=from_ns(entry.finished_ns) if entry.finished_ns else None,
        accounts=[names.get(number) or str(number) for number in entry.accounts],
        error=entry.error.message if entry.error else "",
    )
