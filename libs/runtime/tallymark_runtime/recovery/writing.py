"""Writes a cluster's records to a coordinator that runs, for a restore, a move or a recovery.

The logs refer to metrics and features by uid. A uid is the key's create revision, which the writer can't
choose, plus a number stored in the record (`tallymark_runtime.cluster.records.metric_of`). Each metric and
feature is therefore written twice: first to get a revision, and then with the number that restores its old
uid.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from tallymark_protocol.definitions.features import encode_feature
from tallymark_protocol.definitions.metrics import encode_record
from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.cluster.assignments import ASSIGNMENTS, COPIES
from tallymark_runtime.cluster.records import FEATURES, METRICS, SOURCES, UNITS, feature_of, metric_of
from tallymark_runtime.coordinator import Compare, Coordinator, KeyValue, Put

_BATCH: Final = 64  # keys in a transaction
_BATCH_BYTES: Final = 512 * 1024
# Readers compare the last change of these keys with another key's revision.
_BY_LAST_CHANGE: Final = (UNITS, SOURCES, ASSIGNMENTS, COPIES)


async def write_records(
    coordinator: Coordinator, items: Sequence[KeyValue], fence: Sequence[Compare] = ()
) -> None:
    """Write records whose keys don't exist.

    They keep their order of age, and metrics and features keep their uids.

    Raises:
        UnavailableError: the coordinator can't be reached, or `fence` doesn't hold.
    """
    known = {item.key: item for item in items}
    ordered = sorted(
        (item for item in items if not _is_left_behind(item, known)),
        key=lambda item: (
            item.mod_revision if item.key.startswith(_BY_LAST_CHANGE) else item.create_revision,
            item.key,
        ),
    )
    await put_all(coordinator, [Put(item.key, item.value) for item in ordered], fence)
    puts = []
    for item in (await coordinator.range(METRICS)).items:
        metric = metric_of(known.get(item.key, item))
        uid = metric.uid - item.create_revision
        puts.append(Put(item.key, encode_record(msgspec.structs.replace(metric, uid=uid))))
    for item in (await coordinator.range(FEATURES)).items:
        feature = feature_of(known.get(item.key, item))
        uid = feature.uid - item.create_revision
        puts.append(Put(item.key, encode_feature(msgspec.structs.replace(feature, uid=uid))))
    await put_all(coordinator, puts, fence)


def _is_left_behind(item: KeyValue, known: dict[bytes, KeyValue]) -> bool:
    """Return whether units or a source are those of an earlier metric with the same code."""
    if not item.key.startswith((UNITS, SOURCES)):
        return False
    metric = known.get(METRICS + item.key.partition(b"/")[2])
    return metric is not None and item.mod_revision < metric.create_revision


async def put_all(coordinator: Coordinator, puts: Sequence[Put], fence: Sequence[Compare]) -> None:
    """Set keys in their order, in as few transactions as the limits allow. Raises as `write_records` does."""
    start = 0
    while start < len(puts):
        end, size = start + 1, len(puts[start].value)
        while end < min(len(puts), start + _BATCH) and size + len(puts[end].value) <= _BATCH_BYTES:
            size += len(puts[end].value)
            end += 1
        if not (await coordinator.txn(fence, puts[start:end])).succeeded:
            raise UnavailableError("another process is changing the coordinator's keys")
        start = end
