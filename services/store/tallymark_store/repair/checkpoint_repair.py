"""Repairs the files of one partition's checkpoint, each from the best source that has it.

    any file          the same bytes in a backup
    a month file      the same records in a backup's other files (`month_repair`)
    all files         the complete log; or a backup that the log continues (`backup_replay`)
    cells, ids        the archive and the log (`cell_recount`, `id_recount`)

The first four sources are exact, and so is a recount of cells. A file without a source stays damaged,
so that the server goes on refusing the answers that need it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.periods.bill_periods import month_name
from tallymark_protocol.release import FIRST_MARKED_FORMAT
from tallymark_runtime.disk import Disk
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.checkpoint import Manifest
from tallymark_store.checkpoints.listed_files import ListedFiles
from tallymark_store.checkpoints.loader import restore
from tallymark_store.checkpoints.offline_checkpoint import take_checkpoint
from tallymark_store.checkpoints.spilled_files import write_cells
from tallymark_store.fold.files import cell_months
from tallymark_store.fold.files.cell_files import SpilledFile, salt_of
from tallymark_store.fold.files.month_files import MonthFile
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.dedup import IdFile, write_id_file
from tallymark_store.partition.partition import Partition
from tallymark_store.repair.backup_replay import replay_backup
from tallymark_store.repair.cell_recount import recount_cells
from tallymark_store.repair.context import RepairContext, download
from tallymark_store.repair.errors import RecountImpossibleError
from tallymark_store.repair.id_recount import recount_ids
from tallymark_store.repair.month_repair import MonthRepair
from tallymark_store.repair.raw_events import RawEvents

_MANIFEST: Final = "MANIFEST"
_RECOUNTED: Final = "counted again from the archive and the log"
_STATE_LOST: Final = (
    "the partition stays stopped: the log no longer reaches a backup's end, or no backup was given. Restore "
    "the newest backup into a new directory, and keep this one: later events can be resent from its archive"
)


class CheckpointRepair:
    """Repairs one checkpoint: call `copy`, then repair the archive, then call `recount` and `list_losses`.

    `scratch` is an empty folder. Methods raise DiskError, and `copy` raises LogDamagedError.

    Attributes:
        state: the replica as of its checkpoint, without its ids; None if it can't be loaded.
    """

    def __init__(self, context: RepairContext, scratch: Disk, dedup_window_ns: int) -> None:
        self.state: Partition | None = None
        self._context = context
        self._scratch = scratch
        self._window_ns = dedup_window_ns
        self._disk = context.folder("checkpoints")
        self._index = context.wal.partitions[context.number]
        self._manifest: Manifest | None = None
        self._damaged: dict[str, str] = {}  # by file: why it isn't repaired yet, or ""
        self._erased_below = 0  # the files have no data of accounts that were erased below this offset

    # ------------------------------------------------------------ copying

    def copy(self) -> None:
        """Find the damaged files, and repair those that a backup or the complete log has."""
        self._inspect()
        if self._damaged:
            self._context.check_log()
        for name in list(self._damaged):
            if self._copy_same_bytes(name):
                del self._damaged[name]
        if self._damaged and self._index.log_start == 0:
            self._keep(*self._damaged)
            checkpoint.discard(self._disk)
            self._manifest = None
            self._repaired(
                "the next start counts everything again from the log, which is complete", *self._damaged
            )
        self._load_state()
        for file in self._damaged_month_files():
            if file.name in self._damaged and (label := self._months().copy_same_records(file)):
                self._save(f"its records were copied from {label}")
        if self._damaged:
            replaced = {*self._damaged, _MANIFEST}
            if label := replay_backup(
                self._context, self._scratch, self._window_ns, replaced, self._erased_below
            ):
                self._repaired(f"rebuilt from {label} and the log", *self._damaged)
                self._inspect()
                self._load_state()

    def _inspect(self) -> None:
        try:
            manifest = checkpoint.load_manifest(self._disk)
        except checkpoint.OtherVersionError:
            return
        except checkpoint.CheckpointError:
            self._damaged[_MANIFEST] = ""
            return
        if manifest is None and self._index.log_start == 0:
            return
        if (
            manifest is None
            or manifest.partition != self._context.number
            or manifest.offset < self._index.log_start
        ):
            self._damaged[_MANIFEST] = ""
            return
        self._manifest = manifest
        self._erased_below = manifest.offset if manifest.purged_end < 0 else manifest.purged_end
        files = ListedFiles(self._disk, manifest)
        for name in checkpoint.files_of(manifest):
            try:
                files.named(name).verify()
            except FileDamagedError:
                self._damaged[name] = ""

    def _copy_same_bytes(self, name: str) -> bool:
        manifest, context = self._manifest, self._context
        if manifest is None:
            return False
        if (entry := manifest.entries.get(name)) is not None:
            return context.restore_same("checkpoints", name, entry.size, entry.crc32c, self._erased_below)
        # A checkpoint of an earlier format has no checksums. A name identifies a file only within one
        # replica's history, and a state file belongs to the other files that its manifest lists.
        is_one_replica = len(manifest.memberships) == 1 and len(manifest.memberships[0][1]) == 1
        for backup in context.backups:
            copy, other = backup.files.get(name), backup.checkpoint_manifest()
            if copy is None or other is None or not backup.is_of_this_cluster:
                continue
            is_same = name.startswith((checkpoint.IDS, *checkpoint.SPILLED)) or (
                checkpoint.files_of(other) == checkpoint.files_of(manifest)
                if name == manifest.state_file
                else is_one_replica and other.memberships == manifest.memberships
            )
            if (
                is_same
                and download(copy, self._scratch, name)
                and _passes_own_checks(self._scratch, manifest, name)
            ):
                return context.restore_same("checkpoints", name, copy.size, copy.crc32c, self._erased_below)
        return False

    def _load_state(self) -> None:
        self.state, manifest = None, self._manifest
        if manifest is None:
            return
        state = Partition(
            manifest.partition, dedup_window_ns=self._window_ns, indexes=self._context.wal.partitions
        )
        with contextlib.suppress(FileDamagedError, checkpoint.CheckpointError, RemoteProtocolError):
            restore(state, self._disk, msgspec.structs.replace(manifest, id_files=[]))
            state.damaged_files = dict(self._damaged)
            self.state = state

    # ------------------------------------------------------------ recounting

    def recount(self, events_of: Callable[[Partition], RawEvents]) -> None:
        """Count the damaged files of cells and ids again. `events_of` returns a replica's raw events."""
        state, manifest = self.state, self._manifest
        if state is None or manifest is None:
            return
        # The oldest months come last, because they may have groups that retention has deleted.
        files = [file for file in state.fold.state.spilled.files if file.name in self._damaged]
        for file in sorted(files, key=lambda file: file.month % (cell_months.KEY_COUNT // 2), reverse=True):
            if file.name in self._damaged:
                self._try(file.name, partial(self._recount_cells, state, events_of(state), file))
        for listed in manifest.id_files:
            if listed[0] in self._damaged:
                self._try(listed[0], partial(self._recount_ids, state, events_of(state), listed))

    def _try(self, name: str, recount: Callable[[], None]) -> None:
        try:
            recount()
        except RecountImpossibleError as error:
            self._damaged[name] = f"it can't be counted again, because {error}"

    def _recount_cells(self, state: Partition, events: RawEvents, damaged: SpilledFile) -> None:
        cells, number = state.fold.state, state.partition
        names = [name for name in cells.spilled.names if name in self._damaged]
        counted = recount_cells(state, events, damaged.month, names)
        new = []
        if counted.record_count:
            name = checkpoint.cells_name(salt_of(number, damaged.name), 0)
            is_salted = state.fold.rules.version >= FIRST_MARKED_FORMAT
            counts = counted.record_count, counted.group_count
            new.append(
                write_cells(self._disk, name, number, iter(counted.batches), *counts, is_salted=is_salted)
            )
        cells.replace_files(cells.spilled.by_month()[damaged.month], *new)
        cells.reduce_spilled_counts(*counted.expired)
        self._save(_RECOUNTED)

    def _recount_ids(self, state: Partition, events: RawEvents, listed: checkpoint.IdRange) -> None:
        name, start, end = listed
        assert self._manifest is not None, "it lists the file"
        count = None
        with contextlib.suppress(FileDamagedError):
            count = ListedFiles(self._disk, self._manifest).ids(listed).count
        counted = recount_ids(state, events, start=start, end=end, count=count)
        if not len(counted.entries):
            self._drop_ids(name, "its ids have expired")
            return
        self._keep(name)
        write_id_file(self._disk, name, counted.entries, start, end)
        self._disk.sync_dir()
        entry = IdFile(self._disk, state.partition, name).verify()
        self._manifest = checkpoint.with_entries(self._manifest, {name: entry})
        checkpoint.publish(self._disk, self._manifest)
        self._repaired("; ".join(filter(None, (_RECOUNTED, counted.note))), name)

    def _drop_ids(self, name: str, sentence: str) -> None:
        assert self._manifest is not None, "it lists the file"
        kept = [listed for listed in self._manifest.id_files if listed[0] != name]
        self._keep(name)
        self._manifest = checkpoint.with_entries(msgspec.structs.replace(self._manifest, id_files=kept), {})
        checkpoint.publish(self._disk, self._manifest)
        checkpoint.remove(self._disk, [name])
        self._repaired(sentence, name)

    # ------------------------------------------------------------ losses

    def list_losses(self) -> None:
        """Record what each remaining damaged file costs. Give up data where the operator has allowed that."""
        context = self._context
        self._mark_lost_files()
        for file in self._damaged_month_files():
            self._list_lost_month(file)
        for name in list(self._damaged):
            why = ", and ".join(filter(None, (self._no_backup(), self._damaged[name])))
            if self.state is None:
                context.lost("checkpoints", name, _STATE_LOST)
            elif name.startswith(checkpoint.IDS) and context.accepts_loss:
                self._drop_ids(
                    name, "its event ids were given up: such an event counts again if it is sent again"
                )
            elif name.startswith(checkpoint.IDS):
                context.lost(
                    "checkpoints",
                    name,
                    f"{why}. Events whose ids need the file are refused until it leaves the dedup window. "
                    "With --accept-loss they are accepted, and an event that is sent again may count twice",
                )
            elif name.startswith(checkpoint.CELLS):
                sentence = f"{why}. Its month's totals and late events are refused"
                context.lost("checkpoints", name, f"{sentence}. {self._way_out(name)}")
            else:
                context.lost("checkpoints", name, f"{why}. Its alerts can't be read")

    def _mark_lost_files(self) -> None:
        """Write into the manifest which damaged files of months and cells the operator has given up."""
        state, manifest = self.state, self._manifest
        if state is None or manifest is None:
            return
        files, accepts = (
            [*state.fold.month_records.files, *state.fold.state.spilled.files],
            self._context.accepts_loss,
        )
        for file in files:
            file.is_lost = file.name in self._damaged and (accepts or file.is_lost)
        if (lost := [file.name for file in files if file.is_lost]) != manifest.lost_files:
            self._manifest = msgspec.structs.replace(manifest, lost_files=lost)
            checkpoint.publish(self._disk, self._manifest)

    def _way_out(self, name: str) -> str:
        assert self._manifest is not None, "it lists the file"
        if name not in self._manifest.lost_files:
            return "Late events wait for the file, until --accept-loss lets outboxes and later bills go on"
        if name.startswith(checkpoint.CELLS):
            return "The loss is accepted: outboxes keep such events aside, and go on"
        return (
            "The loss is accepted: changes and late events that need the file are refused. A change that is "
            "stored already gets no adjustment for that month, and `tallymark status` then names its account"
        )

    def _list_lost_month(self, file: MonthFile) -> None:
        context, months = self._context, self._months()
        assert self.state is not None, "it has the file"
        sentence = self._no_backup()
        earlier = None if months.has_earlier_bills(file.month) else months.earlier_backup(file.month)
        if earlier is not None and self.state.fold.rules.version < FIRST_MARKED_FORMAT:
            sentence += (
                f". {earlier.label} has earlier bills of the month: finish the upgrade, and repair again"
            )
        elif earlier is not None and not context.accepts_loss:
            sentence += f". {earlier.label} has an earlier file of the month: --accept-loss serves its bills"
        elif earlier is not None:
            months.take_earlier_bills(file.month, earlier)
            self._save("")
            sentence += f". The bills that {earlier.label} has are served from an earlier file"
        if context.accepts_loss and file.name.startswith(checkpoint.TEXTS):
            self._keep(file.name)
            checkpoint.remove(self._disk, [file.name])  # otherwise every erasure would wait for it
        bills = months.lost_bills(file.month)
        sentence += (
            f". {len(bills):,} closed bills of {month_name(file.month)} are refused, and so are that month's "
            "other answers that need the file, such as lists of bills and past balances. "
        )
        sentence += self._way_out(file.name)
        context.lost("checkpoints", file.name, sentence, bills)
        del self._damaged[file.name]

    # ------------------------------------------------------------ shared steps

    def _no_backup(self) -> str:
        if not (backups := self._context.backups):
            return "no backup was given"
        if any(backup.is_of_this_cluster for backup in backups):
            return "no backup has an intact copy of it"
        return "the backups are of another cluster, or from before a restore, and none has this very file"

    def _damaged_month_files(self) -> list[MonthFile]:
        files = [] if self.state is None else self.state.fold.month_records.files
        return [file for file in files if file.name in self._damaged]

    def _months(self) -> MonthRepair:
        assert self.state is not None, "only a loaded state has month files"
        return MonthRepair(self._context, self.state, self._scratch)

    def _save(self, sentence: str) -> None:
        """Take a checkpoint of the changed state. The damaged files that it no longer lists are repaired."""
        assert self.state is not None, "it was changed"
        assert self._manifest is not None, "the state was loaded from it"
        earlier, in_use = checkpoint.files_of(self._manifest), {*self.state.fold.file_names()}
        gone = [name for name in earlier if name not in in_use and not name.startswith(checkpoint.IDS)]
        repaired = [name for name in gone if name in self._damaged]
        self._keep(*repaired)
        self._manifest = take_checkpoint(self._disk, self.state, self._manifest)
        checkpoint.remove(self._disk, checkpoint.unlisted_files(earlier, self._manifest))
        self._repaired(sentence, *repaired)

    def _keep(self, *names: str) -> None:
        for name in names:
            self._context.keep("checkpoints", name, self._erased_below)

    def _repaired(self, sentence: str, *names: str) -> None:
        for name in names:
            del self._damaged[name]
            self._context.repaired("checkpoints", name, sentence)


def _passes_own_checks(folder: Disk, manifest: Manifest, name: str) -> bool:
    try:
        ListedFiles(folder, manifest).named(name).verify()
    except FileDamagedError:
        return False
    return True
