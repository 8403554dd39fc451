"""Opens a stopped store's folder without changing it, and compares recounts with the files that it has."""

from __future__ import annotations

import itertools

from tallymark_core.layouts import Cell, Counters
from tallymark_protocol import limits
from tallymark_protocol.model import OperationType
from tallymark_runtime.disk import Disk, MemoryDisk
from tallymark_store.archive import manifest as manifests
from tallymark_store.checkpoints import checkpoint, wal_start
from tallymark_store.checkpoints.loader import restore
from tallymark_store.checkpoints.spilled_files import write_cells
from tallymark_store.fold import cold_groups
from tallymark_store.fold.files.cell_files import SpillBatch
from tallymark_store.fold.files.cell_months import decode_month_key
from tallymark_store.fold.spilled_copies import ALL, spilled_copies
from tallymark_store.fold.tables.cells import fired_thresholds
from tallymark_store.partition.folder import folder
from tallymark_store.partition.partition import Partition
from tallymark_store.repair.cell_recount import CellRecount, recount_cells
from tallymark_store.repair.raw_events import RawEvents
from tallymark_store.verify.overlay_disk import OverlayDisk
from tallymark_store.wal import WalConfig, open_wal
from tallymark_store.whole_files import read_file


class StoppedPartition:
    """A partition as its checkpoint has it. New cell files go to a disk of their own."""

    def __init__(self, disk: Disk, number: int = 0, window_ns: int = limits.DEDUP_WINDOW_NS) -> None:
        starts = (wal_start.read_wal_start(disk.at("checkpoints"), name) for name in wal_start.WAL_STARTS)
        self.wal, _ = open_wal(
            OverlayDisk(disk.at("wal")),
            new_log_id=bytes(16),
            config=WalConfig(segment_bytes=64 * 1024),
            start=next(filter(None, starts), None),
        )
        self.folder = disk.at("checkpoints").at(folder(number))
        self.manifest = checkpoint.load_manifest(self.folder)
        self.partition = Partition(number, dedup_window_ns=window_ns, indexes=self.wal.partitions)
        restore(self.partition, self.folder, self.manifest)
        self.archive = disk.at("archive").at(folder(number))
        has_archive = manifests.NAME in self.archive.list()
        self.archived = manifests.decode(read_file(self.archive, manifests.NAME)) if has_archive else None
        self._scratch, self._numbers = MemoryDisk(), itertools.count()

    @property
    def events(self) -> RawEvents:
        return RawEvents(self.partition, self.wal, self.archive, self.archived)

    @property
    def month_keys(self) -> list[int]:
        return list(self.partition.fold.state.spilled.by_month())

    def _write(self, batches, records: int, groups: int):
        name = checkpoint.cells_name(0, next(self._numbers))
        return write_cells(self._scratch, name, self.partition.partition, iter(batches), records, groups)

    def spill_all(self) -> None:
        """Move the cell groups that are still in memory to files."""
        fold = self.partition.fold
        batch = SpillBatch(cold_groups.coldest_cells_cutoff(fold, 1.0, 0), fold.state.cell_rows, 0)
        *_, sizes = cold_groups.set_sizes(fold)
        assert cold_groups.collect(fold, batch, 0, fold.state.cell_rows, sizes) == fold.state.cell_rows
        list(cold_groups.collect_sets(fold, batch))
        for groups in batch.months() if batch.group_count else ():
            fold.state.add_file(self._write(batch.sorted_records(groups), batch.record_count, len(groups)))
        cold_groups.evict(fold, batch, 0, batch.group_count)

    def recount(self, key: int) -> CellRecount:
        """Count a month key again, as if its newest file were damaged."""
        newest = self.partition.fold.state.spilled.by_month()[key][0]
        return recount_cells(self.partition, self.events, key, {newest.name})

    def install(self, key: int, found: CellRecount) -> None:
        """Put a recount in the place of a month key's files."""
        state = self.partition.fold.state
        new = [self._write(*found[:3])] if found.record_count else []
        state.replace_files(state.spilled.by_month()[key], *new)
        state.reduce_spilled_counts(*found.expired)

    def replace(self, key: int) -> CellRecount:
        """Replace a month key's files with a recount, and check that the state is the same."""
        digest, cells = self.partition.digest(), self._cells_and_sets(key)
        found = self.recount(key)
        self.install(key, found)
        differences = self._cells_and_sets(key) ^ cells
        assert not differences, sorted(differences)
        assert self.partition.digest() == digest or not found.has_same_digest
        return found

    def _cells_and_sets(self, key: int) -> set[tuple[int, ...]]:
        """Return what answers depend on in a month's files: totals, set entries and live thresholds."""
        fold, found = self.partition.fold, []
        for copy in spilled_copies(fold, ALL, *decode_month_key(key)[1:]):
            cells = copy.cells[: copy.counters[Counters.CELLS]].tolist()
            for cell in cells:
                schema = fold.schemas.record(cell[Cell.KEY] & 0xFFFFFFFF).schema
                links, words = cell[Cell.LINKS], cell[: Cell.LINKS]
                if schema.aggregation.counts_distinct:
                    words[Cell.LAST_OFFSET] = 0
                if cell[Cell.KEY] >> 32 != -1:
                    found.append((*words, links >> 32))
                    continue
                for index, threshold in enumerate(schema.thresholds):
                    has_row = index < links >> 8 & 0xFF
                    total = copy.rows[(links >> 32) - 1 + index].tolist() if has_row else [threshold.value, 0]
                    words += [] if threshold.retired else total
                found.append((*words, fired_thresholds(links)))
            for owner, *entry in copy.members[: copy.counters[Counters.MEMBERS]].tolist():
                found.append(
                    (*cells[owner & 0xFFFFFFFF][: Cell.COUNT], owner >> 32 == OperationType.REMOVE, *entry)
                )
        return set(found)
