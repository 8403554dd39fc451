"""Tracks on whose behalf a call runs, and writes the audit log entry when the call changes coordinator keys.

The entry is written in the same transaction as the change. The audit log therefore contains every change, and
no call that changed nothing.
"""

from __future__ import annotations

import contextlib
import hashlib
import random
from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from typing import Final, NamedTuple

import msgspec

from tallymark_protocol.messages import AuditEntry, Call, Change, KeyPrefix
from tallymark_protocol.permissions import EVERYTHING, Permissions
from tallymark_protocol.rules import audit
from tallymark_protocol.wire.codec import encode
from tallymark_runtime.auth.access import KEYS, Access, Caller, KeyRecord
from tallymark_runtime.catalogs.operations import OperationRecord, put_record, record_key
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Compare, Coordinator, Get, Operation, Put, TxnResult
from tallymark_runtime.coordinator.proxy import ForwardingCoordinator
from tallymark_runtime.server.connection import ServerConnection
from tallymark_runtime.system.clock import Clock


class Actor(NamedTuple):
    """Whom a call is made for."""

    key: str  # the name of the key; "": none
    permissions: Permissions
    is_operation: bool = False  # whether the call is a step of an operation, which has its own entry

    def entry(self, name: str, change: Change, now_ns: int) -> AuditEntry:
        """Return the entry for a change that this actor asks for now."""
        is_bound = self.permissions.accounts is not None
        accounts, metrics = [*change.accounts], [*change.metrics]
        return AuditEntry(
            name, change.kind, now_ns, 0, self.key, is_bound, accounts, metrics, change.subject, change.reason
        )


def actor_of(access: Access | None, connection: ServerConnection) -> Actor:
    """Return whom a connection's calls are made for: its own key, or the key that a node names.

    Raises as `Access.permissions`.
    """
    hello, caller = connection.connection.hello, connection.caller
    if hello is not None and hello.acts_for and connection.may_act_as_node:
        if connection.is_of_operation:
            return Actor("", EVERYTHING, is_operation=True)
        caller = Caller(digest=hello.acts_for)
    if access is None:
        return Actor("", EVERYTHING)
    return Actor("" if caller is None else access.key_name(caller.digest), access.permissions(caller))


def new_name(kind: str, rng: random.Random) -> str:
    """Return a name for an entry."""
    return f"{kind}-{rng.getrandbits(64):016x}"


def name_of(kind: str, identity: object) -> str:
    """Return the name for the entry of a change that all attempts at the change know by an identity."""
    return f"{kind}-{hashlib.blake2b(encode(identity), digest_size=8).hexdigest()}"


class _Pending:
    """The entry that the running call's first change stores."""

    def __init__(self, prefix: bytes, entry: AuditEntry) -> None:
        self.prefix = prefix
        self.entry: AuditEntry | None = entry  # None once it is stored, or the call has ended


_pending: Final[ContextVar[_Pending | None]] = ContextVar("pending audit entry", default=None)


class AuditedCoordinator(ForwardingCoordinator):
    """The port, but the first change within `auditing` also stores an entry."""

    def __init__(self, inner: Coordinator, access: Access | None, clock: Clock, rng: random.Random) -> None:
        super().__init__(inner)
        self._access = access
        self._clock = clock
        self._rng = rng

    @contextlib.contextmanager
    def auditing(self, connection: ServerConnection, call: Call) -> Iterator[None]:
        """Record the change that a block makes for a call."""
        change = call.audited_change()
        if (
            change is None
            or change.prefix is None
            or (actor := actor_of(self._access, connection)).is_operation
        ):
            yield
            return
        if change.prefix is KeyPrefix.KEYS and self._access is not None:
            named = (key for key in self._access.catalog.by_digest.values() if key.name == change.subject)
            accounts = [account for key in named for account in key.accounts]
        else:
            accounts = [*change.accounts]
        name = self._entry_name(change, actor)
        entry = actor.entry(name, change._replace(accounts=accounts), self._clock.now_ns())
        pending = _Pending(change.prefix.value, entry)
        token = _pending.set(pending)
        try:
            yield
        finally:
            pending.entry = None  # tasks that the call has started keep its context
            _pending.reset(token)

    def _entry_name(self, change: Change, actor: Actor) -> str:
        if change.order is not None and change.order.client:
            return name_of(change.kind, [actor.key, change.order])
        if change.identity is not None:
            return name_of(change.kind, change.identity)
        return new_name(change.kind, self._rng)  # the retry of such a call finds its change made

    async def earlier_entry(self) -> AuditEntry | None:
        """Return the entry that an earlier attempt at the running call has stored with its change, if any."""
        pending = _pending.get()
        if pending is None or pending.entry is None:
            return None
        item = await self._inner.get(record_key(pending.entry.name))
        return None if item is None else decode_value(OperationRecord, item).entry

    def _intercepts(self, operation: Operation) -> bool:
        pending = _pending.get()
        return (
            pending is not None
            and pending.entry is not None
            and not isinstance(operation, Get)
            and operation.key.startswith(pending.prefix)
        )

    async def txn(
        self, compares: Sequence[Compare], success: Sequence[Operation], failure: Sequence[Operation] = ()
    ) -> TxnResult:
        """Execute a transaction."""
        pending, change = _pending.get(), next(filter(self._intercepts, success), None)
        if change is None or pending is None or (entry := pending.entry) is None:
            return await self._inner.txn(compares, success, failure)
        if isinstance(change, Put) and change.value:
            read = await self._inner.txn([], [Get(record_key(entry.name)), Get(change.key)])
            entries, items = read.results
            if entries:  # an earlier attempt has made the change
                return msgspec.structs.replace(read, results=[])
            if items and items[0].value == change.value:
                return await self._inner.txn(compares, success, failure)
        # Only the record has the accounts' numbers.
        if isinstance(change, Put) and change.key.startswith(KEYS):
            entry = msgspec.structs.replace(
                entry, accounts=list(msgspec.msgpack.decode(change.value, type=KeyRecord).accounts)
            )
        put = put_record(OperationRecord(audit.finished(entry, entry.requested_ns)))
        result = await self._inner.txn(compares, [*success, put], failure)
        if not result.succeeded:
            return result
        pending.entry = None
        return msgspec.structs.replace(result, results=result.results[:-1])
