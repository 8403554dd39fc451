"""The file CLUSTER of a data directory: the id of the cluster that the data belongs to.

Uids of metrics and epochs are revisions of one coordinator. Under another coordinator they would stand for other metrics.
"""

from __future__ import annotations

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.cluster.records import Cluster
from tallymark_runtime.disk import Disk

_CLUSTER_FILE = "CLUSTER"


def check_cluster(disk: Disk, cluster: Cluster) -> None:
    """Check that a data directory belongs to this cluster; mark an empty directory as belonging to it.

    Raises:
        UnavailableError: it belongs to another cluster, or the coordinator's state is gone; nothing was changed.
    """
    mark = cluster.cluster_id.encode()
    if _CLUSTER_FILE not in disk.list():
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
            "the store's data belongs to another cluster than the coordinator's state: one of the two was lost or "
            "replaced. Restore both from one backup; nothing was changed",
            retriable=False,
        )
