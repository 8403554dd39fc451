"""The port and the implementations of the coordinator, which is the registry of leaders, nodes and metrics.

`Coordinator` is the port, modeled on etcd v3. `MemoryCoordinator` keeps its state in memory, and
`FileCoordinator` in a synced file. `RemoteCoordinator` calls a `CoordinatorService` in another process, and
`etcd.EtcdCoordinator` calls an etcd cluster. `open_remote` opens the coordinator named in a setting. The
coordinator never receives usage data.
"""

from tallymark_runtime.coordinator.factory import open_remote
from tallymark_runtime.coordinator.local import FileCoordinator, MemoryCoordinator
from tallymark_runtime.coordinator.port import (
    CompactedError,
    Compare,
    Coordinator,
    Delete,
    EventKind,
    Get,
    KeyValue,
    Operation,
    Put,
    RangeResult,
    Size,
    Snapshot,
    Target,
    TxnResult,
    WatchEvent,
    absent,
    as_read,
    follow,
    unchanged,
)
from tallymark_runtime.coordinator.remote import CoordinatorService, RemoteCoordinator

__all__ = [
    "CompactedError",
    "Compare",
    "Coordinator",
    "CoordinatorService",
    "Delete",
    "EventKind",
    "FileCoordinator",
    "Get",
    "KeyValue",
    "MemoryCoordinator",
    "Operation",
    "Put",
    "RangeResult",
    "RemoteCoordinator",
    "Size",
    "Snapshot",
    "Target",
    "TxnResult",
    "WatchEvent",
    "absent",
    "as_read",
    "follow",
    "open_remote",
    "unchanged",
]
