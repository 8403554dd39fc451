"""Collects the contents of a partition's checkpoint: the judge's state and the totals at one offset.

`fold.snapshots` defines what the totals consist of. Event ids are stored in separate files (`id_files`).
`loader` loads the same contents back into a partition.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from tallymark_store.checkpoints import checkpoint, container
from tallymark_store.checkpoints.checkpoint import Manifest
from tallymark_store.fold.month_records import Flush, Flushed, files_in_manifest_order
from tallymark_store.ledger import ledger_parts
from tallymark_store.partition.partition import Partition
from tallymark_store.replication.ports import Membership


def judge_parts(
    partition: Partition, memberships: Sequence[Membership] = (), *, with_outcomes: bool = True
) -> tuple[Manifest, dict[str, container.Section]]:
    """Return an incomplete manifest and the parts of the judge's state at the applied offset.

    Event ids and totals aren't included. Without `with_outcomes`, the caller must also fill in the part
    "outcomes".
    """
    offset, index = partition.applied, partition.index
    parts: dict[str, container.Section] = {
        "windows": partition.judged.windows.entries(offset),
        "outcomes": partition.judged.outcomes.encode(offset) if with_outcomes else b"",
        "times": partition.judged.times.step_starts_below(index, offset),
        "refusals": partition.refusals.encode(),
        **partition.judged.names.parts(),
        **ledger_parts(partition.judged.ledger, offset, index.append_ns_before(offset)),
    }
    if partition.judged.keeps_chunks:
        parts["keeps-chunks"] = b""
    cell_files, alert_files = partition.fold.state.spilled.names, partition.fold.alerts.files.names
    has_spilled = bool(cell_files or alert_files)
    manifest = Manifest(
        format_version=checkpoint.CELLS_FORMAT_VERSION if has_spilled else checkpoint.FORMAT_VERSION,
        partition=partition.partition,
        offset=offset,
        last_append_ns=index.append_ns_before(offset),
        epoch=index.epoch_before(offset),
        memberships=[
            (membership.offset, [(member.node_id, member.copy_id) for member in membership.members])
            for membership in memberships[-checkpoint.MEMBERSHIPS_MAX :]
        ],
        cell_files=cell_files,
        alert_files=alert_files,
        entries={file.name: file.entry for file in partition.fold.files() if file.entry is not None},
        archived_by=partition.archived_by,
        lost_files=[file.name for file in partition.fold.files() if file.is_lost],
    )
    dimension_file = partition.fold.dimensions.file
    return checkpoint.with_dimension_file(manifest, dimension_file.name if dimension_file else ""), parts


def totals_parts(snapshot: Mapping[str, container.Section]) -> dict[str, container.Section]:
    """Return the parts of a state file that hold the fold's snapshot."""
    return {f"fold.{name}": part for name, part in snapshot.items()}


def with_flushed_months(manifest: Manifest, flush: Flush, flushed: Flushed) -> Manifest:
    """Return a copy of the manifest that lists the month files after a flush."""
    files = files_in_manifest_order(flushed.files)
    return msgspec.structs.replace(
        checkpoint.with_month_files(manifest, [file.name for file in files]),
        entries=manifest.entries | {file.name: file.entry for file in files if file.entry},
        purged_end=flushed.purged_end if flushed.purged_end < flush.erased.end else -1,
    )


def without_resident_ids(manifest: Manifest, spilled_end: int) -> Manifest | None:
    """Return the id files that a new checkpoint must reuse when the old checkpoint may be damaged.

    These are the files whose ids aren't in memory: those of events below `spilled_end`. If all ids are in
    memory, no file is reused and the result is None. Only the fields `id_files` and `offset` of the result
    are meaningful.
    """
    if spilled_end == 0:
        return None
    kept = [entry for entry in manifest.id_files if entry[1] < spilled_end]
    # Files that have left the dedup window are no longer listed, but their ids aren't in memory either.
    offset = max([spilled_end, *(end for _, _, end in kept)])
    return msgspec.structs.replace(manifest, id_files=kept, offset=offset)
