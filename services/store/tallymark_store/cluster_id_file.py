"""The CLUSTER file of a data directory, which names the data's cluster and the data's format.

Metric uids and epochs are revisions of one coordinator. Under another coordinator the uids would refer to
other metrics.

The file is one line: `<cluster id> format <number> <CRC-32C of the words before, in hex>`. Before format 14
it holds only the id. Those releases compare the whole file with the id, so they refuse a folder with the
longer line before they open its log (ADR 17).
"""

from __future__ import annotations

import contextlib
import re
from typing import Final, NamedTuple

import google_crc32c

from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.release import DATA_FORMAT
from tallymark_runtime.cluster.records import Cluster
from tallymark_runtime.data_format import check_format
from tallymark_runtime.disk import Disk
from tallymark_runtime.recovery.records import HOW_TO_RECOVER
from tallymark_store.whole_files import read_file

NAME: Final = "CLUSTER"
_MARKED: Final = re.compile(rb"([!-~]*) format ([0-9]{1,5}) [0-9a-f]{8}\n")
HOW_TO_REFILL = (
    "if other stores have a majority of the replicas of each of its partitions, start the store on an empty "
    "data directory, and they refill it; otherwise restore a backup"
)
_HOW_TO_REPAIR: Final = (
    "run `tallymark check data --repair`, or copy the file from another store of the cluster"
)


class ClusterFile(NamedTuple):
    """The content of a CLUSTER file."""

    cluster_id: bytes
    data_format: int  # 0: the file names no format

    @property
    def is_damaged(self) -> bool:
        """Whether the file is neither a line with its checksum, nor an id alone."""
        return not self.data_format and not re.fullmatch(rb"[0-9a-f]{32}", self.cluster_id)


def has_cluster_file(disk: Disk) -> bool:
    """Return whether a data directory belongs to some cluster."""
    return NAME in disk.list()


def encode_cluster_file(cluster_id: str, data_format: int) -> bytes:
    """Return the content of a CLUSTER file."""
    line = f"{cluster_id} format {data_format}".encode()
    return b"%s %08x\n" % (line, google_crc32c.value(line))


def decode_cluster_file(content: bytes, folder: str = "the store's folder") -> ClusterFile:
    """Return what a CLUSTER file says. All of a damaged file counts as the id, which no cluster has.

    Raises:
        LaterFormatError: a later release has marked the folder. The message names it as `folder`.
    """
    marked = _MARKED.fullmatch(content)
    if marked is None or content != encode_cluster_file(marked[1].decode(), int(marked[2])):
        return ClusterFile(content, 0)
    check_format(int(marked[2]), folder)
    return ClusterFile(marked[1], int(marked[2]))


def check_cluster(disk: Disk, cluster: Cluster) -> None:
    """Check that a data directory belongs to this cluster, and durably mark it with this release's format.

    An empty directory gets the CLUSTER file. Call this function before writing any other data.

    Raises:
        UnavailableError: it belongs to another cluster, or the coordinator's state is gone; nothing was
            changed.
        LaterFormatError: a later release has marked it; nothing was changed.
    """
    if has_cluster_file(disk):
        found = decode_cluster_file(read_file(disk, NAME))
        _check_id(found, cluster)
        if found.data_format == DATA_FORMAT:
            disk.sync_dir()  # the process that renamed the file may have been killed before its sync
            return
    elif disk.at("wal").list():
        raise UnavailableError(f"the store's data has no file {NAME}; {_HOW_TO_REPAIR}", retriable=False)
    temporary = f"{NAME}.new"
    with contextlib.closing(disk.create(temporary)) as file:
        file.write_sync(0, [encode_cluster_file(cluster.cluster_id, DATA_FORMAT)])
    disk.rename(temporary, NAME)
    disk.sync_dir()


def _check_id(found: ClusterFile, cluster: Cluster) -> None:
    if found.cluster_id != cluster.cluster_id.encode():
        if found.is_damaged:
            raise UnavailableError(
                f"the store's file {NAME} is damaged, and nothing was changed; {_HOW_TO_REPAIR}",
                retriable=False,
            )
        raise UnavailableError(
            "the store's data and the coordinator's state belong to different clusters; nothing was "
            f"changed. Check the files {NAME} and coordinator/coordinator.state, and the settings data_dir, "
            "coordinator and coordinator_prefix. If etcd was lost and "
            "has a new cluster, as after `tallymark cluster restore`, the stores' data can be kept whole: "
            f"stop all roles, empty etcd, and {HOW_TO_RECOVER}. Only if the stores' data or an embedded "
            "coordinator is lost, restore both from one backup, which discards all later data",
            retriable=False,
        )
