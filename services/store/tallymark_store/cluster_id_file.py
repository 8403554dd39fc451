"""The CLUSTER file of a data directory, which holds the id of the cluster that the data belongs to.

Metric uids and epochs are revisions of one coordinator. Under another coordinator the uids would refer to
other metrics.
"""

from __future__ import annotations

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.cluster.records import Cluster
from tallymark_runtime.disk import Disk
from tallymark_runtime.recovery.records import HOW_TO_RECOVER

_CLUSTER_FILE = "CLUSTER"
HOW_TO_REFILL = (
    "if other stores have a majority of the replicas of each of its partitions, start the store on an empty "
    "data directory, and they refill it; otherwise restore a backup"
)


def has_cluster_file(disk: Disk) -> bool:
    """Return whether a data directory belongs to some cluster."""
    return _CLUSTER_FILE in disk.list()


def check_cluster(disk: Disk, cluster: Cluster) -> None:
    """Check that a data directory belongs to this cluster. An empty directory gets the CLUSTER file.

    Raises:
        UnavailableError: it belongs to another cluster, or the coordinator's state is gone; nothing was
            changed.
    """
    cluster_id = cluster.cluster_id.encode()
    if not has_cluster_file(disk):
        if disk.at("wal").list():
            raise UnavailableError(
                f"the store's data has no file {_CLUSTER_FILE}; {HOW_TO_REFILL}", retriable=False
            )
        temporary = _CLUSTER_FILE + ".new"
        file = disk.create(temporary)
        file.write_sync(0, [cluster_id])
        file.close()
        disk.rename(temporary, _CLUSTER_FILE)
        disk.sync_dir()
        return
    file = disk.open(_CLUSTER_FILE)
    found = file.read(0, file.size()).tobytes()
    file.close()
    if found != cluster_id:
        raise UnavailableError(
            "the store's data and the coordinator's state belong to different clusters; nothing was "
            "changed. Check the settings data_dir, coordinator and coordinator_prefix. If etcd was lost and "
            "has a new cluster, as after `tallymark cluster restore`, the stores' data can be kept whole: "
            f"stop all roles, empty etcd, and {HOW_TO_RECOVER}. Only if the stores' data or an embedded "
            "coordinator is lost, restore both from one backup, which discards all later data",
            retriable=False,
        )
