"""The follower role: accepts a leader's records, promises epochs to candidates, and installs snapshots."""

from __future__ import annotations

import msgspec

from tallymark_protocol.errors import BackpressureError
from tallymark_store.replication.effects import Discarded, Install, Persist, Role
from tallymark_store.replication.messages import (
    Announce,
    Append,
    Appended,
    Fetch,
    Fetched,
    Mismatch,
    Offer,
    Promised,
    Rebuild,
    Record,
    Withdraw,
)
from tallymark_store.replication.ports import Membership
from tallymark_store.replication.replica_state import ReplicaState, divergence_point


def on_announce(replica: ReplicaState, sender: str, message: Announce, now_ns: int) -> None:
    """Answer a candidate's announcement: promise its epoch, or refuse."""
    granted = replica.role is not Role.DAMAGED and replica.may_promise(message.epoch, message.instance)
    if granted:
        if replica.role is not Role.FOLLOWER and replica.epoch == message.epoch:
            return  # this replica holds that epoch, so no other node can send messages in it
        replica.promise(message.epoch, message.instance, now_ns)
        # The previous leader is deposed: records of its epoch are refused from now on.
        replica.leader = sender
    _send_promised(replica, sender, message.epoch, granted=granted)


def _send_promised(replica: ReplicaState, to: str, epoch: int, *, granted: bool) -> None:
    replica.send(
        to,
        Promised(
            replica.partition,
            epoch,
            granted,
            replica.promised,
            replica.copy_id,
            replica.log.log_end,
            replica.high_watermark,
            replica.tail(),
            replica.role is Role.DAMAGED,
            replica.log.log_start,
        ),
    )


def on_fetch(replica: ReplicaState, sender: str, message: Fetch, now_ns: int) -> None:
    """Send a candidate the records that it lacks, if this replica has promised its epoch."""
    if replica.role is Role.DAMAGED or message.epoch != replica.promised or sender != replica.leader:
        return
    base = divergence_point(
        replica.tail(), replica.log.log_end, message.tail, message.log_end, message.high_watermark
    )
    if base < replica.log.log_start:
        # Tell the candidate that the log now starts later.
        _send_promised(replica, sender, message.epoch, granted=True)
        return
    if base > replica.log.log_end or replica.log.epoch_before(base) < 0:
        return  # the candidate's log is ahead of this one
    records = replica.read(base, replica.config.message_bytes, now_ns)
    replica.send(
        sender,
        Fetched(replica.partition, message.epoch, base, replica.log.log_end, len(records)),
        records,
    )


def on_append(
    replica: ReplicaState, sender: str, message: Append, records: list[Record], now_ns: int
) -> None:
    """Handle a leader's records and high watermark."""
    if replica.role is Role.DAMAGED or not replica.may_promise(message.epoch, message.instance):
        _send_mismatch(replica, sender, message, is_obeyed=False)
        return
    if replica.epoch == message.epoch:
        return  # this replica holds that epoch, so no other node can send messages in it
    replica.check_records(records, message.base, message.prev_epoch, message.epoch)
    replica.promise(message.epoch, message.instance, now_ns)
    replica.leader = sender
    end = records[-1].end if records else message.base
    replica.leader_end = max(end, message.high_watermark)
    if message.base > replica.log.log_end or replica.log.epoch_before(message.base) != message.prev_epoch:
        _send_mismatch(replica, sender, message, is_obeyed=True)
        return
    if replica.verified_epoch != message.epoch:
        replica.verified_epoch = message.epoch
        replica.verified_end = 0
        replica.acknowledged_end = -1
    replica.verified_end = max(replica.verified_end, message.base)
    if records and not append_from_leader(replica, records, message.base, now_ns):
        return
    replica.commit(min(message.high_watermark, replica.verified_end))
    if replica.verified_end >= message.high_watermark:
        replica.has_caught_up = True
    if replica.durable_end >= replica.verified_end or not records:
        acknowledge(replica)


def append_from_leader(replica: ReplicaState, records: list[Record], base: int, now_ns: int) -> bool:
    """Make the log match a leader's records from `base` on. Return False if that is impossible."""
    log = replica.log
    at = base
    fresh = 0  # the index of the first record that this log lacks
    for record in records:
        # An epoch has one leader, so two records with the same epoch and end offset are identical.
        if record.end > log.log_end or log.epoch_before(record.end) != record.meta.epoch:
            break
        at = record.end
        fresh += 1
    replica.verified_end = max(replica.verified_end, at)
    if fresh == len(records):
        return True
    try:
        if at < log.log_end and not replica.truncate(at, now_ns):
            return False
        replica.append(records[fresh:])
    except BackpressureError:
        # The log is full. The records that were written count, and the leader resends the others later.
        if log.log_end >= at and _log_ends_with_any(replica, records, log.log_end):
            replica.verified_end = max(replica.verified_end, log.log_end)
        return True
    replica.verified_end = max(replica.verified_end, records[-1].end)
    return True


def _log_ends_with_any(replica: ReplicaState, records: list[Record], end: int) -> bool:
    """Return whether the log ends with one of these records."""
    return any(record.end == end and replica.log.epoch_before(end) == record.meta.epoch for record in records)


def acknowledge(replica: ReplicaState) -> None:
    """Tell the leader the offset below which its records are on this replica's disk."""
    if replica.leader and replica.verified_epoch == replica.promised:
        match_end = min(replica.durable_end, replica.verified_end)
        replica.acknowledged_end = match_end
        replica.send(
            replica.leader,
            Appended(replica.partition, replica.promised, replica.copy_id, match_end, replica.high_watermark),
        )


def _send_mismatch(replica: ReplicaState, sender: str, message: Append, *, is_obeyed: bool) -> None:
    replica.send(
        sender,
        Mismatch(
            replica.partition,
            message.epoch,
            message.base,
            replica.promised,
            replica.copy_id,
            replica.log.log_end,
            replica.high_watermark,
            replica.tail(),
            is_obeyed,
            replica.role is Role.DAMAGED,
        ),
    )


# ------------------------------------------------------------ snapshots


def lacks(replica: ReplicaState, offset: int, epoch: int) -> bool:
    """Return whether this replica needs the snapshot at `offset`, whose last record has `epoch`.

    An epoch has one leader, so a log with that record is identical up to `offset`, and needs no snapshot. A
    log without that record loses nothing by the snapshot: its committed records lie below `offset`, and later
    leaders have overwritten its records above.
    """
    return (
        replica.role is Role.FOLLOWER
        and offset > replica.high_watermark
        and replica.log.epoch_before(offset) != epoch
    )


def on_offer(replica: ReplicaState, sender: str, message: Offer, now_ns: int) -> None:
    """Handle the offer of a snapshot: install the snapshot if this log needs it."""
    if replica.role is Role.DAMAGED or not replica.may_promise(message.epoch, message.instance):
        return  # the leader learns of the refusal from its next `Append`
    if replica.epoch == message.epoch:
        return  # this replica holds that epoch, so no other node can send messages in it
    replica.promise(message.epoch, message.instance, now_ns)
    replica.leader = sender
    replica.leader_end = max(replica.leader_end, message.offset)
    if lacks(replica, message.offset, message.last_epoch):
        replica.effects.append(Install(sender, message))
    elif replica.role is Role.FOLLOWER and message.offset > replica.high_watermark:
        # This log already has all the snapshot's records, and the offer proves that they are committed.
        replica.commit(message.offset)


def installed(replica: ReplicaState, offset: int, membership: Membership, now_ns: int) -> None:
    """Continue from a snapshot that has replaced the log and state, which completes `Install`.

    The log is empty and begins at `offset`, where `membership` is in force. The driver installs a snapshot
    only while `lacks` is true.
    """
    assert replica.role is Role.FOLLOWER, "only followers install snapshots"
    assert replica.log.log_start == replica.log.log_end == offset, "the log begins at the snapshot"
    assert offset > replica.high_watermark, "a high watermark never falls"
    # Until the log's reset is synced, the disk has the old log, which is valid up to the old high watermark.
    replica.durable_end = min(replica.durable_end, replica.high_watermark)
    replica.high_watermark = offset
    replica.verified_epoch = replica.verified_end = 0
    replica.acknowledged_end = -1
    replica.has_caught_up = False
    founding = replica.history[:1] if replica.history and replica.history[0].offset < 0 else []
    replica.history = [membership] if membership.offset < 0 else [*founding, membership]
    replica.has_damaged_files = replica.is_stopped = False
    replica.why = f"installed a snapshot of offset {offset}"
    replica.consider_candidacy(now_ns)


def on_withdraw(replica: ReplicaState, message: Withdraw, now_ns: int) -> None:
    """Stop acknowledging because of a damaged file, and keep the log: the leader may still count on it.

    The leader sends `Rebuild` once a majority has all committed records without this replica.
    """
    if message.copy_id != replica.copy_id or message.epoch < replica.promised:
        return
    if replica.role is Role.FOLLOWER and replica.has_damaged_files:
        replica.declare_damaged("a file is damaged, so the other replicas rebuild it", now_ns, is_final=False)


def on_rebuild(replica: ReplicaState, message: Rebuild) -> None:
    """Discard this damaged replica and start empty under a new id, as a leader with a quorum demands."""
    if replica.role is not Role.DAMAGED or message.copy_id != replica.copy_id:
        return
    if message.epoch < replica.promised:
        return
    # The promises stay, because they bind the node, whatever its replica id.
    replica.state = msgspec.structs.replace(
        replica.state.as_undamaged(), copy_id=replica.new_copy_id(), high_watermark=0
    )
    replica.has_damaged_files = replica.is_stopped = False
    replica.effects.append(Persist(replica.state))
    replica.effects.append(Discarded(replica.state.copy_id))
    replica.role = Role.FOLLOWER
    replica.why = "the damaged replica was discarded"
    replica.high_watermark = replica.durable_end = 0
    replica.has_caught_up = False
    replica.verified_epoch = replica.verified_end = 0
    replica.history = replica.history[:1] if replica.history and replica.history[0].offset < 0 else []
