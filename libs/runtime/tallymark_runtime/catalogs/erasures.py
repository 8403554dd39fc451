"""The coordinator's records of the erasures that aren't filed yet (ADR 29, ADR 79).

    erasures/<account>          `Erasure`; the key contains the account number, and no record contains a name
    erasures/packed/<digest>    `Erasure` of many accounts of one partition, which are erased again
    erasures/filed              no value; from then on, an erased account may lack a record of its own

Once a gateway writes the record, the erasure continues automatically: the partition's leader logs it, every
store clears its files, and an alerts instance clears webhooks and senders. A finished erasure is later
**filed**: the leader logs its times, and a gateway deletes its record.

`erasures/filed` is written before the first erasure is filed, with every deletion, and with packed records.
It is never deleted, so a store that was offline still learns that the cluster has erasures. Only a restore, a
move or a recovery writes packed records, while no role runs.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import logging
from array import array
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError, RemoteProtocolError, UnavailableError
from tallymark_protocol.values.account_names import plain_number
from tallymark_runtime.auth.access import KeyRecord
from tallymark_runtime.cluster.catalog import Catalog, readable
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Coordinator, Get, KeyValue, Put, unchanged

_log = logging.getLogger(__name__)

ERASURES: Final = b"erasures/"
PACKED: Final = ERASURES + b"packed/"
FILED: Final = ERASURES + b"filed"
# Where alerts instances keep names and customers of accounts. A cluster without such keys needs no instance
# for an erasure.
OF_ALERTS: Final = (b"webhooks/", b"senders/", b"sender_customers/")
ATTEMPTS_MAX: Final = 16  # at a change with which other changes interfere
_RECORDS_AT_ONCE: Final = 100  # in one transaction
_PAIR_BYTES: Final = 16


class Erasure(msgspec.Struct, frozen=True, omit_defaults=True):
    """How far the erasure of an account is, or of all accounts of a packed record."""

    requested_ns: int  # of a packed record: the earliest
    # The partition's leader has committed the erasure: no answer has the name any more.
    is_logged: bool = False
    is_cleared: bool = False  # an alerts instance has cleared webhooks and senders since
    finished_ns: int = 0  # when a gateway found that nothing is left; 0: no gateway has found that
    packed: bytes = b""  # of a packed record: the result of `pack`


class ErasureRecord(msgspec.Struct, frozen=True):
    """A record as it was read."""

    item: KeyValue
    erasure: Erasure
    accounts: Sequence[int]  # sorted; at least one
    requested_ns: Sequence[int]  # parallel to `accounts`

    @classmethod
    def of(cls, item: KeyValue, erasure: Erasure | None = None) -> ErasureRecord:
        """Decode a key for which `is_record` holds. Raises RemoteProtocolError."""
        erasure = erasure or decode_value(Erasure, item)
        if (account := account_in(item.key)) is not None:
            return cls(item, erasure, (account,), (erasure.requested_ns,))
        if not erasure.packed:
            raise RemoteProtocolError("a packed record of erasures has no accounts")
        return cls(item, erasure, *unpack(erasure.packed))

    def requested_of(self, account: int) -> int | None:
        """Return when an account's erasure was requested; None if this isn't its record."""
        index = bisect_left(self.accounts, account)
        is_own = index < len(self.accounts) and self.accounts[index] == account
        return self.requested_ns[index] if is_own else None


def pack(requested: Mapping[int, int]) -> bytes:
    """Return the sorted accounts, and then when each erasure was requested, as little-endian words."""
    accounts = sorted(requested)
    return array("Q", accounts).tobytes() + array("q", map(requested.__getitem__, accounts)).tobytes()


def unpack(data: bytes) -> tuple[Sequence[int], Sequence[int]]:
    """Return views of the accounts and the times in the result of `pack`. Raises RemoteProtocolError."""
    if len(data) % _PAIR_BYTES:
        raise RemoteProtocolError("a list of erasures is cut short")
    view, middle = memoryview(data), len(data) // 2
    return view[:middle].cast("Q"), view[middle:].cast("q")


def packs_of(requested: Mapping[int, int], accounts: Iterable[int]) -> Iterator[tuple[bytes, bytes]]:
    """Yield some of the erasures in pieces that fit a record, each after a name that follows from it."""
    rest = iter(sorted(accounts, key=lambda account: (requested[account], account)))
    while some := {
        account: requested[account] for account in itertools.islice(rest, limits.ERASURES_PAGE_MAX)
    }:
        data = pack(some)
        yield hashlib.blake2b(data, digest_size=16).hexdigest().encode(), data


def is_record(key: bytes) -> bool:
    """Return whether a key is that of an `Erasure`."""
    return account_in(key) is not None or key.startswith(PACKED)


def records_in(items: Iterable[KeyValue]) -> list[ErasureRecord]:
    """Return the erasures' records among some keys. Raises RemoteProtocolError."""
    return [ErasureRecord.of(item) for item in items if is_record(item.key)]


def in_batches(records: Iterable[ErasureRecord]) -> Iterator[list[ErasureRecord]]:
    """Yield records in their order, in lists with at most a page of accounts."""
    batch: list[ErasureRecord] = []
    count = 0
    for record in records:
        if batch and count + len(record.accounts) > limits.ERASURES_PAGE_MAX:
            yield batch
            batch, count = [], 0
        batch.append(record)
        count += len(record.accounts)
    if batch:
        yield batch


def accounts_of(records: Iterable[ErasureRecord]) -> list[int]:
    """Return the accounts of all records."""
    return [account for record in records for account in record.accounts]


def erasure_key(account_id: int) -> bytes:
    """Return the key of an account's erasure."""
    return ERASURES + b"%d" % account_id


def account_in(key: bytes) -> int | None:
    """Return the account in the key of an erasure; None for any other key."""
    return plain_number(key[len(ERASURES) :].decode("ascii", "replace")) if key.startswith(ERASURES) else None


def erased_error(account_id: int) -> InvalidRequestError:
    """Return the error of a call that would store an erased account's name, or its customer, again."""
    return InvalidRequestError(f"account {account_id} was erased: no key, webhook or sender can name it")


def in_transactions(records: Sequence[ErasureRecord]) -> list[Sequence[ErasureRecord]]:
    """Return records in groups that fit one transaction each."""
    return [
        batch[first : first + _RECORDS_AT_ONCE]
        for batch in in_batches(records)
        for first in range(0, len(batch), _RECORDS_AT_ONCE)
    ]


async def advance(
    coordinator: Coordinator, records: Sequence[ErasureRecord], **changes: bool | int
) -> list[ErasureRecord]:
    """Set those of some fields that aren't set yet. Return the records as they are now, but no filed ones.

    Raises:
        UnavailableError: the coordinator can't be reached, or other calls keep changing the records.
    """
    # Concurrent transactions share the coordinator's write.
    groups = await asyncio.gather(
        *(_advance(coordinator, some, changes) for some in in_transactions(records))
    )
    return [record for group in groups for record in group]


async def _advance(
    coordinator: Coordinator, records: Sequence[ErasureRecord], changes: Mapping[str, bool | int]
) -> Sequence[ErasureRecord]:
    for _ in range(ATTEMPTS_MAX):
        puts = []
        for record in records:
            if unset := {name: value for name, value in changes.items() if not getattr(record.erasure, name)}:
                changed = msgspec.structs.replace(record.erasure, **unset)
                puts.append(Put(record.item.key, msgspec.msgpack.encode(changed)))
        if not puts:
            return records
        reads = [Get(record.item.key) for record in records]
        done = await coordinator.txn([unchanged(record.item) for record in records], puts, reads)
        if done.succeeded:
            written = {put.key: put.value for put in puts}
            return [_as_written(one, written.get(one.item.key), done.revision) for one in records]
        records = records_in(item for items in done.results for item in items)
    raise UnavailableError("other calls keep changing the records of erasures")


def _as_written(record: ErasureRecord, value: bytes | None, revision: int) -> ErasureRecord:
    if value is None:
        return record
    return ErasureRecord.of(msgspec.structs.replace(record.item, value=value, mod_revision=revision))


def key_without(key: KeyRecord, erased: Collection[int]) -> KeyRecord | None:
    """Return a key that covers no erased account.

    None for a key of erased accounts only, because a key without accounts would cover all accounts.
    """
    accounts = {number: name for number, name in key.accounts.items() if number not in erased}
    return None if key.accounts and not accounts else msgspec.structs.replace(key, accounts=accounts)


class ErasureCatalog(Catalog):
    """Follows the records. A record that can't be read erases nothing.

    Args:
        coordinator: has the records.
        on_record: called with each record that is new or changed.
        on_filed: called whenever `FILED` is written.

    Attributes:
        records: by key, in the order of their arrival.
        filed_revision: of the last change of `FILED`; 0 while every erasure has a record of its own.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        on_record: Callable[[ErasureRecord], None] = lambda _: None,
        on_filed: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(coordinator, ERASURES)
        self.records: dict[bytes, ErasureRecord] = {}
        self.filed_revision = 0
        self._packed: dict[bytes, ErasureRecord] = {}
        self._on_record = on_record
        self._on_filed = on_filed

    def on_put(self, item: KeyValue) -> None:
        """Take a new or changed record."""
        if item.key == FILED:
            self.filed_revision = item.mod_revision
            self._on_filed()
        elif is_record(item.key) and (erasure := readable(Erasure, item)) is not None:
            try:
                record = self.records[item.key] = ErasureRecord.of(item, erasure)
            except RemoteProtocolError as error:
                _log.warning("ignoring an unreadable coordinator record: %s", error.message)
                return
            if item.key.startswith(PACKED):
                self._packed[item.key] = record
            self._on_record(record)

    def on_delete(self, item: KeyValue) -> None:
        """Forget a record, which is filed."""
        self.records.pop(item.key, None)
        self._packed.pop(item.key, None)

    def record_of(self, account: int) -> ErasureRecord | None:
        """Return the record that the catalog has of an account."""
        return self.records.get(erasure_key(account)) or next(
            (one for one in self._packed.values() if one.requested_of(account) is not None), None
        )

    async def fetch(self, account: int) -> ErasureRecord | None:
        """Return an account's record as it is at this call or later; None if it has none, or is filed.

        Raises:
            TallymarkError: the coordinator can't be reached, or the record can't be read.
        """
        if (item := await self.coordinator.get(erasure_key(account))) is not None:
            return ErasureRecord.of(item)
        if (filed := await self.coordinator.get(FILED)) is None:
            return None
        await self.wait_revision(filed.mod_revision)  # the catalog then has the packed records
        return self.record_of(account)
