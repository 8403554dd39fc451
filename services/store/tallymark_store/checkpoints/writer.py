"""Writes the files of a new checkpoint, in a thread.

Event ids are by far the largest part, and an id never changes once written. Each checkpoint therefore writes
only the ids added after the previous checkpoint, and lists the older files again. Small files are merged in
the background (`id_merger`). If there are still too many files, the checkpoint merges them itself, provided
that the disk has space.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator
from typing import Any

import msgspec
import numpy.typing as npt

from tallymark_runtime.disk import Disk, DiskError
from tallymark_store.checkpoints import checkpoint, container
from tallymark_store.checkpoints.id_files import ID_FILE_BYTES, id_counts, merge_id_files, open_ids, range_of
from tallymark_store.partition.dedup import IdFile, write_id_file


def write(
    disk: Disk,
    previous: checkpoint.Manifest | None,
    *,
    manifest: checkpoint.Manifest,
    state: dict[str, container.Section],
    new_ids: npt.NDArray[Any],
    id_floor: int,
    damaged_state_file: str = "",
    damaged: Collection[str] = (),
) -> checkpoint.Manifest:
    """Write the files of a checkpoint, durably; return the manifest to publish.

    Args:
        disk: the partition's folder.
        previous: the previous checkpoint. Its id files are listed again if they are still needed.
        manifest: the new manifest, still without the state file and the id files.
        state: the parts of the state file.
        new_ids: remembered ids of events in [previous.offset, manifest.offset).
        id_floor: ids of events below this offset have left the dedup window.
        damaged_state_file: the name of the newest checkpoint's state file, if that is damaged. A new state
            file of the same offset then gets another name, because a restart may still find the old manifest,
            which lists other cell files.
        damaged: the names of the files that are known to be damaged, which aren't merged.

    Raises:
        DiskError: a disk operation failed. The files written so far are removed.
        FileDamagedError: an id file to be merged is damaged.
    """
    with _remove_new_files_on_failure(disk):
        since = previous.offset if previous else 0
        listed = [entry for entry in (previous.id_files if previous else []) if entry[2] > id_floor]
        entries = ({} if previous is None else previous.entries) | manifest.entries
        if len(new_ids):
            name = checkpoint.ids_name(since, manifest.offset)
            with _atomic_write_name(disk, name) as temporary:
                write_id_file(disk, temporary, new_ids, since, manifest.offset)
                entries[name] = IdFile(disk, manifest.partition, temporary).verify()
            listed.append((name, since, manifest.offset))
        state_file, other = checkpoint.state_names(manifest.offset)
        if state_file == damaged_state_file:
            state_file = other
        elif previous is not None and previous.state_file == state_file and not damaged_state_file:
            return previous
        with _atomic_write_name(disk, state_file) as temporary:
            entries[state_file] = checkpoint.write_container(disk, temporary, state)
        manifest = msgspec.structs.replace(manifest, state_file=state_file, id_files=listed, entries=entries)
        # Merge last, with the space that remains: many id files are better than no checkpoint, as long as a
        # snapshot can still carry them.
        most = checkpoint.ID_FILES_MAX
        first = max((at + 1 for at, (name, _, _) in enumerate(listed) if name in damaged), default=0)
        inputs, merged = listed[first:], list[IdFile]()
        is_due = len(listed) > most and len(inputs) > 1
        if is_due and (len(listed) > 2 * most or _has_space_to_merge(disk, manifest, inputs)):
            merged = merge_id_files(disk, open_ids(disk, manifest, inputs), id_floor)
            manifest = msgspec.structs.replace(manifest, id_files=[*listed[:first], *map(range_of, merged)])
        disk.sync_dir()
        return checkpoint.with_entries(manifest, {file.name: file.entry for file in merged})


@contextlib.contextmanager
def _remove_new_files_on_failure(disk: Disk) -> Iterator[None]:
    """If the `with` block fails, remove the state and id files that it wrote.

    The disk may be nearly full, and files that no manifest lists would stay until a checkpoint succeeds.
    """
    before = frozenset(disk.list())
    try:
        yield
    except BaseException:
        with contextlib.suppress(DiskError):
            for name in disk.list():
                if name not in before and name.startswith((checkpoint.STATE, checkpoint.IDS)):
                    disk.remove(name)
        raise


@contextlib.contextmanager
def _atomic_write_name(disk: Disk, name: str) -> Iterator[str]:
    """Yield the name under which to write a file.

    If the file exists, the name is temporary, and the new file replaces the old file once it is complete.
    """
    if name not in disk.list():
        yield name
        return
    temporary = name + ".new"
    yield temporary
    disk.rename(temporary, name)


def _has_space_to_merge(disk: Disk, manifest: checkpoint.Manifest, inputs: list[checkpoint.IdRange]) -> bool:
    """Return whether the merged file would fit on the disk, and leave as much space again for the log."""
    return disk.free_bytes() >= 2 * ID_FILE_BYTES * sum(id_counts(disk, manifest, inputs))
