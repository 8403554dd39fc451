"""Exports the events that a restore of an earlier moment rolls back, from the bucket.

`tallymark cluster restore` notes its moment in the folder. The old server may run on after that command, so
the export follows the folder's claim, which ends the old history. The note stays until the export is durable.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.claims import Writer
from tallymark_node.backup.continuous.increments import Contents
from tallymark_node.backup.continuous.moments import Moment
from tallymark_node.backup.continuous.replay import Replay, load_base
from tallymark_node.backup.continuous.set_aside.export import Export
from tallymark_node.backup.continuous.set_aside.fork import Fork
from tallymark_node.backup.continuous.start import time_of
from tallymark_node.backup.continuous.states import keys_at
from tallymark_node.backup.new_cluster import NewCluster
from tallymark_node.backup.store_restore import DOWNLOADS_MAX, StoreRestorer
from tallymark_node.config import Settings
from tallymark_node.data_folder import RECOVERING, RESTORED_MOMENT, SET_ASIDE
from tallymark_node.output import many
from tallymark_protocol.errors import TallymarkError, UnavailableError
from tallymark_runtime.coordinator.local import read_image
from tallymark_runtime.disk import DiskError, RealDisk
from tallymark_runtime.system.randomness import new_random
from tallymark_store.checkpoints.checkpoint import CheckpointError
from tallymark_store.dedicated_threads import wait_despite_cancel

_ADVICE: Final = {
    "changes": "{path} lists the other changes: repeat those that you want to keep, before you load events.",
    "events": "Load {events} with ids with `{command}`: each counts once.",
    "without-ids": "Load {events} without ids with `{command}`, and don't let applications send them again.",
    "redefined": "{folder} has {events} of metrics that were created again with another type or other "
    "decimals: load them only into such metrics.",
}


async def save_rolled_back(settings: Settings, writer: Writer, report: Callable[[str], None]) -> None:
    """Export what the bucket has after a folder's restored moment. The folder must have all erasures.

    Raises:
        UnavailableError: the export has failed, and the next start repeats it.
    """
    path = Path(settings.data_dir)
    if (claim := writer.newest) is None:
        return
    try:
        restored = msgspec.json.decode((path / RESTORED_MOMENT).read_bytes(), type=Contents)
        # A claim repeats the last state of the writer before it.
        while (claim.contents and claim.contents.cluster) != restored.cluster and claim.previous_claim:
            claim = await writer.chain.read(claim.previous_claim)
        if (last := claim.contents) is not None and last.cluster == restored.cluster:
            if (last.ends, last.revision) != (restored.ends, restored.revision):
                span = f"from {time_of(restored)} to {time_of(last)}"
                report(f"exporting the events {span} from the bucket")
                if sentences := await _save(settings, writer.chain, restored, Moment(claim, last)):
                    report(f"warning: the changes {span} are rolled back. {' '.join(sentences)}")
            if claim is not writer.newest:
                report(
                    f"warning: the events after {time_of(last)} are rolled back and aren't exported, because "
                    "they followed another restore, a move or a change to scheduled backups: send them again"
                )
    except (TallymarkError, OSError, DiskError, CheckpointError, msgspec.DecodeError) as error:
        raise UnavailableError(
            f"the events after the restored moment can't be exported from the bucket: {error}. Start again "
            f"to retry. To serve without those events, delete {path / RESTORED_MOMENT} first",
            retriable=False,
        ) from error
    finally:
        shutil.rmtree(path / RECOVERING, ignore_errors=True)
    (path / RESTORED_MOMENT).unlink()
    RealDisk(path).sync_dir()


async def _save(settings: Settings, chain: Chain, restored: Contents, last: Moment) -> list[str]:
    """Restore the old history's last state into a scratch folder, and export from there."""
    path = Path(settings.data_dir)
    folder, image = path / SET_ASIDE / "rolled-back", read_image(path / "coordinator")
    for unfinished in (folder, path / RECOVERING):
        shutil.rmtree(unfinished, ignore_errors=True)
    store, fork = RealDisk(path / RECOVERING), Fork(restored, None)
    fork.is_exact = True
    new = NewCluster(restored.cluster, restored.node_id, new_random(), keeps_id=True)
    backup = await load_base(chain, last.contents)
    restorer = StoreRestorer(
        chain.target, backup, new.copy_ids, skips_damaged=True, downloads_max=DOWNLOADS_MAX
    )
    with contextlib.closing(new.open_log(store, settings.wal_segment_bytes)) as wal:
        await wait_despite_cancel(asyncio.to_thread(restorer.restore, store, wal))
        replay = Replay(chain, last.contents, wal, asyncio.to_thread, skips_damaged=True)
        items = await replay.up_to(last.increment)
        if replay.skipped:  # it may have skipped the increment with all keys
            items, _ = await keys_at(chain, last)
        folder.mkdir(0o700, parents=True)
        export = Export(fork, items, RealDisk(folder), restored=() if image is None else image.items)
        export.changes.update(f"{one}, so its events and changes aren't exported" for one in replay.skipped)
        await export.add_store(store, wal, {})
    if sentences := export.finish(folder, _ADVICE):
        RealDisk(folder).sync_dir()
        if replay.skipped:
            sentences.append(f"The export lacks the events of {many(len(replay.skipped), 'damaged object')}.")
    else:
        folder.rmdir()
    RealDisk(folder.parent).sync_dir()
    return sentences
