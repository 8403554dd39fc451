"""Writes a restored cluster's keys to a coordinator that is already running, such as etcd.

The records keep their uids (`tallymark_runtime.recovery.writing`). The epoch base is raised above
all epochs in the logs, as after a loss of etcd.

The cluster key is written last. Without that key no cluster exists, and a retry starts over. The retry
deletes leftover keys, but only keys that a restore writes: other keys may belong to a cluster with a longer
prefix.
"""

from __future__ import annotations

from typing import Final

from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_runtime.catalogs.erasures import ERASURES
from tallymark_runtime.cluster.clock_record import ONE_PROCESS, TEST_CLOCK
from tallymark_runtime.cluster.epochs import raise_base
from tallymark_runtime.cluster.records import CLUSTER, EPOCH_BASE
from tallymark_runtime.coordinator import Coordinator, Delete, KeyValue, Put, absent
from tallymark_runtime.recovery.writing import write_records

_BATCH: Final = 64  # keys per transaction


async def check_free(coordinator: Coordinator, items: list[KeyValue]) -> list[bytes]:
    """Check that the coordinator's prefix has no foreign keys. Return the keys of an earlier attempt.

    Args:
        coordinator: the restored cluster's coordinator.
        items: the keys that will be written.

    Raises:
        InvalidRequestError: the prefix has a cluster, or a key that the restore doesn't write.
        UnavailableError: the coordinator can't be reached.
    """
    if any(item.key == TEST_CLOCK for item in items):
        raise InvalidRequestError(f"{ONE_PROCESS}: restore it without a coordinator")
    there = (await coordinator.range(b"")).items
    found = [item.key for item in there]
    if CLUSTER in found:
        raise InvalidRequestError(
            "the coordinator already has a cluster: restore into an empty etcd, or under another "
            "coordinator_prefix"
        )
    own = {EPOCH_BASE, *(item.key for item in items)}
    for item in there:
        if item.key in own or item.key.startswith(ERASURES):  # which depend on the restored store
            continue
        name = repr(item.key.decode(errors="replace"))
        if item.lease:
            raise InvalidRequestError(
                "a cluster process still uses this coordinator, or did a moment ago: it holds the key "
                f"{name}; stop "
                "all processes and try again"
            )
        raise InvalidRequestError(
            f"the coordinator has the key {name} under coordinator_prefix, and this restore doesn't write "
            "that "
            "key: restore under another coordinator_prefix"
        )
    return found


async def write_keys(coordinator: Coordinator, items: list[KeyValue], *, seen: int, now_ns: int) -> None:
    """Write all keys of a cluster.

    Args:
        coordinator: the restored cluster's coordinator. Nobody else may use its prefix meanwhile.
        items: the keys, with their original revisions, from which uids are derived.
        seen: the highest epoch or uid in any log.
        now_ns: the current Unix time, to which the epoch base is raised.

    Raises:
        InvalidRequestError: the prefix already has a cluster or a foreign key, or the clock is wrong.
        UnavailableError: the coordinator can't be reached, or another process writes to the prefix.
    """
    left = await check_free(coordinator, items)
    for first in range(0, len(left), _BATCH):
        await coordinator.txn([], [Delete(key) for key in left[first : first + _BATCH]])
    cluster = next(item for item in items if item.key == CLUSTER)
    await write_records(coordinator, [item for item in items if item.key not in (CLUSTER, EPOCH_BASE)])
    await raise_base(coordinator, now_ns, seen=seen)
    try:
        founded = await coordinator.txn([absent(CLUSTER)], [Put(CLUSTER, cluster.value)])
    except UnavailableError:
        found = await coordinator.get(CLUSTER)
        if found is None or found.value != cluster.value:
            raise
        return  # the write succeeded, and only its response was lost
    if not founded.succeeded:
        raise UnavailableError("another process created a cluster during the restore")
