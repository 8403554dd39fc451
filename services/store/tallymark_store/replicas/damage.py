"""Refuses a replica in which a read has found damage.

The other replicas bring it back, or it is mended from its log.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from tallymark_protocol.errors import ErrorCode, UnavailableError
from tallymark_store.engine.store import Store
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.scan.archived_rows import ArchiveDamagedError
from tallymark_store.wal import DamagedError


def are_raw_events_lost(store: Store, error: DamagedError) -> bool:
    """Return whether damage is in the archive of an only replica.

    Its totals are right, so it keeps serving.
    """
    replica = store.replicas.get(error.partition)
    return isinstance(error, ArchiveDamagedError) and (
        replica is None or len(replica.membership.members) == 1
    )


def refuse_damaged(store: Store, partition: Partition, error: DamagedError) -> None:
    """Refuse a damaged replica.

    Raises:
        UnavailableError: the replica is being mended, or another replica takes over; the caller may ask
            again.
    """
    if are_raw_events_lost(store, error):
        return
    store.report_damage(partition, error)
    found = partition.error
    if found is not None and found.code in {ErrorCode.PARTITION_UNAVAILABLE, ErrorCode.NOT_LEADER}:
        raise UnavailableError(found.message, code=found.code, retriable=found.retriable) from error


@contextlib.contextmanager
def refusing_damage(store: Store) -> Iterator[None]:
    """Do `refuse_damaged` for the damage that a block finds.

    Raises as that function, or else the block's error.
    """
    try:
        yield
    except DamagedError as error:
        if (partition := store.partitions.get(error.partition)) is not None:
            refuse_damaged(store, partition, error)
        raise
