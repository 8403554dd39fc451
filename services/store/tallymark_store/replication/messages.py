"""Messages between the replicas of a partition.

Every message is one-way, and may be lost, duplicated or delayed. An offset that is called an end is
exclusive. A `tail` lists where a log's last epochs end, oldest first: two logs agree up to the lower of their
ends for the highest epoch that both contain.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from tallymark_runtime.disk import BytesLike
from tallymark_store.wal import RecordMeta

Tail = list[tuple[int, int]]  # (epoch, end offset of its last record in this log), ascending
# The most epochs in a tail. If two logs diverged before all of them, the leader resends from the follower's
# high watermark.
TAIL_EPOCHS_MAX = 64


class Record(msgspec.Struct, frozen=True, gc=False):
    """A log record in transit to another store, with its payload as the leader wrote it."""

    meta: RecordMeta
    parts: Sequence[BytesLike]  # the payload in pieces

    @property
    def end(self) -> int:
        """The offset after the record's last offset."""
        return self.meta.base_offset + self.meta.count


class Message(msgspec.Struct, frozen=True, array_like=True, tag=True, gc=False):
    """The base class of all messages. Records are sent beside a message, not inside it."""

    partition: int


class Announce(Message, frozen=True, gc=False):
    """A candidate asks for a promise."""

    epoch: int
    instance: str
    copy_id: str  # the candidate's replica id


class Promised(Message, frozen=True, gc=False):
    """The response to `Announce`: whether the epoch is promised, and the extent of the sender's log."""

    epoch: int  # the epoch of the request
    granted: bool
    promised: int  # the highest epoch that the sender has promised, which explains a refusal
    copy_id: str
    log_end: int
    high_watermark: int
    tail: Tail
    is_damaged: bool = False
    log_start: int = 0  # the sender has dropped the records below this offset


class Fetch(Message, frozen=True, gc=False):
    """A candidate asks a more advanced replica for the records that it lacks."""

    epoch: int
    log_end: int
    high_watermark: int  # the candidate's; both logs have the same records below it
    tail: Tail


class Fetched(Message, frozen=True, gc=False):
    """The response to `Fetch`: records from `base`, where the two logs diverge, and the sender's log end."""

    epoch: int
    base: int
    log_end: int
    record_count: int = 0  # the number of records sent with this message


class Append(Message, frozen=True, gc=False):
    """The leader's records from `base` on, or a heartbeat without any."""

    epoch: int
    instance: str
    prev_epoch: int  # the epoch of the record that ends at `base`; 0 at offset 0
    base: int
    high_watermark: int
    record_count: int = 0


class Appended(Message, frozen=True, gc=False):
    """The follower's log equals the leader's below `match_end`, and is durable."""

    epoch: int
    copy_id: str
    match_end: int
    high_watermark: int = 0  # as far as the follower knows; for telemetry


class Mismatch(Message, frozen=True, gc=False):
    """The rejection of an `Append`: it doesn't continue the follower's log, or its epoch is refused."""

    epoch: int  # copied from the rejected `Append`
    base: int  # copied from the rejected `Append`
    promised: int
    copy_id: str
    log_end: int
    high_watermark: int
    tail: Tail
    is_obeyed: bool  # False if the epoch is below the promised one, or is promised to another instance
    is_damaged: bool = False  # the replica acknowledges nothing until a leader tells it to rebuild


class Rebuild(Message, frozen=True, gc=False):
    """A leader with a majority tells a damaged replica to discard itself and restart as a learner."""

    epoch: int
    copy_id: str  # the damaged replica's id


class Withdraw(Message, frozen=True, gc=False):
    """A leader tells a follower with a damaged file to stop acknowledging, so that it can be rebuilt.

    Only a store that has reported damaged files gets this message, so no earlier release does.
    """

    epoch: int
    copy_id: str  # the follower's replica id


class HandOver(Message, frozen=True, gc=False):
    """The leader is stepping down for this caught-up node, which should create the key at once."""

    epoch: int


class Offer(Message, frozen=True, gc=False):
    """The offer of a snapshot, because the leader's log no longer reaches the end of the follower's log.

    The snapshot has the state after all records below `offset`, which are committed. The follower requests
    its files with `Ask`.
    """

    epoch: int
    instance: str
    snapshot: str  # identifies the sender's checkpoint while its files are pinned
    offset: int
    last_epoch: int  # the epoch of the record that ends at `offset`
    append_ns: int  # the append time of that record
    members: list[tuple[str, str]]  # the members at `offset`, as (node id, replica id)
    members_offset: int  # the offset of their membership record; -1 for the founding members
    files: list[tuple[str, int, int]]  # name, length in bytes, CRC-32C
    # The length and CRC-32C of the manifest of the archive below `offset`, or None without an archive. The
    # manifest's file index is `len(files)`, and the files that it lists have the next indexes.
    archive: tuple[int, int] | None = None
    has_erasure: bool = False  # an account of any partition was erased, so every store has to archive
    # The files that are damaged at the sender, and are sent as they are because no member has them intact:
    # by name, the length, CRC-32C and header of the undamaged file.
    damaged: dict[str, tuple[int, int, bytes]] = {}
    purged_end: int = -1  # as in the checkpoint's manifest


class Ask(Message, frozen=True, gc=False):
    """A replica asks the leader that has offered a snapshot for a piece of a file."""

    snapshot: str
    file: int  # the file's index in the offer; -1 is a keep-alive that requests no piece
    position: int


class Piece(Message, frozen=True, gc=False):
    """A piece of a snapshot's file. All pieces but a file's last have the same length."""

    snapshot: str
    file: int
    position: int
    data: bytes
    checksum: int  # CRC-32C of the data


AnyMessage = (
    Announce
    | Promised
    | Fetch
    | Fetched
    | Append
    | Appended
    | Mismatch
    | Rebuild
    | Withdraw
    | HandOver
    | Offer
    | Ask
    | Piece
)
