"""The port between a replica and its log, and the value types that replicas share with their driver.

The log's methods never block. Records are durable only once the driver reports it (`Replica.synced`).
"""

from __future__ import annotations

from typing import Protocol

import msgspec

from tallymark_store.replication.messages import Record, Tail


class Log(Protocol):
    """One partition's log as its replica sees it; `replication.memory_log` has the twin in memory."""

    @property
    def log_start(self) -> int:
        """The first offset that is kept."""
        ...

    @property
    def log_end(self) -> int:
        """The next offset to be written."""
        ...

    def tail(self, below: int, count: int) -> Tail:
        """Return where the last `count` epochs end, of the part of the log below offset `below`.

        The first may be the epoch of the record before `log_start`: of dropped records only the last one's
        epoch is known.
        """
        ...

    def epoch_before(self, offset: int) -> int:
        """Return the epoch of the record that ends at `offset`; 0 at offset 0; -1 if no record is known to end there.

        It is known from `log_start` on, that offset included.
        """
        ...

    def append(self, records: list[Record]) -> None:
        """Write records at the log's end.

        Raises:
            BackpressureError: there is no room; nothing, or only the first of them, was written.
        """
        ...

    def truncate(self, new_end: int) -> None:
        """Cut the log at a record boundary. Raises as `append` does."""
        ...

    def read(self, start: int, bytes_max: int) -> list[Record]:
        """Read records from the boundary `start` on: at least one if there is one, and no more than fit `bytes_max`.

        Raises:
            DamagedError: a record of this copy is damaged.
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
        """Return whether this very copy is a member."""
        return Member(node_id, copy_id) in self.members


class DurableState(msgspec.Struct, frozen=True):
    """The state that a replica must never forget.

    It is persisted before any message that depends on it is sent.
    """

    copy_id: str
    promised: int = 0  # the highest epoch promised; no message of a lower one is obeyed
    instance: str = ""  # the process life that has the promise
    high_watermark: int = 0  # a lower bound of the high watermark
    is_damaged: bool = False  # kept by the driver: this copy counts for nothing, even if its log seems whole
    is_only: bool = False  # damage was found while it was the only member: nobody can have joined since


class ReplicaConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Times in nanoseconds, sizes in bytes."""

    lease_ns: int = 2_000_000_000
    heartbeat_ns: int = 250_000_000
    # A leader without followers has no heartbeats to send, and takes one of so many ticks.
    lone_ticks: int = 1
    resend_ns: int = 300_000_000  # a request that was not answered is repeated after this
    candidacy_step_ns: int = 100_000_000  # a member waits this long for each rank before it
    preference_ns: int = 10_000_000_000  # the preferred leader takes over after it has been ready for so long
    window_bytes: int = 32 * 1024 * 1024  # sent to a follower and not acknowledged
    catch_up_bytes_per_s: int = 128 * 1024 * 1024  # to a copy that is no member yet: live traffic goes first
    message_bytes: int = 4 * 1024 * 1024  # of records in one message
