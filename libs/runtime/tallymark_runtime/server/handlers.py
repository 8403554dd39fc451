"""Binds calls to the methods that answer them (ADR 58).

A method under `@handles` answers the calls that the annotation of its first argument names. A service passes
the objects with such methods to `Handlers`, which dispatches on a call's type.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Collection
from typing import Any, NamedTuple, cast, get_args, get_type_hints

from tallymark_protocol.messages import CALLS, Call, Message
from tallymark_protocol.permissions import EVERYTHING, Permissions
from tallymark_runtime.auth.access import Access
from tallymark_runtime.server.audited_changes import Actor, actor_of
from tallymark_runtime.server.connection import ServerConnection


class Origin(NamedTuple):
    """Where a call has come from.

    Each use of a property checks the key again, and raises if it was revoked.
    """

    access: Access | None  # None: everybody may do everything
    connection: ServerConnection

    @property
    def permissions(self) -> Permissions:
        """What the connection's caller may do."""
        return EVERYTHING if self.access is None else self.access.permissions(self.connection.caller)

    @property
    def actor(self) -> Actor:
        """Whom the call is made for: a node may call on behalf of a key."""
        return actor_of(self.access, self.connection)


def handles[Method: Callable[..., Awaitable[Message]]](method: Method) -> Method:
    """Make a method the handler of some calls.

    The annotation of the first argument is a call, a union of calls, or a base class that is no call itself.
    A second argument, if the method has one, gets the `origin` of `Handlers.answer`.
    """
    return cast("Method", _Declaration(method))


class _Declaration:
    """Lists a method in its class's `declared_handlers`, and leaves the plain method in its own place."""

    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method

    def __set_name__(self, owner: Any, name: str) -> None:
        _, call, *others = inspect.signature(self._method).parameters
        hint = get_type_hints(self._method)[call]
        kinds = [
            kind
            for named in get_args(hint) or [hint]
            for kind in ([named] if named in CALLS else [one for one in CALLS if issubclass(one, named)])
        ]
        assert kinds, f"{name} handles no call"
        declared = [(kind, name, bool(others)) for kind in kinds]
        owner.declared_handlers = [*getattr(owner, "declared_handlers", ()), *declared]
        setattr(owner, name, self._method)


class Handlers:
    """Dispatches calls to the handlers of some objects."""

    def __init__(self, *owners: Any) -> None:
        self._by_call: dict[type[Call], tuple[object, str, bool]] = {}
        for owner in owners:
            for kind, name, takes_origin in owner.declared_handlers:
                assert kind not in self._by_call, f"{kind.__name__} has two handlers"
                self._by_call[kind] = owner, name, takes_origin

    @property
    def calls(self) -> Collection[type[Call]]:
        """The calls that have a handler."""
        return self._by_call.keys()

    async def answer(self, call: Call, origin: object = None) -> Message | None:
        """Return the answer of a call's handler; None if the call has none here."""
        found = self._by_call.get(type(call))
        if found is None:
            return None
        owner, name, takes_origin = found
        handler = getattr(owner, name)
        answer: Message = await (handler(call, origin) if takes_origin else handler(call))
        return answer
