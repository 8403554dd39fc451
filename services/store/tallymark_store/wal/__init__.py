"""The write-ahead log: one per store process, shared by its partitions.

Start at `log.Wal`, the only interface that the rest of the store uses. `format` defines the bytes on disk.
`writer` appends and syncs, `threads` runs the syncs in a thread, `segments` owns the files, and
`partition_index` locates records. At startup, `group_scan` and `replay` read the log back and distinguish a
torn tail from damage, and `recovery` prepares the log for new records.
"""

from tallymark_store.wal.errors import (
    DamagedError,
    LogBusyError,
    LogFailedError,
    LogFullError,
    LogVersionError,
)
from tallymark_store.wal.format import RECORD_HEADER_BYTES, Position, RecordKind, RecordMeta
from tallymark_store.wal.log import Wal, WalConfig, open_wal
from tallymark_store.wal.partition_index import PartitionIndex, Row
from tallymark_store.wal.recovery import Recovery, WalStart
from tallymark_store.wal.replay import Damage
from tallymark_store.wal.threads import WalThreads
from tallymark_store.wal.writer import Group, WalWriter

__all__ = [
    "RECORD_HEADER_BYTES",
    "Damage",
    "DamagedError",
    "Group",
    "LogBusyError",
    "LogFailedError",
    "LogFullError",
    "LogVersionError",
    "PartitionIndex",
    "Position",
    "RecordKind",
    "RecordMeta",
    "Recovery",
    "Row",
    "Wal",
    "WalConfig",
    "WalStart",
    "WalThreads",
    "WalWriter",
    "open_wal",
]
