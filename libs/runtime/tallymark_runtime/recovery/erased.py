"""Makes erasures hold in coordinator records that may be older than the erasures. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from tallymark_runtime.auth.access import KEYS, KeyRecord
from tallymark_runtime.catalogs.erasures import Erasure, account_in, erasure_key, key_without
from tallymark_runtime.catalogs.operations import RECORDS, OperationRecord, without_erased
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import KeyValue


def requested_in(items: Iterable[KeyValue]) -> dict[int, int]:
    """Return by account when its erasure was requested."""
    return {
        account: decode_value(Erasure, item).requested_ns
        for item in items
        if (account := account_in(item.key)) is not None
    }


def with_erasures(items: Iterable[KeyValue], requested: Mapping[int, int], revision: int) -> list[KeyValue]:
    """Return records with some erasures as newly requested, and without their accounts in other records."""
    kept = []
    for item in items:
        if item.key.startswith(KEYS) and not requested.keys().isdisjoint(
            decode_value(KeyRecord, item).accounts
        ):
            if (key := key_without(decode_value(KeyRecord, item), requested)) is not None:
                kept.append(msgspec.structs.replace(item, value=msgspec.msgpack.encode(key)))
        elif item.key.startswith(RECORDS):
            record = without_erased(decode_value(OperationRecord, item), requested)
            kept.append(msgspec.structs.replace(item, value=msgspec.msgpack.encode(record)))
        elif account_in(item.key) not in requested:
            kept.append(item)
    return kept + [
        KeyValue(erasure_key(account), msgspec.msgpack.encode(Erasure(at_ns)), revision, revision, 1)
        for account, at_ns in sorted(requested.items())
    ]
