"""Makes erasures hold in coordinator records that may be older than the erasures. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from tallymark_protocol.values.identifiers import partition_of
from tallymark_runtime.auth.access import KEYS, KeyRecord
from tallymark_runtime.catalogs.erasures import (
    FILED,
    PACKED,
    Erasure,
    ErasureRecord,
    account_in,
    erasure_key,
    key_without,
    packs_of,
    records_in,
    unpack,
)
from tallymark_runtime.catalogs.operations import RECORDS, OperationRecord, without_erased
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import KeyValue

UNPACKED_MAX: Final = 1_000  # up to so many erasures without a record get a record each


def requested_in(items: Iterable[KeyValue]) -> dict[int, int]:
    """Return by account when its erasure was requested, of the erasures that have a record."""
    return {
        account: at_ns
        for record in records_in(items)
        for account, at_ns in zip(record.accounts, record.requested_ns, strict=True)
    }


def with_erasures(
    items: Iterable[KeyValue], requested: Mapping[int, int], revision: int, partition_count: int | None
) -> list[KeyValue]:
    """Return records with some erasures as newly requested, and without their accounts in other records.

    Args:
        items: the coordinator's keys.
        requested: by account, the time of the request. It has all accounts of a packed record, or none.
        revision: of the new records.
        partition_count: of the cluster. None packs no records, because a node may not know such records.
    """
    kept, unpacked = [], set[int]()
    for item in items:
        if item.key.startswith(KEYS) and not requested.keys().isdisjoint(
            decode_value(KeyRecord, item).accounts
        ):
            if (key := key_without(decode_value(KeyRecord, item), requested)) is not None:
                kept.append(msgspec.structs.replace(item, value=msgspec.msgpack.encode(key)))
        elif item.key.startswith(RECORDS):
            record = without_erased(decode_value(OperationRecord, item), requested)
            kept.append(msgspec.structs.replace(item, value=msgspec.msgpack.encode(record)))
        elif (account := account_in(item.key)) is not None and account in requested:
            unpacked.add(account)
        elif not (item.key.startswith(PACKED) and ErasureRecord.of(item).accounts[0] in requested):
            kept.append(item)
    packed: dict[bytes, Erasure] = {}
    if partition_count is None or len(requested) - len(unpacked) <= UNPACKED_MAX:
        unpacked.update(requested)
    else:
        packed = _packed(requested, requested.keys() - unpacked, partition_count)
        kept = with_filed(kept, revision)
    new = {erasure_key(account): Erasure(requested[account]) for account in sorted(unpacked)} | packed
    return kept + [
        KeyValue(key, msgspec.msgpack.encode(one), revision, revision, 1) for key, one in new.items()
    ]


def with_filed(items: list[KeyValue], revision: int) -> list[KeyValue]:
    """Return records which say that an erased account may lack a record of its own."""
    return items if has_filed(items) else [*items, KeyValue(FILED, b"", revision, revision, 1)]


def has_filed(items: Iterable[KeyValue]) -> bool:
    """Return whether records say that an erased account may lack a record of its own."""
    return any(item.key == FILED for item in items)


def _packed(
    requested: Mapping[int, int], accounts: Iterable[int], partition_count: int
) -> dict[bytes, Erasure]:
    by_partition = defaultdict[int, list[int]](list)
    for account in accounts:
        by_partition[partition_of(account, partition_count)].append(account)
    return {
        PACKED + name: Erasure(min(unpack(data)[1]), packed=data)
        for _, own in sorted(by_partition.items())
        for name, data in packs_of(requested, own)
    }
