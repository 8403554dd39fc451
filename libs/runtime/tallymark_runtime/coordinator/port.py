"""The coordinator port: keys, transactions, watches and leases, with the semantics of etcd v3.

Keys and values are bytes. Every transaction that changes a key increments the **revision** by one. A key has
a create revision, the revision of its last change, and a version that starts at 1 and increases by 1 with
each put. A read sees every change that was acknowledged before the read.

To track a prefix, a caller lists it and then watches it from the next revision. `follow` does both, and lists
the prefix again if the watch falls behind the retained history.

Errors: `InvalidRequestError` for keys, values and transactions that exceed the limits; `NotFoundError` for
unknown or expired leases; `UnavailableError` if the coordinator is unreachable, in which case a mutation may
still have taken effect.
"""

from __future__ import annotations

import enum
from collections.abc import AsyncIterator, Sequence
from typing import Protocol

import msgspec

from tallymark_protocol.errors import ErrorCode, TallymarkError


class KeyValue(msgspec.Struct, frozen=True, array_like=True):
    """A key's state.

    In the event of a deletion the value is empty, the version 0 and mod_revision the deletion's.
    """

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0  # the key is deleted when this lease ends; 0 = never


class Target(enum.IntEnum):
    """The property that a comparison checks.

    An absent key has 0 everywhere, and no value: comparing that never holds.
    """

    VERSION = 0
    CREATE_REVISION = 1
    MOD_REVISION = 2
    VALUE = 3


class Compare(msgspec.Struct, frozen=True, array_like=True):
    """A condition of a transaction: `target of key  relation  operand`."""

    key: bytes
    target: Target
    relation: str  # one of = != < >
    operand: int | bytes  # bytes for VALUE, else int


class Put(msgspec.Struct, frozen=True, array_like=True, tag="put"):
    """Set a key. `lease` binds it to a lease, 0 unbinds it."""

    key: bytes
    value: bytes
    lease: int = 0


class Delete(msgspec.Struct, frozen=True, array_like=True, tag="delete"):
    """Delete a key, or all keys that begin with it."""

    key: bytes
    is_prefix: bool = False


class Get(msgspec.Struct, frozen=True, array_like=True, tag="get"):
    """Read a key, or all keys that begin with it."""

    key: bytes
    is_prefix: bool = False


Operation = Put | Delete | Get


class TxnResult(msgspec.Struct, frozen=True, array_like=True):
    """The result of a transaction."""

    succeeded: bool  # True: all comparisons held and `success` was executed; False: `failure` was
    revision: int  # the transaction's revision if it changed a key, else the coordinator's
    # Per operation: the keys that a Get read or a Delete deleted, [] for a Put.
    results: list[list[KeyValue]] = []


class RangeResult(msgspec.Struct, frozen=True, array_like=True):
    """Keys in order, and the revision at which they were read."""

    items: list[KeyValue]
    revision: int


class Size(msgspec.Struct, frozen=True, array_like=True):
    """How much a coordinator holds, and its quota.

    A coordinator that has reached its quota refuses every change. `file_bytes` is the size of etcd's database
    file, to which its quota applies. The file never shrinks by itself. Space that a compaction frees in it is
    used again, so the file grows only if `used_bytes` does.
    """

    used_bytes: int  # keys, values, and the history that is still kept
    quota_bytes: int
    file_bytes: int = 0  # 0: there is no file that could grow beyond `used_bytes`
    is_refusing: bool = False  # the quota was reached, and changes are refused until an operator acts


class EventKind(enum.IntEnum):
    """The kinds of change."""

    PUT = 0
    DELETE = 1


class WatchEvent(msgspec.Struct, frozen=True, array_like=True):
    """One change; `item.mod_revision` is its revision."""

    kind: EventKind
    item: KeyValue


class CompactedError(TallymarkError):
    """A watch asks for events that are no longer kept. List the prefix again, and watch from there."""

    default_code = ErrorCode.INVALID_ARGUMENT


def absent(key: bytes) -> Compare:
    """Return the condition that a key does not exist."""
    return Compare(key, Target.CREATE_REVISION, "=", 0)


def unchanged(item: KeyValue) -> Compare:
    """Return the condition that a key is still as it was read."""
    return Compare(item.key, Target.MOD_REVISION, "=", item.mod_revision)


def as_read(key: bytes, item: KeyValue | None) -> Compare:
    """Return the condition that a key is still as it was read, or still doesn't exist."""
    return absent(key) if item is None else unchanged(item)


class Coordinator(Protocol):
    """The port; the module's docstring has the rules for all operations.

    An implementation that subclasses the port inherits `is_in_process`, `put` and `delete`.
    """

    @property
    def is_in_process(self) -> bool:
        """Whether the coordinator runs on the caller's event loop, so that both pause and end together."""
        return False

    async def get(self, key: bytes) -> KeyValue | None:
        """Read one key; None where it doesn't exist."""
        ...

    async def range(self, prefix: bytes) -> RangeResult:
        """Read all keys that begin with `prefix`, sorted."""
        ...

    async def put(self, key: bytes, value: bytes, *, lease: int = 0) -> int:
        """Set a key; return the revision of the change."""
        return (await self.txn([], [Put(key, value, lease)])).revision

    async def delete(self, key: bytes) -> bool:
        """Delete a key; return whether it existed."""
        return bool((await self.txn([], [Delete(key)])).results[0])

    async def txn(
        self, compares: Sequence[Compare], success: Sequence[Operation], failure: Sequence[Operation] = ()
    ) -> TxnResult:
        """Execute `success` if all comparisons hold, else `failure`, in one step.

        A key may be changed once.
        """
        ...

    def watch(self, prefix: bytes, from_revision: int = 0) -> AsyncIterator[list[WatchEvent]]:
        """Iterate over changes of keys that begin with `prefix`, in order, from `from_revision` on.

        0 means from the first step of the iteration on. Each item has all changes of one or more whole
        revisions. The iteration ends only by `aclose`, cancellation or an error. After a CompactedError list
        the prefix again.
        """
        ...

    async def lease_grant(self, ttl_s: float) -> int:
        """Make a lease that runs out `ttl_s` after its last renewal; keys bound to it are then deleted.

        If the coordinator `is_in_process`, `math.inf` makes a lease that lasts until it is revoked.
        """
        ...

    async def lease_keepalive(self, lease: int) -> float:
        """Renew a lease; return its ttl in seconds. NotFoundError: it has run out, and its keys are gone."""
        ...

    async def lease_revoke(self, lease: int) -> None:
        """End a lease and delete its keys. NotFoundError where it is not."""
        ...

    async def size(self) -> Size:
        """Say how much the coordinator holds, and how much it can hold."""
        ...

    async def close(self) -> None:
        """Let go of everything; watches end with UnavailableError. Leases run on until they run out."""
        ...


class Snapshot(msgspec.Struct, frozen=True):
    """All keys of a prefix: forget what you knew before."""

    items: list[KeyValue]
    revision: int


async def follow(coordinator: Coordinator, prefix: bytes) -> AsyncIterator[Snapshot | list[WatchEvent]]:
    """Iterate over the state of a prefix and what happens to it afterwards.

    Gives a `Snapshot` first, then lists of changes, and a new snapshot whenever the history between could not
    be had. Errors other than CompactedError come through.
    """
    while True:
        listed = await coordinator.range(prefix)
        yield Snapshot(listed.items, listed.revision)
        changes = coordinator.watch(prefix, listed.revision + 1)
        try:
            async for events in changes:
                yield events
        except CompactedError:
            continue
        finally:
            close = getattr(changes, "aclose", None)
            if close is not None:
                await close()
