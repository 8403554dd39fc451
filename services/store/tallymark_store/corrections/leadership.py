"""Checks that a store has led a partition throughout a task, by the generation at the task's start."""

from __future__ import annotations

from tallymark_protocol.errors import ErrorCode, UnavailableError
from tallymark_store.engine.store import Store
from tallymark_store.partition.partition import Partition


def check_generation(store: Store, partition: Partition, generation: int, *, is_same: bool = True) -> None:
    """Raise UnavailableError if the leadership has changed since `generation`, or if `is_same` is false."""
    if not is_same or store.generation(partition.partition) != generation:
        raise UnavailableError(
            f"the leadership of partition {partition.partition} has changed", code=ErrorCode.NOT_LEADER
        )


async def wait_folded(store: Store, partition: Partition, generation: int) -> None:
    """Wait until the fold has applied the whole current log. Raises as `check_generation`."""
    await store.wait_committed(partition, partition.log_end, generation)
    await store.wait_applied(partition)
    check_generation(store, partition, generation)
