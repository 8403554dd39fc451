"""Reports the damage that a call has found, and chooses the caller's error."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from tallymark_protocol.errors import ErrorCode, UnavailableError
from tallymark_store.engine.store import Store
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.partition import Partition
from tallymark_store.wal import DamagedError


def has_other_replicas(store: Store, number: int) -> bool:
    """Return whether other stores have replicas of a partition, from which this store's can be restored."""
    replica = store.replicas.get(number)
    return replica is not None and len(replica.membership.members) > 1


def refuse_damaged(store: Store, partition: Partition, error: DamagedError) -> None:
    """Report damage that a call has found.

    Raises:
        UnavailableError: the replica is being rebuilt, or another replica takes over. The caller may retry.
    """
    store.report_damage(partition, error)
    store.folding.check_not_discarded(partition)
    found = partition.error
    if found is not None and found.code in {ErrorCode.PARTITION_UNAVAILABLE, ErrorCode.NOT_LEADER}:
        raise UnavailableError(found.message, code=found.code, retriable=found.retriable) from error
    if isinstance(error, FileDamagedError) and store.damage.can_fail_over(partition.partition):
        raise UnavailableError(error.message, code=ErrorCode.NOT_LEADER) from error


@contextlib.contextmanager
def refusing_damage(store: Store, kind: type[DamagedError] = DamagedError) -> Iterator[None]:
    """Call `refuse_damaged` if the block raises an error of this kind.

    Raises the error of `refuse_damaged`, or else the block's error.
    """
    try:
        yield
    except kind as error:
        if (partition := store.partitions.get(error.partition)) is not None:
            refuse_damaged(store, partition, error)
        raise
