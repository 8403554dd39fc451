"""The context of an operation while one gateway runs it: its record, its saved state and its progress."""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

import msgspec

from tallymark import AsyncClient
from tallymark_protocol.errors import REFUSED_CHANGE, ErrorCode, OutcomeUnknownError, TallymarkError
from tallymark_protocol.messages import BackdateRequest, CloseRequest, Message
from tallymark_protocol.values.partitions import Partitioning
from tallymark_protocol.wire.codec import decode, encode
from tallymark_runtime.catalogs.operations import OperationRecord, owner_key, put_record
from tallymark_runtime.coordinator import Compare, Coordinator, Get, KeyValue, Operation, Target, unchanged

STEP_S: Final = 5.0  # for a call, retries included; after that the operation says what it waits for
# Errors that don't let the same request be repeated at once, and still end by themselves or by an operator's
# action.
_TRANSIENT: Final = frozenset({ErrorCode.PARTITION_DAMAGED, ErrorCode.CLOSED, ErrorCode.TIMEOUT})


def is_transient(error: TallymarkError, request: Message | None = None) -> bool:
    """Return whether an operation waits after an error of a step, and tries again.

    A closing or a backdating doesn't wait for a damaged file: the caller can repeat such an operation, and
    waiting would block later operations and invoices. Nor does a change that such a file has refused.
    """
    if error.details.get(REFUSED_CHANGE) and error.code == ErrorCode.PARTITION_DAMAGED:
        return False
    if isinstance(request, CloseRequest | BackdateRequest) and error.code == ErrorCode.PARTITION_DAMAGED:
        return False
    return error.retriable or error.code in _TRANSIENT or isinstance(error, OutcomeUnknownError)


class TakenOverError(Exception):
    """The operation's lease has expired, so another gateway may be running the operation."""


class Outcome(NamedTuple):
    """What an operation has done."""

    is_new: bool = True  # False: it has found nothing to do
    result: Message | None = None  # small, without events and names: the coordinator keeps it
    detailed: Message | None = None  # for callers who wait at this gateway; None: `result`


class Run:
    """An operation that this gateway owns.

    Args:
        coordinator: has the record.
        item: the record's key, as it was when the operation was claimed.
        record: its value.
        token: the value of the key that says who owns the operation.
        client: makes the steps.
        partitioning: of the cluster.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        item: KeyValue,
        record: OperationRecord,
        token: bytes,
        client: AsyncClient,
        partitioning: Partitioning,
    ) -> None:
        self.client = client
        self.partitioning = partitioning
        self.record = record
        self._coordinator = coordinator
        self._item = item
        self._stored = record
        self._owner = Compare(owner_key(record.entry.name), Target.VALUE, "=", token)
        self._writing = asyncio.Lock()

    # ------------------------------------------------------------ for steps

    def saved[S](self, kind: type[S]) -> S | None:
        """Return the state that an earlier attempt has saved, if any."""
        return decode(kind, self.record.state) if self.record.state else None

    async def save[S](self, state: S) -> S:
        """Store a state for later attempts, and return it. Raises as `write`."""
        record = self.record
        self.note(state)
        try:
            await self.write()
        except BaseException:
            self.record = msgspec.structs.replace(self.record, state=record.state)
            raise
        return state

    def note(self, state: object) -> None:
        """Have the next report of progress store a state. For a state whose loss only repeats work."""
        self.record = msgspec.structs.replace(self.record, state=encode(state))

    async def check_owned(self) -> None:
        """Check that no other gateway has taken the operation over. Raises as `write`."""
        if not (await self._coordinator.txn([self._owner], [Get(self._owner.key)])).succeeded:
            raise TakenOverError

    def narrow(self, account: int) -> None:
        """Say that the operation concerns only one account, which its request didn't name."""
        self._change(accounts=[account])

    def advance(self, done: int, total: int) -> None:
        """Say how much of the work is done. An attempt that repeats earlier work makes no progress."""
        entry = self.record.entry
        if done > entry.done or total != entry.total:
            self._change(done=done, total=total)
            self.heartbeat()

    def heartbeat(self) -> None:
        """Say that the work goes on."""
        self._change(waits_for="", heartbeats=self._stored.entry.heartbeats + 1)

    # ------------------------------------------------------------ for the runner

    def wait_for(self, sentence: str) -> None:
        """Say why the work doesn't go on."""
        self._change(waits_for=sentence)

    def _change(self, **fields: object) -> None:
        entry = msgspec.structs.replace(self.record.entry, **fields)
        self.record = msgspec.structs.replace(self.record, entry=entry)

    async def write(self, *more: Operation) -> None:
        """Store the record if it has changed, together with some other changes.

        Raises:
            TakenOverError: the operation belongs to this run no more.
            UnavailableError, BackpressureError: the coordinator is away or full, or the cluster is moving.
        """
        async with self._writing:
            while (record := self.record) != self._stored:
                reads = [Get(self._owner.key), Get(self._item.key)]
                changes = [put_record(record), *more]
                result = await self._coordinator.txn([self._owner, unchanged(self._item)], changes, reads)
                if result.succeeded:
                    self._stored, self._item = (
                        record,
                        msgspec.structs.replace(self._item, mod_revision=result.revision),
                    )
                    return
                owners, items = result.results
                if not (owners and items and owners[0].value == self._owner.operand):
                    raise TakenOverError
                self._item = items[0]  # an earlier write has taken effect, though its answer was lost
