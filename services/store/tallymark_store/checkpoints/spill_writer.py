"""Writes new files of cells and alert records, and pins each from its first byte until the fold reads from it.

Both spilling and merging write such files while the store is serving.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Any, TypeVar

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.disk import Disk, DiskError, File
from tallymark_store.checkpoints.checkpoint import alerts_name, cells_name
from tallymark_store.checkpoints.pins import Pins
from tallymark_store.checkpoints.record_bins import RecordBins
from tallymark_store.checkpoints.spilled_files import write_alerts, write_cells
from tallymark_store.dedicated_threads import wait_despite_cancel
from tallymark_store.engine.disk_reserve import DiskReserve
from tallymark_store.engine.ports import Offload
from tallymark_store.fold.files import cell_months
from tallymark_store.fold.files.alert_files import AlertFile
from tallymark_store.fold.files.cell_files import SpilledFile, merged_records
from tallymark_store.partition.folder import folder
from tallymark_store.partition.partition import Partition
from tallymark_store.wal import DamagedError

F = TypeVar("F")  # a file as it is read


class SpillWriter:
    """Writes files of cells and alert records.

    Args:
        partitions: the copies that are here, as they are replaced.
        disk: the folder that holds a folder for each partition's checkpoint.
        pins: keep a new file until the fold has it.
        token: of this process: no two lives of a store give their files the same names.
        reserve_bytes: of the disk, that are left to others.
        offload: runs what waits for the disk.
    """

    def __init__(
        self,
        partitions: Mapping[int, Partition],
        disk: Disk,
        pins: Pins,
        *,
        token: int,
        reserve_bytes: int,
        offload: Offload,
    ) -> None:
        self._partitions = partitions
        self._disk = disk
        self._pins = pins
        self._token = token
        self._room = DiskReserve(reserve_bytes)
        self._offload = offload
        self._count = 0  # of names given

    def check(self, partition: Partition) -> None:
        """See that a partition's copy was not replaced during an await.

        Raises:
            UnavailableError: the copy was discarded, or is refused.
        """
        if self._partitions.get(partition.partition) is not partition or partition.error is not None:
            raise UnavailableError(f"this replica of partition {partition.partition} was discarded")

    def cells(
        self, partition: Partition, *what: Any, is_warm: bool = False
    ) -> contextlib.AbstractAsyncContextManager[SpilledFile]:
        """Write a file of units, and yield it; `what` are the last arguments of `write_cells`.

        The block gives the file to the fold, before its first await.

        Raises:
            DiskError: the disk refuses.
            DamagedError: a file that is merged is damaged.
            UnavailableError: the copy was discarded meanwhile.
        """

        def write(*arguments: Any) -> SpilledFile:
            file = write_cells(*arguments)
            if is_warm:
                file.warm_up()
            return file

        return self._written(partition, cells_name, write, *what)

    @contextlib.asynccontextmanager
    async def cells_by_month(
        self, partition: Partition, files: Sequence[SpilledFile]
    ) -> AsyncIterator[list[SpilledFile]]:
        """Write the units of some files, the newest first, to a file for each month, and yield these.

        As `cells`.
        """
        number = partition.partition

        def fill(disk: Disk, name: str, bins: RecordBins) -> None:
            self._room.check(disk, name, 2 * sum(file.file_bytes for file in files))
            for records in merged_records(number, files):
                bins.add(cell_months.keys_of_records(records), records)

        async with contextlib.AsyncExitStack() as stack:
            disk, name = self._disk.at(folder(number)), self._name(cells_name)
            stack.enter_context(self._pins.pinned(number, [name]))
            scratch = await self._offload(disk.create, name)
            bins, written, unwanted = RecordBins(scratch), [], [name]
            try:
                await wait_despite_cancel(self._offload(fill, disk, name, bins))
                for key in bins.numbers:
                    new, count = self._name(cells_name), bins.count(key)
                    stack.enter_context(self._pins.pinned(number, [new]))
                    unwanted.append(new)
                    what = bins.pieces(key), count, count, self._room
                    written.append(
                        await wait_despite_cancel(self._offload(write_cells, disk, new, number, *what))
                    )
                del unwanted[1:]
            except DamagedError:
                self.check(partition)
                raise
            finally:
                await self._offload(_discard, disk, scratch, unwanted)
            await partition.totals_lock.wait()
            self.check(partition)
            yield written

    def _name(self, name_of: Callable[[int, int], str]) -> str:
        self._count += 1
        return name_of(self._token, self._count)

    def alerts(self, partition: Partition, *what: Any) -> contextlib.AbstractAsyncContextManager[AlertFile]:
        """Write a file of alert records, and yield it; `what` are the last arguments of `write_alerts`.

        As `cells`.
        """
        return self._written(partition, alerts_name, write_alerts, *what)

    @contextlib.asynccontextmanager
    async def _written(
        self, partition: Partition, name_of: Callable[[int, int], str], write: Callable[..., F], *what: Any
    ) -> AsyncIterator[F]:
        number = partition.partition
        name = self._name(name_of)
        with self._pins.pinned(number, [name]):
            try:
                disk = self._disk.at(folder(number))
                file: F = await self._offload(write, disk, name, number, *what, self._room)
                await partition.totals_lock.wait()
                self.check(partition)
            except DamagedError:
                # Files are also missing because the copy began anew meanwhile: that is no damage, least of
                # all to the new one.
                self.check(partition)
                raise
            yield file


def _discard(disk: Disk, scratch: File, names: list[str]) -> None:
    """Close a temporary file, and remove files.

    A file that can't be removed goes with the other unlisted files.
    """
    scratch.close()
    for name in names:
        with contextlib.suppress(DiskError):
            disk.remove(name)
