"""Loads a checkpoint into a new partition: at startup, for a snapshot, or to verify a stopped store."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial

import msgspec
import numpy as np

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.disk import Disk, DiskError
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.id_budget import first_resident_file
from tallymark_store.checkpoints.id_files import ID_FILE_BYTES
from tallymark_store.checkpoints.listed_files import ListedFiles
from tallymark_store.fold.erased_accounts import NOBODY, Erased
from tallymark_store.fold.month_records import MonthRecords
from tallymark_store.fold.snapshots import restore_fold
from tallymark_store.immutable_files import FileDamagedError, ImmutableFile
from tallymark_store.ledger import restored_ledger
from tallymark_store.partition.account_names import AccountNames
from tallymark_store.partition.dedup import IdFile, WindowTimes
from tallymark_store.partition.dedup.producer_windows import ENTRY_DTYPE as WINDOW_DTYPE
from tallymark_store.partition.outcomes import Outcomes
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.refusals import Refusals

# These parts make up nearly all of a state file, so they are read directly into the fold's arrays.
_TABLES = frozenset({"fold.cells", "fold.members", "fold.threshold_rows", "fold.alerts"})


def read_erased(disk: Disk) -> Erased:
    """Return the erased accounts of the checkpoint in a partition's folder; none if it can't be read."""
    with contextlib.suppress(checkpoint.CheckpointError, DiskError, ValueError):
        if (manifest := checkpoint.load_manifest(disk)) is not None:
            with checkpoint.open_container(disk, manifest.state_file, later=_TABLES) as state:
                return Erased.of_parts({name.removeprefix("fold."): part for name, part in state.items()})
    return NOBODY


def restore(
    partition: Partition, disk: Disk, manifest: checkpoint.Manifest, id_bytes: int | None = None
) -> None:
    """Load a checkpoint into a new partition.

    A damaged file other than the state file is noted in `Partition.damaged_files`. Only the reads that
    need it fail.

    Args:
        partition: a partition with the log's index and no state yet.
        disk: the partition's folder.
        manifest: the checkpoint's manifest.
        id_bytes: the memory for event ids. The newest ids are loaded up to this size, and older ids are
            looked up in their files. None loads all ids.

    Raises:
        FileDamagedError: the state file is damaged, or neither the manifest nor a file of ids, cells or
            alerts says what that file holds.
        CheckpointError: the state file is damaged, or is of another offset.
        RemoteProtocolError: a file's checksums are correct, but its content is invalid.
    """
    number, files = partition.partition, ListedFiles(disk, manifest)

    def opened[F: ImmutableFile](file: F) -> F:
        file.is_lost = file.name in manifest.lost_files
        # Only its whole content can show that a lost file has come back.
        if _note_damage(partition, file.open) and file.is_lost:
            _note_damage(partition, file.verify)
        return file

    files.state().open()
    partition.archived_by, dimension_file = manifest.archived_by, files.dimensions()
    with checkpoint.open_container(disk, manifest.state_file, later=_TABLES) as state:
        fold_parts = {
            name.removeprefix("fold."): part for name, part in state.items() if name.startswith("fold.")
        }
        partition.fold = restore_fold(
            number,
            fold_parts,
            hash_seed=partition.salt,
            spilled=[opened(files.cells(name)) for name in manifest.cell_files],
            alert_files=[opened(files.alerts(name)) for name in manifest.alert_files],
            dimension_file=dimension_file and opened(dimension_file),
        )
    month_files = [opened(files.month(name)) for name in manifest.month_files]
    partition.fold.month_records = MonthRecords(month_files, partition.fold.erased, manifest.purged_end)
    # The judge needs its own copy of the schemas, because it runs ahead of the fold from here on.
    partition.judged.schemas = partition.fold.schemas.copy()
    partition.judged.rules = partition.fold.rules
    partition.judged.erased = partition.fold.erased
    windows = state["windows"]
    if not isinstance(windows, np.ndarray) or windows.dtype != WINDOW_DTYPE:
        raise checkpoint.CheckpointError("the state file holds no producer windows")
    partition.judged.windows.load(windows)
    partition.judged.keeps_chunks = "keeps-chunks" in state
    if partition.applied != manifest.offset:
        raise checkpoint.CheckpointError(
            f"the state file is for offset {partition.applied}, not {manifest.offset}"
        )
    partition.judged.outcomes = Outcomes.decode(state["outcomes"])
    times = state["times"]
    if not isinstance(times, np.ndarray) or times.dtype != np.int64 or times.ndim != 2 or times.shape[1] != 2:
        raise checkpoint.CheckpointError("the state file holds no times")
    partition.judged.times = WindowTimes(partition.dedup_window_ns, times)
    try:
        partition.judged.names = AccountNames.of_parts(state)
    except (KeyError, ValueError, TypeError) as error:
        raise checkpoint.CheckpointError(f"the state file holds no valid account names: {error}") from None
    try:
        partition.judged.ledger = restored_ledger(state, partition.salt)
    except (KeyError, ValueError, TypeError, msgspec.DecodeError, RemoteProtocolError) as error:
        raise checkpoint.CheckpointError(f"the state file holds no valid grants: {error}") from None
    try:  # a checkpoint of an earlier release lacks the part "refusals"
        partition.judged.refusals = (
            Refusals.decode(state["refusals"]) if "refusals" in state else Refusals(manifest.last_append_ns)
        )
    except (TypeError, msgspec.DecodeError) as error:
        raise checkpoint.CheckpointError(f"the state file holds no valid refusals: {error}") from None
    partition.judged.ledger.use_rules(partition.fold.rules)
    partition.fold.billings.follow(partition.judged.ledger.billings, manifest.offset)
    _restore_ids(partition, files, manifest, id_bytes)
    partition.judged.end = manifest.offset
    partition.judged.last_append_ns = manifest.last_append_ns


def _note_damage(partition: Partition, read: Callable[[], object]) -> bool:
    """Call `read`. If a file is damaged, note that and return False."""
    try:
        read()
    except FileDamagedError as error:
        partition.damaged_files[error.file_name] = error.message
        return False
    return True


def _restore_ids(
    partition: Partition, listed: ListedFiles, manifest: checkpoint.Manifest, id_bytes: int | None
) -> None:
    dedup, files = partition.judged.dedup, [listed.ids(one) for one in manifest.id_files]
    if not files:
        return
    counts = [file.size // ID_FILE_BYTES for file in files]
    resident = 0 if id_bytes is None else first_resident_file(id_bytes, counts)
    # Size the table up front, including an estimate for the ids in the log after the checkpoint. Growing a
    # full table is slower than filling it.
    last = files[-1]
    ahead = max(partition.index.log_end - manifest.offset, 0) * min(counts[-1] / (last.end - last.start), 1.0)
    dedup.reserve(sum(counts[resident:]) + int(ahead))

    def load(file: IdFile) -> None:
        file.open()
        dedup.load(file.entries())
        file.close()

    # Load one file at a time, because a file's ids are in memory twice while they are loaded. The ids in
    # memory are the newest, so a damaged file and all older files stay on disk.
    spilled = len(files)
    while spilled > resident and _note_damage(partition, partial(load, files[spilled - 1])):
        spilled -= 1
    for file in files[:spilled]:
        _note_damage(partition, file.open)
    if spilled:
        dedup.spill(files[spilled - 1].end, files[:spilled])
