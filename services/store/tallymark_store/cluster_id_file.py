"""The CLUSTER file of a data directory, which holds the id of the cluster that the data belongs to.

Metric uids and epochs are revisions of one coordinator. Under another coordinator the uids would refer to other metrics.
"""

from __future__ import annotations

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.cluster.records import Cluster
from tallymark_runtime.disk import Disk

_CLUSTER_FILE = "CLUSTER"


def has_cluster(disk: Disk) -> bool:
    """Return whether a data directory belongs to some cluster."""
    return _CLUSTER_FILE in disk.list()


def check_cluster(disk: Disk, cluster: Cluster) -> None:
    """Check that a data directory belongs to this cluster; mark an empty directory as belonging to it.

    Raises:
        UnavailableError: it belongs to another cluster, or the coordinator's state is gone; nothing was changed.
    """
    mark = cluster.cluster_id.encode()
    if not has_cluster(disk):
        if disk.at("wal").list():
            raise UnavailableError(
                f"the store's data has no file {_CLUSTER_FILE}; restore it", retriable=False
            )
        temporary = _CLUSTER_FILE + ".new"
        file = disk.create(temporary)
        file.write_sync(0, [mark])
        file.close()
        disk.rename(temporary, _CLUSTER_FILE)
        disk.sync_dir()
        return
    file = disk.open(_CLUSTER_FILE)
    found = file.read(0, file.size()).tobytes()
    file.close()
    if found != mark:
        raise UnavailableError(
            "the store's data and the coordinator's state belong to different clusters: one of the two was lost or "
            "replaced. Restore both from one backup; nothing was changed",
            retriable=False,
        )
