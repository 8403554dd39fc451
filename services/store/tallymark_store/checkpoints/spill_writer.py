"""Writes new cell files and alert files, and pins each file until the fold uses it.

Both spilling and merging write such files while the store is serving.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from functools import partial
from typing import Any

from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.release import FIRST_MARKED_FORMAT
from tallymark_runtime.disk import Disk, DiskError, File
from tallymark_store.checkpoints.checkpoint import alerts_name, cells_name
from tallymark_store.checkpoints.legacy_record_bins import RecordBins
from tallymark_store.checkpoints.spilled_files import write_alerts, write_cells
from tallymark_store.dedicated_threads import wait_despite_cancel
from tallymark_store.engine.disk_reserve import DiskReserve
from tallymark_store.engine.ports import Offload
from tallymark_store.fold import Fold
from tallymark_store.fold.files import cell_months
from tallymark_store.fold.files.alert_files import AlertFile
from tallymark_store.fold.files.cell_files import SpilledFile, merged_records
from tallymark_store.partition.folder import folder
from tallymark_store.partition.partition import Partition
from tallymark_store.pins import Pins
from tallymark_store.wal import DamagedError


class SpillWriter:
    """Writes cell files and alert files.

    Args:
        partitions: a live view of the store's partitions.
        disk: the folder that holds a folder for each partition's checkpoint.
        pins: protect a new file until the fold uses it.
        token: unique to this process, so that file names never repeat after a restart.
        reserve_bytes: the disk space to leave free for other writers.
        offload: runs a blocking function in a thread.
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
        self._reserve = DiskReserve(reserve_bytes)
        self._offload = offload
        self._count = 0  # the number of file names issued so far

    def check(self, partition: Partition, fold: Fold) -> None:
        """Check that neither the replica nor the fold on which the work began was replaced during an await.

        Raises:
            UnavailableError: the replica was discarded or is damaged, or its totals were recounted.
        """
        if self._partitions.get(partition.partition) is not partition or partition.error is not None:
            raise UnavailableError(f"this replica of partition {partition.partition} was discarded")
        if partition.fold is not fold:
            raise UnavailableError(f"the totals of partition {partition.partition} were recounted")

    def cells(
        self, partition: Partition, *arguments: Any, is_warm: bool = False
    ) -> contextlib.AbstractAsyncContextManager[SpilledFile]:
        """Write a cell file and yield it. `arguments` are the records and counts for `write_cells`.

        The `with` block must hand the file to the fold before its first await.

        Raises:
            DiskError: a disk operation failed.
            DamagedError: a file that is merged is damaged.
            UnavailableError: the replica was discarded meanwhile.
        """

        def write(*all_arguments: Any) -> SpilledFile:
            file = write_cells(*all_arguments, is_salted=_has_salts(partition))
            if is_warm:
                file.warm_up()
            return file

        return self._write_pinned_file(partition, cells_name, write, *arguments)

    @contextlib.asynccontextmanager
    async def cells_by_month(
        self, partition: Partition, files: Sequence[SpilledFile]
    ) -> AsyncIterator[list[SpilledFile]]:
        """Split legacy cell files, given newest first, into one file for each month key, and yield these.

        The obligations and errors are those of `cells`.
        """
        number, fold = partition.partition, partition.fold

        def fill(disk: Disk, name: str, bins: RecordBins) -> None:
            self._reserve.check(disk, name, 2 * sum(file.size for file in files))
            for records in merged_records(files):
                bins.add(cell_months.keys_of_records(records), records)

        async with contextlib.AsyncExitStack() as stack:
            disk, name = self._disk.at(folder(number)), self._next_file_name(cells_name)
            stack.enter_context(self._pins.pinned(number, [name]))
            scratch = await self._offload(disk.create, name)
            bins, written, unwanted = RecordBins(scratch), [], [name]
            try:
                await wait_despite_cancel(self._offload(fill, disk, name, bins))
                for key in bins.numbers:
                    new, count = self._next_file_name(cells_name), bins.count(key)
                    stack.enter_context(self._pins.pinned(number, [new]))
                    unwanted.append(new)
                    arguments = bins.pieces(key), count, count, self._reserve
                    write = partial(write_cells, is_salted=_has_salts(partition))
                    written.append(
                        await wait_despite_cancel(self._offload(write, disk, new, number, *arguments))
                    )
                del unwanted[1:]
            except DamagedError:
                self.check(partition, fold)
                raise
            finally:
                await self._offload(_close_and_remove, disk, scratch, unwanted)
            await partition.totals_lock.wait()
            self.check(partition, fold)
            yield written

    def _next_file_name(self, name_of: Callable[[int, int], str]) -> str:
        self._count += 1
        return name_of(self._token, self._count)

    def alerts(
        self, partition: Partition, *arguments: Any
    ) -> contextlib.AbstractAsyncContextManager[AlertFile]:
        """Write an alert file and yield it. `arguments` are the start, parts and count for `write_alerts`.

        The obligations and errors are those of `cells`.
        """
        return self._write_pinned_file(partition, alerts_name, write_alerts, *arguments)

    @contextlib.asynccontextmanager
    async def _write_pinned_file[F](
        self,
        partition: Partition,
        name_of: Callable[[int, int], str],
        write: Callable[..., F],
        *arguments: Any,
    ) -> AsyncIterator[F]:
        number, fold = partition.partition, partition.fold
        name = self._next_file_name(name_of)
        with self._pins.pinned(number, [name]):
            try:
                disk = self._disk.at(folder(number))
                file: F = await self._offload(write, disk, name, number, *arguments, self._reserve)
                await partition.totals_lock.wait()
                self.check(partition, fold)
            except DamagedError:
                # Files also disappear when the replica is reset. Check for that first, so that the new
                # replica isn't reported as damaged.
                self.check(partition, fold)
                raise
            yield file


def _has_salts(partition: Partition) -> bool:
    """Return whether all stores that may get a snapshot of the partition can read salted cell files."""
    return partition.fold.rules.version >= FIRST_MARKED_FORMAT


def _close_and_remove(disk: Disk, scratch: File, names: list[str]) -> None:
    """Close a temporary file, and remove files.

    A file that can't be removed now is removed later, as an unlisted file.
    """
    scratch.close()
    for name in names:
        with contextlib.suppress(DiskError):
            disk.remove(name)
