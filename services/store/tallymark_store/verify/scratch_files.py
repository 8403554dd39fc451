"""Temporary files for the cells and alert records of a recount that doesn't fit in memory.

A recount needs as much space as the store's totals. Its cells are spilled as in a running store
(`checkpoints.spiller`), but synchronously, and to a temporary folder.
"""

from __future__ import annotations

import contextlib
from collections.abc import Coroutine
from typing import Any, NoReturn

from tallymark_runtime.disk import Disk
from tallymark_store.checkpoints.manifests import Manifests
from tallymark_store.checkpoints.spiller import Spilling
from tallymark_store.fold.cold_groups import cutoff_for_ended
from tallymark_store.partition.partition import Partition
from tallymark_store.pins import Pins
from tallymark_store.wal import DamagedError


class Scratch:
    """Keeps recounted partitions within a memory budget.

    Args:
        disk: an empty folder that may be written to.
        cell_bytes: the memory budget for one partition's cells and sets.
        alert_bytes: the memory budget for its alert records.
    """

    def __init__(self, disk: Disk, *, cell_bytes: int, alert_bytes: int) -> None:
        self._disk = disk
        self._cell_bytes = cell_bytes
        self._alert_bytes = alert_bytes
        self._partition_count = 0  # counts the partitions, to make their file names unique
        self._counted: _PartitionSpiller | None = None

    def enforce_budget(self, partition: Partition) -> None:
        """Spill the coldest cells and oldest alert records if the partition exceeds a budget.

        Raises:
            DiskError: the folder can't be written to.
            DamagedError: a file there is damaged.
        """
        if self._counted is None or self._counted.partition is not partition:
            self._partition_count += 1
            self._counted = _PartitionSpiller(partition, self)
        fold = partition.fold
        if (
            fold.state.cell_bytes() + fold.state.set_bytes() > self._cell_bytes
            or fold.alerts.record_bytes() > self._alert_bytes
        ):
            _run_without_loop(self._counted.enforce_budget())

    def manifests(self, partitions: dict[int, Partition], pins: Pins) -> Manifests:
        """Return a `Manifests` that removes a recounted partition's files once they are unused."""
        return Manifests(self._disk, partitions, {}, pins, _call_inline)

    def spilling(self, partitions: dict[int, Partition], pins: Pins) -> Spilling:
        """Return a `Spilling` that moves a recounted partition's cells to files."""
        return Spilling(
            partitions,
            self._disk,
            pins,
            budget_bytes=self._cell_bytes,
            alert_budget_bytes=self._alert_bytes,
            token=self._partition_count,
            offload=_call_inline,
            on_damage=_raise_damage,
        )


class _PartitionSpiller:
    """A recounted partition, with the store components that spilling needs."""

    def __init__(self, partition: Partition, scratch: Scratch) -> None:
        self.partition = partition
        partitions, pins = {partition.partition: partition}, Pins()
        self._manifests = scratch.manifests(partitions, pins)
        self._spilling = scratch.spilling(partitions, pins)

    async def enforce_budget(self) -> None:
        await self._spilling.enforce_budget()
        await self._spilling.enforce_alert_budget()
        await self._spilling.merger.merge([self.partition])
        await self._manifests.remove_unlisted(self.partition)


def spill_ended_time(partition: Partition, disk: Disk) -> None:
    """Spill all ended periods and days to the partition's folder under `disk`. Raises DiskError."""
    spilling = Scratch(disk, cell_bytes=0, alert_bytes=0).spilling({partition.partition: partition}, Pins())
    _run_without_loop(spilling.spill_below(partition, cutoff_for_ended(partition.judged.last_append_ns)))


def _run_without_loop(work: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine to completion without an event loop. It may yield, but must never really wait."""
    with contextlib.suppress(StopIteration):
        while True:
            work.send(None)


async def _call_inline(function: Any, *args: Any) -> Any:
    return function(*args)


def _raise_damage(_: Partition, error: DamagedError) -> NoReturn:
    raise error
