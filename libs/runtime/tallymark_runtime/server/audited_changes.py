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

from tallymark_protocol import messages
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.messages import AuditEntry, Call
from tallymark_protocol.rules import audit
from tallymark_protocol.rules.access import EVERYTHING, Permissions
from tallymark_protocol.wire.codec import encode
from tallymark_runtime.auth.access import ACCESS, KEYS, Access, Caller, KeyRecord
from tallymark_runtime.catalogs.joins import JOINS_VERSION
from tallymark_runtime.catalogs.operations import OperationRecord, put_record, record_key
from tallymark_runtime.catalogs.plans import PLANS
from tallymark_runtime.cluster.clock_record import TEST_CLOCK
from tallymark_runtime.cluster.records import FEATURES, LOADS, METRICS, decode_value
from tallymark_runtime.coordinator import Compare, Coordinator, Get, Operation, Put, TxnResult
from tallymark_runtime.coordinator.proxy import ForwardingCoordinator
from tallymark_runtime.server.connection import ServerConnection
from tallymark_runtime.system.clock import Clock


class Actor(NamedTuple):
    """Whom a call is made for."""

    key: str  # the name of the key; "": none
    permissions: Permissions
    is_operation: bool = False  # whether the call is a step of an operation, which has its own entry

    def entry(
        self,
        name: str,
        kind: str,
        now_ns: int,
        *,
        accounts: Sequence[int] = (),
        metrics: Sequence[str] = (),
        subject: str = "",
        reason: str = "",
    ) -> AuditEntry:
        """Return the entry for a change that this actor asks for now."""
        is_bound = self.permissions.accounts is not None
        return AuditEntry(name, kind, now_ns, 0, self.key, is_bound, [*accounts], [*metrics], subject, reason)


def actor_of(access: Access | None, connection: ServerConnection) -> Actor:
    """Return whom a connection's calls are made for: its own key, or the key that a node names.

    Raises as `Access.permissions`.
    """
    hello, caller = connection.connection.hello, connection.caller
    if hello is not None and hello.acts_for and (access is None or access.is_open_to(caller)):
        if hello.acts_for == audit.OPERATION:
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


class _Change(NamedTuple):
    """What a call changes."""

    prefix: bytes  # of the keys
    subject: str = ""
    metrics: Sequence[str] = ()
    accounts: Sequence[int] = ()
    kind: str = ""  # "": the call's tag


def _change_of(call: Call, access: Access | None) -> _Change | None:
    """Return what a call changes; None for a call that needs no entry."""
    match call:
        case messages.MetricCreate() | messages.MetricUpdate():
            return _Change(METRICS, metrics=[call.schema.code])
        case messages.MetricDelete():
            return _Change(METRICS, metrics=[call.code])
        case messages.FeatureCreate() | messages.FeatureUpdate():
            return _Change(FEATURES, call.feature.code, [grants_metric(call.feature.code)])
        case messages.FeatureDelete():
            return _Change(FEATURES, call.code, [grants_metric(call.code)])
        case messages.PlanCreate() | messages.PlanUpdate():
            return _Change(PLANS, call.plan.code)
        case messages.PlanDelete():
            return _Change(PLANS, call.code)
        case messages.LoadApply() | messages.LoadRevert() | messages.LoadDiscard():
            return _Change(LOADS, call.name, [call.metric_code])
        case messages.AccountJoin():
            return _Change(JOINS_VERSION, accounts=[call.account_id, call.into_id], kind="join")
        case messages.AccountSeparate():
            return _Change(JOINS_VERSION, accounts=[call.account_id], kind="separate")
        case messages.KeyCreate() | messages.KeyRevoke():
            known = () if access is None else access.catalog.by_digest.values()
            return _Change(
                KEYS, call.name, accounts=[n for key in known if key.name == call.name for n in key.accounts]
            )
        case messages.KeyRequire():
            return _Change(ACCESS, "required" if call.required else "not required")
        case messages.KeyRenewTokens():
            return _Change(ACCESS)
        case messages.WebhookCreate():
            return _Change(b"webhooks/", metrics=call.metric_codes, accounts=call.account_ids)
        case messages.WebhookDelete():
            return _Change(b"webhooks/", call.webhook_id)
        case messages.SenderCreate():
            return _Change(b"senders/", call.kind, [call.metric_code], call.account_ids)
        case messages.SenderPause() | messages.SenderResume() | messages.SenderDelete():
            return _Change(b"senders/", call.sender_id)
        case messages.SenderCustomers() if call.customers:
            return _Change(b"sender_customers/", accounts=list(call.customers))
        case messages.ClockAdvance():
            return _Change(TEST_CLOCK)
    return None


_WITH_ORDER: Final = (
    messages.KeyRenewTokens,
    messages.SenderResume,
    messages.LoadApply,
    messages.LoadRevert,
    messages.ClockAdvance,
)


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
        change = _change_of(call, self._access)
        if change is None or (actor := actor_of(self._access, connection)).is_operation:
            yield
            return
        kind, now_ns = change.kind or str(call.__struct_config__.tag), self._clock.now_ns()
        # The retry of any other call finds its change made.
        order = call.order if isinstance(call, _WITH_ORDER) else None
        entry = actor.entry(
            name_of(kind, [actor.key, order])
            if order is not None and order.client
            else new_name(kind, self._rng),
            kind,
            now_ns,
            accounts=change.accounts,
            metrics=change.metrics,
            subject=change.subject,
        )
        pending = _Pending(change.prefix, entry)
        token = _pending.set(pending)
        try:
            yield
        finally:
            pending.entry = None  # tasks that the call has started keep its context
            _pending.reset(token)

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
        if isinstance(change, Put) and change.key.startswith(
            KEYS
        ):  # only the record has the accounts' numbers
            entry = msgspec.structs.replace(
                entry, accounts=list(msgspec.msgpack.decode(change.value, type=KeyRecord).accounts)
            )
        put = put_record(OperationRecord(audit.finished(entry, entry.requested_ns)))
        result = await self._inner.txn(compares, [*success, put], failure)
        if not result.succeeded:
            return result
        pending.entry = None
        return msgspec.structs.replace(result, results=result.results[:-1])
