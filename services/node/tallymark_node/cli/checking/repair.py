"""`tallymark check data --repair`: repairs the damaged files of a stopped server, and says what is lost."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tallymark_node import output
from tallymark_node.cli.common import STATUS_USAGE, Failure

if TYPE_CHECKING:
    from tallymark_store.repair.context import Result

_BILLS_SHOWN_MAX: Final = 20  # for each file; all are in the JSON document


def repair_folder(
    store: Path,
    prefix: str,
    *,
    url: str,
    cluster_id: str,
    dedup_window_ns: int,
    accepts_loss: bool,
    progress: Callable[[str], None],
) -> list[Result]:
    """Repair one store's folder, which the caller has locked. `url` names the backups, or is "".

    `cluster_id` is the coordinator's, or "" if the coordinator isn't in the data directory.

    Raises:
        Failure: the URL has no backup.
        DiskError, OSError: the folder can't be written, or the backups can't be listed.
    """
    from tallymark_node.backup.continuous.repair_source import RepairSource
    from tallymark_runtime.disk import RealDisk
    from tallymark_runtime.object_stores.targets import without_secrets
    from tallymark_runtime.object_stores.urls import open_target
    from tallymark_store import cluster_id_file
    from tallymark_store.repair.store_repair import RepairInputs, repair_store
    from tallymark_store.whole_files import read_file

    disk, source = RealDisk(store), None
    if url:
        own_id = cluster_id
        if not own_id and cluster_id_file.has_cluster_file(disk):
            found = cluster_id_file.decode_cluster_file(read_file(disk, cluster_id_file.NAME))
            own_id = found.cluster_id.decode(errors="replace")
        source = RepairSource(open_target(url), own_id)
        if not source.backups:
            raise Failure(f"there is no backup in {without_secrets(url)}; nothing was changed", STATUS_USAGE)
        # Without the coordinator, the cluster's own backup knows the window.
        own = (backup.cluster for backup in source.backups if backup.cluster.cluster_id == own_id)
        dedup_window_ns = next((cluster.dedup_window_ns for cluster in own), dedup_window_ns)
    with tempfile.TemporaryDirectory(prefix="tallymark-repair-") as scratch:
        backups_of = (lambda _: []) if source is None else source.partition
        inputs = RepairInputs(
            backups_of, RealDisk(Path(scratch)), cluster_id, dedup_window_ns, accepts_loss, progress
        )
        return repair_store(disk, inputs, prefix)


def show_results(results: Sequence[Result]) -> None:
    """Print what became of each damaged file."""
    for result in results:
        output.line(f"{'lost' if result.is_lost else 'repaired'}: {result.file}: {result.sentence}")
        for bill in result.bills[:_BILLS_SHOWN_MAX]:
            output.line(f"    bill {bill}")
        if len(result.bills) > _BILLS_SHOWN_MAX:
            output.line(f"    and {len(result.bills) - _BILLS_SHOWN_MAX:,} more, which --json lists")
