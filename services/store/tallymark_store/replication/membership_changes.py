"""Changes that a leader initiates: membership changes, hand-overs, and rebuilds of damaged replicas."""

from __future__ import annotations

from tallymark_store.replication import waiting_times
from tallymark_store.replication.effects import AppendMembership, Role
from tallymark_store.replication.membership import ReplicaView, next_membership
from tallymark_store.replication.messages import HandOver, Rebuild, Withdraw
from tallymark_store.replication.ports import Membership
from tallymark_store.replication.progress import Progress
from tallymark_store.replication.replica_state import NEVER, ReplicaState
from tallymark_store.wal import RecordKind

_TURN_NS = 20_000_000  # staggers the partitions' hand-overs to their preferred leaders
_CAUGHT_UP_BYTES = 1024 * 1024  # a learner that lacks no more than this may become a member


# ------------------------------------------------------------ followers


def update_followers(replica: ReplicaState, now_ns: int) -> None:
    """Track the progress of every other node that is a member or is assigned, and of no other node."""
    wanted = {member.node_id for member in replica.membership.members} | set(replica.assignment)
    wanted.discard(replica.node_id)
    for node in sorted(wanted - replica.followers.keys()):
        replica.followers[node] = Progress(node, replica.start_offset, now_ns)
    for node in sorted(replica.followers.keys() - wanted):
        del replica.followers[node]


def is_alive(replica: ReplicaState, progress: Progress, now_ns: int) -> bool:
    """Return whether a follower is undamaged, and has responded within a lease time."""
    return (
        not progress.is_damaged
        and progress.heard_ns > 0
        and now_ns - progress.heard_ns <= replica.config.lease_ns
    )


def member_followers(replica: ReplicaState) -> list[Progress]:
    """Return the progress of the followers that are members.

    A replica with a different id on a member's node isn't a member, and counts for no quorum.
    """
    found = []
    for member in replica.membership.members:
        progress = replica.followers.get(member.node_id)
        if progress is not None and progress.copy_id == member.copy_id:
            found.append(progress)
    return found


# ------------------------------------------------------------ members


def is_settled(replica: ReplicaState, progress: Progress) -> bool:
    """Return whether this follower gives no reason to change the membership.

    This is a quick check; `tick` finds the other reasons.
    """
    membership, assignment = replica.membership, replica.assignment
    return (
        len(membership.members) == len(assignment)
        and progress.node_id in assignment
        and membership.has(progress.node_id, progress.copy_id)
    )


def consider_membership(replica: ReplicaState, now_ns: int) -> None:
    """Propose the next change of the members, if one is due and safe."""
    views = {
        node: ReplicaView(
            progress.copy_id,
            is_alive(replica, progress, now_ns),
            not progress.is_probing and _has_caught_up(replica, progress),
        )
        for node, progress in replica.followers.items()
    }
    members = next_membership(replica.membership, replica.assignment, replica.node_id, views)
    if members is not None:
        replica.membership_due = Membership(members, replica.log.log_end)
        replica.effects.append(AppendMembership(replica.membership_due))
    elif replica.assignment and replica.node_id not in replica.assignment:
        # Only this replica remains to be removed. Hand over, so that the next leader removes it.
        ready = [
            node
            for node in replica.assignment
            if node in views
            and node not in replica.unfit
            and views[node].has_caught_up
            and views[node].is_alive
        ]
        if ready and all(
            any(m.node_id == node for m in replica.membership.members) for node in replica.assignment
        ):
            hand_over(replica, ready[0], now_ns)


def _has_caught_up(replica: ReplicaState, progress: Progress) -> bool:
    lacking = replica.log.log_end - progress.match_end
    return (
        lacking <= 0
        or progress.match_end >= replica.high_watermark
        or (
            progress.match_end > 0
            and progress.in_flight_bytes <= _CAUGHT_UP_BYTES
            and progress.next_offset >= replica.log.log_end
        )
    )


def apply_proposed_membership(replica: ReplicaState, now_ns: int) -> None:
    """Put the proposed membership into force if the driver has appended its record."""
    due = replica.membership_due
    if due is None:
        return
    replica.membership_due = None
    at = due.offset  # the record may come later: a new leader writes metric changes first
    while at < replica.log.log_end and (found := replica.read(at, 1, now_ns)):
        if found[0].meta.kind == RecordKind.MEMBERSHIP:
            replica.history.append(Membership(due.members, at))
            update_followers(replica, now_ns)
            return
        at = found[0].end


def consider_rebuild(replica: ReplicaState, progress: Progress, now_ns: int) -> None:
    """Tell a damaged replica to rebuild, if a majority of the members has all committed records.

    Until then the damaged replica is kept, because it may hold the only other copy of acknowledged events.
    """
    if replica.role is not Role.LEADER:
        return
    there = 1 if replica.is_member else 0
    for other in member_followers(replica):
        if (
            other is not progress
            and other.match_end >= replica.high_watermark
            and is_alive(replica, other, now_ns)
        ):
            there += 1
    if there >= replica.membership.quorum:
        replica.send(progress.node_id, Rebuild(replica.partition, replica.epoch, progress.copy_id))


def rebuild_damaged_member(replica: ReplicaState, damaged: frozenset[str], now_ns: int) -> None:
    """Tell one of these nodes, which have damaged files, to withdraw. `consider_rebuild` does the rest.

    That replica's log and other files are intact, so it is given up only while nothing depends on them: this
    leader is undamaged, and all other members are a majority that has all committed records.
    """
    followers = [progress for _, progress in sorted(replica.followers.items())]
    wanted = next((progress for progress in followers if progress.node_id in damaged), None)
    if replica.role is not Role.LEADER or replica.has_damaged_files or wanted is None:
        return
    current = sum(_is_current(replica, one, now_ns) for one in member_followers(replica) if one is not wanted)
    others = len(replica.membership.members) - replica.membership.has(wanted.node_id, wanted.copy_id)
    if replica.is_member + current == others >= replica.membership.quorum:
        wanted.withdrawn_until_ns = now_ns + replica.config.lease_ns
        replica.send(wanted.node_id, Withdraw(replica.partition, replica.epoch, wanted.copy_id))


def _is_current(replica: ReplicaState, progress: Progress, now_ns: int) -> bool:
    """Return whether a follower has just shown that it counts, and has all committed records.

    `is_alive` isn't enough: within a lease time, the follower may have lost its disk or withdrawn.
    """
    return (
        not progress.is_damaged
        and progress.heard_ns > max(progress.withdrawn_until_ns, now_ns - 2 * replica.config.heartbeat_ns)
        and progress.match_end >= replica.high_watermark
    )


# ------------------------------------------------------------ handing over


def hand_over(replica: ReplicaState, target: str, now_ns: int) -> None:
    """Hand the leadership to this member once it has all records, and refuse appends until then.

    After a lease time the leader gives up, and accepts appends again.
    """
    progress = replica.followers.get(target)
    if replica.role is not Role.LEADER or replica.target or progress is None:
        return
    if not replica.membership.has(target, progress.copy_id):
        return
    replica.target = target
    replica.target_until_ns = now_ns + replica.config.lease_ns
    consider_hand_over(replica, now_ns)


def consider_preference(replica: ReplicaState, now_ns: int) -> None:
    """Hand over to the preferred leader once it has had all records for a while."""
    preferred = replica.followers.get(replica.assignment[0]) if replica.assignment else None
    if (
        replica.target
        or replica.membership_due is not None
        or preferred is None
        or preferred.node_id in replica.unfit
        or not replica.membership.has(preferred.node_id, preferred.copy_id)
        or now_ns - preferred.heard_ns > replica.config.lease_ns
        or not _has_caught_up(replica, preferred)
    ):
        replica.preferred_since_ns = NEVER
        return
    replica.preferred_since_ns = min(replica.preferred_since_ns, now_ns)
    # Stagger the partitions: during many simultaneous hand-overs, other members would win the keys before the
    # preferred leader.
    wait_ns = replica.config.preference_ns + replica.partition * _TURN_NS
    if now_ns - replica.preferred_since_ns >= wait_ns:
        hand_over(replica, preferred.node_id, now_ns)


def consider_hand_over(replica: ReplicaState, now_ns: int) -> None:
    """Step down once the target has all records and they are committed. Give up after a lease time."""
    progress = replica.followers.get(replica.target)
    if progress is None or now_ns > replica.target_until_ns:
        replica.target = ""
        return
    end = replica.log.log_end
    if progress.match_end < end or replica.high_watermark < end:
        return
    epoch, target = replica.epoch, replica.target
    replica.send(target, HandOver(replica.partition, epoch))
    replica.step_down(
        f"handed over to {target}", now_ns, backoff_ns=waiting_times.resigned_backoff_ns(replica.config)
    )
