"""Loads a checkpoint into a new partition: at startup, for a snapshot, or to verify a stopped store."""

from __future__ import annotations

import msgspec
import numpy as np

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.disk import Disk
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.id_budget import first_resident_file
from tallymark_store.checkpoints.id_files import id_counts, open_ids, read_ids
from tallymark_store.checkpoints.spilled_files import open_alerts, open_cells, open_month_file
from tallymark_store.fold.month_records import MonthRecords
from tallymark_store.fold.snapshots import restore_fold
from tallymark_store.ledger import restored_ledger
from tallymark_store.partition.account_names import AccountNames
from tallymark_store.partition.dedup import WindowTimes
from tallymark_store.partition.dedup.producer_windows import ENTRY_DTYPE as WINDOW_DTYPE
from tallymark_store.partition.outcomes import Outcomes
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.refusals import Refusals

# These parts make up nearly all of a state file, so they are read directly into the fold's arrays.
_TABLES = frozenset({"fold.cells", "fold.members", "fold.threshold_rows", "fold.alerts"})


def restore(
    partition: Partition, disk: Disk, manifest: checkpoint.Manifest, id_bytes: int | None = None
) -> None:
    """Load a checkpoint into a new partition.

    Args:
        partition: a partition with the log's index and no state yet.
        disk: the partition's folder.
        manifest: the checkpoint's manifest.
        id_bytes: the memory for event ids. The newest ids are loaded up to this size, and older ids are
            looked up in their files. None loads all ids.

    Raises:
        CheckpointError: files are missing or damaged, or are of another partition or offset.
        RemoteProtocolError: a file's checksums are correct, but its content is invalid.
    """
    number = partition.partition
    with checkpoint.open_container(disk, manifest.state_file, later=_TABLES) as state:
        fold_parts = {
            name.removeprefix("fold."): part for name, part in state.items() if name.startswith("fold.")
        }
        partition.fold = restore_fold(
            number,
            fold_parts,
            hash_seed=partition.salt,
            spilled=[open_cells(disk, name, number) for name in manifest.cell_files],
            alert_files=[open_alerts(disk, name, number) for name in manifest.alert_files],
        )
    month_files = [open_month_file(disk, name, number) for name in manifest.month_files]
    partition.fold.month_records = MonthRecords(month_files, partition.fold.erased)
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
    _restore_ids(partition, disk, manifest, id_bytes)
    partition.judged.end = manifest.offset
    partition.judged.last_append_ns = manifest.last_append_ns


def _restore_ids(
    partition: Partition, disk: Disk, manifest: checkpoint.Manifest, id_bytes: int | None
) -> None:
    dedup, id_files = partition.judged.dedup, manifest.id_files
    counts = id_counts(disk, id_files)
    resident = 0 if id_bytes is None else first_resident_file(id_bytes, counts)
    if resident:
        dedup.spill(id_files[resident - 1][2], open_ids(disk, id_files[:resident]))
    if not id_files:
        return
    # Size the table up front, including an estimate for the ids in the log after the checkpoint. Growing a
    # full table is slower than filling it.
    _, start, end = id_files[-1]
    ahead = max(partition.index.log_end - manifest.offset, 0) * min(counts[-1] / (end - start), 1.0)
    dedup.reserve(sum(counts[resident:]) + int(ahead))
    # Load one file at a time, because a file's ids are in memory twice while they are loaded.
    for entry in id_files[resident:]:
        (file,) = open_ids(disk, [entry])
        dedup.load(read_ids(file))
