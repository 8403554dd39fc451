"""Finds out what a folder has of its bucket's history, and what has happened to the folder since."""

from __future__ import annotations

from tallymark_node.backup.continuous import moments
from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.folder_mark import FolderMark
from tallymark_node.backup.continuous.increments import Increment, WriterState
from tallymark_node.backup.layout import DamagedObjectError
from tallymark_protocol.release import DATA_FORMAT
from tallymark_runtime.cluster.records import CLUSTER, Cluster, decode_value
from tallymark_runtime.coordinator.state import Image
from tallymark_runtime.disk import Disk
from tallymark_store import cluster_id_file
from tallymark_store.whole_files import read_file


async def newest_despite_damage(chain: Chain, mark: FolderMark, replaces: str) -> Increment | None:
    """Return the newest increment. A damaged one gets a stand-in if a folder needs nothing of it.

    That folder has the increment's contents. Or it was restored, and `replaces` gives those contents up.
    Raises as `Chain.read`.
    """
    if not (number := await chain.newest_number()):
        return None
    try:
        return await chain.read(number)
    except DamagedObjectError:
        if (last := await moments.last_readable(chain, number - 1)) is None:
            raise
        writers = [writer for writer, noted in mark.numbers.items() if noted >= number]
        if not mark.exists and last.increment.writer == replaces:
            writers = [replaces]
        if not writers:
            raise
    claim = last.increment.claim if last.increment.writer == writers[0] else number
    return Increment(number, writers[0], WriterState.AHEAD, claim, 0, last.contents, follows_damage=True)


async def has_only_waited(chain: Chain, newest: Increment, mark: FolderMark, image: Image | None) -> bool:
    """Return whether a folder's server was replaced, and has acknowledged nothing that the bucket lacks."""
    last, claim = newest, await chain.read_if_intact(newest.claim)
    while claim is not None and claim.writer not in mark.numbers and claim.previous_claim:
        if (before := await chain.read_if_intact(claim.number - 1)) is None:
            return False
        last, claim = before, await chain.read_if_intact(claim.previous_claim)
    if last is newest or last.contents is None or not mark.contains(last):
        return False  # an old copy
    # A later start on the folder may have served without the bucket.
    is_last_start = last.number == last.claim or (
        image is not None and image.incarnation == last.contents.incarnation
    )
    return last.state is not WriterState.AHEAD and is_last_start


def cluster_in(image: Image | None) -> Cluster | None:
    """Return the cluster of a coordinator's state."""
    item = next((item for item in (image.items if image else ()) if item.key == CLUSTER), None)
    return None if item is None else decode_value(Cluster, item)


def has_earlier_format(store: Disk) -> bool:
    """Return whether an earlier release was the last to use a store's folder."""
    if not cluster_id_file.has_cluster_file(store):
        return False
    return (
        cluster_id_file.decode_cluster_file(read_file(store, cluster_id_file.NAME)).data_format < DATA_FORMAT
    )
