"""Gives a restored folder that begins a new history the bucket's later erasures, revocations and events.

The old server may have run on after `tallymark cluster restore`. Only the folder's claim ends its history.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from tallymark_node.backup.continuous import states
from tallymark_node.backup.continuous.claims import Writer
from tallymark_node.backup.continuous.moments import Moment
from tallymark_node.backup.erasures import without_filed
from tallymark_node.backup.revocations import LaterState, with_revocations
from tallymark_node.config import Settings
from tallymark_node.data_folder import RESTORED_MOMENT, store_folder
from tallymark_node.protection import cluster_secrets
from tallymark_node.roles import open_coordinator
from tallymark_runtime.catalogs.erasures import is_record
from tallymark_runtime.cluster.records import CLUSTER, Cluster, decode_value
from tallymark_runtime.coordinator import Coordinator, Put
from tallymark_runtime.disk import Disk, RealDisk
from tallymark_runtime.recovery.erased import requested_in, with_erasures


async def end_old_history(
    settings: Settings, writer: Writer, cluster: Cluster | None, report: Callable[[str], None]
) -> None:
    """Take what a folder with `cluster` needs of the claimed history. Raises OSError, TallymarkError."""
    await _take_revocations(settings, writer, cluster, report)
    if (Path(settings.data_dir) / RESTORED_MOMENT).exists():
        # Late: few starts need it.
        from tallymark_node.backup.continuous.set_aside.rolled_back import save_rolled_back

        await save_rolled_back(settings, writer, report)


async def _take_revocations(
    settings: Settings, writer: Writer, cluster: Cluster | None, report: Callable[[str], None]
) -> None:
    """Change the coordinator of a folder with `cluster`, if its writer has claimed another history.

    A repeat changes nothing. Raises OSError, TallymarkError.
    """
    chain, claim = writer.chain, writer.newest
    if claim is None or claim.contents is None or cluster in {None, claim.contents.cluster}:
        return
    last = Moment(claim, claim.contents)
    if await chain.request(states.backup_after, chain.target, last):
        return  # the increments are older than the backups that the restore has read
    later = await states.later_state(chain, last, cluster_secrets(settings))
    coordinator = open_coordinator(settings)
    try:
        for sentence in await _apply(coordinator, later, RealDisk(store_folder(Path(settings.data_dir), 1))):
            report(sentence)
    finally:
        await coordinator.close()


async def _apply(coordinator: Coordinator, later: LaterState, store: Disk) -> list[str]:
    stored = {item.key: item for item in (await coordinator.range(b"")).items}
    revision, count = stored[CLUSTER].create_revision, decode_value(Cluster, stored[CLUSTER]).partition_count
    items, notes = with_revocations(list(stored.values()), later, revision)
    known = requested_in(items)
    lacking = {account: at_ns for account, at_ns in later.erased.items() if account not in known}
    items = with_erasures(
        items, await asyncio.to_thread(without_filed, lacking, store, count), revision, count
    )
    for key in sorted(stored.keys() - {item.key for item in items}, reverse=True):
        await coordinator.delete(key)
    # An erasure's own record comes last, so that a repeat after a crash finds the erasure unfinished.
    for item in sorted(items, key=lambda item: is_record(item.key)):
        if item.key not in stored or stored[item.key].value != item.value:
            await coordinator.txn([], [Put(item.key, item.value)])
    if later.problem:
        notes.append(f"warning: some later erasures and revocations may be missing: {later.problem}")
    return notes
