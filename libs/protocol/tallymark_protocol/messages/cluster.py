"""Messages for cluster administration: store status, backups, replica moves, and the embedded coordinator."""

from __future__ import annotations

from tallymark_protocol.messages.base import Message, Text
from tallymark_protocol.messages.calls import Call, Change, KeyPrefix, NodeCall, Rule
from tallymark_protocol.permissions import Right


class StoreStatus(NodeCall, frozen=True, tag="store_status"):
    """Ask a store for the state of its partitions."""


class PartitionStatus(Message, frozen=True):
    """One partition of a store."""

    partition: int
    epoch: int
    log_end: int
    high_watermark: int
    applied: int
    error: str = ""  # why the partition is not served
    digest: str = ""  # logical digest of the applied state; only in the answer to StoreDigest
    role: str = ""  # "follower", "candidate", "starting", "leader" or "damaged"
    leader: str = ""  # node id of the leader that this replica follows; "" if it knows none
    members: list[tuple[str, str]] = []  # the quorum's members by this replica's log: (node id, replica id)
    # Only from the leader: how many offsets each replica lacks, by node id. Learners are included.
    lags: dict[str, int] = {}
    copy_id: str = ""
    # Until a restore is ended: the log time that decides which periods are sealed. -1: each event's own log
    # time decides.
    restored_ns: int = -1
    data_format: int = 0  # the version of the log's rules; 0 from a store of 0.1.0


class StoreEndRestore(NodeCall, frozen=True, tag="store_end_restore"):
    """End a restore at a partition's leader: it seals periods by log time again.

    The answer is a PartitionStatus.
    """

    partition: int


class ResourceUse(Message, frozen=True):
    """How full a store's memory or disk is."""

    used_bytes: int  # of memory: by the state that can't spill
    limit_bytes: int  # of a disk: the used and the free bytes; 0: not known
    kinds: dict[str, int] = {}  # the bytes of each kind of state, or of file
    daily_growth_bytes: int | None = None  # None: the store has run for too few days
    days_left: int | None = None  # until the store refuses something; None: nothing is known to grow


class Capacity(Message, frozen=True):
    """A store's memory and disk."""

    memory: ResourceUse
    disk: ResourceUse
    is_refusing: bool = False  # whether new accounts and values are refused
    largest_kind: str = ""  # of the state that can't spill
    process_bytes: int = 0  # the memory that the process or its container uses; 0: not known
    machine_bytes: int = 0  # the memory of the machine or container; 0: not known
    warnings: dict[str, str] = {}  # sentences for an operator, by cause


class StatusResult(Message, frozen=True):
    """All partitions of a store."""

    node_id: str
    partitions: list[PartitionStatus]
    log_bytes: int
    log_full: bool
    details: dict[str, int] = {}
    capacity: Capacity | None = None  # None from an older store


class StoreDigest(NodeCall, frozen=True, tag="store_digest"):
    """Ask for the digest of a partition's state; with `recount`, for that of a full recount of its log."""

    partition: int
    recount: bool = False


class StoreBackup(NodeCall, frozen=True, tag="store_backup"):
    """Ask a partition's leader to pin the files of a backup as of now, until StoreBackupRead reads them."""

    partition: int
    digest: bool = False  # also return the state's digest, which stops the store for a moment
    # A new name for the pin set. With a name, the store answers at once, and doesn't list the checkpoint's
    # files. With "", the store chooses the name and lists all files. An older store always does the latter.
    token: str = ""
    is_kept: bool = False  # whether `token` names an existing pin set, whose checkpoint's files to list
    # For a move: pin only the log, from this offset on. -1: pin all that a backup needs.
    log_from: int = -1
    # For a move: refuse unless the cluster is closed, so that the log has every answered call.
    is_last: bool = False
    # The latest format of data that the caller can copy. A store of a later format pins nothing.
    data_format: int = 0


class BackupFile(Message, frozen=True):
    """One file of a backup."""

    kind: str  # "checkpoint" or "archive"
    name: str
    bytes: int
    crc32c: int
    # Why the store can't serve the file; "" if it knows of no damage. `bytes` and `crc32c` describe the
    # undamaged file, and are both 0 if the store doesn't know them.
    damage: str = ""
    # The checksum that ends an alert file's header, in hex. Small alert files of one length share `crc32c`.
    head_crc: str = ""


class BackupPlan(Message, frozen=True):
    """The answer to StoreBackup: the parts of a partition's backup."""

    token: str  # names the kept files in StoreBackupRead
    log_start: int  # the first offset of the log that belongs to the backup
    log_end: int  # exclusive; everything below is committed
    checkpoint: bytes  # manifest of the checkpoint, MessagePack; empty if there is none
    archive: bytes  # manifest of the archive, JSON; empty if there is none
    files: list[BackupFile]
    digest: str = ""  # digest of the state at `log_end`, if asked for
    archive_problem: str = ""  # why the backup lacks the archive that it should have
    now_ns: int = 0  # the store's clock; 0 from an older store


class StoreBackupRead(NodeCall, frozen=True, tag="store_backup_read"):
    """Read a piece of a backup's file or of the log, or release the files that are kept for the backup."""

    token: str
    name: str  # the file's name; empty: the log
    position: int  # in a file: the byte; in the log: the first offset of a record
    length: int  # bytes at most; 0: release the files
    skip: int = 0  # in the log: how many bytes of the first record to pass over
    has_log: bool = False  # release the log, and read nothing: all of it was read


class BackupPiece(Message, frozen=True):
    """The answer to StoreBackupRead."""

    data: bytes
    # For a piece of the log: the offset to go on from, and facts about the record that ends at `position`.
    next_offset: int = 0
    next_skip: int = 0
    epoch: int = 0
    append_ns: int = 0


class ClusterStatus(Call, frozen=True, tag="cluster_status"):
    """Ask for the cluster's stores and partitions, in their actual and desired state."""

    rule = Rule(Right.ADMIN)


class ClusterDrain(Call, frozen=True, tag="cluster_drain"):
    """Move all replicas off a store and place no more on it. With `undo`, allow new replicas on it again."""

    node_id: Text
    undo: bool = False

    rule = Rule(Right.ADMIN)


class ClusterRebalance(Call, frozen=True, tag="cluster_rebalance"):
    """Spread replicas and leaderships evenly, including over new stores.

    A `replication_factor` of 0 keeps the replica count.
    """

    replication_factor: int = 0

    rule = Rule(Right.ADMIN)


class ClusterReplace(Call, frozen=True, tag="cluster_replace"):
    """Drain a store, and move its replicas to a successor or to the stores that suit them best."""

    node_id: Text
    successor: Text = ""

    rule = Rule(Right.ADMIN)


class ClusterRecover(Call, frozen=True, tag="cluster_recover"):
    """Raise the epoch base and begin a recovery, after the coordinator was restored from a snapshot."""

    rule = Rule(Right.ADMIN)


class ClusterEndRestore(Call, frozen=True, tag="cluster_end_restore"):
    """End a restore: periods are sealed by log time again. The answer is a ClusterInfo.

    If a partition can't be asked, its `restored_ns` and `error` in the answer say so. Then repeat the call.
    """

    rule = Rule(Right.ADMIN)


class StripeResume(Call, frozen=True, tag="stripe_resume"):
    """Let a separate copy follow Stripe."""

    rule = Rule(Right.MANAGE)

    def _change(self) -> Change:
        return Change(KeyPrefix.STRIPE_PAUSED)


class StripeResumed(Message, frozen=True):
    """The answer to StripeResume."""


class StoreInfo(Message, frozen=True):
    """A store, as the cluster knows it."""

    node_id: str
    address: str  # "" while it is not registered
    zone: str
    is_up: bool  # registered with the coordinator
    is_draining: bool
    wished: int  # copies that the store should hold
    held: int  # copies on the store that are members
    led: int  # partitions that the store leads
    error: str = ""  # why the store could not be asked
    log_bytes: int = 0
    is_full: bool = False
    free_bytes: int = -1  # of its disk; -1: not known
    queued_bytes: int = 0  # of events that wait for the disk or for the fold
    syncs: int = 0  # of its log, since its start
    sync_ns: int = 0  # that these syncs took
    capacity: Capacity | None = None  # None: the store hasn't reported it


class PartitionInfo(Message, frozen=True):
    """A partition, as its leader reports it, or else the most advanced reachable replica."""

    partition: int
    wished: list[str]  # ids of the stores that should host the partition, the preferred leader first
    members: list[str]
    leader: str  # "" while nobody leads it
    epoch: int = 0
    log_end: int = 0
    high_watermark: int = 0
    lags: dict[str, int] = {}  # by node id
    error: str = ""
    restored_ns: int = -1  # as in PartitionStatus
    data_format: int = 0  # as in PartitionStatus

    @property
    def is_settled(self) -> bool:
        """Whether the partition has the wished members and the wished leader."""
        return self.is_placed and self.leader == self.wished[0]

    @property
    def is_placed(self) -> bool:
        """Whether the partition has the wished members and any leader."""
        return bool(self.leader) and bool(self.wished) and sorted(self.members) == sorted(self.wished)


class NodeInfo(Message, frozen=True):
    """A running node in one of its roles."""

    node_id: str
    role: str
    version: str  # of its release


class BackupInfo(Message, frozen=True):
    """The state of the backup at `backup_url`."""

    kind: str  # "continuous", "waiting" (with `backup_wait`) or "scheduled"
    # The age of the oldest change that the bucket lacks, or of the last scheduled backup.
    behind_s: float | None  # None before the first scheduled backup
    overdue_s: float  # by how much `behind_s` exceeds the delay that the backup's interval causes
    full_backup_ns: int  # when the last full backup began; 0: none is known
    summary: str
    warning: str  # "" unless the backup needs attention


class ClusterInfo(Message, frozen=True):
    """The answer to ClusterStatus."""

    stores: list[StoreInfo]
    partitions: list[PartitionInfo]
    replication_factor: int
    epoch_base: int = 0
    nodes: list[NodeInfo] = []  # empty from a gateway of 0.1.0
    backup: BackupInfo | None = None
    warnings: list[str] = []  # of limits that are nearly reached, and of a pause in following Stripe

    @property
    def data_format(self) -> int | None:
        """The lowest format of any partition; None while the format of a partition isn't reported."""
        return min((partition.data_format for partition in self.partitions), default=0) or None


class ClusterChange(Message, frozen=True):
    """The response to every change of a cluster: the replicas and leaderships that will move."""

    moves: list[tuple[int, str, str]]  # (partition, from, to); "" if a copy is only added, or only removed
    leaders: list[tuple[int, str, str]] = []  # (partition, from, to): preferred leaders that change
    epoch_base: int = 0  # after ClusterRecover


class CoordinatorCall(NodeCall, frozen=True, tag="coordinator"):
    """An operation of the coordinator port, for roles that run alone beside an embedded coordinator."""

    operation: str
    body: bytes


class CoordinatorResult(Message, frozen=True):
    """Its answer."""

    body: bytes
