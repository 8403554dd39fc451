"""The port between a replica and its log, and the value types that replicas share with their driver.

The log's methods never block. Records are durable only once the driver reports it (`Replica.synced`).
"""

from __future__ import annotations

import enum
from typing import Protocol

import msgspec

from tallymark_store.replication.messages import Record, Tail


class Log(Protocol):
    """One partition's log as its replica sees it. `replication.memory_log` implements it in memory."""

    @property
    def log_start(self) -> int:
        """The first offset that is kept."""
        ...

    @property
    def log_end(self) -> int:
        """The next offset to be written."""
        ...

    def tail(self, below: int, count: int) -> Tail:
        """Return the end offsets of the last `count` epochs in the log below offset `below`.

        The first entry may be for the record just before `log_start`, the only dropped record whose epoch is
        known.
        """
        ...

    def epoch_before(self, offset: int) -> int:
        """Return the epoch of the record that ends at `offset`, or -1 if no known record ends there.

        The epoch is 0 at offset 0. It is known for offsets from `log_start` on, inclusive.
        """
        ...

    def append(self, records: list[Record]) -> None:
        """Write records at the log's end.

        Raises:
            BackpressureError: the log is full. A prefix of the records may have been written.
        """
        ...

    def truncate(self, new_end: int) -> None:
        """Truncate the log at a record boundary. Raises as `append` does."""
        ...

    def read(self, start: int, bytes_max: int) -> list[Record]:
        """Read the records from the boundary `start` on that fit in `bytes_max`, but at least one.

        Raises:
            DamagedError: a record of this replica is damaged.
        """
        ...


class Member(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A replica that counts for the quorum."""

    node_id: str
    copy_id: str


class Membership(msgspec.Struct, frozen=True):
    """The members of the quorum from the record at `offset` on (-1: the founding members)."""

    members: tuple[Member, ...]
    offset: int = -1

    @property
    def quorum(self) -> int:
        """How many members are a majority."""
        return len(self.members) // 2 + 1

    def has(self, node_id: str, copy_id: str) -> bool:
        """Return whether the replica with exactly this node id and replica id is a member."""
        return Member(node_id, copy_id) in self.members


class Verdict(enum.IntEnum):
    """How final it is that a replica is damaged. A higher verdict replaces a lower one."""

    UNKNOWN = 0  # a release before format 14 has recorded the damage, perhaps of just one file
    PROVISIONAL = 1  # the replica is undamaged again if a start finds its whole log intact
    FINAL = 2  # the replica may have lost records or votes, however intact its log looks


class DurableState(msgspec.Struct, frozen=True):
    """The state that a replica must never forget.

    It is persisted before any message that depends on it is sent.
    """

    copy_id: str
    promised: int = 0  # the highest promised epoch; messages of lower epochs are refused
    instance: str = ""  # the process instance to which that epoch was promised
    high_watermark: int = 0  # a lower bound of the high watermark
    # Set by the driver: the replica counts for no quorum, even if its log looks intact.
    is_damaged: bool = False
    is_only: bool = False  # the damage was found while this replica was the only member
    verdict: Verdict = Verdict.UNKNOWN  # meaningful while `is_damaged`

    @property
    def is_provisional(self) -> bool:
        """Whether the replica's recorded damage is of a kind that a whole, intact log disproves.

        An only member was never removed, replaced or outvoted, so only a read can have found its damage.
        """
        is_of_only_member = self.verdict is Verdict.UNKNOWN and self.is_only
        return self.is_damaged and (self.verdict is Verdict.PROVISIONAL or is_of_only_member)

    def as_damaged(self, verdict: Verdict = Verdict.FINAL) -> DurableState:
        """Return a copy that records damage."""
        return msgspec.structs.replace(self, is_damaged=True, verdict=max(self.verdict, verdict))

    def as_undamaged(self) -> DurableState:
        """Return a copy that records no damage."""
        return msgspec.structs.replace(self, is_damaged=False, is_only=False, verdict=Verdict.UNKNOWN)


class ReplicaConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The timeouts (in nanoseconds) and size limits (in bytes) of a replica."""

    lease_ns: int = 2_000_000_000
    heartbeat_ns: int = 250_000_000
    # A leader without followers sends no heartbeats, so its tick interval is multiplied by this factor.
    lone_ticks: int = 1
    resend_ns: int = 300_000_000  # an unanswered request is repeated after this time
    candidacy_step_ns: int = 100_000_000  # a member delays its candidacy by this, times its rank
    preference_ns: int = 10_000_000_000  # the preferred leader takes over once it is caught up for this long
    window_bytes: int = 32 * 1024 * 1024  # the most unacknowledged bytes in flight to a follower
    catch_up_bytes_per_s: int = 128 * 1024 * 1024  # the rate limit for a learner, which protects live traffic
    message_bytes: int = 4 * 1024 * 1024  # the most bytes of records in one message
