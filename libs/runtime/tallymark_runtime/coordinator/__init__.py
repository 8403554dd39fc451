"""The coordinator: who leads, which nodes run, which metrics exist. This package has its port and implementations.

`Coordinator` is the port, in the shape of etcd v3. `MemoryCoordinator` keeps everything in memory, `FileCoordinator`
in a synced file. `RemoteCoordinator` asks another process, which answers with `CoordinatorService`;
`etcd.EtcdCoordinator` asks an etcd cluster. `open_remote` opens the coordinator that a setting names. The coordinator
gets no usage data.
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
from tallymark_runtime.coordinator.remote import CoordinatorService, RemoteCoordinator, serve_coordinator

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
    "serve_coordinator",
    "unchanged",
]
