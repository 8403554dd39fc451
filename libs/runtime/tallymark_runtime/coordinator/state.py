"""The embedded coordinator's state as pure objects: keys with their revisions, and leases.

This module implements the semantics of transactions, revisions and leases, without files, clocks or waiting.
`CoordinatorState` is durable. A mutation is applied to a `clone`, which replaces the visible state once it is
written, so readers never see changes that could still be lost. `Leases` exist only in memory, and take the
time as an argument.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from operator import attrgetter
from typing import Any, Final

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.errors import BackpressureError, ErrorCode, InvalidRequestError, NotFoundError
from tallymark_runtime.coordinator.port import (
    CompactedError,
    Compare,
    Delete,
    EventKind,
    Get,
    KeyValue,
    Operation,
    Put,
    RangeResult,
    Target,
    TxnResult,
    WatchEvent,
)

# The bytes by which a key counts besides its own, in the state's size.
ITEM_BYTES = 64

_key_of = attrgetter("key")  # of an item
_revision_of = attrgetter("item.mod_revision")  # of an event


class Image(msgspec.Struct, frozen=True, array_like=True):
    """The durable part of a state."""

    revision: int
    incarnation: int
    items: list[KeyValue]
    padding: bytes = b""  # of a file that keeps its length


class CoordinatorState:
    """Keys, values and the history of their changes.

    Attributes:
        revision: of the last change; 1 before the first, as in etcd.
        compacted: the history has no changes up to this revision (inclusive); never above `revision`.
        incarnation: how many processes have opened this state, this one included; 1 or more.
    """

    __slots__ = ("_bytes", "_history", "_items", "_sorted", "compacted", "incarnation", "revision")

    def __init__(self, *, revision: int = 1, incarnation: int = 1) -> None:
        self.revision = revision
        self.compacted = revision
        self.incarnation = incarnation
        self._items: dict[bytes, KeyValue] = {}
        self._sorted: list[KeyValue] = []  # the items in the order of their keys
        self._history: list[WatchEvent] = []  # changes above `compacted`, in order
        self._bytes = 0  # the items' size, for the limit

    # ------------------------------------------------------------ images

    def image(self) -> Image:
        """Return the data to write."""
        return Image(self.revision, self.incarnation, list(self._sorted))

    @classmethod
    def restart(cls, image: Image) -> CoordinatorState:
        """Return the state of the next process: every lease of the last one has ended, its keys are deleted.

        The history is empty. Write the image of the result before using it.
        """
        state = cls(revision=image.revision, incarnation=image.incarnation + 1)
        for item in image.items:
            state._set(item)
        bound = [item.key for item in image.items if item.lease]
        if bound:
            state.txn([], [Delete(key) for key in bound], [], leases=None, unbounded=True)
            state.compacted = state.revision
            state._history = []
        return state

    def adopt(self, items: Sequence[KeyValue], revision: int) -> None:
        """Take over keys that were read from another coordinator at a revision."""
        for item in items:
            self._set(item)
        self.revision = max(self.revision, revision)

    def clone(self) -> CoordinatorState:
        """Return a copy to mutate."""
        other = CoordinatorState(revision=self.revision, incarnation=self.incarnation)
        other.compacted = self.compacted
        other._items = dict(self._items)
        other._sorted = list(self._sorted)
        other._history = list(self._history)
        other._bytes = self._bytes
        return other

    # ------------------------------------------------------------ reading

    @property
    def size_bytes(self) -> int:
        """The items' size, which `COORDINATOR_STATE_BYTES_MAX` limits."""
        return self._bytes

    def get(self, key: bytes) -> KeyValue | None:
        """Return a key, or None."""
        return self._items.get(key)

    def range(self, prefix: bytes) -> RangeResult:
        """Return all keys that begin with `prefix`, sorted."""
        return RangeResult(self._range(prefix), self.revision)

    def _range(self, prefix: bytes) -> list[KeyValue]:
        return items_under(self._sorted, prefix)

    def bound_to(self, lease: int) -> list[bytes]:
        """Return the keys bound to a lease, sorted."""
        return [item.key for item in self._sorted if item.lease == lease]

    def events(self, prefix: bytes, from_revision: int) -> list[WatchEvent]:
        """Return the changes of keys that begin with `prefix`, at `from_revision` or later, in order.

        Raises:
            CompactedError: some of these changes are no longer kept.
        """
        if from_revision <= self.compacted:
            raise CompactedError(
                f"revision {from_revision} is compacted: the history begins after {self.compacted}",
                details={"compact_revision": self.compacted},
            )
        history = self._history
        if not history or history[-1].item.mod_revision < from_revision:
            return []  # most watchers are up to date
        start = bisect_left(history, from_revision, key=_revision_of)
        return [event for event in history[start:] if event.item.key.startswith(prefix)]

    # ------------------------------------------------------------ transactions

    def txn(
        self,
        compares: Sequence[Compare],
        success: Sequence[Operation],
        failure: Sequence[Operation],
        *,
        leases: Leases | None,
        unbounded: bool = False,
    ) -> TxnResult:
        """Execute a transaction on this object.

        Args:
            compares: the conditions.
            success: the operations if all conditions hold.
            failure: the operations otherwise.
            leases: the existing leases, for Puts with a lease; None if there are no such Puts.
            unbounded: don't limit the number of operations; for the coordinator's own deletions.

        Raises:
            InvalidRequestError: the transaction breaks a limit, or changes a key twice. Nothing was changed.
            NotFoundError: a Put has a lease that doesn't exist. Nothing was changed.
            BackpressureError: the state would become too large. Nothing was changed.
        """
        if not unbounded:
            check_limits(compares, success, failure)
        succeeded = all(self._holds(compare) for compare in compares)
        operations = success if succeeded else failure
        self._check(operations, leases)
        revision = self.revision + 1
        results: list[list[KeyValue]] = []
        changes: list[WatchEvent] = []
        for operation in operations:
            if isinstance(operation, Get):
                results.append(self._found(operation))
            elif isinstance(operation, Put):
                changes.append(self._put(operation, revision))
                results.append([])
            else:
                deleted = self._found(operation)
                changes.extend(self._delete(item.key, revision) for item in deleted)
                results.append(deleted)
        if changes:
            self.revision = revision
            self._remember(changes)
        return TxnResult(succeeded, self.revision, results)

    def _found(self, operation: Get | Delete) -> list[KeyValue]:
        if operation.is_prefix:
            return self._range(operation.key)
        item = self._items.get(operation.key)
        return [] if item is None else [item]

    def _holds(self, compare: Compare) -> bool:
        item = self._items.get(compare.key)
        actual: Any
        if item is None:
            if compare.target == Target.VALUE:
                return False  # as in etcd, whatever the relation
            actual = 0
        elif compare.target == Target.VALUE:
            actual = item.value
        elif compare.target == Target.VERSION:
            actual = item.version
        elif compare.target == Target.CREATE_REVISION:
            actual = item.create_revision
        else:
            actual = item.mod_revision
        operand: Any = compare.operand
        if compare.relation == "=":
            return bool(actual == operand)
        if compare.relation == "!=":
            return bool(actual != operand)
        return bool(actual < operand if compare.relation == "<" else actual > operand)

    def _check(self, operations: Sequence[Operation], leases: Leases | None) -> None:
        """Refuse forbidden operations before any is executed."""
        changed: set[bytes] = set()
        added = 0
        for operation in operations:
            if isinstance(operation, Get):
                continue
            keys = [operation.key]
            if isinstance(operation, Put):
                if operation.lease and (leases is None or not leases.exists(operation.lease)):
                    raise NotFoundError(f"lease {operation.lease} doesn't exist (any more)")
                old = self._items.get(operation.key)
                added += _size(operation.key, operation.value)
                added -= 0 if old is None else _size(old.key, old.value)
            elif operation.is_prefix:
                keys = [item.key for item in self._range(operation.key)]
            for key in keys:
                if key in changed:
                    raise InvalidRequestError(f"the transaction changes key {key!r} more than once")
                changed.add(key)
        # The result of a Put under a prefix that the same transaction deletes would depend on their order.
        prefixes = [op.key for op in operations if isinstance(op, Delete) and op.is_prefix]
        for operation in operations:
            if isinstance(operation, Put) and any(operation.key.startswith(p) for p in prefixes):
                raise InvalidRequestError(f"the transaction changes key {operation.key!r} more than once")
        if added > 0 and self._bytes + added > limits.COORDINATOR_STATE_BYTES_MAX:
            raise BackpressureError(
                f"the coordinator's state would exceed {limits.COORDINATOR_STATE_BYTES_MAX} bytes",
                code=ErrorCode.TOO_LARGE,
                retriable=False,
            )

    def _put(self, operation: Put, revision: int) -> WatchEvent:
        old = self._items.get(operation.key)
        item = KeyValue(
            operation.key,
            operation.value,
            create_revision=revision if old is None else old.create_revision,
            mod_revision=revision,
            version=1 if old is None else old.version + 1,
            lease=operation.lease,
        )
        self._set(item)
        return WatchEvent(EventKind.PUT, item)

    def _set(self, item: KeyValue) -> None:
        old = self._items.get(item.key)
        index = bisect_left(self._sorted, item.key, key=_key_of)
        if old is None:
            self._sorted.insert(index, item)
        else:
            self._sorted[index] = item
            self._bytes -= _size(old.key, old.value)
        self._bytes += _size(item.key, item.value)
        self._items[item.key] = item

    def _delete(self, key: bytes, revision: int) -> WatchEvent:
        item = self._items.pop(key)
        del self._sorted[bisect_left(self._sorted, key, key=_key_of)]
        self._bytes -= _size(item.key, item.value)
        return WatchEvent(EventKind.DELETE, KeyValue(key, b"", 0, revision, 0))

    def _remember(self, changes: list[WatchEvent]) -> None:
        history = self._history
        history.extend(changes)
        excess = len(history) - limits.COORDINATOR_HISTORY_EVENTS_MAX
        if excess > 0:
            # Drop whole revisions only, so that a watcher never gets a part of one.
            self.compacted = history[excess - 1].item.mod_revision
            keep = bisect_left(history, self.compacted + 1, key=_revision_of)
            del history[:keep]


def items_under(items: list[KeyValue], prefix: bytes) -> list[KeyValue]:
    """Return the items whose keys begin with `prefix`. `items` are in the order of their keys."""
    start = bisect_left(items, prefix, key=_key_of)
    return items[start : bisect_left(items, True, start, key=lambda item: not item.key.startswith(prefix))]


def _size(key: bytes, value: bytes) -> int:
    return len(key) + len(value) + ITEM_BYTES


_RELATIONS = ("=", "!=", "<", ">")


def check_limits(
    compares: Sequence[Compare], success: Sequence[Operation], failure: Sequence[Operation]
) -> None:
    """Refuse a transaction that exceeds limits, whatever the state.

    Raises:
        InvalidRequestError: the transaction exceeds a limit.
    """
    most = limits.COORDINATOR_OPERATIONS_MAX
    if max(len(compares), len(success), len(failure)) > most:
        raise InvalidRequestError(f"a transaction has at most {most} comparisons and operations")
    for compare in compares:
        _check_key(compare.key)
        if compare.relation not in _RELATIONS:
            raise InvalidRequestError(f"a comparison can't have the relation {compare.relation!r}")
        if isinstance(compare.operand, bytes) != (compare.target == Target.VALUE):
            raise InvalidRequestError("a value is compared with bytes, everything else with a number")
    for operation in (*success, *failure):
        if isinstance(operation, Put):
            _check_key(operation.key)
            if len(operation.value) > limits.COORDINATOR_VALUE_BYTES_MAX:
                raise InvalidRequestError(
                    f"a value of {len(operation.value)} bytes: "
                    f"at most {limits.COORDINATOR_VALUE_BYTES_MAX} are allowed",
                    code=ErrorCode.TOO_LARGE,
                )
        elif not operation.is_prefix:
            _check_key(operation.key)


def _check_key(key: bytes) -> None:
    if not 1 <= len(key) <= limits.COORDINATOR_KEY_BYTES_MAX:
        raise InvalidRequestError(
            f"a key has 1 to {limits.COORDINATOR_KEY_BYTES_MAX} bytes, this one has {len(key)}"
        )


ENDLESS_NS: Final = 2**63 - 1  # the ttl and the deadline of a lease that never runs out


class _Lease:
    """One lease."""

    __slots__ = ("deadline_ns", "ttl_ns")

    def __init__(self, ttl_ns: int, deadline_ns: int) -> None:
        self.ttl_ns = ttl_ns
        self.deadline_ns = deadline_ns  # the lease has run out when now >= deadline_ns


class Leases:
    """The leases of this process.

    The upper half of an id is the state's incarnation, so an id of an earlier process never matches a lease
    of this one.
    """

    __slots__ = ("_leases", "_next_id")

    def __init__(self, incarnation: int) -> None:
        self._next_id = (incarnation << 32) + 1
        self._leases: dict[int, _Lease] = {}

    def exists(self, lease: int) -> bool:
        """Return whether a lease exists."""
        return lease in self._leases

    def grant(self, ttl_ns: int, now_ns: int) -> int:
        """Make a lease; return its id.

        Raises:
            InvalidRequestError: the ttl is not above zero, or too long.
            BackpressureError: there are too many leases.
        """
        if not 0 < ttl_ns <= limits.COORDINATOR_LEASE_SECONDS_MAX * 10**9:
            raise InvalidRequestError(
                f"a lease's ttl must be above 0 and at most {limits.COORDINATOR_LEASE_SECONDS_MAX} s"
            )
        return self._add(_Lease(ttl_ns, now_ns + ttl_ns))

    def grant_endless(self) -> int:
        """Make a lease that lasts until it is removed; return its id. Raises BackpressureError."""
        return self._add(_Lease(ENDLESS_NS, ENDLESS_NS))

    def _add(self, entry: _Lease) -> int:
        if len(self._leases) >= limits.COORDINATOR_LEASES_MAX:
            raise BackpressureError(f"there are {len(self._leases)} leases already")
        lease = self._next_id
        self._next_id += 1
        self._leases[lease] = entry
        return lease

    def keepalive(self, lease: int, now_ns: int) -> int:
        """Renew a lease; return its ttl in ns. NotFoundError: it has run out."""
        entry = self._leases.get(lease)
        if entry is None or now_ns >= entry.deadline_ns:
            raise NotFoundError(f"lease {lease} doesn't exist (any more)")
        entry.deadline_ns = now_ns + entry.ttl_ns
        return entry.ttl_ns

    def remove(self, lease: int) -> None:
        """Remove a lease. The caller must delete its keys. NotFoundError: it doesn't exist."""
        if self._leases.pop(lease, None) is None:
            raise NotFoundError(f"lease {lease} doesn't exist (any more)")

    def take_expired(self, now_ns: int) -> list[int]:
        """Remove and return the leases that have run out. The caller must delete their keys."""
        expired = [lease for lease, entry in self._leases.items() if now_ns >= entry.deadline_ns]
        for lease in expired:
            del self._leases[lease]
        return expired

    def next_deadline(self) -> int | None:
        """Return when the next lease runs out, in ns; None if no lease will."""
        return min(
            (one.deadline_ns for one in self._leases.values() if one.ttl_ns < ENDLESS_NS), default=None
        )
