"""The coordinator's records of operations and of the latest audit entries, and the catalog that watches them.

operations/record/<name>   `OperationRecord`
operations/owner/<name>    held under a lease: a random token that identifies the gateway task running the
                           operation
operations/version         no value; written whenever an operation is submitted or ends
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Sequence
from typing import Final

import msgspec

from tallymark_protocol.messages import AuditEntry, OperationRequest
from tallymark_protocol.metric_kinds import MetricKind
from tallymark_protocol.permissions import EVERYTHING, Permissions, Right
from tallymark_protocol.rules import audit
from tallymark_runtime.cluster.catalog import Catalog, readable
from tallymark_runtime.coordinator import Coordinator, KeyValue, Put

OPERATIONS: Final = b"operations/"
RECORDS: Final = OPERATIONS + b"record/"
OWNERS: Final = OPERATIONS + b"owner/"
VERSION: Final = OPERATIONS + b"version"
# Stands among an operation's metrics for the grants of every feature.
ALL_FEATURES: Final = MetricKind.GRANTS.value
# Between two steps of these kinds, totals or credits are neither the old ones nor the new ones; or, in a
# backfill, known to lack usage.
WITH_HALF_STATES: Final = frozenset(
    {"correct", "revert", "void", "amend", "join", "separate", "apply_loads", "backfill", "backdate_rates"}
)
KEPT_RECORDS: Final = 200  # finished ones, at least; gateways turn older ones into events


class Rights(msgspec.Struct, frozen=True):
    """What a key allowed when it submitted an operation.

    The operation keeps these rights, so a revocation leaves no half state.
    """

    rights: list[str]
    accounts: list[int] | None = None
    metrics: list[str] | None = None


def rights_of(permissions: Permissions) -> Rights | None:
    """Return permissions as an operation stores them; None for all rights."""
    if permissions is EVERYTHING:
        return None
    return Rights(
        sorted(right.value for right in permissions.rights),
        None if permissions.accounts is None else sorted(permissions.accounts),
        None if permissions.metrics is None else sorted(permissions.metrics),
    )


def permissions_in(rights: Rights | None) -> Permissions:
    """Return what an operation may do."""
    if rights is None:
        return EVERYTHING
    return Permissions(
        frozenset(right for right in Right if right.value in rights.rights),
        None if rights.accounts is None else dict.fromkeys(rights.accounts, ""),
        None if rights.metrics is None else frozenset(rights.metrics),
    )


class OperationRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """An operation, or only the entry of another change."""

    entry: AuditEntry
    digest: bytes = b""  # of an operation's request and its caller
    request: OperationRequest | None = None  # None once the operation has ended, as are the next two fields
    rights: Rights | None = None
    state: bytes = b""  # what the steps have saved for their next attempt
    result: bytes = b""  # encoded, without events, reasons and names of accounts
    is_repeat: bool = False  # the operation has found nothing to do, so the audit log leaves it out


def record_key(name: str) -> bytes:
    """Return the key of a record."""
    return RECORDS + name.encode()


def owner_key(name: str) -> bytes:
    """Return the key that says who runs an operation."""
    return OWNERS + name.encode()


def put_record(record: OperationRecord) -> Put:
    """Return the change that stores a record."""
    return Put(record_key(record.entry.name), msgspec.msgpack.encode(record))


def without_erased(record: OperationRecord, erased: Collection[int]) -> OperationRecord:
    """Return a record without what may name an erased customer.

    An unfinished operation still needs its request.
    """
    if record.request is not None or not any(account in erased for account in record.entry.accounts):
        return record
    return msgspec.structs.replace(record, entry=audit.without_erased(record.entry, erased))


def concerns(entry: AuditEntry, metrics: Sequence[str], accounts: Sequence[int]) -> bool:
    """Return whether an entry may be of one of some metrics, and of one of some accounts.

    No accounts stand for all.
    """
    is_cut_short = bool(entry.finished_ns) and len(entry.metrics) == audit.LISTED_MAX
    if not is_cut_short and set(entry.metrics).isdisjoint(metrics):
        return False
    return shares_accounts(entry, accounts)


def shares_accounts(entry: AuditEntry, accounts: Sequence[int]) -> bool:
    """Return whether an entry may be of one of some accounts. No accounts stand for all."""
    return not (entry.accounts and accounts) or not set(entry.accounts).isdisjoint(accounts)


class OperationCatalog(Catalog):
    """Follows the records.

    `on_change` is called after each change. A record that can't be read counts as absent.

    Attributes:
        records: by name.
    """

    def __init__(self, coordinator: Coordinator, on_change: Callable[[], None]) -> None:
        super().__init__(coordinator, OPERATIONS)
        self.records: dict[str, OperationRecord] = {}
        self._unfinished: list[OperationRecord] | None = None  # None: the records have changed
        self._on_change = on_change

    def on_put(self, item: KeyValue) -> None:
        """Take a new or changed record."""
        if item.key.startswith(RECORDS) and (record := readable(OperationRecord, item)) is not None:
            self.records[record.entry.name] = record
            self._unfinished = None

    def on_delete(self, item: KeyValue) -> None:
        """Forget a record."""
        if item.key.startswith(RECORDS):
            self.records.pop(item.key.removeprefix(RECORDS).decode(errors="replace"), None)
            self._unfinished = None

    def _advance(self, revision: int) -> None:
        super()._advance(revision)
        self._on_change()

    def item_of(self, record: OperationRecord) -> KeyValue:
        """Return the key of one of `records`, with its revisions."""
        return self._items[record_key(record.entry.name)]

    def unfinished(self) -> list[OperationRecord]:
        """Return the operations that have not ended, in the order of their submission."""
        if self._unfinished is None:
            self._unfinished = sorted(
                (record for record in self.records.values() if record.request is not None),
                key=lambda one: (self.item_of(one).create_revision, one.entry.requested_ns),
            )
        return list(self._unfinished)

    def half_states(self, since: int, latest: int) -> list[AuditEntry] | None:
        """Return the operations that a read may have seen half done; None if some records may be gone.

        `since` is the catalog's revision before the read, and `latest` the result of `wait_current` after it.
        """
        finished = [one for one in self.records.values() if one.request is None]
        later = [one for one in finished if self.item_of(one).mod_revision > since]
        if latest > since and len(later) == len(finished) >= KEPT_RECORDS:
            return None
        records = (*(one for one in self.records.values() if one.request is not None), *later)
        return [one.entry for one in records if one.entry.kind in WITH_HALF_STATES and not one.is_repeat]

    async def wait_current(self) -> int:
        """Wait until the catalog knows of each operation that had begun or ended at this call.

        Return the revision of the last such change.

        Raises:
            UnavailableError: the coordinator can't be reached.
        """
        item = await self.coordinator.get(VERSION)
        revision = 0 if item is None else item.mod_revision
        await self.wait_revision(revision)
        return revision

    async def wait_until(self, condition: Callable[[], object], timeout_s: float) -> None:
        """Wait until a change makes a condition true, or the time is over."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():
                    await self._changed.wait()
