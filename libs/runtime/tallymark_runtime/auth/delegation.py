"""Enforces a caller's permissions on the calls that an API route or an operation makes on its behalf.

The role's client authenticates to the cluster as a node. The client therefore checks each call and chunk
itself before sending it, with the rules that a gateway applies to a key. Requests are also checked up front;
this second check catches any step that the first check missed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from contextvars import ContextVar
from typing import Final

from tallymark_protocol.chunks.events import Body, seal
from tallymark_protocol.errors import NotAllowedError
from tallymark_protocol.messages import (
    Call,
    Entitlement,
    EntitlementEach,
    FrameType,
    Message,
    MetricList,
    ModelCallReserveEach,
    QueryBalances,
    QueryBills,
    QueryRealtime,
    QueryRealtimeEach,
    QuerySpend,
)
from tallymark_protocol.permissions import EVERYTHING, Permissions, Right
from tallymark_protocol.totals.spend_rows import needs_metrics
from tallymark_runtime.auth.access import allows_without_parsing, check_call, check_events

_permissions: Final = ContextVar("permissions", default=EVERYTHING)


class _OnBehalfOf:
    """The context of `on_behalf_of`.

    Every HTTP request enters one, and a generator would cost three times as much.
    """

    __slots__ = ("_permissions", "_token")

    def __init__(self, permissions: Permissions) -> None:
        self._permissions = permissions

    def __enter__(self) -> None:
        self._token = _permissions.set(self._permissions)

    def __exit__(self, *_: object) -> None:
        _permissions.reset(self._token)


def on_behalf_of(permissions: Permissions) -> contextlib.AbstractContextManager[None]:
    """Hold the calls of this task, and of the tasks that it starts, to a caller's permissions."""
    return _OnBehalfOf(permissions)


def current_permissions() -> Permissions:
    """Return the permissions that this task's calls are held to."""
    return _permissions.get()


def with_right_to_read() -> contextlib.AbstractContextManager[None]:
    """Add the right to read, for a step whose result the caller doesn't get.

    The key's accounts and metrics still bound it.
    """
    permissions = _permissions.get()
    return on_behalf_of(
        permissions
        if Right.READ in permissions.rights
        else permissions._replace(rights=permissions.rights | {Right.READ})
    )


def with_metrics(codes: Iterable[str]) -> contextlib.AbstractContextManager[None]:
    """Add the metrics derived from the caller's, so that a correction reaches the copies of its events."""
    permissions = _permissions.get()
    return on_behalf_of(
        permissions
        if permissions.metrics is None
        else permissions._replace(metrics=permissions.metrics | set(codes))
    )


def _single_calls(message: QueryRealtimeEach | EntitlementEach | ModelCallReserveEach) -> Sequence[Call]:
    """Return the calls that a call with a list stands for, as far as their checks can differ."""
    if isinstance(message, ModelCallReserveEach):
        return message.calls
    accounts = message.account_ids[:1] if _permissions.get().accounts is None else message.account_ids
    if isinstance(message, QueryRealtimeEach):
        return [QueryRealtime(account, message.metric_code) for account in accounts]
    return [Entitlement(account, message.feature) for account in accounts]


class CallersRights:
    """The `Delegation` of a role's client."""

    def check_call(self, message: Message) -> None:
        """Refuse a call that the current caller may not make."""
        assert isinstance(message, Call), "clients send calls"
        if isinstance(message, QueryRealtimeEach | EntitlementEach | ModelCallReserveEach):
            for call in _single_calls(message):
                self.check_call(call)
            return
        covered = _permissions.get().metrics
        # A query node would show a node everything.
        if isinstance(message, QueryBills | QuerySpend) and covered is not None:
            named = (
                None not in (message.metrics, message.features)
                if isinstance(message, QueryBills)
                else not needs_metrics(message)
            )
            if not named and (message.covered is None or not covered.issuperset(message.covered)):
                raise NotAllowedError("the key is bound to metrics: name them")
        if isinstance(message, QueryBalances) and covered is not None and message.has_plans:
            raise NotAllowedError("the key is bound to metrics, so it reads no plans")
        # Nearly all work needs the metrics' definitions. The routes that list them leave out those that a key
        # doesn't cover.
        if not isinstance(message, MetricList):
            check_call(_permissions.get(), message)

    def check_chunk(self, kind: FrameType, body: Body) -> None:
        """Refuse events that the current caller may not send."""
        if (permissions := _permissions.get()) is not EVERYTHING and not allows_without_parsing(
            permissions, body.content
        ):
            check_events(permissions, kind, seal(body, producer_id=1, sequence=1, first_sent_ns=0))
