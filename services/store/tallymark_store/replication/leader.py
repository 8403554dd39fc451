"""The leader role: sends the log to the followers, and commits what a majority has on disk."""

from __future__ import annotations

from tallymark_store.replication import follower, membership_changes, waiting_times
from tallymark_store.replication.effects import LEADING, Committed, OfferSnapshot, Role, Serve
from tallymark_store.replication.messages import Append, Appended, Mismatch, Promised, Record
from tallymark_store.replication.progress import Progress
from tallymark_store.replication.replica_state import ReplicaState, divergence_point

_BURST_NS = 250_000_000  # a learner's rate limit saves unused capacity for at most this long
_PASSIVE = (Role.FOLLOWER, Role.DAMAGED)

# By start offset: the records of one message, and their size.
_RecordCache = dict[int, tuple[list[Record], int]]


# ------------------------------------------------------------ the leader's log


def appended(replica: ReplicaState, now_ns: int) -> None:
    """Replicate what the driver has appended: events, schemas, an epoch start, a membership."""
    assert replica.role in LEADING, "only a leader's log grows by itself"
    if replica.membership_due is not None:
        membership_changes.apply_proposed_membership(replica, now_ns)
    replicate_all(replica, now_ns)


def synced(replica: ReplicaState, durable_end: int, now_ns: int) -> None:
    """Handle a sync: a leader advances its commit, and a follower acknowledges.

    The log below `durable_end` is on disk, and so are all earlier truncations.
    """
    replica.durable_end = durable_end
    if replica.role in LEADING:
        _advance_commit(replica, now_ns)
    elif replica.role is Role.FOLLOWER and min(durable_end, replica.verified_end) > replica.acknowledged_end:
        follower.acknowledge(replica)


# ------------------------------------------------------------ becoming the leader


def lead(replica: ReplicaState, granted: list[tuple[str, Promised]], now_ns: int) -> None:
    """Begin to lead, with the promises of a majority."""
    replica.led_since_ns = now_ns
    replica.start_offset = replica.log.log_end
    replica.followers = {}
    membership_changes.update_followers(replica, now_ns)
    own, end = replica.tail(), replica.log.log_end
    for node, promise in granted:
        progress = replica.followers.get(node)
        if progress is not None:
            progress.copy_id = promise.copy_id
            progress.heard_ns = now_ns
            point = divergence_point(own, end, promise.tail, promise.log_end, promise.high_watermark)
            progress.equal_end = progress.next_offset = min(point, end)
            progress.is_probing = False
            progress.is_behind = point < replica.log.log_start


# ------------------------------------------------------------ replicating


def replicate_all(replica: ReplicaState, now_ns: int) -> None:
    """Send each follower the records that it lacks."""
    read: _RecordCache = {}  # followers at the same offset share one read of the log
    for progress in replica.followers.values():
        _replicate(replica, progress, now_ns, read)


def _replicate(
    replica: ReplicaState, progress: Progress, now_ns: int, read: _RecordCache | None = None
) -> None:
    """Send a follower the records that it lacks, as far as its window of unacknowledged bytes allows."""
    if progress.is_damaged or (progress.is_probing and progress.in_flight):
        return
    if progress.node_id in replica.outdated:
        return  # a store that can't read the records would drop the link, which all partitions share
    if progress.next_offset < replica.log.log_start:
        _offer_snapshot(replica, progress, now_ns)
        return
    end = replica.log.log_end
    config = replica.config
    is_member = replica.membership.has(progress.node_id, progress.copy_id)
    while progress.next_offset < end and progress.in_flight_bytes < config.window_bytes:
        if not is_member and not _may_send(replica, progress, now_ns):
            return
        found = None if read is None else read.get(progress.next_offset)
        if found is None:
            records = replica.read(progress.next_offset, config.message_bytes, now_ns)
            found = (records, sum([len(part) for record in records for part in record.parts]))
            if read is not None:
                read[progress.next_offset] = found
        records, size = found
        if not records:
            return
        base, progress.next_offset = progress.next_offset, records[-1].end
        if not progress.in_flight:
            progress.progress_ns = now_ns
        progress.in_flight.append((progress.next_offset, size))
        progress.in_flight_bytes += size
        progress.allowance_bytes -= size
        _send_append(replica, progress, base, records, now_ns)
        if progress.is_probing:
            return


def _offer_snapshot(replica: ReplicaState, progress: Progress, now_ns: int) -> None:
    """Offer a snapshot, at intervals, to a follower whose next record was dropped from this log.

    The offer waits until the follower has confirmed that it is so far behind, because it may have more
    records than it has acknowledged.
    """
    if not progress.is_behind:
        return
    if not progress.offered_ns or now_ns - progress.offered_ns >= replica.config.resend_ns:
        progress.offered_ns = now_ns
        replica.effects.append(OfferSnapshot(progress.node_id, replica.epoch))


def _may_send(replica: ReplicaState, progress: Progress, now_ns: int) -> bool:
    """Return whether a learner's rate limit allows another message now.

    The limit is a token bucket that holds a quarter of a second's bytes.
    """
    rate = replica.config.catch_up_bytes_per_s
    elapsed_ns = min(now_ns - progress.allowance_ns, _BURST_NS)
    progress.allowance_ns = now_ns
    progress.allowance_bytes = min(
        progress.allowance_bytes + rate * elapsed_ns // 1_000_000_000, rate * _BURST_NS // 1_000_000_000
    )
    # The bucket may go negative, so that a message can be larger than the remaining tokens.
    return progress.allowance_bytes > 0 or not progress.sent_ns


def _send_append(
    replica: ReplicaState, progress: Progress, base: int, records: list[Record], now_ns: int
) -> None:
    progress.sent_ns = now_ns
    if progress.is_probing:
        progress.probe_base = base
    replica.send(
        progress.node_id,
        Append(
            replica.partition,
            replica.epoch,
            replica.instance,
            replica.log.epoch_before(base),
            base,
            replica.high_watermark,
            len(records),
        ),
        records,
    )


def on_appended(replica: ReplicaState, sender: str, message: Appended, now_ns: int) -> None:
    """Handle a follower's acknowledgement."""
    progress = _record_response(replica, sender, message.epoch, message.copy_id, now_ns)
    if progress is None:
        return
    progress.is_damaged = False
    progress.is_probing = False
    progress.is_behind = False
    if message.match_end > progress.match_end:
        progress.match_end = min(message.match_end, replica.log.log_end)
        progress.progress_ns = now_ns
        progress.resend_ns = 0
        in_flight = progress.in_flight
        while in_flight and in_flight[0][0] <= progress.match_end:
            progress.in_flight_bytes -= in_flight.popleft()[1]
        if progress.next_offset < progress.match_end:
            progress.rewind(progress.match_end)
        _advance_commit(replica, now_ns)
    elif progress.next_offset < replica.log.log_start <= progress.match_end:
        progress.rewind(progress.match_end)  # a late message had made the follower seem further behind
    if replica.role in LEADING:
        _replicate(replica, progress, now_ns)
        if replica.target == sender:
            membership_changes.consider_hand_over(replica, now_ns)
        elif not membership_changes.is_settled(replica, progress) and replica.may_change_membership:
            membership_changes.consider_membership(replica, now_ns)


def on_mismatch(replica: ReplicaState, sender: str, message: Mismatch, now_ns: int) -> None:
    """Handle a follower's rejection of an `Append`."""
    if not message.is_obeyed and not message.is_damaged and message.epoch == replica.epoch and replica.epoch:
        replica.step_down(f"{sender} has promised epoch {message.promised}", now_ns)
        return
    progress = replica.followers.get(sender)
    if (
        message.is_damaged
        and progress is not None
        and progress.copy_id not in ("", message.copy_id)
        and now_ns - progress.heard_ns <= replica.config.lease_ns
    ):
        return  # a late message from a replica that has since been discarded
    progress = _record_response(replica, sender, message.epoch, message.copy_id, now_ns)
    if progress is None:
        return
    progress.is_damaged = message.is_damaged
    if message.is_damaged:
        membership_changes.consider_rebuild(replica, progress, now_ns)
        return
    if progress.is_probing and message.base != progress.probe_base:
        return  # the response to an earlier message that was still in flight
    point = divergence_point(
        replica.tail(), replica.log.log_end, message.tail, message.log_end, message.high_watermark
    )
    if progress.is_probing and point == progress.probe_base:
        return  # the timer repeats the request
    progress.is_probing = True
    progress.is_behind = point < replica.log.log_start
    progress.equal_end = progress.next_offset = min(point, replica.log.log_end)
    _probe(replica, progress, now_ns)


def _probe(replica: ReplicaState, progress: Progress, now_ns: int) -> None:
    """Send a single `Append`, with or without records, to find where the follower's log matches."""
    progress.rewind(progress.next_offset)
    _replicate(replica, progress, now_ns)
    if not progress.in_flight and progress.next_offset >= replica.log.log_start:
        _send_append(replica, progress, progress.next_offset, [], now_ns)


def _record_response(
    replica: ReplicaState, sender: str, epoch: int, copy_id: str, now_ns: int
) -> Progress | None:
    """Record a follower's response, and return its progress.

    Returns None for a response to an earlier epoch, or a late response from a discarded replica.

    A discarded replica's id returns if its node gets an old disk, or an old file REPLICAS. The id is accepted
    once the node's later replica has been silent for a lease time, and only as a learner: an acknowledgement
    of records that are gone must not count for a quorum.
    """
    progress = replica.followers.get(sender)
    if progress is None or epoch != replica.epoch:
        return None
    has_returned = copy_id in progress.discarded
    if has_returned and (
        now_ns - progress.heard_ns <= replica.config.lease_ns or replica.membership.has(sender, copy_id)
    ):
        return None
    progress.heard_ns = now_ns
    if progress.copy_id != copy_id:
        if has_returned:
            # The response may be a very late one after all, so the later replica isn't discarded.
            progress.discarded.remove(copy_id)
        elif progress.copy_id:
            progress.discarded.add(progress.copy_id)
        if progress.copy_id:
            progress.match_end = progress.equal_end = 0
            progress.rewind(0)
            progress.is_probing = True
            progress.is_behind = False
        progress.copy_id = copy_id
    return progress


# ------------------------------------------------------------ committing


def _advance_commit(replica: ReplicaState, now_ns: int) -> None:
    """Commit what a majority has on disk, once that includes the epoch start (Ongaro, section 5.4.2)."""
    members = replica.history[-1].members
    if len(members) == 1 and members[0].node_id == replica.node_id:
        end = replica.durable_end
    else:
        ends = []
        for member in members:
            if member.node_id == replica.node_id:
                ends.append(replica.durable_end if member.copy_id == replica.copy_id else 0)
                continue
            progress = replica.followers.get(member.node_id)
            known = progress is not None and progress.copy_id == member.copy_id
            ends.append(progress.match_end if known and progress is not None else 0)
        ends.sort(reverse=True)
        end = ends[len(members) // 2]
    if end <= replica.high_watermark or end <= replica.start_offset:
        return
    replica.high_watermark = end
    replica.effects.append(Committed(end))
    if replica.role is Role.STARTING:
        replica.role = Role.LEADER
        replica.effects.append(Serve(replica.epoch))
    if replica.target:
        membership_changes.consider_hand_over(replica, now_ns)


# ------------------------------------------------------------ time


def next_deadline(replica: ReplicaState) -> int:
    """Return when `tick` is due."""
    pace_ns = replica.config.heartbeat_ns // 2
    if replica.role in _PASSIVE:
        return min(replica.candidacy_ns, replica.ticked_ns + 4 * pace_ns)
    if replica.role is Role.LEADER and not replica.followers:
        pace_ns *= replica.config.lone_ticks
    return min(replica.ticked_ns + pace_ns, replica.announce_due_ns, replica.fetch_due_ns)


def tick_leader(replica: ReplicaState, now_ns: int) -> None:
    """Resend lost messages and make due membership changes, or step down if no majority responds."""
    if not _hears_majority(replica, now_ns):
        replica.step_down(
            "no majority responded within the lease time",
            now_ns,
            backoff_ns=waiting_times.unanswered_backoff_ns(
                replica.config, replica.rank() if replica.is_member else 0
            ),
        )
        return
    membership_changes.apply_proposed_membership(replica, now_ns)
    for progress in list(replica.followers.values()):
        _tick_follower(replica, progress, now_ns)
        if replica.role not in LEADING:
            return  # a read found damage
    if replica.target:
        membership_changes.consider_hand_over(replica, now_ns)
    elif replica.may_change_membership:
        membership_changes.consider_membership(replica, now_ns)
        membership_changes.consider_preference(replica, now_ns)


def _tick_follower(replica: ReplicaState, progress: Progress, now_ns: int) -> None:
    config = replica.config
    wait_ns = progress.resend_ns or config.resend_ns
    if progress.in_flight and now_ns - progress.progress_ns >= wait_ns:
        # The message was lost, or the follower is slow: resend, with exponential backoff.
        progress.resend_ns = min(wait_ns * 2, config.lease_ns)
        progress.progress_ns = now_ns
        known = max(progress.match_end, progress.equal_end)
        progress.next_offset = progress.probe_base if progress.is_probing else known
        progress.is_probing = True
        _probe(replica, progress, now_ns)
        return
    is_out_of_reach = progress.next_offset < replica.log.log_start
    if (is_out_of_reach or not progress.is_probing) and progress.next_offset < replica.log.log_end:
        _replicate(replica, progress, now_ns)  # resumes a rate-limited learner, or offers a snapshot
    if now_ns - progress.sent_ns >= config.heartbeat_ns:
        if progress.is_probing or progress.is_damaged:
            base = progress.next_offset
        else:
            base = max(progress.match_end, progress.equal_end)
        _send_append(replica, progress, max(base, replica.log.log_start), [], now_ns)


def _hears_majority(replica: ReplicaState, now_ns: int) -> bool:
    if now_ns - replica.led_since_ns <= replica.config.lease_ns:
        return True
    heard = sum(
        membership_changes.is_alive(replica, progress, now_ns)
        for progress in membership_changes.member_followers(replica)
    )
    if any(member.node_id == replica.node_id for member in replica.membership.members):
        heard += 1
    return heard >= replica.membership.quorum
